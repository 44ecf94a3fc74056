//! Keeps queued mail with the person for whom it was accepted, although addresses change hands.
//!
//! An alias that the administrator points elsewhere still takes its queued mail along. Otherwise, no
//! correction of a wrong alias could save that mail.

use ppsw_base::{AccountId, Owner};
use ppsw_mail::{AddrSpec, message::Status};

use super::{
    account_id::Person,
    router::Routes,
    target::{Acceptance, RouteResult, Target},
};
use crate::{accounts::history::NAMES, tables::local_part::split_suffix};

/// The sender may read these reasons, so they name nobody.
const HAS_LEFT: &str = "the address has passed to another person since the message was accepted";
const WAS_REMOVED: &str = "the person for whom the message was accepted has left";

/// The way in which a queued recipient reaches its owner.
pub(super) enum Addressee {
    /// The routers decide, as for new mail.
    AsAddressed,
    /// The owner was renamed to this address, and the old one no longer leads to them.
    Moved(String),
    /// The message must not be routed.
    Withheld(Status, RouteResult),
}

impl Routes<'_> {
    /// Decides whether an address still leads to the owner that a message has recorded.
    pub(super) fn addressee(&self, address: &str, accepted: Acceptance<'_>) -> Addressee {
        let Some(id) = accepted.owner.account() else { return Addressee::AsAddressed };
        if self.history(&id.address).periods.is_empty() {
            return Addressee::AsAddressed;
        }
        let now = self.recipient_id(address);
        let person = match self.person_of(id) {
            Person::Known(person) if now.as_ref() != Some(&person) => person,
            Person::Removed if now.is_some() => {
                return Addressee::Withheld(Status::OWNER_REMOVED, returned());
            }
            _ => return Addressee::AsAddressed,
        };
        match self.present_address(&person, &id.address) {
            Some(present) if present != id.address => Addressee::Moved(present),
            None if now.is_some() && self.successor(id) != now => {
                Addressee::Withheld(Status::OWNER_CHANGED, deferred())
            }
            _ => Addressee::AsAddressed,
        }
    }

    /// Returns the person to whom the administrator has passed a leaver's mail, with an alias or a
    /// rewriting rule for exactly their main address. A catch-all appoints nobody.
    fn successor(&self, leaver: &AccountId) -> Option<String> {
        let first = self.trail(&leaver.address).hops.into_iter().next()?;
        let is_passed_on = first.is_named || first.address.key() != leaver.address;
        let has_new_owner = self.own_mailbox(&leaver.address).is_some();
        self.recipient_id(&leaver.address).filter(|_| is_passed_on && !has_new_owner)
    }

    /// Defers the targets behind a mailbox that has changed hands since the message was accepted.
    /// This covers the members of groups, and the messages that have no recorded owner.
    pub(super) fn withhold_from_newcomers(&self, targets: &mut [Target], accepted: Acceptance<'_>) {
        if *accepted.owner == Owner::Redirected || !self.definitions.tables.has(NAMES) {
            return;
        }
        for target in targets {
            if target.is_blind || !matches!(target.result, RouteResult::Deliver(_)) {
                continue;
            }
            let mut path = target.parents.iter().chain([&target.address]).enumerate();
            if path.any(|(depth, address)| self.has_changed_hands(address, depth, accepted)) {
                target.result = deferred();
                target.status = Some(Status::OWNER_CHANGED);
            }
        }
    }

    /// `depth` is the number of redirections that have led to the address.
    fn has_changed_hands(&self, address: &str, depth: usize, accepted: Acceptance<'_>) -> bool {
        let Acceptance { owner, received_ms } = accepted;
        let key = AddrSpec::new(address).key();
        let (local, domain) = AddrSpec::new(&key).parts_or("");
        let delimiters = self.definitions.options.delimiters();
        let base = split_suffix(local, delimiters).map(|(base, _)| format!("{base}@{domain}"));
        [&key].into_iter().chain(&base).any(|main| {
            let periods = self.history(main).periods;
            let Some(last) = periods.last().filter(|it| it.since_ms > received_ms) else {
                return false;
            };
            let Some(then) = periods.iter().rfind(|it| it.since_ms <= received_ms) else {
                return false;
            };
            // A group may gain a member whose name somebody had long ago.
            let was_meant = then.contains(received_ms) || depth == 0 || owner.account().is_some();
            if !was_meant || self.mailbox(address).is_none_or(|it| it.address != *main) {
                return false;
            }
            match self.recipient_id(main) {
                Some(now) if now == then.id => false,
                Some(now) => {
                    owner.account().is_none_or(|id| self.person_of(id) != Person::Known(now))
                }
                None => last.is_pending,
            }
        })
    }
}

/// A deferral leaves time for `ppswctl user restore`, in case the departure was a mistake. Like all
/// reasons of queued mail, it begins with its status code.
fn deferred() -> RouteResult {
    RouteResult::Defer(format!("{} {HAS_LEFT}", Status::OWNER_CHANGED))
}

fn returned() -> RouteResult {
    RouteResult::Fail(format!("{} {WAS_REMOVED}", Status::OWNER_REMOVED))
}
