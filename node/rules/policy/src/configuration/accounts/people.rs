//! Renames, removes and restores people for the administrator. These functions change nothing
//! themselves: each returns the table entries that the caller must store.
//!
//! A person's choices are stored in a record under their id, and the [`History`] of an address says
//! which id has held it in each [`Period`]. Records never move. Instead, the ids in the histories
//! are replaced:
//!
//! - A rename gives the periods of the new address to the person, and ends theirs at the old one.
//! - A removal erases the record, and gives the person's periods to [`NOBODY`].
//! - A restoration gives the period of a supposed newcomer to their predecessor.
//!
//! The first owner of `anna@example.org` has the id `anna`, or the whole address if that would be
//! ambiguous. A later owner gets an id of the form `ADDRESS/TIME`, and so does not inherit the
//! record.

use std::collections::{BTreeMap, HashSet};

use ppsw_base::people::{Entry, Moment};
use ppsw_mail::canonical_user;

use crate::{
    accounts::{
        Account, PriorUse,
        history::{History, LostPassword, NOBODY, Period, Rename},
    },
    configuration::Configuration,
};

impl Configuration {
    /// Returns the account under which something is kept about a name, even if its owner has left.
    ///
    /// A record under exactly this name that belongs to no account comes first, so that the
    /// administrator can rename or remove those that [`Self::unclear_records`] reports. Otherwise
    /// the result is the present owner of the name or, if there is none, its last recorded owner.
    #[must_use]
    pub fn account_on_file(&self, name: &str) -> Option<Account> {
        let routes = self.routes();
        let name = canonical_user(name);
        let unclaimed = Account::of_record(&name);
        if unclaimed.has_record(self.tables()) && !self.is_claimed(&name) {
            return Some(unclaimed);
        }
        let address = routes.qualified(&name);
        match routes.history(&address).periods.pop() {
            Some(last) if self.account(&name).is_none() => {
                Some(Account { address, name, id: last.id })
            }
            _ => routes.person_named(&name),
        }
    }

    /// Whether the record with this id is that of a present or former account.
    fn is_claimed(&self, id: &str) -> bool {
        if self.first_owner(id).is_some() {
            return true;
        }
        let mut periods = History::all(self.tables()).flat_map(|(_, history)| history.periods);
        periods.any(|period| period.id == id)
    }

    /// Returns the present account whose id is derived from its address or local part.
    fn first_owner(&self, id: &str) -> Option<Account> {
        let names =
            if id.contains('@') { vec![id.to_owned()] } else { self.routes().namesakes(id) };
        names.iter().filter_map(|name| self.owner_of(name)).find(|account| account.id == id)
    }

    /// Returns the present accounts whose stored record contains a text.
    #[must_use]
    pub fn accounts_with(&self, text: &str) -> Vec<Account> {
        let addresses = self.addresses_by_latest_owner();
        let mut accounts = Vec::new();
        for (id, record) in Account::stored(self.tables()) {
            if record.contains(text) {
                let recorded_addresses = addresses.get(&id).map(Vec::as_slice).unwrap_or_default();
                accounts.extend(self.present_account_with_id(&id, recorded_addresses));
            }
        }
        accounts
    }

    /// Groups the addresses that have a history by the id of their latest owner.
    fn addresses_by_latest_owner(&self) -> BTreeMap<String, Vec<String>> {
        let mut addresses: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (address, mut history) in History::all(self.tables()) {
            if let Some(last) = history.periods.pop() {
                addresses.entry(last.id).or_default().push(address);
            }
        }
        addresses
    }

    /// Looks for an account at these addresses, and then at those from which its id may be derived.
    fn present_account_with_id(&self, id: &str, addresses: &[String]) -> Option<Account> {
        for address in addresses {
            if let Some(owner) = self.owner_of(address)
                && owner.id == id
            {
                return Some(owner);
            }
        }
        self.first_owner(id)
    }

    /// Returns the other addresses and aliases that a person has had.
    #[must_use]
    pub fn former_addresses(&self, account: &Account) -> Vec<String> {
        let addresses = History::addresses_of(self.tables(), &account.id);
        addresses.filter(|address| *address != account.address).collect()
    }

    /// Describes the records of older versions whose owner is in doubt.
    ///
    /// Older versions stored a record under the local part alone, which is ambiguous if several
    /// domains have that name. A description then begins like this:
    ///
    /// ```text
    /// The choices stored for anna are not applied, as they may be those of anna@a.example or
    /// anna@b.example. Assign them with …
    /// ```
    #[must_use]
    pub fn unclear_records(&self) -> Vec<String> {
        let periods = History::all(self.tables()).flat_map(|(_, history)| history.periods);
        let claimed: HashSet<String> = periods.map(|period| period.id).collect();

        let mut unclear = Vec::new();
        for id in Account::stored_ids(self.tables()) {
            if id.contains('@') || claimed.contains(&id) {
                continue;
            }
            let Some(doubt) = self.doubt_about_record(&id) else { continue };
            unclear.push(format!(
                "The choices stored for {id} {doubt}. Assign them with `ppswctl user rename {id} \
                 ADDRESS`, or erase them with `ppswctl user remove {id}`."
            ));
        }
        unclear.sort();
        unclear
    }

    /// Says what is wrong with the choices stored under a local part, unless their owner is clear.
    fn doubt_about_record(&self, id: &str) -> Option<String> {
        let routes = self.routes();
        let names = routes.namesakes(id);
        let mailboxes: Vec<_> = names.iter().filter_map(|name| routes.own_mailbox(name)).collect();
        let doubt = match mailboxes.iter().find(|it| routes.holder(it).as_deref() == Some(id)) {
            Some(own) if !routes.is_old_alias(own) => return None,
            Some(own) => format!("keep the alias {} an account of its own", own.address),
            None if mailboxes.is_empty() => "belong to no user".to_owned(),
            None => {
                let addresses: Vec<&str> = mailboxes.iter().map(|it| it.address.as_str()).collect();
                format!("are not applied, as they may be those of {}", addresses.join(" or "))
            }
        };
        Some(doubt)
    }

    /// Returns the recorded owners of an account's address, oldest first.
    #[must_use]
    pub fn periods_of(&self, account: &Account) -> Vec<Period> {
        self.routes().history(&account.address).periods
    }

    /// Checks whether renaming `old` to `new` undoes an earlier rename in the other direction. It
    /// does if that rename was forced, or if nothing has happened to the name of `new` since.
    ///
    /// If so, returns how the name of `old` had been used before that rename.
    #[must_use]
    pub fn rename_to_undo(&self, old: &Account, new: &Account) -> Option<PriorUse> {
        let routes = self.routes();
        let periods = routes.history(&old.address).periods.into_iter();
        let mut renames = periods.filter(|it| it.id == old.id).filter_map(|it| it.rename);
        let rename = renames.rfind(|rename| rename.from == new.address)?;
        let original_history = routes.history(&new.address);
        let is_untouched = original_history
            .period_ended_by_rename(self.tables())
            .is_some_and(|it| it.id == old.id);
        if rename.prior_use.is_in_use || is_untouched { Some(rename.prior_use) } else { None }
    }

    /// Gives the address of `new` to the person of `old`. If that undoes a rename, the address of
    /// `old` returns to whoever had it before.
    ///
    /// # Errors
    /// They are the same, or somebody has made choices under the new name.
    pub fn rename_account(
        &self,
        old: &Account,
        new: &Account,
        prior_use: &PriorUse,
        moment: Moment,
    ) -> Result<Vec<Entry>, String> {
        if old.id == NOBODY {
            return Err(format!("{} was removed, so there is nothing to rename", old.name));
        }
        if old.id == new.id {
            return Err(format!("{} and {} are the same person already", old.name, new.name));
        }
        if new.has_record(self.tables()) {
            return Err(format!(
                "{0} has made choices already: erase them with `ppswctl user remove {0}` first",
                new.address
            ));
        }

        let mut new_history = self.history_of(new);
        new_history.inherit_lost_passwords(self.losses_that_follow(old));
        let old_history = if self.rename_to_undo(old, new).is_some() {
            prepare_return(&mut new_history, &old.id);
            Some(returned_to_displaced(self.history_of(old), &old.id))
        } else {
            let from = old.address.clone();
            let rename =
                Rename { from, displaced_account_id: new.id.clone(), prior_use: prior_use.clone() };
            note_rename(&mut new_history, rename);
            self.vacated_history(old, moment).map(|history| with_move(history, old, new))
        };
        replace_person(&mut new_history, &new.id, &old.id);
        let mut entries = vec![new_history.table_line(&new.address)];
        entries.extend(old_history.map(|history| history.table_line(&old.address)));
        Ok(entries)
    }

    /// Returns the removed passwords that follow a person to a new name, so that the credentials
    /// which ended with them stay ended. If the old name has had no password since its last removal,
    /// that removal was a step of the rename.
    fn losses_that_follow(&self, old: &Account) -> Vec<LostPassword> {
        let mut losses = self.routes().lost_passwords(&old.address);
        if self.routes().login_entry(&old.address).is_none() {
            losses.retain(|lost| !lost.is_awaited_by(&old.id));
        }
        losses
    }

    /// Whether some application passwords or tokens of a person will not work after a rename.
    #[must_use]
    pub fn rename_leaves_credentials_ended(&self, old: &Account) -> bool {
        self.losses_that_follow(old).iter().any(|lost| !lost.credentials.is_empty())
    }

    /// Whether a rename revives credentials that ended with a removed password.
    #[must_use]
    pub fn rename_revives_credentials(&self, old: &Account) -> bool {
        let following = self.losses_that_follow(old);
        let losses = self.routes().lost_passwords(&old.address);
        losses.iter().any(|lost| !lost.credentials.is_empty() && !following.contains(lost))
    }

    /// Whether a person has application passwords that need an entry in `users/passwd`, which the
    /// name of `at` lacks.
    #[must_use]
    pub fn lacks_password_for_applications(&self, person: &Account, at: &Account) -> bool {
        let record = person.record(self.tables()).unwrap_or_default();
        record.application_passwords.iter().any(|it| it.needs_entry) && !self.has_password(at)
    }

    /// Whether the removal of a password pauses a person's forwarding and sign-on while they have
    /// the name of `at`. That is their own account, or the one to which a rename takes them.
    #[must_use]
    pub fn is_dormant_at(&self, person: &Account, at: &Account) -> bool {
        self.routes().is_dormant(&Account { id: person.id.clone(), ..at.clone() })
    }

    /// Erases a person. If the tables still have the name, it passes to a new, empty account.
    ///
    /// # Errors
    /// The person was erased before.
    pub fn remove_account(&self, account: &Account, moment: Moment) -> Result<Vec<Entry>, String> {
        if account.id == NOBODY {
            return Err(format!("{} was removed already", account.name));
        }
        let mut all: BTreeMap<String, History> = History::all(self.tables()).collect();
        all.insert(account.address.clone(), self.history_of(account));
        let mut entries = vec![record_deletion(account)];
        for (address, mut history) in all {
            if history.periods.last().is_some_and(|last| last.id == account.id) {
                let at_address = Account { address: address.clone(), ..account.clone() };
                let Some(vacated) = self.vacated_history(&at_address, moment) else { continue };
                history = vacated;
                pass_on_dormancy(&mut history, &account.id);
            }
            for period in history.periods.iter_mut().filter(|it| it.id == account.id) {
                period.moved_to = None;
                period.rename = None;
            }
            let was_mentioned = replace_person(&mut history, &account.id, NOBODY);
            if was_mentioned {
                entries.push(history.table_line(&address));
            }
        }
        Ok(entries)
    }

    /// Declares that the holder of a name is the person who has held it before. Choices that were
    /// made in between are erased. If they are dormant, or the name has had no other holder, this
    /// undoes the effects of the last removal of their password instead.
    ///
    /// # Errors
    /// The tables lack the name, or there is nothing to restore.
    pub fn restore_account(&self, name: &str, moment: Moment) -> Result<Vec<Entry>, String> {
        let routes = self.routes();
        let address = self.account(name).map_or_else(|| routes.qualified(name), |it| it.address);
        let mailbox = routes.own_mailbox(&address).ok_or_else(|| {
            format!("{name} is not in the user tables: add the user, or roll the tables back")
        })?;
        let mut history = routes.history(&address);
        if let Some(undone) = self.loss_to_undo(name) {
            history.lost_passwords.retain(|lost| *lost != undone);
            return Ok(vec![history.table_line(&address)]);
        }
        let holder_id = routes.holder(&mailbox);
        let earlier = predecessor(&history, holder_id.as_deref()).cloned();
        let earlier = earlier.ok_or_else(|| format!("{name} has no earlier choices to restore"))?;
        if let Some(new) = self.renamed_to(&earlier) {
            return Err(format!(
                "{name} was renamed to {new}: undo that with `ppswctl user rename {new} {name}`"
            ));
        }

        history.lost_passwords.iter_mut().for_each(|lost| lost.dormant_id = None);
        let mut entries = Vec::new();
        // If the returning person was taken for a newcomer, the newcomer's periods become theirs.
        // If nobody counts as the holder, they need a new period, which `until_ms: 0` leaves open.
        if let Some(id) = &holder_id {
            replace_person(&mut history, id, &earlier.id);
            entries.push(record_deletion(&Account::of_record(id)));
        } else {
            let presence = routes.standing(&mailbox);
            let period = Period {
                since_ms: moment.now_ms,
                until_ms: 0,
                presence,
                is_pending: false,
                survives_rollback: false,
                moved_to: None,
                rename: None,
                ..earlier.clone()
            };
            history.begin_period(&address, period);
        }
        if let Some(last) = history.periods.last_mut() {
            last.survives_rollback = false;
            // Grants were made void to keep them from a newcomer. Those that the person held when
            // they left apply again.
            last.void_grants.retain(|grant| !earlier.held_grants.contains(grant));
        }
        entries.push(history.table_line(&address));
        Ok(entries)
    }

    /// Returns the removal of a password that the restoration of a name undoes, if it does that.
    fn loss_to_undo(&self, name: &str) -> Option<LostPassword> {
        let routes = self.routes();
        let account = self.account(name)?;
        // A dormant person must get their own choices back, and not those of a predecessor.
        let has_predecessor =
            predecessor(&routes.history(&account.address), Some(&account.id)).is_some();
        if has_predecessor && !routes.is_dormant(&account) {
            return None;
        }
        routes.lost_passwords(&account.address).pop()
    }

    /// Whether the restoration of a name undoes the removal of a password, and not a departure.
    #[must_use]
    pub fn restoration_undoes_removal(&self, name: &str) -> bool {
        self.loss_to_undo(name).is_some()
    }

    /// Whether the restoration of a name revives credentials that ended with a removed password.
    #[must_use]
    pub fn restoration_revives_credentials(&self, name: &str) -> bool {
        self.loss_to_undo(name).is_some_and(|lost| !lost.credentials.is_empty())
    }

    /// Returns the names that have disappeared since a time, and are back as new people.
    #[must_use]
    pub fn restorable(&self, since_ms: u64) -> Vec<Account> {
        let accounts = History::all(self.tables()).filter_map(|(address, history)| {
            let account = self.owner_of(&address).filter(|it| it.address == address)?;
            let earlier = predecessor(&history, Some(&account.id))?;
            let has_left = earlier.until_ms >= since_ms && self.renamed_to(earlier).is_none();
            if has_left { Some(account) } else { None }
        });
        accounts.collect()
    }

    /// Returns the present address of somebody whose period has ended with a rename.
    fn renamed_to(&self, period: &Period) -> Option<String> {
        self.routes().present_address(&period.id, period.moved_to.as_ref()?)
    }

    /// Returns the history of an account's address, with a period for the account.
    fn history_of(&self, account: &Account) -> History {
        let mut history = self.routes().history(&account.address);
        if history.periods.is_empty() {
            history.periods.push(Period { id: account.id.clone(), ..Period::default() });
        }
        history
    }

    /// Returns the history of an address that a person gives up, or `None` if they have no address.
    ///
    /// An account has no address if it stands for an unclaimed record, of which only the id is
    /// known.
    fn vacated_history(&self, account: &Account, moment: Moment) -> Option<History> {
        let routes = self.routes();
        let address = &account.address;
        if !address.contains('@') {
            return None;
        }
        let mut history = self.history_of(account);
        let last = history.periods.last_mut()?;
        // The password must not bring the person back to this name.
        last.password_digest.clear();
        if let Some(mailbox) = routes.own_mailbox(address)
            && routes.holder(&mailbox).is_some()
            && !routes.is_old_alias(&mailbox)
        {
            // The tables still have the mailbox, so it needs an owner. `begin_period` makes up the
            // id of a new person, for whom all present grants are void. This change does not come
            // from a version of the tables, so rolling them back must not undo it.
            let period = Period {
                since_ms: moment.now_ms,
                void_grants: self.grants_of(account),
                presence: routes.standing(&mailbox),
                survives_rollback: true,
                ..Period::default()
            };
            last.held_grants.clone_from(&period.void_grants);
            history.begin_period(address, period);
        } else if last.until_ms == 0 {
            // The period was still open.
            last.until_ms = moment.now_ms;
        }
        Some(history)
    }
}

/// Keeps a name shut out when a dormant person is erased, although it passes to a new account.
fn pass_on_dormancy(history: &mut History, erased: &str) {
    let Some(heir) = history.periods.last() else { return };
    for lost in history.lost_passwords.iter_mut().filter(|lost| lost.is_awaited_by(erased)) {
        lost.dormant_id = Some(heir.id.clone());
        lost.credentials.clear();
    }
}

/// Returns the last period, or if a new person holds the address, the one before theirs.
fn predecessor<'h>(history: &'h History, holder_id: Option<&str>) -> Option<&'h Period> {
    let earlier = match holder_id {
        None => history.periods.last(),
        Some(id) => {
            let first = history.periods.iter().position(|period| period.id == id)?;
            if !history.periods[first].is_of_new_person() {
                return None;
            }
            history.periods[..first].last()
        }
    };
    earlier.filter(|period| period.id != NOBODY)
}

/// Records in the history of a new name how the rename can be undone.
fn note_rename(history: &mut History, rename: Rename) {
    for period in &mut history.periods {
        period.rename = None;
    }
    if let Some(first) = history.periods.iter_mut().find(|it| it.id == rename.displaced_account_id)
    {
        first.rename = Some(rename);
    }
}

/// Records in the history of an old name where its person has gone.
fn with_move(mut history: History, old: &Account, new: &Account) -> History {
    if let Some(period) = history.periods.iter_mut().rfind(|it| it.id == old.id) {
        period.moved_to = Some(new.address.clone());
    }
    history
}

/// Gives the periods that a person has got by a rename back to whoever was displaced.
fn returned_to_displaced(mut history: History, person: &str) -> History {
    let mut displaced = None;
    for period in history.periods.iter_mut().filter(|it| it.id == person) {
        if let Some(rename) = period.rename.take() {
            displaced = Some(rename.displaced_account_id);
        }
        if let Some(id) = &displaced {
            period.id.clone_from(id);
        }
    }
    history
}

/// Prepares the history of an old name for the return of its person, who keeps their grants.
fn prepare_return(history: &mut History, person: &str) {
    let Some(period) = history.periods.iter_mut().rfind(|it| it.id == person) else { return };
    period.moved_to = None;
    let void_grants = period.void_grants.clone();
    if let Some(last) = history.periods.last_mut() {
        last.void_grants = void_grants;
    }
}

/// Replaces a person by another. Returns whether the history mentions them.
fn replace_person(history: &mut History, from: &str, to: &str) -> bool {
    let periods = history.periods.iter_mut().map(|it| &mut it.id);
    let ids = periods.chain(history.handovers.iter_mut().map(|it| &mut it.id));
    let mut is_mentioned = false;
    for id in ids.filter(|id| *id == from) {
        to.clone_into(id);
        is_mentioned = true;
    }
    is_mentioned
}

/// Returns the entry that deletes the record of an account.
fn record_deletion(account: &Account) -> Entry {
    Entry { table: account.table(), key: account.key(), value: None }
}
