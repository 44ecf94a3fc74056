//! Arguments of `credentials` and `ca`.

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum CredentialsCommand {
    /// Create a credential for a person or program, and write its files into a directory.
    Create {
        /// Name of the person or program; shown in logs. Several credentials may have the same name.
        #[arg(value_parser = NonEmpty::new())]
        name: String,
        /// Role of the credential.
        #[arg(long, value_parser = ["admin", "operator", "viewer", "pusher"])]
        role: String,
        /// Lifetime, at most ten years [default: 365d].
        #[arg(long = "for", value_name = "TIME", value_parser = age::duration)]
        lifetime: Option<Duration>,
        /// Directory for ca.pem, cert.pem and key.pem.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// List all credentials.
    List,
    /// Revoke all credentials with a name. Nodes refuse them within a second.
    Revoke {
        #[arg(value_parser = NonEmpty::new())]
        name: String,
        /// Revoke the last valid admin credential, or one that was made on a node and never used.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Create a new CA. Every node gets a certificate from it within seconds; the old CA stays valid until `ca retire`.
    Rotate,
    /// Stop trusting the old CA. The command refuses while a node or credential needs that CA.
    Retire {
        /// End the credentials that the old CA has signed, even if no admin credential is left.
        #[arg(long)]
        force: bool,
    },
}
