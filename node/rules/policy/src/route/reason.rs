//! Finds the status code (RFC 3463) for the reason why an address cannot be delivered.
//!
//! Our own reasons may begin with a code, which is removed from the text. Without one, the code
//! depends on the kind of router. Texts from a policy are kept as they are, but a code at their
//! start counts.

use std::borrow::Cow;

use ppsw_mail::message::Status;

use super::{
    address::Address,
    ask::RouterOutcome,
    resolver::AddressResolver,
    router::{Action, Precondition, Router, Routes},
};
use crate::language::list::{List, Subject};

/// A reserved domain that no specific list contains (RFC 2606 §2).
const UNLISTED_DOMAIN: &str = "invalid";

/// Returns the status code for the result of a router, and the result without the code.
pub(super) fn status_of(router: &Router, outcome: RouterOutcome) -> (RouterOutcome, Status) {
    let is_from_policy =
        matches!(router.action, Action::Redirect { .. } | Action::Aliases(_) | Action::Fail { .. });
    match outcome {
        // A code from the policy, or from `error:` in a `nexthop` table, stays in the text, because
        // an SMTP client sees only that.
        RouterOutcome::Fail(why)
            if is_from_policy || matches!(router.action, Action::NextHop(_)) =>
        {
            let status = Status::split(&why).0.unwrap_or(Status::UNKNOWN_USER);
            (RouterOutcome::Fail(why), status)
        }
        RouterOutcome::Fail(why) => {
            let (why, status) = split_status(why.into(), Status::UNROUTEABLE);
            (RouterOutcome::Fail(why.into_owned()), status)
        }
        RouterOutcome::Defer(why) => {
            // The data of a redirection is wrong, or the DNS does not answer.
            let default = if is_from_policy { Status::CONFIGURATION } else { Status::DIRECTORY };
            let (why, status) = split_status(why.into(), default);
            (RouterOutcome::Defer(why.into_owned()), status)
        }
        RouterOutcome::MissingHop { name, why } => {
            let (why, status) = split_status(why.into(), Status::DIRECTORY);
            (RouterOutcome::MissingHop { name, why: why.into_owned() }, status)
        }
        RouterOutcome::Decline { why, is_for_sender } => {
            let default = if is_for_sender { Status::UNROUTEABLE } else { Status::BAD_DOMAIN };
            let (why, status) = split_status(why, default);
            (RouterOutcome::Decline { why, is_for_sender }, status)
        }
        RouterOutcome::Pass(why) => {
            let (why, status) = split_status(why.into(), Status::UNROUTEABLE);
            (RouterOutcome::Pass(why.into_owned()), status)
        }
        RouterOutcome::Take(output) => (RouterOutcome::Take(output), Status::SUCCESS),
    }
}

/// Splits off the code of a reason. Returns `default` if there is none.
fn split_status(why: Cow<'static, str>, default: Status) -> (Cow<'static, str>, Status) {
    match Status::split(&why) {
        (Some(status), text) => (text.to_owned().into(), status),
        (None, _) => (why, default),
    }
}

impl AddressResolver<'_> {
    /// Returns the code for an address that no router takes. `dns_status` is the code from the last
    /// DNS lookup of its domain.
    pub(super) fn unrouteable_status(
        &self,
        address: &Address,
        why: &str,
        dns_status: Option<Status>,
    ) -> Status {
        if let Some(status) = Status::split(why).0.or(dns_status) {
            return status;
        }
        // Only deliveries, for which `expands` is set, show the code. Other callers are spared the
        // search for the domain.
        if self.expands && self.routes.names_domain(&address.domain) {
            Status::UNKNOWN_USER
        } else {
            Status::UNROUTEABLE
        }
    }
}

impl Routes<'_> {
    /// Whether a domain is known to the routers: one of them has a condition that selects it, but
    /// not every domain.
    pub(crate) fn names_domain(&self, domain: &str) -> bool {
        if domain.eq_ignore_ascii_case(&self.definitions.options.qualify_domain) {
            return true;
        }
        let mut conditions = self.routing.routers.iter().flat_map(|router| &router.conditions);
        conditions.any(|(condition, _)| match condition {
            Precondition::Domains(list) => self.singles_out(list, domain),
            _ => false,
        })
    }

    /// Whether a list contains this domain without containing every domain.
    fn singles_out(&self, list: &List, domain: &str) -> bool {
        self.definitions.holds(list, Subject::Domain(domain))
            && !self.definitions.holds(list, Subject::Domain(UNLISTED_DOMAIN))
    }
}
