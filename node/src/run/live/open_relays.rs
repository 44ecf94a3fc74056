//! Checks whether a configuration is an open relay, before a push and while it runs.

use std::{sync::Arc, time::Duration};

use futures::executor::block_on;
use ppsw_policy::Configuration;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::Live;

/// Entries are edited all day, so each check is followed by a pause that is this many times as long.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Describes the open relays of a policy. The check never yields, so it runs on a thread of its
/// own: the node must go on answering its peers.
pub(super) async fn find(configuration: &Arc<Configuration>) -> Vec<String> {
    let configuration = Arc::clone(configuration);
    let relays = ppsw_sys::blocking::run(move || block_on(configuration.open_relays())).await;
    relays.iter().map(ToString::to_string).collect()
}

impl Live {
    pub(in crate::run) fn open_relays(&self) -> Vec<String> {
        self.lock().open_relays.clone()
    }

    pub(in crate::run) fn allow_open_relay(&self, is_allowed: bool) {
        let mut running = self.lock();
        running.allows_open_relay = is_allowed;
        if let Some(configuration) = running.configuration.as_ref().filter(|_| running.is_version) {
            configuration.allow_open_relay(is_allowed);
        }
    }

    /// Checks each configuration that the node runs, because a new table entry can open the relay
    /// too. An open policy is still used, and the relay guard decides about its mail.
    pub(in crate::run) async fn watch_for_open_relays(
        self,
        mut running: watch::Receiver<Arc<Configuration>>,
    ) {
        loop {
            let started = Instant::now();
            let configuration = Arc::clone(&running.borrow_and_update());
            let found = find(&configuration).await;
            // Release it before the pause: it may hold large tables that a new version has
            // replaced.
            drop(configuration);

            let already_logged = std::mem::replace(&mut self.lock().open_relays, found.clone());
            for relay in found.iter().filter(|relay| !already_logged.contains(relay)) {
                tracing::error!("{relay}");
            }

            self.pause_after_check(started.elapsed()).await;
            if running.changed().await.is_err() {
                return;
            }
        }
    }

    /// Rests after a check. A push or a replaced table ends most of the pause.
    async fn pause_after_check(&self, duration: Duration) {
        let replaced = async {
            // Sources may replace tables every few seconds, which must not occupy a whole processor.
            sleep(duration.max(PAUSE_MIN)).await;
            self.0.replaced.notified().await;
        };
        tokio::select! {
            () = sleep((duration * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)) => {}
            () = replaced => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::Review;
    use ppsw_control::Compiled as _;
    use ppsw_policy::POLICY;

    use super::{super::Prepared, *};

    #[tokio::test(start_paused = true)]
    async fn replaced_table_ends_the_pause_but_an_edit_does_not() {
        let files = [(POLICY.to_owned(), Vec::new())].into();
        let live = Live::default();
        for (has_new_files, expected) in [(true, 6), (false, 600)] {
            let configuration = Configuration::from_files(&files).unwrap();
            let prepared = Prepared { configuration, live: live.clone(), has_new_files };
            let edited = prepared.with_table("lists/p/members", b"a@x\n", &Review::Stored);
            edited.unwrap().activate();
            let start = Instant::now();
            live.pause_after_check(Duration::from_secs(6)).await;
            assert_eq!(start.elapsed().as_secs(), expected);
        }
    }
}
