//! Finds the status code (RFC 3463) for the reason why an address cannot be delivered.
//!
//! Our own reasons may begin with a code, which is removed from the text. Without one, the code
//! depends on the kind of router. Texts from a policy are kept as they are, but a code at their
//! start counts.

use std::borrow::Cow;

use ppsw_mail::message::Status;

use super::{
    address::Address,
    ask::Outcome,
    resolver::AddressResolver,
    router::{Action, Precondition, Router, Routes},
};
use crate::language::list::{List, Subject};

/// A reserved domain that no specific list contains (RFC 2606 §2).
const NOBODYS_DOMAIN: &str = "invalid";

/// Returns the status code for the result of a router, and the result without the code.
pub(super) fn status_of(router: &Router, outcome: Outcome) -> (Outcome, Status) {
    let of_policy =
        matches!(router.action, Action::Redirect { .. } | Action::Aliases(_) | Action::Fail { .. });
    match outcome {
        // The code of `error:` must reach a client, which sees only the text.
        Outcome::Fail(why) if of_policy || matches!(router.action, Action::NextHop(_)) => {
            let status = Status::split(&why).0.unwrap_or(Status::UNKNOWN_USER);
            (Outcome::Fail(why), status)
        }
        Outcome::Fail(why) => {
            let (why, status) = divide(why.into(), Status::UNROUTEABLE);
            (Outcome::Fail(why.into_owned()), status)
        }
        Outcome::Defer(why) => {
            // The data of a redirection is wrong, or the DNS does not answer.
            let usual = if of_policy { Status::CONFIGURATION } else { Status::DIRECTORY };
            let (why, status) = divide(why.into(), usual);
            (Outcome::Defer(why.into_owned()), status)
        }
        Outcome::Decline { why, said } => {
            let usual = if said { Status::UNROUTEABLE } else { Status::BAD_DOMAIN };
            let (why, status) = divide(why, usual);
            (Outcome::Decline { why, said }, status)
        }
        Outcome::Pass(why) => {
            let (why, status) = divide(why.into(), Status::UNROUTEABLE);
            (Outcome::Pass(why.into_owned()), status)
        }
        Outcome::Take(product) => (Outcome::Take(product), Status::SUCCESS),
    }
}

/// Splits off the code of a reason. Returns `usual` if there is none.
fn divide(why: Cow<'static, str>, usual: Status) -> (Cow<'static, str>, Status) {
    match Status::split(&why) {
        (Some(status), text) => (text.to_owned().into(), status),
        (None, _) => (why, usual),
    }
}

impl AddressResolver<'_> {
    /// Returns the code for an address that no router takes. `declined`: the code from the last DNS
    /// lookup of its domain.
    pub(super) fn status_of_nobodys(
        &self,
        address: &Address,
        why: &str,
        declined: Option<Status>,
    ) -> Status {
        // The code is only visible in deliveries.
        let unknown = || match self.expands && self.routes.names_domain(&address.domain) {
            true => Status::UNKNOWN_USER,
            false => Status::UNROUTEABLE,
        };
        Status::split(why).0.or(declined).unwrap_or_else(unknown)
    }
}

impl Routes<'_> {
    /// Whether a domain is known to the routers: one of them has a condition that selects it, but
    /// not every domain.
    pub(crate) fn names_domain(&self, domain: &str) -> bool {
        let holds = |list: &List, domain| self.definitions.holds(list, Subject::Domain(domain));
        let names = |test: &Precondition| match test {
            Precondition::Domains(list) => holds(list, domain) && !holds(list, NOBODYS_DOMAIN),
            _ => false,
        };
        let routers = &self.routing.routers;
        domain.eq_ignore_ascii_case(&self.definitions.options.qualify_domain)
            || routers.iter().any(|router| router.conditions.iter().any(|(test, _)| names(test)))
    }
}
