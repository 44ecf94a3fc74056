//! Options of `destination`.

use clap::{Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

#[derive(Debug, Subcommand)]
pub(crate) enum DestinationCommand {
    /// Show hosts that are down, detours, slowdowns and the answers to callouts.
    Show {
        /// A domain, an address, a host, an IP address, or the name of a `destination`. Without it, callouts are left out.
        #[arg(value_parser = NonEmpty::new())]
        name: Option<String>,
    },
    /// Make every node forget what it has learned about a destination, and ask it again.
    Forget {
        /// A domain, an address, a host, an IP address, or the name of a `destination`.
        #[arg(value_parser = NonEmpty::new())]
        name: String,
    },
}
