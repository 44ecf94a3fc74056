//! Files that tell the next process which messages this one was working on when it crashed.
//!
//! They are never synced: what a process has written survives its crash in the page cache. After
//! a power failure they may be outdated, but then the machine has another boot id, and no message
//! is blamed.
//!
//! The trials of suspects are recorded in more detail than other work.
//!
//! Each message in flight has a line of fixed length, which is overwritten in place. [`InFlight`]
//! collects these lines for writing in batches. The [`Activity`] of a trial also writes its own
//! line at once whenever execution starts or stops, so that the state at a crash is known exactly.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use ppsw_base::{MessageId, MutexExt as _, UnixMs};
use ppsw_proto::control::{self as pb, suspicion::Role};
use prost::Message as _;

use crate::files;

/// The file with the boot id and a random number for this process. A clean exit removes it.
const PROCESS_FILE: &str = "process";

/// The file with a line for each message in flight.
const IN_FLIGHT_FILE: &str = "in-flight";

/// The file with a line for each suspect in flight, which is updated whenever its state changes.
const TRIALS_FILE: &str = "trials";

/// The file with what is known about earlier crashes.
const EVIDENCE_FILE: &str = "evidence";

/// The limit for reading a file, far above its real size.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A line has a message id of 16 bytes, a state and a line end, as in `1vN3kq-000001-02x\n`.
const LINE_BYTES: usize = 18;

/// The state in a line while code of this process is executing for the message.
const EXECUTING: char = 'x';

/// The state while an external program is running for the message.
const PROGRAM: char = 'p';

/// The state at all other times.
const WAITING: char = ' ';

/// An unclean end of the process before this one.
#[derive(Debug, PartialEq, Eq)]
pub struct Crash {
    /// The random number of the process that crashed.
    pub number: u64,
    /// The machine has been started again since.
    pub rebooted: bool,
    /// When the file of trials was last written. If a suspect was executing, this serves as the
    /// time of the crash, which the dying process could not record.
    pub last_trial: UnixMs,
    pub messages: Vec<(MessageId, Role)>,
}

/// The directory with the files.
pub struct Journal {
    dir: PathBuf,
    in_flight: Mutex<File>,
    trials: File,
    /// Whether a failure was logged. A full disk would otherwise cause a line for each message.
    failed: AtomicBool,
}

impl Journal {
    /// Reads what the last process has left: the evidence, and its crash.
    pub fn read(dir: &Path, boot_id: &str) -> (Vec<pb::Suspicion>, Option<Crash>) {
        let saved = pb::CrashNews::decode(&*read_file(dir, EVIDENCE_FILE)).unwrap_or_default();
        (saved.suspicions, read_crash(dir, boot_id))
    }

    /// Begins the journal of this process. `evidence` replaces what the last one has left.
    pub fn begin(dir: &Path, boot_id: &str, evidence: Vec<pb::Suspicion>) -> io::Result<Self> {
        // The evidence includes the last crash. It is saved before the files that describe that
        // crash are emptied, so that another crash at this point loses nothing.
        save(dir, evidence)?;
        let in_flight = Mutex::new(files::create(&dir.join(IN_FLIGHT_FILE))?);
        let trials = files::create(&dir.join(TRIALS_FILE))?;
        let process = format!("{} {boot_id}", rand::random::<u64>());
        files::replace(&dir.join(PROCESS_FILE), process.as_bytes())?;
        Ok(Self { dir: dir.to_owned(), in_flight, trials, failed: AtomicBool::new(false) })
    }

    /// Records a clean end.
    pub fn end(&self) {
        self.note_failure(files::remove(&self.dir.join(PROCESS_FILE)));
    }

    pub fn save(&self, evidence: Vec<pb::Suspicion>) {
        self.note_failure(save(&self.dir, evidence));
    }

    /// Overwrites the beginning of the file of messages in flight. `lines` is called while the file
    /// is locked, so that older lines never replace newer ones.
    pub fn write_in_flight(&self, lines: impl FnOnce() -> Vec<u8>) {
        let file = self.in_flight.locked();
        self.note_failure(file.write_all_at(&lines(), 0));
    }

    /// Whether a write has failed, so that the content of the files is unknown.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Remembers that a write has failed, and logs the first such failure.
    fn note_failure(&self, result: io::Result<()>) {
        if let Err(error) = result
            && !self.failed.swap(true, Ordering::Relaxed)
        {
            warn_of_failure(&self.dir, &error);
        }
    }
}

/// Logs a failure of the journal. It is not fatal, because mail must flow even if the disk is full.
pub fn warn_of_failure(dir: &Path, error: &io::Error) {
    tracing::warn!(dir = %dir.display(), %error, "cannot record the messages in flight, so a crash cannot be traced to one");
}

fn save(dir: &Path, suspicions: Vec<pb::Suspicion>) -> io::Result<()> {
    files::replace(&dir.join(EVIDENCE_FILE), &pb::CrashNews { node: 0, suspicions }.encode_to_vec())
}

/// Reads a file of the journal. An error yields no bytes, which only means that fewer messages are
/// suspected.
fn read_file(dir: &Path, name: &str) -> Vec<u8> {
    files::read(&dir.join(name), FILE_BYTES_MAX).unwrap_or_default()
}

/// Describes the crash of the last process, unless that exited cleanly.
fn read_crash(dir: &Path, boot_id: &str) -> Option<Crash> {
    let process = String::from_utf8(read_file(dir, PROCESS_FILE)).unwrap_or_default();
    let (number, previous_boot_id) = process.split_once(' ')?;
    let rebooted = previous_boot_id != boot_id;

    let mut messages = assign_roles(&parse_lines(&read_file(dir, TRIALS_FILE)), rebooted);
    for (id, _) in parse_lines(&read_file(dir, IN_FLIGHT_FILE)) {
        messages.push((id, Role::InFlight));
    }
    // A suspect can appear in both files. Roles are ordered by how strongly they point to the
    // message, so the strongest is sorted first and survives the removal of duplicates.
    messages.sort_by_key(|(id, role)| (*id, std::cmp::Reverse(*role)));
    messages.dedup_by_key(|(id, _)| *id);

    let last_trial = files::modified(&dir.join(TRIALS_FILE)).unwrap_or_default();
    Some(Crash { number: number.parse().ok()?, rebooted, last_trial, messages })
}

fn parse_lines(file: &[u8]) -> Vec<(MessageId, char)> {
    file.as_chunks().0.iter().filter_map(parse_line).collect()
}

/// Returns the message and its state, unless the line is unused.
fn parse_line(line: &[u8; LINE_BYTES]) -> Option<(MessageId, char)> {
    let (id, state) = line.split_at(LINE_BYTES - 2);
    let id = str::from_utf8(id).ok()?.parse().ok()?;
    Some((id, char::from(state[0])))
}

/// Assigns each suspect its role in a crash, from its state at that moment. A suspect that was
/// waiting for a server cannot have ended the process.
///
/// The strongest evidence is `Alone`: our code was executing for this suspect and for no other.
/// `Program` is weaker, because an external program runs for long enough to be hit by an unrelated
/// failure. If several suspects were active, each gets `Executing`. After a reboot, the file may be
/// outdated and the cause may be a power failure, so all are merely `InFlight`.
fn assign_roles(trials: &[(MessageId, char)], rebooted: bool) -> Vec<(MessageId, Role)> {
    let executing = trials.iter().filter(|(_, state)| *state != WAITING).count();
    let mut roles = Vec::with_capacity(trials.len());
    for &(id, state) in trials {
        let role = match state {
            _ if rebooted => Role::InFlight,
            EXECUTING if executing == 1 => Role::Alone,
            PROGRAM if executing == 1 => Role::Program,
            EXECUTING | PROGRAM => Role::Executing,
            _ => Role::InFlight,
        };
        roles.push((id, role));
    }
    roles
}

/// The messages in flight, as the lines of their file.
#[derive(Default)]
pub struct InFlight {
    lines: Vec<u8>,
    /// The message of each line that is in use.
    messages_by_line: Vec<Option<(MessageId, Arc<Activity>)>>,
    /// The first free line is used next, so that the changes stay at the beginning of the file.
    free_lines: BTreeSet<usize>,
    /// The number of lines up to the last one that differs from the file.
    unwritten_lines: usize,
}

impl InFlight {
    /// Adds a message. For a suspect, pass the journal in which its trial records each change of
    /// state.
    pub fn add(&mut self, id: MessageId, trial_journal: Option<&Arc<Journal>>) -> Arc<Activity> {
        use io::Write as _;
        let line = self.free_lines.pop_first().unwrap_or_else(|| {
            self.messages_by_line.push(None);
            self.lines.resize(self.lines.len() + LINE_BYTES, b' ');
            self.messages_by_line.len() - 1
        });
        // This cannot fail, because the text has exactly the length of a line.
        let _ = writeln!(&mut self.lines[line * LINE_BYTES..], "{id}{WAITING}");
        self.unwritten_lines = self.unwritten_lines.max(line + 1);

        let trial = trial_journal.map(|journal| Trial {
            journal: Arc::clone(journal),
            id,
            ended: Mutex::new(false),
        });
        let activity = Arc::new(Activity {
            line,
            executing: AtomicUsize::new(0),
            programs: AtomicUsize::new(0),
            trial,
        });
        self.messages_by_line[line] = Some((id, Arc::clone(&activity)));
        activity
    }

    pub fn remove(&mut self, activity: &Activity) {
        activity.end_trial();
        // A line whose id begins with a space counts as unused.
        self.lines[activity.line * LINE_BYTES] = b' ';
        self.messages_by_line[activity.line] = None;
        self.free_lines.insert(activity.line);
        self.unwritten_lines = self.unwritten_lines.max(activity.line + 1);
    }

    /// Returns the beginning of the file, as far as it has changed since the last call. After a
    /// failed write the content on disk is unknown, so all lines are returned.
    pub fn take_unwritten(&mut self, has_write_failed: bool) -> Vec<u8> {
        let changed = std::mem::take(&mut self.unwritten_lines);
        let count = if has_write_failed { self.messages_by_line.len() } else { changed };
        self.lines[..count * LINE_BYTES].to_vec()
    }

    pub fn is_executing(&self, id: MessageId) -> bool {
        self.messages_by_line
            .iter()
            .flatten()
            .any(|(message, activity)| *message == id && activity.is_executing())
    }
}

/// Whether anything is executing for a message in flight.
pub struct Activity {
    /// Number of its line, in both files.
    line: usize,
    /// Number of threads and programs that are executing for it.
    executing: AtomicUsize,
    /// Number of programs among them.
    programs: AtomicUsize,
    trial: Option<Trial>,
}

/// A suspect's line in the file of trials.
///
/// It is written before and after each poll of the attempt's future. Those two system calls would
/// be too expensive for all mail, so only suspects are tracked this closely.
struct Trial {
    journal: Arc<Journal>,
    id: MessageId,
    /// Once the trial has ended, its line may belong to another message, and must not be written.
    ended: Mutex<bool>,
}

/// A guard that marks its message as executing until it is dropped.
pub struct Executing {
    activity: Arc<Activity>,
    is_program: bool,
}

impl Activity {
    /// Notes that a thread of this process executes for the message.
    pub fn execute(self: &Arc<Self>) -> Executing {
        let was_idle = self.executing.fetch_add(1, Ordering::SeqCst) == 0;
        if was_idle {
            self.record_state();
        }
        Executing { activity: Arc::clone(self), is_program: false }
    }

    /// Notes that a program runs for the message.
    pub fn run_program(self: &Arc<Self>) -> Executing {
        self.programs.fetch_add(1, Ordering::SeqCst);
        self.executing.fetch_add(1, Ordering::SeqCst);
        self.record_state();
        Executing { activity: Arc::clone(self), is_program: true }
    }

    pub fn is_executing(&self) -> bool {
        self.executing.load(Ordering::SeqCst) > 0
    }

    /// Writes the current state into the line of a trial that is still running.
    fn record_state(&self) {
        let Some(Trial { journal, id, ended }) = &self.trial else { return };
        let ended = ended.locked();
        if !*ended {
            self.write_line(journal, &format!("{id}{}\n", self.state()));
        }
    }

    /// Erases the line of a trial, and prevents further writes to it.
    fn end_trial(&self) {
        let Some(Trial { journal, ended, .. }) = &self.trial else { return };
        let mut ended = ended.locked();
        if !*ended {
            *ended = true;
            let blank_line = format!("{:width$}\n", "", width = LINE_BYTES - 1);
            self.write_line(journal, &blank_line);
        }
    }

    fn state(&self) -> char {
        if self.programs.load(Ordering::SeqCst) > 0 {
            PROGRAM
        } else if self.is_executing() {
            EXECUTING
        } else {
            WAITING
        }
    }

    /// The caller must hold the lock of [`Trial::ended`].
    fn write_line(&self, journal: &Journal, line: &str) {
        let offset = (self.line * LINE_BYTES) as u64;
        journal.note_failure(journal.trials.write_all_at(line.as_bytes(), offset));
    }
}

impl Drop for Executing {
    fn drop(&mut self) {
        let Self { activity, is_program } = self;
        if *is_program {
            activity.programs.fetch_sub(1, Ordering::SeqCst);
        }
        let was_last = activity.executing.fetch_sub(1, Ordering::SeqCst) == 1;
        // The end of a program can change the state even while our own code is still executing,
        // namely from `PROGRAM` to `EXECUTING`.
        if was_last || *is_program {
            activity.record_state();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_become_short_again_after_a_burst() {
        let id = |counter| MessageId { second: 1, counter, node: 1 };
        let mut in_flight = InFlight::default();
        let burst: Vec<_> = (0..100).map(|counter| in_flight.add(id(counter), None)).collect();
        let mut file = in_flight.take_unwritten(false);
        for activity in &burst[..99] {
            in_flight.remove(activity);
        }
        file[..99 * LINE_BYTES].copy_from_slice(&in_flight.take_unwritten(false));
        in_flight.add(id(100), None);
        file[..LINE_BYTES].copy_from_slice(&in_flight.take_unwritten(false));
        assert_eq!(in_flight.take_unwritten(true), file);
        assert_eq!(parse_lines(&file), [(id(100), WAITING), (id(99), WAITING)]);
    }
}
