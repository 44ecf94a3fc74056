//! The command lines that try a policy before it decides about mail.

use std::{net::IpAddr, num::NonZeroU64, path::PathBuf, time::Duration};

use clap::{
    ArgGroup, Args as ClapArgs, Subcommand, builder::NonEmptyStringValueParser as NonEmpty,
};

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Write the starter policy with your names, and some test cases. Needs no cluster.
    New(NewPolicy),
    /// Report all errors in a policy and its tables, and whether it is an open relay. Needs no cluster.
    Check { dir: PathBuf },
    /// Run the test cases in DIR/tests.kdl. Needs no cluster and no network. Exit code 1: a case has failed.
    Test(PolicyTest),
    /// Run the envelopes in mail logs through a policy, and show what would change. Sends nothing. Exit code 1: there are changes.
    Replay(Replay),
    /// Compare a directory with the pushed files, or two versions with each other. Same as `tables diff`.
    Diff(super::Comparison),
    /// Check a directory, and activate it on all nodes as a new version. Same as `tables push`.
    Push(super::Push),
    /// End the grace periods of all recent changes, so that the mail which they refuse fails now.
    Confirm,
    /// Write a version into a directory as it was pushed, from the cluster or from a backup.
    Pull(Pull),
}

/// A version, and the place for its files.
#[derive(Debug, ClapArgs)]
pub(crate) struct Pull {
    /// A new or empty directory.
    pub(crate) dir: PathBuf,
    /// A number from `tables versions` [default: the active version].
    #[arg(id = "number", long = "version", value_name = "NUMBER", conflicts_with = "backup")]
    pub(crate) version: Option<NonZeroU64>,
    /// Read this backup instead. Needs no cluster.
    #[arg(long, value_name = "FILE", requires = "passphrase_file")]
    pub(crate) backup: Option<PathBuf>,
    /// File whose first line is the passphrase of the backup.
    #[arg(long, value_name = "FILE", requires = "backup")]
    pub(crate) passphrase_file: Option<PathBuf>,
}

/// The place and the names of a new policy.
#[derive(Debug, ClapArgs)]
pub(crate) struct NewPolicy {
    /// A new or empty directory.
    pub(crate) dir: PathBuf,
    /// Your main mail domain, such as example.edu.
    #[arg(long, value_parser = crate::starter::dns_name)]
    pub(crate) domain: String,
    /// The host name that clients and MX records use, such as mx.example.edu.
    #[arg(long, value_name = "NAME", value_parser = crate::starter::dns_name)]
    pub(crate) hostname: String,
    /// Write the example users, aliases and networks as comments, so that nobody may relay or log in.
    #[arg(long)]
    pub(crate) no_examples: bool,
    /// Only relay for your own machines, because the domain's mailboxes are elsewhere.
    #[arg(long)]
    pub(crate) relay_only: bool,
    /// Networks or addresses that may relay without a password, separated by commas.
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = crate::starter::network)]
    pub(crate) network: Vec<ipnet::IpNet>,
    /// Send all mail through this server. The default port is 587 with a login, and 25 without.
    #[arg(long, value_name = "HOST[:PORT]", requires = "relay_only")]
    pub(crate) provider: Option<crate::starter::Provider>,
    /// Log in to the relay host with this name, and with the password in /etc/ppswd/relay-password.
    #[arg(long, value_name = "NAME", requires = "provider", value_parser = crate::starter::login)]
    pub(crate) provider_user: Option<String>,
}

/// Addresses to route, and the message they belong to.
#[derive(Debug, ClapArgs)]
pub(crate) struct Route {
    #[arg(required = true)]
    pub(crate) addresses: Vec<String>,
    #[command(flatten)]
    pub(crate) unpushed: Unpushed,
    /// Route as for address verification.
    #[arg(long)]
    pub(crate) verify: bool,
    /// Sender of the message; `<>` for a bounce.
    #[arg(long, visible_alias = "sender", value_name = "ADDRESS", default_value = "<>")]
    pub(crate) from: String,
    /// Personality that received the message, or `local`.
    #[arg(long, value_name = "NAME", default_value = "mx")]
    pub(crate) personality: String,
    /// Same as --personality local: a message generated on this machine.
    #[arg(long, conflicts_with = "personality")]
    pub(crate) local: bool,
    /// Message id, for routers that handle only a percentage of messages.
    #[arg(long, value_name = "ID", default_value = "")]
    pub(crate) id: String,
    /// Label that rules have put on the message.
    #[arg(long, value_name = "NAME")]
    pub(crate) label: Option<String>,
    /// Show only the routers that decide.
    #[arg(long)]
    pub(crate) short: bool,
    /// Show for each host what its domain publishes about TLS (DANE, MTA-STS), and what is accepted.
    #[arg(long)]
    pub(crate) tls: bool,
}

/// The connection to simulate.
#[derive(Debug, ClapArgs)]
pub(crate) struct Session {
    /// Client address.
    #[arg(long, value_name = "IP")]
    pub(crate) client: IpAddr,
    /// Server address that the client connects to. Needed if personalities depend on it.
    #[arg(long, value_name = "IP", default_value = "0.0.0.0", hide_default_value = true)]
    pub(crate) server: IpAddr,
    /// Port that the client connects to [default: 25, 587 or 465, by the service].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Service that the client connects to.
    #[arg(long, default_value = "smtp", value_parser = ["smtp", "submission", "submissions"])]
    pub(crate) service: String,
    /// The client has authenticated as this user, over TLS.
    #[arg(long, visible_alias = "user", value_name = "USER", value_parser = NonEmpty::new())]
    pub(crate) auth: Option<String>,
    /// The client uses TLS.
    #[arg(long)]
    pub(crate) tls: bool,
    /// The client has presented a certificate for this name, over TLS, signed by a CA in `clients.pem`.
    #[arg(long, value_name = "NAME", value_parser = NonEmpty::new())]
    pub(crate) certificate: Option<String>,
    /// Verify addresses with callouts [default: every callout succeeds].
    #[arg(long)]
    pub(crate) callout: bool,
    /// Check this message: sent after DATA, or after the last command if DATA is missing.
    #[arg(long, value_name = "FILE")]
    pub(crate) message: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) unpushed: Unpushed,
}

/// A directory that replaces the active version.
#[derive(Debug, ClapArgs)]
pub(crate) struct Unpushed {
    /// Use the policy and tables in this directory, without activating them.
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Ask no node, and take DNS answers from DIR/tests.kdl or assume them [default if no cluster is given].
    #[arg(long, requires = "dir")]
    pub(crate) offline: bool,
}

/// A policy and its test cases.
#[derive(Debug, ClapArgs)]
pub(crate) struct PolicyTest {
    /// Directory with policy.kdl and its tables.
    pub(crate) dir: PathBuf,
    /// File with the cases [default: DIR/tests.kdl].
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
}

/// A policy, and the logs to compare it with.
#[derive(Debug, ClapArgs)]
pub(crate) struct Replay {
    /// Directory with policy.kdl and its tables.
    pub(crate) dir: PathBuf,
    /// Logs of Postfix, Exim or ppswitch, plain or compressed by gzip; `-` is standard input. Rotated files may come in any order.
    #[arg(required = true, value_name = "LOG")]
    pub(crate) logs: Vec<PathBuf>,
    /// Server address for all sessions [default: the one in the log, or else each one of the policy].
    #[arg(long, value_name = "IP")]
    pub(crate) server: Option<IpAddr>,
    /// Read only the lines of this instance of Postfix, such as `postfix-out`. Can be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) instance: Vec<String>,
    /// Look up MX records with this machine's resolver, and compare them with the hosts in the log.
    #[arg(long)]
    pub(crate) check_mx: bool,
    /// Number of examples for each cause.
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = clap::value_parser!(u16).range(..=100))]
    pub(crate) examples: u16,
}

/// The start or the end of soft bounce.
#[derive(Debug, ClapArgs)]
#[command(group(ArgGroup::new("period").required(true).args(["duration", "end"])))]
pub(crate) struct SoftBounce {
    /// Start soft bounce, and end it after this time, at most 31d. Replaces an earlier period.
    #[arg(long = "for", value_name = "TIME", value_parser = age::duration)]
    pub(crate) duration: Option<Duration>,
    /// End it now.
    #[arg(long, visible_alias = "cancel")]
    pub(crate) end: bool,
    /// Reason; shown to operators and logged.
    #[arg(long, default_value = "testing a policy", value_parser = NonEmpty::new(), conflicts_with = "end")]
    pub(crate) reason: String,
}
