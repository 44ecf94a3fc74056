//! Groups of recipients with the same personal settings.
//!
//! Rules decide about a whole message with the settings of its recipients. Nobody's settings may
//! apply to others, so the rules run once for each group. Recipients that a milter refuses after
//! the end of the message become a group of their own, too.
//!
//! [`Settings`] have two parts: the values that the policy assigns (`by_name`), and the user's own
//! choices about spam. A recipient's *number* is its index among those that are not discarded.

use std::collections::BTreeSet;

use ppsw_base::Recipient;

use crate::Settings;

/// The most distinct settings that the policy may assign within one message. Each may need a copy
/// of the message.
const GROUPS_MAX: usize = 50;

/// Assigns the accepted recipients to groups.
#[derive(Debug, Default)]
pub struct Groups {
    /// The settings of each group. A group is identified by its index here.
    settings: Vec<Settings>,
    /// The group of each recipient in the order of their commands, or `None` for a discarded one.
    members: Vec<Option<usize>>,
}

impl Groups {
    /// Whether a recipient with these settings can be added. `may_differ` says whether the values
    /// from the policy may differ. Users' own choices always may.
    pub(super) fn has_room(&self, settings: &Settings, may_differ: bool) -> bool {
        if self.settings.is_empty()
            || self.settings.iter().any(|existing| existing.by_name == settings.by_name)
        {
            return true;
        }
        if !may_differ {
            return false;
        }
        let distinct: BTreeSet<_> =
            self.settings.iter().map(|existing| &existing.by_name).collect();
        distinct.len() < GROUPS_MAX
    }

    /// Whether users' choices may give the message different fates.
    pub(super) fn differ_by_choices(&self) -> bool {
        self.settings.len() > 1 && self.settings.iter().any(|it| it.choices.is_some())
    }

    /// Whether the policy gives two groups the same settings, but their members choose differently.
    pub(super) fn differ_only_by_choices(&self, one: usize, other: usize) -> bool {
        let both = self.settings.get(one).zip(self.settings.get(other));
        both.is_some_and(|(one, other)| one.by_name == other.by_name && one != other)
    }

    /// Joins the groups whose choices are the same for a message from these senders.
    pub(super) fn join(&mut self, senders: &[&str]) {
        let mut old = std::mem::take(self);
        // Drop the entries of sender lists that do not concern this message, then group again.
        old.settings.iter_mut().for_each(|settings| settings.narrow(senders));
        for member in old.of_each() {
            match member {
                Some(group) => self.add(old.settings(group)),
                None => self.add_discarded(),
            }
        }
    }

    /// Adds the next recipient.
    pub(super) fn add(&mut self, settings: Settings) {
        let existing = self.settings.iter().position(|existing| *existing == settings);
        self.members.push(Some(existing.unwrap_or(self.settings.len())));
        if existing.is_none() {
            self.settings.push(settings);
        }
    }

    /// Moves the members of a group to a new one if their `fate` is not that of its first member.
    /// `fate` maps the number of a recipient to the outcome for that recipient.
    pub fn split<T: PartialEq>(&mut self, group: usize, fate: impl Fn(usize) -> T) {
        let mut first_fate = None;
        let mut moved = false;
        let members = self.members.iter_mut().flatten().enumerate();
        for (number, member_group) in members.filter(|(_, member_group)| **member_group == group) {
            let group_fate = first_fate.get_or_insert_with(|| fate(number));
            if *group_fate != fate(number) {
                *member_group = self.settings.len();
                moved = true;
            }
        }

        // The new group has the same settings as the old one.
        if moved && let Some(settings) = self.settings.get(group).cloned() {
            self.settings.push(settings);
        }
    }

    /// Returns the numbers of a group's members among the recipients that are not discarded.
    pub(super) fn numbers(&self, group: usize) -> Vec<usize> {
        let members = self.members.iter().flatten().enumerate();
        members
            .filter(|(_, member_group)| **member_group == group)
            .map(|(number, _)| number)
            .collect()
    }

    pub(super) fn add_discarded(&mut self) {
        self.members.push(None);
    }

    /// Returns the number of groups: at least one, because rules run for every message.
    pub fn count(&self) -> usize {
        self.settings.len().max(1)
    }

    pub(super) fn settings(&self, group: usize) -> Settings {
        self.settings.get(group).cloned().unwrap_or_default()
    }

    /// Returns the members of these groups. `recipients` must list all recipients that are not
    /// discarded, in order.
    pub fn members(&self, recipients: &[Recipient], groups: &[usize]) -> Vec<Recipient> {
        let members = self.members.iter().flatten().zip(recipients);
        members
            .filter(|(group, _)| groups.contains(group))
            .map(|(_, recipient)| recipient.clone())
            .collect()
    }

    /// Returns the group of each recipient, in the order of their commands.
    pub(crate) fn of_each(&self) -> impl Iterator<Item = Option<usize>> {
        self.members.iter().copied()
    }
}
