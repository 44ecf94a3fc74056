//! Measures from outside how long failovers and planned handovers take.

use std::{
    sync::{Arc, Mutex, PoisonError},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::{cluster::Node, sink::Shared};

/// Time between two checks of who leads. A check itself takes a few milliseconds.
const POLL: Duration = Duration::from_millis(5);
/// After this long, it is an outage and not a failover, and the pauses show it.
const GIVE_UP: Duration = Duration::from_secs(30);

/// The samples of all rounds.
#[derive(Debug, Default)]
pub(super) struct Measure {
    samples: Arc<Mutex<Samples>>,
    watchers: Vec<JoinHandle<()>>,
    /// The nodes that were killed in this round, and when.
    kills: Vec<(u16, Duration)>,
}

#[derive(Debug, Default)]
struct Samples {
    /// Time from SIGKILL until another node leads the partition, and so accepts mail and outcomes.
    leader: Vec<Duration>,
    /// Time from SIGKILL until another node delivers the first message of the partition.
    delivery: Vec<Duration>,
    /// Time without a leader during a planned handover.
    handover: Vec<Duration>,
    /// Longest pauses of clients of nodes without a fault, in rounds in which another node was
    /// killed.
    elsewhere: Vec<Duration>,
}

impl Measure {
    /// Watches for the next leader after one was killed just now.
    pub(super) fn killed(&mut self, node: u16, size: u16, at: Duration) {
        self.kills.push((node, at));
        let samples = Arc::clone(&self.samples);
        let begin = Instant::now();
        self.watchers.push(std::thread::spawn(move || {
            while begin.elapsed() < GIVE_UP {
                if others(node, size).any(|other| leads(other, node)) {
                    lock(&samples).leader.push(begin.elapsed());
                    return;
                }
                std::thread::sleep(POLL);
            }
        }));
    }

    /// Watches the handover of the node's partition after a drain has begun.
    pub(super) fn drained(&mut self, node: u16, size: u16) {
        let samples = Arc::clone(&self.samples);
        self.watchers.push(std::thread::spawn(move || {
            let begin = Instant::now();
            let mut last_led = None;
            while begin.elapsed() < GIVE_UP {
                // Take the time before the question, because the node led at least until then.
                let asked = Instant::now();
                if leads(node, node) {
                    last_led = Some(asked);
                } else if let Some(last_led) = last_led
                    && others(node, size).any(|other| leads(other, node))
                {
                    lock(&samples).handover.push(last_led.elapsed());
                    return;
                }
                std::thread::sleep(POLL);
            }
        }));
    }

    /// Collects the samples of a round that is over. The deliveries and pauses after a kill count
    /// only if it was the round's single fault.
    pub(super) fn round(
        &mut self,
        shared: &Shared,
        has_single_fault: bool,
        elsewhere: Option<Duration>,
    ) {
        for watcher in self.watchers.drain(..) {
            // Watchers do not panic. If one did, only a sample would be missing.
            let _ = watcher.join();
        }
        let takeovers = shared.takeovers();
        let mut samples = lock(&self.samples);
        for (node, at) in self.kills.drain(..) {
            if has_single_fault {
                let first = takeovers
                    .iter()
                    .find(|takeover| takeover.accepted_by == node && takeover.at > at);
                samples.delivery.extend(first.map(|first| first.at - at));
                samples.elsewhere.extend(elsewhere);
            }
        }
    }

    /// The lines to print.
    pub(super) fn lines(&self) -> Vec<String> {
        let samples = lock(&self.samples);
        vec![
            line("kill -9 of a leader until another node leads its partition", &samples.leader),
            line(
                "kill -9 of a leader until the first delivery of its partition by another",
                &samples.delivery,
            ),
            line("longest time without 250 at another node, per kill -9", &samples.elsewhere),
            line("time without a leader at a planned hand-over (upper bound)", &samples.handover),
        ]
    }
}

fn lock(samples: &Mutex<Samples>) -> std::sync::MutexGuard<'_, Samples> {
    samples.lock().unwrap_or_else(PoisonError::into_inner)
}

fn others(node: u16, size: u16) -> impl Iterator<Item = u16> {
    (1..=size).filter(move |other| *other != node)
}

/// Whether a node says that it leads the home partition of another node.
pub(super) fn leads(node: u16, partition: u16) -> bool {
    Node::metric(node, &format!("ppsw_raft_leading{{group=\"{partition}\"}}")) == Some(1.0)
}

/// Summarises samples by their minimum, median, maximum and count.
pub(super) fn line(what: &str, samples: &[Duration]) -> String {
    let mut sorted = samples.to_vec();
    sorted.sort();
    let Some((min, max)) = sorted.first().zip(sorted.last()) else {
        return format!("{what}: no sample");
    };
    let median = sorted[sorted.len() / 2];
    format!(
        "{what}: min {:.3} s, median {:.3} s, max {:.3} s, n = {}",
        min.as_secs_f64(),
        median.as_secs_f64(),
        max.as_secs_f64(),
        sorted.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_minimum_median_maximum_and_count() {
        let samples: Vec<_> = [3, 1, 2].into_iter().map(Duration::from_secs).collect();
        assert_eq!(line("x", &samples), "x: min 1.000 s, median 2.000 s, max 3.000 s, n = 3");
        assert_eq!(line("x", &[]), "x: no sample");
    }
}
