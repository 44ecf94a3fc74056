//! The command line of `ppswctl application`.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum ApplicationCommand {
    /// Create an application, and print its key and the signing secret of its webhook.
    ///
    /// Neither can be shown again. Over SMTP, the application logs in with its name and its key.
    Add {
        /// Lower-case letters, digits and hyphens.
        #[arg(requires = "senders")]
        name: String,
        #[command(flatten)]
        settings: ApplicationSettings,
    },
    /// List the applications.
    List,
    /// Change an application. The settings that you leave out stay as they are.
    Set {
        /// Name of the application.
        name: String,
        #[command(flatten)]
        settings: ApplicationSettings,
        /// Stop sending events. The application gets bounces by mail instead.
        #[arg(long, conflicts_with_all = ["webhook", "webhook_ca_file"])]
        no_webhook: bool,
        /// Trust the usual CAs for the webhook again.
        #[arg(long, conflicts_with = "webhook_ca_file")]
        no_webhook_ca_file: bool,
        /// Accept the key from all networks again.
        #[arg(long, conflicts_with = "networks")]
        from_anywhere: bool,
    },
    /// Replace the key of an application. The old one stops working at once.
    Rotate {
        /// Name of the application.
        name: String,
        /// Replace the signing secret of its webhook instead.
        #[arg(long)]
        signing_secret: bool,
    },
    /// Remove an application with its webhook and suppressions. Its queued mail is still delivered.
    Remove {
        /// Name of the application.
        name: String,
    },
    /// List or change the addresses that an application may not write to.
    Suppressions {
        /// Name of the application.
        name: String,
        /// Suppress these addresses.
        #[arg(long, value_name = "ADDRESS", num_args = 1..)]
        add: Vec<String>,
        /// Allow these addresses again.
        #[arg(long, value_name = "ADDRESS", num_args = 1..)]
        remove: Vec<String>,
    },
}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct ApplicationSettings {
    /// The senders that it may use, separated by commas: addresses, or `@DOMAIN` for a whole domain.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) senders: Vec<String>,
    /// How many recipients it may write to in an hour [default for a new application: 1000].
    #[arg(long, value_name = "COUNT")]
    pub(crate) recipients_per_hour: Option<u32>,
    /// Accept its key only from these networks, separated by commas.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    pub(crate) networks: Vec<String>,
    /// Let its key expire after this time, such as 365d; 0 for never.
    #[arg(long, value_name = "TIME", value_parser = age::duration)]
    pub(crate) lifetime: Option<Duration>,
    /// The https:// URL to which its events are posted.
    #[arg(long, value_name = "URL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) webhook: Option<String>,
    /// Trust only the CAs in this PEM file for the webhook.
    #[arg(long, value_name = "FILE")]
    pub(crate) webhook_ca_file: Option<PathBuf>,
}
