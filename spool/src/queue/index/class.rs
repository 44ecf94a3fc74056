//! Classes of queued messages, for the summaries that operators see.
//!
//! A class consists of the properties by which a summary can group messages. Messages that share
//! all of them are counted together.
//!
//! A *coarse* class merges many exact ones, which bounds the memory that the summaries need.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::{Obstacle, Reason, UnixMs};
use ppsw_mail::AddrSpec;

use crate::queue::{
    members::Member,
    message::{MessageState, QueuedMessage, RecipientState},
};

/// The number of groups into which [`Class::coarse`] divides senders, and likewise mailboxes. The
/// health verdict needs to be able to tell five of each apart.
const COARSE_GROUPS: u32 = 8;

/// Messages that differ only in their ids, times, clients and the local parts of their recipients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    pub sender: String,
    /// The name with which the sender has logged in. It is empty if there was no login.
    pub user: String,
    pub is_from_own_sender: bool,
    pub is_held: bool,
    pub is_held_as_spam: bool,
    /// The kinds of its members, and how many there are of each.
    pub recipients: Vec<(Recipients, u64)>,
    /// The next hops at which they wait, without times.
    pub obstacles: Vec<Obstacle>,
    /// Takes the place of the sender in a coarse class. Bounces have none.
    sender_group: Option<u32>,
}

/// Members of one message that are alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Recipients {
    /// The domain of their addresses, as it was written.
    pub domain: Box<str>,
    /// The domain of the recipient that leads to them, if that is another one.
    pub alias_domain: Option<Box<str>>,
    pub state: RecipientState,
    pub reason: Reason,
    /// An operator holds them, apart from any hold of the whole message.
    pub is_held: bool,
}

impl Recipients {
    fn of(member: &Member<'_>) -> Self {
        let domain = AddrSpec::new(member.address()).domain();
        let alias_domain = AddrSpec::new(&member.entry.recipient.address).domain();
        Self {
            domain: domain.into(),
            alias_domain: (alias_domain != domain).then(|| alias_domain.into()),
            state: member.state,
            reason: member.schedule.reason,
            is_held: member.schedule.is_held,
        }
    }
}

impl Class {
    /// Returns the class of a message, and the latest time at which it arrived or met an obstacle.
    #[must_use]
    pub fn of(message: &QueuedMessage) -> (Self, UnixMs) {
        let mut recipients = BTreeMap::new();
        let mut obstacles = BTreeSet::new();
        let mut latest = message.envelope.received;
        for member in message.members() {
            *recipients.entry(Recipients::of(&member)).or_default() += 1;
        }
        for entry in message.recipients.iter().filter(|entry| entry.is_open()) {
            for obstacle in entry.obstacles() {
                latest = latest.max(obstacle.at);
                obstacles.insert(Obstacle { at: UnixMs(0), ..obstacle.clone() });
            }
        }

        let class = Self {
            sender: message.envelope.sender.clone(),
            user: message.envelope.origin.authenticated.clone(),
            is_from_own_sender: message.is_from_own_sender(),
            is_held: message.state == MessageState::Held,
            is_held_as_spam: message.is_held_as_spam(),
            recipients: collect_exact(recipients.into_iter()),
            obstacles: collect_exact(obstacles.into_iter()),
            sender_group: None,
        };
        (class, latest)
    }

    /// Returns a wider class, which tells only a few groups of senders and of mailboxes apart.
    pub(super) fn coarse(&self) -> Self {
        let mut obstacles = BTreeSet::new();
        for obstacle in &self.obstacles {
            obstacles
                .insert(Obstacle { mailbox: obstacle.mailbox % COARSE_GROUPS, ..obstacle.clone() });
        }
        let sender_group = crc32c::crc32c(self.sender.as_bytes()) % COARSE_GROUPS;
        Self {
            sender: String::new(),
            sender_group: if self.sender.is_empty() { None } else { Some(sender_group) },
            obstacles: collect_exact(obstacles.into_iter()),
            ..self.clone()
        }
    }
}

/// Collects without spare room, because there may be very many classes.
fn collect_exact<T>(items: impl ExactSizeIterator<Item = T>) -> Vec<T> {
    let mut all = Vec::with_capacity(items.len());
    all.extend(items);
    all
}
