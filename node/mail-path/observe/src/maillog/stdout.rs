//! Copies the mail log to standard output (`log_stdout`).
//!
//! The reader may be slow, or gone. So the copy has a thread of its own, for which neither the
//! files nor the end of the process wait, and a bounded backlog. Lines that do not fit into the
//! backlog or cannot be written are counted, and a `lost` event follows once writing works again.

use std::{
    fs::File,
    io::{self, Write},
    os::{
        fd::AsFd as _,
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use metrics::counter;
use ppsw_base::{Clock, MutexExt as _};
use ppsw_mail::message::date::Stamps;
use rustix::event::{PollFd, PollFlags, poll};
use tracing::warn;

use super::{
    event::{Event, Record},
    rotation::first_line_length,
    writer::{Batches, Format, WriteFailure, write},
};

/// Maximum size of the lines that wait for the reader: some 30,000 events in JSON.
const BACKLOG_BYTES_MAX: usize = 16 << 20;

/// `PIPE_BUF`. No other process can get between the bytes of a write that is no longer than this.
const ATOMIC_BYTES_MAX: usize = 4_096;

/// How much of a pipe the log may fill if standard error leads into it too. That is a quarter of the
/// usual size.
const SHARED_PIPE_BYTES_MAX: u64 = 16 << 10;

/// Time between two looks at such a pipe. No system call waits for a level other than "not full".
const SHARED_PIPE_PAUSE: Duration = Duration::from_millis(5);

/// How long the reader has for the backlog when the node stops.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between two warnings about lost lines.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The side of the copy that the writer of the files holds.
pub(super) struct StdoutCopy {
    pub(super) format: Format,
    batches: mpsc::Sender<Vec<u8>>,
    backlog: Arc<Backlog>,
    /// Nothing is sent here. The channel closes when the thread ends.
    ended: mpsc::Receiver<()>,
}

/// The accounts of waiting and lost lines, which both threads keep.
struct Backlog {
    clock: Arc<dyn Clock>,
    bytes: AtomicUsize,
    lines: AtomicU64,
    /// Lost lines of which the reader has not been told.
    untold: AtomicU64,
    last_warning: Mutex<Option<Instant>>,
}

impl StdoutCopy {
    pub(super) fn start(format: Format, node: u64, clock: &Arc<dyn Clock>) -> io::Result<Self> {
        // `io::stdout` has a buffer, which would decide where a write ends.
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        Self::start_on(Output::new(stdout, &stderr)?, format, node, clock)
    }

    fn start_on(
        output: Output,
        format: Format,
        node: u64,
        clock: &Arc<dyn Clock>,
    ) -> io::Result<Self> {
        let backlog = Arc::new(Backlog {
            clock: Arc::clone(clock),
            bytes: AtomicUsize::new(0),
            lines: AtomicU64::new(0),
            untold: AtomicU64::new(0),
            last_warning: Mutex::default(),
        });
        let (batches, received) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        let copier = Copier { output, format, node, backlog: Arc::clone(&backlog) };
        thread::Builder::new().name("maillog-stdout".into()).spawn(move || {
            copier.run(&received);
            drop(running);
        })?;
        Ok(Self { format, batches, backlog, ended })
    }

    /// Adds whole lines to the backlog, or counts them as lost. Never waits for the reader.
    pub(super) fn offer(&self, lines: &[u8]) {
        if self.backlog.bytes.load(Ordering::Relaxed) + lines.len() > BACKLOG_BYTES_MAX {
            return self.backlog.lose(count(lines), "the reader is too slow");
        }
        self.backlog.bytes.fetch_add(lines.len(), Ordering::Relaxed);
        self.backlog.lines.fetch_add(count(lines), Ordering::Relaxed);
        // The thread receives for as long as this sender exists.
        let _ = self.batches.send(lines.to_vec());
    }

    /// Waits briefly for the backlog to be written. A thread that is stuck ends with the process.
    pub(super) fn finish(self) {
        drop(self.batches);
        if self.ended.recv_timeout(FINISH_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let waiting = self.backlog.lines.load(Ordering::Relaxed);
            let lines = waiting + self.backlog.untold.load(Ordering::Relaxed);
            warn!(lines, "stopping although standard output has not taken all of the mail log");
        }
    }
}

impl Backlog {
    fn lose(&self, lines: u64, why: &str) {
        counter!("ppsw_maillog_stdout_lost_total").increment(lines);
        let lines = self.untold.fetch_add(lines, Ordering::Relaxed) + lines;
        if self.claim_warning() {
            warn!(
                lines,
                "the mail log on standard output loses lines, but the files do not: {why}"
            );
        }
    }

    /// Whether a warning is due. If so, the next one has to wait.
    fn claim_warning(&self) -> bool {
        let now = self.clock.instant();
        let mut last = self.last_warning.locked();
        let is_due = last.is_none_or(|last| now >= last + WARNING_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// The state of the thread that writes.
struct Copier {
    output: Output,
    format: Format,
    node: u64,
    backlog: Arc<Backlog>,
}

impl Copier {
    fn run(mut self, batches: &mpsc::Receiver<Vec<u8>>) {
        for batch in batches {
            let mut rest = batch.as_slice();
            while !rest.is_empty() {
                let (lines, after) = rest.split_at(atomic_length(rest));
                if let Err(why) = self.output.write_lines(lines) {
                    self.backlog.lose(count(lines), &why.to_string());
                }
                self.backlog.lines.fetch_sub(count(lines), Ordering::Relaxed);
                rest = after;
            }
            // The gap of a full backlog comes after the lines in it.
            if self.backlog.bytes.fetch_sub(batch.len(), Ordering::Relaxed) == batch.len() {
                self.tell_of_lost_lines();
            }
        }
    }

    fn tell_of_lost_lines(&mut self) {
        let count = self.backlog.untold.load(Ordering::Relaxed);
        if count == 0 {
            return;
        }
        let record = Record { time: self.backlog.clock.now(), event: Event::Lost { count } };
        let mut batches = Batches::default();
        batches.push(&record, self.node, &mut Stamps::default());
        if self.output.write_lines(batches.lines(self.format)).is_ok() {
            self.backlog.untold.fetch_sub(count, Ordering::Relaxed);
        }
    }
}

fn count(lines: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', lines).count() as u64
}

/// Returns the length of the first lines that fit into an atomic write, or else of the first line.
fn atomic_length(lines: &[u8]) -> usize {
    let start = &lines[..lines.len().min(ATOMIC_BYTES_MAX)];
    memchr::memrchr(b'\n', start).map_or_else(|| first_line_length(lines), |end| end + 1)
}

/// Standard output.
struct Output {
    file: File,
    is_pipe: bool,
    /// Whether standard error leads to the same place, as it does under systemd, or after `2>&1`.
    is_shared: bool,
    /// Whether a write has failed within a line.
    ends_mid_line: bool,
}

impl Output {
    fn new(file: File, stderr: &File) -> io::Result<Self> {
        let own = file.metadata()?;
        let other = stderr.metadata()?;
        let is_shared = own.dev() == other.dev() && own.ino() == other.ino();
        Ok(Self { file, is_pipe: own.file_type().is_fifo(), is_shared, ends_mid_line: false })
    }

    fn write_lines(&mut self, lines: &[u8]) -> io::Result<()> {
        // The lock keeps the node's own messages out of a long line.
        let _messages = if self.is_shared {
            self.leave_room_for_messages()?;
            Some(io::stderr().lock())
        } else {
            None
        };
        match write(&mut Blocking(&self.file), self.ends_mid_line, lines) {
            Ok(()) => {
                self.ends_mid_line = false;
                Ok(())
            }
            Err(WriteFailure { is_partial, why }) => {
                self.ends_mid_line |= is_partial;
                Err(why)
            }
        }
    }

    /// Waits until most of the buffer is free. The threads that process mail write to standard
    /// error themselves, so they would hang if the log had filled a buffer that nobody reads.
    fn leave_room_for_messages(&self) -> io::Result<()> {
        while self.is_pipe && rustix::io::ioctl_fionread(&self.file)? > SHARED_PIPE_BYTES_MAX {
            thread::sleep(SHARED_PIPE_PAUSE);
        }
        // A Unix socket counts as writable only while three quarters of its buffer are free.
        wait_until_writable(&self.file)
    }
}

/// Waits for room even if the parent process has made the descriptor non-blocking.
struct Blocking<'a>(&'a File);

impl Write for Blocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.0.write(bytes) {
                Err(why) if why.kind() == io::ErrorKind::WouldBlock => wait_until_writable(self.0)?,
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn wait_until_writable(file: &File) -> io::Result<()> {
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(file, PollFlags::OUT)], None))?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
mod tests {
    use std::{
        io::Read as _,
        os::{fd::OwnedFd, unix::net::UnixStream},
    };

    use ppsw_base::SystemClock;

    use super::*;

    /// Starts a copy to `stdout`. Standard error leads to the same place, or nowhere.
    fn copy_to(stdout: impl Into<OwnedFd>, is_shared: bool) -> StdoutCopy {
        let stdout = File::from(stdout.into());
        let stderr = if is_shared { stdout.try_clone() } else { File::open("/dev/null") };
        let output = Output::new(stdout, &stderr.unwrap()).unwrap();
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        StdoutCopy::start_on(output, Format::Json, 7, &clock).unwrap()
    }

    /// Returns 100 lines of 500 bytes.
    fn batch() -> Vec<u8> {
        format!("{}\n", "x".repeat(499)).repeat(100).into()
    }

    #[test]
    fn each_line_is_written_or_counted_for_a_reader_that_pauses() {
        let (mut reader, writer) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        let copy = copy_to(writer, false);
        (0..500).for_each(|_| copy.offer(&batch()));
        assert!(copy.backlog.bytes.load(Ordering::Relaxed) <= BACKLOG_BYTES_MAX);
        drop(copy);

        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let mut lines: Vec<&str> = text.lines().collect();
        let lost: serde_json::Value = serde_json::from_str(lines.pop().unwrap()).unwrap();
        assert!(lines.iter().all(|line| line.len() == 499));
        assert_eq!(lost["event"], "lost");
        assert_eq!(lost["count"], 50_000 - lines.len());
    }

    #[test]
    fn lines_for_a_closed_pipe_or_a_full_disk_are_counted() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let (reader, closed) = io::pipe().unwrap();
        drop(reader);
        for copy in [copy_to(closed, false), copy_to(full, false)] {
            let backlog = Arc::clone(&copy.backlog);
            copy.offer(&batch());
            copy.offer(&batch());
            copy.finish();
            assert_eq!(backlog.untold.load(Ordering::Relaxed), 200);
        }
    }

    #[test]
    fn messages_of_the_node_still_fit_where_nobody_reads() {
        let (_pipe_reader, pipe) = io::pipe().unwrap();
        let (_socket_reader, socket) = UnixStream::pair().unwrap();
        for writer in [OwnedFd::from(pipe), socket.into()] {
            let mut stderr = File::from(writer.try_clone().unwrap());
            let copy = copy_to(writer, true);
            (0..100).for_each(|_| copy.offer(&batch()));
            copy.finish();
            rustix::io::ioctl_fionbio(&stderr, true).unwrap();
            stderr.write_all(&[b'm'; 20_000]).unwrap();
        }
    }

    #[test]
    fn writes_end_with_a_line() {
        assert_eq!(atomic_length(&batch()), 4_000);
        assert_eq!(atomic_length(format!("{}\nx\n", "x".repeat(9_000)).as_bytes()), 9_001);
    }
}
