//! Notes the mail that a grace period has really deferred on this node.
//!
//! Most changes that refuse mail are meant to: somebody has left, or a spammer is blocked. All the
//! mail that such a change defers has a *party* in common. If it has none, the change may well be a
//! mistake, and an operator should look at it before the mail bounces.

use std::{net::IpAddr, sync::Mutex};

use ipnet::IpNet;
use ppsw_base::MutexExt as _;
use ppsw_mail::AddrSpec;

/// The length of the networks that usually have a single owner.
const IPV4_NETWORK_BITS: u8 = 24;
const IPV6_NETWORK_BITS: u8 = 48;

/// Somebody whom a change may be meant to refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Party {
    Recipient(String),
    Sender(String),
    SenderDomain(String),
    Network(IpNet),
}

impl Party {
    #[must_use]
    pub fn recipient(address: &str) -> Self {
        Self::Recipient(person_of(address))
    }

    /// `name` is an address or a login.
    #[must_use]
    pub fn sender(name: &str) -> Self {
        Self::Sender(person_of(name))
    }

    #[must_use]
    pub fn sender_domain(address: &str) -> Self {
        Self::SenderDomain(AddrSpec::new(address).canonical_domain().into_owned())
    }

    #[must_use]
    pub fn network(client: IpAddr) -> Self {
        let client = client.to_canonical();
        let bits = if client.is_ipv4() { IPV4_NETWORK_BITS } else { IPV6_NETWORK_BITS };
        Self::Network(IpNet::new_assert(client, bits).trunc())
    }
}

/// Returns an address without its case and its subaddress, so that its variants count as one.
#[must_use]
pub fn person_of(address: &str) -> String {
    let address = AddrSpec::new(address);
    let name = address.local().split('+').next().unwrap_or_default();
    format!("{name}@{}", address.domain()).to_lowercase()
}

/// The parties that some deferrals have in common, or `None` before the first.
#[derive(Debug, Default)]
struct CommonParties(Mutex<Option<Vec<Party>>>);

impl CommonParties {
    fn narrow(&self, parties: &[Party]) {
        let mut common = self.0.locked();
        common.get_or_insert_with(|| parties.to_vec()).retain(|party| parties.contains(party));
    }

    fn are_none(&self) -> bool {
        self.0.locked().as_ref().is_some_and(Vec::is_empty)
    }
}

/// The deferrals of one grace period. The two kinds are judged separately, because one push may
/// both remove a user and block a spammer.
#[derive(Debug, Default)]
pub struct Deferrals {
    by_routes: CommonParties,
    by_rules: CommonParties,
}

impl Deferrals {
    /// Notes that mail for a recipient is deferred, because the change has altered its route.
    pub fn note_recipient(&self, address: &str) {
        self.by_routes.narrow(&[Party::recipient(address)]);
    }

    /// Notes that a command is deferred, which a rule against any of these parties could explain.
    pub fn note_rule(&self, parties: &[Party]) {
        self.by_rules.narrow(parties);
    }

    /// Whether neither one leaver nor one blocked sender explains the deferrals.
    #[must_use]
    pub fn are_alarming(&self) -> bool {
        self.by_routes.are_none() || self.by_rules.are_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_leaver_and_one_spammer_raise_no_alarm() {
        let deferrals = Deferrals::default();
        let refuse = |client: &str, sender: &str, recipient: &str| {
            let network = Party::network(client.parse().unwrap());
            let parties = [network, Party::sender_domain(sender), Party::recipient(recipient)];
            deferrals.note_rule(&parties);
        };
        deferrals.note_recipient("anna@x.example");
        deferrals.note_recipient("Anna+news@x.example");
        refuse("192.0.2.1", "a@spam.example", "ben@x.example");
        refuse("192.0.2.2", "b@other.example", "carl@x.example");
        assert!(!deferrals.are_alarming());
        refuse("198.51.100.1", "a@spam.example", "ben@x.example");
        assert!(deferrals.are_alarming());
    }

    #[test]
    fn second_recipient_raises_the_alarm() {
        let deferrals = Deferrals::default();
        deferrals.note_recipient("anna@x.example");
        deferrals.note_recipient("ben@x.example");
        assert!(deferrals.are_alarming());
    }
}
