//! Finds the nodes that are the only way to some destination.
//!
//! A node that cannot deliver to a host sends that mail on a detour through another node. If no
//! third node is left to try, the mail depends on that other node.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::members::Members;

/// Maps a node to the names of the hosts that mail can reach only through it.
#[derive(Clone, Debug)]
pub(super) struct OnlyWays(BTreeMap<NodeId, BTreeSet<String>>);

impl OnlyWays {
    pub(super) fn of(status: &pb::StatusReply, members: &Members) -> Self {
        let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
        let detours =
            reports.flat_map(|report| report.detours.iter().map(|detour| (report.node, detour)));
        // Each pair is a node and an address for which that node needs a detour itself.
        let failing_routes: BTreeSet<(NodeId, &str)> =
            detours.clone().map(|(node, detour)| (node, detour.address.as_str())).collect();
        let mut ways: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        for (_, detour) in detours {
            let mut alternatives = detour
                .untried
                .iter()
                .copied()
                .filter(|node| !failing_routes.contains(&(*node, detour.address.as_str())));
            let has_alternative =
                alternatives.any(|node| members.answers(node) && members.can_lead(node));
            if members.contains(detour.through) && !has_alternative {
                ways.entry(detour.through).or_default().insert(detour.host.clone());
            }
        }
        Self(ways)
    }

    /// Says which mail depends on a node.
    pub(super) fn describe(&self, node: NodeId) -> Option<String> {
        let hosts = self.0.get(&node)?;
        let first = hosts.first()?;
        let more = match hosts.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(format!(
            "mail for {first}{more} leaves only through node {node}, and waits while it is away"
        ))
    }

    pub(super) fn describe_all(&self) -> impl Iterator<Item = String> {
        self.0.keys().filter_map(|node| self.describe(*node))
    }
}
