use super::*;
use crate::state::{
    overview::{
        self, Probes,
        tests::{ALL, EVERYWHERE, cluster_of, placed},
    },
    placement::misplaced,
    tests::cluster,
};

fn status(state: &State, voters: &[(u32, &[NodeId])], up: &[NodeId]) -> pb::StatusReply {
    overview::status(state, &cluster_of(voters, up), &Probes::new())
}

/// Why a drain is refused while these nodes are up. Empty if it is not.
fn drain(node: NodeId, state: &State, up: &[NodeId]) -> String {
    let refusal = drain_is_safe(node, &status(state, EVERYWHERE, up)).err();
    refusal.map(|why| why.to_string()).unwrap_or_default()
}

fn removal(node: NodeId, force: bool, state: &State, up: &[NodeId]) -> String {
    let refusal = removal_is_safe(node, force, state, &status(state, EVERYWHERE, up)).err();
    refusal.map(|why| why.to_string()).unwrap_or_default()
}

#[test]
fn drain_is_refused_while_another_node_is_down() {
    let state = placed();
    assert_eq!(drain(2, &state, ALL), "");
    assert!(drain(2, &state, &[1, 2]).contains("without node 2, because node 3 is down"));
    assert!(drain(3, &state, &[1, 2]).contains("does not answer"));
}

#[test]
fn whole_site_can_be_drained() {
    let mut state = placed();
    for (member, site) in state.members.values_mut().zip(["a", "b", "c"]) {
        (member.site, member.witness) = (site.to_owned(), site == "c");
    }
    assert!((1..=3).all(|node| drain(node, &state, ALL).is_empty()));
    assert!(drain(3, &state, &[1, 3]).contains("node 2 is down"));

    assert!(!joins_drained_site(2, &state), "nothing is drained");
    state.drains.insert(1, pb::Drain::default());
    assert!(!joins_drained_site(2, &state));
    state.members.get_mut(&2).unwrap().site = "a".to_owned();
    assert!(joins_drained_site(2, &state));
    assert!(drain(3, &state, ALL).contains("`ppswctl undrain 1`"));

    state.removals.insert(1, pb::Removal::default());
    assert!(removal(2, false, &state, ALL).contains("only witnesses"));
}

#[test]
fn removal_keeps_all_majorities() {
    let mut state = placed();
    assert_eq!(removal(3, false, &state, ALL), "");
    assert!(removal(1, false, &state, ALL).contains("CA's key"));
    state.members.get_mut(&2).unwrap().signs = true;
    assert_eq!(removal(1, false, &state, ALL), "");
    assert!(removal(9, false, &state, ALL).contains("no node 9"));
    assert!(removal(3, true, &state, ALL).contains("answers"));

    assert!(removal(3, false, &state, &[1, 2]).contains("use --force"));
    assert_eq!(removal(3, true, &state, &[1, 2]), "");
    assert!(removal(2, false, &state, &[1, 2]).contains("without node 2, because node 3 is down"));
    let why = removal(3, true, &state, &[1]);
    assert!(why.contains("nodes 2, 3 are down") && why.contains("`ppswd recover`"), "{why}");

    for gone in [2, 3] {
        state.removals.insert(gone, pb::Removal::default());
    }
    assert!(removal(1, false, &state, ALL).contains("the last one"));
}

#[test]
fn unfinished_change_needs_a_majority_of_both_sets() {
    let set = |nodes: &[NodeId]| pb::VoterSet { nodes: nodes.to_vec() };
    let mut group = pb::GroupStatus { voters: ALL.to_vec(), ..pb::GroupStatus::default() };
    assert!(can_commit(&group, &[1, 3].into()));
    group.joint = vec![set(&[1, 2]), set(ALL)];
    assert!(!can_commit(&group, &[1, 3].into()));
    assert!(can_commit(&group, &[1, 2].into()));
}

#[test]
fn partition_without_a_majority_is_rebuilt_from_its_best_replica() {
    let mut state = cluster(7);
    state.partitions = misplaced(&state).into_iter().collect();
    state.partitions.retain(|id, _| *id <= 4);
    let voters: &[(u32, &[NodeId])] = &[
        (0, &[1, 2, 3, 4, 5]),
        (1, &[1, 2, 3]),
        (2, &[2, 3, 5, 6, 7]),
        (3, &[3, 6, 7]),
        (4, &[5, 6, 7]),
    ];
    let mut reports = cluster_of(voters, &[1, 2, 3, 4]);
    for (node, report) in &mut reports {
        for group in &mut report.groups {
            (group.last_term, group.last_index) = (Some(3), Some(*node));
        }
    }
    let planned = |lost: NodeId| {
        let all = rebuilds(&state, &reports, |node| node == lost);
        all.into_iter().map(|it| (it.partition, it.node, it.empty)).collect::<Vec<_>>()
    };
    assert_eq!(planned(5), [(2, 3, false), (4, 4, true)], "node 5 has no vote in partition 3");
    assert_eq!(planned(6), [(2, 3, false), (3, 3, false), (4, 4, true)]);

    let status = overview::status(&state, &reports, &Probes::new());
    let why = rejoin_is_safe(6, &status).unwrap_err().to_string();
    assert!(why.contains("partition 2") && why.contains("node remove --force"), "{why}");
}
