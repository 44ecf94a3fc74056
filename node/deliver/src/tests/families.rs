//! Hosts with addresses of both families, only one of which can be reached.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::SystemClock;
use ppsw_client::{
    connect::{Connector, Dialler, Stream, TcpConnector},
    envelope::{Mail, RecipientResult},
};
use ppsw_kit::scripted::{Script, Server};
use ppsw_policy::route::{Destination, Host, Protocol};

use super::dialogue::{BODY, Switch, destination, transmit};
use crate::transports::smtp::Transmitter;

/// A machine on which connections to IPv6 addresses fail with this error.
struct Machine {
    six: io::ErrorKind,
    asked: Mutex<Vec<IpAddr>>,
}

impl Connector for Machine {}

#[async_trait]
impl Dialler for Machine {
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
