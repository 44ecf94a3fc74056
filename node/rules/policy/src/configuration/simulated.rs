//! Stand-ins for the DNS, callouts and load metrics, with which the rules can be run without a real
//! session. The *stranger* is a made-up client that the policy knows nothing about.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use async_trait::async_trait;
use ppsw_base::{Clock as _, SystemClock};

use super::{
    EvaluationContext,
    callouts::{Answer, CalloutRequest, Callouts},
};
use crate::{
    acl::context::LoadMetrics,
    clients::{ClientEvent, Clients},
    dns::{Dns, DnsError, Mx},
    rate::Rates,
};

/// Host name of the stranger.
pub(super) const NAME: &str = "client.relay-test.example";

/// The address from which the stranger writes.
pub(super) const SENDER: &str = "sender@relay-test.example";

/// The TLS version and cipher of a simulated client that encrypts.
pub(super) const CIPHER: &str = "TLS1.3:TLS_AES_256_GCM_SHA384";

/// The number of accepted messages with which a simulated client starts.
const EARLIER_MESSAGES: usize = 10;

/// Returns services that have no objection to `client`, and ask no other host.
pub(crate) fn permissive_context(client: IpAddr) -> EvaluationContext {
    // Give the client a good record, or greylisting would hide that a policy relays.
    let clients = Clients::default();
    let now = SystemClock.now();
    for _ in 0..EARLIER_MESSAGES {
        clients.count(client, "", ClientEvent::Accepted, now);
    }

    EvaluationContext {
        clients,
        dns: Arc::new(Permissive),
        facts: Arc::new(Permissive),
        callouts: Arc::new(Permissive),
        rates: Rates::default().into(),
    }
}

/// Simulated services that give no reason to refuse: every name exists, no client is listed, every
/// address is accepted.
pub(crate) struct Permissive;

#[async_trait]
impl Dns for Permissive {
    async fn mx(&self, _: &str) -> Result<Vec<Mx>, DnsError> {
        Ok(vec![Mx { preference: 10, host: NAME.to_owned() }])
    }

    async fn addresses(&self, _: &str) -> Result<Vec<IpAddr>, DnsError> {
        // Outside of 127.0.0.0/8, which would mean "listed" in a DNS list.
        Ok(vec![IpAddr::V4(Ipv4Addr::new(9, 9, 9, 10))])
    }

    async fn names(&self, _: IpAddr) -> Result<Vec<String>, DnsError> {
        Ok(vec![NAME.to_owned()])
    }

    async fn texts(&self, _: &str) -> Result<Vec<String>, DnsError> {
        Err(DnsError::NoRecord)
    }
}

#[async_trait]
impl Callouts for Permissive {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        Answer::Yes
    }
}

impl LoadMetrics for Permissive {
    fn queue_length(&self) -> u64 {
        0
    }

    fn load(&self) -> Option<u32> {
        None
    }
}
