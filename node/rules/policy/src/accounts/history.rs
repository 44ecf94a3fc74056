//! The people who have held an address.
//!
//! A user's settings (their *record*) are stored under the person's id, not under the address. A
//! later owner of the address has another id, so a departure destroys nothing and can be undone.
//! Most addresses have no history.
//!
//! A history is one line of the table [`NAMES`], made of words of the form `NAME=VALUE,VALUE…`:
//!
//! - `owner=ID,SINCE,UNTIL,DIGEST,FLAG…` is a [`Period`]. The words `void`, `held`, `moved` and
//!   `renamed` add to the period before them.
//! - `alias=ID,TIME` is a [`Handover`].
//! - `lost=DIGEST,CREDENTIAL…` is a [`LostPassword`]. The word `dormant` adds to the one before it.
//!
//! For example, in `owner=kim,0,5,ab,login owner=kim@a.example%2f9,9,0,,mailbox`, the person `kim`
//! held the address until the time 5. It was then vacant until the time 9, when it went to a new
//! person with the id `kim@a.example/9`, who still has it.
//!
//! Unknown words are ignored, so that a node can read what a newer version has written.

use ppsw_base::people::Entry;

use super::{
    Account, secret_hash,
    words::{escaped, push_word, unescaped},
};
use crate::tables::Tables;

/// The table with a line for each address that has a history.
pub(crate) const NAMES: &str = "accounts/names/records";

/// The id of a person who was erased, and of the members of a group.
pub(crate) const NOBODY: &str = "";

/// Periods and handovers that are kept of one address.
const ENTRIES_KEPT_MAX: usize = 32;

/// The ways in which the tables know a person.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AccountPresence {
    /// They have an entry in `users/passwd`.
    pub(crate) has_login: bool,
    /// The routers accept their address.
    pub(crate) has_address: bool,
    /// Their mail can be delivered, and not only redirected.
    pub(crate) has_mailbox: bool,
}

impl AccountPresence {
    /// Whether a person still has everything that they had `before`. Somebody with a login may lose
    /// the mailbox, because a redirection can replace it.
    pub(crate) const fn is_still_present(self, before: Self) -> bool {
        (self.has_login || !before.has_login)
            && (self.has_address || !before.has_address)
            && (self.has_mailbox || !before.has_mailbox || before.has_login)
    }
}

/// The time in which one person has held an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Period {
    /// See [`super::Account::id`].
    pub id: String,
    /// 0 for the first known owner.
    pub since_ms: u64,
    /// 0 until the person leaves.
    pub until_ms: u64,
    /// The grants that name the address, but were meant for somebody else.
    ///
    /// For example, if `users/helpdesk` still names a person who has left, the next owner of their
    /// address must not become a member of the help desk.
    pub void_grants: Vec<String>,
    /// The grants that the person had at the end. These become valid again if the person returns.
    pub(crate) held_grants: Vec<String>,
    pub(crate) presence: AccountPresence,
    /// A digest of their last entry in `users/passwd`, or empty. If the same salted hash comes back
    /// later, it shows that this person has returned, and is not a new owner of the name.
    pub(crate) password_digest: String,
    /// The period was not begun by a new version of the tables, so no rollback undoes it.
    pub(crate) survives_rollback: bool,
    /// A rollback is replacing one owner by another, and meanwhile neither counts.
    pub(crate) is_pending: bool,
    /// It began with a new password for a mailbox that had stayed, so it gets the queued mail of
    /// the period before.
    pub(crate) inherits_mail: bool,
    /// The address that the person took instead, if a rename has ended this period.
    pub(crate) moved_to: Option<String>,
    /// The rename that has given this period to its person.
    pub(crate) rename: Option<Rename>,
}

/// The facts that are needed to undo a rename.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rename {
    /// The address that the person had before.
    pub(crate) from: String,
    /// The id of whoever held the new address.
    pub(crate) displaced_account_id: String,
    pub(crate) prior_use: PriorUse,
}

impl Rename {
    /// Parses the values of the word `renamed`.
    fn from_values(mut values: impl Iterator<Item = String>) -> Option<Self> {
        let from = values.next()?;
        let displaced_account_id = values.next()?;
        let is_in_use = values.next()? == IN_USE;
        let prior_use = PriorUse { is_in_use, tables: values.collect() };
        Some(Self { from, displaced_account_id, prior_use })
    }

    fn push_word(&self, words: &mut Vec<String>) {
        let Self { from, displaced_account_id, prior_use } = self;
        let state = if prior_use.is_in_use { IN_USE } else { "unused" };
        let fixed = [from.clone(), displaced_account_id.clone(), state.to_owned()];
        push_word(words, "renamed", &[&fixed[..], &prior_use.tables].concat());
    }
}

/// The use that a name has had before somebody was renamed to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PriorUse {
    /// There were signs of use, so the rename was forced.
    pub is_in_use: bool,
    /// The tables that named it. Neither the rename nor its reversal changes them.
    pub tables: Vec<String>,
}

impl Period {
    /// Whether [`History::begin_period`] has made the id for this period.
    pub(crate) fn is_of_new_person(&self) -> bool {
        self.id.ends_with(&format!("/{}", self.since_ms))
    }

    /// Whether release 0.5.0 may have ended this period only because the person's password was
    /// removed.
    ///
    /// That release recorded a departure in this case, although the mailbox stayed. The history
    /// does not say why a period ended, so we can only recognise candidates: the person had a login
    /// and a mailbox, their period is over, and they were neither renamed nor erased.
    pub(crate) fn may_have_lost_password(&self) -> bool {
        let had_both = self.presence.has_login && self.presence.has_mailbox;
        had_both && self.until_ms > 0 && self.moved_to.is_none() && self.id != NOBODY
    }

    pub(crate) const fn contains(&self, at_ms: u64) -> bool {
        self.since_ms <= at_ms && (self.until_ms == 0 || at_ms < self.until_ms)
    }

    /// Parses the values of the word `owner`.
    fn from_values(mut values: impl Iterator<Item = String>) -> Option<Self> {
        let id = values.next()?;
        let since_ms = values.next()?.parse().ok()?;
        let until_ms = values.next()?.parse().ok()?;
        let password_digest = values.next()?;
        let flags: Vec<String> = values.collect();
        let [has_login, has_address, has_mailbox, survives_rollback, is_pending, inherits_mail] =
            FLAGS.map(|flag| flags.iter().any(|it| it == flag));
        Some(Self {
            id,
            since_ms,
            until_ms,
            presence: AccountPresence { has_login, has_address, has_mailbox },
            password_digest,
            survives_rollback,
            is_pending,
            inherits_mail,
            ..Self::default()
        })
    }

    /// Appends the word `owner`, and the words that add to it.
    fn push_words(&self, words: &mut Vec<String>) {
        let AccountPresence { has_login, has_address, has_mailbox } = self.presence;
        let flags = [
            has_login,
            has_address,
            has_mailbox,
            self.survives_rollback,
            self.is_pending,
            self.inherits_mail,
        ];
        let mut values = vec![
            self.id.clone(),
            self.since_ms.to_string(),
            self.until_ms.to_string(),
            self.password_digest.clone(),
        ];
        for (flag, is_set) in FLAGS.into_iter().zip(flags) {
            if is_set {
                values.push(flag.to_owned());
            }
        }

        push_word(words, "owner", &values);
        push_word(words, "void", &self.void_grants);
        push_word(words, "held", &self.held_grants);
        push_word(words, "moved", self.moved_to.as_slice());
        if let Some(rename) = &self.rename {
            rename.push_word(words);
        }
    }
}

/// The end of the time in which an alias has led to a person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Handover {
    pub(crate) id: String,
    pub(crate) at_ms: u64,
    /// The same change has given the alias to somebody who had no account before.
    pub(crate) goes_to_new_account: bool,
}

impl Handover {
    /// Parses the values of the word `alias`.
    fn from_values(mut values: impl Iterator<Item = String>) -> Option<Self> {
        let id = values.next()?;
        let at_ms = values.next()?.parse().ok()?;
        let goes_to_new_account = values.next().is_some_and(|flag| flag == TO_NEWCOMER);
        Some(Self { id, at_ms, goes_to_new_account })
    }

    fn push_word(&self, words: &mut Vec<String>) {
        let mut values = vec![self.id.clone(), self.at_ms.to_string()];
        if self.goes_to_new_account {
            values.push(TO_NEWCOMER.to_owned());
        }
        push_word(words, "alias", &values);
    }
}

/// A password that was taken out of `users/passwd` while its owner stayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LostPassword {
    /// See [`password_digest`].
    pub(crate) digest: String,
    /// The grants of the owner's application passwords and API tokens. A thief may have made them,
    /// so they work only if this very password returns, as after a wrong push.
    pub(crate) credentials: Vec<String>,
    /// The id of the owner, until a change finds them with a password again. Without one, they are
    /// *dormant*: they may have left, so they cannot sign on, and their mail is not forwarded.
    pub(crate) dormant_id: Option<String>,
}

impl LostPassword {
    pub(crate) fn is_awaited_by(&self, id: &str) -> bool {
        self.dormant_id.as_deref() == Some(id)
    }
}

/// Identifies an entry of `users/passwd`.
pub(crate) fn password_digest(hash: &str) -> String {
    secret_hash(hash.as_bytes())[..16].to_owned()
}

/// The past of an address, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    pub(crate) periods: Vec<Period>,
    pub(crate) handovers: Vec<Handover>,
    pub(crate) lost_passwords: Vec<LostPassword>,
}

impl History {
    /// Reads the history of an address, which is empty if none is stored.
    pub(crate) fn of(tables: &Tables, address: &str) -> Self {
        if !tables.has(NAMES) {
            return Self::default();
        }
        tables.get(NAMES, &escaped(address)).map(Self::read).unwrap_or_default()
    }

    /// Iterates over the addresses that have a history.
    pub(crate) fn all(tables: &Tables) -> impl Iterator<Item = (String, Self)> {
        tables.entries(NAMES).map(|(key, value, _)| (unescaped(key), Self::read(value)))
    }

    /// Iterates over the addresses whose history mentions a person, without parsing each line.
    pub(crate) fn addresses_of(tables: &Tables, id: &str) -> impl Iterator<Item = String> {
        let mention = format!("={},", escaped(id));
        let lines = tables.entries(NAMES).filter(move |(_, value, _)| value.contains(&mention));
        lines.map(|(key, ..)| unescaped(key))
    }

    /// Returns the person who got the mail of the address at a time, if that is recorded.
    pub(crate) fn id_at(&self, at_ms: u64) -> Option<&str> {
        let period = self.periods.iter().rfind(|it| it.contains(at_ms));
        // A handover names the person to whom the alias led until then, so the first one after
        // `at_ms` applies. If a period covers `at_ms` too, the handover wins only if it took place
        // within that period.
        let handover = self.handovers.iter().find(|it| at_ms < it.at_ms);
        match (period, handover) {
            (Some(period), Some(handover)) if period.contains(handover.at_ms) => Some(&handover.id),
            (Some(period), _) => Some(&period.id),
            (None, handover) => handover.map(|it| it.id.as_str()),
        }
    }

    /// Whether the present owner gets the queued mail of the person who had the address at a time.
    pub(crate) fn passes_mail_on(&self, at_ms: u64) -> bool {
        let mut later = self.periods.iter().filter(|period| period.since_ms > at_ms).peekable();
        later.peek().is_some() && later.all(|period| period.inherits_mail)
    }

    /// Returns the earliest time from which the address has had its present owner.
    pub(crate) fn held_since(&self) -> u64 {
        let period = self.periods.last().map_or(0, |period| period.since_ms);
        let handover = self.handovers.last().map_or(0, |handover| handover.at_ms);
        period.max(handover)
    }

    /// Returns the period that a rename has ended, if nobody has been given the address since. If
    /// the routers still accept the address, the rename adds a period with a placeholder as its
    /// owner, which is skipped here.
    pub(crate) fn period_ended_by_rename(&self, tables: &Tables) -> Option<&Period> {
        let (last, earlier) = self.periods.split_last()?;
        if last.moved_to.is_some() {
            return Some(last);
        }
        let renamed = earlier.last().filter(|period| period.moved_to.is_some())?;
        // No flag marks a placeholder, so we recognise it by how a rename creates it: no push began
        // it, it starts at the instant of the rename, and it has a newly made id. Once somebody has
        // stored settings under that id, it counts as a real owner.
        let is_placeholder = last.survives_rollback
            && last.since_ms == renamed.until_ms
            && last.is_of_new_person()
            && !Account::of_record(&last.id).has_record(tables);
        if is_placeholder { Some(renamed) } else { None }
    }

    /// Ends the last period, and appends `period`. If its id is empty, it gets the id of a new
    /// person, `ADDRESS/SINCE`.
    pub(crate) fn begin_period(&mut self, address: &str, mut period: Period) {
        if let Some(last) = self.periods.last_mut() {
            // Start times must increase even if the clock does not, because the time is all that
            // distinguishes the ids of two new people at the same address.
            period.since_ms = period.since_ms.max(last.since_ms.saturating_add(1));
            if last.until_ms == 0 {
                last.until_ms = period.since_ms;
            }
        }
        if period.id == NOBODY {
            period.id = format!("{address}/{}", period.since_ms);
        }
        self.periods.push(period);
        // The first period stays, because older forwardings to the address mean that person.
        if self.periods.len() > ENTRIES_KEPT_MAX {
            self.periods.remove(1);
        }
    }

    /// Records a handover, unless the last one has the same time.
    pub(crate) fn hand_over(&mut self, handover: Handover) {
        if self.handovers.last().is_none_or(|last| last.at_ms != handover.at_ms) {
            self.handovers.push(handover);
        }
        if self.handovers.len() > ENTRIES_KEPT_MAX {
            self.handovers.remove(0);
            // The oldest entry now also covers the time of the dropped one, so it must name nobody.
            self.handovers[0].id.clear();
        }
    }

    /// Returns the lost password whose removal has disabled an application password or API token.
    pub(crate) fn lost_with(&self, credential: &str) -> Option<&LostPassword> {
        self.lost_passwords.iter().find(|lost| lost.credentials.iter().any(|it| it == credential))
    }

    /// Returns the digest of the password that was lost last, unless it identifies an earlier
    /// owner.
    ///
    /// It is stored for a person who leaves after their password was removed, so that the return of
    /// that password can still identify them. The result is empty if there is no such digest.
    pub(crate) fn last_lost_digest(&self) -> String {
        let Some(lost) = self.lost_passwords.last() else { return String::new() };
        if self.periods.iter().any(|period| period.password_digest == lost.digest) {
            return String::new();
        }
        lost.digest.clone()
    }

    /// Takes over the lost passwords of a person who comes from another address.
    pub(crate) fn inherit_lost_passwords(&mut self, former: Vec<LostPassword>) {
        for lost in former {
            if !self.lost_passwords.contains(&lost) {
                self.lost_passwords.push(lost);
            }
        }
    }

    fn read(value: &str) -> Self {
        let mut history = Self::default();
        for word in value.split_whitespace() {
            if history.read_word(word).is_none() {
                tracing::debug!(word, "{NAMES}: ignoring a word that this version does not know");
            }
        }
        history
    }

    /// Adds what one stored word says. Returns `None` if it is unknown or malformed.
    fn read_word(&mut self, word: &str) -> Option<()> {
        let (name, values) = word.split_once('=')?;
        let mut values = values.split(',').map(unescaped);
        match name {
            "owner" => self.periods.push(Period::from_values(values)?),
            "void" => self.periods.last_mut()?.void_grants.extend(values),
            "held" => self.periods.last_mut()?.held_grants.extend(values),
            "moved" => self.periods.last_mut()?.moved_to = Some(values.next()?),
            "renamed" => self.periods.last_mut()?.rename = Some(Rename::from_values(values)?),
            "alias" => self.handovers.push(Handover::from_values(values)?),
            "lost" => {
                let digest = values.next()?;
                let credentials = values.collect();
                self.lost_passwords.push(LostPassword { digest, credentials, dormant_id: None });
            }
            "dormant" => self.lost_passwords.last_mut()?.dormant_id = Some(values.next()?),
            _ => return None,
        }
        Some(())
    }

    /// Returns the line for the table.
    pub(crate) fn table_line(&self, address: &str) -> Entry {
        let mut words = Vec::new();
        for period in &self.periods {
            period.push_words(&mut words);
        }
        for handover in &self.handovers {
            handover.push_word(&mut words);
        }
        for LostPassword { digest, credentials, dormant_id } in &self.lost_passwords {
            push_word(&mut words, "lost", &[std::slice::from_ref(digest), credentials].concat());
            push_word(&mut words, "dormant", dormant_id.as_slice());
        }
        let value = if words.is_empty() { None } else { Some(words.join(" ")) };
        Entry { table: NAMES.to_owned(), key: escaped(address), value }
    }
}

const TO_NEWCOMER: &str = "newcomer";
const IN_USE: &str = "used";

/// The stored names of a period's flags, in the order in which they are read and written.
const FLAGS: [&str; 6] = ["login", "address", "mailbox", "firm", "pending", "heir"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_stays() {
        let value = "owner=kim,0,5,ab,login,address held=users%2fhelpdesk moved=jo@a.example \
                     renamed=al@a.example,al,used,lists%2fa%2fmembers \
                     owner=kim@a.example%2f9,9,0,,mailbox,firm void=users%2fhelpdesk alias=lee,8 \
                     lost=cd,ef,01 dormant=kim";
        let history = History::read(value);
        assert_eq!(history.table_line("kim@a.example").value.unwrap(), value);
        let owners = [4, 6, 8, 9].map(|at_ms| history.id_at(at_ms));
        assert_eq!(owners, [Some("kim"), Some("lee"), None, Some("kim@a.example/9")]);
    }
}
