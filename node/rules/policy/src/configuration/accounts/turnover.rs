//! Finds the people who come and go when tables change, and updates the [`History`] of each address.
//!
//! For each address, its mailbox before the change is compared with the one after it. The holder
//! then *stays*, *leaves* or *arrives*, which continues, ends or begins a [`Period`]. A period that
//! still lasts has an `until_ms` of 0. An alias has no holder, but gets a [`Handover`] when it leads
//! to somebody else.
//!
//! A mailbox is *listed* if a table names it. Its *standing*, or *presence*, says whether it has a
//! login, a routed address and a mail store. A period is *pending* while a rollback replaces one
//! holder by another.
//!
//! The grants that a predecessor has left behind are recorded as void, so that a newcomer does not
//! inherit them.
//!
//! The result is stored before the change becomes active, and is harmless if that never happens:
//! a departure counts only while the tables lack the person, and an arrival only once they have them.

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
};

use ppsw_base::people::{Cause, Entry, Moment};
use ppsw_mail::AddrSpec;

use crate::{
    accounts::{
        Account, ApplicationPassword, PASSWORDS, UserPage,
        history::{Handover, History, LostPassword, NOBODY, Period, password_digest},
    },
    configuration::{
        Configuration,
        accounts::{
            changed_addresses::Change,
            grants::{Grants, grantee, grants_in, is_token},
            history_expiry::{REMEMBERED_MS, References, is_old},
        },
    },
    route::mailbox::Mailbox,
};

impl Configuration {
    /// Returns the entries that have to be stored before `after` replaces this configuration.
    ///
    /// If `edited` names tables, no others differ. If it is empty, anything may have changed, so
    /// all tables are compared and every stored history is reviewed.
    #[must_use]
    pub fn turnover(&self, after: &Self, edited: &[String], moment: Moment) -> Vec<Entry> {
        let turnover = Turnover {
            before: self,
            after,
            moment,
            old_grants: OnceCell::new(),
            inherited_grants: OnceCell::new(),
            new_grants: OnceCell::new(),
            hash_counts: OnceCell::new(),
            references: OnceCell::new(),
        };
        let touched = Change { before: self, after }.touched(edited);
        let mut addresses = touched.clone();
        if edited.is_empty() {
            addresses.extend(History::all(self.tables()).map(|(address, _)| address));
        }
        let edited_grants = edited.iter().flat_map(|table| grants_in(after.tables(), table));
        addresses.extend(edited_grants.map(|(name, _)| grantee(after.routes(), name)));

        let mut entries = Vec::new();
        for address in &addresses {
            let old_history = History::of(self.tables(), address);
            let mut new_history = old_history.clone();
            turnover.update(address, &mut new_history, touched.contains(address));
            if new_history != old_history {
                entries.push(new_history.table_line(address));
            }
        }
        entries
    }
}

/// One change of the configuration, with the indexes that are built on demand while examining it.
struct Turnover<'a> {
    before: &'a Configuration,
    after: &'a Configuration,
    moment: Moment,
    /// The grants before the change.
    old_grants: OnceCell<Grants>,
    /// The grants from before the change, indexed by the addresses that they name after it.
    inherited_grants: OnceCell<Grants>,
    /// The grants after the change.
    new_grants: OnceCell<Grants>,
    /// How many users will have each password hash.
    hash_counts: OnceCell<HashMap<&'a str, usize>>,
    /// The references to former owners that remain after the change.
    references: OnceCell<References<'a>>,
}

/// A person whose mailbox moves to another user domain.
struct MovingHolder {
    id: String,
    /// The address that becomes their alias.
    former_address: String,
}

impl Turnover<'_> {
    /// Updates the history of one address. `is_touched` says whether its table entries change.
    ///
    /// Only an address that is *touched* in this sense can have a departure. A mailbox may also
    /// vanish because of a mistake in a router, and that must not make its holder count as gone.
    fn update(&self, address: &str, history: &mut History, is_touched: bool) {
        let Moment { now_ms, cause } = self.moment;
        // The same change can come here more than once: it is tried again if it loses a race, and a
        // rollback calls once before its activation and once, as `RolledBack`, after it. We
        // recognize a period that this change has begun by its start time, which `begin_period` may
        // have moved past `now_ms` to keep the times increasing. Such a period must not be recorded
        // twice. All that `RolledBack` has to do is to let its holder count.
        if let Some(last) = history.periods.last_mut()
            && (last.since_ms == now_ms || last.is_pending && last.since_ms > now_ms)
        {
            if cause == Cause::RolledBack {
                last.is_pending = false;
            }
            return;
        }
        if cause == Cause::RolledBack {
            return;
        }

        history.handovers.retain(|it| now_ms < it.at_ms.saturating_add(REMEMBERED_MS));
        if !is_touched && self.can_forget(address, history) {
            history.periods.clear();
            history.lost_passwords.clear();
        }
        if !is_touched && history.periods.is_empty() {
            return;
        }
        self.compare_mailboxes(address, history, is_touched);
    }

    /// Records whether the holder of an address stays, leaves or arrives.
    fn compare_mailboxes(&self, address: &str, history: &mut History, is_touched: bool) {
        let before = self.before.routes();
        let after = self.after.routes();
        let old = before.own_mailbox(address);
        let new = after.own_mailbox(address);
        if let Some(old) = &old
            && let Some(id) = before.holder(old)
        {
            // The holder has a password, so every loss that is on record is over.
            if is_touched && before.login_entry(address).is_some() {
                history.lost_passwords.iter_mut().for_each(|lost| lost.dormant_id = None);
            }
            if let Some(new) = new
                && after.still_has(&new, before.standing(old))
            {
                if is_touched {
                    self.record_password_loss(history, address, &id);
                }
                self.record_stay(history, old, id, &new);
            } else if is_touched {
                self.record_departure(history, old, id);
            }
            return;
        }

        // Nobody has held the address as their main one.
        if is_touched && old.is_none() {
            self.record_handover(address, history);
        }
        if let Some(new) = new {
            self.fill_vacancy(history, old.as_ref(), &new, is_touched);
        }
    }

    /// Records an arrival, if a mailbox that had no holder gets one with this change.
    fn fill_vacancy(
        &self,
        history: &mut History,
        old: Option<&Mailbox>,
        new: &Mailbox,
        is_touched: bool,
    ) {
        let was_listed = old.is_some_and(Mailbox::is_listed);
        let has_arrived = match history.periods.last() {
            None => is_touched,
            Some(last) => {
                // The last holder is absent from the tables. If no departure was recorded and no
                // entry changes now, the mailbox was only hidden, for example by a faulty router,
                // and their period simply goes on. Otherwise, somebody arrives when a table begins
                // to list the mailbox, or when it again has everything that the last holder had,
                // such as a login.
                let may_begin = is_touched || last.until_ms > 0 || last.is_pending;
                let is_new_store = new.is_listed() && !was_listed;
                may_begin
                    && (is_new_store || self.after.routes().knows_as_before(new, last.presence))
            }
        };
        if !has_arrived {
            return;
        }
        // Version 0.5.0 recorded a departure for a lost password, although the mailbox stayed. When
        // such a person gets a new password, they look like a newcomer and get a new id. The mail
        // that was queued for them must still reach them.
        let inherits_mail =
            was_listed && history.periods.last().is_some_and(Period::may_have_lost_password);
        self.record_arrival(history, new);
        if let Some(last) = history.periods.last_mut() {
            last.inherits_mail = inherits_mail && last.is_of_new_person();
        }
    }

    /// Whether an address has long been vacant, and nothing refers to its former owners.
    fn can_forget(&self, address: &str, history: &History) -> bool {
        if !is_old(history, self.moment.now_ms) {
            return false;
        }
        let references = self.references.get_or_init(|| References::new(self.after));
        !references.need(address, history) && self.before.routes().own_mailbox(address).is_none()
    }

    /// Records the loss of a password by a person who stays. An earlier loss is forgotten if that
    /// password has come back since.
    fn record_password_loss(&self, history: &mut History, address: &str, id: &str) {
        let before = self.before.routes();
        let Some((_, hash)) = before.login_entry(address) else { return };
        let digest = password_digest(hash);
        history.lost_passwords.retain(|lost| lost.digest != digest);
        let is_lost = self.after.routes().login_entry(address).is_none();
        if is_lost && !self.after.options().has_login_server() {
            self.tie_credentials_to_lost_password(history, address, id, digest);
        }
    }

    /// Ties a person's tokens and application passwords to the lost password with this digest.
    fn tie_credentials_to_lost_password(
        &self,
        history: &mut History,
        address: &str,
        id: &str,
        digest: String,
    ) {
        let mut credentials = self.old_grants(address);
        credentials.retain(|grant| is_token(grant));
        let record = Account::of_record(id).record(self.before.tables()).unwrap_or_default();
        credentials.extend(record.application_passwords.iter().map(ApplicationPassword::grant));
        // Forget the losses whose credentials have all been erased, so that the history stays small.
        history
            .lost_passwords
            .retain(|lost| lost.credentials.iter().any(|it| credentials.contains(it)));
        credentials.retain(|credential| history.lost_with(credential).is_none());
        let is_dormant = self.before.routes().would_become_dormant(address, self.moment.cause);
        let dormant_id = is_dormant.then(|| id.to_owned());
        history.lost_passwords.push(LostPassword { digest, credentials, dormant_id });
    }

    /// Handles a mailbox that exists on both sides. A rollback may still give it an earlier holder.
    fn record_stay(&self, history: &mut History, old: &Mailbox, id: String, new: &Mailbox) {
        if let Some(earlier) =
            self.holder_at_rollback_target(history).filter(|earlier| *earlier != id)
        {
            self.record_departure(history, old, id);
            let period = Period { is_pending: true, ..self.new_period(history, new, earlier) };
            history.begin_period(&new.address, period);
            return;
        }
        let revived = self.revived_grants(history, &new.address, &id);
        let Some(last) = history.periods.last_mut() else {
            // The default id changes when the same local part appears in another user domain, or
            // disappears from it. Store the present id, so that the person keeps their record.
            if self.after.routes().first_id(new) != id {
                history.periods.push(Period { id, ..Period::default() });
            }
            return;
        };
        // Histories are stored before a change becomes active, so a change that then failed may
        // have recorded the departure of this person, who is still here. Reopen their period.
        if self.moment.cause == Cause::Push {
            last.until_ms = 0;
        }
        // Other changes leave that record in place, and the loss of a password must not make it count.
        let after = self.after.routes();
        if last.until_ms != 0 && !after.knows_as_before(new, last.presence) {
            last.presence = after.standing(new);
        }
        // A void grant that has been removed is forgotten, so that it applies to the present holder
        // if it is added again.
        last.void_grants.retain(|grant| self.old_grants(&new.address).contains(grant));
        last.void_grants.extend(revived);
    }

    /// Ends the period of the person `id`, and records what is needed to recognize their return.
    fn record_departure(&self, history: &mut History, old: &Mailbox, id: String) {
        let routes = self.before.routes();
        let standing = routes.standing(old);
        let mut held = self.old_grants(&old.address);
        let is_known = old.is_listed()
            || standing.has_login
            || !held.is_empty()
            || Account::of_record(&id).has_record(self.before.tables());
        let mut last = match history.periods.pop() {
            Some(last) => last,
            None if is_known => Period { id, ..Period::default() },
            // Nothing shows that this was more than an alias.
            None => {
                let at_ms = self.moment.now_ms;
                history.hand_over(Handover {
                    id: NOBODY.to_owned(),
                    at_ms,
                    goes_to_new_account: false,
                });
                return;
            }
        };
        held.retain(|grant| !last.void_grants.contains(grant));
        last.held_grants = held;
        last.presence = standing;
        last.until_ms = self.moment.now_ms;
        last.password_digest = match routes.login_entry(&old.address) {
            Some((_, hash)) => password_digest(hash),
            None => history.last_lost_digest(),
        };
        history.periods.push(last);
    }

    /// Begins a period for the holder of a new mailbox, who may be a returning person.
    fn record_arrival(&self, history: &mut History, new: &Mailbox) {
        // A change that has failed may have announced a new person, who never came.
        history.periods.pop_if(|last| {
            last.until_ms == 0
                && last.is_of_new_person()
                && !Account::of_record(&last.id).has_record(self.before.tables())
        });
        let mut moved_holder = None;
        if let Some(MovingHolder { id, former_address }) = self.holder_moving_to(new) {
            history.inherit_lost_passwords(self.before.routes().lost_passwords(&former_address));
            moved_holder = Some(id);
        }
        if history.periods.is_empty() {
            if let Some(id) = moved_holder {
                let presence = self.after.routes().standing(new);
                history.periods.push(Period { id, presence, ..Period::default() });
                return;
            }
            let id = self.after.routes().first_id(new);
            if !Account::of_record(&id).has_record(self.before.tables()) {
                return;
            }
            // Its owner has left before departures were recorded.
            history.periods.push(Period { id, ..Period::default() });
        }

        // If nothing identifies a returning person, the empty id stands for a new one.
        let known_holder = self.holder_at_rollback_target(history).or(moved_holder);
        let id = known_holder
            .or_else(|| self.holder_of_password(history, new))
            .or_else(|| self.holder_lost_in_grace(history, new))
            .unwrap_or_default();
        let period = self.new_period(history, new, id);
        history.begin_period(&new.address, period);
    }

    /// Returns the period that begins for a person, who gets no grants but their own and new ones.
    fn new_period(&self, history: &History, new: &Mailbox, id: String) -> Period {
        let inherited_grants = self
            .inherited_grants
            .get_or_init(|| Grants::new(self.before.tables(), self.after.routes()));
        let mut void_grants = inherited_grants.held_by(&new.address);
        let held_grants = grants_last_held(history, &id).to_vec();
        void_grants.retain(|grant| !held_grants.contains(grant));
        void_grants.extend(self.revived_grants(history, &new.address, &id));
        Period {
            id,
            since_ms: self.moment.now_ms,
            void_grants,
            held_grants,
            presence: self.after.routes().standing(new),
            survives_rollback: matches!(
                self.moment.cause,
                Cause::Change | Cause::ChangeInGrace { .. }
            ),
            ..Period::default()
        }
    }

    /// Returns the grants of other people that a rollback brings back.
    fn revived_grants(&self, history: &History, address: &str, id: &str) -> Vec<String> {
        let is_rollback = matches!(self.moment.cause, Cause::Rollback { .. });
        let periods_of_others = history.periods.iter().filter(|it| it.id != id || id == NOBODY);
        let grants_of_others: BTreeSet<&String> =
            periods_of_others.flat_map(|it| it.held_grants.iter().chain(&it.void_grants)).collect();
        if !is_rollback || grants_of_others.is_empty() {
            return Vec::new();
        }
        let old_grants = self.old_grants(address);
        let new_grants =
            self.new_grants.get_or_init(|| Grants::new(self.after.tables(), self.after.routes()));
        let mut grants = new_grants.held_by(address);
        grants.retain(|grant| grants_of_others.contains(grant) && !old_grants.contains(grant));
        let own_grants = grants_last_held(history, id);
        grants.retain(|grant| !own_grants.contains(grant));
        grants
    }

    /// Returns the grants that name an address before the change.
    fn old_grants(&self, address: &str) -> Vec<String> {
        let grants =
            self.old_grants.get_or_init(|| Grants::new(self.before.tables(), self.before.routes()));
        grants.held_by(address)
    }

    /// Returns the person who held an address when the version of a rollback was pushed.
    fn holder_at_rollback_target(&self, history: &History) -> Option<String> {
        let Cause::Rollback { pushed_ms } = self.moment.cause else { return None };
        // A rollback that takes away the new name of a rename gives the person their old one back.
        // Suppose that `kim` was renamed to `lee`, and this is the history of `kim`. The person
        // returns if nobody has been given `kim` since, they held it when the target was pushed,
        // they are still called `lee`, and the target has no mailbox `lee`.
        if let Some(renamed) = history.period_ended_by_rename(self.before.tables())
            && let Some(new_address) = &renamed.moved_to
            && renamed.contains(pushed_ms)
            && self.before.routes().present_address(&renamed.id, new_address).as_ref()
                == Some(new_address)
            && self.after.routes().own_mailbox(new_address).is_none()
        {
            return Some(renamed.id.clone());
        }
        // A period that survives rollbacks counts even if it began after the target was pushed.
        let mut periods = history.periods.iter();
        let period = periods.rfind(|it| it.since_ms <= pushed_ms || it.survives_rollback)?;
        let applies = pushed_ms < period.since_ms || period.contains(pushed_ms);
        if applies { Some(period.id.clone()) } else { None }
    }

    /// Returns the person whose salted password hash comes back. An initial password that several
    /// users share identifies nobody.
    fn holder_of_password(&self, history: &History, new: &Mailbox) -> Option<String> {
        let routes = self.after.routes();
        let (_, hash) = routes.login_entry(&new.address)?;
        let counts = self.hash_counts.get_or_init(|| count_password_hashes(self.after));
        let is_personal = hash.starts_with(['$', '{']) && counts.get(hash) == Some(&1);
        if !is_personal {
            return None;
        }
        let period =
            history.periods.iter().rfind(|it| it.password_digest == password_digest(hash))?;
        Some(period.id.clone())
    }

    /// Returns the person who has lost a mailbox in a grace period that still lasts, unless it
    /// comes back with another password. A table cannot be rolled back, so this takes the place of
    /// [`Self::holder_at_rollback_target`].
    fn holder_lost_in_grace(&self, history: &History, new: &Mailbox) -> Option<String> {
        let Cause::ChangeInGrace { since_ms } = self.moment.cause else { return None };
        let last = history.periods.last()?;
        let routes = self.after.routes();
        let login = routes.login_entry(&new.address);
        let digest = login.map(|(_, hash)| password_digest(hash)).unwrap_or_default();
        let has_returned =
            last.until_ms >= since_ms && last.moved_to.is_none() && last.password_digest == digest;
        if has_returned { Some(last.id.clone()) } else { None }
    }

    /// Returns the person whose mailbox moves here from another domain.
    fn holder_moving_to(&self, new: &Mailbox) -> Option<MovingHolder> {
        let before = self.before.routes();
        before.namesakes(new.local()).iter().filter(|it| **it != new.address).find_map(|address| {
            let id = before.holder(&before.own_mailbox(address)?)?;
            let leads_here = self.after.routes().mailbox(address)?.address == new.address;
            if leads_here {
                Some(MovingHolder { id, former_address: address.clone() })
            } else {
                None
            }
        })
    }

    /// Notes that an alias no longer leads to the same person, whose mail the next one must not see.
    fn record_handover(&self, address: &str, history: &mut History) {
        let before = self.before.routes();
        let after = self.after.routes();
        // A handover is worth storing for an address that has been in use, if users can see past
        // mail on their pages, or the address could be a user's name, or it has led to a mailbox.
        let shows_mail = self.before.offers(UserPage::Mail) || self.before.offers(UserPage::Spam);
        let may_be_login = before.is_user_domain(AddrSpec::new(address).domain());
        let has_been_in_use = before.is_routed(address) || !history.handovers.is_empty();
        if !has_been_in_use {
            return;
        }
        let old = before.mailbox(address);
        if !(shows_mail || may_be_login || old.is_some()) {
            return;
        }
        let new = after.mailbox(address);
        let has_same_mailbox =
            old.as_ref().map(|it| &it.address) == new.as_ref().map(|it| &it.address);
        // Comparing the mailboxes is not enough for the alias of somebody who has left, because it
        // may lead to no mailbox both before and after it is deleted. We also note whether it goes
        // to an account that this change creates. A colleague who takes over a leaver's alias gets
        // its queued mail, but a newcomer who happens to have the same name must not.
        let is_deleted = may_be_login && before.is_routed(address) && !after.is_routed(address);
        let goes_to_new_account = may_be_login
            && new.is_some_and(|new| new.address != address && self.is_newly_listed(&new));
        let is_redirected = !has_same_mailbox && (before.is_routed(address) || goes_to_new_account);
        if is_redirected || is_deleted {
            // The id is empty (`NOBODY`) if the alias has not led to one present person.
            let id = old.and_then(|old| before.holder(&old)).unwrap_or_default();
            history.hand_over(Handover { id, at_ms: self.moment.now_ms, goes_to_new_account });
        }
    }

    /// Whether a table lists a mailbox after the change, and none did before.
    fn is_newly_listed(&self, mailbox: &Mailbox) -> bool {
        let before = self.before.routes();
        mailbox.is_listed()
            && !before.own_mailbox(&mailbox.address).is_some_and(|old| old.is_listed())
    }
}

/// Returns the grants that are recorded for the latest period of the person `id`.
fn grants_last_held<'a>(history: &'a History, id: &str) -> &'a [String] {
    if id == NOBODY {
        return &[];
    }
    let Some(period) = history.periods.iter().rfind(|it| it.id == id) else { return &[] };
    &period.held_grants
}

/// Returns how many users have each password hash.
fn count_password_hashes(configuration: &Configuration) -> HashMap<&str, usize> {
    let mut counts = HashMap::new();
    for (_, hash, _) in configuration.tables().entries(PASSWORDS) {
        *counts.entry(hash).or_default() += 1;
    }
    counts
}

#[cfg(test)]
#[path = "turnover_tests.rs"]
mod tests;
