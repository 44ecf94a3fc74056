//! Repairs histories that version 0.5.0 has written. It took a person whose password was removed
//! and then reissued for a new owner of the address, and so withheld their queued mail.
//!
//! The history does not say whether the mailbox stayed, so the caller supplies the configurations
//! from that time. Only the mail is released, because the rights and credentials of the earlier
//! period may be those of somebody who has really left.

use std::collections::BTreeSet;

use ppsw_base::people::Entry;

use crate::{
    accounts::history::{History, Period},
    configuration::Configuration,
};

impl Configuration {
    /// Returns the times at which somebody may have become a newcomer only by getting a password.
    #[must_use]
    pub fn doubtful_arrivals(&self) -> BTreeSet<u64> {
        let mut times = BTreeSet::new();
        for (_, mut history) in History::all(self.tables()) {
            times.extend(doubtful_periods(&mut history).map(|period| period.since_ms));
        }
        times
    }

    /// Returns the entries that release the mail of those who arrived at this time, unless they got
    /// their mailbox then. `push` has the versions before and after that time. It is `None` if only
    /// `users/passwd` was changed.
    #[must_use]
    pub fn free_withheld_mail(&self, at_ms: u64, push: Option<(&Self, &Self)>) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (address, mut history) in History::all(self.tables()) {
            let Some(period) = doubtful_periods(&mut history).find(|it| it.since_ms == at_ms)
            else {
                continue;
            };
            // The mailbox counts as old unless this very change of the configuration added it.
            let has_stayed = push.is_none_or(|(before, after)| {
                before.lists_mailbox(&address) || !after.lists_mailbox(&address)
            });
            if has_stayed && self.lists_mailbox(&address) {
                period.inherits_mail = true;
                entries.push(history.table_line(&address));
            }
        }
        entries
    }

    fn lists_mailbox(&self, address: &str) -> bool {
        self.routes().own_mailbox(address).is_some_and(|mailbox| mailbox.is_listed())
    }
}

/// Returns the periods of new people with a login that follow the possible loss of a password.
fn doubtful_periods(history: &mut History) -> impl Iterator<Item = &mut Period> {
    let mut follows_loss = false;
    history.periods.iter_mut().filter(move |period| {
        let is_doubtful = follows_loss
            && period.is_of_new_person()
            && period.presence.has_login
            && !period.inherits_mail;
        follows_loss = period.may_have_lost_password();
        is_doubtful
    })
}
