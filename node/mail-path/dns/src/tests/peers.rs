//! Two resolvers with different name servers, one of which asks the other.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt as _, future::join_all};
use hickory_resolver::proto::op::ResponseCode;
use ppsw_base::NodeId;
use ppsw_interface::Peers;
use ppsw_policy::dns::{Dns as _, DnsError};
use ppsw_proto::control::ResolveRequest;
use tokio::time::Instant;

use super::{Behaviour, NameServer, ip, with};
use crate::resolver::{Resolver, peers::CLIENTS_CONFIRMED_MAX};

struct Peer {
    dns: Vec<Resolver>,
    knows_better: bool,
    may_borrow_answers: bool,
}

impl Peer {
    fn new(dns: impl IntoIterator<Item = Resolver>) -> Self {
        Self { dns: dns.into_iter().collect(), knows_better: false, may_borrow_answers: true }
    }
}

/// Returns a resolver, and the servers of it and of its peers.
async fn compared(own: Behaviour, others: &[Behaviour]) -> (Vec<NameServer>, Resolver) {
    let (server, dns) = with(own).await;
    let (mut servers, peers): (Vec<_>, Vec<_>) =
        join_all(others.iter().copied().map(with)).await.into_iter().unzip();
    dns.compare_with(Arc::new(Peer::new(peers)));
    servers.push(server);
    (servers, dns)
}

const DENIES: Behaviour = Behaviour::Code(ResponseCode::NXDomain);

#[async_trait]
impl Peers for Peer {
    fn nodes(&self) -> Vec<NodeId> {
        (0..).take(self.dns.len()).collect()
    }
    async fn resolve(&self, node: NodeId, request: ResolveRequest) -> Option<Bytes> {
        self.dns[usize::try_from(node).unwrap()].answer_peer(&request).await
    }
    fn outperform_our_resolver(&self) -> bool {
        self.knows_better
    }
    fn may_borrow_answers(&self) -> bool {
        self.may_borrow_answers
    }
}

#[tokio::test]
async fn name_that_two_other_nodes_find_is_not_missing() {
    for code in [ResponseCode::NXDomain, ResponseCode::NoError, ResponseCode::ServFail] {
        let (_servers, dns) = compared(Behaviour::Code(code), &[Behaviour::Good; 2]).await;
        assert_eq!(dns.mx("example.org").await.unwrap().len(), 2, "{code}");
        assert_eq!(dns.addresses("a.example.org").await.unwrap(), [ip("192.0.2.1")]);
        assert_eq!(dns.fault().is_some(), code != ResponseCode::ServFail);
        // A denial must not switch DANE off.
        assert!(
            !dns.tlsa("mx.signed.example", 25).await.is_ok_and(|it| it.records.is_empty()),
            "{code}"
        );
    }
}

#[tokio::test]
async fn domain_that_has_no_mx_records_at_the_peers_is_not_missing() {
    let has_no_records = Behaviour::Code(ResponseCode::NoError);
    let (_server, alone) = with(has_no_records).await;
    let (_servers, dns) = compared(DENIES, &[has_no_records; 2]).await;
    let found = dns.mx("example.org").await;
    assert_ne!(found, Err(DnsError::NoName));
    assert_eq!(found, alone.mx("example.org").await);
}

#[tokio::test]
async fn missing_name_is_confirmed_once_and_dns_lists_never() {
    let (_server, dns) = with(Behaviour::Code(ResponseCode::NXDomain)).await;
    let (server, other) = with(Behaviour::Good).await;
    dns.compare_with(Arc::new(Peer::new([other])));
    for _ in 0..5 {
        assert_eq!(dns.mx("nosuch.example.org").await, Err(DnsError::NoName));
        assert_eq!(dns.listing("1.2.0.192.bl.example.org").await, Err(DnsError::NoName));
    }
    assert_eq!(server.asked(), ["nosuch.example.org. MX"]);
    assert_eq!(dns.fault(), None);
}

/// Looks a client up after as many others as are confirmed in a second.
async fn after_flood(dns: &Resolver, client: &str) -> Result<Vec<String>, DnsError> {
    for number in 0..CLIENTS_CONFIRMED_MAX {
        // A client is counted when its lookup begins.
        dns.client_names(Ipv4Addr::from_bits(0xf000_0000 + number).into()).now_or_never();
    }
    dns.client_names(ip(client)).await
}

#[tokio::test]
async fn flood_of_clients_is_sampled_but_refusals_are_confirmed() {
    let broken = NameServer::start(Behaviour::Code(ResponseCode::NXDomain)).await;
    let good = NameServer::start(Behaviour::Good).await;
    let new_resolver = || {
        let dns = Resolver::new(&[broken.address]).unwrap();
        dns.compare_with(Arc::new(Peer::new(
            [(); 2].map(|()| Resolver::new(&[good.address]).unwrap()),
        )));
        dns
    };
    let client = "192.0.2.1";
    assert_eq!(new_resolver().client_names(ip(client)).await.unwrap(), ["a.example.org"]);

    let (dns, names) = loop {
        let begun = Instant::now();
        let dns = new_resolver();
        let names = after_flood(&dns, client).await;
        // On a slow machine, these clients may not have been a flood.
        if begun.elapsed() < Duration::from_secs(1) {
            break (dns, names);
        }
    };
    assert_eq!(names, Err(DnsError::NoName));

    // A rule asks like this. That exposes our servers, so every later client is confirmed.
    assert_eq!(dns.names(ip(client)).await.unwrap(), ["a.example.org"]);
    assert_eq!(after_flood(&dns, "192.0.2.2").await.unwrap(), ["mail_gw.example.org"]);
}

#[tokio::test]
async fn denial_is_temporary_if_it_is_contradicted_or_doubted() {
    let broken = Behaviour::Code(ResponseCode::ServFail);
    for (behaviour, knows_better, is_temporary) in
        [(Behaviour::Good, false, true), (broken, true, true), (broken, false, false)]
    {
        let (_server, dns) = with(Behaviour::Code(ResponseCode::NXDomain)).await;
        let (_other, peer) = with(behaviour).await;
        dns.compare_with(Arc::new(Peer {
            dns: vec![peer],
            knows_better,
            may_borrow_answers: false,
        }));
        dns.check("example.org").await;
        let error = dns.mx("example.org").await.unwrap_err();
        assert_eq!(matches!(error, DnsError::Temporary(_)), is_temporary, "{behaviour:?}");
    }
}

#[tokio::test]
async fn two_nodes_that_fail_their_checks_do_not_confirm_each_other() {
    let (server, dns) = with(DENIES).await;
    let (_good, healthy) = with(Behaviour::Good).await;
    let sick = Resolver::new(&[server.address]).unwrap();
    sick.compare_with(Arc::new(Peer { knows_better: true, ..Peer::new([]) }));
    sick.check("example.org").await;
    dns.compare_with(Arc::new(Peer { knows_better: true, ..Peer::new([sick, healthy]) }));
    dns.check("example.org").await;
    assert_eq!(dns.mx("example.org").await.unwrap().len(), 2);
}

#[tokio::test]
async fn one_peer_does_not_overrule_two_nodes() {
    for others in [[Behaviour::Good, DENIES], [DENIES, Behaviour::Good]] {
        let (_servers, dns) = compared(DENIES, &others).await;
        assert_eq!(dns.mx("example.org").await, Err(DnsError::NoName));
        assert_eq!(dns.fault(), None);
    }
}

#[tokio::test]
async fn invented_addresses_are_neither_lent_nor_used() {
    let (_servers, dns) = compared(Behaviour::Good, &[Behaviour::Invents; 2]).await;
    assert_eq!(dns.addresses("nosuch.example.org").await, Err(DnsError::NoName));

    let (_server, dns) = with(Behaviour::Invents).await;
    let (_good, healthy) = with(Behaviour::Good).await;
    dns.compare_with(Arc::new(Peer { knows_better: true, ..Peer::new([healthy]) }));
    assert!(!dns.check("example.org").await.iter().all(|check| check.passed));
    assert!(matches!(dns.addresses("nosuch.example.org").await, Err(DnsError::Temporary(_))));
}

#[tokio::test]
async fn silent_peer_does_not_slow_a_healthy_node() {
    for others in [[Behaviour::Silent, DENIES], [Behaviour::Silent; 2]] {
        let (_servers, dns) = compared(DENIES, &others).await;
        let begun = Instant::now();
        for number in 0..30 {
            assert_eq!(dns.texts(&format!("d{number}.example.org")).await, Err(DnsError::NoName));
        }
        // Waiting for the peer would take a second for each name.
        assert!(begun.elapsed() < Duration::from_secs(10), "{others:?}");
    }
}

#[tokio::test]
async fn resolver_that_refuses_only_the_root_zone_passes_its_checks() {
    let (_server, dns) = with(Behaviour::RefusesRoot).await;
    assert!(dns.check("example.org").await.iter().all(|check| check.passed));
}

#[tokio::test]
async fn silent_resolver_passes_no_check() {
    let (_server, dns) = with(Behaviour::Silent).await;
    let checks = dns.check("example.org").await;
    assert!(!checks.is_empty() && checks.iter().all(|check| !check.passed), "{checks:?}");
}

#[tokio::test]
async fn dead_resolver_is_not_waited_for() {
    let (_servers, dns) = compared(Behaviour::Silent, &[Behaviour::Good; 2]).await;
    dns.check("example.org").await;
    assert_eq!(dns.mx("example.org").await.unwrap().len(), 2);
    let begun = Instant::now();
    for number in 0..5 {
        let name = format!("d{number}.example.org");
        assert_eq!(dns.texts(&name).await, Err(DnsError::NoName));
        assert!(matches!(dns.mx(&name).await, Err(DnsError::Temporary(_))));
    }
    // Its timeout alone is longer.
    assert!(begun.elapsed() < Duration::from_secs(6));
}
