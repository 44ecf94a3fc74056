//! Renames, removes and restores people.
//!
//! A command changes the person's account in one [`Operation`]. A rename or removal also edits
//! each table of a domain or list that names them. These are separate writes, so their order is
//! such that an interrupted command can be repeated.
//!
//! A person's choices are stored under their id, which survives a rename. A name has *changed
//! hands* if it now leads to another id.
//!
//! The reply lists what has changed, and what the administrator still has to do by hand. A dry run
//! takes the same steps, but skips the writes.

use ppsw_base::{
    levels::PEOPLE_LEVEL,
    people::{Cause, Moment},
};
use ppsw_control::limits::REASON_BYTES_MAX;
use ppsw_interface::parts::HookError;
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_policy::{
    Configuration,
    accounts::{Account, PriorUse},
    files::control,
};
use ppsw_proto::control::{
    ChangeUserReply, ChangeUserRequest, RenameUser, change_user_request::Change,
};

use super::{
    in_use::{self, Signs},
    mentions::{self, Mention, PASSWORDS},
    named::{NamedUser, is_erased},
    places::{self, Place, Role},
};
use crate::{cluster::Operation, error::PageError, services::Actor, session::User, site::Site};

/// The number of sentences that fit into one reply.
const SENTENCES_MAX: usize = 5_000;

/// Shortens a list of sentences for `ppswctl`.
#[must_use]
pub fn abridged(mut sentences: Vec<String>) -> Vec<String> {
    let omitted = sentences.len().saturating_sub(SENTENCES_MAX);
    sentences.truncate(SENTENCES_MAX);
    if omitted > 0 {
        sentences.push(format!("There are {omitted} more."));
    }
    sentences
}

/// Carries out `ppswctl user rename`, `remove` or `restore` for the administrator `by`.
///
/// # Errors
/// The request is not possible, or was interrupted.
pub async fn change_user(
    site: &Site,
    by: &str,
    request: ChangeUserRequest,
) -> Result<ChangeUserReply, HookError> {
    let ChangeUserRequest { reason, dry_run, change } = request;
    if reason.len() > REASON_BYTES_MAX || control(&reason).is_some() {
        return Err(HookError::Invalid(format!(
            "expected a --reason of up to {REASON_BYTES_MAX} bytes in one line"
        )));
    }
    if !site.cluster.supports(PEOPLE_LEVEL) {
        return Err(HookError::Refused(
            "this needs version 0.4.0 on all nodes: update them".to_owned(),
        ));
    }

    let mut job =
        Job { site, by, reason, is_dry_run: dry_run, changed: Vec::new(), remaining: Vec::new() };
    let result = match change {
        Some(Change::Rename(names)) => job.rename(&names).await,
        Some(Change::Remove(name)) => job.remove(&name).await,
        Some(Change::Restore(name)) => job.restore(vec![canonical_user(&name)]).await,
        Some(Change::RestoreSinceMs(since_ms)) => job.restore_since(since_ms).await,
        None => Err(PageError::Refused("this node does not know the change: update it".to_owned())),
    };
    match result {
        Ok(()) => Ok(ChangeUserReply {
            changed: abridged(job.changed),
            remaining: abridged(job.remaining),
        }),
        // Earlier writes are not rolled back after an error. If `changed` shows that there were
        // any, the last arm tells the administrator to finish the work by repeating the command.
        Err(error) if dry_run || job.changed.is_empty() => Err(error.into()),
        Err(error) => {
            Err(HookError::Refused(format!("only a part was done, so repeat the command: {error}")))
        }
    }
}

/// Finds a person by their own name. An alias may lead to somebody else than the administrator
/// expects, such as a successor.
fn find_by_own_name(site: &Site, typed: &str) -> Result<NamedUser, PageError> {
    let person = NamedUser::from_argument(site, typed)?;
    match person.account.as_ref().map(Account::address) {
        Some(own) if AddrSpec::new(own).local() != AddrSpec::new(&person.typed).local() => {
            Err(PageError::Refused(format!(
                "{typed} is another name of {own}: use that address if you mean this person"
            )))
        }
        _ => Ok(person),
    }
}

/// Whether the account is only a record that an older version stored under a name without a domain.
///
/// A name such as `anna` may mean different people in different domains. The callers therefore
/// change only the record, and leave alone the table entries that have this name.
fn is_legacy_record(person: &NamedUser) -> bool {
    person.account.as_ref().is_some_and(|account| !account.address().contains('@'))
}

/// Refuses to go on if a new configuration has given the name to somebody else since the command
/// began.
///
/// The check has to be inside each [`Operation`], because an operation is run again on the newer
/// configuration if its write conflicts with another one.
fn check_owner(configuration: &Configuration, account: &Account) -> Result<(), String> {
    match configuration.account_on_file(account.address()) {
        Some(current) if current.id() == account.id() => Ok(()),
        _ => Err(format!("{} has just changed hands: check `ppswctl user show`", account.name())),
    }
}

/// Returns the operation that renames a person, provided that neither name has changed hands.
fn rename_operation(from: &Account, to: &Account, prior_use: PriorUse) -> Operation {
    let from = from.clone();
    let to = to.clone();
    Box::new(move |configuration, moment| {
        check_owner(configuration, &from)?;
        check_owner(configuration, &to)?;
        configuration.rename_account(&from, &to, &prior_use, moment)
    })
}

/// Returns the operation that erases an account, provided that its name has not changed hands.
fn remove_operation(account: Account) -> Operation {
    Box::new(move |configuration, moment| {
        check_owner(configuration, &account)?;
        configuration.remove_account(&account, moment)
    })
}

/// Returns the operation that restores all of these names, or fails if any cannot be restored.
fn restore_operation(names: Vec<String>) -> Operation {
    Box::new(move |configuration, moment| {
        let entries = names.iter().map(|name| configuration.restore_account(name, moment));
        Ok(entries.collect::<Result<Vec<_>, _>>()?.concat())
    })
}

const STILL_ENDED: &str = "Replace the application passwords and API tokens that ended with a \
    removed password. They still do not work.";

const REVIVED: &str = "If the removed password was stolen, revoke the application passwords and \
    API tokens that ended with it. This command revives them.";

/// One command while it is carried out, with the sentences for its reply.
struct Job<'a> {
    site: &'a Site,
    /// The administrator who runs the command.
    by: &'a str,
    reason: String,
    is_dry_run: bool,
    /// The changes that the command has made, or would make.
    changed: Vec<String>,
    /// The tasks that are left for the administrator.
    remaining: Vec<String>,
}

impl Job<'_> {
    /// Moves a person's account and rights to a new name. Renaming them back undoes a rename.
    async fn rename(&mut self, names: &RenameUser) -> Result<(), PageError> {
        let RenameUser { old_name: old, new_name: new, force } = names;
        let person = find_by_own_name(self.site, old)?;
        let from = person.account.clone().ok_or_else(|| {
            PageError::Refused(format!("there is no user {old}: check the spelling"))
        })?;
        let to = person.configuration.account(new).ok_or_else(|| {
            PageError::Refused(format!(
                "there is no user {new}: add the name to your user tables first"
            ))
        })?;

        // Try the rename before looking for earlier use of the new name. Otherwise, we might advise
        // the administrator to add `--force`, only to refuse for a reason that it cannot overrule.
        self.try_operation(&rename_operation(&from, &to, PriorUse::default()))?;
        // `prior_use.tables` lists the tables that contained the new name before the rename. Those
        // entries may be a colleague's, so the tables are left alone. An undo reuses the list that
        // the original rename stored, so that it does not carry the colleague's entries away. It
        // also skips the search for signs of use, since the person is returning to their own name.
        let rename_to_undo = person.configuration.rename_to_undo(&from, &to);
        let is_undo = rename_to_undo.is_some();
        let prior_use = match rename_to_undo {
            Some(prior_use) => prior_use,
            None => self.check_prior_use(&to, *force).await?,
        };
        self.report_forwarding(&person.configuration, &from, &to);

        // Edit the tables before renaming the account. Afterwards, the old name would no longer
        // find the person's entries, so an interrupted command could not be repeated.
        if !is_legacy_record(&person) {
            self.copy_lock(&person, &to).await?;
            self.edit_tables(&person, Some(&to), &prior_use.tables).await?;
            if !is_undo {
                self.list_remaining_work(&person);
                self.remaining.push(format!(
                    "Before you give the name {old} to somebody else, run `ppswctl user remove {old}`."
                ));
            }
        }

        let operation = rename_operation(&from, &to, prior_use);
        self.commit("renamed a user", operation).await?;
        self.audit(&person.name, &format!("renamed to {}", to.name()));
        self.changed.push(if is_undo {
            format!("The rename is undone: {new} and {old} each have their own mail again.")
        } else {
            format!(
                "The choices, application passwords and mail of {old} belong to {}.",
                to.address()
            )
        });
        self.report_missing_password(&person.configuration, &from, &to);
        if person.configuration.rename_leaves_credentials_ended(&from) {
            self.remaining.push(STILL_ENDED.to_owned());
        }
        if person.configuration.rename_revives_credentials(&from) {
            self.remaining.push(REVIVED.to_owned());
        }
        Ok(())
    }

    /// Reports the application passwords of a person that will not work under the name of `at`.
    fn report_missing_password(
        &mut self,
        configuration: &Configuration,
        person: &Account,
        at: &Account,
    ) {
        if configuration.lacks_password_for_applications(person, at) {
            self.remaining.push(format!(
                "Application passwords that were created beside a main password work only while \
                 {} has one in users/passwd.",
                at.name()
            ));
        }
    }

    /// Reports the forwarding so that a mistyped new name gets noticed. If that name belongs to a
    /// colleague who has been inactive, nothing else would reveal the mistake.
    fn report_forwarding(&mut self, configuration: &Configuration, from: &Account, to: &Account) {
        if configuration.is_dormant_at(from, to) {
            let name = to.name();
            return self.remaining.push(format!(
                "The password of {name} was removed, so forwarding and sign-on are paused. Add a \
                 password, or run `ppswctl user restore {name}`."
            ));
        }
        let record = from.record(configuration.tables());
        if let Some(forwarding) = record.and_then(|it| it.forwarding) {
            self.changed.push(format!(
                "Mail for {} is forwarded to {}.",
                to.address(),
                forwarding.address
            ));
        }
    }

    /// Returns how the new name has been used so far. A name that seems to be a colleague's is
    /// refused, unless `force` is set.
    async fn check_prior_use(&mut self, to: &Account, force: bool) -> Result<PriorUse, PageError> {
        let Signs { descriptions, prior_use, is_complete } = in_use::signs(self.site, to).await?;
        let name = to.name();
        if !descriptions.is_empty() && !force {
            return Err(PageError::Refused(format!(
                "expected an unused name, but {name} {}: check `ppswctl user show {name}`, and add \
                 --force if that is the same person",
                descriptions.join(" and ")
            )));
        }
        if !is_complete {
            self.remaining.push(format!(
                "Check that {name} was unused, because a part of the mail log could not be searched."
            ));
        }
        Ok(prior_use)
    }

    /// Locks the new name if the old one is locked, so that a rename does not lift a lock.
    async fn copy_lock(&mut self, person: &NamedUser, to: &Account) -> Result<(), PageError> {
        let cluster = &self.site.cluster;
        let Some(lock) = person.locks(self.site).pop() else { return Ok(()) };
        if !self.is_dry_run {
            cluster.lock(to.name(), self.by, &lock.reason).await?;
        }
        self.changed.push(format!("{} is locked too, until you unlock them.", to.name()));
        Ok(())
    }

    /// Erases a person's account, and takes them out of all domains and lists.
    async fn remove(&mut self, name: &str) -> Result<(), PageError> {
        let person = find_by_own_name(self.site, name)?;
        if let Some(account) = person.account.clone()
            && !is_erased(&account)
        {
            self.commit("removed a user", remove_operation(account)).await?;
            self.changed.push(format!(
                "{name} has no web sessions, application passwords, forwarding, choices or rights."
            ));
        }

        if is_legacy_record(&person) {
            self.remaining.push(format!(
                "Only a record of an older version is erased. Check `ppswctl user show {name}`."
            ));
        } else {
            self.edit_tables(&person, None, &[]).await?;
            self.list_remaining_work(&person);
        }
        // A name without an account may still appear in tables that need cleaning up. So we can
        // tell that it is unknown only now, when the steps above have found nothing.
        if person.account.is_none() && self.changed.is_empty() && self.remaining.is_empty() {
            return Err(PageError::Refused(format!("there is no user {name}: check the spelling")));
        }

        self.audit(&person.name, "removed");
        if self.site.has_sign_on() || person.configuration.options().has_login_server() {
            self.remaining.push(format!("Disable {name} in your directory or single sign-on."));
        }
        let retention_note = "Logs, held mail, histories, earlier versions and backups stay until they expire. \
                    Queued mail waits if the address has another owner: redirect or bounce it.";
        self.remaining.push(retention_note.to_owned());
        Ok(())
    }

    /// Restores the names that have disappeared since a time and are back, unless their owners
    /// have made new choices.
    async fn restore_since(&mut self, since_ms: u64) -> Result<(), PageError> {
        let configuration = self.site.cluster.configuration();
        let mut names = Vec::new();
        for account in configuration.restorable(since_ms) {
            let address = account.address().to_owned();
            if configuration.restoration_undoes_removal(&address) {
                self.remaining.push(format!(
                    "{address} is paused, because their password was removed. Run `ppswctl user \
                     restore {address}` to end the pause, and again to restore their choices."
                ));
            } else if account.record(configuration.tables()).is_none() {
                names.push(address);
            } else {
                self.remaining.push(format!("{address} has made new choices. `ppswctl user restore {address}` replaces them."));
            }
        }
        names.sort();
        self.restore(names).await
    }

    async fn restore(&mut self, names: Vec<String>) -> Result<(), PageError> {
        let configuration = self.site.cluster.configuration();
        self.commit("restored users", restore_operation(names.clone())).await?;
        if names.iter().any(|name| configuration.restoration_revives_credentials(name)) {
            self.remaining.push(REVIVED.to_owned());
        }
        for name in names {
            self.audit(&name, "restored");
            self.changed.push(if configuration.restoration_undoes_removal(&name) {
                format!("The effects of removing the password of {name} are undone.")
            } else {
                format!("{name} has their earlier choices and rights.")
            });
            if let Some(account) = configuration.account(&name) {
                self.report_missing_password(&configuration, &account, &account);
            }
        }
        Ok(())
    }

    /// Tries an operation on the current configuration, without storing its result.
    fn try_operation(&self, operation: &Operation) -> Result<(), PageError> {
        let moment = Moment { now_ms: self.site.cluster.now_ms(), cause: Cause::Change };
        operation(&self.site.cluster.configuration(), moment).map(drop).map_err(PageError::Refused)
    }

    /// Checks an operation, and commits it unless this is a dry run.
    async fn commit(&self, default_reason: &str, operation: Operation) -> Result<(), PageError> {
        self.try_operation(&operation)?;
        if !self.is_dry_run {
            let reason = if self.reason.is_empty() { default_reason } else { &self.reason };
            self.site.cluster.change_people(self.by, reason, operation).await?;
        }
        Ok(())
    }

    /// Records in the audit trail what was `done` to a user, such as "removed".
    fn audit(&self, name: &str, done: &str) {
        if !self.is_dry_run {
            let text = format!("was {done} by {}: {}", self.by, self.reason);
            self.site.cluster.audit(Actor::User(name), text.trim_end_matches(": "));
        }
    }

    /// Gives the person's entries in domains and lists to `new`, or removes them if it is `None`.
    /// Entries in `untouched_tables` are only reported.
    async fn edit_tables(
        &mut self,
        person: &NamedUser,
        new: Option<&Account>,
        untouched_tables: &[String],
    ) -> Result<(), PageError> {
        let author = User::program(format!("{} (administrator)", self.by));
        let mut places = places::find(self.site, person).await?;
        for place in places.extract_if(.., |place| untouched_tables.contains(&place.path())) {
            self.remaining.push(format!("{} still names {}.", place.path(), person.name));
        }
        for place in &places {
            self.edit_table(place, person, new, &author).await?;
        }
        if places.iter().any(|place| place.role != Role::TokenOwner) {
            let text =
                "As after a manager's edit, a push does not replace the tables that have changed.";
            self.remaining.push(text.to_owned());
        }
        Ok(())
    }

    /// Moves or removes the person's entries in one table, and reports the result.
    async fn edit_table(
        &mut self,
        place: &Place,
        person: &NamedUser,
        new: Option<&Account>,
        author: &User,
    ) -> Result<(), PageError> {
        let mut draft = place.draft(self.site, person, new).await?;
        if draft.table(Role::Manager.table()).is_some_and(|it| it.entries().is_empty()) {
            self.remaining
                .push(format!("Appoint a manager for {}, which has no other.", place.object));
        }
        // Even a rename may only delete the old entry. That happens if the table has the new name
        // already, or if the entry was meant for an earlier owner of the old name.
        let is_moved = draft.changes().iter().any(|changed| changed.after.is_some());
        if !self.is_dry_run {
            draft.save(self.site, author, None).await?;
        }
        self.changed.push(match new {
            Some(new) if is_moved => format!("{} names {} instead.", place.path(), new.name()),
            _ => format!("{} no longer names {}.", place.path(), person.name),
        });
        Ok(())
    }

    /// Names what only the administrator or another user can change.
    fn list_remaining_work(&mut self, person: &NamedUser) {
        let name = &person.name;
        for Mention { table, key, .. } in mentions::in_tables(person) {
            self.remaining.push(match table.as_str() {
                PASSWORDS => format!("{key} can log in until you remove the entry from {table}."),
                _ => format!("{table} still names {name}, in the entry {key}."),
            });
        }
        for address in mentions::forwarders(person) {
            self.remaining.push(format!("Ask {address} to change their forwarding to {name}."));
        }
        for lock in person.locks(self.site) {
            self.remaining.push(format!(
                "The name {} stays locked, and the mail sent under it waits, until you unlock it.",
                lock.user
            ));
        }
    }
}
