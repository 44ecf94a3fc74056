//! `policy pull`: writes a version back into a directory.

use std::{
    collections::BTreeMap, fmt, fs::DirBuilder, num::NonZeroU64, os::unix::fs::DirBuilderExt as _,
    path::Path, process::ExitCode,
};

use ppsw_base::units::counted;
use ppsw_control::state::{is_bookkeeping, is_path};
use ppsw_proto::control as pb;
use prost::Message as _;
use serde::Serialize;

use crate::{
    Failure,
    address::Target,
    args::Pull,
    backup,
    policy::{check_empty, unwritable, write_directory},
    tables::download,
};

/// A pushed version of the policy and its tables, from the cluster or from a backup.
struct Version {
    /// A backup does not record the number.
    number: Option<u64>,
    files: Vec<pb::BackupFile>,
    /// The tables that were set without a push.
    unpushed_tables: Vec<String>,
}

pub(crate) async fn pull(
    target: &Target,
    options: &Pull,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let dir = &options.dir;
    check_empty(dir)?;
    let version = match options.backup.as_ref().zip(options.passphrase_file.as_ref()) {
        Some((file, passphrase_file)) => from_backup(backup::read(file, passphrase_file)?)?,
        None => from_cluster(target, options.version).await?,
    };

    // Check each path, so that no file is written outside the directory.
    let mut contents = BTreeMap::new();
    for pb::BackupFile { path, content, .. } in version.files {
        if !is_path(&path) {
            return Err(Failure::Refused(format!("expected a file of a policy, found {path:?}")));
        }
        contents.insert(path, content.to_vec());
    }

    // The directory is private, because the files may contain password hashes.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| unwritable(dir, &error))?;
    write_directory(dir, &contents)?;

    // Only the cluster writes the bookkeeping tables, so the report does not mention them.
    let report = Pulled {
        version: version.number,
        files: contents.into_keys().collect(),
        set_separately: version
            .unpushed_tables
            .into_iter()
            .filter(|path| !is_bookkeeping(path))
            .collect(),
        dir,
    };
    crate::print(&report, as_json);
    Ok(ExitCode::SUCCESS)
}

async fn from_cluster(target: &Target, number: Option<NonZeroU64>) -> Result<Version, Failure> {
    let mut admin = target.connect().await?;
    let listed = admin.list_versions(pb::ListVersionsRequest {}).await?;
    let versions = listed.into_inner().versions.unwrap_or_default();
    let version = number.map_or(versions.active, NonZeroU64::get);
    let encoded = download(admin.pull(pb::PullRequest { version }).await?).await?;
    let content = pb::BackupContent::decode(encoded)
        .map_err(|error| Failure::Refused(format!("the node's answer is damaged: {error}")))?;
    let unpushed_tables = versions.changes.into_iter().map(|change| change.path).collect();
    Ok(Version { number: Some(version), files: content.files, unpushed_tables })
}

/// Separates the pushed files of a backup from the tables that were changed without a push.
fn from_backup(content: pb::BackupContent) -> Result<Version, Failure> {
    let mut files = content.files;
    let changed = files.extract_if(.., |file| file.changed.is_some());
    let unpushed_tables = changed.map(|file| file.path).collect();
    if files.is_empty() {
        let why = "the backup has no policy, because none had been pushed";
        return Err(Failure::Refused(why.to_owned()));
    }
    Ok(Version { number: None, files, unpushed_tables })
}

#[derive(Serialize)]
struct Pulled<'a> {
    version: Option<u64>,
    files: Vec<String>,
    set_separately: Vec<String>,
    #[serde(skip)]
    dir: &'a Path,
}

impl fmt::Display for Pulled<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files = counted(self.files.len(), "file");
        let dir = self.dir.display();
        match self.version {
            Some(number) => writeln!(f, "Wrote {files} of version {number} to {dir}.")?,
            None => writeln!(f, "Wrote {files} of the backup to {dir}.")?,
        }
        if !self.set_separately.is_empty() {
            writeln!(
                f,
                "This leaves out the changes to {} that were made without a push. A push keeps them, and `ppswctl tables diff` \
                 shows them.",
                counted(self.set_separately.len(), "table")
            )?;
        }
        Ok(())
    }
}
