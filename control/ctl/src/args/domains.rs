//! The command line of `ppswctl domains`.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

/// Tables for a domain, or the URL to fetch its aliases from.
#[derive(Debug, ClapArgs)]
pub(crate) struct SetDomain {
    #[arg(value_parser = NonEmpty::new())]
    pub(crate) domain: String,
    /// Aliases: lines of the form `alias: address, address`, CSV, or an Excel workbook.
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    pub(crate) aliases: Option<PathBuf>,
    /// Managers of the domain, one address per line.
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    pub(crate) managers: Option<PathBuf>,
    /// Reason; stored with the change.
    #[arg(long, conflicts_with = "url")]
    pub(crate) reason: Option<String>,
    /// Accept a table that shrinks by more than a quarter and by more than four entries.
    #[arg(long, conflicts_with = "url")]
    pub(crate) force: bool,
    /// Fetch the aliases from this https:// URL every hour.
    #[arg(long, requires_all = ["user", "password_file"])]
    pub(crate) url: Option<String>,
    /// User name for HTTP basic authentication.
    #[arg(long, requires = "url")]
    pub(crate) user: Option<String>,
    /// File with the password for HTTP basic authentication.
    #[arg(long, value_name = "FILE", requires = "url")]
    pub(crate) password_file: Option<PathBuf>,
    /// CA certificates to trust for this server, instead of the public CAs.
    #[arg(long, value_name = "PEM", requires = "url")]
    pub(crate) ca_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DomainsCommand {
    /// List all managed domains.
    List,
    /// Show the details of a domain.
    Show {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
    },
    /// Replace tables of a domain without pushing a new version, or fetch its aliases from a web server every hour.
    Set(SetDomain),
    /// Use the tables of the pushed version again.
    Reset {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
        /// Reason; stored with the change.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Stop fetching the aliases of a domain. The last fetched aliases stay active.
    Unset {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
    },
    /// Fetch the aliases of a domain now. Exit code 1: the file cannot be fetched or used.
    Fetch {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
        /// Accept a file that has shrunk by more than a quarter and by more than four entries.
        #[arg(long)]
        force: bool,
    },
    /// Route every alias of a domain, and report loops, unroutable addresses and missing aliases.
    Check {
        #[arg(value_parser = NonEmpty::new())]
        domain: String,
        /// Mail the report to the domain's postmaster, unless it is empty.
        #[arg(long)]
        mail: bool,
    },
}
