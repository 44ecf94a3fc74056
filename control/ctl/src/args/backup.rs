//! Arguments of `backup` and `restore`.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct BackupFile {
    /// The backup, which is encrypted in the format of age(1).
    pub(crate) file: PathBuf,
    /// File whose first line is the passphrase.
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    pub(crate) from: BackupFile,
    /// Only check the file and list its contents. This needs no cluster.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Restore even if the cluster has keys or edits of its own, which are then lost.
    #[arg(long)]
    pub(crate) replace: bool,
}
