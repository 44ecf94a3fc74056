//! Compares the first sentence of the status page with what happens to the mail of a round.

use std::{
    collections::BTreeSet,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{cluster::Node, sink::Shared};

/// How long each fault lasts in such a run.
pub(super) const FAULT_TIME: Duration = Duration::from_secs(55);

/// The same for ailments, of which some only show when connections time out.
pub(super) const AILMENT_TIME: Duration = Duration::from_secs(85);

/// The page may lag behind the mail, but it must agree this long before the fault ends.
const MARGIN: Duration = Duration::from_secs(15);

/// The time in which flowing mail is expected to be both accepted and delivered.
const WINDOW: Duration = Duration::from_secs(4);

/// Watches a round from a thread of its own.
pub(super) struct Observer {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<String>>,
}

impl Observer {
    pub(super) fn start(
        shared: &Arc<Shared>,
        round: u64,
        nodes: u16,
        fault_time: Duration,
    ) -> Self {
        let lag_max = fault_time.saturating_sub(MARGIN);
        let shared = Arc::clone(shared);
        let (stop, stopped) = mpsc::channel();
        Self {
            stop,
            thread: thread::spawn(move || watch(&shared, round, nodes, lag_max, &stopped)),
        }
    }

    /// Returns the violations.
    pub(super) fn finish(self) -> Vec<String> {
        drop(self.stop);
        self.thread.join().unwrap_or_else(|_| vec!["the observer has failed".to_owned()])
    }
}

/// Compares the pages with the mail until `stopped` closes. Returns a violation if a page is wrong
/// for longer than `lag_max`, or if none ever answers.
fn watch(
    shared: &Shared,
    round: u64,
    nodes: u16,
    lag_max: Duration,
    stopped: &mpsc::Receiver<()>,
) -> Vec<String> {
    let mut before = shared.with(round, |history| history.check());
    let mut agreed = Instant::now();
    let mut printed = BTreeSet::new();
    while stopped.recv_timeout(WINDOW) == Err(mpsc::RecvTimeoutError::Timeout) {
        let now = shared.with(round, |history| history.check());
        let is_flowing = now.acknowledged > before.acknowledged && now.delivered > before.delivered;
        before = now;

        let truth = if is_flowing { "flows" } else { "does not flow" };
        let sentences: Vec<String> = (1..=nodes).filter_map(sentence).collect();
        for sentence in &sentences {
            if printed.insert((is_flowing, sentence.clone())) {
                println!("  {:7.2} mail {truth}: {sentence}", shared.now().as_secs_f64());
            }
        }

        match sentences.iter().find(|sentence| !agrees(sentence, is_flowing)) {
            None => agreed = Instant::now(),
            Some(wrong) if agreed.elapsed() > lag_max => {
                return vec![format!("mail {truth}, but for {lag_max:?} a page has said: {wrong}")];
            }
            Some(_) => {}
        }
    }

    // A fault that stops all nodes can span every sample of the round, so ask once more.
    if printed.is_empty() && (1..=nodes).all(|node| sentence(node).is_none()) {
        return vec!["no status page has answered".to_owned()];
    }
    Vec::new()
}

/// Whether a sentence matches what the mail does. A node that is cut off may be wrong, provided
/// that it admits to its limited view.
fn agrees(sentence: &str, is_flowing: bool) -> bool {
    sentence.starts_with("Mail is flowing") == is_flowing || sentence.contains(", as far as ")
}

/// Fetches the first sentence of a node's status page.
fn sentence(node: u16) -> Option<String> {
    let page = Node::status_page(node)?;
    let (_, banner) = page.split_once("id=\"health\"")?;
    let (_, rest) = banner.split_once("<strong>")?;
    Some(rest.split_once("</strong>")?.0.to_owned())
}
