//! A stranger's message that one of our clients hands back is treated like mail behind an alias.

use ppsw_base::{AuthResult, Provenance, Recipient};
use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, transaction::Stamp};

/// Gives a message the results of its first arrival, if the client forwards it for the same sender.
pub(super) fn restore(provenance: &mut Provenance, stamp: &Stamp) {
    provenance.is_on_behalf |= stamp.is_on_behalf;
    if !stamp.has_same_sender {
        return;
    }
    provenance.is_returned = true;
    let results = provenance.authentication.get_or_insert_default();
    // It is too late to check SPF, so reports must allow for a forged sender.
    results.spf = stamp.spf.unwrap_or(AuthResult::SoftFail);
    results.dmarc = if stamp.has_passed_dmarc { AuthResult::Pass } else { AuthResult::None };
}

/// Lets reports name the address that the stranger has used, instead of a user's private one.
pub(super) fn conceal(recipients: &mut [Recipient], stamp: &Stamp, policy: &Configuration) {
    let name = stamp
        .recipient
        .clone()
        .unwrap_or_else(|| format!("undisclosed-recipient@{}", policy.options().qualify_domain));
    for recipient in recipients {
        if !policy.knows_domain(&AddrSpec::new(&recipient.address).canonical_domain()) {
            recipient.given.clone_from(&name);
            recipient.original.clear();
        }
    }
}
