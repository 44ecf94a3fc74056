//! Computes how much mail the cluster accepts and delivers per second.
//!
//! Each *view*, a snapshot of the cluster such as the status page shows, has the running totals of
//! the nodes. The rates come from the difference between two views.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

/// Rates are averages over this time, or over the time since the last view if that is longer.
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
    /// For each node, when its process started and its totals since then.
    nodes: BTreeMap<NodeId, (u64, pb::Totals)>,
}

impl Sample {
    /// Adds up what the nodes have done since an earlier sample. A node that is missing there is
    /// left out, because its totals may be older. Returns `None` if no node is in both samples.
    fn increase_since(&self, earlier: &Self) -> Option<pb::Totals> {
        let mut sum: Option<pb::Totals> = None;
        for (node, (started_ms, new)) in &self.nodes {
            let Some((earlier_start_ms, old)) = earlier.nodes.get(node) else { continue };
            // A process that was restarted counts from 0.
            let old = if earlier_start_ms == started_ms { *old } else { pb::Totals::default() };

            let sum = sum.get_or_insert_default();
            sum.accepted += new.accepted.saturating_sub(old.accepted);
            sum.delivered += new.delivered.saturating_sub(old.delivered);
        }
        sum
    }
}

impl History {
    /// Adds the totals of a view, and returns the rates if there is an earlier view to compare.
    pub(super) fn add(&mut self, at: Instant, status: &pb::StatusReply) -> Option<MailRates> {
        let mut nodes = BTreeMap::new();
        for report in status.nodes.iter().filter_map(|node| node.report.as_ref()) {
            if let Some(totals) = report.totals {
                nodes.insert(report.node, (report.started_ms, totals));
            }
        }
        self.0.push_back(Sample { at, nodes });

        // Keep one sample from before the window, to compare with.
        while let Some(second_oldest) = self.0.get(1)
            && at.saturating_duration_since(second_oldest.at) >= WINDOW
        {
            self.0.pop_front();
        }

        let oldest = self.0.front()?;
        let over = at.saturating_duration_since(oldest.at);
        if over.is_zero() {
            return None;
        }
        let increase = self.0.back()?.increase_since(oldest)?;
        Some(MailRates {
            over,
            accepted: increase.accepted as f64 / over.as_secs_f64(),
            delivered: increase.delivered as f64 / over.as_secs_f64(),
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
            let totals = Some(pb::Totals { accepted, delivered, ..Default::default() });
            let (node, started_ms) = (*node, *started_ms);
            let report = pb::NodeReport { node, started_ms, totals, ..Default::default() };
            pb::NodeStatus { report: Some(report), ..Default::default() }
        };
        pb::StatusReply { nodes: nodes.iter().map(node).collect(), ..Default::default() }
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
