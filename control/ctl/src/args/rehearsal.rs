//! The command lines that try a policy before it decides about mail.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::{ArgGroup, Args as ClapArgs, builder::NonEmptyStringValueParser as NonEmpty};

use crate::age;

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
    /// Start it, and end it after this time, at most 31d. Replaces an earlier period.
    #[arg(long = "for", value_name = "TIME", value_parser = age::duration)]
    pub(crate) duration: Option<Duration>,
    /// End it now.
    #[arg(long)]
    pub(crate) end: bool,
    /// Reason; shown to operators and logged.
    #[arg(long, default_value = "testing a policy", value_parser = NonEmpty::new(), conflicts_with = "end")]
    pub(crate) reason: String,
}
