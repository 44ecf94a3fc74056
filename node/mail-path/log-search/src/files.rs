//! Opens and reads a log and its rotated files, which have one JSON event on each line.
//!
//! Only the files that were modified within the period of a search are opened. Their lines are
//! nearly in the order of time, so a binary search finds the beginning of the period in an
//! uncompressed file. A compressed one is read from its start.
//!
//! A rotation may rename files while they are being opened. The directory is therefore listed
//! again afterwards, and they are opened anew if it has changed.
#![allow(clippy::disallowed_methods, reason = "this is the module that owns the crate's files")]

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use flate2::read::MultiGzDecoder;
use jiff::Timestamp;
use memchr::{memchr, memrchr};

/// How much of a file is searched at a time.
const BLOCK_BYTES: usize = 1 << 20;

/// Longest line. One event has thousands of recipients at most; a longer line is damage.
const LINE_BYTES_MAX: usize = 64 << 20;

/// The binary search for the beginning of a period stops when it is this close.
const SKIP_BYTES_MIN: u64 = 256 << 10;

/// How much is read to find the time at an offset in a file. Most lines have a few hundred bytes.
const PROBE_BYTES: usize = 16 << 10;

/// Lines may be this much older than their place in the file or the date of the file says: clocks
/// are corrected, and lines are written with a delay.
const TIME_TOLERANCE_MS: u64 = 300_000;

/// How often a directory is listed again because a rotation renamed its files meanwhile.
const LISTINGS_MAX: usize = 5;

/// The first bytes of a file that gzip has compressed.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The location of a log and its rotated files: all files in `dir` whose names have `prefix`.
#[derive(Clone, Debug)]
pub struct Place {
    pub dir: PathBuf,
    pub prefix: &'static str,
}

/// The time from which files are read, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Since(pub(crate) u64);

impl Since {
    /// Returns a time shortly before the beginning of a period.
    ///
    /// The margin keeps a search from missing lines that are slightly out of order. Callers may
    /// therefore get lines from before the period, and must test the times themselves.
    #[must_use]
    pub const fn new(unix_ms: u64) -> Self {
        Self(unix_ms.saturating_sub(TIME_TOLERANCE_MS))
    }
}

/// An open file. A rotation does not disturb it.
pub(crate) struct EventFile {
    pub(crate) path: PathBuf,
    /// Unless it is compressed, it is positioned shortly before the period.
    pub(crate) file: File,
    pub(crate) bytes: u64,
    pub(crate) compressed: bool,
    modified: Duration,
}

/// Opens the files that may have events of the period. Returns them, the newest first, and an error
/// message for each file that cannot be searched.
pub(crate) fn open(place: &Place, since: Since) -> (Vec<EventFile>, Vec<String>) {
    open_all(place, since).unwrap_or_else(|error| {
        (Vec::new(), vec![format!("{} was not searched: {error}", place.dir.display())])
    })
}

/// Like [`open`], but fails if the directory cannot be listed.
fn open_all(place: &Place, since: Since) -> io::Result<(Vec<EventFile>, Vec<String>)> {
    let mut listed = list(place)?;
    for _ in 0..LISTINGS_MAX {
        let opened = open_listed(&listed, since);
        let listed_again = list(place)?;
        if listed_again == listed {
            return Ok(opened);
        }
        listed = listed_again;
    }
    // The directory keeps changing, so settle for the latest listing, which may miss a file.
    Ok(open_listed(&listed, since))
}

/// Returns about the last `bytes` of the lines of a period, also from rotated files, and problems
/// with files. Lines may be incomplete. A compressed file is read from its beginning, and only
/// while `should_continue` allows it.
pub fn newest_lines(
    place: &Place,
    since: Since,
    bytes: usize,
    should_continue: impl Fn() -> bool,
) -> (Vec<u8>, Vec<String>) {
    let (files, mut problems) = open(place, since);
    let mut newest = Vec::new();
    for file in files {
        let bytes_left = bytes.saturating_sub(newest.len());
        if bytes_left == 0 {
            break;
        }
        let path = file.path.clone();
        match file.read_end(bytes_left, &should_continue) {
            // A file may end in the middle of a line. The separator keeps that fragment from
            // spoiling the first line of the next file.
            Ok(older) => newest = [older, newest].join(&b'\n'),
            Err(error) => problems.push(format!("{} was not searched: {error}", path.display())),
        }
    }
    (newest, problems)
}

/// Returns the paths and inodes of the files in a place.
///
/// The inodes let [`open`] notice a rotation, after which the same names can belong to other files.
/// A directory that does not exist has no files.
fn list(place: &Place) -> io::Result<BTreeSet<(PathBuf, u64)>> {
    let mut listed = BTreeSet::new();
    let entries = match fs::read_dir(&place.dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(listed),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(place.prefix) {
            // An error is reported when the file is opened.
            let inode = fs::metadata(entry.path()).map_or(0, |metadata| metadata.ino());
            listed.insert((entry.path(), inode));
        }
    }
    Ok(listed)
}

/// Opens the files of one directory listing. Returns the files and error messages of [`open`].
fn open_listed(listed: &BTreeSet<(PathBuf, u64)>, since: Since) -> (Vec<EventFile>, Vec<String>) {
    let mut opened = Vec::new();
    let mut problems = Vec::new();
    for (path, _) in listed {
        match EventFile::open(path, since) {
            Ok(file) => opened.extend(file),
            // It was renamed, so the next listing has it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => problems.push(format!("{} was not searched: {error}", path.display())),
        }
    }
    opened.sort_by_key(|file| std::cmp::Reverse(file.modified));
    (opened, problems)
}

impl EventFile {
    /// Returns `None` if the file has no events of the period.
    fn open(path: &Path, since: Since) -> io::Result<Option<Self>> {
        // Opening a pipe could block.
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() {
            return Err(io::Error::other("expected a regular file"));
        }
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        if metadata.len() == 0 || modified < Duration::from_millis(since.0) {
            return Ok(None);
        }

        let mut file = File::open(path)?;
        let compressed = is_compressed(&file)?;
        let bytes = metadata.len();
        if !compressed {
            let offset = offset_before_time(&file, bytes, since.0)?;
            file.seek(SeekFrom::Start(offset))?;
        }
        Ok(Some(Self { path: path.to_owned(), file, bytes, compressed, modified }))
    }

    /// Returns the last `bytes` of all that can be read while `should_continue` allows it.
    fn read_end(mut self, bytes: usize, should_continue: impl Fn() -> bool) -> io::Result<Vec<u8>> {
        if !self.compressed {
            let start = self.file.stream_position()?.max(self.bytes.saturating_sub(bytes as u64));
            self.file.seek(SeekFrom::Start(start))?;
        }
        // The seek limits the work for an uncompressed file, so that is always read to its end.
        let is_bounded = !self.compressed;
        let mut end = Vec::new();
        self.read(|block| {
            end.extend_from_slice(block);
            end.drain(..end.len().saturating_sub(bytes));
            is_bounded || should_continue()
        })?;
        Ok(end)
    }

    /// Passes the lines on in blocks, until `on_block` returns false. The first line may be
    /// incomplete.
    pub(crate) fn read(self, mut on_block: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
        let mut content: Box<dyn Read> = if self.compressed {
            Box::new(MultiGzDecoder::new(BufReader::with_capacity(BLOCK_BYTES / 8, self.file)))
        } else {
            Box::new(self.file)
        };

        let mut block = vec![0; BLOCK_BYTES];
        let mut filled = 0;
        loop {
            if fill_block(&mut *content, &mut block, &mut filled)? == Fill::EndOfContent {
                on_block(&block[..filled]);
                return Ok(());
            }
            // Whole lines are passed on, and the rest begins the next block. A longer line than the
            // block makes it grow, up to a limit at which the line is cut.
            let lines_end = match memrchr(b'\n', &block[..filled]) {
                Some(last) => last + 1,
                None if block.len() < LINE_BYTES_MAX => {
                    block.resize(block.len() * 2, 0);
                    continue;
                }
                None => filled,
            };
            if !on_block(&block[..lines_end]) {
                return Ok(());
            }
            block.copy_within(lines_end..filled, 0);
            filled -= lines_end;
        }
    }
}

/// Whether a file begins like gzip. It is an error if it does not begin like JSON lines either.
fn is_compressed(file: &File) -> io::Result<bool> {
    let mut start = [0; 2];
    let read = file.read_at(&mut start, 0)?;
    if start == GZIP_MAGIC {
        return Ok(true);
    }
    if read > 0 && !matches!(start[0], b'{' | b'\n') {
        return Err(io::Error::other("expected JSON lines, perhaps compressed by gzip"));
    }
    Ok(false)
}

/// Why [`fill_block`] has stopped reading.
#[derive(PartialEq, Eq)]
enum Fill {
    BlockFull,
    EndOfContent,
}

/// Reads into a block after its first `filled` bytes, and advances that count.
fn fill_block(content: &mut dyn Read, block: &mut [u8], filled: &mut usize) -> io::Result<Fill> {
    while *filled < block.len() {
        match content.read(&mut block[*filled..]) {
            Ok(0) => return Ok(Fill::EndOfContent),
            Ok(read) => *filled += read,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // A compressed file that is still being written.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Ok(Fill::EndOfContent);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Fill::BlockFull)
}

/// Returns an offset in an uncompressed file shortly before its first line at or after `time`.
fn offset_before_time(file: &File, bytes: u64, time: u64) -> io::Result<u64> {
    let mut before = 0;
    let mut after = bytes;
    while after - before > SKIP_BYTES_MIN {
        let middle = before + (after - before) / 2;
        match time_after_offset(file, middle)? {
            Some(found) if found < time => before = middle,
            // If the time is unknown, as within a very long line, go on in the earlier half.
            // Starting too early only costs time, whereas starting too late would lose events.
            _ => after = middle,
        }
    }
    Ok(before)
}

/// Returns the time of the first line that begins after an offset, if it can be read there.
fn time_after_offset(file: &File, offset: u64) -> io::Result<Option<u64>> {
    let mut probe = vec![0; PROBE_BYTES];
    let read = file.read_at(&mut probe, offset)?;
    let probe = &probe[..read];
    let Some(line_end) = memchr(b'\n', probe) else { return Ok(None) };
    Ok(timestamp_text(&probe[line_end + 1..]).and_then(parse_time))
}

/// Returns the time with which a line begins, without parsing its JSON.
///
/// This relies on `time` being the first member, as in `{"time":"2026-11-23T20:00:00.000Z",…`. The
/// result is `None` for anything else, such as the second half of a line.
pub(crate) fn timestamp_text(line: &[u8]) -> Option<&[u8]> {
    let rest = line.strip_prefix(b"{\"time\":\"")?;
    Some(&rest[..memchr(b'"', rest)?])
}

/// Converts the time of a line to milliseconds since 1970.
pub(crate) fn parse_time(text: &[u8]) -> Option<u64> {
    let time: Timestamp = str::from_utf8(text).ok()?.parse().ok()?;
    time.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn since(second: u64) -> Since {
        Since(second * 1000)
    }

    #[test]
    fn newest_lines_come_from_rotated_files_too() {
        let dir = tempfile::tempdir().unwrap();
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        compressed.write_all([line(1), line(2)].concat().as_bytes()).unwrap();
        let files = [
            ("e.2.gz", compressed.finish().unwrap()),
            ("e.1", line(3).into()),
            ("e", line(4).into()),
        ];
        for (second, (name, content)) in (1..).zip(files) {
            let mut file = File::create(dir.path().join(name)).unwrap();
            file.write_all(&content).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }
        let place = Place { dir: dir.path().to_owned(), prefix: "e" };
        let seconds = |bytes| {
            let (lines, problems) = newest_lines(&place, since(0), bytes, || true);
            assert_eq!(problems, [""; 0]);
            let times = lines.split(|byte| *byte == b'\n').filter_map(timestamp_text);
            times.filter_map(parse_time).map(|ms| ms / 1_000).collect::<Vec<_>>()
        };
        assert_eq!(seconds(1 << 20), [1, 2, 3, 4]);
        assert_eq!(seconds(line(1).len() * 7 / 2), [2, 3, 4]);
    }

    fn line(second: u64) -> String {
        let time = Timestamp::from_second(second.try_into().unwrap()).unwrap();
        format!("{{\"time\":\"{time:.3}\",\"text\":\"{}\"}}\n", "x".repeat(100))
    }

    fn content(lines: EventFile) -> String {
        let mut text = Vec::new();
        lines
            .read(|block| {
                text.extend_from_slice(block);
                true
            })
            .unwrap();
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn rotated_and_compressed_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(line(1).as_bytes()).unwrap();
        let packed = packed.finish().unwrap();
        // Two parts, the second of which is incomplete.
        fs::write(path("log.2.gz"), [&packed[..], &packed[..packed.len() - 9]].concat()).unwrap();
        fs::write(path("log-20261123"), line(2)).unwrap();
        fs::write(path("log"), line(3)).unwrap();
        fs::write(path("log.4.xz"), b"\xfd7zXZ").unwrap();
        fs::write(path("other"), line(4)).unwrap();
        fs::create_dir(path("log.d")).unwrap();
        let place = Place { dir: dir.path().to_owned(), prefix: "log" };
        let (files, problems) = open(&place, since(0));
        let mut all: Vec<String> = files.into_iter().map(content).collect();
        all.sort();
        assert_eq!(all, [line(1).repeat(2), line(2), line(3)]);
        assert!(problems[0].contains("log.4.xz was not searched: expected JSON lines"));
        assert!(problems[1].contains("log.d was not searched: expected a regular file"));
        let (files, _) = open(&place, since(u64::from(u32::MAX)));
        assert_eq!(files.len(), 0, "all are too old");
    }

    #[test]
    fn log_that_cannot_be_read_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let problems = |path: PathBuf| open(&Place { dir: path, prefix: "log" }, since(0)).1;
        // Root ignores permissions, but not a link that leads to itself.
        let link = dir.path().join("log");
        std::os::unix::fs::symlink(&link, &link).unwrap();
        assert!(problems(link)[0].contains("log was not searched"));
        assert!(problems(dir.path().to_owned())[0].contains("log was not searched"));
        assert_eq!(problems(dir.path().join("not written yet")), [""; 0]);
    }

    #[test]
    fn reading_begins_shortly_before_the_period() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place { dir: dir.path().to_owned(), prefix: "" };
        fs::write(dir.path().join("log"), (0..30_000).map(line).collect::<String>()).unwrap();
        for second in [0, 1, 15_000, 29_999] {
            let (mut files, _) = open(&place, since(second));
            let text = content(files.remove(0));
            let first = text.find('\n').unwrap() + 1;
            let expected = line(second);
            assert!(text.contains(&expected), "{second}");
            let skipped = text[first..].find(&expected).unwrap_or(0);
            assert!(skipped as u64 <= SKIP_BYTES_MIN, "{second}: {skipped} bytes before it");
            assert!(text.ends_with(&line(29_999)));
        }
    }
}
