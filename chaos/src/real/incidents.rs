//! Faults that consist of several steps, and trials of what the cluster claims. Each runs to its end
//! before the injector does anything else.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use ppsw_smtp_kit::patient;
use rustix::process::Signal;
use serde_json::Value;

use super::{HarnessError, cluster::Cluster, nemesis::FaultReport, sink::Shared};
use crate::checker::Findings;

/// The time in which mail must flow again. It allows for elections, and for clients that wait.
const FLOW_MAX: Duration = Duration::from_secs(30);
/// The time in which a silent node must count as away.
const AWAY_MAX: Duration = Duration::from_secs(60);
/// How long a trial waits for a cluster that is recovering.
const CLAIM_MAX: Duration = Duration::from_secs(10);
/// Time with load between two steps.
const STEP: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(250);
/// A node that is killed for this long stays down until the incident starts it.
pub(super) const UNTIL_STARTED: Duration = Duration::from_secs(3600);
/// Exit code of a `ppswd` whose data must not be used.
const COPY_REFUSED: i32 = 65;

/// A statement in one node's status that a node is safe to stop.
struct Claim {
    /// The node that may be stopped.
    node: u16,
    /// The node that says so.
    claimant: u16,
    /// The ids of the groups in which `node` votes, all of which must go on without it.
    groups: Vec<Value>,
}

/// Stages incidents in one round, and records what goes wrong in `outcome`.
pub(super) struct Incidents<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) shared: &'a Shared,
    pub(super) round: u64,
    pub(super) outcome: &'a mut FaultReport,
}

impl Incidents<'_> {
    /// Kills a node that some node calls safe to stop, if there is one. A node that is not `faulty`
    /// is preferred, because that is the bolder claim. Without faults, this waits for the first
    /// claim. `turn` chooses among equal ones.
    pub(super) fn trial(&mut self, faulty: &[u16], turn: usize) {
        let mut claims = Vec::new();
        let patience = if faulty.is_empty() { CLAIM_MAX } else { Duration::ZERO };
        until(patience, || {
            claims = self.claims();
            !claims.is_empty()
        });
        if claims.iter().any(|claim| !faulty.contains(&claim.node)) {
            claims.retain(|claim| !faulty.contains(&claim.node));
        }
        if claims.is_empty() {
            self.outcome.notes.push("no node was called safe to stop".to_owned());
            return;
        }

        let Claim { node, claimant, groups } = &claims[turn % claims.len()];
        self.cluster.kill(*node, UNTIL_STARTED);
        self.outcome.has_tried_a_claim = true;
        self.outcome.notes.push(format!("{node} stopped on the word of {claimant}"));
        self.expect_flow(groups, &format!("node {claimant} called node {node} safe to stop"));
        self.cluster.kill(*node, Duration::ZERO);
    }

    /// Keeps `first` down until it counts as away, then kills `second` and brings `first` back.
    /// Mail must flow, because only one node is down.
    pub(super) fn away(&mut self, first: u16, second: u16) -> Result<(), HarnessError> {
        self.outcome.spoilt = true;
        let status = self.cluster.ctl(&["status"])?;
        self.cluster.ctl(&["placement", "set", "--replace-after", "5s"])?;
        self.cluster.kill(first, UNTIL_STARTED);
        if !until(AWAY_MAX, || self.views().any(|(_, status)| shows_node_away(&status))) {
            self.outcome.violations.push(format!("node {first} does not count as away"));
        }

        // Leave time for the voters to change.
        sleep(2 * STEP);
        self.cluster.kill(second, UNTIL_STARTED);
        self.cluster.start(first)?;
        let all: Vec<Value> = groups(&status).map(|group| group["id"].clone()).collect();
        self.expect_flow(&all, &format!("only node {second} is down"));
        self.cluster.start(second)
    }

    /// Restarts three nodes from snapshots of different ages. The second node stops at its
    /// snapshot, so that the newest one stores all later mail, and none may be lost.
    pub(super) fn revert(&mut self, newest: u16) -> Result<(), HarnessError> {
        self.outcome.spoilt = true;
        self.shared.with(self.round, |history| history.allow_repeats());
        let oldest = newest % 3 + 1;
        let second = oldest % 3 + 1;
        self.frozen(oldest, |cluster| cluster.node(oldest).disk.copy_log())?;
        sleep(STEP / 3);
        self.cluster.kill(second, UNTIL_STARTED);
        sleep(2 * STEP);
        self.cluster.kill_all(UNTIL_STARTED);
        self.cluster.node(oldest).disk.restore_log()?;
        // Otherwise the older nodes would stop as old copies, and wait for an operator.
        for node in 1..=3 {
            self.cluster.node(node).disk.forget_peers()?;
        }
        self.cluster.start(oldest)?;
        self.cluster.start(second)?;
        self.expect_flow(&[], "two nodes have started from snapshots");
        sleep(STEP);
        self.cluster.start(newest)
    }

    /// Starts a clone of a running node's machine, which must refuse to run.
    pub(super) fn start_clone(&mut self, node: u16) -> Result<(), HarnessError> {
        let config = self.frozen(node, |cluster| cluster.copy_machine(node))?;
        // At a second start, an old copy would try to rejoin.
        for _ in 0..2 {
            let mut clone = self.cluster.start_copy(node, &config)?;
            until(FLOW_MAX, || clone.ended().is_some());
            let code = clone.ended().and_then(|status| status.code());
            if code != Some(COPY_REFUSED) {
                self.outcome.spoilt = true;
                self.outcome
                    .violations
                    .push(format!("the clone of node {node} ended with {code:?}"));
            }
        }
        Ok(())
    }

    /// Collects the claims of all nodes that answer.
    fn claims(&self) -> Vec<Claim> {
        let mut claims = Vec::new();
        for (claimant, status) in self.views() {
            let nodes = status["nodes"].as_array().into_iter().flatten();
            for node in nodes.filter(|node| node["may_stop"] == true && node["state"] == "up") {
                if let Some(machine) = self.cluster.machine_of(node) {
                    let groups = voted_in(&status, &node["id"]);
                    claims.push(Claim { node: machine, claimant, groups });
                }
            }
        }
        claims
    }

    /// Does something while a node stands still, as it does for a snapshot.
    fn frozen<T>(&mut self, node: u16, work: impl FnOnce(&mut Cluster) -> T) -> T {
        self.cluster.node(node).signal(Signal::STOP);
        // The signal does not take effect at once.
        sleep(POLL);
        let done = work(self.cluster);
        self.cluster.node(node).signal(Signal::CONT);
        done
    }

    /// Expects these groups to get leaders, and mail to be accepted and delivered after that.
    fn expect_flow(&mut self, ids: &[Value], claim: &str) {
        // A leader that has lost its majority still counts as one for a moment.
        sleep(STEP);
        let has_leaders = until(FLOW_MAX, || self.views().any(|(_, status)| are_led(&status, ids)));
        if !has_leaders || !self.wait_for_progress() {
            self.outcome.violations.push(format!("false claim: {claim}, but mail does not flow"));
        }
    }

    /// Waits until more mail has been both accepted and delivered. Returns false on a timeout.
    fn wait_for_progress(&self) -> bool {
        let before = self.findings();
        until(FLOW_MAX, || {
            self.findings().acknowledged > before.acknowledged
                && self.findings().delivered > before.delivered
        })
    }

    fn findings(&self) -> Findings {
        self.shared.with(self.round, |history| history.check())
    }

    /// Yields each node that answers, with its view of the cluster's status.
    fn views(&self) -> impl Iterator<Item = (u16, Value)> + '_ {
        (1..=self.cluster.size()).filter_map(|node| Some((node, self.cluster.status_at(node)?)))
    }
}

fn shows_node_away(status: &Value) -> bool {
    let Some(nodes) = status["nodes"].as_array() else { return false };
    nodes.iter().any(|node| !node["away_since"].is_null())
}

/// Whether each of the groups with these ids has a leader.
fn are_led(status: &Value, ids: &[Value]) -> bool {
    groups(status).all(|group| !ids.contains(&group["id"]) || group["unknown"] == false)
}

/// Yields the status of each Raft group: the partitions, and then the control group.
fn groups(status: &Value) -> impl Iterator<Item = &Value> {
    status["partitions"].as_array().into_iter().flatten().chain([&status["control"]])
}

/// The groups in which a node votes.
fn voted_in(status: &Value, node: &Value) -> Vec<Value> {
    groups(status)
        .filter(|group| group["voters"].as_array().is_some_and(|voters| voters.contains(node)))
        .map(|group| group["id"].clone())
        .collect()
}

/// Waits for a condition, and returns whether it became true in time.
pub(super) fn until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + patient(limit);
    while !condition() {
        if Instant::now() > end {
            return false;
        }
        sleep(POLL);
    }
    true
}
