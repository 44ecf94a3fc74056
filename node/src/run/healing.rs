//! The node's part in self-healing.
//!
//! It tests its own resolver and content scanners, so that the cluster can tell which node is at
//! fault. It also resolves names and opens connections for nodes that cannot do so themselves.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use ppsw_base::{Clock as _, SystemClock};
use ppsw_client::connect::{TcpConnector, is_shared};
use ppsw_control::{
    HealingHooks,
    limits::{SECOND_CONNECT_TIMEOUT, SELF_CHECK_TIMEOUT},
};
use ppsw_filter::Facts;
use ppsw_policy::{Configuration, EnvelopeAddress, Fallback, Filter, Protocol};
use ppsw_proto::control::{self as pb, FaultKind, FlowStep};
use ppsw_smtp::FrontEnd;
use tokio::{net::TcpStream, time::timeout};

use super::hooks::{Hooks, Services};

#[async_trait]
impl HealingHooks for Hooks {
    /// Tests the resolver and the filters, and records the failures in the mail flow monitor.
    /// Returns the results for comparison with the peers, so a node without peers returns none.
    async fn check_services(&self, scanners: &[String], has_peers: bool) -> Vec<pb::SelfCheck> {
        let Some(Services { front, dns, .. }) = self.services.get() else {
            return Vec::new();
        };
        let Some(running) = self.live.running() else { return Vec::new() };
        let domain = &running.options().qualify_domain;
        let check_resolver = async {
            if has_peers {
                return dns.check(domain).await;
            }
            dns.check_alone(domain).await;
            Vec::new()
        };
        let (resolver_checks, filter_checks, ()) = tokio::join!(
            check_resolver,
            check_filters(front, &running, scanners),
            check_virus_findings(front, &running)
        );

        // The resolver has no name, so an empty one stands for it.
        let failed_resolvers = if dns.is_broken() { vec![String::new()] } else { Vec::new() };
        front.activity.flow.tested(FlowStep::Resolver, &failed_resolvers, front.clock.now());
        if !running.options().has_login_server() {
            // Without a login server, no successful login would ever clear earlier failures.
            front.activity.flow.tested(FlowStep::Login, &[], front.clock.now());
        }
        if has_peers { [resolver_checks, filter_checks].concat() } else { Vec::new() }
    }

    fn faults(&self) -> Vec<pb::NodeFault> {
        let Some(services) = self.services.get() else { return Vec::new() };
        let mut faults = services.deliverer.unreachable_host_faults();
        faults.extend(services.dns.fault());
        faults
    }

    fn learn_crashes(&self, crashes: &pb::CrashNews) {
        self.suspects.learn(crashes, SystemClock.instant());
    }

    async fn resolve(&self, request: pb::ResolveRequest) -> Option<Bytes> {
        self.services.get()?.dns.answer_peer(&request).await
    }

    /// Connects to a mail server for a peer. Returns the stream and the HELO name that goes with
    /// its source address.
    async fn connect(
        &self,
        egress: &pb::Egress,
        to: SocketAddr,
    ) -> io::Result<(TcpStream, String)> {
        let Services { front, sources, dialer, .. } = self.started().map_err(io::Error::other)?;
        // A sandboxed node must not connect to the outside. An address that is not *shared* would
        // mean a different server here than at the peer.
        if dialer.is_confined() || !is_shared(to) {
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

/// Tests the filters that have failed here, or that peers suspect. Returns the results only for
/// those without which mail is not accepted.
async fn check_filters(
    front: &FrontEnd,
    policy: &Configuration,
    suspected_by_peers: &[String],
) -> Vec<pb::SelfCheck> {
    let facts = test_message_facts(&front.host_name);
    let mut filters = policy.used_filters();
    filters.retain(|_, filter| {
        suspected_by_peers.contains(&filter.name) || front.filters.has_failed(filter)
    });
    let mut tests = Vec::new();
    for filter in filters.values() {
        tests.push(timeout(SELF_CHECK_TIMEOUT, front.filters.works(filter, &facts)));
    }
    let results = join_all(tests).await;

    let mut checks = Vec::new();
    let mut failed_required = Vec::new();
    let mut failed_optional = Vec::new();
    for (filter, result) in filters.values().zip(results) {
        let passed = result.unwrap_or(false);
        let failure = if passed { None } else { Some(describe(filter)) };
        if filter.unavailable == Fallback::Accept {
            failed_optional.extend(failure);
            continue;
        }
        failed_required.extend(failure);
        checks.push(pb::SelfCheck {
            kind: FaultKind::Scanner.into(),
            subject: filter.name.clone(),
            passed,
        });
    }

    let now = front.clock.now();
    front.activity.flow.tested(FlowStep::RequiredFilter, &failed_required, now);
    front.activity.flow.tested(FlowStep::OptionalFilter, &failed_optional, now);
    checks
}

/// If much mail is turned away, finds out whether a filter takes any message for a virus.
async fn check_virus_findings(front: &FrontEnd, policy: &Configuration) {
    if !front.activity.flow.doubts_scanners(front.clock.now()) {
        return;
    }
    let facts = test_message_facts(&front.host_name);
    let filters = policy.used_filters();
    let tests = filters.values().map(|filter| async {
        let result = timeout(SELF_CHECK_TIMEOUT, front.filters.is_mistaken(filter, &facts)).await;
        result.unwrap_or(false).then(|| describe(filter))
    });
    let mistaken = Vec::from_iter(join_all(tests).await.into_iter().flatten());
    front.activity.flow.tested(FlowStep::MistakenFilter, &mistaken, front.clock.now());
}

/// Names a filter as the policy declares it.
fn describe(filter: &Filter) -> String {
    let program = match filter.protocol {
        Protocol::Clamd => "clamd",
        Protocol::Spamd => "spamd",
        Protocol::Rspamd => "rspamd",
        Protocol::Milter => "milter",
    };
    format!("{program} {:?}", filter.name)
}

/// Describes a message from this machine to its postmaster.
fn test_message_facts(host_name: &str) -> Facts {
    let localhost = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Facts {
        host_name: host_name.to_owned(),
        service_name: host_name.to_owned(),
        id: "health-check".to_owned(),
        client: localhost,
        client_name: None,
        helo: host_name.to_owned(),
        server: localhost,
        user: None,
        tls: None,
        certificate: None,
        sender: EnvelopeAddress::new(""),
        recipients: vec![EnvelopeAddress::new(format!("postmaster@{host_name}"))],
    }
}
