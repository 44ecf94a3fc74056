//! Combines what the nodes report about slowed destinations, for `ppswctl` and the status page.

use std::{collections::BTreeMap, time::Duration};

use ppsw_proto::control as pb;

const SECONDS_PER_HOUR: u64 = 3_600;

/// A destination whose limits hold mail back, with the mail that waits on all nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct Slowed(pub pb::SlowedDestination);

impl Slowed {
    /// Returns all such destinations, beginning with the longest queue.
    #[must_use]
    pub fn all(status: &pb::StatusReply) -> Vec<Self> {
        let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
        let mut by_name: BTreeMap<&str, pb::SlowedDestination> = BTreeMap::new();
        for reported in reports.flat_map(|report| &report.slowed) {
            match by_name.get_mut(reported.name.as_str()) {
                None => {
                    by_name.insert(&reported.name, reported.clone());
                }
                // Prefer the report of a node with waiting mail, which knows the policy's limits.
                Some(sum) if reported.waiting > 0 => {
                    let waiting = sum.waiting + reported.waiting;
                    *sum = pb::SlowedDestination { waiting, ..reported.clone() };
                }
                Some(_) => {}
            }
        }

        let mut all: Vec<Self> = by_name.into_values().map(Self).collect();
        all.sort_by_key(|slowed| std::cmp::Reverse(slowed.0.waiting));
        all
    }

    /// Estimates when the queue will be empty. `None` if nothing is moving.
    #[must_use]
    pub fn empty_in(&self) -> Option<Duration> {
        let pb::SlowedDestination { waiting, allowed_per_hour, delivered_per_hour, .. } = self.0;
        // A limit of 0 means none. With a limit, the measured rate is taken to be at least one
        // message a second, because lower measurements are mostly chance.
        let per_hour = match allowed_per_hour {
            0 => delivered_per_hour,
            allowed => allowed.min(delivered_per_hour.max(SECONDS_PER_HOUR)),
        };
        waiting.saturating_mul(SECONDS_PER_HOUR).checked_div(per_hour).map(Duration::from_secs)
    }

    /// Describes the limits, such as "5 connections, 600 messages a minute".
    #[must_use]
    pub fn limits(&self) -> String {
        let connections = match self.0.connections {
            0 => None,
            1 => Some("1 connection".to_owned()),
            connections => Some(format!("{connections} connections")),
        };
        let rate = match self.0.allowed_per_hour {
            0 => None,
            1 => Some("1 message an hour".to_owned()),
            per_hour @ ..600 => Some(format!("{per_hour} messages an hour")),
            per_hour => Some(format!("{} messages a minute", per_hour / 60)),
        };
        Vec::from_iter(connections.into_iter().chain(rate)).join(", ")
    }

    /// Returns the reply with which the destination throttles mail, or else names the policy.
    #[must_use]
    pub fn reason(&self) -> &str {
        if self.0.reply.is_empty() { "the limits in the policy" } else { &self.0.reply }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_of_all_nodes_add_up() {
        let node = |waiting, connections| {
            let slowed = vec![pb::SlowedDestination {
                name: "google".to_owned(),
                connections,
                allowed_per_hour: 36_000,
                delivered_per_hour: 18_000,
                waiting,
                ..Default::default()
            }];
            let report = Some(pb::NodeReport { slowed, ..Default::default() });
            pb::NodeStatus { report, ..Default::default() }
        };
        let nodes = vec![node(200, 5), node(100, 5), node(0, 0)];
        let all = Slowed::all(&pb::StatusReply { nodes, ..Default::default() });
        assert_eq!((all.len(), all[0].0.waiting), (1, 300));
        assert_eq!(all[0].empty_in(), Some(Duration::from_secs(60)));
        assert_eq!(all[0].limits(), "5 connections, 600 messages a minute");
    }
}
