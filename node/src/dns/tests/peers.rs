//! Two resolvers with different name servers, one of which asks the other.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use hickory_resolver::proto::op::ResponseCode;
use ppsw_base::NodeId;
use ppsw_policy::dns::{Dns as _, DnsError};
use ppsw_proto::control::ResolveRequest;
use tokio::time::Instant;

use super::{Behaviour, NameServer, ip, with};
use crate::dns::resolver::{
    Resolver,
    peers::{CLIENTS_CONFIRMED_MAX, Peers},
};

struct Peer {
    dns: Vec<Resolver>,
    knows_better: bool,
    may_stand_in: bool,
}

impl Peer {
    fn new(dns: Resolver) -> Self {
        Self { dns: vec![dns], knows_better: false, may_stand_in: true }
    }
}

#[async_trait]
impl Peers for Peer {
    fn nodes(&self) -> Vec<NodeId> {
        (0..).take(self.dns.len()).collect()
    }
    async fn resolve(&self, node: NodeId, request: ResolveRequest) -> Option<Bytes> {
        self.dns[usize::try_from(node).unwrap()].answer_peer(&request).await
    }
    fn know_better(&self) -> bool {
        self.knows_better
    }
    fn may_stand_in(&self) -> bool {
        self.may_stand_in
    }
}

#[tokio::test]
async fn name_that_another_node_finds_is_not_missing() {
    for code in [ResponseCode::NXDomain, ResponseCode::NoError, ResponseCode::ServFail] {
        let (_server, dns) = with(Behaviour::Code(code)).await;
        dns.compare_with(Arc::new(Peer::new(with(Behaviour::Good).await.1)));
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
async fn missing_name_is_confirmed_once_and_dns_lists_never() {
    let (_server, dns) = with(Behaviour::Code(ResponseCode::NXDomain)).await;
    let (server, other) = with(Behaviour::Good).await;
    dns.compare_with(Arc::new(Peer::new(other)));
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
        dns.compare_with(Arc::new(Peer::new(Resolver::new(&[good.address]).unwrap())));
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
        dns.compare_with(Arc::new(Peer {
            dns: vec![with(behaviour).await.1],
            knows_better,
            may_stand_in: false,
        }));
        let error = dns.mx("example.org").await.unwrap_err();
        assert_eq!(matches!(error, DnsError::Temporary(_)), is_temporary, "{behaviour:?}");
    }
}

#[tokio::test]
async fn two_nodes_with_the_same_broken_resolver_do_not_confirm_each_other() {
    let (server, dns) = with(Behaviour::Code(ResponseCode::NXDomain)).await;
    let mut peers = Peer::new(Resolver::new(&[server.address]).unwrap());
    peers.dns.push(with(Behaviour::Good).await.1);
    dns.compare_with(Arc::new(peers));
    assert_eq!(dns.mx("example.org").await.unwrap().len(), 2);
}
