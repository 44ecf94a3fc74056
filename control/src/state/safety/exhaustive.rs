//! Tries all short sequences of events on small clusters, with the real state, placement and
//! checks. Only Raft is a model: a group works while a majority of its voters runs.
//!
//! [`explore`] is a breadth-first search over [`World`]s. In each one, [`World::check`] compares
//! the losses that the cluster claims to survive with what happens in the model. A cluster is
//! written with one letter per node, which is its site. `-` is no site, and a capital is a witness.
//!
//! For example, `aabW` has two nodes in site a, one in site b, and a witness in a third site. A
//! failure is reported with a history such as `aabW, Stop(2), StayAway(2)..`, where each dot is one
//! round of reconciliation. Set `PPSW_MORE_EVENTS=1` to search one event deeper.

use std::collections::{BTreeMap, HashSet};

use ppsw_proto::control::command::Change;
use ppsw_spool::group::Reply;

use super::*;
use crate::state::{
    encode_command,
    layout::tests::members,
    overview::{self, Probes},
    placement::{self, Step},
    tests::cluster,
};

/// A cluster settles in fewer rounds than this.
const ROUNDS_MAX: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Event {
    Stop(NodeId),
    /// A node has been down for `replace_after`.
    StayAway(NodeId),
    Return(NodeId),
    /// A node joins, in the site of this one.
    Join(NodeId),
    Drain(NodeId),
    /// An operator removes a node, with `--force` if it is down.
    Remove(NodeId),
}

/// One state of the simulated cluster.
#[derive(Clone)]
struct World {
    state: State,
    up: BTreeSet<NodeId>,
    /// The voters that each group really has.
    voters: BTreeMap<u32, Vec<NodeId>>,
    /// The events so far, with a dot for each round of reconciliation. Failed assertions show it.
    history: String,
}

impl World {
    /// Creates a cluster whose groups have their wanted voters. For `sites`, see [`members`].
    fn new(sites: &str, voters: u32) -> Self {
        let mut state = cluster(sites.len() as u64);
        state.settings.voters = voters;
        for (member, placed) in state.members.values_mut().zip(members(sites)) {
            (member.site, member.witness, member.signs) = (placed.site, placed.witness, true);
        }
        state.partitions = placement::misplaced(&state).into_iter().collect();
        let mut voters = state.partitions.clone();
        voters.insert(CONTROL_GROUP, state.layout().control_voters());
        Self { up: state.present(), state, voters, history: sites.to_owned() }
    }

    fn has_majority(&self, group: u32, up: &BTreeSet<NodeId>) -> bool {
        let voters = &self.voters[&group];
        voters.iter().filter(|node| up.contains(node)).count() > voters.len() / 2
    }

    /// Whether a group stores and delivers mail while only the nodes in `up` run.
    fn works(&self, group: u32, up: &BTreeSet<NodeId>) -> bool {
        let can_lead = |node: &NodeId| up.contains(node) && !self.state.is_witness(*node);
        self.has_majority(group, up) && self.voters[&group].iter().any(can_lead)
    }

    fn all_groups_work(&self, up: &BTreeSet<NodeId>) -> bool {
        self.voters.keys().all(|id| self.works(*id, up))
    }

    /// Returns the nodes that still run after a loss.
    fn up_without(&self, is_lost: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        self.up.iter().copied().filter(|node| !is_lost(*node)).collect()
    }

    fn wanted(&self, group: u32) -> Vec<NodeId> {
        match group {
            CONTROL_GROUP => self.state.layout().control_voters(),
            partition => self.state.partitions[&partition].clone(),
        }
    }

    /// Elects a running voter if the group has a majority. Witnesses and unwanted voters come last.
    fn leader(&self, group: u32) -> Option<NodeId> {
        if !self.has_majority(group, &self.up) {
            return None;
        }

        let wanted = self.wanted(group);
        let running = self.voters[&group].iter().copied().filter(|node| self.up.contains(node));
        running.min_by_key(|node| (self.state.is_witness(*node), !wanted.contains(node)))
    }

    /// Makes up the reports that the running nodes would send. The model has no logs or delays, so
    /// all replicas are equally up to date, and each leader has just heard from its majority.
    fn reports(&self) -> Reports {
        let mut reports: Reports = self.up.iter().map(|node| (*node, <_>::default())).collect();
        for (id, voters) in &self.voters {
            let leader = self.leader(*id);
            for (node, report) in reports.iter_mut().filter(|(node, _)| voters.contains(node)) {
                report.groups.push(pb::GroupReport {
                    id: *id,
                    leads: leader == Some(*node),
                    quorum_age_ms: Some(0),
                    voters: voters.clone(),
                    last_term: Some(1),
                    ..pb::GroupReport::default()
                });
            }
        }
        reports
    }

    fn status(&self) -> pb::StatusReply {
        overview::status(&self.state, &self.reports(), &Probes::new())
    }

    /// Submits a command. `None` if the control group cannot commit it, or refuses it.
    fn command(&mut self, change: Change) -> Option<()> {
        if !self.has_majority(CONTROL_GROUP, &self.up) {
            return None;
        }
        let reply = self.state.apply(&encode_command(change));
        if matches!(reply, Reply::Refused(_)) { None } else { Some(()) }
    }

    fn set_away(&mut self, node: NodeId, away: bool) -> Option<()> {
        self.command(Change::SetAway(pb::SetAway { node, away, at_ms: 1 }))
    }

    /// Returns the world after an event. `None` if the event is impossible or refused.
    fn after(&self, event: Event, status: &pb::StatusReply) -> Option<Self> {
        let mut next = self.clone();
        match event {
            Event::Stop(node) => next.up.remove(&node).then_some(())?,
            Event::Return(node) => next.up.insert(node).then_some(())?,
            Event::StayAway(node) if self.up.contains(&node) => return None,
            Event::StayAway(node) => next.set_away(node, true)?,
            Event::Join(beside) => next.join(beside)?,
            Event::Drain(node) => {
                drain_is_safe(node, status).ok()?;
                let force = joins_drained_site(node, &self.state);
                next.command(Change::StartDrain(pb::StartDrain {
                    node,
                    force,
                    ..Default::default()
                }))?;
            }
            Event::Remove(node) => next.remove(node, status)?,
        }
        next.history += &format!(", {event:?}");
        Some(next)
    }

    fn join(&mut self, beside: NodeId) -> Option<()> {
        if !self.has_majority(CONTROL_GROUP, &self.up) {
            return None;
        }
        let site = self.state.members[&beside].site.clone();
        let member = pb::Member { site, started: true, signs: true, ..pb::Member::default() };
        self.up.insert(self.state.new_member(member).ok()?);
        Some(())
    }

    /// Starts to remove a node, as an operator would. `None` if that is refused.
    fn remove(&mut self, node: NodeId, status: &pb::StatusReply) -> Option<()> {
        let forced = !self.up.contains(&node);
        let is_last = self.state.staying().all(|it| it == node || self.state.is_witness(it));
        let verdict = removal_is_safe(node, forced, &self.state, status);
        // An operator must always be able to get rid of a dead node, provided that the control
        // group works and that another node remains to handle mail.
        if forced && !is_last && self.has_majority(CONTROL_GROUP, &self.up) {
            assert_eq!(verdict, Ok(()), "{}: a dead node cannot be removed", self.history);
        }

        verdict.ok()?;
        self.command(Change::StartRemoval(pb::StartRemoval {
            node,
            forced,
            ..Default::default()
        }))?;
        if !forced {
            return Some(());
        }

        // A forced removal rebuilds each partition that has lost its majority from one replica.
        for rebuilt in rebuilds(&self.state, &self.reports(), |lost| lost == node) {
            self.voters.insert(rebuilt.partition, vec![rebuilt.node]);
            rebuilt.silent.into_iter().try_for_each(|silent| self.set_away(silent, true))?;
        }
        for (id, _) in self.voters.iter().filter(|(_, voters)| voters.contains(&node)) {
            assert!(self.has_majority(*id, &self.up), "{}: {id} is not rebuilt", self.history);
        }
        Some(())
    }

    /// Lets the health monitor and each leader take one step.
    fn reconcile(&mut self) {
        let returned = self.state.away.keys().copied().filter(|node| self.up.contains(node));
        for node in returned.collect::<Vec<_>>() {
            self.set_away(node, false);
        }
        for (partition, voters) in placement::misplaced(&self.state) {
            if self.command(Change::Place(pb::Place { partition, voters })).is_some() {
                // As in a real cluster, a new partition begins with its home node as the only
                // voter.
                self.voters.entry(partition).or_insert_with(|| vec![partition.into()]);
            }
        }
        for id in self.voters.keys().copied().collect::<Vec<_>>() {
            self.change_voters(id);
        }
        if self.state.removals.is_empty() {
            return;
        }
        for node in overview::removable_nodes(&self.state, &self.reports()) {
            if self
                .command(Change::FinishRemoval(pb::FinishRemoval {
                    node,
                    at_ms: 1,
                    ca_key_erased: false,
                }))
                .is_some()
            {
                self.up.remove(&node);
            }
        }
    }

    /// Takes the next placement step in a group, and asserts that it is safe.
    fn change_voters(&mut self, id: u32) {
        let Some(leader) = self.leader(id) else { return };
        let mut voters = self.voters[&id].clone();
        match placement::next_step(&self.state, &voters, &self.wanted(id), leader, &self.up, 0) {
            None => return,
            Some(Step::Add(node) | Step::AddAbsent(node)) => voters.push(node),
            Some(Step::Remove(node)) => {
                voters.retain(|voter| *voter != node);
                assert!(
                    self.state.is_leaving(node) || voters.len() >= self.fewest_voters(id),
                    "{}: node {node} loses its vote in group {id}, and no other node has taken it",
                    self.history
                );
            }
        }
        voters.sort_unstable();
        self.voters.insert(id, voters);
        assert!(self.has_majority(id, &self.up), "{}: a step has stopped {id}", self.history);
    }

    /// The size below which a group shrinks only if an operator removes a voter.
    fn fewest_voters(&self, id: u32) -> usize {
        let wanted = match id {
            // With sites, the layout may choose fewer than five voters to survive the loss of a
            // site.
            CONTROL_GROUP if self.state.layout().has_sites() => 3,
            CONTROL_GROUP => 5,
            _ => self.state.voters(),
        };
        wanted.min(self.state.staying().count())
    }

    /// Puts each claim of the cluster to the test.
    fn check(&self, status: &pb::StatusReply) {
        let history = &self.history;
        let survival = Survival::of(status);

        // Any `survival.nodes` nodes may be lost. `lost` is a bit set, with node 1 in bit 0.
        for lost in (1_u32..1 << 8).filter(|lost| lost.count_ones() as usize <= survival.nodes) {
            let claim_holds =
                self.all_groups_work(&self.up_without(|node| lost >> (node - 1) & 1 == 1));
            assert!(claim_holds, "{history}: it is false that the cluster {survival}");
        }

        // A site may be lost if no group is said to stop without it.
        for loss in survival.sites.iter().filter(|loss| loss.stops.is_empty()) {
            let up = self.up_without(|node| self.state.members[&node].site == loss.site);
            let claim_holds = self.all_groups_work(&up);
            assert!(claim_holds, "{history}: it is false that the cluster {survival}");
        }

        // A node that is safe to drain may stop, together with those that are already drained.
        for node in self.up.iter().filter(|node| drain_is_safe(**node, status).is_ok()) {
            let up = self.up_without(|other| other == *node || self.state.drained(other));
            let mut its_groups = self.voters.iter().filter(|(_, voters)| voters.contains(node));
            let claim_holds = its_groups.all(|(id, _)| self.works(*id, &up));
            assert!(claim_holds, "{history}: node {node} is called safe to stop, and is not");
        }

        // A cluster of its three original nodes works with any two of them. Numbers are never
        // reused, so `next_node == 4` shows that no fourth node has ever joined.
        let has_three = self.state.next_node == 4 && self.state.staying().count() == 3;
        if has_three && self.up.len() >= 2 {
            assert!(self.all_groups_work(&self.up), "{history}: two of three nodes do not work");
        }
    }

    /// Lists the events to try next. Joins are limited to one per site, and to six nodes in all.
    fn events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        let mut sites = HashSet::new();
        for (node, member) in &self.state.members {
            events.extend([Event::Stop, Event::StayAway, Event::Return].map(|event| event(*node)));
            if !self.state.drained(*node) {
                events.push(Event::Drain(*node));
            }
            if !self.state.is_leaving(*node) {
                events.push(Event::Remove(*node));
            }
            if self.state.next_node <= 6 && sites.insert(&member.site) {
                events.push(Event::Join(*node));
            }
        }
        events
    }

    /// Encodes everything that decides what can happen next, to recognise worlds already visited.
    fn key(&self) -> Vec<u8> {
        let State { members, partitions, away, drains, removals, next_node, .. } = &self.state;
        let mut key = vec![*next_node as u8];
        for (node, member) in members {
            let flags =
                [self.up.contains(node), away.contains_key(node), drains.contains_key(node)];
            key.extend([*node as u8, member.site.bytes().next().unwrap_or(0)]);
            key.extend(flags.map(u8::from));
            key.push(removals.get(node).map_or(0, |removal| 1 + u8::from(removal.forced)));
        }
        // `u8::MAX` ends each list, so that [1, 2], [3] and [1], [2, 3] get different keys.
        for voters in partitions.values().chain(self.voters.values()) {
            key.extend(voters.iter().map(|node| *node as u8).chain([u8::MAX]));
        }
        key
    }
}

/// Reconciles until a known world comes up, and queues each new one on the way.
fn queue_until_settled(
    mut world: World,
    seen: &mut HashSet<Vec<u8>>,
    next_worlds: &mut Vec<World>,
) {
    let mut rounds = 0;
    while seen.insert(world.key()) {
        next_worlds.push(world.clone());
        world.reconcile();
        world.history.push('.');
        rounds += 1;
        assert!(rounds < ROUNDS_MAX, "{}: the cluster does not settle", world.history);
    }
}

/// Checks every state that `depth` events can lead to. The next event may come after any round of
/// the reconciliation.
fn explore(start: World, depth: usize) {
    let extra_events =
        std::env::var("PPSW_MORE_EVENTS").map_or(0, |extra_events| extra_events.parse().unwrap());
    let name = start.history.clone();
    let mut seen = HashSet::from([start.key()]);
    let mut worlds = vec![start];
    for events_left in (0..=depth + extra_events).rev() {
        let mut next_worlds = Vec::new();
        for world in worlds {
            let status = world.status();
            world.check(&status);
            let events = if events_left == 0 { Vec::new() } else { world.events() };
            for world in events.into_iter().filter_map(|event| world.after(event, &status)) {
                queue_until_settled(world, &mut seen, &mut next_worlds);
            }
        }
        worlds = next_worlds;
    }
    println!("{name}: {} states after up to {} events", seen.len(), depth + extra_events);
}

#[test]
#[ignore = "slow"]
fn three_nodes() {
    for (sites, depth) in [("---", 4), ("abW", 3), ("aab", 3)] {
        explore(World::new(sites, 3), depth);
    }
}

#[test]
#[ignore = "slow"]
fn four_nodes() {
    for (sites, depth) in [("----", 3), ("aabb", 2), ("aabW", 2)] {
        explore(World::new(sites, 3), depth);
    }
}

#[test]
#[ignore = "slow"]
fn five_nodes() {
    for (sites, voters) in [("-----", 3), ("-----", 5), ("aabbc", 3), ("aabbW", 3)] {
        explore(World::new(sites, voters), 2);
    }
}

#[test]
fn cluster_that_an_earlier_release_has_shrunk_recovers() {
    let mut world = World::new("---", 3);
    world.up.remove(&3);
    world.set_away(3, true);
    for voters in world.voters.values_mut().chain(world.state.partitions.values_mut()) {
        voters.retain(|node| *node != 3);
    }
    world.reconcile();
    assert!(world.voters.values().all(|voters| voters.len() == 3), "{:?}", world.voters);
    explore(world, 3);
}
