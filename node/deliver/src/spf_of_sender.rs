//! Finds out whether a sender would fail SPF when its mail leaves this node. This happens when our
//! machines forward somebody else's mail, as a mail store does for a Sieve redirect. The sender
//! must then be rewritten with SRS.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{AuthResult, MutexExt as _};
use ppsw_policy::{
    dns::{Dns, DnsError},
    public::is_private,
};
use ppsw_signing::verify::{Sender, SpfCheck};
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

impl SendingHost {
    /// `local_addresses` returns the addresses from which the node sends at present.
    pub fn new(
        name: String,
        local_addresses: impl Fn() -> Vec<IpAddr> + Send + Sync + 'static,
    ) -> Self {
        Self { name, local_addresses: Box::new(local_addresses), cached: Mutex::default() }
    }

    /// Whether the sender's SPF record excludes this node, or may do so because the DNS does not
    /// answer. The next hop may be able to read the record, and would then refuse the sender.
    pub(crate) async fn may_be_excluded(&self, dns: &Arc<dyn Dns>, sender: &str) -> bool {
        timeout(CHECK_TIMEOUT, self.may_fail_for_all_addresses(dns, sender)).await.unwrap_or(true)
    }

    async fn may_fail_for_all_addresses(&self, dns: &Arc<dyn Dns>, sender: &str) -> bool {
        let own_addresses = self.public_addresses(&**dns).await;
        for client in own_addresses.iter().copied().take(ADDRESSES_MAX) {
            let sender = Sender { client, helo: self.name.clone(), address: sender.to_owned() };
            let result = SpfCheck::when_needed(Arc::clone(dns), sender).outcome().await;
            if !matches!(result, AuthResult::Fail | AuthResult::SoftFail | AuthResult::TempError) {
                return false;
            }
        }
        !own_addresses.is_empty()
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

#[cfg(test)]
mod tests {
    use ppsw_policy::dns::FixedDns;

    use super::*;

    #[tokio::test]
    async fn sender_is_kept_only_if_an_address_is_known_not_to_fail() {
        let public = "192.0.2.1";
        for (record, local, is_excluded) in [
            ("ip4:198.51.100.1 -all", public, true),
            ("ip4:198.51.100.1 ~all", public, true),
            ("ip4:198.51.100.1 ?all", public, false),
            ("include:broken.example -all", public, true),
            ("ip4:192.0.2.1 include:broken.example -all", public, false),
            ("nonsense -all", public, false),
            ("ip4:192.0.2.1 -all", public, false),
            ("ip4:192.0.2.99 -all", "10.0.0.1", false),
            ("ip4:198.51.100.1 -all", "10.0.0.1", true),
        ] {
            let dns = FixedDns::default()
                .with_text("far.example", &format!("v=spf1 {record}"))
                .with_address("node.example", [192, 0, 2, 99].into())
                .broken("broken.example");
            let dns: Arc<dyn Dns> = Arc::new(dns);
            let host =
                SendingHost::new("node.example".to_owned(), move || vec![local.parse().unwrap()]);
            let found = host.may_be_excluded(&dns, "a@far.example").await;
            assert_eq!(found, is_excluded, "{record} from {local}");
        }
    }
}
