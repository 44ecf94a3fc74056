//! The local queue: messages that wait on disk until a node accepts them.
//!
//! Everybody may put files into the directory, but only its owner can list it. Each file belongs to
//! the user who sent the message. A process locks a file while it is sending it.
//!
//! A message is either *waiting*, and retried in the background by the *queue runner*, or *held*
//! until somebody runs `sendmail -q`.
//!
//! A file is named `TIME-PID-COUNT.mail` or `TIME-PID-COUNT.held`. The time is in milliseconds
//! since 1970, so sorting by name puts the oldest message first. The file has one line of JSON (see
//! [`Envelope`]), followed by the content.
#![allow(clippy::disallowed_methods, reason = "owns the files of this program")]

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use ppsw_base::Ret;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{
    MESSAGE_BYTES_MAX,
    compose::{Message, Notifications},
};

/// File name suffixes of complete messages.
const WAITING_EXTENSION: &str = "mail";
const HELD_EXTENSION: &str = "held";

/// Lock file of the queue runner.
const RUNNER_LOCK: &str = "service";

/// With these flags, opening neither follows a symbolic link nor waits for a pipe.
const SAFE_OPEN: i32 = (OFlags::NOFOLLOW.bits() | OFlags::NONBLOCK.bits()) as i32;

/// Largest file: a message with its envelope.
const FILE_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 * 2;

/// A larger message is not written again only because the reason for its delay has changed.
const REWRITTEN_BYTES_MAX: usize = 1 << 20;

/// The first line of a file, in JSON. The content of the message follows it.
#[derive(Debug, Deserialize, Serialize)]
struct Envelope {
    sender: String,
    recipients: Vec<String>,
    /// When the message was sent, in milliseconds since 1970.
    since: u64,
    #[serde(default)]
    notify: String,
    /// `RET=HDRS` was given.
    #[serde(default)]
    headers_only: bool,
    /// `RET=FULL` was given.
    #[serde(default)]
    full: bool,
    #[serde(default)]
    envelope_id: String,
    /// The reason why the message is held, or `None` if it is waiting.
    held: Option<String>,
    /// The reason why an attempt has failed.
    #[serde(default)]
    deferred: String,
}

impl Envelope {
    fn new(message: &Message, since: u64, state: &State, deferred: &str) -> Self {
        let Notifications { notify, ret, envelope_id } = message.notifications.clone();
        let held = match state {
            State::Waiting => None,
            State::Held(why) => Some(why.clone()),
        };
        Self {
            sender: message.sender.clone(),
            recipients: message.recipients.clone(),
            since,
            notify,
            headers_only: ret == Some(Ret::Headers),
            full: ret == Some(Ret::Full),
            envelope_id,
            held,
            deferred: deferred.to_owned(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The queue runner tries to send it.
    Waiting,
    /// It was refused for this reason, and its sender could not be told.
    Held(String),
}

/// The content of a file.
pub(super) struct StoredMessage {
    pub(super) message: Message,
    /// When the message was queued, in milliseconds since 1970.
    pub(super) since: u64,
    pub(super) state: State,
    /// The reason why an attempt has failed, or empty before the first.
    pub(super) deferred: String,
}

/// A message on disk, which this process has locked.
#[derive(Debug)]
pub(super) struct LockedMessage {
    pub(super) path: PathBuf,
    pub(super) message: Message,
    /// When the message was queued, in milliseconds since 1970.
    pub(super) since: u64,
    pub(super) state: State,
    /// The reason why an attempt has failed, or empty before the first.
    pub(super) deferred: String,
    /// The open file, which holds the lock.
    file: File,
}

impl LockedMessage {
    /// Writes a message that is derived from another one, such as a bounce or a held copy. It
    /// survives a power failure when this returns. After an error, the caller must keep the
    /// original.
    pub(super) fn create(
        dir: &Path,
        message: Message,
        since: u64,
        state: State,
    ) -> io::Result<Self> {
        let created = Self::create_unsynced(dir, message, since, state)?;
        if let Err(error) = created.sync_dir_entry() {
            // Otherwise each retry of the original would leave another copy behind.
            _ = created.remove();
            return Err(error);
        }
        Ok(created)
    }

    /// Writes a new message. It survives a power failure only after [`Self::keep_for`]. Most
    /// messages are sent at once, and need not wait for a sync of the whole file system.
    pub(super) fn create_unsynced(
        dir: &Path,
        message: Message,
        since: u64,
        state: State,
    ) -> io::Result<Self> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let extension = if state == State::Waiting { WAITING_EXTENSION } else { HELD_EXTENSION };
        let path = dir.join(format!("{since}-{}-{count}.{extension}", std::process::id()));
        let file = write_atomically(&path, &message, since, &state, "")?;
        Ok(Self { path, message, since, state, deferred: String::new(), file })
    }

    /// Makes the directory entry of the message durable. An error leaves the file in place.
    fn sync_dir_entry(&self) -> io::Result<()> {
        let dir = self.path.with_file_name(".");
        let Err(error) = File::open(dir).and_then(|dir| dir.sync_all()) else { return Ok(()) };
        match error.kind() {
            // Most users may not open the directory, and some file systems cannot sync one. Syncing
            // the whole file system is slower, but needs only our own file.
            io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput => {
                Ok(rustix::fs::syncfs(&self.file)?)
            }
            _ => Err(error),
        }
    }

    /// Opens and locks a message. Returns `None` if it is gone, or another process is sending it.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = open_regular(path)? else { return Ok(None) };
        if file.try_lock().is_err() {
            return Ok(None);
        }
        // Another process may have finished an attempt between our opening and locking the file,
        // and removed or replaced it. We would then hold an outdated copy, and send it to
        // recipients who already have the message.
        if !is_still_at(&file, path) {
            return Ok(None);
        }
        let StoredMessage { message, since, state, deferred } = StoredMessage::read(&file)?;
        Ok(Some(Self { path: path.to_owned(), message, since, state, deferred, file }))
    }

    /// Keeps the message for these recipients only, which were deferred for this reason.
    pub(super) fn keep_for(mut self, recipients: Vec<String>, why: &str) -> io::Result<()> {
        // A shorter list must be stored durably. Otherwise the next attempt would include the
        // recipients that have been dealt with.
        if recipients != self.message.recipients {
            self.message.recipients = recipients;
            self.file = write_atomically(&self.path, &self.message, self.since, &self.state, why)?;
            return self.sync_dir_entry();
        }

        // Now only the reason can have changed, and storing it means copying the whole message. A
        // large message is therefore rewritten just once, so that `mailq` has some reason to show.
        let is_first_deferral = self.deferred.is_empty();
        let is_small = self.message.content.len() <= REWRITTEN_BYTES_MAX;
        if why != self.deferred && (is_small || is_first_deferral) {
            // If this fails or is lost in a power failure, the message is still queued, and `mailq`
            // shows the earlier reason.
            _ = write_atomically(&self.path, &self.message, self.since, &self.state, why);
        }
        // A message from `create_unsynced` is not durable yet.
        if is_first_deferral {
            self.sync_dir_entry()?;
        }
        Ok(())
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

impl StoredMessage {
    /// Reads a message, even while another process is sending it. That needs no lock, because a
    /// file is only ever replaced as a whole. Returns `None` if the message is gone.
    pub(super) fn read_unlocked(path: &Path) -> io::Result<Option<Self>> {
        open_regular(path)?.as_ref().map(Self::read).transpose()
    }

    fn read(file: &File) -> io::Result<Self> {
        let mut text = Vec::new();
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text)?;
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other("the file is too large for a message"));
        }

        let end = memchr::memchr(b'\n', &text).unwrap_or(text.len());
        let Envelope {
            sender,
            recipients,
            since,
            notify,
            headers_only,
            full,
            envelope_id,
            held,
            deferred,
        } = serde_json::from_slice(&text[..end])?;
        let content = text.split_off((end + 1).min(text.len()));
        let ret = Ret::from_flags(headers_only, full);
        let notifications = Notifications { notify, ret, envelope_id };
        let message = Message { sender, recipients, notifications, content };
        let state = held.map_or(State::Waiting, State::Held);
        Ok(Self { message, since, state, deferred })
    }
}

fn is_still_at(file: &File, path: &Path) -> bool {
    let Ok(named) = fs::metadata(path) else { return false };
    file.metadata().is_ok_and(|opened| opened.ino() == named.ino())
}

/// Opens a regular file. Any user may have put a link or a pipe in its place, hence [`SAFE_OPEN`].
fn open_regular(path: &Path) -> io::Result<Option<File>> {
    match File::options().read(true).custom_flags(SAFE_OPEN).open(path) {
        Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
        Ok(_) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates or replaces a message atomically, and returns the open file that holds its lock. The
/// content is synced, but the directory entry is not.
fn write_atomically(
    path: &Path,
    message: &Message,
    since: u64,
    state: &State,
    deferred: &str,
) -> io::Result<File> {
    let temporary = path.with_extension(format!("{}.new", std::process::id()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let envelope = Envelope::new(message, since, state, deferred);
    let written = lock_and_fill(&mut file, &envelope, &message.content)
        .and_then(|()| fs::rename(&temporary, path));
    if let Err(error) = written {
        // If the clean-up fails too, the first error is the more useful one.
        _ = fs::remove_file(&temporary);
        return Err(error);
    }
    Ok(file)
}

fn lock_and_fill(file: &mut File, envelope: &Envelope, content: &[u8]) -> io::Result<()> {
    file.try_lock()?;
    let mut line = serde_json::to_vec(envelope)?;
    line.push(b'\n');
    file.write_all(&line)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Returns the files of the waiting messages, oldest first.
pub(super) fn list_waiting(dir: &Path) -> io::Result<Vec<PathBuf>> {
    files_with_extension(dir, WAITING_EXTENSION)
}

/// Returns the files of the held messages, oldest first.
pub(super) fn list_held(dir: &Path) -> io::Result<Vec<PathBuf>> {
    files_with_extension(dir, HELD_EXTENSION)
}

fn files_with_extension(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == extension) {
            all.push(path);
        }
    }
    all.sort();
    Ok(all)
}

/// Creates the directory if it is missing.
///
/// Mode 1733 lets other users create files in it, but not list them. The sticky bit keeps them from
/// removing or replacing each other's messages.
pub(super) fn create_spool(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o1733))
}

/// Fails if this process cannot change the directory, as in a sandbox that mounts it read-only.
pub(super) fn require_writable(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?)
}

/// Takes the lock of the queue runner. Returns `None` if another runner has it.
pub(super) fn try_lock_runner(dir: &Path) -> io::Result<Option<File>> {
    let mut options = File::options();
    options.create(true).append(true).mode(0o644).custom_flags(SAFE_OPEN);
    let file = options.open(dir.join(RUNNER_LOCK))?;
    if file.try_lock().is_err() {
        return Ok(None);
    }
    Ok(Some(file))
}

/// Checks if a queue runner is running.
pub(super) fn has_active_runner(dir: &Path) -> bool {
    let file = File::open(dir.join(RUNNER_LOCK));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_synced_in_a_directory_that_cannot_be_listed() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o300)).unwrap();
        let created = LockedMessage::create(dir.path(), Message::default(), 7, State::Waiting);
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(list_waiting(dir.path()).unwrap(), [created.unwrap().path]);
    }

    #[test]
    fn failed_sync_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let created =
            LockedMessage::create(dir.path(), Message::default(), 7, State::Waiting).unwrap();
        dir.close().unwrap();
        assert_eq!(created.sync_dir_entry().unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn files_of_earlier_releases_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("7-1-0.mail");
        fs::write(&path, "{\"sender\":\"a\",\"recipients\":[\"b\"],\"since\":7}\nx").unwrap();
        let kept = LockedMessage::open(&path).unwrap().unwrap();
        assert_eq!((kept.state, &*kept.message.content), (State::Waiting, &b"x"[..]));
    }

    #[test]
    fn message_is_sent_by_one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let recipients = vec!["a@b.example".to_owned(), "c@d.example".to_owned()];
        let content = b"A: b\r\n\r\nx\n".to_vec();
        let message = Message { sender: "x".into(), recipients, content, ..Message::default() };
        let kept = LockedMessage::create(dir.path(), message.clone(), 7, State::Waiting).unwrap();
        let path = kept.path.clone();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(LockedMessage::open(&path).unwrap().is_none());
        kept.keep_for(vec!["c@d.example".to_owned()], "first").unwrap();
        let kept = LockedMessage::open(&path).unwrap().unwrap();
        assert_eq!(kept.deferred, "first");
        kept.keep_for(vec!["c@d.example".to_owned()], "second").unwrap();
        let again = LockedMessage::open(&path).unwrap().unwrap();
        assert_eq!((&again.message.content, again.since), (&message.content, 7));
        assert_eq!(again.message.recipients, ["c@d.example"]);
        assert_eq!(list_waiting(dir.path()).unwrap(), std::slice::from_ref(&path));
        assert_eq!(again.deferred, "second");
        again.remove().unwrap();
        assert!(LockedMessage::open(&path).unwrap().is_none());
        std::os::unix::fs::symlink("/etc/passwd", &path).unwrap();
        assert!(LockedMessage::open(&path).is_err(), "somebody else's file");

        assert!(!has_active_runner(dir.path()));
        let service = try_lock_runner(dir.path()).unwrap();
        assert!(has_active_runner(dir.path()) && try_lock_runner(dir.path()).unwrap().is_none());
        drop(service);
        assert!(!has_active_runner(dir.path()));
    }
}
