//! Checks the promises of the relay against what happened. This is Jepsen's total-queue, for mail.
//!
//! A `250` after the final dot is an acknowledged enqueue, and a final dot that a sink answered
//! with `250` is a dequeue. Each recipient of each message is an item of its own. Times are
//! relative to the start of the history.
//!
//! The members of a list are recipients of a post, and so is everybody who must get a letter about
//! it. An item that is held has a [`Fate`], which says what the person who decides will do.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use sha2::{Digest as _, Sha256};

/// The longest time from a next hop's `250` to the commit of the outcome. A delivery that was
/// answered this shortly before a fault may be repeated.
const RECORDING: Duration = Duration::from_secs(2);
/// The longest time from the end of a fault until leaders and leases are stable. A delivery that is
/// answered in this time may be repeated.
const SETTLING: Duration = Duration::from_secs(2);
/// Number of violations of one kind that are described individually.
const DESCRIBED_MAX: usize = 10;

/// Hash of a body.
pub(crate) type BodyHash = [u8; 32];

/// Hashes the body of a message, without the header lines that a relay may add in front.
pub(crate) fn body_hash(body: &[u8]) -> BodyHash {
    Sha256::digest(body).into()
}

/// One recipient of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Item {
    pub(crate) message: u64,
    pub(crate) recipient: u16,
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.message, self.recipient)
    }
}

/// The result of one attempt of a client to send a message, as the client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The final dot was answered with `250`: the message must be delivered.
    Acknowledged,
    /// The final dot was sent, but the client saw no answer: the message may be delivered.
    Unknown,
    /// The final dot was refused. The message should not be delivered, but its commit may come
    /// after a `451`.
    Refused,
    /// The final dot was never sent: the message must not be delivered.
    NotOffered,
}

/// The expected fate of an acknowledged item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It arrives, or its sender gets a bounce.
    #[default]
    Delivered,
    /// The same, but not before somebody has decided about its message.
    Released,
    /// It waits until somebody decides about its message, and never arrives.
    Dropped,
    /// It never arrives, and its sender gets a bounce.
    Returned,
}

/// A final dot that a sink received.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) body: BodyHash,
    /// When the final dot arrived.
    pub(crate) dot: Duration,
    /// When the `250` was written. `None`: the connection was closed before, so the relay must try
    /// again.
    pub(crate) answered: Option<Duration>,
}

/// A fault with its duration, which is zero for a kill.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) name: String,
    pub(crate) begin: Duration,
    pub(crate) end: Duration,
    /// Whether attempts in flight may be repeated. This is false for planned actions: a drain or a
    /// rolling restart.
    pub(crate) excuses_duplicates: bool,
}

/// What was promised for one item, and what has happened to it.
#[derive(Clone, Debug, Default)]
struct Record {
    /// The expected body, or `None` if the relay writes the text itself.
    body: Option<BodyHash>,
    fate: Fate,
    /// When somebody first decided about the message.
    decided: Option<Duration>,
    /// The queue ids of the messages that carried the item.
    carriers: BTreeSet<String>,
    answers: Vec<Answer>,
    deliveries: Vec<Delivery>,
    /// The node that made each delivery, if it is known.
    deliverers: Vec<Option<u16>>,
    bounces: u32,
}

/// Everything that clients, sinks and the fault injector saw.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    records: BTreeMap<Item, Record>,
    /// Deliveries of messages that nobody sent.
    strange: Vec<String>,
    /// Faults with the nodes whose attempts they interrupt. An empty list means all nodes.
    faults: Vec<(Fault, Vec<u16>)>,
    /// Messages left in the queue at the end, after there was enough time to deliver them. `None`:
    /// no node could tell.
    left: Option<u64>,
    kinds: BTreeMap<String, u64>,
    /// Disks went back in time, so any message may arrive twice.
    allows_repeats: bool,
}

/// The number of items of each kind, and the violations.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Findings {
    pub(crate) acknowledged: u64,
    pub(crate) delivered: u64,
    pub(crate) lost: u64,
    pub(crate) unexpected: u64,
    pub(crate) duplicated: u64,
    /// Deliveries that were in flight at a fault. Each excuses one duplicate.
    pub(crate) in_flight: u64,
    /// Items for which the relay made more messages than clients sent. No fault excuses that.
    pub(crate) copied: u64,
    pub(crate) unknown: u64,
    /// Items that were delivered although every answer was a refusal after the final dot.
    pub(crate) late: u64,
    pub(crate) left: Option<u64>,
    /// Acknowledged messages other than ordinary mail, by kind.
    pub(crate) kinds: BTreeMap<String, u64>,
    /// One line for each violation.
    pub(crate) violations: Vec<String>,
}

impl History {
    /// A client begins to send an item. If it did so before, the body is the same.
    pub(crate) fn offer(&mut self, item: Item, body: BodyHash) {
        self.expect(item, Some(body), Fate::Delivered);
    }

    /// Like [`Self::offer`], for any fate. An item without a body is a letter of the relay.
    pub(crate) fn expect(&mut self, item: Item, body: Option<BodyHash>, fate: Fate) {
        let record = self.records.entry(item).or_default();
        record.body = body;
        record.fate = fate;
    }

    /// Counts an acknowledged message of a kind, so that a report shows what was tried.
    pub(crate) fn count(&mut self, kind: &str) {
        *self.kinds.entry(kind.to_owned()).or_default() += 1;
    }

    /// A moderator, an operator or a filter has seen a message, and is about to decide.
    pub(crate) fn decide(&mut self, message: u64, at: Duration) {
        let items = Item { message, recipient: 0 }..=Item { message, recipient: u16::MAX };
        for (_, record) in self.records.range_mut(items) {
            record.decided.get_or_insert(at);
        }
    }

    /// The message with this queue id carried an item. A delivery that is repeated has the same id;
    /// a second copy of a post has another.
    pub(crate) fn carried(&mut self, item: Item, id: String) {
        match self.records.get_mut(&item) {
            Some(record) => drop(record.carriers.insert(id)),
            None => self.stranger(format!("{id} carried {item}, which nobody sent")),
        }
    }

    /// Notes the result of a client's attempt to send an item.
    pub(crate) fn answer(&mut self, item: Item, answer: Answer) {
        self.records.entry(item).or_default().answers.push(answer);
    }

    /// A sink received an item.
    pub(crate) fn deliver(&mut self, item: Item, delivery: Delivery) {
        self.add(None, item, delivery);
    }

    /// A sink received an item from a known node.
    pub(crate) fn deliver_from(&mut self, node: u16, item: Item, delivery: Delivery) {
        self.add(Some(node), item, delivery);
    }

    fn add(&mut self, node: Option<u16>, item: Item, delivery: Delivery) {
        match self.records.get_mut(&item) {
            Some(record) => {
                record.deliveries.push(delivery);
                record.deliverers.push(node);
            }
            None => self.stranger(format!("{item}, which nobody sent")),
        }
    }

    /// A sink received something that is not an item.
    pub(crate) fn stranger(&mut self, what: String) {
        self.strange.push(what);
    }

    /// The sender received a bounce for an item.
    pub(crate) fn bounce(&mut self, item: Item) {
        match self.records.get_mut(&item) {
            Some(record) => record.bounces += 1,
            None => self.stranger(format!("a bounce of {item}, which nobody sent")),
        }
    }

    /// Notes a fault that interrupts attempts of all nodes.
    pub(crate) fn fault(&mut self, fault: Fault) {
        self.fault_at(fault, vec![]);
    }

    /// Notes a fault that interrupts attempts of these nodes only.
    pub(crate) fn fault_at(&mut self, fault: Fault, nodes: Vec<u16>) {
        self.faults.push((fault, nodes));
    }

    /// Notes that disks go back in time. Duplicates are acceptable then, but losses are not.
    pub(crate) fn allow_repeats(&mut self) {
        self.allows_repeats = true;
    }

    /// Notes how many messages are in the queue at the end.
    pub(crate) fn left(&mut self, messages: Option<u64>) {
        self.left = messages;
    }

    /// The acknowledged items that have not met their fate. A harness waits until there are none.
    pub(crate) fn missing(&self) -> impl Iterator<Item = Item> + '_ {
        self.records
            .iter()
            .filter(|(_, record)| record.acknowledged() && !record.arrived())
            .map(|(item, _)| *item)
    }

    /// The number of items that came back although they were meant to arrive.
    pub(crate) fn bounced(&self) -> usize {
        self.records.values().filter(|it| it.fate == Fate::Delivered && it.bounces > 0).count()
    }

    /// Compares the promises with the deliveries.
    pub(crate) fn check(&self) -> Findings {
        let mut findings =
            Findings { left: self.left, kinds: self.kinds.clone(), ..Findings::default() };
        let mut found = Violations::default();
        for (item, record) in &self.records {
            self.check_item(*item, record, &mut findings, &mut found);
        }
        for what in &self.strange {
            findings.unexpected += 1;
            found.add("unexpected", what.clone());
        }
        match self.left {
            Some(0) => {}
            Some(left) => found.add("queue", format!("{left} messages are left in it")),
            None => found.add("queue", "nobody could tell what is left in it".to_owned()),
        }
        if findings.duplicated > findings.in_flight && !self.allows_repeats {
            let surplus = findings.duplicated;
            let excused = findings.in_flight;
            let mut text = format!("{surplus}, but only {excused} were in flight at the faults:");
            for (fault, _) in &self.faults {
                text += &format!(" {} ({:.1?} to {:.1?})", fault.name, fault.begin, fault.end);
            }
            found.add("duplicated", text);
        }
        findings.violations = found.lines();
        findings
    }

    /// Counts one item, and checks that it was not lost, altered, invented or duplicated.
    fn check_item(
        &self,
        item: Item,
        record: &Record,
        findings: &mut Findings,
        found: &mut Violations,
    ) {
        let acknowledged = record.count(Answer::Acknowledged);
        let unknown = record.count(Answer::Unknown);
        let refused = record.count(Answer::Refused);
        let taken: Vec<(&Delivery, Option<u16>)> = record
            .deliveries
            .iter()
            .zip(record.deliverers.iter().copied())
            .filter(|(delivery, _)| delivery.answered.is_some())
            .collect();
        findings.acknowledged += u64::from(acknowledged > 0);
        findings.unknown += u64::from(acknowledged == 0 && unknown > 0);
        findings.delivered += u64::from(!taken.is_empty());
        findings.in_flight +=
            taken.iter().filter(|(delivery, node)| self.excuse(delivery, *node).is_some()).count()
                as u64;

        if record.acknowledged() && !record.arrived() {
            findings.lost += 1;
            found.add("lost", format!("{item} was answered 250 and {}", record.loss()));
        }
        for delivery in &record.deliveries {
            if let Some(why) = record.forbids(delivery) {
                findings.unexpected += 1;
                found.add("held", format!("{item} came at {:.3?}, {why}", delivery.dot));
            }
            if record.body.is_some_and(|body| body != delivery.body) {
                findings.unexpected += 1;
                found.add(
                    "unexpected",
                    format!("{item} came with another body at {:?}", delivery.dot),
                );
            }
        }
        if !record.deliveries.is_empty() && acknowledged + unknown == 0 {
            if refused > 0 {
                findings.late += 1;
            } else {
                findings.unexpected += 1;
                found.add("unexpected", format!("{item} came though its final dot was never sent"));
            }
        }

        // A client that saw no answer may send the message again, so each attempt allows one copy.
        let copies = (acknowledged + unknown + refused).max(1);
        if record.carriers.len() > copies && !self.allows_repeats {
            findings.copied += 1;
            let ids = &record.carriers;
            found
                .add("second copy", format!("{item} was sent {copies} times, and came as {ids:?}"));
        }
        let surplus = taken.len().saturating_sub(copies);
        findings.duplicated += surplus as u64;
        if !self.allows_repeats {
            self.check_repeats(item, &taken, copies, found);
        }
    }

    /// Reports the repeated deliveries of an item that neither a fault nor the number of `copies`
    /// that clients sent can explain. `taken` has each answered delivery, with its node.
    fn check_repeats(
        &self,
        item: Item,
        taken: &[(&Delivery, Option<u16>)],
        copies: usize,
        found: &mut Violations,
    ) {
        let Some(((last, last_node), earlier)) = taken.split_last() else { return };
        let surplus = taken.len().saturating_sub(copies);

        // Every delivery but the last needs an excuse.
        let mut inexcusable: Vec<_> =
            earlier.iter().filter(|(taken, node)| self.excuse(taken, *node).is_none()).collect();
        inexcusable.truncate(surplus.min(inexcusable.len().saturating_sub(copies - 1)));

        let again = last.dot;
        for (delivery, node) in inexcusable {
            let text = format!(
                "{item}: answered 250 by the sink at {:.3?} (node {}), not in flight at a fault, and came again at \
                 {again:.3?} (node {})",
                delivery.answered.unwrap_or_default(),
                node.unwrap_or_default(),
                last_node.unwrap_or_default(),
            );
            found.add("duplicated", text);
        }
    }

    /// The fault at which a delivery was in flight, if any.
    fn excuse(&self, delivery: &Delivery, node: Option<u16>) -> Option<&Fault> {
        let answered = delivery.answered?;
        let faults = self
            .faults
            .iter()
            .filter(|(_, nodes)| nodes.is_empty() || node.is_none_or(|node| nodes.contains(&node)));
        faults.map(|(fault, _)| fault).find(|fault| {
            fault.excuses_duplicates
                && delivery.dot <= fault.end + SETTLING
                && answered + RECORDING >= fault.begin
        })
    }
}

impl Record {
    fn count(&self, wanted: Answer) -> usize {
        self.answers.iter().filter(|answer| **answer == wanted).count()
    }

    fn acknowledged(&self) -> bool {
        self.answers.contains(&Answer::Acknowledged)
    }

    /// Whether the item has met its fate, which may be a bounce or a decision to drop it.
    fn arrived(&self) -> bool {
        match self.fate {
            Fate::Delivered | Fate::Released => {
                self.bounces > 0
                    || self.deliveries.iter().any(|delivery| delivery.answered.is_some())
            }
            Fate::Dropped => self.decided.is_some(),
            Fate::Returned => self.bounces > 0,
        }
    }

    /// Says how an item that has not arrived was lost.
    fn loss(&self) -> &'static str {
        if self.fate != Fate::Delivered && self.decided.is_none() {
            "came to nobody who could decide about it"
        } else if self.fate == Fate::Returned {
            "was returned without a bounce"
        } else if self.body.is_none() {
            "is a letter that never came"
        } else {
            "came neither to a sink nor back"
        }
    }

    /// The reason why a delivery must not have happened, if any.
    fn forbids(&self, delivery: &Delivery) -> Option<&'static str> {
        match self.fate {
            Fate::Delivered => None,
            Fate::Released if self.decided.is_some_and(|at| at <= delivery.dot) => None,
            Fate::Released => Some("before anybody had decided about it"),
            Fate::Dropped | Fate::Returned => Some("though nobody would ever release it"),
        }
    }
}

impl Findings {
    /// Adds the figures and violations of another round.
    pub(crate) fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.delivered += other.delivered;
        self.lost += other.lost;
        self.unexpected += other.unexpected;
        self.duplicated += other.duplicated;
        self.in_flight += other.in_flight;
        self.copied += other.copied;
        for (kind, count) in &other.kinds {
            *self.kinds.entry(kind.clone()).or_default() += count;
        }
        self.unknown += other.unknown;
        self.late += other.late;
        self.left = self.left.zip(other.left).map(|(a, b)| a + b);
        self.violations.extend(other.violations.iter().cloned());
    }
}

/// Violations by kind. The first ones of each kind are described.
#[derive(Default)]
struct Violations(BTreeMap<&'static str, Vec<String>>);

impl Violations {
    fn add(&mut self, kind: &'static str, what: String) {
        self.0.entry(kind).or_default().push(what);
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (kind, all) in &self.0 {
            lines.extend(all.iter().take(DESCRIBED_MAX).map(|what| format!("{kind}: {what}")));
            if all.len() > DESCRIBED_MAX {
                lines.push(format!("{kind}: and {} more", all.len() - DESCRIBED_MAX));
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Item = Item { message: 1, recipient: 0 };
    const BODY: &[u8] = b"text\r\n";

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn history(answers: &[Answer]) -> History {
        let mut history = History::default();
        history.offer(A, body_hash(BODY));
        answers.iter().for_each(|answer| history.answer(A, *answer));
        history.left(Some(0));
        history
    }

    fn taken(history: &mut History, at: u64) {
        let at = seconds(at);
        history.deliver(A, Delivery { body: body_hash(BODY), dot: at, answered: Some(at) });
    }

    fn kill(history: &mut History, at: u64) {
        history.fault(Fault {
            name: "kill".into(),
            begin: seconds(at),
            end: seconds(at),
            excuses_duplicates: true,
        });
    }

    fn kinds(history: &History) -> Vec<String> {
        let kind = |line: &String| line.split(':').next().unwrap().to_owned();
        let mut kinds: Vec<_> = history.check().violations.iter().map(kind).collect();
        kinds.dedup();
        kinds
    }

    #[test]
    fn acknowledged_item_that_arrives_once_passes() {
        let mut history = history(&[Answer::Acknowledged]);
        taken(&mut history, 1);
        let findings = history.check();
        assert!(findings.violations.is_empty(), "{:?}", findings.violations);
        assert_eq!((findings.acknowledged, findings.delivered, findings.lost), (1, 1, 0));
    }

    #[test]
    fn acknowledged_item_that_does_not_arrive_is_lost() {
        assert_eq!(kinds(&history(&[Answer::Acknowledged])), ["lost"]);
        assert_eq!(kinds(&history(&[Answer::Unknown, Answer::Acknowledged])), ["lost"]);
        assert_eq!(history(&[Answer::Acknowledged]).missing().count(), 1);
    }

    #[test]
    fn unanswered_final_dot_is_not_a_delivery() {
        let mut history = history(&[Answer::Acknowledged]);
        history.deliver(A, Delivery { body: body_hash(BODY), dot: seconds(1), answered: None });
        assert_eq!(kinds(&history), ["lost"]);
        taken(&mut history, 2);
        let findings = history.check();
        assert!(findings.violations.is_empty() && findings.duplicated == 0, "{findings:?}");
    }

    #[test]
    fn bounced_item_is_not_lost() {
        let mut history = history(&[Answer::Acknowledged]);
        history.bounce(A);
        assert!(kinds(&history).is_empty());
    }

    #[test]
    fn item_with_unknown_result_may_arrive_or_not() {
        let mut history = history(&[Answer::Unknown]);
        assert!(kinds(&history).is_empty());
        assert_eq!(history.check().unknown, 1);
        taken(&mut history, 1);
        assert!(kinds(&history).is_empty());
    }

    #[test]
    fn item_that_was_never_sent_must_not_arrive() {
        let mut vanished = history(&[Answer::NotOffered]);
        assert!(kinds(&vanished).is_empty());
        taken(&mut vanished, 1);
        assert_eq!(kinds(&vanished), ["unexpected"]);
        let mut nothing = History::default();
        nothing.left(Some(0));
        taken(&mut nothing, 1);
        assert_eq!(kinds(&nothing), ["unexpected"]);
        nothing.bounce(A);
        assert_eq!(nothing.check().unexpected, 2);
    }

    #[test]
    fn different_body_is_unexpected() {
        let mut history = history(&[Answer::Acknowledged]);
        let body = body_hash(b"other");
        history.deliver(A, Delivery { body, dot: seconds(1), answered: Some(seconds(1)) });
        assert_eq!(kinds(&history), ["unexpected"]);
    }

    #[test]
    fn refused_message_that_arrives_is_counted_as_late() {
        let mut history = history(&[Answer::Refused]);
        taken(&mut history, 1);
        let findings = history.check();
        assert!(findings.violations.is_empty() && findings.late == 1, "{findings:?}");
    }

    #[test]
    fn duplicate_without_a_fault_is_a_violation() {
        let mut history = history(&[Answer::Acknowledged]);
        taken(&mut history, 10);
        taken(&mut history, 50);
        assert_eq!(kinds(&history), ["duplicated"]);
        kill(&mut history, 50);
        assert_eq!(
            kinds(&history),
            ["duplicated"],
            "a fault at the second one is none at the first"
        );
        kill(&mut history, 11);
        let findings = history.check();
        assert!(findings.violations.is_empty(), "{findings:?}");
        assert_eq!((findings.duplicated, findings.in_flight), (1, 2));
    }

    #[test]
    fn planned_change_excuses_no_duplicates() {
        let mut history = history(&[Answer::Acknowledged]);
        taken(&mut history, 10);
        taken(&mut history, 12);
        history.fault(Fault {
            name: "drain".into(),
            begin: seconds(9),
            end: seconds(13),
            excuses_duplicates: false,
        });
        assert_eq!(kinds(&history), ["duplicated"]);
    }

    #[test]
    fn fault_of_one_node_does_not_excuse_another() {
        let made = |nodes: Vec<u16>| {
            let mut history = history(&[Answer::Acknowledged]);
            for at in [10, 50] {
                let (body, at) = (body_hash(BODY), seconds(at));
                history.deliver_from(2, A, Delivery { body, dot: at, answered: Some(at) });
            }
            let (name, begin) = ("kill".to_owned(), seconds(10));
            history.fault_at(Fault { name, begin, end: begin, excuses_duplicates: true }, nodes);
            kinds(&history)
        };
        assert_eq!(made(vec![1, 3]), ["duplicated"]);
        assert!(made(vec![2]).is_empty() && made(vec![]).is_empty());
    }

    #[test]
    fn resent_message_may_arrive_as_often_as_it_was_sent() {
        let mut history = history(&[Answer::Unknown, Answer::Acknowledged]);
        taken(&mut history, 10);
        taken(&mut history, 12);
        assert!(kinds(&history).is_empty(), "{:?}", history.check().violations);
        taken(&mut history, 14);
        assert_eq!(kinds(&history), ["duplicated"]);
    }

    fn held(fate: Fate) -> History {
        let mut history = history(&[Answer::Acknowledged]);
        history.expect(A, Some(body_hash(BODY)), fate);
        history
    }

    #[test]
    fn fault_excuses_a_repeated_delivery_but_no_second_copy() {
        let made = |answers: &[Answer], second: &str| {
            let mut history = history(answers);
            for (at, id) in [(10, "first"), (12, second)] {
                taken(&mut history, at);
                history.carried(A, id.to_owned());
            }
            kill(&mut history, 10);
            kinds(&history)
        };
        assert!(made(&[Answer::Acknowledged], "first").is_empty());
        assert_eq!(made(&[Answer::Acknowledged], "second"), ["second copy"]);
        assert!(made(&[Answer::Unknown, Answer::Acknowledged], "second").is_empty());
    }

    #[test]
    fn held_item_arrives_only_after_the_decision() {
        let made = |decided: Option<u64>, arrived: Option<u64>| {
            let mut history = held(Fate::Released);
            decided.into_iter().for_each(|at| history.decide(A.message, seconds(at)));
            arrived.into_iter().for_each(|at| taken(&mut history, at));
            kinds(&history)
        };
        assert!(made(Some(5), Some(6)).is_empty());
        assert_eq!(made(Some(5), Some(4)), ["held"]);
        assert_eq!(made(None, Some(4)), ["held"]);
        assert_eq!(made(Some(5), None), ["lost"]);
    }

    #[test]
    fn dropped_item_must_be_seen_and_never_arrive() {
        let mut history = held(Fate::Dropped);
        history.decide(A.message + 1, seconds(1));
        assert_eq!(kinds(&history), ["lost"]);
        history.decide(A.message, seconds(1));
        assert!(kinds(&history).is_empty());
        taken(&mut history, 2);
        assert_eq!(kinds(&history), ["held"]);
    }

    #[test]
    fn returned_item_needs_a_bounce() {
        let mut history = held(Fate::Returned);
        history.decide(A.message, seconds(1));
        assert_eq!(kinds(&history), ["lost"]);
        history.bounce(A);
        assert!(kinds(&history).is_empty());
    }

    #[test]
    fn author_of_a_rejected_post_must_get_a_letter() {
        let mut history = held(Fate::Dropped);
        let letter = Item { recipient: 1, ..A };
        history.expect(letter, None, Fate::Released);
        history.answer(letter, Answer::Acknowledged);
        history.decide(A.message, seconds(1));
        assert_eq!(kinds(&history), ["lost"]);
        let (body, dot) = (body_hash(b"any text"), seconds(2));
        history.deliver(letter, Delivery { body, dot, answered: Some(dot) });
        assert!(kinds(&history).is_empty());
    }

    #[test]
    fn queue_that_does_not_become_empty_is_a_violation() {
        let mut history = history(&[]);
        history.left(Some(3));
        assert_eq!(kinds(&history), ["queue"]);
        history.left(None);
        assert_eq!(kinds(&history), ["queue"]);
    }
}
