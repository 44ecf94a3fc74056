use super::*;
use crate::state::tests::cluster;

fn report(node: NodeId, leads: &[u32], term: u64) -> (NodeId, pb::NodeReport) {
    let groups = (0..4)
        .map(|id| pb::GroupReport {
            id,
            term,
            leads: leads.contains(&id),
            voters: vec![1, 2, 3],
            quorum_age_ms: leads.contains(&id).then_some(100),
            ..pb::GroupReport::default()
        })
        .collect();
    (node, pb::NodeReport { node, groups, ..pb::NodeReport::default() })
}

pub(crate) fn placed() -> State {
    let mut state = cluster(3);
    state.partitions = (1..=3).map(|id| (id, vec![1, 2, 3])).collect();
    state
}

#[test]
fn newest_leader_counts() {
    let reports = [report(1, &[1], 4), report(2, &[1, 2], 5), report(3, &[], 5)].into();
    assert_eq!(group_status(1, &placed(), &reports).leader, 2);
    assert_eq!(group_status(3, &placed(), &reports).leader, 0, "nobody says that it leads");
}

#[test]
fn leader_without_a_majority_does_not_count() {
    let (node, mut report) = report(1, &[0, 1], 4);
    report.groups[1].quorum_age_ms = Some(2_000);
    let reports = [(node, report)].into();
    assert_eq!(group_status(0, &placed(), &reports).leader, 1);
    assert_eq!(group_status(1, &placed(), &reports).leader, 0);
    assert_eq!(group_status(1, &placed(), &reports).voters, [1, 2, 3]);
}

#[test]
fn most_advanced_replica_is_asked_about_a_partition_without_leader() {
    let mut reports: Reports = [report(1, &[1], 4), report(2, &[], 4), report(3, &[], 4)].into();
    let mut last = |node: NodeId, id: usize, term, index| {
        let group = &mut reports.get_mut(&node).unwrap().groups[id];
        (group.last_term, group.last_index) = (Some(term), Some(index));
    };
    last(1, 1, 4, 9);
    last(1, 2, 3, 90);
    last(2, 2, 4, 8);
    last(3, 2, 4, 7);
    // Partition 1 has a leader, perhaps without a majority. Partition 3 has only replicas on older nodes.
    assert_eq!(leaderless(&placed(), &reports), [(2, 2)]);
}

#[test]
fn features_are_enabled_when_every_member_supports_them() {
    let mut state = placed();
    let with = |levels: [u32; 3]| -> Reports {
        let report = |(node, feature_level)| {
            (node, pb::NodeReport { node, feature_level, ..pb::NodeReport::default() })
        };
        (1..).zip(levels).map(report).collect()
    };
    assert_eq!(common_level(&state, &with([1, 0, 1])), None);
    assert_eq!(common_level(&state, &with([1, 1, 1])), Some(1));
    assert_eq!(common_level(&state, &with([99, 99, 99])), Some(FEATURE_LEVEL));
    let mut silent = with([1, 1, 1]);
    silent.remove(&3);
    assert_eq!(common_level(&state, &silent), None, "node 3 may be older");
    let mut without_3 = state.clone();
    without_3.removals.insert(3, pb::Removal { forced: true, ..pb::Removal::default() });
    assert_eq!(common_level(&without_3, &silent), Some(1), "node 3 is lost for good");
    assert_eq!(state.require_level(1), Err(crate::state::Refusal::FeatureLevelTooLow));
    let unknown = State::default().require_level(1);
    assert_eq!(unknown, Err(crate::state::Refusal::FeatureLevelUnknown));
    state.settings.feature_level = 1;
    assert_eq!(common_level(&state, &with([1, 1, 1])), None);
    assert_eq!(state.require_level(1), Ok(()));
}

#[test]
fn status_shows_the_state_of_a_node() {
    let mut state = placed();
    let mut reports: BTreeMap<_, _> = [report(1, &[], 1), report(2, &[], 1)].into();
    let word = |state: &State, reports: &BTreeMap<_, _>, node: NodeId| {
        node_status(&state.members[&node], state, reports, &Probes::new()).state
    };
    assert_eq!(word(&state, &reports, 1), "up");
    assert_eq!(word(&state, &reports, 3), "down");
    state.drains.insert(2, pb::Drain::default());
    assert_eq!(word(&state, &reports, 2), "draining");
    let safe = pb::DrainProgress { phase: Phase::Safe.into(), ..pb::DrainProgress::default() };
    reports.get_mut(&2).unwrap().drain = Some(safe);
    assert_eq!(word(&state, &reports, 2), "drained");
}

/// Creates reports about groups 0 to 3. The first node that votes in a group leads it.
pub(crate) fn cluster_of(voters: &[(u32, &[NodeId])], up: &[NodeId]) -> Reports {
    let of = |node: &NodeId| {
        let groups = voters.iter().filter(|(_, all)| all.contains(node)).map(|(id, all)| {
            let leader = up.iter().find(|n| all.contains(n));
            let alive = all.iter().filter(|n| up.contains(n)).count();
            pb::GroupReport {
                id: *id,
                term: 3,
                leads: leader == Some(node) && 2 * alive > all.len(),
                quorum_age_ms: Some(100),
                voters: all.to_vec(),
                ..pb::GroupReport::default()
            }
        });
        let groups = groups.collect();
        (*node, pb::NodeReport { node: *node, groups, ..pb::NodeReport::default() })
    };
    up.iter().map(of).collect()
}

pub(crate) const ALL: &[NodeId] = &[1, 2, 3];
pub(crate) const EVERYWHERE: &[(u32, &[NodeId])] = &[(0, ALL), (1, ALL), (2, ALL), (3, ALL)];

#[test]
fn status_repeats_an_unfinished_change() {
    let set = |nodes: &[NodeId]| pb::VoterSet { nodes: nodes.to_vec() };
    let mut reports = cluster_of(EVERYWHERE, ALL);
    for group in reports.values_mut().flat_map(|report| &mut report.groups) {
        group.joint = vec![set(&[1, 2]), set(ALL)];
    }
    assert_eq!(group_status(1, &placed(), &reports).joint.len(), 2);
}

#[test]
fn voters_are_probed_for_the_entries_of_their_leaders() {
    let mut reports = cluster_of(&[(0, ALL), (1, &[1, 2])], ALL);
    reports.values_mut().for_each(|report| report.feature_level = REBUILD_LEVEL);
    reports.get_mut(&1).unwrap().groups[1].applied_index = Some(70);
    reports.get_mut(&3).unwrap().feature_level = REBUILD_LEVEL - 1;
    let requests = probe_requests(&placed(), &reports);
    assert_eq!(requests.keys().copied().collect::<Vec<_>>(), [1, 2], "node 3 is too old");
    assert_eq!(requests[&2], pb::ProbeRequest { peers: vec![1, 3], applied: [(1, 70)].into() });
}

#[test]
fn removal_ends_when_all_leaders_confirm_it() {
    let mut state = placed();
    state.removals.insert(3, pb::Removal::default());
    assert!(removable_nodes(&state, &cluster_of(EVERYWHERE, ALL)).is_empty());
    let rest: &[NodeId] = &[1, 2];
    state.partitions = (1..=3).map(|id| (id, rest.to_vec())).collect();
    let moved: &[(u32, &[NodeId])] = &[(0, rest), (1, rest), (2, rest), (3, rest)];
    assert_eq!(removable_nodes(&state, &cluster_of(moved, ALL)), [3]);
    let one_left: &[(u32, &[NodeId])] = &[(0, rest), (1, rest), (2, ALL), (3, rest)];
    assert!(removable_nodes(&state, &cluster_of(one_left, ALL)).is_empty());
    assert_eq!(groups_on(3, &state, &cluster_of(one_left, ALL)), [2]);
    let mut leaderless = cluster_of(moved, ALL);
    for report in leaderless.values_mut() {
        report.groups.iter_mut().filter(|g| g.id == 1).for_each(|g| g.leads = false);
    }
    assert!(removable_nodes(&state, &leaderless).is_empty(), "nobody knows what partition 1 has");
}

#[test]
fn only_empty_and_closed_partitions_are_retired() {
    let rest: &[NodeId] = &[1, 2];
    let mut state = placed();
    let groups: &[(u32, &[NodeId])] = &[(0, rest), (1, rest), (2, rest), (3, rest)];
    let with = |idle: bool, accepts: [bool; 2]| {
        let mut reports = cluster_of(groups, rest);
        for (report, accepts) in reports.values_mut().zip(accepts) {
            let third = report.groups.iter_mut().find(|group| group.id == 3).unwrap();
            (third.idle, third.accepts) = (third.leads && idle, accepts);
        }
        reports
    };
    let quiet = with(true, [false, false]);
    assert!(removable_partitions(&state, &quiet).is_empty(), "its home is a member");
    state.removals.insert(3, pb::Removal::default());
    assert_eq!(removable_partitions(&state, &quiet), [3]);
    assert!(removable_partitions(&state, &with(false, [false, false])).is_empty());
    assert!(
        removable_partitions(&state, &with(true, [false, true])).is_empty(),
        "the other might lead"
    );
    let mut silent = with(true, [false, false]);
    silent.remove(&2);
    assert!(removable_partitions(&state, &silent).is_empty(), "who knows what node 2 takes");
}
