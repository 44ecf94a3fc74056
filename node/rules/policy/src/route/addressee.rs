//! Keeps queued mail with the person for whom it was accepted, although addresses change hands.
//!
//! When a recipient is accepted, its owner and the time are recorded ([`Acceptance`]). At delivery,
//! these are compared with the history of the recipient, and of each address on the *path* of
//! redirections that follows it. If one has changed hands, the mail takes a [`Detour`]: it follows
//! an owner who was renamed, and is withheld if the owner has left.
//!
//! An alias that the administrator points at somebody else still takes its queued mail along.
//! Otherwise, neither a successor nor the correction of a wrong alias would get that mail.
//!
//! For example, a message for `anna@` is queued while the mail store is down. If Anna is renamed
//! meanwhile, it goes to her new address. If she leaves and a new user gets `anna@`, it is deferred
//! until it expires. `docs/reference/accounts.md` lists all cases.

use std::collections::HashSet;

use ppsw_base::{AccountId, Owner};
use ppsw_mail::{AddrSpec, message::Status};

use super::{
    account_id::Person,
    resolver::{AddressResolver, ROUTE_CONCURRENT, direct_target},
    router::Routes,
    target::{Acceptance, QueuedRecipient, RouteResult, Target},
};
use crate::{accounts::history::NAMES, dns::concurrently, tables::local_part::split_suffix};

/// The sender may read this reason, so it names nobody.
const OWNER_CHANGED_REASON: &str =
    "the address has passed to another person since the message was accepted";

/// The reason why an address must not be routed as for new mail.
enum Detour {
    /// Its owner was renamed to this address, and the old one no longer leads to them.
    Moved(String),
    /// Its owner has left, and it leads to somebody else. A deferral leaves time for
    /// `ppswctl user restore`, in case the departure was a mistake.
    Withheld,
}

/// A detour that begins on the way from a recipient to one of its targets.
struct DetourOnPath {
    /// The addresses from the recipient up to and including the one that has changed hands.
    path: Vec<String>,
    detour: Detour,
}

impl AddressResolver<'_> {
    /// Routes the recipients of a message in parallel, and returns the targets of each.
    pub(super) async fn route_all(&self, recipients: &[QueuedRecipient<'_>]) -> Vec<Vec<Target>> {
        let indexes = 0..recipients.len();
        concurrently(indexes, ROUTE_CONCURRENT, |index| self.route_to_owner(&recipients[index]))
            .await
    }

    /// Routes a queued recipient to the people for whom it was accepted.
    async fn route_to_owner(&self, recipient: &QueuedRecipient<'_>) -> Vec<Target> {
        let routes = self.routes;
        let Some(accepted) =
            recipient.accepted.filter(|it| routes.may_have_changed_hands(it.owner))
        else {
            return self.route(recipient).await;
        };

        let owner = accepted.owner.account();
        if let Some(detour) = owner.and_then(|id| routes.detour(recipient.address, id, accepted)) {
            // Boxed, so that the future of every recipient does not grow.
            return Box::pin(self.follow_detour(&detour, &[recipient.address.to_owned()])).await;
        }

        // The recipient itself needs no detour, but an address to which it is redirected may.
        let mut targets: Vec<Target> = Vec::new();
        let mut followed_paths: Vec<Vec<String>> = Vec::new();
        for target in self.route(recipient).await {
            let Some(DetourOnPath { path, detour }) = routes.detour_on_path(&target, accepted)
            else {
                targets.push(target);
                continue;
            };
            // Several targets can descend from one address, whose detour is followed only once.
            if followed_paths.contains(&path) {
                continue;
            }
            for mut replacement in Box::pin(self.follow_detour(&detour, &path)).await {
                replacement.errors_to = replacement.errors_to.or_else(|| target.errors_to.clone());
                targets.push(replacement);
            }
            followed_paths.push(path);
        }

        if !followed_paths.is_empty() {
            // A group may name a renamed member by both addresses.
            let mut keys = HashSet::new();
            targets.retain(|target| keys.insert(target.key()));
        }
        targets
    }

    /// Returns the targets that take the place of the last address of a path.
    async fn follow_detour(&self, detour: &Detour, path: &[String]) -> Vec<Target> {
        let (mut targets, parents) = match detour {
            Detour::Moved(address) => (self.route(&QueuedRecipient::new(address)).await, path),
            Detour::Withheld => {
                let Some((address, parents)) = path.split_last() else { return Vec::new() };
                (vec![withheld_target(address)], parents)
            }
        };
        for target in &mut targets {
            target.parents.splice(..0, parents.iter().cloned());
        }
        targets
    }
}

/// Defers an address whose owner has left. The reason begins with its status code, as it must for
/// queued mail.
fn withheld_target(address: &str) -> Target {
    let result = RouteResult::Defer(format!("{} {OWNER_CHANGED_REASON}", Status::OWNER_CHANGED));
    Target { status: Some(Status::OWNER_CHANGED), ..direct_target(address, result) }
}

impl Routes<'_> {
    /// Whether the history of addresses, which the table [`NAMES`] stores, must be consulted for
    /// mail with this recorded owner.
    ///
    /// `Owner::Redirected` marks a recipient that an administrator has chosen, meaning whoever has
    /// the address now. Without the table, no change of owner has been recorded at all.
    fn may_have_changed_hands(&self, owner: &Owner) -> bool {
        *owner != Owner::Redirected && self.definitions.tables.has(NAMES)
    }

    /// Returns the detour for an address that no longer leads to the person with this account id.
    ///
    /// `address` is the one being routed, and may be an alias. `id.address` was the person's main
    /// address when the mail arrived. `None` means that `address` is routed as for new mail.
    fn detour(&self, address: &str, id: &AccountId, accepted: Acceptance<'_>) -> Option<Detour> {
        let history = self.history(&id.address);
        if history.periods.is_empty() {
            return None;
        }

        let current_owner = self.recipient_id(address);
        let present_address = match self.person_of(id) {
            Person::Known(person) if current_owner.as_ref() == Some(&person) => return None,
            Person::Known(person) => self.present_address(&person, &id.address),
            Person::Removed => None,
            Person::Unknown => return None,
        };

        let path = self.addresses_on_path(address);
        if let Some(present_address) = present_address {
            return self.detour_after_rename(address, &path, id, present_address);
        }

        // The person has left. Their mail is withheld if somebody else would now get it, unless it
        // has been passed on deliberately.
        let leads_through_main_address = path.contains(&id.address);
        let is_withheld = if leads_through_main_address {
            // The mail goes through the leaver's own name. Its new owner may have the mail only if
            // the same mailbox has merely got a new password (`passes_mail_on`), or if the name is
            // now an alias for a successor. If nobody owns it, ordinary routing decides.
            !history.passes_mail_on(id.since_ms)
                && current_owner.is_some()
                && !self.has_successor(&id.address)
        } else {
            // The mail was sent to an alias that now bypasses the leaver. A role such as
            // `postmaster@` should follow its alias, but a personal alias that has gone to a
            // newcomer or to a catch-all should not.
            current_owner.is_some() && path.iter().any(|name| self.is_lost_alias(name, accepted))
        };
        if is_withheld || self.is_changing_hands(&id.address) {
            return Some(Detour::Withheld);
        }
        None
    }

    /// Lets mail follow a person who still has an account, if a rename explains why `address` no
    /// longer leads to them. `path` has the addresses through which it leads now.
    fn detour_after_rename(
        &self,
        address: &str,
        path: &[String],
        id: &AccountId,
        present_address: String,
    ) -> Option<Detour> {
        // The person has a new main address, and `address` has not kept up: it still leads to the
        // old one, or to nothing. An alias that was pointed at somebody else meets neither
        // condition, and so takes its mail along.
        let is_renamed = present_address != id.address
            && (path.contains(&id.address) || !self.is_routed(address));
        // The mail may also have been sent to a name that the person had given up before it
        // arrived. Their main address is then unchanged, and only the history of that name shows
        // the rename.
        let is_former_name =
            path.first().is_some_and(|name| self.was_renamed(name, &present_address));
        if is_renamed || is_former_name { Some(Detour::Moved(present_address)) } else { None }
    }

    /// Returns the addresses through which an address leads, with and without their suffixes.
    pub(crate) fn addresses_on_path(&self, address: &str) -> Vec<String> {
        let mailbox = self.mailbox(address).map(|mailbox| mailbox.address);
        let hops = self.trail(address).hops;
        hops.iter().flat_map(|hop| self.forms(&hop.address.key())).chain(mailbox).collect()
    }

    /// Returns the keys under which an address may have a history: first the whole address, and
    /// then the address without its suffix (such as `+tag`), if it has one.
    pub(crate) fn forms(&self, address: &str) -> Vec<String> {
        let key = AddrSpec::new(address).key();
        let (local, domain) = AddrSpec::new(&key).parts_or("");
        let delimiters = self.definitions.options.delimiters();
        let base = split_suffix(local, delimiters).map(|(base, _)| format!("{base}@{domain}"));
        [key].into_iter().chain(base).collect()
    }

    /// Whether a rename has led from one address to the other.
    fn was_renamed(&self, from: &str, to: &str) -> bool {
        self.history(from).periods.iter().any(|period| period.moved_to.as_deref() == Some(to))
    }

    /// Whether the administrator has passed a leaver's mail on, with an alias for exactly their main
    /// address. A catch-all does not count.
    fn has_successor(&self, leaver: &str) -> bool {
        self.is_alias(leaver) && self.own_mailbox(leaver).is_none()
    }

    /// Whether a leaver's alias has changed since a message arrived, other than by naming a successor.
    /// It may have gone to a new person together with their account, as a personal alias does, or
    /// it may have been deleted, so that a catch-all takes its mail.
    fn is_lost_alias(&self, alias: &str, accepted: Acceptance<'_>) -> bool {
        let Some(handover) = self.history(alias).handovers.pop() else { return false };
        if handover.at_ms <= accepted.received_ms {
            return false;
        }
        handover.goes_to_new_account || !self.is_alias(alias)
    }

    /// Whether an alias has exactly this name.
    fn is_alias(&self, address: &str) -> bool {
        self.trail(address).hops.first().is_some_and(|hop| hop.is_named)
    }

    /// Whether a rollback is replacing the owner of an address at this moment.
    fn is_changing_hands(&self, address: &str) -> bool {
        self.history(address).periods.last().is_some_and(|last| last.is_pending)
    }

    /// Finds the first address on the way to a target that has changed hands, and returns the path up
    /// to it. This covers the members of groups, and the messages that have no recorded owner.
    fn detour_on_path(&self, target: &Target, accepted: Acceptance<'_>) -> Option<DetourOnPath> {
        // The members of an expansion are checked later, when they are routed as recipients.
        if target.is_blind || matches!(target.result, RouteResult::Expand(_)) {
            return None;
        }

        let path = target.parents.iter().chain([&target.address]);
        let original_local = AddrSpec::new(path.clone().next()?).local();
        for (depth, address) in path.clone().enumerate() {
            let has_original_local_part =
                AddrSpec::new(address).local().eq_ignore_ascii_case(original_local);
            if let Some(detour) = self.detour_at_hop(address, accepted, has_original_local_part) {
                let path = path.take(depth + 1).cloned().collect();
                return Some(DetourOnPath { path, detour });
            }
        }
        None
    }

    /// Returns the detour for one address of a path, unless it leads to the recorded owner anyway.
    /// `has_original_local_part` says whether it has the local part that the sender has used.
    fn detour_at_hop(
        &self,
        address: &str,
        accepted: Acceptance<'_>,
        has_original_local_part: bool,
    ) -> Option<Detour> {
        let mut forms = self.forms(address).into_iter();
        let id = forms.find_map(|main_address| {
            self.former_owner(address, main_address, accepted, has_original_local_part)
        })?;
        let detour = self.detour(address, &id, accepted)?;

        let current_owner = self.recipient_id(address).map(Person::Known);
        if accepted.owner.account().is_some_and(|id| Some(self.person_of(id)) == current_owner) {
            return None;
        }
        Some(detour)
    }

    /// Returns whoever held `main_address`, one of the [`Self::forms`] of `address`, when a message
    /// arrived, unless they still hold it. If it was vacant then, its previous owner counts only if
    /// the sender has used that local part and the address has been given out since. Otherwise, a
    /// new member of a group could be mistaken for somebody who had the name long ago.
    fn former_owner(
        &self,
        address: &str,
        main_address: String,
        accepted: Acceptance<'_>,
        has_original_local_part: bool,
    ) -> Option<AccountId> {
        let at_ms = accepted.received_ms;
        let periods = self.history(&main_address).periods;
        let period_at_arrival = periods.iter().rfind(|period| period.since_ms <= at_ms)?;
        let has_later_owner = periods.last().is_some_and(|last| last.since_ms > at_ms);
        let was_intended =
            period_at_arrival.contains(at_ms) || (has_original_local_part && has_later_owner);
        let is_still_held = period_at_arrival.until_ms == 0;
        if is_still_held || !was_intended {
            return None;
        }
        // An apparent suffix may be part of another person's name. If `-` is a delimiter and
        // `anna-maria` has her own mailbox, the history of `anna` says nothing about her mail.
        let own = self.own_mailbox(&AddrSpec::new(address).key());
        if own.is_some_and(|own| own.address != main_address) {
            return None;
        }
        // The id needs a time at which this person held the address. The start of their period will
        // not do, because the first period starts at 0, when the address may still have been an
        // alias for somebody else. So we use the arrival of the message or, if the address was
        // vacant by then, the last millisecond of the period.
        Some(AccountId {
            address: main_address,
            since_ms: at_ms.min(period_at_arrival.until_ms - 1),
        })
    }
}
