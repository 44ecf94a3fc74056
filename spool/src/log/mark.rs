//! The mark of a damaged log: a file with the reason, so that every later start refuses the log.

use std::{io, path::Path};

use super::LogError;
use crate::{env::Disk, limits::LOG_MARK_BYTES_MAX};

/// Name of the mark in the log's directory.
pub(super) const NAME: &str = "DAMAGED";

/// First line of a mark, with the version of its format. The existence of the file counts, whatever
/// its content.
const TITLE: &str = "ppswlog-damaged 1";

/// Beginning of the reason if the log is intact, but an old copy. Released versions write it too.
pub(super) const OLD_COPY: &str = "this is an old copy of the log";

/// Whether the log in this directory is marked as an old copy. It may then contain entries that
/// contradict those of other logs.
#[must_use]
pub fn is_old_copy(disk: &dyn Disk, dir: &Path) -> bool {
    matches!(find(disk, dir), Ok(Some(LogError::Damaged { what, .. })) if what.starts_with(OLD_COPY))
}

/// Marks the log as damaged. The mark is synced when this returns. An existing mark is kept.
///
/// # Errors
/// The disk's error. The mark may exist anyway.
pub(super) fn set(disk: &dyn Disk, dir: &Path, damage: &LogError) -> io::Result<()> {
    let LogError::Damaged { file, offset, what } = damage else { return Ok(()) };
    // Each field has one line.
    let line = |text: &str| text.replace(['\n', '\r'], " ");
    let text = format!(
        "{TITLE}\nfile: {}\noffset: {offset}\nwhat: {}\n\
         This copy of the queue is not used again. See PpswLogDamaged in the runbook.\n",
        line(file),
        line(what)
    );
    match disk.create(&dir.join(NAME)) {
        Ok(mark) => {
            mark.write_at(0, &[text.as_bytes()])?;
            mark.sync_data()?;
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    disk.sync_dir(dir)
}

/// Reads the mark in the directory. `None`: there is none.
///
/// # Errors
/// `Disk`.
pub(super) fn find(disk: &dyn Disk, dir: &Path) -> Result<Option<LogError>, LogError> {
    let path = dir.join(NAME);
    let failed = |e: io::Error| LogError::Disk(format!("reading {}: {e}", path.display()));
    let mark = match disk.open_to_read(&path) {
        Ok(mark) => mark,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let len = usize::try_from(mark.len().map_err(failed)?).unwrap_or(usize::MAX);
    let mut bytes = vec![0; len.min(LOG_MARK_BYTES_MAX)];
    mark.read_at(0, &mut bytes).map_err(failed)?;
    let text = String::from_utf8_lossy(&bytes);
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    Ok(Some(LogError::Damaged {
        file: field("file: ").map_or_else(|| path.display().to_string(), str::to_owned),
        offset: field("offset: ").and_then(|offset| offset.parse().ok()).unwrap_or_default(),
        what: format!(
            "{} (found earlier; {} says so)",
            field("what: ").unwrap_or("the log is marked as damaged"),
            path.display()
        ),
    }))
}
