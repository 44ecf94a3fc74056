//! Sends messages, and looks after those that no node accepts.
//!
//! A message leaves the disk only when each recipient was accepted by a node, or is named in a
//! bounce that is on its way. If no bounce is possible, the message is held until somebody runs
//! `sendmail -q`.

use std::{
    io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use ppsw_base::{Clock as _, Status, SystemClock, UnixMs};
use ppsw_client::diagnostic::Diagnostic;
use ppsw_mail::message::plain;
use ppsw_sys::files;

use super::{
    compose::Message,
    kept::{self, LockedMessage, State},
    report::{Refusal, compose_bounce},
    settings::Settings,
    submit::{Nodes, Patience, RecipientResults},
};

/// Retry interval of the queue runner.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long a message waits for a node.
const LIFETIME_MS: u64 = 5 * 86_400_000;

/// The result of an attempt.
pub(super) struct AttemptOutcome {
    pub(super) refused: Vec<Refusal>,
    /// The way in which the refusals were handled.
    pub(super) handling: RefusalHandling,
    /// The reason why recipients still wait, if there are any.
    pub(super) deferred: Option<String>,
}

/// The result of a later attempt.
pub(super) enum RetryOutcome {
    /// The message has left the queue, or another process is sending it.
    Done,
    /// It has been waiting since this time, in milliseconds since 1970.
    Deferred { since: u64, why: String },
    /// Its file cannot be read or changed, as this text explains. It stays for the next run.
    Failed(String),
}

impl RetryOutcome {
    fn failed(path: &Path, what: &str, error: &io::Error, advice: &str) -> Self {
        Self::Failed(plain(&format!("{}: {what}: {error}; {advice}", path.display())))
    }
}

/// The action taken for the refused recipients of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RefusalHandling {
    /// None was needed, or none was possible because the spool cannot be written.
    None,
    Bounced,
    Held(PathBuf),
}

pub(super) struct Outbox<'a> {
    settings: &'a Settings,
    nodes: Nodes<'a>,
    /// Files that this process has left waiting.
    waiting_files: Vec<PathBuf>,
}

impl<'a> Outbox<'a> {
    pub(super) fn new(settings: &'a Settings) -> Self {
        let nodes = Nodes { addresses: settings.nodes.clone(), name: &settings.domain };
        Self { settings, nodes, waiting_files: Vec::new() }
    }

    /// Sends a message now, or queues it.
    ///
    /// # Errors
    /// The message can neither be sent nor stored durably.
    pub(super) fn send(&mut self, message: &Message) -> io::Result<AttemptOutcome> {
        let dir = &self.settings.spool;
        let now = SystemClock.now();
        // An unusable spool is handled below, when the message cannot be written.
        _ = kept::create_spool(dir);
        let created = LockedMessage::create_unsynced(dir, message.clone(), now.0, State::Waiting);
        let outcome = match created {
            // After an error, the message stays, because most programs never send theirs again. The
            // caller must still hear of it, because the message may not be durable.
            Ok(queued) => self.attempt(queued, Patience::Brief).map_err(|error| {
                io::Error::other(format!(
                    "the message is queued, but {} cannot be updated or synced: {error}; check \
                     that disk. Unless the machine crashes, the message will be retried, so it \
                     may arrive twice if you send it again",
                    dir.display()
                ))
            }),
            Err(error) => {
                // Without a spool, the message is safe only if the nodes decide about it right now.
                let RecipientResults { waiting, why, refused } =
                    self.nodes.submit(message, Patience::Long);
                if !waiting.is_empty() {
                    let dir = dir.display();
                    let why = format!("{why}; cannot queue the message in {dir}: {error}");
                    return Err(io::Error::other(why));
                }
                let is_bounced = self.send_bounce(message, &refused, now, Patience::Long);
                let handling =
                    if is_bounced { RefusalHandling::Bounced } else { RefusalHandling::None };
                Ok(AttemptOutcome { refused, handling, deferred: None })
            }
        };
        self.start_runner_if_needed();
        outcome
    }

    /// Tries to send a message that is on disk, and keeps it for the recipients that still wait.
    fn attempt(&mut self, queued: LockedMessage, patience: Patience) -> io::Result<AttemptOutcome> {
        let RecipientResults { mut waiting, why, mut refused } =
            self.nodes.submit(&queued.message, patience);
        if queued.since.saturating_add(LIFETIME_MS) < SystemClock.now().0 {
            let why = format!("No node has accepted the message in time: {why}");
            let why = Diagnostic::local(Status::EXPIRED, &why);
            refused.extend(waiting.drain(..).map(|address| Refusal { address, why: why.clone() }));
        }
        self.waiting_files.push(queued.path.clone());

        let handling = if refused.is_empty() {
            Ok(RefusalHandling::None)
        } else if self.send_bounce(&queued.message, &refused, UnixMs(queued.since), patience) {
            Ok(RefusalHandling::Bounced)
        } else {
            self.hold(&queued, &refused).map(RefusalHandling::Held)
        };
        // Recipients that could be neither bounced nor held stay queued, so that none is lost.
        if handling.is_err() {
            waiting.extend(refused.iter().map(|refusal| refusal.address.clone()));
        }

        let deferred = if waiting.is_empty() {
            queued.remove()?;
            None
        } else {
            queued.keep_for(waiting, &why)?;
            Some(why)
        };
        Ok(AttemptOutcome { refused, handling: handling?, deferred })
    }

    /// Tells the sender about refusals. Returns whether a node has the bounce, or it is queued.
    fn send_bounce(
        &mut self,
        message: &Message,
        refused: &[Refusal],
        since: UnixMs,
        patience: Patience,
    ) -> bool {
        let settings = self.settings;
        let now = SystemClock.now();
        if refused.is_empty() {
            return false;
        }
        let Some(content) = compose_bounce(message, refused, &settings.domain, since, now) else {
            return false;
        };
        let sender = std::slice::from_ref(&message.sender);
        let Ok(recipients) = settings.users().expand_qualified_recipients(sender) else {
            return false;
        };

        let mut report = Message { recipients, content, ..Message::default() };
        let RecipientResults { waiting, refused, .. } = self.nodes.submit(&report, patience);
        if waiting.is_empty() {
            let accepted_count = report.recipients.len().saturating_sub(refused.len());
            return accepted_count > 0;
        }
        report.recipients = waiting;
        let Ok(queued) = LockedMessage::create(&settings.spool, report, now.0, State::Waiting)
        else {
            return false;
        };
        self.waiting_files.push(queued.path);
        true
    }

    /// Stores a held copy of a message for its refused recipients, and returns its path.
    fn hold(&self, queued: &LockedMessage, refused: &[Refusal]) -> io::Result<PathBuf> {
        let recipients = refused.iter().map(|refusal| refusal.address.clone()).collect();
        let why = refused.first().map(|refusal| refusal.why.text.clone()).unwrap_or_default();
        let message = Message { recipients, ..queued.message.clone() };
        let held =
            LockedMessage::create(&self.settings.spool, message, queued.since, State::Held(why))?;
        Ok(held.path)
    }

    /// Starts a queue runner for the files that still wait. It gets their names, because most users
    /// cannot list the directory.
    fn start_runner_if_needed(&mut self) {
        let mut waiting = std::mem::take(&mut self.waiting_files);
        waiting.retain(|path| files::exists(path));
        if waiting.is_empty() || kept::has_active_runner(&self.settings.spool) {
            return;
        }

        let Ok(program) = std::env::current_exe() else { return };
        let mut command = Command::new(program);
        command.args(["sendmail", &format!("-q{}s", RETRY_INTERVAL.as_secs())]);
        command.args(waiting).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // If it cannot start, the next message or the service sends these, too.
        _ = command.spawn();
    }

    /// Makes the held messages wait again, with their aliases expanded anew.
    fn release_held(&self) -> io::Result<()> {
        let settings = self.settings;
        let users = settings.users();
        for path in kept::list_held(&settings.spool)? {
            let Ok(Some(held)) = LockedMessage::open(&path) else { continue };
            // It stays held as long as its aliases cannot be read.
            let Ok(recipients) = users.expand_qualified_recipients(&held.message.recipients) else {
                continue;
            };
            let message = Message { recipients, ..held.message.clone() };
            LockedMessage::create(&settings.spool, message, SystemClock.now().0, State::Waiting)?;
            held.remove()?;
        }
        Ok(())
    }

    /// Tries all messages once, including the held ones. These may have a new alias by now.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.release_held()?;
        for path in kept::list_waiting(&self.settings.spool)? {
            if let RetryOutcome::Failed(text) = self.retry(&path) {
                super::warn(&text);
            }
        }
        self.start_runner_if_needed();
        Ok(())
    }

    /// Tries a waiting message again, and logs the recipients that are refused.
    pub(super) fn retry(&mut self, path: &Path) -> RetryOutcome {
        let queued = match LockedMessage::open(path) {
            Ok(Some(queued)) => queued,
            Ok(None) => return RetryOutcome::Done,
            Err(error) => {
                let what = "expected a queued message, but cannot read it";
                return RetryOutcome::failed(path, what, &error, "repair or delete the file");
            }
        };

        let since = queued.since;
        let sender = queued.message.sender.clone();
        let AttemptOutcome { refused, handling, deferred } =
            match self.attempt(queued, Patience::Long) {
                Ok(outcome) => outcome,
                Err(error) => {
                    let advice =
                        "it may be sent again, so check the space and the permissions of the spool";
                    return RetryOutcome::failed(
                        path,
                        "cannot record the result of an attempt",
                        &error,
                        advice,
                    );
                }
            };

        if let Some(Refusal { address, why }) = refused.first() {
            let disposition = match handling {
                RefusalHandling::Held(path) => format!("held in {}", path.display()),
                _ => "returned".to_owned(),
            };
            let others = if refused.len() > 1 { " and others" } else { "" };
            super::warn(&plain(&format!(
                "a message from <{sender}> to {address}{others} is {disposition}: {}",
                why.text
            )));
        }
        deferred
            .map_or(RetryOutcome::Done, |why| RetryOutcome::Deferred { since, why: plain(&why) })
    }

    /// Returns the files that this process may have left waiting.
    pub(super) fn into_waiting(self) -> Vec<PathBuf> {
        self.waiting_files
    }
}
