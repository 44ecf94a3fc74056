//! The verified host name of a client: a PTR name that resolves to the client's address (Exim's
//! `host_lookup = *`).

use std::{net::IpAddr, time::Duration};

use ppsw_policy::dns::Dns;
use tokio::time::timeout;

/// Time to find and verify the name of a client. After it, the client has none.
const CLIENT_NAME_DEADLINE: Duration = Duration::from_secs(10);

/// PTR names of a client that are verified. More are a misconfiguration, or an attack on our
/// resolver.
const CLIENT_NAMES_MAX: usize = 5;

/// Returns the name in lower case; `None` if there is none, if none resolves to the client, or if
/// the DNS is too slow.
pub(super) async fn verified_name(dns: &dyn Dns, client: IpAddr) -> Option<String> {
    let client = client.to_canonical();
    let search = async {
        for name in dns.client_names(client).await.ok()?.into_iter().take(CLIENT_NAMES_MAX) {
            let back = dns.addresses(&name).await.unwrap_or_default();
            if back.iter().any(|a| a.to_canonical() == client) {
                return Some(name.trim_end_matches('.').to_ascii_lowercase());
            }
        }
        None
    };
    timeout(CLIENT_NAME_DEADLINE, search).await.ok().flatten()
}
