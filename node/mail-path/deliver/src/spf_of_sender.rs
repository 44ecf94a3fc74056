//! Finds out whether a sender would fail SPF when its mail leaves this node. This happens when our
//! machines forward somebody else's mail, as a mail store does for a Sieve redirect. The sender
//! must then be rewritten with SRS.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{AuthResult, Envelope, MutexExt as _};
use ppsw_policy::{
    Configuration,
    dns::{Dns, DnsError},
    public::is_private,
    route::{Destination, MessageContext, QueuedRecipient, RouteResult, route_recipients},
};
use ppsw_sign_and_verify::verify::{Sender, SpfCheck};
use tokio::time::{Instant, timeout};

/// The longest wait for the DNS. Other recipients of the message wait too.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Addresses that are checked for one message.
const ADDRESSES_MAX: usize = 32;

/// How long the node's addresses are remembered. Finding them costs a third as much as the rest of
/// a message.
const ADDRESSES_LIFETIME: Duration = Duration::from_secs(120);

/// This node, as other mail servers see it.
pub struct SendingHost {
    name: String,
    local_addresses: Box<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
    cached: Mutex<Option<PublicAddresses>>,
}

#[derive(Clone)]
struct PublicAddresses {
    list: Arc<[IpAddr]>,
    expires: Instant,
}

/// The versions of IP by which a next hop can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Families {
    ipv4: bool,
    ipv6: bool,
}

impl Families {
    pub(crate) fn of(destination: &Destination) -> Self {
        let mut addresses = destination.hosts.iter().flat_map(|host| &host.addresses);
        Self { ipv4: addresses.clone().any(IpAddr::is_ipv4), ipv6: addresses.any(IpAddr::is_ipv6) }
    }

    const fn has(self, address: IpAddr) -> bool {
        if address.is_ipv4() { self.ipv4 } else { self.ipv6 }
    }
}

impl SendingHost {
    /// `local_addresses` returns the addresses from which the node sends at present.
    pub fn new(
        name: String,
        local_addresses: impl Fn() -> Vec<IpAddr> + Send + Sync + 'static,
    ) -> Self {
        Self { name, local_addresses: Box::new(local_addresses), cached: Mutex::default() }
    }

    /// Whether the sender's SPF record excludes every address of this node that the next hop may see.
    /// `None` if the DNS does not answer, or the address behind a NAT is unknown.
    pub(crate) async fn is_excluded(
        &self,
        dns: &Arc<dyn Dns>,
        sender: &str,
        next_hop: Families,
    ) -> Option<bool> {
        let check = self.fails_for_all_addresses(dns, sender, next_hop);
        timeout(CHECK_TIMEOUT, check).await.ok().flatten()
    }

    async fn fails_for_all_addresses(
        &self,
        dns: &Arc<dyn Dns>,
        sender: &str,
        next_hop: Families,
    ) -> Option<bool> {
        let own_addresses = self.public_addresses(&**dns).await;
        if own_addresses.is_empty() {
            return Some(false);
        }
        let usable = own_addresses.iter().copied().filter(|address| next_hop.has(*address));
        let usable = Vec::from_iter(usable.take(ADDRESSES_MAX));
        let mut is_known = !usable.is_empty();
        for client in usable {
            let sender = Sender { client, helo: self.name.clone(), address: sender.to_owned() };
            match SpfCheck::when_needed(Arc::clone(dns), sender).outcome().await {
                AuthResult::Fail | AuthResult::SoftFail => {}
                AuthResult::TempError => is_known = false,
                _ => return Some(false),
            }
        }
        is_known.then_some(true)
    }

    async fn public_addresses(&self, dns: &dyn Dns) -> Arc<[IpAddr]> {
        let cached = self.cached.locked().clone();
        if let Some(cached) = cached.as_ref().filter(|cached| Instant::now() < cached.expires) {
            return Arc::clone(&cached.list);
        }
        // Behind NAT, only the name leads to the public address.
        let answer = dns.addresses(&self.name).await;
        let has_failed = matches!(answer, Err(DnsError::Temporary(_)));
        let mut found = match cached {
            Some(cached) if has_failed => cached.list.to_vec(),
            _ => answer.unwrap_or_default(),
        };
        found.extend((self.local_addresses)());
        found.retain(|address| !is_private(*address));
        found.sort_unstable();
        found.dedup();
        let list: Arc<[IpAddr]> = found.into();
        // A failure does not show that the node has no address, so the next message asks again.
        if has_failed && list.is_empty() {
            return list;
        }
        let expires = Instant::now() + ADDRESSES_LIFETIME;
        *self.cached.locked() = Some(PublicAddresses { list: Arc::clone(&list), expires });
        list
    }
}

/// Whether the client of a message is a server to which we deliver our postmaster's mail.
pub(crate) async fn is_from_store(
    configuration: &Configuration,
    dns: &dyn Dns,
    envelope: &Envelope,
) -> bool {
    let Ok(client) = envelope.origin.client.parse::<SocketAddr>() else { return false };
    let postmaster = format!("postmaster@{}", configuration.options().qualify_domain);
    let context = MessageContext::default();
    let recipients = [QueuedRecipient::new(&postmaster)];
    let targets = route_recipients(configuration.routes(), dns, &context, &recipients).await;
    targets.iter().flatten().any(|target| {
        matches!(&target.result, RouteResult::Deliver(destination)
            if destination.hosts.iter().any(|host| host.addresses.contains(&client.ip())))
    })
}

#[cfg(test)]
mod tests {
    use ppsw_policy::dns::FixedDns;

    use super::*;

    #[tokio::test]
    async fn sender_is_excluded_only_if_all_addresses_are_known_to_fail() {
        let public = "192.0.2.1";
        for (record, local, is_excluded) in [
            ("ip4:198.51.100.1 -all", public, Some(true)),
            ("ip4:198.51.100.1 ~all", public, Some(true)),
            ("ip4:198.51.100.1 ?all", public, Some(false)),
            ("include:broken.example -all", public, None),
            ("ip4:192.0.2.1 include:broken.example -all", public, Some(false)),
            ("nonsense -all", public, Some(false)),
            ("ip4:192.0.2.1 -all", public, Some(false)),
            ("ip4:192.0.2.99 -all", "10.0.0.1", Some(false)),
            ("ip4:198.51.100.1 -all", "10.0.0.1", Some(true)),
        ] {
            let dns = FixedDns::default()
                .with_text("far.example", &format!("v=spf1 {record}"))
                .with_address("node.example", [192, 0, 2, 99].into())
                .broken("broken.example");
            let dns: Arc<dyn Dns> = Arc::new(dns);
            let host =
                SendingHost::new("node.example".to_owned(), move || vec![local.parse().unwrap()]);
            let found =
                host.is_excluded(&dns, "a@far.example", Families { ipv4: true, ipv6: true }).await;
            assert_eq!(found, is_excluded, "{record} from {local}");
        }
    }

    #[tokio::test]
    async fn public_ipv6_address_says_nothing_about_mail_through_a_nat() {
        let dns = FixedDns::default().with_text("far.example", "v=spf1 ip4:198.51.100.1 -all");
        let dns: Arc<dyn Dns> = Arc::new(dns);
        let local = ["10.0.0.1", "2001:db8::1"].map(|text| text.parse().unwrap());
        let host = SendingHost::new("node.example".to_owned(), move || local.to_vec());
        for (ipv6, expected) in [(false, None), (true, Some(true))] {
            let found =
                host.is_excluded(&dns, "a@far.example", Families { ipv4: true, ipv6 }).await;
            assert_eq!(found, expected);
        }
    }
}
