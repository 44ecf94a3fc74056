//! The arguments of `import`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Translate the configuration of Postfix into a policy directory.
    ///
    /// Everything that is not translated is reported with its file and line, and with what to do about it. The exit code is 0
    /// if the policy does all that Postfix did, and 1 if something needs attention. See docs/guides/from-postfix.md.
    Postfix {
        /// The directory with main.cf, master.cf and the source files of their tables: /etc/postfix, or a copy of it.
        dir: PathBuf,
        /// The policy directory to write. It must be empty, or not exist yet.
        #[arg(long, value_name = "OUT")]
        out: PathBuf,
        /// State that no Unix account receives mail on the machine of Postfix, as on most relays.
        #[arg(long)]
        no_local_mailboxes: bool,
        /// The directory in which each node will have the passwords, keys and CAs. They are written to OUT.node-files, which is the default.
        #[arg(long, value_name = "PATH")]
        node_files: Option<PathBuf>,
    },
}
