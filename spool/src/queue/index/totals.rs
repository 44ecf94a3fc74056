//! Keeps the number of messages in each [`Class`] up to date, so that nobody has to read a long
//! queue to describe it.
//!
//! Messages are counted in the order of their ids, and only when somebody asks. So this costs
//! nothing on a follower, or for mail that leaves at once. The totals are derived from the
//! messages, so checkpoints do not contain them.
//!
//! [`Index::count`] advances a cursor through the queue. When a message up to the cursor is added,
//! changed or removed, [`Totals::enter`] and [`Totals::leave`] adjust the totals at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use ppsw_base::{MessageId, UnixMs};

use super::{
    Index,
    class::Class,
    key::{Key, Member},
    slot::Slot,
};
use crate::queue::message::QueuedMessage;

/// Beyond this many classes, new ones are [coarse](Class::coarse). This bounds memory, because a
/// newsletter can have another sender for each message.
const EXACT_CLASSES_MAX: usize = 50_000;

/// The messages of one class.
#[derive(Clone, Debug)]
pub struct ClassTotal {
    /// For a coarse class, this is the exact one of the message that was counted first.
    pub class: Arc<Class>,
    /// Whether some messages may have another sender than `class`.
    pub has_other_senders: bool,
    pub messages: u64,
    /// The message with the lowest id, and when it was received.
    pub first: MessageId,
    pub first_received: UnixMs,
    /// The latest time at which one of its messages, past or present, has arrived or met an
    /// obstacle.
    pub latest: UnixMs,
    /// Identifies the class in [`Totals::members`].
    number: u64,
    /// Its key in [`Totals::classes`].
    class_key: Arc<Class>,
}

/// The message counts of all classes, for the part of the queue up to the cursor.
#[derive(Clone, Debug, Default)]
pub(in crate::queue) struct Totals {
    /// The cursor: exactly the messages up to this one are counted. `None` if none is.
    cursor: Option<Key>,
    classes: BTreeMap<Arc<Class>, ClassTotal>,
    /// The counted messages, sorted by class.
    members: BTreeSet<Member>,
    /// The number that was given to the newest class.
    last_class_number: u64,
}

impl Totals {
    /// Decodes a message if the cursor has reached it.
    fn open_if_counted(&self, key: Key, slot: &Slot) -> Option<QueuedMessage> {
        if Some(key) > self.cursor {
            return None;
        }
        slot.open(key.id()).map(|(_, message)| message)
    }

    /// Adds a message to its class, unless counting has not reached it yet.
    pub(super) fn enter(&mut self, key: Key, slot: &Slot) {
        let Some(message) = self.open_if_counted(key, slot) else { return };
        let (class, latest) = Class::of(&message);
        let class = Arc::new(class);
        let is_exact = self.classes.len() < EXACT_CLASSES_MAX || self.classes.contains_key(&class);
        let class_key = if is_exact { Arc::clone(&class) } else { Arc::new(class.coarse()) };
        let total = self.classes.entry(Arc::clone(&class_key)).or_insert_with(|| {
            self.last_class_number += 1;
            ClassTotal {
                class,
                has_other_senders: false,
                messages: 0,
                first: message.id,
                first_received: UnixMs(0),
                latest,
                number: self.last_class_number,
                class_key,
            }
        });

        total.has_other_senders |= total.class.sender != message.envelope.sender;
        total.messages += 1;
        total.latest = total.latest.max(latest);
        if message.id <= total.first {
            total.first = message.id;
            total.first_received = message.envelope.received;
        }
        self.members.insert(Member::new(total.number, key));
    }

    /// Returns the class in which a message was counted.
    fn counted_class_of(&self, key: Key, message: &QueuedMessage) -> Class {
        let (class, _) = Class::of(message);
        let exact = self.classes.get(&class);
        let is_member =
            exact.is_some_and(|total| self.members.contains(&Member::new(total.number, key)));
        if is_member { class } else { class.coarse() }
    }

    /// Removes a message from its class. `others` contains the remaining messages of the queue, one
    /// of which may become the first of the class.
    pub(super) fn leave(&mut self, key: Key, slot: &Slot, others: &BTreeMap<Key, Slot>) {
        let Some(message) = self.open_if_counted(key, slot) else { return };
        let class = self.counted_class_of(key, &message);
        let Some(total) = self.classes.get_mut(&class) else { return };
        self.members.remove(&Member::new(total.number, key));
        total.messages -= 1;

        let Some(first) = keys_of(&self.members, total.number, Key::MIN).next() else {
            self.classes.remove(&class);
            return;
        };
        if total.first == message.id
            && let Some((_, next)) = others.get(&first).and_then(|slot| slot.open(first.id()))
        {
            total.first = next.id;
            total.first_received = next.envelope.received;
        }
    }
}

/// Iterates over the messages of the class with this number, beginning at `from`.
fn keys_of(members: &BTreeSet<Member>, class: u64, from: Key) -> impl Iterator<Item = Key> {
    let range = Member::new(class, from)..=Member::new(class, Key::MAX);
    members.range(range).map(|member| member.key())
}

impl Index {
    /// Counts up to `limit` further messages whose ids are not newer than `until`. Returns whether
    /// none is left.
    pub(in crate::queue) fn count(&mut self, until: UnixMs, limit: usize) -> bool {
        let from = self.totals.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let uncounted = self.messages.range((from, Bound::Unbounded));
        let mut old_enough = uncounted.take_while(|(key, _)| key.id().second <= until.0 / 1_000);
        for (key, slot) in old_enough.by_ref().take(limit) {
            self.totals.cursor = Some(*key);
            self.totals.enter(*key, slot);
        }
        old_enough.next().is_none()
    }

    /// Removes and returns the totals, so that counting starts again from the first message.
    pub(in crate::queue) fn take_totals(&mut self) -> Totals {
        std::mem::take(&mut self.totals)
    }

    /// Returns up to `limit` classes after `after`.
    pub(in crate::queue) fn classes(
        &self,
        after: Option<&ClassTotal>,
        limit: usize,
    ) -> Vec<ClassTotal> {
        let from = after.map_or(Bound::Unbounded, |total| Bound::Excluded(&*total.class_key));
        let later = self.totals.classes.range::<Class, _>((from, Bound::Unbounded));
        later.take(limit).map(|(_, total)| total.clone()).collect()
    }

    /// Counts the messages of a class whose ids are not older than `time`.
    pub(in crate::queue) fn count_since(&self, total: &ClassTotal, time: UnixMs) -> u64 {
        let range = Member::new(total.number, Key::MIN)..=Member::new(total.number, Key::MAX);
        let newest_first = self.totals.members.range(range).rev();
        newest_first.take_while(|member| member.key().id().second >= time.0 / 1_000).count() as u64
    }

    /// Returns the first `limit` messages of a class after `after`.
    pub(in crate::queue) fn members(
        &self,
        total: &ClassTotal,
        after: Option<MessageId>,
        limit: usize,
    ) -> Vec<MessageId> {
        let from = after.and_then(Key::of).unwrap_or(Key::MIN);
        let ids = keys_of(&self.totals.members, total.number, from).map(Key::id);
        ids.filter(|id| after < Some(*id)).take(limit).collect()
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Envelope, Recipient};

    use super::*;
    use crate::queue::{
        entry::AttemptFlags,
        index::{apply::untried_message, slot::Head},
        message::Body,
    };

    const FULL: u64 = EXACT_CLASSES_MAX as u64;

    fn stored(counter: u64, sender: &str) -> (Key, Slot) {
        let id = MessageId { second: 1, counter, node: 1 };
        let recipient = Recipient { address: "kim@example.org".to_owned(), ..Recipient::default() };
        let envelope =
            Envelope { sender: sender.to_owned(), recipients: vec![recipient], ..<_>::default() };
        let message = untried_message(id, envelope, Body::Inline { index: 1 }, 1);
        let head = Head::new(&message, 1, 1, AttemptFlags::default());
        (Key::of(id).unwrap(), Slot::new(&head, message))
    }

    #[test]
    fn sender_for_each_message_is_counted_in_a_bounded_number_of_classes() {
        let mut totals = Totals { cursor: Some(Key::MAX), ..Totals::default() };
        let mut queue = BTreeMap::from_iter((0..FULL + 500).map(|n| stored(n, &format!("s{n}@x"))));
        queue.iter().for_each(|(key, slot)| totals.enter(*key, slot));
        let mixed = totals.classes.values().filter(|total| total.has_other_senders);
        assert_eq!(mixed.map(|total| total.messages).sum::<u64>(), 500);
        assert!(totals.classes.len() <= EXACT_CLASSES_MAX + 8);

        // With room again, a sender from a coarse class also gets an exact one.
        for _ in 0..100 {
            let (key, slot) = queue.pop_first().unwrap();
            totals.leave(key, &slot, &queue);
        }
        let (key, slot) = stored(2 * FULL, &format!("s{FULL}@x"));
        totals.enter(key, &slot);
        while let Some((key, slot)) = queue.pop_first() {
            totals.leave(key, &slot, &queue);
        }
        let left = totals.classes.values().map(|total| (total.first, total.messages));
        assert_eq!(Vec::from_iter(left), [(key.id(), 1)]);
    }
}
