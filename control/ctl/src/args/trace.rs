//! The command line of `ppswctl trace`.

use std::time::Duration;

use clap::{Args as ClapArgs, builder::NonEmptyStringValueParser as NonEmpty};
use ppsw_interface::Pattern;

use crate::age;

/// Filter for sessions.
#[derive(Debug, ClapArgs)]
pub(crate) struct Trace {
    /// Client address or network.
    #[arg(long, value_name = "ADDRESS|NETWORK", value_parser = NonEmpty::new())]
    pub(crate) client: Option<String>,
    /// Envelope sender.
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::dialogue)]
    pub(crate) sender: Option<Pattern>,
    /// Envelope recipient.
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::dialogue)]
    pub(crate) recipient: Option<Pattern>,
    /// Name or address of the peer: a client's verified or HELO name, or a next hop.
    #[arg(long, value_name = "PATTERN", value_parser = NonEmpty::new())]
    pub(crate) host: Option<String>,
    /// Trace only this node.
    #[arg(long, value_name = "NODE", value_parser = NonEmpty::new())]
    pub(crate) node: Option<String>,
    /// Trace only sessions from clients.
    #[arg(long = "in")]
    pub(crate) incoming: bool,
    /// Trace only sessions to next hops.
    #[arg(long = "out")]
    pub(crate) outgoing: bool,
    /// Exit after this time, at most 4h.
    #[arg(long = "for", value_name = "TIME", value_parser = age::duration, default_value = "10m")]
    pub(crate) duration: Duration,
    /// Exit after this number of lines.
    #[arg(long, visible_alias = "limit", value_name = "LINES")]
    pub(crate) count: Option<u64>,
}
