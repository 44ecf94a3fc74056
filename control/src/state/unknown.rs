//! Says in words which groups have no leader, and which nodes have to be started.

use std::collections::BTreeSet;

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::{CONTROL_GROUP, placement::has_majority};

/// Returns a line for each partition whose queue is unknown, because no node that answers leads it
/// with a majority.
#[must_use]
pub fn unknown_partitions(status: &pb::StatusReply) -> Vec<String> {
    let lines: Vec<String> =
        status.partitions.iter().filter_map(|group| no_leader(group, status)).collect();
    let control = status.control.as_ref();
    if lines.is_empty() && status.partitions.is_empty() && control.is_none_or(|c| c.leader == 0) {
        let asked = status.asked;
        return vec![format!(
            "node {asked} has not reached the cluster yet, and knows no partition: start other nodes, or ask one of them"
        )];
    }
    lines
}

/// Explains why a group has no leader. `None` if it has one.
#[must_use]
pub fn no_leader(group: &pb::GroupStatus, status: &pb::StatusReply) -> Option<String> {
    if group.leader != 0 {
        return None;
    }
    let name = match group.id {
        CONTROL_GROUP => "the control group".to_owned(),
        id => format!("partition {id}"),
    };
    let answering = status.nodes.iter().filter(|node| node.report.is_some());
    let up: BTreeSet<NodeId> =
        answering.filter_map(|node| Some(node.member.as_ref()?.id)).collect();
    // If no node that answers has a replica, only the placement is known.
    let voters = if group.voters.is_empty() { &group.wanted } else { &group.voters };
    let silent: Vec<NodeId> = voters.iter().copied().filter(|node| !up.contains(node)).collect();
    Some(if silent.is_empty() || has_majority(voters, &up) {
        format!("{name} has no leader at the moment")
    } else {
        format!("{name} has no majority: {}", are_down(&silent))
    })
}

/// Names nodes for a message, such as `node 2` or `nodes 2, 3`.
#[must_use]
pub fn node_names(nodes: &[NodeId]) -> String {
    let list = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    format!("{} {list}", if nodes.len() == 1 { "node" } else { "nodes" })
}

/// Returns a clause such as `node 2 is down` or `nodes 2, 3 are down`.
pub(crate) fn are_down(nodes: &[NodeId]) -> String {
    format!("{} {} down", node_names(nodes), if nodes.len() == 1 { "is" } else { "are" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(id: u32, leader: NodeId) -> pb::GroupStatus {
        pb::GroupStatus { id, leader, voters: vec![1, 2, 3], ..Default::default() }
    }

    fn status(up: &[NodeId], partitions: Vec<pb::GroupStatus>) -> pb::StatusReply {
        let node = |id| pb::NodeStatus {
            member: Some(pb::Member { id, ..Default::default() }),
            report: up.contains(&id).then(pb::NodeReport::default),
            ..Default::default()
        };
        let nodes = (1..=3).map(node).collect();
        pb::StatusReply {
            asked: 1,
            nodes,
            partitions,
            control: Some(group(0, 0)),
            ..Default::default()
        }
    }

    #[test]
    fn partitions_without_a_leader_are_named_with_the_missing_nodes() {
        let all = status(&[1, 2, 3], vec![group(1, 1), group(2, 2)]);
        assert!(unknown_partitions(&all).is_empty());
        let alone = status(&[1], vec![group(1, 0), group(2, 2)]);
        let text = "partition 1 has no majority: nodes 2, 3 are down";
        assert_eq!(unknown_partitions(&alone), [text]);
        let text = no_leader(&group(0, 0), &alone);
        assert_eq!(text.unwrap(), "the control group has no majority: nodes 2, 3 are down");
        let election = status(&[1, 2], vec![group(3, 0)]);
        assert_eq!(unknown_partitions(&election), ["partition 3 has no leader at the moment"]);
        // Nobody who answers has a replica.
        let lost = pb::GroupStatus { voters: Vec::new(), wanted: vec![2], ..group(2, 0) };
        let text = "partition 2 has no majority: node 2 is down";
        assert_eq!(unknown_partitions(&status(&[1], vec![lost])), [text]);
    }

    #[test]
    fn node_that_knows_no_partition_does_not_report_an_empty_cluster() {
        let lines = unknown_partitions(&status(&[1], Vec::new()));
        assert!(lines.len() == 1 && lines[0].contains("has not reached the cluster"), "{lines:?}");
    }
}
