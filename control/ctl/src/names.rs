//! Resolves the names by which operators refer to nodes, and labels nodes in the output.

use ppsw_proto::control::{Member, NodeStatus, StatusReply};

/// A node that an operator has named.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) node: u64,
    /// A remark for the operator that says which node was chosen, if several have the name.
    pub(crate) note: Option<String>,
}

/// Why a name does not identify a node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NameError {
    #[error("no node {given:?} in this cluster; there are {known}")]
    Unknown { given: String, known: String },
    #[error("{given:?} may be {candidates}: use the number")]
    Ambiguous { given: String, candidates: String },
}

/// Finds a node by its number, `node-N`, or its host name. The first label of the host name is
/// enough if it is unique.
pub(crate) fn find(nodes: &[NodeStatus], given: &str) -> Result<Named, NameError> {
    let members: Vec<&Member> = nodes.iter().filter_map(|node| node.member.as_ref()).collect();
    for member in &members {
        if given.parse() == Ok(member.id) || member.name.eq_ignore_ascii_case(given) {
            return Ok(Named { node: member.id, note: None });
        }
    }

    let candidates = members_with_host_name(&members, given);
    let Some(newest) = candidates.last() else {
        return Err(NameError::Unknown { given: given.to_owned(), known: join_labels(&members) });
    };
    let running: Vec<_> = candidates.iter().filter(|member| is_running(nodes, member)).collect();
    let names_differ =
        candidates.iter().any(|member| !member.host_name.eq_ignore_ascii_case(&newest.host_name));
    if names_differ || running.len() > 1 {
        return Err(NameError::Ambiguous {
            given: given.to_owned(),
            candidates: join_labels(&candidates),
        });
    }

    // A dead machine and its replacement may have the same name. Prefer the one that is running,
    // or else the newest.
    let node = running.first().map_or(newest.id, |member| member.id);
    let others: Vec<String> = candidates
        .iter()
        .filter(|member| member.id != node)
        .map(|member| member.id.to_string())
        .collect();
    if others.is_empty() {
        return Ok(Named { node, note: None });
    }
    let note =
        format!("{given} is node {node} here, not node {}, which is down", others.join(", "));
    Ok(Named { node, note: Some(note) })
}

/// Returns the members with this host name or, if there are none, those with this first label.
fn members_with_host_name<'a>(members: &[&'a Member], name: &str) -> Vec<&'a Member> {
    let mut exact = Vec::new();
    let mut by_first_label = Vec::new();
    for &member in members.iter().filter(|member| !member.host_name.is_empty()) {
        let first_label = member.host_name.split('.').next().unwrap_or_default();
        if member.host_name.eq_ignore_ascii_case(name) {
            exact.push(member);
        } else if first_label.eq_ignore_ascii_case(name) {
            by_first_label.push(member);
        }
    }
    if exact.is_empty() { by_first_label } else { exact }
}

fn is_running(nodes: &[NodeStatus], member: &Member) -> bool {
    nodes.iter().any(|node| node.member.as_ref() == Some(member) && node.report.is_some())
}

/// Returns the status of the node with this number, if it is a member of the cluster.
pub(crate) fn node_status(status: &StatusReply, id: u64) -> Option<&NodeStatus> {
    status.nodes.iter().find(|node| node.member.as_ref().is_some_and(|member| member.id == id))
}

fn join_labels(members: &[&Member]) -> String {
    members.iter().copied().map(label).collect::<Vec<_>>().join(", ")
}

/// Returns `node 2 (ppsw-2.example.edu)`, or `node 2` if it has only the default name `node-2`.
pub(crate) fn label(member: &Member) -> String {
    match member.known_as() {
        name if name == member.name => format!("node {}", member.id),
        name => format!("node {} ({name})", member.id),
    }
}

/// Returns the [`label`] of the node with this number, or `node N` if it is not a member.
pub(crate) fn label_of(status: &StatusReply, node: u64) -> String {
    let member = node_status(status, node).and_then(|node| node.member.as_ref());
    member.map_or_else(|| format!("node {node}"), label)
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::NodeReport;

    use super::*;

    fn node(id: u64, host_name: &str, is_up: bool) -> NodeStatus {
        let (name, host_name) = (format!("node-{id}"), host_name.to_owned());
        let member = Member { id, name, host_name, ..Member::default() };
        let report = is_up.then(NodeReport::default);
        NodeStatus { member: Some(member), report, ..NodeStatus::default() }
    }

    #[test]
    fn nodes_are_found_by_number_and_names() {
        let nodes = [
            node(1, "ppsw-1.example.edu", true),
            node(2, "PPSW-2.example.edu", false),
            node(3, "node-1", true),
            node(4, "", true),
            node(5, "ppsw-5.example.edu", true),
            node(6, "ppsw-5.example.org", true),
        ];
        let found = |given| find(&nodes, given).map(|named| named.node);
        for (given, node) in [
            ("1", 1),
            ("node-1", 1),
            ("Node-2", 2),
            ("ppsw-2.example.edu", 2),
            ("ppsw-1", 1),
            ("ppsw-5.example.org", 6),
        ] {
            assert_eq!(found(given), Ok(node), "{given}");
        }
        for wrong in ["7", "", "example.edu", "ppsw-1.example", "ppsw"] {
            let why = found(wrong).unwrap_err().to_string();
            assert!(why.contains("node 1 (ppsw-1.example.edu), node 2 (PPSW-2"), "{why}");
        }
        let why = found("ppsw-5").unwrap_err().to_string();
        assert!(why.contains("5 (ppsw-5.example.edu), node 6 (ppsw-5.example.org)"), "{why}");
    }

    #[test]
    fn name_of_several_nodes_means_the_one_that_is_up_or_newer() {
        let name = "ppsw-2.example.edu";
        let both = |old, new| find(&[node(2, name, old), node(5, name, new)], "ppsw-2");
        for (old, new, meant, other) in
            [(false, true, 5, "node 2"), (true, false, 2, "node 5"), (false, false, 5, "node 2")]
        {
            let named = both(old, new).unwrap();
            assert_eq!(named.node, meant);
            let note = named.note.unwrap();
            assert!(note.contains(&format!("is node {meant} here, not {other}")), "{note}");
        }
        assert!(both(true, true).unwrap_err().to_string().contains("use the number"));
    }

    #[test]
    fn labels_leave_out_names_that_say_nothing() {
        let label = |host_name| label(node(3, host_name, true).member.as_ref().unwrap());
        assert_eq!(["", "node-3", "ppsw-3"].map(label), ["node 3", "node 3", "node 3 (ppsw-3)"]);
    }
}
