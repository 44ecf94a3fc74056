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
    /// The whole queue was searched.
    pub(crate) is_complete: bool,
    /// More addresses match than fit into a reply.
    pub(crate) has_more: bool,
}

/// Returns the main addresses of a person, and the other addresses that such mail may have.
pub(crate) async fn addresses(configuration: &Configuration, account: &Account) -> Vec<String> {
    let mut addresses = configuration.main_addresses(account);
    addresses.extend(configuration.addresses_of(account).await);
    addresses.extend(configuration.aliases_of(account));
    addresses
}

/// Returns the spellings of the person's addresses under which mail is held. The queue is asked
/// only for addresses, so the messages of namesakes in other domains are never read.
pub(crate) async fn held_addresses(
    site: &Site,
    configuration: &Configuration,
    account: &Account,
) -> HeldAddresses {
    let own_prefixes = prefixes(configuration, &addresses(configuration, account).await);
    let request = QuarantineRequest { prefixes: own_prefixes, ..<_>::default() };
    let (found, is_complete) = site.cluster.quarantine(request).await;

    let mut former = configuration.former_addresses(account);
    if configuration.has_left(account.address()) {
        former.push(account.address().to_owned());
    }
    let former_prefixes = prefixes(configuration, &former);

    let mut addresses = Vec::new();
    for address in BTreeSet::from_iter(found.addresses) {
        let is_own = configuration.owner_of(&address).is_some_and(|it| it.id() == account.id());
        if is_own || former_prefixes.iter().any(|prefix| address.starts_with(prefix)) {
            addresses.push(address);
        }
    }
    HeldAddresses { addresses, is_complete, has_more: found.more }
}

/// Returns prefixes that match the local parts of these addresses in any domain, with any suffix,
/// and in quotes. For `jo@x.example`, they include `jo@` and `"jo"`, and `jo+` if `+` is a
/// delimiter.
fn prefixes(configuration: &Configuration, addresses: &[String]) -> Vec<String> {
    let local_parts = addresses.iter().map(|it| AddrSpec::new(it).parts_or("").0.to_lowercase());
    let local_parts: BTreeSet<String> = local_parts.collect();
    let mut prefixes = Vec::new();
    // Suffixes come last, because anybody can invent more of them than a reply holds.
    for terminator in ['@', '"'].into_iter().chain(configuration.delimiters().chars()) {
        for local in &local_parts {
            prefixes.extend([format!("{local}{terminator}"), format!("\"{local}{terminator}")]);
        }
    }
    prefixes
}
