//! Remembers which recipients an operator was shown before confirming an action, so that the action
//! does not affect mail that has begun to match the filter since.
//!
//! `ppswctl` keeps the ids and the [`member_checksum`]s itself, and sends them back, so they outlive
//! any leader. A form of the console has no room for them, so the leaders keep a [`Selection`] for it.
//! `ppswctl` 0.6.0 uses those too.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, PartitionId};
use ppsw_spool::queue::Member;

const LIFETIME: Duration = Duration::from_secs(3_600);

/// The oldest selections are dropped if a node has more selections than this, or more recipients in
/// all of them together. A recipient needs 32 bytes.
const SELECTIONS_MAX: usize = 1_000;
const RECIPIENTS_MAX: usize = 2_000_000;

/// The recipients that one request has found in the partitions that this node led.
#[derive(Debug, Default)]
pub struct Selection {
    pub partitions: Vec<PartitionId>,
    /// The message and the checksum of the member's names, so that a redirected recipient no longer
    /// matches. [`Selections::insert`] sorts them for a binary search.
    recipients: Vec<(MessageId, u32)>,
}

impl Selection {
    pub fn add(&mut self, message: MessageId, member: &Member<'_>) {
        self.recipients.push(key(message, member, member.key));
    }

    /// A recipient that had not been routed yet stands for all members that it has got since.
    pub(super) fn has(&self, message: MessageId, member: &Member<'_>) -> bool {
        let has = |name| self.recipients.binary_search(&key(message, member, name)).is_ok();
        has(member.key) || has("")
    }
}

fn key(message: MessageId, member: &Member<'_>, name: &str) -> (MessageId, u32) {
    let of_recipient = crc32c::crc32c(member.entry.recipient.address.as_bytes());
    (message, crc32c::crc32c_append(of_recipient, name.as_bytes()))
}

/// Identifies a member of a message on any node.
pub fn member_checksum(message: MessageId, member: &Member<'_>) -> u64 {
    let (_, of_names) = key(message, member, member.key);
    u64::from(crc32c::crc32c(&message.pack().to_be_bytes())) << 32 | u64::from(of_names)
}

/// Like [`Selection::has`], for the results of [`member_checksum`].
pub(super) fn is_among(checksums: &BTreeSet<u64>, message: MessageId, member: &Member<'_>) -> bool {
    let has = |key| checksums.contains(&member_checksum(message, &Member { key, ..*member }));
    has(member.key) || has("")
}

/// The selections that wait for a confirmation, the oldest first.
#[derive(Debug, Default)]
pub struct Selections(VecDeque<Entry>);

#[derive(Debug)]
struct Entry {
    number: u64,
    created: Instant,
    selection: Arc<Selection>,
}

impl Selections {
    /// Remembers a selection under a number. The newest one is always kept, however large it is.
    pub fn insert(&mut self, number: u64, mut selection: Selection, now: Instant) {
        selection.recipients.sort_unstable();
        selection.recipients.shrink_to_fit();
        self.0.push_back(Entry { number, created: now, selection: Arc::new(selection) });

        let mut recipients: usize =
            self.0.iter().map(|entry| entry.selection.recipients.len()).sum();
        while self.0.len() > SELECTIONS_MAX || (self.0.len() > 1 && recipients > RECIPIENTS_MAX) {
            let Some(oldest) = self.0.pop_front() else { break };
            recipients -= oldest.selection.recipients.len();
        }
    }

    /// Returns a selection, which is empty and has no partitions if the number is unknown.
    pub fn get(&self, number: u64) -> Arc<Selection> {
        let entry = self.0.iter().find(|entry| entry.number == number);
        entry.map(|entry| Arc::clone(&entry.selection)).unwrap_or_default()
    }

    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|entry| now.saturating_duration_since(entry.created) < LIFETIME);
    }
}
