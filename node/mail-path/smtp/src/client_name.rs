//! The verified host name of a client: a PTR name that resolves to the client's address (Exim's
//! `host_lookup = *`).

use std::{net::IpAddr, time::Duration};

use ppsw_policy::dns::{Dns, DnsError};
use tokio::time::timeout;

/// Time to find and verify the name of a client. After it, the name is unavailable.
const CLIENT_NAME_DEADLINE: Duration = Duration::from_secs(10);

/// PTR names of a client that are verified. More are a misconfiguration, or an attack on our
/// resolver.
const CLIENT_NAMES_MAX: usize = 5;

/// The DNS has failed or is too slow, so it is not known whether the client has a name.
pub(super) struct Unavailable;

/// Returns the name in lower case; `None` if there is none, or if none resolves to the client.
pub(super) async fn verified_name(
    dns: &dyn Dns,
    client: IpAddr,
) -> Result<Option<String>, Unavailable> {
    let client = client.to_canonical();
    let search = async {
        let mut result_if_no_match = Ok(None);
        let ptr_names = records_or_empty(dns.client_names(client).await)?;
        for name in ptr_names.into_iter().take(CLIENT_NAMES_MAX) {
            match records_or_empty(dns.addresses(&name).await) {
                Ok(addresses)
                    if addresses.iter().any(|address| address.to_canonical() == client) =>
                {
                    return Ok(Some(name.trim_end_matches('.').to_ascii_lowercase()));
                }
                Ok(_) => {}
                Err(failure) => result_if_no_match = Err(failure),
            }
        }
        result_if_no_match
    };
    timeout(CLIENT_NAME_DEADLINE, search).await.unwrap_or(Err(Unavailable))
}

/// Treats a negative answer as an empty list, so that only a temporary failure is an error.
fn records_or_empty<T>(answer: Result<Vec<T>, DnsError>) -> Result<Vec<T>, Unavailable> {
    match answer {
        Ok(records) => Ok(records),
        Err(DnsError::NoName | DnsError::NoRecord) => Ok(Vec::new()),
        Err(DnsError::Temporary(_)) => Err(Unavailable),
    }
}
