//! The command line of `ppswctl queue`.

use std::time::Duration;

use clap::{Args as ClapArgs, Subcommand, builder::NonEmptyStringValueParser as NonEmpty};
use ppsw_interface::{Cause, Pattern};

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Count the waiting addresses by domain.
    Summary(Filter),
    /// Show the 50 largest groups of waiting messages, and why the oldest message of each waits.
    Groups {
        /// What the messages of a group have in common. Authenticated senders are grouped by their login.
        #[arg(long, value_enum, default_value = "destination")]
        by: Grouping,
        #[command(flatten)]
        filter: Filter,
    },
    /// List messages and their recipients.
    List(Filter),
    /// Show the details of a message, or how it ended.
    Show { id: String },
    /// Print the content of a message as it will be sent.
    Cat { id: String },
    /// List standing rules: those made by `suspend`, and by `hold`, `bounce`, `drop` and `redirect` with --standing.
    Rules,
    /// Cancel standing rules. Their past effects remain: held messages stay held.
    Cancel {
        #[arg(required = true)]
        rules: Vec<u64>,
    },
    /// Retry delivery now. Held messages stay held.
    Retry(Selection),
    /// Hold messages: start no delivery attempts until `release`. Running attempts stop unless they have sent the final dot.
    Hold(Selection),
    /// Release held messages, and retry them now.
    Release(Selection),
    /// Remove recipients, and send a bounce to the sender.
    Bounce(Selection),
    /// Remove recipients without a bounce.
    Drop(Selection),
    /// Replace recipients with another address. Retry and expiry times stay the same.
    Redirect {
        #[command(flatten)]
        selection: Selection,
        /// The new recipient.
        #[arg(long, value_name = "ADDRESS")]
        to: String,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Grouping {
    Destination,
    Sender,
    Reason,
}

/// The mail that a command changes. With --recipient, --domain, --state or --cause, it changes only the matching addresses.
#[derive(Clone, Debug, Default, ClapArgs)]
pub(crate) struct Selection {
    #[command(flatten)]
    pub(crate) filter: Filter,
    /// Select every message in the queue; required if there is no other condition.
    #[arg(long)]
    pub(crate) all: bool,
    /// Reason; logged. Required for `bounce`, `drop`, `redirect` and --standing.
    #[arg(long)]
    pub(crate) reason: Option<String>,
    /// Do not ask for confirmation. `bounce`, `drop` and `redirect` ask on a terminal.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Show how many messages would be changed, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Create a standing rule: for this time, `hold`, `bounce`, `drop` or `redirect` all matching mail, whether it waits already or arrives later.
    /// Held messages stay held when the rule ends.
    #[arg(long, visible_alias = "for", value_name = "TIME", value_parser = age::duration)]
    pub(crate) standing: Option<Duration>,
}

/// Selects messages that match all conditions.
#[derive(Clone, Debug, Default, ClapArgs)]
pub(crate) struct Filter {
    /// Message ids.
    pub(crate) ids: Vec<String>,
    /// Envelope sender: an address, `@example.org` for a whole domain, or `<>` for bounces. `*` matches any characters.
    #[arg(long, value_name = "ADDRESS", value_parser = Pattern::sender)]
    pub(crate) sender: Option<Pattern>,
    /// Recipient, or a final address behind it: an address, or `@example.org` for a whole domain. `*` matches any characters.
    #[arg(long, value_name = "ADDRESS", value_parser = Pattern::recipient)]
    pub(crate) recipient: Option<Pattern>,
    /// Domain of a recipient, or of a final address behind it; `*` matches any characters.
    #[arg(long, value_parser = Pattern::domain)]
    pub(crate) domain: Option<Pattern>,
    /// Like --domain, but only of final addresses, as `summary` and `groups` count them.
    #[arg(long, value_name = "DOMAIN", value_parser = Pattern::domain)]
    pub(crate) final_domain: Option<Pattern>,
    /// Authenticated user, or `<>` for none; `*` matches any characters.
    #[arg(long, value_parser = Pattern::user_or_nobody)]
    pub(crate) user: Option<Pattern>,
    /// Client: address, network, or verified host name. `*` matches any characters.
    #[arg(long, value_name = "HOST", value_parser = Pattern::client)]
    pub(crate) client: Option<Pattern>,
    /// State: `new` before the first attempt, `deferred` after a failed one, `held`, or `queued` for all that is not held.
    #[arg(long, value_parser = ["new", "deferred", "held", "queued"])]
    pub(crate) state: Option<String>,
    /// Why a recipient waits: `new`, `held`, `spam`, `locked`, `suspended`, `other`, or a status code such as 4.4.1.
    #[arg(long)]
    pub(crate) cause: Option<Cause>,
    /// Older than this (`2h`), or younger (`-5m`).
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = age::parse_age)]
    pub(crate) age: Option<age::Age>,
    /// In the partition that this node leads.
    #[arg(long, value_parser = NonEmpty::new())]
    pub(crate) node: Option<String>,
}
