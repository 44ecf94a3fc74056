//! Finds the mail that has no recorded owner, because a release before 0.5.0 has accepted it. This
//! works backwards from a person to their addresses, so it misses aliases outside the user domains.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, accounts::Account};
use ppsw_proto::control::QuarantineRequest;

use crate::site::Site;

/// The addresses under which a person may have held mail without a recorded owner.
pub(crate) struct HeldAddresses {
    pub(crate) addresses: Vec<String>,
    pub(crate) is_complete: bool,
    pub(crate) has_more: bool,
}

/// Returns the main addresses of a person, and the other addresses that such mail may have.
pub(crate) async fn addresses(configuration: &Configuration, account: &Account) -> Vec<String> {
    let mut addresses = configuration.main_addresses(account);
    addresses.extend(configuration.addresses_of(account).await);
    addresses.extend(configuration.aliases_of(account));
    addresses
}

/// Asks which spellings of the person's addresses have held mail. So the messages of namesakes in
/// other domains are never read.
pub(crate) async fn held_addresses(
    site: &Site,
    configuration: &Configuration,
    account: &Account,
) -> HeldAddresses {
    let all = prefixes(configuration, &addresses(configuration, account).await);
    let request = QuarantineRequest { prefixes: all, ..<_>::default() };
    let (found, is_complete) = site.cluster.quarantine(request).await;

    let mut former = configuration.former_addresses(account);
    if configuration.has_left(account.address()) {
        former.push(account.address().to_owned());
    }
    let former = prefixes(configuration, &former);

    let mut addresses = Vec::new();
    for address in BTreeSet::from_iter(found.addresses) {
        let is_own = configuration.owner_of(&address).is_some_and(|it| it.id() == account.id());
        if is_own || former.iter().any(|prefix| address.starts_with(prefix)) {
            addresses.push(address);
        }
    }
    HeldAddresses { addresses, is_complete, has_more: found.more }
}

/// Returns the beginnings of these addresses in any domain, with any suffix, and in quotes.
fn prefixes(configuration: &Configuration, addresses: &[String]) -> Vec<String> {
    let locals = addresses.iter().map(|it| AddrSpec::new(it).parts_or("").0.to_lowercase());
    let locals: BTreeSet<String> = locals.collect();
    let mut prefixes = Vec::new();
    // Suffixes come last, because anybody can invent more of them than a reply holds.
    for end in ['@', '"'].into_iter().chain(configuration.delimiters().chars()) {
        for local in &locals {
            prefixes.extend([format!("{local}{end}"), format!("\"{local}{end}")]);
        }
    }
    prefixes
}
