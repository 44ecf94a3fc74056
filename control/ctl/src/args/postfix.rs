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
    },
}
