//! The queue runner (`sendmail -q10s`), which retries the waiting messages at intervals.
//!
//! It runs either as a service for all users ([`Runner::serve`]), or in the background for one user
//! until that user's mail is gone ([`Runner::run_until_empty`]). A lock file in the spool, which
//! [`kept::try_lock_runner`] takes, tells senders that a runner is active.
//!
//! It reloads its settings in each run, because the package starts it before the administrator has
//! configured the addresses of the nodes.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_sys::{files, journal::Priority};

use super::{
    kept,
    outbox::{Outbox, RetryOutcome},
    settings::Settings,
    troubles::FailureLog,
};

/// Age from which a deferred message is reported. A restart of a node takes less.
const OVERDUE_AGE_MS: u64 = 60_000;

pub(super) struct Runner {
    settings: Settings,
    interval: Duration,
    /// Recently logged failures, which are not logged again in every run.
    failure_log: FailureLog,
    /// Whether the log has said that mail waits, and not yet that this is over.
    has_reported_backlog: bool,
}

impl Runner {
    pub(super) fn new(settings: Settings, interval: Duration) -> Self {
        Self { settings, interval, failure_log: FailureLog::default(), has_reported_backlog: false }
    }

    /// Runs the queue for ever, as the service.
    ///
    /// # Errors
    /// The spool cannot be listed at the start.
    pub(super) fn serve(mut self) -> io::Result<()> {
        kept::list_waiting(&self.settings.spool)?;
        let mut dir = self.settings.spool.clone();
        let mut former_spools = Vec::new();
        let mut lock: Option<File> = None;
        loop {
            self.reload_settings();
            if self.settings.spool != dir {
                // Mail that waits in the old directory must not stay behind.
                former_spools.push(std::mem::replace(&mut dir, self.settings.spool.clone()));
                former_spools.retain(|old| *old != dir);
                lock = None;
                // If this fails, so does the listing, which is reported.
                _ = kept::create_spool(&dir);
            }

            // The service also runs without the lock, so that a user who holds it cannot stop us.
            // Two runners do no harm, because each message has a lock of its own.
            lock = lock.or_else(|| kept::try_lock_runner(&dir).ok().flatten());

            // Retry the mail in the current spool, and in former spools until they are empty.
            former_spools.retain(|old| match kept::list_waiting(old) {
                Ok(paths) => !paths.is_empty(),
                // It may still have mail, and the error is reported below.
                Err(_) => files::exists(old),
            });
            let paths: Vec<_> = former_spools
                .iter()
                .chain([&dir])
                .flat_map(|dir| self.list_waiting_or_report(dir))
                .collect();
            self.attempt_all(&paths);
            sleep(self.interval);
        }
    }

    /// Runs the queue where there is no service, until none of this user's messages is left.
    ///
    /// # Errors
    /// The spool can no longer be listed.
    pub(super) fn run_until_empty(mut self, mut spool_files: Vec<PathBuf>) -> io::Result<()> {
        let dir = self.settings.spool.clone();
        if kept::list_waiting(&dir).is_err() {
            // Most users cannot list the spool, so they retry only the files that were named.
            while !spool_files.is_empty() {
                self.reload_settings_except_spool(&dir);
                // An attempt may have queued a bounce.
                let still_waiting = self.attempt_all(&spool_files);
                spool_files.extend(still_waiting);
                spool_files.sort();
                spool_files.dedup();
                spool_files.retain(|path| files::exists(path));
                sleep(self.interval);
            }
            return Ok(());
        }

        // A sender that sees our lock starts no runner of its own. So after releasing the lock,
        // check again for a message that has arrived in the meantime.
        while !kept::list_waiting(&dir)?.is_empty() {
            let Ok(Some(_lock)) = kept::try_lock_runner(&dir) else { break };
            loop {
                self.reload_settings_except_spool(&dir);
                self.attempt_all(&kept::list_waiting(&dir)?);
                if kept::list_waiting(&dir)?.is_empty() {
                    break;
                }
                sleep(self.interval);
            }
        }
        Ok(())
    }

    /// Reloads the settings. If they are invalid, the previous ones stay in use.
    fn reload_settings(&mut self) {
        match Settings::load() {
            Ok(settings) if settings == self.settings => {}
            Ok(settings) => {
                let nodes = settings.nodes.join(", ");
                super::log(
                    Priority::Info,
                    &format!("the settings have changed; the nodes are {nodes}"),
                );
                self.settings = settings;
                // Whoever has changed them wants to know at once if that has not helped.
                self.failure_log = FailureLog::default();
            }
            Err(error) => {
                let why = error.to_string();
                let text = format!(
                    "{}\nthe queue runner keeps its previous settings, but programs cannot send mail until you \
                     correct the file",
                    why.trim_end()
                );
                self.failure_log.report(&why, Priority::Error, &text);
            }
        }
    }

    /// Reloads the settings, but stays with the spool for which this process was started.
    fn reload_settings_except_spool(&mut self, dir: &Path) {
        if let Ok(mut settings) = Settings::load() {
            dir.clone_into(&mut settings.spool);
            self.settings = settings;
        }
    }

    /// Lists the waiting messages in `dir`. If the spool is unusable, logs why and returns none.
    fn list_waiting_or_report(&mut self, dir: &Path) -> Vec<PathBuf> {
        // A message that cannot be removed after its delivery would be sent again in each run.
        kept::require_writable(dir).and_then(|()| kept::list_waiting(dir)).unwrap_or_else(|error| {
            let text = format!(
                "{}: expected a spool that the queue runner can read and write, found: {error}; no mail is sent from \
                 it until you correct its permissions, or add it to ReadWritePaths= of ppswitch-sendmail.service",
                dir.display()
            );
            self.failure_log.report(&text, Priority::Error, &text);
            Vec::new()
        })
    }

    /// Tries each message once, and reports what fails. Returns the files that may still wait.
    fn attempt_all(&mut self, paths: &[PathBuf]) -> Vec<PathBuf> {
        let mut outbox = Outbox::new(&self.settings);
        let mut overdue_reasons = Vec::new();
        for path in paths {
            // A node that does not answer costs minutes per message, so start over as soon as the
            // operator has changed the addresses.
            if Settings::load().is_ok_and(|latest| latest.nodes != self.settings.nodes) {
                return outbox.into_waiting();
            }
            match outbox.retry(path) {
                RetryOutcome::Deferred { since, why } => {
                    if since.saturating_add(OVERDUE_AGE_MS) <= SystemClock.now().0 {
                        overdue_reasons.push(why);
                    }
                }
                RetryOutcome::Failed(text) => {
                    self.failure_log.report(&text, Priority::Error, &text);
                }
                RetryOutcome::Done => {}
            }
        }

        if let Some(why) = overdue_reasons.first() {
            let text = format!(
                "no node has accepted {} of the waiting messages for a minute or more: {why}; check `address` in {} \
                 and the nodes, and see the messages with mailq",
                overdue_reasons.len(),
                Settings::path().display()
            );
            // The subject is fixed, because the text of the reason may differ in every run.
            self.failure_log.report("deferred", Priority::Warning, &text);
            self.has_reported_backlog = true;
        } else if paths.is_empty() && self.has_reported_backlog {
            self.has_reported_backlog = false;
            super::log(Priority::Info, "no mail waits any longer");
        }
        self.failure_log.end_run();
        outbox.into_waiting()
    }
}
