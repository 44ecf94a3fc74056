//! The file with the date from which the scrub's period counts.
//!
//! The scrub reads the whole log periodically to find damage. This file keeps its schedule across
//! restarts, in one line such as `ppswlog-scrub 1 completed 1700000000000`.

use std::{io, path::Path};

use ppsw_base::UnixMs;

use crate::env::Disk;

const FILE_NAME: &str = "scrub";

/// Fixed length, because the file is overwritten in place.
const FILE_LEN: usize = 64;

/// First words of the file, with the version of its format.
const TITLE: &str = "ppswlog-scrub 1";

/// Meaning of a [`ScrubDate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The last scrub ended then.
    Completed,
    /// No scrub has ended yet. The first period counts from then.
    Begun,
}

/// The date from which the scrub's period counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScrubDate {
    pub(super) basis: Basis,
    pub(super) at: UnixMs,
}

impl ScrubDate {
    /// Reads the date. `None` if the file is missing or invalid.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let mut bytes = [0; FILE_LEN];
        disk.open(&dir.join(FILE_NAME)).ok()?.read_at(0, &mut bytes).ok()?;
        let text = std::str::from_utf8(&bytes).ok()?;
        let mut words = text.strip_prefix(TITLE)?.split_ascii_whitespace();
        let basis = match words.next()? {
            "completed" => Basis::Completed,
            "begun" => Basis::Begun,
            _ => return None,
        };
        Some(Self { basis, at: UnixMs(words.next()?.parse().ok()?) })
    }

    /// Replaces the date. Not synced: losing it costs only one scrub that is not due.
    pub(super) fn write(self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE_NAME);
        let file = match disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&path)?,
            other => other?,
        };
        let word = match self.basis {
            Basis::Completed => "completed",
            Basis::Begun => "begun",
        };
        let text = format!("{TITLE} {word} {}", self.at.0);
        file.write_at(0, &[format!("{text:<width$}\n", width = FILE_LEN - 1).as_bytes()])
    }
}
