//! Notes the mail that a grace period has really deferred on this node, and judges that of all nodes.
//!
//! Most changes that refuse mail are meant to: somebody has left, or a spammer is blocked. All the
//! mail that such a change defers has a *party* in common. If it has none, the change may well be a
//! mistake, and an operator should look at it before the mail bounces.

use std::{collections::BTreeMap, net::IpAddr, sync::Mutex};

use ipnet::IpNet;
use ppsw_base::MutexExt as _;
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;

use crate::flow::counts::checksum;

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

    fn checksum(&self) -> u32 {
        checksum(&match self {
            Self::Recipient(address) => format!("to {address}"),
            Self::Sender(name) => format!("from {name}"),
            Self::SenderDomain(domain) => format!("domain {domain}"),
            Self::Network(network) => format!("network {network}"),
        })
    }
}

/// Returns an address without its case and its subaddress, so that its variants count as one.
#[must_use]
pub fn person_of(address: &str) -> String {
    let address = AddrSpec::new(address);
    let name = address.local().split('+').next().unwrap_or_default();
    format!("{name}@{}", address.domain()).to_lowercase()
}

/// Keeps only these parties in `common`, which is `None` before the first deferral.
fn narrow(common: &mut Option<pb::CommonParties>, parties: &[u32]) {
    let common = common.get_or_insert_with(|| pb::CommonParties { checksums: parties.to_vec() });
    common.checksums.retain(|party| parties.contains(party));
}

/// The deferrals of one grace period. The two kinds are judged separately, because one push may
/// both remove a user and block a spammer.
#[derive(Debug, Default)]
pub struct Deferrals(Mutex<pb::GraceDeferrals>);

impl Deferrals {
    /// Notes that mail for a recipient is deferred, because the change has altered its route.
    pub fn note_recipient(&self, address: &str) {
        narrow(&mut self.0.locked().by_routes, &[Party::recipient(address).checksum()]);
    }

    /// Notes that a command is deferred, which a rule against any of these parties could explain.
    pub fn note_rule(&self, parties: &[Party]) {
        let parties = Vec::from_iter(parties.iter().map(Party::checksum));
        narrow(&mut self.0.locked().by_rules, &parties);
    }

    /// Returns the deferrals as those of `period`, unless there are none.
    #[must_use]
    pub fn report(&self, period: &pb::StandingRule) -> Option<pb::GraceDeferrals> {
        let noted = self.0.locked().clone();
        let has_any = noted.by_routes.is_some() || noted.by_rules.is_some();
        has_any.then(|| pb::GraceDeferrals { period: Some(period.clone()), ..noted })
    }
}

/// Returns the oldest period whose deferrals neither one leaver nor one blocked sender explains. The
/// reports may come from several nodes, among which a load balancer spreads the mail.
pub fn alarming<'a>(
    reports: impl IntoIterator<Item = &'a pb::GraceDeferrals>,
) -> Option<&'a pb::StandingRule> {
    let mut periods = BTreeMap::new();
    for report in reports {
        let Some(period) = &report.period else { continue };
        let (_, kinds) = periods.entry(period.since_ms).or_insert((period, [None, None]));
        for (common, noted) in kinds.iter_mut().zip([&report.by_routes, &report.by_rules]) {
            if let Some(noted) = noted {
                narrow(common, &noted.checksums);
            }
        }
    }
    periods.into_values().find_map(|(period, kinds)| {
        kinds.iter().flatten().any(|common| common.checksums.is_empty()).then_some(period)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the deferrals of some nodes, each with the start of its period.
    fn are_alarming(nodes: &[(&Deferrals, u64)]) -> bool {
        let reports = nodes.iter().filter_map(|&(deferrals, since_ms)| {
            deferrals.report(&pb::StandingRule { since_ms, ..<_>::default() })
        });
        alarming(&Vec::from_iter(reports)).is_some()
    }

    #[test]
    fn deferrals_of_one_period_count_on_all_nodes() {
        let [one, same, other] = ["anna@x.example", "anna@x.example", "ben@x.example"].map(|to| {
            let deferrals = Deferrals::default();
            deferrals.note_recipient(to);
            deferrals
        });
        assert!(are_alarming(&[(&one, 1), (&other, 1)]));
        assert!(!are_alarming(&[(&one, 1), (&same, 1), (&Deferrals::default(), 1)]));
        assert!(!are_alarming(&[(&one, 1), (&other, 2)]));
    }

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
        assert!(!are_alarming(&[(&deferrals, 1)]));
        refuse("198.51.100.1", "a@spam.example", "ben@x.example");
        assert!(are_alarming(&[(&deferrals, 1)]));
    }

    #[test]
    fn second_recipient_raises_the_alarm() {
        let deferrals = Deferrals::default();
        deferrals.note_recipient("anna@x.example");
        deferrals.note_recipient("ben@x.example");
        assert!(are_alarming(&[(&deferrals, 1)]));
    }
}
