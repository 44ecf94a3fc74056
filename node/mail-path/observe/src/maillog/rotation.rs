//! Keeps a log and its rotated files within a size (`log_max_bytes`).
//!
//! Each log gets a [`Share`] of that size. Its current file may grow to an eighth of the share, and
//! is then rotated. The oldest rotated files are deleted to leave room for the new current file.
//!
//! Files are numbered as logrotate does it, `NAME.1` being the newest. So their order does not
//! depend on the clock, and the files that logrotate has left count too.

#![allow(clippy::disallowed_methods, reason = "owns the rotated files of the log")]

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

/// Number of files into which a share is divided. A rotation deletes about one of them.
const FILES_PER_SHARE: u64 = 8;

/// Longer numbers in the names of files are dates, which somebody else has put there.
const NUMBER_DIGITS_MAX: usize = 4;

/// The bytes that one log may take, with its rotated files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share(u64);

/// A rotated file: `NAME.NUMBER`, or `NAME.NUMBER.gz`. These sort by their number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rotated {
    number: u32,
    extension: &'static str,
    bytes: u64,
}

impl Share {
    /// Returns the shares of `mainlog`, `events.jsonl` and `audit.jsonl`. No log can use that of
    /// another, so no amount of mail displaces the audit trail. An event is about twice as long in
    /// JSON.
    pub(super) fn divide(total: u64) -> [Self; 3] {
        [3, 6, 1].map(|tenths| Self(total / 10 * tenths))
    }

    /// Returns how many bytes of `lines`, in whole lines, fit into a file that already has `size`
    /// bytes. An empty file takes even an overlong line, unless that exceeds the whole share.
    pub(super) fn fitting_bytes(self, size: u64, lines: &[u8]) -> usize {
        let room =
            usize::try_from(self.file_bytes_max().saturating_sub(size)).unwrap_or(usize::MAX);
        if lines.len() <= room {
            return lines.len();
        }
        if let Some(last_line_end) = memchr::memrchr(b'\n', &lines[..room]) {
            return last_line_end + 1;
        }
        if size > 0 {
            return 0;
        }
        let overlong_line_bytes = first_line_length(lines);
        if overlong_line_bytes as u64 <= self.0 { overlong_line_bytes } else { 0 }
    }

    /// Applies the limit to the files that a node finds when it starts.
    pub(super) fn enforce(self, log: &Path) -> io::Result<()> {
        if fs::metadata(log).is_ok_and(|file| file.len() > self.file_bytes_max()) {
            rotate(log)?;
        }
        self.make_room(log, 0)
    }

    /// Deletes the oldest rotated files, so that the log's own file can grow to its full size, or
    /// to `needed` bytes if that is more.
    pub(super) fn make_room(self, log: &Path, needed: u64) -> io::Result<()> {
        let room = self.0.saturating_sub(self.file_bytes_max().max(needed));
        let mut total = 0_u64;
        for (index, file) in rotated_files(log)?.iter().enumerate() {
            total = total.saturating_add(file.bytes);
            if total <= room {
                continue;
            }

            // The newest rotated file may be too large by itself if the limit is new or was
            // lowered. Keep its last lines, in half of the room so that they survive the next
            // rotations.
            let path = file.path(log);
            if index == 0 && file.extension.is_empty() {
                let shortened = shorten_to_tail(log, &path, room / 2);
                if shortened.is_ok() {
                    continue;
                }
            }
            ignore_not_found(fs::remove_file(path))?;
        }
        Ok(())
    }

    /// Returns the size at which the current file is rotated.
    const fn file_bytes_max(self) -> u64 {
        self.0 / FILES_PER_SHARE
    }
}

/// Returns the length of the first line, with its line feed.
pub(super) fn first_line_length(lines: &[u8]) -> usize {
    memchr::memchr(b'\n', lines).map_or(lines.len(), |end| end + 1)
}

/// Renames a log to `NAME.1`, after each rotated file has got the next number.
pub(super) fn rotate(log: &Path) -> io::Result<()> {
    let files = rotated_files(log)?;
    // Only the files below the first unused number have to move. If an earlier attempt has failed
    // half way, those above it have moved already.
    let mut first_unused_number = 1;
    while files.iter().any(|file| file.number == first_unused_number) {
        first_unused_number += 1;
    }

    for file in files.iter().rev().filter(|file| file.number < first_unused_number) {
        let next = Rotated { number: file.number + 1, ..*file };
        ignore_not_found(fs::rename(file.path(log), next.path(log)))?;
    }
    ignore_not_found(fs::rename(log, log.with_added_extension("1")))
}

impl Rotated {
    /// Recognises a rotated file of the log whose name, with a dot, is `prefix`.
    fn from_entry(entry: &fs::DirEntry, prefix: &str) -> Option<Self> {
        let name = entry.file_name();
        let rest = name.to_str()?.strip_prefix(prefix)?;
        let (digits, extension) = match rest.strip_suffix(".gz") {
            Some(digits) => (digits, ".gz"),
            None => (rest, ""),
        };

        // Spellings such as `01` are refused, because `path` could not reproduce them.
        let number = digits.parse::<u32>().ok()?;
        if number.to_string() != digits {
            return None;
        }
        let metadata = entry.metadata().ok()?;
        if !metadata.is_file() || digits.len() > NUMBER_DIGITS_MAX {
            return None;
        }
        Some(Self { number, extension, bytes: metadata.len() })
    }

    fn path(&self, log: &Path) -> PathBuf {
        log.with_added_extension(format!("{}{}", self.number, self.extension))
    }
}

/// Returns the rotated files of a log, the newest first.
fn rotated_files(log: &Path) -> io::Result<Vec<Rotated>> {
    let prefix = format!("{}.", log.file_name().unwrap_or_default().display());
    let entries = fs::read_dir(log.parent().unwrap_or_else(|| Path::new(".")))?;
    let mut files: Vec<Rotated> =
        entries.flatten().filter_map(|entry| Rotated::from_entry(&entry, &prefix)).collect();
    files.sort();
    Ok(files)
}

/// Replaces a rotated file by the whole lines in its last `bytes`.
fn shorten_to_tail(log: &Path, path: &Path, bytes: u64) -> io::Result<()> {
    let mut old = BufReader::new(File::open(path)?);
    old.seek(SeekFrom::Start(old.get_ref().metadata()?.len().saturating_sub(bytes)))?;
    old.skip_until(b'\n')?;

    // The temporary file must not be named like the log, or searches would read it.
    let temporary = log.with_file_name(".shortened");
    let replaced = replace_file(path, &temporary, &mut old);
    if replaced.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    replaced
}

/// Writes the rest of `content` to `temporary`, and renames that to `path` once it is on the disk.
fn replace_file(path: &Path, temporary: &Path, content: &mut BufReader<File>) -> io::Result<()> {
    let mut new = File::create(temporary)?;
    io::copy(content, &mut new)?;
    new.sync_all()?;
    drop(new);
    fs::rename(temporary, path)
}

/// Ignores that an operator or logrotate has just removed a file.
fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ppsw_base::SystemClock;

    use super::{super::MailLog, *};

    const LIMIT: u64 = 1 << 20;

    /// Runs a log with a limit until it has written what `events` gives it.
    fn logged(dir: &Path, events: impl FnOnce(&MailLog)) {
        let (log, thread) = MailLog::open(dir, Some(LIMIT), 7, Arc::new(SystemClock)).unwrap();
        events(&log);
        drop(log);
        thread.join();
    }

    fn total(dir: &Path) -> u64 {
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum()
    }

    /// Returns the numbers with which the lines of a log end, the oldest first.
    fn numbers(log: &Path) -> Vec<u32> {
        let older = rotated_files(log).unwrap().into_iter().rev().map(|file| file.path(log));
        let files = older.chain([log.to_owned()]);
        let text: String = files.map(|path| fs::read_to_string(path).unwrap_or_default()).collect();
        let number = |line: &str| {
            line.rsplit_once('#').unwrap().1.trim_end_matches(['"', '}']).parse().unwrap()
        };
        text.lines().map(number).collect()
    }

    fn assert_newest(log: &Path, end: u32, count_min: usize) {
        let kept = numbers(log);
        assert!(kept.len() >= count_min, "{} has {} lines", log.display(), kept.len());
        assert!(kept.iter().copied().eq(kept[0]..end), "{} has a gap", log.display());
    }

    #[test]
    fn flood_stays_within_the_limit_and_spares_the_audit_trail() {
        let dir = tempfile::tempdir().unwrap();
        logged(dir.path(), |log| {
            log.help_desk("hal", "looked at #0");
            (0..30_000).for_each(|n| log.account("uma", &format!("change #{n}")));
        });
        assert!((LIMIT / 2..=LIMIT).contains(&total(dir.path())), "{}", total(dir.path()));
        assert_newest(&dir.path().join("mainlog"), 30_000, 2_000);
        assert_newest(&dir.path().join("events.jsonl"), 30_000, 2_000);
        assert_eq!(numbers(&dir.path().join("audit.jsonl")), [0]);
    }

    #[test]
    fn audit_trail_is_rotated_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        for run in 0..5 {
            let numbers = run * 3_000..(run + 1) * 3_000;
            logged(dir.path(), |log| numbers.for_each(|n| log.help_desk("hal", &format!("#{n}"))));
            assert!(total(dir.path()) <= LIMIT);
        }
        assert_newest(&dir.path().join("audit.jsonl"), 15_000, 500);
    }

    #[test]
    fn files_from_before_the_limit_keep_their_newest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let lines: String = (0..300_000).map(|n| format!("#{n}\n")).collect();
        fs::write(path("audit.jsonl"), &lines).unwrap();
        fs::write(path("mainlog.2.gz"), &lines).unwrap();
        let foreign = ["mainlog.saved", "mainlog.20260101", "process.log"];
        for name in foreign {
            fs::write(path(name), "x").unwrap();
        }
        logged(dir.path(), |_| {});
        assert!(total(dir.path()) <= LIMIT);
        assert_newest(&path("audit.jsonl"), 300_000, 5_000);
        assert!(foreign.iter().all(|name| path(name).exists()));
    }

    #[test]
    fn overlong_lines_do_not_break_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        logged(dir.path(), |log| {
            (0..10_000).for_each(|n| log.account("uma", &format!("#{n}")));
            log.account("uma", &format!("{} #10000", "x".repeat(200_000)));
            log.account("uma", &"x".repeat(2 << 20));
            log.account("uma", "#10001");
        });
        assert!(total(dir.path()) <= LIMIT);
        assert_newest(&dir.path().join("events.jsonl"), 10_002, 1_000);
    }
}
