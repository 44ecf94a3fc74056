//! The command line of `ppswctl node`, `ppswctl placement` and `ppswctl token`.

use std::time::Duration;

use clap::{Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List current and removed nodes.
    List,
    /// Remove a node permanently. Its replicas move to other nodes, which deliver its queue.
    Remove {
        #[arg(value_parser = NonEmpty::new())]
        node: String,
        /// Reason; shown by `node list`.
        #[arg(long)]
        reason: String,
        /// Remove a node that does not answer and will never return. A partition that has lost its majority is rebuilt from the best
        /// remaining replica.
        #[arg(long)]
        force: bool,
        /// Remove the node even if it may have the last intact copy of a log entry. Mail may be lost or delivered twice.
        #[arg(long, requires = "force")]
        give_up_entries: bool,
        /// Stop waiting after this time; the removal continues.
        #[arg(long, value_name = "TIME", value_parser = age::duration, default_value = "30m")]
        timeout: Duration,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlacementCommand {
    /// Show the number of voters per partition, and when an unreachable node is replaced.
    Show,
    /// Set the number of replicas per partition, and when an unreachable node is replaced.
    Set {
        /// Voters per partition: 3 or 5.
        #[arg(long)]
        voters: Option<u32>,
        /// Move the votes of a node to spare nodes after it has been unreachable this long. The node regains its votes when it returns.
        #[arg(long, value_name = "TIME", value_parser = age::duration)]
        replace_after: Option<Duration>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it.
    Create {
        /// Lifetime of the token, at most 7d.
        #[arg(long, visible_alias = "for", value_name = "TIME", value_parser = age::duration, default_value = "1h")]
        expires: Duration,
    },
    /// List tokens, without their secrets.
    List,
    /// Revoke a token.
    Revoke { id: String },
}
