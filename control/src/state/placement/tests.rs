use proptest::prelude::*;

use ppsw_proto::control as pb;

use super::*;
use crate::state::tests::cluster;

fn set(nodes: &[NodeId]) -> BTreeSet<NodeId> {
    nodes.iter().copied().collect()
}

/// The next step in a cluster whose members all stay.
fn step(
    real: &[NodeId],
    wanted: &[NodeId],
    leader: NodeId,
    up: &BTreeSet<NodeId>,
    round: usize,
) -> Option<Step> {
    next_step(&cluster(8), real, wanted, leader, up, round)
}

#[test]
fn witness_gets_no_partition_but_keeps_one_that_it_had() {
    let mut state = cluster(3);
    state.members.get_mut(&3).unwrap().witness = true;
    assert_eq!(misplaced(&state), [(1, vec![1, 2, 3]), (2, vec![2, 1, 3])]);
    state.partitions = misplaced(&state).into_iter().collect();
    state.members.get_mut(&3).unwrap().witness = false;
    state.members.get_mut(&1).unwrap().witness = true;
    state.partitions.extend(misplaced(&state));
    assert_eq!(state.partitions.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    assert!(state.partitions[&1].contains(&1));
}

#[test]
fn new_cluster_needs_all_placements() {
    assert_eq!(misplaced(&cluster(2)), [(1, vec![1, 2]), (2, vec![2, 1])]);
}

#[test]
fn partition_moves_when_its_home_is_gone() {
    let mut state = cluster(4);
    state.partitions = misplaced(&state).into_iter().collect();
    assert!(misplaced(&state).is_empty());
    state.away.insert(2, pb::Away { node: 2, since_ms: 1 });
    let moved = vec![(1, vec![1, 3, 4]), (2, vec![3, 4, 1]), (4, vec![4, 1, 3])];
    assert_eq!(misplaced(&state), moved);
    state.away.clear();
    state.removals.insert(2, pb::Removal { node: 2, ..pb::Removal::default() });
    assert_eq!(misplaced(&state), moved, "the same for one that leaves");
    state.members.get_mut(&4).unwrap().started = false;
    state.partitions.remove(&4);
    assert!(
        misplaced(&state).iter().all(|(id, voters)| *id != 4 && !voters.contains(&4)),
        "one that has never started carries nothing"
    );
}

#[test]
fn dead_candidate_does_not_block_others() {
    let up = set(&[1, 3]);
    assert_eq!(step(&[1], &[1, 2, 3], 1, &up, 0), Some(Step::Add(3)));
    let up = set(&[1, 2, 3]);
    assert_eq!(step(&[1], &[1, 2, 3], 1, &up, 0), Some(Step::Add(2)));
    assert_eq!(step(&[1], &[1, 2, 3], 1, &up, 1), Some(Step::Add(3)));
    assert_eq!(step(&[2, 1], &[2], 1, &up, 0), None, "the leader hands over first");
}

#[test]
fn voters_stay_until_they_are_replaced() {
    assert_eq!(step(&[1, 2, 3], &[1, 2, 4], 1, &set(&[1, 2, 4]), 0), Some(Step::Add(4)));
    assert_eq!(step(&[1, 2, 3, 4], &[1, 2, 4], 1, &set(&[1, 2, 4]), 0), Some(Step::Remove(3)));
    assert_eq!(step(&[1, 2, 3], &[1, 2, 4], 1, &set(&[1, 2]), 0), None);
    assert_eq!(step(&[1, 2, 3], &[1, 2, 4], 1, &set(&[1, 2, 3, 4]), 0), Some(Step::Add(4)));
    assert_eq!(step(&[1, 2, 3], &[1, 2, 4], 1, &set(&[1, 2, 3]), 0), None);
    assert_eq!(
        step(&[1, 2, 3], &[1, 2], 1, &set(&[1, 3]), 0),
        None,
        "1 and 2 would be left, and 2 is down at this moment"
    );
}

#[test]
fn interrupted_change_ends_with_the_wanted_voters_or_is_completed() {
    let added = [vec![1, 2], vec![1, 2, 3]];
    let all = set(&[1, 2, 3]);
    assert_eq!(end_of_change(&added, &[3, 1, 2], 1, &all), Some(&[1, 2, 3][..]));
    assert_eq!(
        end_of_change(&added, &[2, 1], 1, &all),
        Some(&[1, 2][..]),
        "3 is not wanted any more"
    );
    assert_eq!(end_of_change(&added, &[1, 2, 4], 1, &all), Some(&[1, 2, 3][..]), "completed");
    assert_eq!(
        end_of_change(&added, &[1, 2, 3], 1, &set(&[1, 3])),
        None,
        "1 and 2 must both agree"
    );

    let removed = [vec![1, 2, 3], vec![2, 3]];
    assert_eq!(end_of_change(&removed, &[2, 3], 1, &all), Some(&[1, 2, 3][..]), "1 leads");
    assert_eq!(end_of_change(&removed, &[2, 3], 2, &all), Some(&[2, 3][..]));
    assert_eq!(end_of_change(&[], &[1], 1, &all), None);
}

fn walk(
    real: &BTreeSet<NodeId>,
    wanted: &[NodeId],
    up: &BTreeSet<NodeId>,
) -> Result<BTreeSet<NodeId>, TestCaseError> {
    let mut now: Vec<NodeId> = real.iter().copied().collect();
    for round in 0..40 {
        // Like the agent, an unwanted leader hands over to a wanted voter that answers, if there is one.
        let led = |n: &&NodeId| up.contains(n);
        let heir = wanted.iter().filter(|n| now.contains(n)).find(led);
        let Some(leader) = heir.or_else(|| now.iter().find(led)).copied() else { break };
        let Some(step) = step(&now, wanted, leader, up, round) else { break };
        let before = now.clone();
        match step {
            Step::Add(node) => {
                prop_assert!(up.contains(&node) && !now.contains(&node));
                now.push(node);
            }
            Step::AddAbsent(node) => {
                prop_assert!(now.len().is_multiple_of(2) && !now.contains(&node));
                now.push(node);
            }
            Step::Remove(node) => {
                prop_assert!(node != leader && !wanted.contains(&node));
                now.retain(|n| *n != node);
            }
        }
        prop_assert_eq!(now.len().abs_diff(before.len()), 1, "one voter at a time");
        prop_assert!(has_majority(&now, up), "{:?} → {:?} with {:?} up", before, now, up);
    }
    Ok(now.into_iter().collect())
}

proptest! {
    /// Each step keeps an existing majority. If all wanted voters answer, the steps reach them.
    #[test]
    fn steps_keep_the_majority(
        real in proptest::collection::btree_set(1_u64..9, 1..6),
        wanted in proptest::collection::btree_set(1_u64..9, 1..6),
        up in proptest::collection::btree_set(1_u64..9, 1..9),
    ) {
        let start: Vec<NodeId> = real.iter().copied().collect();
        prop_assume!(has_majority(&start, &up));
        let wanted: Vec<NodeId> = wanted.into_iter().collect();
        let end = walk(&real, &wanted, &up)?;
        if wanted.iter().all(|node| up.contains(node)) {
            prop_assert_eq!(end, wanted.into_iter().collect::<BTreeSet<_>>());
        }
    }

    /// While nodes join, leave and fall silent, all placements have as many voters as possible, of which as many as
    /// possible are present, and no partition with mail is lost.
    #[test]
    fn placements_follow_membership(
        away in proptest::collection::btree_set(1_u64..8, 0..4),
        leaving in proptest::collection::btree_set(1_u64..8, 0..4),
        five in any::<bool>(),
    ) {
        let mut state = cluster(7);
        state.partitions = misplaced(&state).into_iter().collect();
        state.settings.voters = if five { 5 } else { 0 };
        state.away = away.iter().map(|n| (*n, pb::Away { node: *n, since_ms: 1 })).collect();
        for node in &leaving {
            state.removals.insert(*node, pb::Removal { node: *node, ..pb::Removal::default() });
        }
        let present = state.present();
        prop_assume!(!present.is_empty());
        let placed = misplaced(&state);
        state.partitions.extend(placed);
        prop_assert_eq!(state.partitions.len(), 7);
        for (id, voters) in &state.partitions {
            let answering = voters.iter().filter(|node| present.contains(node)).count();
            prop_assert_eq!(answering, state.voters().min(present.len()));
            prop_assert_eq!(voters.len(), state.voters().min(7 - leaving.len()));
            prop_assert!(voters.iter().all(|node| !leaving.contains(node)));
            let home = NodeId::from(*id);
            prop_assert!(!present.contains(&home) || voters[0] == home);
        }
        prop_assert!(misplaced(&state).is_empty());
    }
}
