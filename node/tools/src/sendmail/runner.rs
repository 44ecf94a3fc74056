//! The queue runner (`sendmail -q10s`), which retries the waiting messages at intervals.
//!
//! It runs either as a service for all users ([`Runner::serve`]), or in the background for one user
//! until that user's mail is gone ([`Runner::finish`]). A lock file in the spool, which
//! [`kept::serve`] takes, tells senders that a runner is active.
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
    outbox::{Outbox, Retried},
    settings::Settings,
    troubles::Troubles,
};

/// Age from which a deferred message is reported. A restart of a node takes less.
const LASTING_MS: u64 = 60_000;

pub(super) struct Runner {
    settings: Settings,
    every: Duration,
    /// Recently logged failures, which are not logged again in every run.
    troubles: Troubles,
    /// Whether the log has said that mail waits, and not yet that this is over.
    is_behind: bool,
}

impl Runner {
    pub(super) fn new(settings: Settings, every: Duration) -> Self {
        Self { settings, every, troubles: Troubles::default(), is_behind: false }
    }

    /// Runs the queue for ever, as the service.
    ///
    /// # Errors
    /// The spool cannot be listed at the start.
    pub(super) fn serve(mut self) -> io::Result<()> {
        kept::list(&self.settings.spool)?;
        let mut dir = self.settings.spool.clone();
        let mut former = Vec::new();
        let mut lock: Option<File> = None;
        loop {
            self.follow_settings();
            if self.settings.spool != dir {
                // Mail that waits in the old directory must not stay behind.
                former.push(std::mem::replace(&mut dir, self.settings.spool.clone()));
                former.retain(|old| *old != dir);
                lock = None;
                // If this fails, so does the listing, which is reported.
                _ = kept::prepare(&dir);
            }

            // The service also runs without the lock, so that nobody can block it by taking that.
            // Two runners do no harm, because each message has a lock of its own.
            lock = lock.or_else(|| kept::serve(&dir).ok().flatten());

            // Retry the mail in the current spool, and in former spools until they are empty.
            former.retain(|old| match kept::list(old) {
                Ok(paths) => !paths.is_empty(),
                // It may still have mail, and the error is reported below.
                Err(_) => files::exists(old),
            });
            let paths: Vec<_> =
                former.iter().chain([&dir]).flat_map(|dir| self.waiting_in(dir)).collect();
            self.attempt_all(&paths);
            sleep(self.every);
        }
    }

    /// Runs the queue where there is no service, until none of this user's messages is left.
    ///
    /// # Errors
    /// The spool can no longer be listed.
    pub(super) fn finish(mut self, mut named: Vec<PathBuf>) -> io::Result<()> {
        let dir = self.settings.spool.clone();
        if kept::list(&dir).is_err() {
            // Most users cannot list the spool, so they retry only the files that were named.
            while !named.is_empty() {
                self.follow_settings_in(&dir);
                // An attempt may have queued a bounce.
                let left = self.attempt_all(&named);
                named.extend(left);
                named.sort();
                named.dedup();
                named.retain(|path| files::exists(path));
                sleep(self.every);
            }
            return Ok(());
        }

        // A sender that sees our lock starts no runner of its own. So after releasing the lock,
        // check again for a message that has arrived in the meantime.
        while !kept::list(&dir)?.is_empty() {
            let Ok(Some(_lock)) = kept::serve(&dir) else { break };
            loop {
                self.follow_settings_in(&dir);
                self.attempt_all(&kept::list(&dir)?);
                if kept::list(&dir)?.is_empty() {
                    break;
                }
                sleep(self.every);
            }
        }
        Ok(())
    }

    /// Reloads the settings. If they are invalid, the previous ones stay in use.
    fn follow_settings(&mut self) {
        match Settings::load() {
            Ok(settings) if settings == self.settings => {}
            Ok(settings) => {
                let nodes = settings.nodes.join(", ");
                super::say(
                    Priority::Info,
                    &format!("the settings have changed; the nodes are {nodes}"),
                );
                self.settings = settings;
                // Whoever has changed them wants to know at once if that has not helped.
                self.troubles = Troubles::default();
            }
            Err(error) => {
                let why = error.to_string();
                let text = format!(
                    "{}\nthe queue runner keeps its previous settings, but programs cannot send mail until you \
                     correct the file",
                    why.trim_end()
                );
                self.troubles.report(&why, Priority::Error, &text);
            }
        }
    }

    /// Follows the settings, but stays with the spool for which this process was started.
    fn follow_settings_in(&mut self, dir: &Path) {
        if let Ok(mut settings) = Settings::load() {
            dir.clone_into(&mut settings.spool);
            self.settings = settings;
        }
    }

    /// Lists the waiting messages in `dir`. If the spool is unusable, logs why and returns none.
    fn waiting_in(&mut self, dir: &Path) -> Vec<PathBuf> {
        // A message that cannot be removed after its delivery would be sent again in each run.
        kept::require_writable(dir).and_then(|()| kept::list(dir)).unwrap_or_else(|error| {
            let text = format!(
                "{}: expected a spool that the queue runner can read and write, found: {error}; no mail is sent from \
                 it until you correct its permissions, or add it to ReadWritePaths= of ppswitch-sendmail.service",
                dir.display()
            );
            self.troubles.report(&text, Priority::Error, &text);
            Vec::new()
        })
    }

    /// Tries each message once, and reports what fails. Returns the files that may still wait.
    fn attempt_all(&mut self, paths: &[PathBuf]) -> Vec<PathBuf> {
        let mut outbox = Outbox::new(&self.settings);
        let mut overdue = Vec::new();
        for path in paths {
            // A node that does not answer costs minutes per message, so start over as soon as the
            // operator has changed the addresses.
            if Settings::load().is_ok_and(|now| now.nodes != self.settings.nodes) {
                return outbox.into_waiting();
            }
            match outbox.retry(path) {
                Retried::Deferred { since, why } => {
                    if since.saturating_add(LASTING_MS) <= SystemClock.now().0 {
                        overdue.push(why);
                    }
                }
                Retried::Failed(text) => self.troubles.report(&text, Priority::Error, &text),
                Retried::Done => {}
            }
        }

        if let Some(why) = overdue.first() {
            let text = format!(
                "no node has accepted {} of the waiting messages for a minute or more: {why}; check `address` in {} \
                 and the nodes, and see the messages with mailq",
                overdue.len(),
                Settings::path().display()
            );
            // The subject is fixed, because the text of the reason may differ in every run.
            self.troubles.report("deferred", Priority::Warning, &text);
            self.is_behind = true;
        } else if paths.is_empty() && std::mem::take(&mut self.is_behind) {
            super::say(Priority::Info, "no mail waits any longer");
        }
        self.troubles.end_run();
        outbox.into_waiting()
    }
}
