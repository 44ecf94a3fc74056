//! The command line of `ppswctl tables` and `ppswctl lists`.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

/// A directory to activate.
#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct Push {
    /// Directory with policy.kdl, tables/, users/, domains/ and lists/.
    pub(crate) dir: PathBuf,
    /// Reason; stored with the version.
    #[arg(long)]
    pub(crate) reason: String,
    /// Author, if the credentials are shared.
    #[arg(long, default_value = "")]
    pub(crate) author: String,
    /// Push even if a table shrinks by more than a quarter and by more than four entries. If none does, it implies --allow-open-relay, with a warning.
    #[arg(long)]
    pub(crate) force: bool,
    /// Push even if the policy is an open relay, and turn the relay guard off for this version.
    #[arg(long)]
    pub(crate) allow_open_relay: bool,
}

/// Two sets of files to compare.
#[derive(Debug, ClapArgs)]
pub(crate) struct Comparison {
    /// A version number, or `pushed` for the files of the active version. A directory is compared with `pushed`.
    #[arg(default_value = "pushed")]
    pub(crate) a: String,
    /// A version number, a directory, or `active` for the live tables, including those that were edited or set separately
    /// [default: active].
    pub(crate) b: Option<String>,
    /// Same as a directory for B.
    #[arg(long, value_name = "DIR", conflicts_with = "b")]
    pub(crate) dir: Option<PathBuf>,
    /// Compare only this table, or the tables of `domains/DOMAIN`, `lists/NAME` or a directory such as `users/`.
    #[arg(long, value_parser = NonEmpty::new())]
    pub(crate) table: Option<String>,
    /// Maximum number of entries to show for each file.
    #[arg(long, default_value_t = 20)]
    pub(crate) limit: u32,
    /// Exit with 6 if any file differs. No failure has this code. Fails if the node may be out of date, or --table matches nothing.
    #[arg(long)]
    pub(crate) exit_code: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TablesCommand {
    /// Check a directory, store it as a new version, and activate it on all nodes. Sends only changed files.
    Push(Push),
    /// List stored versions and recent changes.
    Versions,
    /// Compare two versions, or a version with a directory. Without arguments, show where the live tables differ from the pushed files.
    Diff(Comparison),
    /// Activate an older version. At a terminal, it asks before it brings back passwords, rights or relay networks.
    Rollback {
        version: u64,
        /// Reason; stored with the rollback.
        #[arg(long)]
        reason: String,
        /// Author, if the credentials are shared.
        #[arg(long, default_value = "")]
        author: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Look up a key in the running tables of a node. Exit code 1: not found.
    Get {
        /// Table name, such as `blocked`, `users/passwd`, `domains/DOMAIN/aliases` or `lists/NAME/members`.
        table: String,
        key: String,
        /// Search in this order, as the policy would, and show each key that is tried. TABLE may then name several tables.
        #[arg(long, value_name = "ORDER", value_parser = ppsw_policy::tables::Order::NAMES.map(|(name, _)| name))]
        search: Option<String>,
    },
    /// Print a live table with all edits, as a file that can be pushed.
    Export {
        /// Table name, as for `get`.
        #[arg(value_parser = NonEmpty::new())]
        table: String,
    },
    /// Show the version that each node runs.
    Status,
    /// Replace a table without pushing a new version.
    Set {
        /// Table name, as in the policy, such as `blocked` or `users/passwd`.
        #[arg(value_parser = NonEmpty::new())]
        table: String,
        file: PathBuf,
        /// Reason; stored with the change.
        #[arg(long)]
        reason: Option<String>,
        /// Accept a table that shrinks by more than a quarter and by more than four entries.
        #[arg(long)]
        force: bool,
    },
    /// Run table sources now, and wait until the nodes use the result. Exit code 1: a source has failed.
    Refresh {
        /// Table names, as in `[[table_source]]` [default: all that have a source].
        #[arg(value_name = "TABLE", value_parser = NonEmpty::new())]
        tables: Vec<String>,
        /// Accept this run's output even if it shrinks or empties the table. Only for administrators.
        #[arg(long, requires = "tables")]
        force: bool,
    },
    /// Use the table of the pushed version again.
    Reset {
        #[arg(value_parser = NonEmpty::new())]
        table: String,
        /// Reason; stored with the change.
        #[arg(long)]
        reason: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ListsCommand {
    /// List all mailing lists, with their numbers of members, moderators and managers.
    List,
    /// Replace tables of a list without pushing a new version.
    Set {
        #[arg(value_parser = NonEmpty::new())]
        list: String,
        /// Recipients of the list: one address per line, CSV, or an Excel workbook.
        #[arg(long, value_name = "FILE")]
        members: Option<PathBuf>,
        /// Moderators of the list, one address per line.
        #[arg(long, value_name = "FILE")]
        moderators: Option<PathBuf>,
        /// Managers of the list, one address per line.
        #[arg(long, value_name = "FILE")]
        managers: Option<PathBuf>,
        /// Settings of the list, one `key: value` per line.
        #[arg(long, value_name = "FILE")]
        settings: Option<PathBuf>,
        /// Reason; stored with the change.
        #[arg(long)]
        reason: Option<String>,
        /// Accept a table that shrinks by more than a quarter and by more than four entries.
        #[arg(long)]
        force: bool,
    },
    /// Use the members, moderators and managers of the pushed version again.
    Reset {
        #[arg(value_parser = NonEmpty::new())]
        list: String,
        /// Reason; stored with the change.
        #[arg(long)]
        reason: Option<String>,
    },
}
