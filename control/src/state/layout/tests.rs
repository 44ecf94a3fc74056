use proptest::prelude::*;

use super::*;

/// Makes a member for each letter, which is its site. `-` has none, and a capital is a witness.
pub(crate) fn members(sites: &str) -> Vec<pb::Member> {
    let member = |(id, letter): (NodeId, char)| pb::Member {
        id,
        started: true,
        site: letter.to_ascii_lowercase().to_string().replace('-', ""),
        witness: letter.is_ascii_uppercase(),
        ..pb::Member::default()
    };
    (1..).zip(sites.chars()).map(member).collect()
}

pub(crate) fn layout(members: &[pb::Member]) -> Layout<'_> {
    Layout::new(members.iter(), members.iter().map(|member| member.id).collect())
}

fn partitions(layout: &Layout<'_>) -> Vec<Vec<NodeId>> {
    let homes = layout.members.keys().filter(|node| !layout.is_witness(**node));
    homes.map(|home| layout.partition_voters(*home, 3)).collect()
}

#[test]
fn each_site_has_one_voter_of_a_partition() {
    let three = members("aabbc");
    let expected = [[1, 3, 5], [2, 4, 5], [3, 5, 1], [4, 5, 2], [5, 1, 3]];
    assert_eq!(partitions(&layout(&three)), expected);
    let witnessed = members("aabbW");
    assert_eq!(partitions(&layout(&witnessed)), [[1, 3, 5], [2, 4, 5], [3, 1, 5], [4, 2, 5]]);
    let moved = [[1, 4, 5], [2, 4, 5], [4, 1, 5], [4, 2, 5]];
    assert_eq!(partitions(&layout(&witnessed).without(3)), moved, "only the replicas of 3 move");
}

#[test]
fn with_two_sites_the_home_site_has_the_majority() {
    assert_eq!(partitions(&layout(&members("aabb"))), [[1, 3, 2], [2, 4, 1], [3, 1, 4], [4, 2, 3]]);
}

#[test]
fn witnesses_are_used_last_and_have_no_majority() {
    assert_eq!(layout(&members("aWbc")).partition_voters(1, 3), [1, 3, 4]);
    assert_eq!(layout(&members("aVWa")).partition_voters(1, 3), [1, 2, 4]);
}

#[test]
fn replicas_are_spread_evenly_within_a_site() {
    for sites in ["aaaabbbbcccc", "abcabcabcabc"] {
        let all = partitions(&layout(&members(sites))).concat();
        assert!((1..=12).all(|node| all.iter().filter(|n| **n == node).count() == 3), "{all:?}");
    }
}

#[test]
fn control_group_is_smaller_if_it_then_survives_more() {
    let cases: [(&str, &[NodeId]); 7] = [
        ("aabbc", &[1, 3, 5, 2, 4]),
        ("aaabbbW", &[1, 4, 7, 2, 5]),
        ("aaabc", &[1, 4, 5]),
        ("aabW", &[1, 3, 4]),
        ("aabb", &[1, 3, 2]),
        ("aaaa", &[1, 2, 3, 4]),
        ("ab", &[1, 2]),
    ];
    for (sites, voters) in cases {
        assert_eq!(layout(&members(sites)).control_voters(), voters, "{sites}");
    }
}

proptest! {
    /// Older nodes place the voters so, and must agree with newer ones.
    #[test]
    fn without_sites_voters_are_the_home_and_the_next_nodes(
        present in proptest::collection::btree_set(1_u64..10, 1..9),
        gone in 1_u64..10,
        home in 1_u64..12,
        count in 3_usize..6,
    ) {
        let mut all = members("---------");
        all.retain(|member| member.id != gone || present.contains(&gone));
        let layout = Layout::new(all.iter(), present.clone());
        let ring: Vec<NodeId> =
            present.range(home..).chain(present.range(..home)).copied().take(count).collect();
        prop_assert_eq!(layout.partition_voters(home, count), ring);
        let oldest: Vec<NodeId> = present.into_iter().take(5).collect();
        prop_assert_eq!(layout.control_voters(), oldest);
    }

    #[test]
    fn three_sites_survive_the_loss_of_any_one(
        letters in proptest::collection::vec(0_usize..4, 0..8),
        third in proptest::sample::select(vec!['c', 'W']),
    ) {
        let more = letters.into_iter().map(|at| ['a', 'b', 'a', third][at]);
        let all = members(&more.chain(['a', third, 'b']).collect::<String>());
        let layout = layout(&all);
        for voters in partitions(&layout).into_iter().chain([layout.control_voters()]) {
            for (site, _) in layout.sites() {
                let up = all.iter().filter(|member| member.site != site).map(|member| member.id);
                let works = layout.works(&voters, &up.collect());
                prop_assert!(works, "{:?} without {}", voters, site);
            }
        }
    }
}
