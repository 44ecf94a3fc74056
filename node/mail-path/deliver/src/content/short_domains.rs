//! Completes in the header the domains that `widen` has completed in the envelope, so that replies
//! to all recipients work.
//!
//! The router option `widen` appends a suffix to an abbreviated domain, so that `bob@sales`
//! becomes, for example, `bob@sales.example.com`.

use std::collections::BTreeMap;

use ppsw_base::{Envelope, SenderKind};
use ppsw_mail::{
    AddrSpec,
    message::{AddressField, Replacement, replace_addresses, scan_header},
};
use ppsw_sign_and_verify::provenance::kind_of;

use crate::{attempt::plan::Plan, traits::Routing};

/// The full form of each short domain among the recipients of an attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShortDomains(BTreeMap<String, String>);

impl ShortDomains {
    pub(crate) fn from_plan(envelope: &Envelope, plan: &Plan, routing: &dyn Routing) -> Self {
        let mut domains = BTreeMap::new();
        for address in plan.deliveries.iter().flat_map(|delivery| &delivery.addresses) {
            // `parents` lists the addresses through which routing has passed. A domain was widened
            // if the first step only appended one of the configured suffixes.
            let Some(given) = address.parents.first() else { continue };
            let short = AddrSpec::new(given).domain();
            let full =
                AddrSpec::new(address.parents.get(1).unwrap_or(&address.rcpt.address)).domain();
            if let Some(suffix) = full.strip_prefix(short).and_then(|rest| rest.strip_prefix('.'))
                && kind_of(envelope) != SenderKind::Stranger
                && routing.configuration().is_some_and(|policy| policy.routes().widens_by(suffix))
            {
                domains.insert(short.to_owned(), full.to_owned());
            }
        }
        Self(domains)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the header with its short domains completed, or `None` if it does not change. A
    /// header with a DKIM signature is left alone, because the signature could break.
    pub(crate) fn apply(&self, header: &[u8]) -> Option<Vec<u8>> {
        if self.is_empty() || scan_header(header).has_dkim {
            return None;
        }
        replace_addresses(header, |field, address| {
            let address = AddrSpec::new(address);
            let full = self.0.get(&*address.canonical_domain())?;
            // The author was checked as it was given, and must not gain another domain's signature.
            if field == AddressField::From {
                return None;
            }
            Some(Replacement { address: format!("{}@{full}", address.local()), whole: false })
        })
    }
}
