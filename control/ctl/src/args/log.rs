//! The command line of `ppswctl log`.

use clap::Args as ClapArgs;
use ppsw_interface::Pattern;

use crate::age::{self, Time};

/// Selects messages that match all conditions.
#[derive(Debug, ClapArgs)]
pub(crate) struct LogFilter {
    /// Envelope sender: an address, `@example.org` for a whole domain, or `<>` for bounces. `*` matches any characters.
    #[arg(long, value_name = "ADDRESS", value_parser = Pattern::sender)]
    pub(crate) sender: Option<Pattern>,
    /// Recipient, or an address that it led to through aliases and lists.
    #[arg(long, value_name = "ADDRESS", value_parser = Pattern::recipient)]
    pub(crate) recipient: Option<Pattern>,
    /// Authenticated user; `*` matches any characters.
    #[arg(long, value_parser = parse_condition)]
    pub(crate) user: Option<String>,
    /// Client: an address, a network, or a verified name with `*` for any characters.
    #[arg(long, value_name = "ADDRESS|NETWORK|NAME", value_parser = parse_condition)]
    pub(crate) client: Option<String>,
    /// Id of a message. Repeat it to name several.
    #[arg(long, value_name = "ID", value_parser = parse_condition)]
    pub(crate) id: Vec<String>,
    /// Value of the header field `Message-ID`; `*` matches any characters.
    #[arg(long, value_name = "TEXT", value_parser = parse_condition)]
    pub(crate) message_id: Option<String>,
    /// Received since: a past duration like 2h, or a time in UTC like 2026-11-23 or 2026-11-23T20:00 [default: a day before --until;
    /// with --id any time].
    #[arg(long, value_name = "TIME", value_parser = age::parse_time)]
    pub(crate) since: Option<Time>,
    /// Received until [default: now].
    #[arg(long, value_name = "TIME", value_parser = age::parse_time)]
    pub(crate) until: Option<Time>,
    /// Show only mail that was rejected in the SMTP session, with refused connections and protocol errors.
    #[arg(long, conflicts_with_all = ["accepted", "id", "message_id"])]
    pub(crate) rejected: bool,
    /// Show only messages that were accepted.
    #[arg(long)]
    pub(crate) accepted: bool,
    /// Show at most this number of messages, the newest.
    #[arg(long, value_name = "MESSAGES", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("it is empty; leave the option out to select all")]
struct EmptyCondition;

/// Trims a condition. An empty one is a mistake, such as an unset variable in a script.
fn parse_condition(text: &str) -> Result<String, EmptyCondition> {
    match text.trim() {
        "" => Err(EmptyCondition),
        text => Ok(text.to_owned()),
    }
}
