//! The mark of a damaged log: a file with the reason, so that every later start refuses the log.

use std::{io, path::Path};

use super::LogError;
use crate::{
    env::{Disk, DiskFile},
    limits::LOG_MARK_BYTES_MAX,
};

/// Name of the mark in the log's directory.
pub(super) const NAME: &str = "DAMAGED";

/// First line of a mark, with the version of its format. The existence of the file counts, whatever
/// its content.
const TITLE: &str = "ppswlog-damaged 1";

/// How the reason begins if the log is intact, but an old copy. The text must not change, because
/// the marks of earlier releases contain it.
pub(super) const OLD_COPY: &str = "this is an old copy of the log";

/// Whether the log in this directory is marked as an old copy. It may then contain entries that
/// contradict those of other logs.
#[must_use]
pub fn is_old_copy(disk: &dyn Disk, dir: &Path) -> bool {
    match find(disk, dir) {
        Ok(Some(LogError::Damaged { what, .. })) => what.starts_with(OLD_COPY),
        _ => false,
    }
}

/// Marks the log as damaged. The mark is synced when this returns. An existing mark is kept.
///
/// # Errors
/// The disk's error. The mark may exist anyway.
pub(super) fn set(disk: &dyn Disk, dir: &Path, damage: &LogError) -> io::Result<()> {
    let LogError::Damaged { file, offset, what } = damage else { return Ok(()) };
    let text = format!(
        "{TITLE}\nfile: {}\noffset: {offset}\nwhat: {}\n\
         This copy of the queue is not used again. See PpswLogDamaged in the runbook.\n",
        single_line(file),
        single_line(what)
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

/// Returns the damage that the mark in this directory describes, if there is a mark.
///
/// # Errors
/// `Disk`.
pub(super) fn find(disk: &dyn Disk, dir: &Path) -> Result<Option<LogError>, LogError> {
    let path = dir.join(NAME);
    let mark = match disk.open_to_read(&path) {
        Ok(mark) => mark,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LogError::disk("reading", &path, &error)),
    };
    let text = read_text(&*mark).map_err(|e| LogError::disk("reading", &path, &e))?;

    let reason = field(&text, "what: ").unwrap_or("the log is marked as damaged");
    Ok(Some(LogError::Damaged {
        file: field(&text, "file: ").map_or_else(|| path.display().to_string(), str::to_owned),
        offset: field(&text, "offset: ").and_then(|offset| offset.parse().ok()).unwrap_or_default(),
        what: format!("{reason} (found earlier; {} says so)", path.display()),
    }))
}

fn read_text(mark: &dyn DiskFile) -> io::Result<String> {
    let len = usize::try_from(mark.len()?).unwrap_or(usize::MAX);
    let mut bytes = vec![0; len.min(LOG_MARK_BYTES_MAX)];
    mark.read_at(0, &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The rest of the first line that begins with `label`.
fn field<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))
}

fn single_line(text: &str) -> String {
    text.replace(['\n', '\r'], " ")
}
