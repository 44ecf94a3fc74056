//! Rates of mail, from the totals that nodes report for each view of the cluster.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

/// Rates are averages over this time. If nobody looked for longer, over the time since then.
const WINDOW: Duration = Duration::from_secs(60);

/// Mail per second of all nodes together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MailRates {
    /// The time over which the rates are averages.
    pub over: Duration,
    /// Accepted messages.
    pub accepted: f64,
    /// Delivered recipients.
    pub delivered: f64,
}

/// The totals of the last views, oldest first.
#[derive(Default)]
pub(super) struct History(VecDeque<Sample>);

struct Sample {
    at: Instant,
    /// By node: when its process started, and its totals since then.
    nodes: BTreeMap<NodeId, (u64, pb::Totals)>,
}

impl History {
    /// Adds the totals of a view, and returns the rates. `None` if there is nothing to compare them with.
    pub(super) fn add(&mut self, at: Instant, status: &pb::StatusReply) -> Option<MailRates> {
        let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
        let nodes = reports.filter_map(|r| Some((r.node, (r.started_ms, r.totals?)))).collect();
        self.0.push_back(Sample { at, nodes });
        let is_old = |sample: &Sample| at.saturating_duration_since(sample.at) >= WINDOW;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
        let (first, last) = (self.0.front()?, self.0.back()?);
        let over = at.saturating_duration_since(first.at);
        // What a node did that is missing in the first sample may be older.
        let both = last.nodes.iter().filter_map(|(id, new)| Some((first.nodes.get(id)?, new)));
        let done = both.map(|((began, old), (begins, new))| {
            // A process that was restarted counts from 0.
            let old = if began == begins { *old } else { pb::Totals::default() };
            let accepted = new.accepted.saturating_sub(old.accepted);
            (accepted, new.delivered.saturating_sub(old.delivered))
        });
        let (accepted, delivered) = done.reduce(|a, b| (a.0 + b.0, a.1 + b.1))?;
        let rate = |number: u64| number as f64 / over.as_secs_f64();
        (!over.is_zero()).then(|| MailRates {
            over,
            accepted: rate(accepted),
            delivered: rate(delivered),
        })
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    fn status(nodes: &[(NodeId, u64, u64)]) -> pb::StatusReply {
        let node = |(node, started_ms, accepted): &(NodeId, u64, u64)| {
            let (accepted, delivered) = (*accepted, accepted / 2);
            let totals = Some(pb::Totals { accepted, delivered, ..<_>::default() });
            let (node, started_ms) = (*node, *started_ms);
            let report = pb::NodeReport { node, started_ms, totals, ..<_>::default() };
            pb::NodeStatus { report: Some(report), ..<_>::default() }
        };
        pb::StatusReply { nodes: nodes.iter().map(node).collect(), ..<_>::default() }
    }

    #[test]
    fn rates_are_averages_of_the_last_minute() {
        let (mut history, start) = (History::default(), SystemClock.instant());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(history.add(at(0), &status(&[(1, 5, 1_000), (2, 5, 0)])), None);
        // Node 2 was restarted, and node 3 did not answer before.
        let rates = history.add(at(10), &status(&[(1, 5, 1_100), (2, 9, 100), (3, 5, 700)]));
        let over = Duration::from_secs(10);
        assert_eq!(rates, Some(MailRates { over, accepted: 20.0, delivered: 10.0 }));
        for seconds in 11..200 {
            history.add(at(seconds), &status(&[(1, 5, 1_100)]));
        }
        assert!(history.0.len() <= 62, "{}", history.0.len());
        // Nobody looked for an hour.
        let rates = history.add(at(3_800), &status(&[(1, 5, 4_700)])).unwrap();
        assert_eq!((rates.over.as_secs(), rates.accepted.round()), (3_601, 1.0));
        assert_eq!(history.add(at(3_801), &status(&[])), None);
    }
}
