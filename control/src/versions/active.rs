//! Stores the last version that ran in the file `active`, and the journal of edits on top of it in
//! `blobs/edits`. With them, a node can serve before it has reached the control group.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{BlobHash, manifest::Manifest, store::RunningVersion};
use crate::{
    files::{self, Access},
    limits,
    state::{FileSet, State},
};

/// Format of the file.
const VERSION: u32 = 1;

/// The path of the journal. The runner, which starts external programs for the node, hides this
/// directory from them. It could not hide just the file, because a mount over a file would
/// end as soon as the file is replaced.
const JOURNAL_PATH: &str = "blobs/edits";

/// Releases up to 0.5.0 kept the journal here.
const FORMER_JOURNAL_PATH: &str = "edits";

/// The content of the file `active`, which is JSON.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    generation: u64,
    version: u64,
    since_ms: u64,
    manifest: String,
    /// The hashes of the tables that were changed without a push, by path.
    changes: BTreeMap<String, String>,
}

/// Reads the last version that ran. Damage only costs time, as the control group knows it too.
pub(crate) fn load_or_none(data_dir: &Path) -> Option<RunningVersion> {
    load(data_dir).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot read which version ran last");
        None
    })
}

/// Reads the files of the last version that ran, without a running node. `None` if no version ran.
///
/// # Errors
/// If the data directory cannot be read, or is damaged.
pub fn active_files(data_dir: &Path) -> io::Result<Option<BTreeMap<String, Vec<u8>>>> {
    let Some(file_set) = load(data_dir)?.and_then(|running| running.file_set) else {
        return Ok(None);
    };
    let manifest =
        Manifest::decode(&read_blob(data_dir, file_set.manifest)?).map_err(io::Error::other)?;

    let mut contents = BTreeMap::new();
    for (path, hash) in manifest.with(&file_set.changes) {
        contents.insert(path, read_blob(data_dir, hash)?);
    }
    Ok(Some(contents))
}

fn read_blob(data_dir: &Path, hash: BlobHash) -> io::Result<Vec<u8>> {
    files::read_bytes(&data_dir.join("blobs").join(format!("{hash}")), limits::BLOB_BYTES_MAX)
}

/// Reads the file `active`, if there is one.
///
/// # Errors
/// If the file is damaged, or was written by a newer version.
fn load(data_dir: &Path) -> io::Result<Option<RunningVersion>> {
    let path = data_dir.join("active");
    let Some(text) = files::read_optional(&path)? else { return Ok(None) };
    let record: Record = serde_json::from_str(&text)
        .map_err(|error| invalid_file_error(&path, &error.to_string()))?;
    if record.format != VERSION {
        let what = format!("format {}, this program reads {VERSION}", record.format);
        return Err(invalid_file_error(&path, &what));
    }

    let mut changes = BTreeMap::new();
    for (table, hash) in record.changes {
        changes.insert(table, parse_hash(&path, &hash)?);
    }
    let manifest = parse_hash(&path, &record.manifest)?;
    Ok(Some(RunningVersion {
        generation: record.generation,
        version: record.version,
        file_set: Some(Arc::new(FileSet { manifest, changes })),
        since: UnixMs(record.since_ms),
        ..RunningVersion::default()
    }))
}

fn parse_hash(file: &Path, text: &str) -> io::Result<BlobHash> {
    text.parse().map_err(|()| invalid_file_error(file, "expected a SHA-256"))
}

fn invalid_file_error(file: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {what}", file.display()))
}

/// Stores the running version durably.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn store(data_dir: &Path, running: &RunningVersion) -> io::Result<()> {
    let Some(file_set) = &running.file_set else { return Ok(()) };
    let record = Record {
        format: VERSION,
        generation: running.generation,
        version: running.version,
        since_ms: running.since.0,
        manifest: file_set.manifest.to_string(),
        changes: file_set.changes.iter().map(|(p, hash)| (p.clone(), hash.to_string())).collect(),
    };
    let text = serde_json::to_string_pretty(&record).map_err(io::Error::other)?;
    files::write(&data_dir.join("active"), &text, Access::Public)
}

/// Stores the versions and the journal of a state durably.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn store_edits(data_dir: &Path, state: &State) -> io::Result<()> {
    files::write(
        &data_dir.join(JOURNAL_PATH),
        state.tables_to_proto().encode_to_vec(),
        Access::Secret,
    )?;
    files::remove(&data_dir.join(FORMER_JOURNAL_PATH))
}

/// Reads what [`store_edits`] has stored. `None` if no table was ever edited.
///
/// # Errors
/// If the file is damaged, or was written by a newer version.
pub(crate) fn load_edits(data_dir: &Path) -> io::Result<Option<State>> {
    let name = if files::exists(&data_dir.join(JOURNAL_PATH)) {
        JOURNAL_PATH
    } else {
        FORMER_JOURNAL_PATH
    };
    let encoded = match files::read_bytes(&data_dir.join(name), limits::BLOB_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let state = pb::ControlState::decode(&*encoded)?;
    State::from_proto(state).map(Some).map_err(io::Error::other)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
mod tests {
    use super::*;
    use crate::state::BlobHash;

    #[test]
    fn journal_of_a_release_is_read_and_then_moves_into_a_hidden_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path();
        files::make_private_dir(&data_dir.join("blobs")).unwrap();
        let released = State::default().tables_to_proto().encode_to_vec();
        files::write(&data_dir.join("edits"), released, Access::Secret).unwrap();
        let state = load_edits(data_dir).unwrap().unwrap();
        store_edits(data_dir, &state).unwrap();
        assert_eq!(files::names(data_dir, "").unwrap(), ["blobs"]);
        assert!(load_edits(data_dir).unwrap().is_some());
    }

    #[test]
    fn running_version_is_restored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        let changes = BTreeMap::from([("lists/p/members".to_owned(), BlobHash::of(b"b"))]);
        let running = RunningVersion {
            generation: 7,
            version: 3,
            file_set: Some(Arc::new(FileSet { manifest: BlobHash::of(b"a"), changes })),
            since: UnixMs(9),
            ..RunningVersion::default()
        };
        store(dir.path(), &running).unwrap();
        assert_eq!(load(dir.path()).unwrap(), Some(running));
        assert!(active_files(dir.path()).is_err(), "the manifest is missing");
        let path = dir.path().join("active");
        let text = std::fs::read_to_string(&path).unwrap();
        for bad in [
            text.replace("\"format\": 1", "\"format\": 2"),
            "{}".to_owned(),
            text.replace('a', "z"),
        ] {
            std::fs::write(&path, bad).unwrap();
            assert!(load(dir.path()).is_err());
        }
    }
}
