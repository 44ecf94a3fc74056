//! A set of queued addresses that wait for the same event.
//!
//! A recipient of a message may lead to several final addresses, such as the members of an alias.
//! [`FinalAddress::others`] stands for all of them that the queue does not track separately.

use std::collections::BTreeSet;

use ppsw_base::{MessageId, PartitionId};
use ppsw_spool::queue::FinalAddress;

/// A queued message.
pub type MessageKey = (PartitionId, MessageId);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Waiters {
    /// The waiters of the form [`FinalAddress::others`], each with the index of its recipient.
    /// There may be a million, so they are stored without an address string.
    recipients: BTreeSet<(PartitionId, MessageId, u32)>,
    /// The waiters that name one of the several addresses of a recipient.
    members: BTreeSet<(MessageKey, FinalAddress)>,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.recipients.is_empty() && self.members.is_empty()
    }

    pub fn insert(&mut self, message: MessageKey, address: FinalAddress) {
        if address.is_others() {
            self.recipients.insert((message.0, message.1, address.recipient));
        } else {
            self.members.insert((message, address));
        }
    }

    pub fn remove(&mut self, message: MessageKey, address: FinalAddress) {
        if address.is_others() {
            self.recipients.remove(&(message.0, message.1, address.recipient));
        } else {
            self.members.remove(&(message, address));
        }
    }

    /// Moves all addresses out of another set.
    pub fn take_from(&mut self, other: &mut Self) {
        let other = std::mem::take(other);
        if self.is_empty() {
            *self = other;
            return;
        }
        self.recipients.extend(other.recipients);
        self.members.extend(other.members);
    }

    /// Returns the message that [`Self::pop_message`] would remove.
    pub fn first_message(&self) -> Option<MessageKey> {
        let of_recipient = self.recipients.first().map(|(partition, id, _)| (*partition, *id));
        let of_member = self.members.first().map(|(message, _)| *message);
        of_recipient.into_iter().chain(of_member).min()
    }

    /// Removes the message with the lowest key, and returns it with its addresses.
    pub fn pop_message(&mut self) -> Option<(MessageKey, Vec<FinalAddress>)> {
        let message = self.first_message()?;
        let mut addresses = Vec::new();
        while let Some(&(partition, id, recipient)) = self.recipients.first()
            && (partition, id) == message
        {
            self.recipients.pop_first();
            addresses.push(FinalAddress::others(recipient));
        }
        while self.members.first().is_some_and(|(key, _)| *key == message) {
            addresses.extend(self.members.pop_first().map(|(_, address)| address));
        }
        Some((message, addresses))
    }
}

impl Extend<(MessageKey, Vec<FinalAddress>)> for Waiters {
    fn extend<T: IntoIterator<Item = (MessageKey, Vec<FinalAddress>)>>(&mut self, messages: T) {
        for (message, addresses) in messages {
            for address in addresses {
                self.insert(message, address);
            }
        }
    }
}
