//! Tests this node's resolver and scanners, and resolves names and connects for other nodes.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use ppsw_control::{
    HealingHooks,
    limits::{SECOND_CONNECT_TIMEOUT, SELF_CHECK_TIMEOUT},
};
use ppsw_filter::Facts;
use ppsw_policy::{EnvelopeAddress, Fallback};
use ppsw_proto::control::{self as pb, FaultKind};
use tokio::{net::TcpStream, time::timeout};

use super::hooks::{Hooks, Services};
use crate::client::connect::{TcpConnector, is_shared};

#[async_trait]
impl HealingHooks for Hooks {
    async fn check_services(&self, scanners: &[String]) -> Vec<pb::SelfCheck> {
        let Some(Services { front, dns, .. }) = self.services.get() else {
            return Vec::new();
        };
        let Some(running) = self.live.running() else { return Vec::new() };
        let names = dns.check(&running.options().qualify_domain);
        let facts = facts(&front.host_name);
        let mut scans = Vec::new();
        for (name, filter) in running.used_filters() {
            let is_suspected = scanners.contains(&filter.name) || front.filters.has_failed(filter);
            if is_suspected && filter.unavailable != Fallback::Accept {
                scans.push(check(FaultKind::Scanner, name, front.filters.works(filter, &facts)));
            }
        }
        let (names, scans) = tokio::join!(names, join_all(scans));
        [names, scans].concat()
    }

    fn faults(&self) -> Vec<pb::NodeFault> {
        let Some(services) = self.services.get() else { return Vec::new() };
        let mut faults = services.deliverer.unreachable_host_faults();
        faults.extend(services.dns.fault());
        faults
    }

    fn detours(&self) -> Vec<pb::Detour> {
        self.services.get().map(|it| it.deliverer.detours()).unwrap_or_default()
    }

    async fn resolve(&self, request: pb::ResolveRequest) -> Option<Bytes> {
        self.services.get()?.dns.answer_peer(&request).await
    }

    async fn connect(
        &self,
        egress: &pb::Egress,
        to: SocketAddr,
    ) -> io::Result<(TcpStream, String)> {
        let Services { front, sources, dialler, .. } = self.started().map_err(io::Error::other)?;
        if dialler.is_confined() || !is_shared(to) {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        let source = sources
            .choose(egress.source.as_deref(), &egress.personality, to.ip())
            .map_err(|error| io::Error::new(io::ErrorKind::NetworkUnreachable, error))?;
        let from = source.map(|source| source.address);
        let name = source.and_then(|source| source.helo_name.as_ref()).unwrap_or(&front.host_name);
        Ok((TcpConnector::open(from, to, SECOND_CONNECT_TIMEOUT).await?, name.clone()))
    }
}

async fn check(kind: FaultKind, subject: &str, test: impl Future<Output = bool>) -> pb::SelfCheck {
    let passed = timeout(SELF_CHECK_TIMEOUT, test).await.unwrap_or(false);
    pb::SelfCheck { kind: kind.into(), subject: subject.to_owned(), passed }
}

/// Describes a message from this machine to its postmaster.
fn facts(host_name: &str) -> Facts {
    let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Facts {
        host_name: host_name.to_owned(),
        service_name: host_name.to_owned(),
        id: "health-check".to_owned(),
        client: here,
        client_name: None,
        helo: host_name.to_owned(),
        server: here,
        user: None,
        tls: None,
        certificate: None,
        sender: EnvelopeAddress::new(""),
        recipients: vec![EnvelopeAddress::new(format!("postmaster@{host_name}"))],
    }
}
