//! The *members* of a message, which are the unit that operators see, select and change.
//!
//! A member is a final address that still waits for the message. A recipient that is an alias has
//! several, each with its own [`Wait`]. Until routing has shown where a recipient leads, it is its
//! own only member.
//!
//! An operator's hold is a flag of the member, apart from any quarantine of the message. If all
//! members are held, so is the message. A message that is held without a quarantine counts as if each
//! member had the flag, because that is the only form that older nodes know.

use std::collections::BTreeSet;

use ppsw_base::{Reason, UnixMs};
use ppsw_mail::AddrSpec;

use super::{
    message::{
        AddressOutcome, AddressStatus, AttemptOutcome, MessageState, QueuedMessage, RecipientEntry,
        RecipientState,
    },
    waits::{FinalAddress, Schedule, Wait},
};

/// A final address that waits for a message.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// The number of the recipient that leads to it.
    pub recipient: u32,
    pub entry: &'a RecipientEntry,
    /// See [`FinalAddress::address`]. It is empty for whatever else the recipient leads to.
    pub key: &'a str,
    pub state: RecipientState,
    pub schedule: Schedule,
    pub error: &'a str,
}

/// A recipient, or some of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selected {
    pub recipient: u32,
    /// The keys of the members. `None` selects whatever the recipient leads to.
    pub members: Option<Vec<String>>,
}

/// A change of single members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Makes members known before they have a result. An empty key says that there are no others.
    Name,
    Hold,
    /// Ends their holds and makes them due. With `ends_quarantine`, that of the message ends too.
    Release {
        due: UnixMs,
        ends_quarantine: bool,
    },
}

impl<'a> Member<'a> {
    /// Returns the address to which the message will be sent, as far as that is known.
    #[must_use]
    pub fn address(&self) -> &'a str {
        if self.key.is_empty() {
            &self.entry.recipient.address
        } else {
            AddrSpec::leading(self.key)
        }
    }
}

impl Selected {
    #[must_use]
    pub const fn whole(recipient: u32) -> Self {
        Self { recipient, members: None }
    }
}

impl RecipientEntry {
    /// Returns the members of the recipient with this number. A finished one has none.
    pub fn members(&self, recipient: u32) -> impl Iterator<Item = Member<'_>> {
        let member = move |key, state, schedule, error| Member {
            recipient,
            entry: self,
            key,
            state,
            schedule,
            error,
        };
        let only = (self.is_open() && self.waits.is_empty()).then(|| {
            member(
                self.final_address.as_str(),
                self.state,
                self.own_schedule(),
                self.last_error.as_str(),
            )
        });
        only.into_iter().chain(self.waits.iter().map(move |(key, wait)| {
            let state =
                if wait.attempts == 0 { RecipientState::New } else { RecipientState::Deferred };
            member(key, state, wait.schedule(), &wait.error)
        }))
    }

    /// Whether an operator holds any of its members.
    #[must_use]
    pub fn has_held_member(&self) -> bool {
        self.is_held || self.waits.values().any(|wait| wait.is_held)
    }

    /// Changes the waits of these members, or of all.
    fn change_waits(&mut self, keys: Option<&[String]>, change: impl Fn(&mut Wait)) {
        self.spread_waits();
        match keys {
            None => self.waits.values_mut().for_each(change),
            Some(keys) => {
                for key in keys {
                    self.waits.get_mut(key).into_iter().for_each(&change);
                }
            }
        }
        self.summarise_waits();
    }

    fn name_members(&mut self, keys: &[String]) {
        for key in keys {
            if key.is_empty() {
                self.waits.remove(key);
            } else if !self.done.contains(key) {
                self.get_or_insert_wait(key);
            }
        }
        self.summarise_waits();
    }

    /// Holds members, including those that were unknown so far.
    fn hold(&mut self, keys: Option<&[String]>) {
        self.spread_waits();
        for key in keys.unwrap_or_default() {
            if !key.is_empty() && !self.waits.contains_key(key) && !self.done.contains(key) {
                self.get_or_insert_wait(key);
            }
        }
        self.change_waits(keys, |wait| wait.is_held = true);
    }

    fn release(&mut self, keys: Option<&[String]>, due: UnixMs) {
        self.paused_until = due;
        self.change_waits(keys, |wait| {
            wait.is_held = false;
            wait.wake(due);
        });
    }

    /// Finishes members whose mail goes to another address instead.
    pub(super) fn replace_members(&mut self, keys: Vec<String>) {
        self.spread_waits();
        for key in keys {
            self.waits.remove(&key);
            self.failed.insert(key.clone());
            self.done.insert(key);
        }
        if self.waits.is_empty() { self.finish() } else { self.summarise_waits() }
    }
}

impl QueuedMessage {
    pub fn members(&self) -> impl Iterator<Item = Member<'_>> {
        (0..).zip(&self.recipients).flat_map(|(number, entry)| entry.members(number))
    }

    /// Returns those of the selected members that still wait.
    pub fn selected<'a>(&'a self, all: &'a [Selected]) -> impl Iterator<Item = Member<'a>> {
        all.iter().flat_map(|Selected { recipient, members }| {
            let keys =
                members.as_ref().map(|keys| BTreeSet::from_iter(keys.iter().map(|it| &**it)));
            let entry = self.recipients.get(*recipient as usize);
            let members = entry.into_iter().flat_map(|entry| entry.members(*recipient));
            members.filter(move |member| keys.as_ref().is_none_or(|keys| keys.contains(member.key)))
        })
    }

    /// Whether no member is left out of a selection.
    #[must_use]
    pub fn is_all_in(&self, selected: &[Selected]) -> bool {
        self.selected(selected).count() >= self.members().count()
    }

    #[must_use]
    pub fn is_held_by_operator(&self, member: &Member<'_>) -> bool {
        member.schedule.is_held || self.is_held_as_whole()
    }

    fn is_held_as_whole(&self) -> bool {
        self.state == MessageState::Held && self.envelope.quarantine.is_none()
    }

    /// Returns an outcome with the same verdict for some members, which leaves the others as they are.
    pub fn outcome_for<'a>(
        &self,
        members: impl Iterator<Item = Member<'a>>,
        verdict: &AddressStatus,
        text: &str,
        reason: Reason,
    ) -> AttemptOutcome {
        let mut outcome = AttemptOutcome { message: self.id, ..AttemptOutcome::default() };
        for Member { recipient, entry, key, .. } in members {
            let whole = AddressOutcome::of_recipient(
                recipient,
                entry,
                verdict.clone(),
                text.to_owned(),
                reason,
            );
            outcome.results.push(if entry.waits.is_empty() {
                whole
            } else {
                AddressOutcome { address: key.to_owned(), has_siblings: true, ..whole }
            });
        }
        self.add_no_members(&mut outcome);
        outcome
    }

    /// Keeps an outcome from suggesting that its recipients have members besides the known ones.
    pub fn add_no_members(&self, outcome: &mut AttemptOutcome) {
        let results = outcome.results.iter().filter(|result| result.has_siblings);
        for others in BTreeSet::from_iter(results.map(|it| FinalAddress::others(it.recipient))) {
            let entry = self.recipients.get(others.recipient as usize);
            if entry
                .is_some_and(|it| !it.waits.is_empty() && !it.waits.contains_key(&others.address))
            {
                outcome.obsolete.push(others);
            }
        }
    }

    pub(super) fn change_members(&mut self, selected: &[Selected], change: MemberChange) {
        if matches!(change, MemberChange::Release { .. }) && self.is_held_as_whole() {
            self.open_entries().for_each(|entry| entry.change_waits(None, |it| it.is_held = true));
        }
        for Selected { recipient, members } in selected {
            let Some(entry) = self.open_recipient_mut(*recipient) else { continue };
            let keys = members.as_deref();
            match change {
                MemberChange::Name => entry.name_members(keys.unwrap_or_default()),
                MemberChange::Hold => entry.hold(keys),
                MemberChange::Release { due, .. } => entry.release(keys, due),
            }
        }
        let MemberChange::Release { due, ends_quarantine } = change else { return };
        if ends_quarantine && self.envelope.quarantine.take().is_some() {
            self.end_hold(due);
        }
        if self.envelope.quarantine.is_none() {
            self.state = MessageState::Queued;
        }
    }

    pub(super) fn clear_member_holds(&mut self) {
        for entry in self.open_entries().filter(|entry| entry.has_held_member()) {
            entry.change_waits(None, |wait| wait.is_held = false);
        }
    }

    /// Holds the message if none of its members is left to try.
    pub(super) fn hold_if_all_members_are(&mut self) {
        if self.open_entries().all(|entry| entry.is_held) {
            self.state = MessageState::Held;
        }
    }

    fn open_entries(&mut self) -> impl Iterator<Item = &mut RecipientEntry> {
        self.recipients.iter_mut().filter(|entry| entry.is_open())
    }
}
