//! Everything that clients, sinks and the fault injector saw in one simulation, and the checks that
//! need the whole picture.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use ppsw_base::{MessageId, NodeId, PartitionId};

use super::applications::Seen;
use crate::{
    checker::{Answer, BodyHash, Delivery, Fault, Findings, History, Item},
    traffic::cases::{Case, Plan},
};

/// The number of violated invariants that are kept. The first shows the bug, and the rest follow
/// from it.
const VIOLATIONS_MAX: usize = 20;

/// Shared by everything in a simulation. It stands for the outside world, and is not part of the
/// nodes.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    history: History,
    messages: u64,
    applications: Seen,
    /// The requests of applications that have been confirmed.
    confirmed: BTreeSet<u64>,
    /// Recipients whose outcome is in the log. No node may deliver to them again.
    recorded: BTreeSet<(MessageId, u32)>,
    /// The leader of the highest term that was seen, by partition.
    leaders: BTreeMap<PartitionId, (u64, NodeId)>,
    elections: u64,
    forwarded: u64,
    violations: Vec<String>,
    trace: DefaultHasher,
    last_ack: Duration,
    pause: Duration,
    faults: BTreeMap<String, u32>,
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event to the trace. Two runs of a seed must have the same trace.
    pub(crate) fn trace(&self, at: Duration, event: &str) {
        tracing::debug!(?at, "{event}");
        let mut inner = self.lock();
        at.hash(&mut inner.trace);
        event.hash(&mut inner.trace);
    }

    /// Reports a violated invariant.
    pub(crate) fn violation(&self, at: Duration, what: &str) {
        tracing::error!(?at, "violation: {what}");
        let mut inner = self.lock();
        if inner.violations.len() < VIOLATIONS_MAX {
            inner.violations.push(format!("{what} (at {:.3} s)", at.as_secs_f64()));
        }
    }

    /// Returns a number for a new message.
    pub(crate) fn next_message(&self) -> u64 {
        let mut inner = self.lock();
        inner.messages += 1;
        inner.messages
    }

    pub(crate) fn offer(&self, item: Item, body: BodyHash) {
        self.lock().history.offer(item, body);
    }

    /// Notes what must come of a message with a case, and returns its items.
    pub(crate) fn offer_case(&self, plan: &Plan, message: u64, body: &[u8]) -> Vec<Item> {
        plan.offer(&mut self.lock().history, message, body)
    }

    pub(super) fn applications<T>(&self, does: impl FnOnce(&mut Seen) -> T) -> T {
        does(&mut self.lock().applications)
    }

    /// Counts the confirmation of a request, and returns whether it is the first.
    pub(super) fn confirm_request(&self, request: u64, was_known: bool) -> bool {
        let mut inner = self.lock();
        inner.history.count(if was_known { "repeated request" } else { "request with a key" });
        inner.confirmed.insert(request)
    }

    /// Counts an acknowledged message.
    pub(crate) fn count(&self, case: &Case) {
        self.lock().history.count(case.name);
    }

    /// Notes that somebody is about to decide about a held message.
    pub(crate) fn decide(&self, at: Duration, message: u64) {
        self.lock().history.decide(message, at);
    }

    /// Notes the queued message from which an item is delivered.
    pub(crate) fn carried(&self, item: Item, id: MessageId) {
        self.lock().history.carried(item, id.to_string());
    }

    pub(crate) fn answer(&self, at: Duration, item: Item, answer: Answer) {
        self.trace(at, &format!("{item} {answer:?}"));
        let mut inner = self.lock();
        inner.history.answer(item, answer);
        if answer == Answer::Acknowledged {
            inner.pause = inner.pause.max(at.saturating_sub(inner.last_ack));
            inner.last_ack = at;
        }
    }

    pub(crate) fn bounced(&self, at: Duration, item: Item) {
        self.trace(at, &format!("{item} bounced"));
        self.lock().history.bounce(item);
    }

    pub(crate) fn delivered(&self, at: Duration, item: Item, delivery: Delivery) {
        self.trace(at, &format!("{item} delivered, answered: {}", delivery.answered.is_some()));
        self.lock().history.deliver(item, delivery);
    }

    pub(crate) fn stranger(&self, what: String) {
        self.lock().history.stranger(what);
    }

    /// Checks the final dot that a node is about to send. `claims`: the term in which it believes
    /// to lead.
    pub(crate) fn dot(
        &self,
        at: Duration,
        node: NodeId,
        partition: PartitionId,
        message: MessageId,
        recipients: &[u32],
        claims: Option<u64>,
    ) {
        let (leader, again) = {
            let inner = self.lock();
            let again =
                recipients.iter().find(|n| inner.recorded.contains(&(message, **n))).copied();
            (inner.leaders.get(&partition).copied(), again)
        };
        if let Some((term, leader)) = leader
            && leader != node
            && claims.is_none_or(|mine| mine < term)
        {
            self.violation(
                at,
                &format!(
                    "fencing: node {node} (term {claims:?}) sends the final dot of {message} while node {leader} \
                     leads partition {partition} in term {term}"
                ),
            );
        }
        if let Some(recipient) = again {
            self.violation(
                at,
                &format!("node {node} delivers recipient {recipient} of {message}, whose outcome was recorded"),
            );
        }
    }

    /// Checks a message that a leader shows as held. Those that are dropped have recipient 0.
    pub(crate) fn held(&self, at: Duration, node: NodeId, message: MessageId) {
        if self.lock().recorded.contains(&(message, 0)) {
            self.violation(at, &format!("node {node} holds {message}, whose outcome was recorded"));
        }
    }

    /// Notes that a node was told that an outcome is in the log.
    pub(crate) fn recorded(&self, at: Duration, message: MessageId, finished: &[u32]) {
        self.trace(at, &format!("{message} recorded {finished:?}"));
        let mut inner = self.lock();
        inner.recorded.extend(finished.iter().map(|number| (message, *number)));
    }

    pub(crate) fn forwarded(&self) {
        self.lock().forwarded += 1;
    }

    /// Notes that a node was seen leading.
    pub(crate) fn leads(&self, at: Duration, partition: PartitionId, term: u64, node: NodeId) {
        let known = {
            let mut inner = self.lock();
            let known = inner.leaders.get(&partition).copied();
            if known.is_none_or(|(newest, _)| newest < term) {
                inner.leaders.insert(partition, (term, node));
                inner.elections += 1;
            }
            known
        };
        if known.is_none_or(|(newest, _)| newest < term) {
            self.trace(at, &format!("node {node} leads partition {partition} in term {term}"));
        }
    }

    pub(crate) fn fault(&self, at: Duration, fault: Fault) {
        self.trace(at, &format!("fault: {}", fault.name));
        let mut inner = self.lock();
        let kind = fault.name.split(' ').next().unwrap_or_default().to_owned();
        *inner.faults.entry(kind).or_default() += 1;
        inner.history.fault(fault);
    }

    /// Notes how many messages are left. `None`: unknown, because a node is down.
    pub(crate) fn left(&self, left: Option<u64>) {
        self.lock().history.left(left);
    }

    /// The number of items that were acknowledged and not delivered yet.
    pub(crate) fn missing(&self) -> usize {
        self.lock().history.missing().count()
    }

    /// These items.
    pub(crate) fn waiting(&self) -> BTreeSet<Item> {
        self.lock().history.missing().collect()
    }

    /// The checker's verdict. Violated invariants come first, then broken promises.
    pub(crate) fn verdict(&self) -> Findings {
        let inner = self.lock();
        let mut verdict = inner.history.check();
        let mut violations = inner.violations.clone();
        violations.append(&mut verdict.violations);
        violations.extend(inner.applications.violations().into_iter().take(VIOLATIONS_MAX));
        verdict.violations = violations;
        verdict
    }

    /// Hash of all events.
    pub(crate) fn trace_hash(&self) -> u64 {
        self.lock().trace.finish()
    }

    /// The number of faults of each kind, for the table.
    pub(crate) fn faults(&self) -> String {
        let inner = self.lock();
        let named: Vec<String> =
            inner.faults.iter().map(|(name, count)| format!("{name}:{count}")).collect();
        named.join(" ")
    }

    pub(crate) fn pause(&self) -> Duration {
        self.lock().pause
    }

    /// The number of elections, and of outcomes that were recorded through another node.
    pub(crate) fn figures(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.elections, inner.forwarded)
    }
}
