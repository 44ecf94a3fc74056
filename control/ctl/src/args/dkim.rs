//! Arguments of `ppswctl dkim`.

use std::path::PathBuf;

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

#[derive(Debug, Subcommand)]
pub(crate) enum DkimCommand {
    /// Create a key for a domain, and print the DNS record to publish.
    ///
    /// The nodes start signing with the key once they see the record.
    Add {
        #[command(flatten)]
        key: NewKey,
        /// Use this private key (PEM) instead of a new one.
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
    },
    /// List the keys of all domains, with their DNS records.
    ///
    /// A key's state is `waiting` (for its DNS record), `signing` or `retired`. A retired key signs nothing, but its record must
    /// stay in the DNS until the key disappears from this list.
    List,
    /// Create a key that replaces the present one as soon as its record is in the DNS.
    Rotate {
        #[command(flatten)]
        key: NewKey,
    },
    /// Remove the keys of a domain. They sign nothing from now on.
    Remove {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
        /// Remove only this key.
        #[arg(long, value_parser = NonEmpty::new())]
        selector: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct NewKey {
    #[arg(value_parser = NonEmpty::new())]
    pub(crate) domain: String,
    /// Name of the key in the DNS [default: made from the date].
    #[arg(long, value_parser = NonEmpty::new())]
    pub(crate) selector: Option<String>,
    /// Also create an ed25519 key. Few receivers check its signatures; the others ignore them.
    #[arg(long)]
    pub(crate) ed25519: bool,
}
