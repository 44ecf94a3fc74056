//! Writes the files of the mail log, `mainlog`, `events.jsonl` and `audit.jsonl`, in one thread.
//!
//! The [`Writer`] takes events from its queue, formats them into a batch for each file, and appends
//! the batches. A [`LogFile`] with a [`Share`] of `log_max_bytes` rotates itself. Otherwise, it
//! notices by the inode that another program has rotated it. If a write fails, its lines are lost,
//! and the next batch is tried as usual.

#![allow(clippy::disallowed_methods, reason = "the log's own files are opened here")]

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metrics::counter;
use ppsw_base::Clock;
use ppsw_mail::message::date::Stamps;
use tokio::sync::mpsc;
use tracing::error;

use super::{
    event::{Event, JsonLine, Record},
    line::push_main_line,
    rotation::{self, Share},
    stdout::StdoutCopy,
};

/// How long the writer waits for more events after the first, to write them together. Under load,
/// this makes a hundred writes a second instead of one for each event. Lines are written that much
/// later, and a crash loses that much more.
const LOG_GATHER_TIME: Duration = Duration::from_millis(10);

/// Room for the lines that a busy node gathers in that time.
const LOG_BATCH_BYTES: usize = 16 * 1024;

/// A batch is written as soon as its lines for `mainlog` exceed this size.
const LOG_BATCH_BYTES_MAX: usize = 64 * 1024;

/// How often the writer checks whether its files have been renamed.
const LOG_REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// State that the writer shares with those who log.
#[derive(Debug, Default)]
pub(super) struct SharedState {
    /// Whether to reopen the files (SIGHUP).
    pub(super) reopen: AtomicBool,
    /// Number of events that were lost because the queue was full.
    pub(super) lost: AtomicU64,
    /// Number of refusals that were logged since the start.
    pub(super) rejections: AtomicU64,
}

/// An entry in the writer's queue. Not boxed, because almost all entries are events.
#[allow(clippy::large_enum_variant, reason = "the other variant comes once")]
pub(super) enum Entry {
    Event(Record),
    /// The node stops: write the earlier events, and end.
    End,
}

/// The state of the thread that formats events and writes them in batches.
pub(super) struct Writer {
    pub(super) node: u64,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) events: mpsc::Receiver<Entry>,
    pub(super) shared: Arc<SharedState>,
    pub(super) main: LogFile,
    pub(super) json: LogFile,
    /// Gets a copy of the events of the help desk and the console, which are kept for longer.
    pub(super) audit: LogFile,
    pub(super) stdout: Option<StdoutCopy>,
    pub(super) stamps: Stamps,
}

/// The format of `mainlog`, or that of `events.jsonl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
}

/// Formatted lines that wait to be appended to `mainlog` and `events.jsonl`.
#[derive(Default)]
pub(super) struct Batches {
    main: String,
    json: Vec<u8>,
}

impl Batches {
    /// Appends an event in both formats.
    pub(super) fn push(&mut self, record: &Record, node: u64, stamps: &mut Stamps) {
        let Self { main, json } = self;
        let Record { time, event } = record;
        main.push_str(stamps.log_time(*time));
        main.push(' ');
        push_main_line(main, event);
        main.push('\n');

        let start = json.len();
        let line = JsonLine { time: &stamps.rfc3339(*time), node, event };
        if serde_json::to_writer(&mut *json, &line).is_err() {
            json.truncate(start);
        } else {
            json.push(b'\n');
        }
    }

    pub(super) fn lines(&self, format: Format) -> &[u8] {
        match format {
            Format::Text => self.main.as_bytes(),
            Format::Json => &self.json,
        }
    }
}

/// The reason why the writer has stopped adding events to its batches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchEnd {
    QueueEmpty,
    Full,
    LogEnded,
}

impl Writer {
    /// Writes until it gets [`Entry::End`], or the last sender is gone.
    pub(super) fn run(mut self) {
        self.main.enforce_limit();
        self.json.enforce_limit();
        self.audit.enforce_limit();

        let mut last_reopen_check = self.clock.instant();
        let mut last_end = BatchEnd::QueueEmpty;
        while last_end != BatchEnd::LogEnded
            && let Some(first) = self.events.blocking_recv()
        {
            let mut batches = Batches {
                main: String::with_capacity(LOG_BATCH_BYTES),
                json: Vec::with_capacity(LOG_BATCH_BYTES),
            };
            // Wait for more events, so that one write covers them all. After a full batch, more are
            // probably queued already, and sleeping would only put the writer further behind. If
            // the first entry is `End`, there is nothing to wait for.
            if last_end != BatchEnd::Full && matches!(first, Entry::Event(_)) {
                std::thread::sleep(LOG_GATHER_TIME);
            }
            last_end = self.fill_batches(first, &mut batches);
            self.report_lost_events(&mut batches);

            if let Some(stdout) = &self.stdout {
                stdout.offer(batches.lines(stdout.format));
            }
            self.reopen_if_due(&mut last_reopen_check);
            self.main.append(batches.main.as_bytes());
            self.json.append(&batches.json);
        }
        if let Some(stdout) = self.stdout {
            stdout.finish();
        }
    }

    /// Adds `entry` and the entries that are already queued after it, until the batches are full.
    fn fill_batches(&mut self, mut entry: Entry, batches: &mut Batches) -> BatchEnd {
        loop {
            match entry {
                Entry::Event(record) => self.add_to_batches(&record, batches),
                Entry::End => return BatchEnd::LogEnded,
            }
            if batches.main.len() > LOG_BATCH_BYTES_MAX {
                return BatchEnd::Full;
            }
            let Ok(next) = self.events.try_recv() else { return BatchEnd::QueueEmpty };
            entry = next;
        }
    }

    /// Adds a line about the events that were lost to a full queue, if there are any.
    fn report_lost_events(&mut self, batches: &mut Batches) {
        let lost = self.shared.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            let event = Event::Lost { count: lost };
            let record = Record { time: self.clock.now(), event };
            self.add_to_batches(&record, batches);
        }
    }

    /// Appends an event to both batches. An audit event is also written to its own file at once.
    fn add_to_batches(&mut self, record: &Record, batches: &mut Batches) {
        let start = batches.json.len();
        batches.push(record, self.node, &mut self.stamps);
        if record.event.is_audited() {
            // The audit file starts unopened, and `reopen_if_due` does not cover it. This call both
            // creates it for the first audit event and notices later rotations.
            self.audit.reopen_if_moved();
            self.audit.append(&batches.json[start..]);
        }
    }

    /// Checks for renamed files after SIGHUP, or if the last check was long enough ago.
    fn reopen_if_due(&mut self, last_reopen_check: &mut Instant) {
        let is_requested = self.shared.reopen.swap(false, Ordering::Relaxed);
        let now = self.clock.instant();
        if is_requested || now.saturating_duration_since(*last_reopen_check) >= LOG_REOPEN_INTERVAL
        {
            *last_reopen_check = now;
            self.main.reopen_if_moved();
            self.json.reopen_if_moved();
        }
    }
}

/// An append-only file. If it is renamed or removed, a new one is opened.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    /// `None` if another program rotates the file.
    share: Option<Share>,
    /// `None` if the file has not been needed yet, or could not be opened. In both cases, the next
    /// call of `reopen_if_moved` tries to open it.
    open: Option<OpenFile>,
    /// Whether the last write failed. The error is reported only once.
    is_failing: bool,
    /// Whether the file ends within a line, because a full disk took only a part of it.
    ends_mid_line: bool,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The numbers of its device and its inode.
    inode: (u64, u64),
}

impl LogFile {
    /// Returns a log file that is created only when it is needed.
    pub(super) fn unopened(path: &Path, share: Option<Share>) -> Self {
        Self { path: path.to_owned(), share, open: None, is_failing: false, ends_mid_line: false }
    }

    /// Opens or creates a log file. If its disk fails, opens it later, because mail must go on.
    ///
    /// # Errors
    /// An error that an operator has to correct, such as a missing directory or missing
    /// permissions.
    pub(super) fn open(path: &Path, share: Option<Share>) -> io::Result<Self> {
        let mut this = Self::unopened(path, share);
        match OpenFile::new(path) {
            Ok(open) => this.open = Some(open),
            Err(why) if is_disk_failure(&why) => this.report_error(&why),
            Err(why) => return Err(why),
        }
        Ok(this)
    }

    /// Reopens the file if it was renamed or removed, or could not be opened before.
    fn reopen_if_moved(&mut self) {
        let on_disk = std::fs::metadata(&self.path).map(|m| inode(&m)).ok();
        if on_disk.is_some() && on_disk == self.open.as_ref().map(|open| open.inode) {
            return;
        }
        match OpenFile::new(&self.path) {
            Ok(open) => {
                self.open = Some(open);
                self.ends_mid_line = false;
            }
            Err(why) => self.report_error(&why),
        }
    }

    /// Rotates and deletes files at the start, in case `log_max_bytes` is new or has been lowered.
    fn enforce_limit(&mut self) {
        if let Some(share) = self.share
            && let Err(why) = share.enforce(&self.path)
        {
            self.report_error(&why);
        }
        // Enforcing the limit may have rotated the open file.
        if self.share.is_some() && self.open.is_some() {
            self.reopen_if_moved();
        }
    }

    /// Appends whole lines. An error must not stop mail, so it is only counted, and reported once.
    fn append(&mut self, lines: &[u8]) {
        let Some(share) = self.share else { return self.write_lines(lines) };
        // If rotation fails, the lines are dropped rather than written beyond the limit, because
        // the mail queue may need that disk space.
        if let Err(why) = self.append_within(share, lines) {
            counter!("ppsw_maillog_errors_total").increment(1);
            self.report_error(&why);
        }
    }

    /// Appends lines, and rotates the file whenever the next one does not fit into it.
    ///
    /// `share` is the number of bytes that this log may occupy together with its rotated files. The
    /// current file normally gets an eighth of that. Each round of the loop writes the whole lines
    /// that still fit, or skips a line that exceeds the entire share, or starts a new file.
    fn append_within(&mut self, share: Share, mut lines: &[u8]) -> io::Result<()> {
        while !lines.is_empty() {
            let size = match &self.open {
                Some(open) => open.file.metadata()?.len(),
                None => 0,
            };
            // If a failed write has left half a line in the file, `write` will first end it with a
            // line feed, so that byte counts as used.
            let used = size + u64::from(self.ends_mid_line && size > 0);
            let length = share.fitting_bytes(used, lines);
            if length > 0 {
                // Rotation only renames files. The oldest ones are deleted here, before the first
                // write to the new file, when we know whether an overlong line needs extra room.
                if size == 0 {
                    share.make_room(&self.path, length as u64)?;
                }
                self.write_lines(&lines[..length]);
                lines = &lines[length..];
            } else if share.fitting_bytes(0, lines) == 0 {
                // The next line would not even fit into an empty file, so it is skipped.
                lines = self.skip_overlong_line(lines);
            } else {
                rotation::rotate(&self.path)?;
                self.open = None;
                self.reopen_if_moved();
            }
        }
        Ok(())
    }

    /// Reports that the first line is lost, and returns the lines after it.
    fn skip_overlong_line<'a>(&mut self, lines: &'a [u8]) -> &'a [u8] {
        let length = rotation::first_line_length(lines);
        counter!("ppsw_maillog_errors_total").increment(1);
        let why = format!("an event of {length} bytes does not fit; raise log_max_bytes");
        self.report_error(&io::Error::other(why));
        &lines[length..]
    }

    /// Writes to the open file regardless of its size, and notes whether that has worked.
    fn write_lines(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let Some(open) = &mut self.open else {
            counter!("ppsw_maillog_errors_total").increment(1);
            return;
        };
        match write(&mut open.file, self.ends_mid_line, bytes) {
            Ok(()) => {
                self.is_failing = false;
                self.ends_mid_line = false;
            }
            Err(WriteFailure { is_partial, why }) => {
                self.ends_mid_line |= is_partial;
                counter!("ppsw_maillog_errors_total").increment(1);
                self.report_error(&why);
            }
        }
    }

    /// Logs only the first error after a successful write.
    fn report_error(&mut self, why: &io::Error) {
        if !self.is_failing {
            self.is_failing = true;
            error!(path = %self.path.display(), "cannot write the mail log; mail is still processed: {why}");
        }
    }
}

impl OpenFile {
    fn new(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let inode = inode(&file.metadata()?);
        Ok(Self { file, inode })
    }
}

pub(super) struct WriteFailure {
    /// Some bytes were written before the error.
    pub(super) is_partial: bool,
    pub(super) why: io::Error,
}

/// Writes all bytes, on a new line if the file ends within one.
///
/// Unlike `write_all`, this reports whether anything was written before an error. The caller needs
/// to know, or the next event would be joined to half a line and become unreadable too.
pub(super) fn write(
    file: &mut impl Write,
    ends_mid_line: bool,
    bytes: &[u8],
) -> Result<(), WriteFailure> {
    let mut is_partial = false;
    let chunks = if ends_mid_line { [b"\n".as_slice(), bytes] } else { [b"".as_slice(), bytes] };
    for mut rest in chunks {
        while !rest.is_empty() {
            match file.write(rest) {
                Ok(0) => {
                    return Err(WriteFailure { is_partial, why: io::ErrorKind::WriteZero.into() });
                }
                Ok(count) => {
                    is_partial = true;
                    rest = &rest[count..];
                }
                Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
                Err(why) => return Err(WriteFailure { is_partial, why }),
            }
        }
    }
    Ok(())
}

/// Whether an error comes from the disk, rather than from an operator's mistake.
fn is_disk_failure(why: &io::Error) -> bool {
    use io::ErrorKind::{NotFound, PermissionDenied};
    !matches!(why.kind(), NotFound | PermissionDenied | io::ErrorKind::IsADirectory)
}

fn inode(metadata: &std::fs::Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
