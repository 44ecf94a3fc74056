//! The command line of `ppswctl user`.

use std::time::Duration;

use clap::{Subcommand, builder::NonEmptyStringValueParser as NonEmpty};

use crate::age;

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// End all sessions of a user, refuse new logins, and hold the mail that waits.
    Lock {
        /// Name of the user, as in AUTH.
        #[arg(value_parser = NonEmpty::new())]
        user: String,
        /// Reason; shown to operators and logged.
        #[arg(long)]
        reason: String,
        /// Unlock after this time [default: until `user unlock`].
        #[arg(long = "for", value_name = "TIME", value_parser = age::duration)]
        duration: Option<Duration>,
    },
    /// Allow logins again, and retry the user's mail now.
    Unlock {
        #[arg(value_parser = NonEmpty::new())]
        user: String,
    },
    /// List locked users, and how many of their messages wait.
    List,
    /// Show everything that the cluster keeps about a person.
    Show {
        /// Any login name or address of the person.
        #[arg(value_parser = NonEmpty::new())]
        user: String,
    },
    /// Move a person's choices, passwords, tokens, rights and list memberships to a new name.
    ///
    /// Add the new name to your user tables first. To undo a rename, swap the two names.
    Rename {
        /// The name that the person has had so far.
        #[arg(value_parser = NonEmpty::new())]
        old: String,
        /// Their new name.
        #[arg(value_parser = NonEmpty::new())]
        new: String,
        /// Rename although the new name has had mail, or has rights, lists or a lock.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: UserChange,
    },
    /// End a person's sessions, application passwords, tokens, forwarding, choices and rights.
    ///
    /// This cannot be undone. The command lists what you still have to change yourself.
    Remove {
        /// The login name or the main address of the person.
        #[arg(value_parser = NonEmpty::new())]
        user: String,
        #[command(flatten)]
        options: UserChange,
    },
    /// Give users their choices and rights back after they were missing from a table by mistake.
    Restore {
        /// A name that is back in the user tables, and belongs to the same person as before.
        #[arg(value_parser = NonEmpty::new(), required_unless_present = "since")]
        user: Option<String>,
        /// Restore everybody who has vanished within this time, such as 2h, and is back.
        #[arg(long, value_name = "TIME", value_parser = age::duration, conflicts_with = "user")]
        since: Option<Duration>,
        #[command(flatten)]
        options: UserChange,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct UserChange {
    /// Reason; shown to operators and logged.
    #[arg(long)]
    pub(crate) reason: Option<String>,
    /// Show what would change, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
}
