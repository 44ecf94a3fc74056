//! Hosts with addresses of both families, only one of which takes our mail.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::SystemClock;
use ppsw_client::{
    connect::{Connector, Dialer, Stream, TcpConnector},
    envelope::{Mail, RecipientResult},
};
use ppsw_policy::route::{Destination, Host, Protocol};
use ppsw_smtp_kit::scripted::{Script, Server};

use super::dialogue::{BODY, Switch, destination, transmit};
use crate::transports::smtp::Transmitter;

/// A machine on which connections to IPv6 addresses fail with this error.
struct Machine {
    six: io::ErrorKind,
    asked: Mutex<Vec<IpAddr>>,
}

impl Connector for Machine {}

#[async_trait]
impl Dialer for Machine {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        self.asked.lock().unwrap().push(to.ip());
        if to.is_ipv6() {
            return Err(self.six.into());
        }
        TcpConnector::default().connect(from, to, limit).await
    }
}

fn six(count: u16) -> Vec<IpAddr> {
    (1..=count).map(|number| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, number])).collect()
}

fn at(server: &Server, addresses: Vec<IpAddr>) -> Destination {
    let host = Host {
        name: "host1".into(),
        addresses,
        port: server.address.port(),
        preference: 1,
        mx: true,
        demands: Default::default(),
    };
    Destination { hosts: vec![host], ..destination(&[], Protocol::Smtp) }
}

#[tokio::test]
async fn ipv4_address_behind_many_ipv6_addresses_is_reached_at_once() {
    for (trouble, asked) in [
        (io::ErrorKind::TimedOut, 5),
        // Addresses without a route do not count against the number of tries.
        (io::ErrorKind::NetworkUnreachable, 9),
    ] {
        let machine = Arc::new(Machine { six: trouble, asked: Mutex::default() });
        let clock = Arc::new(SystemClock);
        let us = Transmitter::new(
            Arc::clone(&machine) as _,
            clock,
            "us.example".into(),
            Default::default(),
        );
        let server = Server::start(Script::default()).await;
        let there = at(&server, [six(8), vec![server.address.ip()]].concat());
        let fence = Switch::default();
        let mail = Mail::default();
        let sent = transmit(&us, &there, &mail, &["a@y"], BODY, &fence).await;
        assert!(matches!(sent[0].answer, RecipientResult::Delivered(_)), "{:?}", sent[0].answer);
        assert_eq!(machine.asked.lock().unwrap().len(), asked);
    }
}

#[tokio::test]
async fn host_is_not_down_if_only_this_machine_has_no_route() {
    let machine =
        Arc::new(Machine { six: io::ErrorKind::NetworkUnreachable, asked: Mutex::default() });
    let clock = Arc::new(SystemClock);
    let us =
        Transmitter::new(Arc::clone(&machine) as _, clock, "us.example".into(), Default::default());
    let server = Server::start(Script::default()).await;
    let there = at(&server, six(2));
    for tries in [2, 4] {
        let fence = Switch::default();
        let mail = Mail::default();
        let sent = transmit(&us, &there, &mail, &["a@y"], BODY, &fence).await;
        let RecipientResult::Deferred { why, .. } = &sent[0].answer else {
            panic!("{:?}", sent[0].answer)
        };
        let text = &why.text;
        assert!(text.contains("2001:db8::") && !text.contains("retry time"), "{text}");
        assert_eq!(machine.asked.lock().unwrap().len(), tries, "there may be a route by now");
    }
}

/// Leads each family to a server of its own. Without one, IPv4 has no route.
struct TwoServers {
    six: SocketAddr,
    four: Option<SocketAddr>,
}

impl Connector for TwoServers {}

#[async_trait]
impl Dialer for TwoServers {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let server = if to.is_ipv6() { Some(self.six) } else { self.four };
        let server = server.ok_or(io::ErrorKind::NetworkUnreachable)?;
        TcpConnector::default().connect(from, server, limit).await
    }
}

/// Sends a message to a host that gives these replies to the final dot over IPv6 and over IPv4.
async fn answer_after(six_says: &'static str, four_says: Option<&'static str>) -> RecipientResult {
    let over_six = Server::start(Script { dot: vec![("", six_says)], ..Script::default() }).await;
    let dot = vec![("", four_says.unwrap_or_default())];
    let over_four = Server::start(Script { dot, ..Script::default() }).await;
    let network = TwoServers { six: over_six.address, four: four_says.map(|_| over_four.address) };
    let clock = Arc::new(SystemClock);
    let us = Transmitter::new(Arc::new(network), clock, "us.example".into(), Default::default());
    let there = at(&over_six, [six(1), vec![over_four.address.ip()]].concat());
    let mail = Mail { sender: "s@x".into(), ..Mail::default() };
    transmit(&us, &there, &mail, &["a@y"], BODY, &Switch::default()).await.remove(0).answer
}

const NO_PTR: &str =
    "550 5.7.25 [2001:db8::9] The IP address sending this message has no PTR record";

#[tokio::test]
async fn refusal_of_our_ipv6_address_gives_ipv4_a_chance() {
    let answer = answer_after(NO_PTR, Some("250 taken")).await;
    assert!(matches!(answer, RecipientResult::Delivered(_)), "{answer:?}");
}

#[tokio::test]
async fn refusal_stays_if_the_other_family_is_no_better_or_it_concerns_the_message() {
    for (six_says, four_says) in
        [(NO_PTR, None), (NO_PTR, Some("554 no")), ("550 5.7.1 Spam", Some("250 taken"))]
    {
        let answer = answer_after(six_says, four_says).await;
        let is_kept =
            matches!(&answer, RecipientResult::Failed(why) if why.text.contains(six_says));
        assert!(is_kept, "{answer:?}");
    }
}

#[tokio::test]
async fn mail_waits_if_the_other_family_defers_it() {
    let answer = answer_after(NO_PTR, Some("450 4.2.0 Greylisted")).await;
    let waits =
        matches!(&answer, RecipientResult::Deferred { why, .. } if why.text.contains("Greylisted"));
    assert!(waits, "{answer:?}");
}
