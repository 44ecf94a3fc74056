use super::*;
use crate::state::layout::tests::{layout, members};

/// Returns the status of a cluster whose groups have their wanted voters.
fn status(sites: &str, voters: usize, down: &[NodeId]) -> pb::StatusReply {
    let members = members(sites);
    let layout = layout(&members);
    let group = |id: NodeId, voters| pb::GroupStatus {
        id: u32::try_from(id).unwrap(),
        leader: 1,
        voters,
        ..pb::GroupStatus::default()
    };
    let node = |member: &pb::Member| pb::NodeStatus {
        member: Some(member.clone()),
        report: (!down.contains(&member.id)).then(pb::NodeReport::default),
        ..pb::NodeStatus::default()
    };
    let homes = members.iter().filter(|member| !member.witness).map(|member| member.id);
    pb::StatusReply {
        nodes: members.iter().map(node).collect(),
        partitions: homes.map(|id| group(id, layout.partition_voters(id, voters))).collect(),
        control: Some(group(0, layout.control_voters())),
        ..pb::StatusReply::default()
    }
}

#[test]
fn line_says_which_loss_is_survived_and_why_not() {
    let cases: [(&str, usize, &[NodeId], &str); 10] = [
        ("---", 3, &[], "survives the loss of any one node"),
        ("-----", 5, &[], "survives the loss of any two nodes"),
        ("aabbc", 3, &[], "survives the loss of any one site"),
        ("aabbW", 3, &[], "survives the loss of any one site"),
        ("aabbc", 5, &[], "survives the loss of any one site or any two nodes"),
        (
            "aabb",
            3,
            &[],
            "survives the loss of any one node, but not site a: it has two of three voters of the control group and \
             partitions 1 and 2; not site b: it has two of three voters of partitions 3 and 4",
        ),
        (
            "--W",
            3,
            &[],
            "survives the loss of any one node or site w, but not the nodes without a site: they have two of three \
             voters of the control group and partitions 1 and 2",
        ),
        (
            "aabbW",
            3,
            &[1],
            "survives the loss of site a, but not site b: too few other voters of the control group and partitions 1 \
             and 3 are up; not site w: too few other voters of partitions 1 and 3 are up",
        ),
        (
            "-----",
            3,
            &[5],
            "does not survive the loss of a node: there is no spare voter in partitions 3, 4 and 5",
        ),
        (
            "aabbW",
            3,
            &[1, 3],
            "survives no further loss: too few voters of partitions 1 and 3 are up",
        ),
    ];
    for (sites, voters, down, line) in cases {
        assert_eq!(Survival::of(&status(sites, voters, down)).to_string(), line);
    }
}

#[test]
fn drained_nodes_and_changing_voters_count() {
    let mut status = status("abc", 3, &[]);
    status.nodes[0].drain = Some(pb::Drain::default());
    assert_eq!(Survival::of(&status).any_site(), Some(true));
    let text = Survival::without_drained(&status).to_string();
    assert!(text.starts_with("does not survive the loss of site b: too few"), "{text}");
    let set = |nodes: &[NodeId]| pb::VoterSet { nodes: nodes.to_vec() };
    status.partitions[1].joint = vec![set(&[2, 3]), set(&[1, 2, 3])];
    let stops: Vec<_> = Survival::of(&status).sites.into_iter().map(|loss| loss.stops).collect();
    assert_eq!(stops, [vec![], vec![2], vec![2]]);
}

#[test]
fn long_lists_of_partitions_are_cut() {
    let all: Vec<u32> = (1..=20).collect();
    assert_eq!(group_names(&all), "partitions 1, 2, 3, 4, 5, 6, 7 and 13 more");
}

/// Three nodes that have passed their probes, except for what `change` does to that of node 3.
fn probed(change: impl FnOnce(&mut pb::ProbeReply)) -> Survival {
    let mut status = status("---", 3, &[]);
    for node in &mut status.nodes {
        node.probe = Some(pb::ProbeReply { stores: true, ..pb::ProbeReply::default() });
    }
    change(status.nodes[2].probe.as_mut().unwrap());
    Survival::of(&status)
}

fn stoppable(survival: &Survival) -> Vec<NodeId> {
    (1..=3).filter(|node| survival.may_stop(*node).is_ok()).collect()
}

#[test]
fn voter_that_only_answers_does_not_count() {
    assert_eq!(stoppable(&probed(|_| {})), [1, 2, 3]);
    let hanging = probed(|probe| probe.stores = false);
    assert_eq!((hanging.nodes, stoppable(&hanging)), (0, vec![3]));
    let why = hanging.may_stop(1).unwrap_err().to_string();
    assert!(why.contains("because node 3 does not get entries onto its disk"), "{why}");

    let behind = probed(|probe| probe.behind = vec![2]);
    let why = behind.may_stop(1).unwrap_err().to_string();
    assert!(why.starts_with("partition 2 would") && why.contains("3 lacks entries"), "{why}");

    let cut = probed(|probe| probe.unreached = vec![1]);
    assert_eq!((cut.nodes, stoppable(&cut)), (0, vec![1, 3]), "only node 2 reaches both");
    assert_eq!(cut.defects(3), ["cannot reach node 1"]);

    let late = probed(|probe| *probe = pb::ProbeReply { is_missing: true, ..Default::default() });
    assert_eq!(stoppable(&late), [3]);
    assert_eq!(late.defects(3), ["has not answered its probe in time"]);

    let far = probed(|probe| {
        probe.unreached = vec![1, 2];
        probe.too_far.insert(2, 520);
    });
    assert_eq!((far.nodes, stoppable(&far)), (0, vec![3]));
    let slow = "has a round trip of 520 ms to node 2, which is too slow (at most 400 ms)";
    assert_eq!(far.defects(3), [slow, "cannot reach node 1"]);

    let mut low = status("---", 3, &[]);
    low.nodes[2].report.as_mut().unwrap().disk = Some(pb::DiskSpace { free_bytes: 1, low: true });
    assert_eq!(stoppable(&Survival::of(&low)), [3]);
}

#[test]
fn stop_is_refused_with_or_without_sites() {
    for sites in ["---", "abc"] {
        let why = Survival::of(&status(sites, 3, &[3])).may_stop(2).unwrap_err();
        assert!(why.to_string().contains("without node 2, because node 3 is down"), "{why}");
        let mut drained = status(sites, 3, &[]);
        drained.nodes[0].drain = Some(pb::Drain::default());
        assert_eq!(stoppable(&Survival::of(&drained)), [1]);
    }
    assert!(matches!(Survival::of(&status("--", 3, &[])).may_stop(1), Err(UnsafeStop::TooFew(_))));
}

#[test]
fn group_without_a_leader_promises_nothing() {
    let mut status = status("abc", 3, &[]);
    status.partitions[0].leader = 0;
    let survival = Survival::of(&status);
    assert_eq!((survival.nodes, survival.any_site()), (0, Some(false)));
    assert!(matches!(survival.may_stop(1), Err(UnsafeStop::Unsettled(_))));
}

#[test]
fn only_way_to_a_destination_is_not_safe_to_stop() {
    let mut status = status("---", 3, &[]);
    let report = |node, untried| {
        let (address, host) = ("192.0.2.1:25".to_owned(), "mx.example".to_owned());
        let detours = vec![pb::Detour { address, host, through: 1, untried }];
        Some(pb::NodeReport { node, detours, ..pb::NodeReport::default() })
    };
    status.nodes[2].report = report(3, vec![2]);
    assert_eq!(Survival::of(&status).may_stop(1), Ok(()), "node 2 may help");

    status.nodes[1].report = report(2, vec![3]);
    let survival = Survival::of(&status);
    let why = "mail for mx.example leaves only through node 1, and waits while it is away";
    assert_eq!(survival.may_stop(1), Err(UnsafeStop::OnlyWay(why.to_owned())));
    assert_eq!(survival.to_string(), format!("survives the loss of any one node; {why}"));
    assert_eq!(survival.may_stop(2), Ok(()));
    assert_eq!(
        survival.check_groups_survive_stop(1),
        Ok(()),
        "a stranger's server must not prevent a drain"
    );
}

#[test]
fn node_below_the_feature_level_is_named() {
    let mut status = status("---", 3, &[]);
    status.settings = Some(pb::Settings { feature_level: 7, ..pb::Settings::default() });
    for (node, feature_level) in status.nodes.iter_mut().zip([7, 8, 6]) {
        node.report = Some(pb::NodeReport { feature_level, ..pb::NodeReport::default() });
    }
    let survival = Survival::of(&status);
    let notes: Vec<_> = status.nodes.iter().map(|node| survival.notes(node)).collect();
    assert!(notes[0].is_empty() && notes[1].is_empty());
    assert!(notes[2][0].contains("feature level 6, but the cluster needs level 7"), "{notes:?}");
}
