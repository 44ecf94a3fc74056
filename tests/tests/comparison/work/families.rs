//! Mail that comes and goes over IPv4 and IPv6, from senders whose SPF records may list the node.

use super::{Generator, Step, mail::Sender};
use crate::world::machine::{DESTINATIONS, PUBLIC_IPV6, SPF_RECORDS};

const OWN_NETWORK: &str = "2001:db8:10::/48";
const OWN_CLIENT: &str = "2001:db8:10::24";
const STRANGER: &str = "2001:db8:77::77";

impl Generator<'_> {
    /// Each sender writes to each destination, through an own machine and through an alias.
    pub(super) fn send_over_both_families(&mut self) {
        let has_ipv6 = self.site.machine.is_some_and(|machine| machine.has_ipv6);
        let mut destinations = Vec::from(DESTINATIONS);
        // What a node does about a host that it cannot reach depends on time.
        destinations.retain(|(_, records)| has_ipv6 || records[0].starts_with("A "));
        self.set("tables/inside", OWN_NETWORK, Some(OWN_NETWORK.to_owned()));
        for (destination, _) in &destinations {
            let line = format!("{destination}: dora@{destination}");
            self.set(&format!("domains/{}/aliases", self.site.domain), destination, Some(line));
        }
        self.steps.push(Step::Push);
        for (domain, _) in SPF_RECORDS {
            let from = format!("shop@{domain}");
            for (destination, _) in &destinations {
                let alias = format!("{destination}@{}", self.site.domain);
                self.send_over_either(Sender::OwnMachine, &from, &format!("dora@{destination}"));
                self.send_over_either(Sender::Stranger, &from, &alias);
            }
        }
        self.end_round();
    }

    fn send_over_either(&mut self, sender: Sender, from: &str, to: &str) {
        let mut mail = self.plain_mail(sender, from, to);
        if self.dice.one_in(2) {
            let address = if sender == Sender::Stranger { STRANGER } else { OWN_CLIENT };
            mail.client.address = address.to_owned();
            mail.client.server = PUBLIC_IPV6;
        }
        self.send(mail);
    }
}
