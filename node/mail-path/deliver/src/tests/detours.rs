//! A host that treats this node and another one differently.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::Status;
use ppsw_client::{
    connect::{Connector, Dialer, ExitNode, Stream, TcpConnector},
    envelope::{DeliveryAnswer, Mail, RecipientResult},
};
use ppsw_interface::Lenders;
use ppsw_policy::route::{Destination, Host, Protocol};
use ppsw_smtp_kit::scripted::{Script, Server};

use super::{
    dialogue::{BODY, Switch, destination, transmit},
    fake::{START, TestClock},
};
use crate::transports::smtp::Transmitter;

const ACCEPTS: Option<&str> = Some("250 ok");
const BLOCKS: Option<&str> = Some("554 5.7.1 Client host [192.0.2.3] blocked using bl.example.org");
const OUTSIDE_SPF: Option<&str> = Some("550 5.7.23 SPF validation failed");
const UNREACHABLE: Option<&str> = None;

/// The host as one node sees it.
#[derive(Default)]
struct View {
    server: Mutex<Option<Arc<Server>>>,
    connections: AtomicUsize,
}

impl View {
    /// Sets the reply to the recipient `a@y`.
    async fn set(&self, reply: Option<&'static str>) {
        let Some(reply) = reply else { return };
        let server =
            Server::start(Script { rcpt: vec![("a@y", reply)], ..Script::default() }).await;
        *self.server.lock().unwrap() = Some(Arc::new(server));
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        self.connections.fetch_add(1, Ordering::SeqCst);
        let server = self.server.lock().unwrap().clone().ok_or(io::ErrorKind::ConnectionRefused)?;
        TcpConnector::default().connect(None, server.address, Duration::from_secs(30)).await
    }

    fn commands(&self) -> String {
        self.server.lock().unwrap().as_ref().unwrap().commands().join("\n")
    }
}

#[derive(Default)]
struct Network {
    own: View,
    other: View,
    third: View,
    lenders: Mutex<Lenders>,
}

#[async_trait]
impl Dialer for Network {
    async fn connect(
        &self,
        _: Option<IpAddr>,
        _: SocketAddr,
        _: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        self.own.connect().await
    }
}

#[async_trait]
impl Connector for Network {
    fn lenders(&self) -> Lenders {
        self.lenders.lock().unwrap().clone()
    }
    async fn connect_from(
        &self,
        exit: &ExitNode,
        _: SocketAddr,
    ) -> io::Result<(Box<dyn Stream>, String)> {
        let view = if exit.node == 2 { &self.other } else { &self.third };
        Ok((view.connect().await?, "other.example".to_owned()))
    }
}

struct Node {
    network: Arc<Network>,
    clock: Arc<TestClock>,
    transmitter: Transmitter,
    host: IpAddr,
}

impl Node {
    async fn new(own: Option<&'static str>, other: Option<&'static str>) -> Self {
        let network = Arc::new(Network::default());
        network.lenders.lock().unwrap().present = vec![2];
        network.own.set(own).await;
        network.other.set(other).await;
        let clock = Arc::new(TestClock(AtomicU64::new(START)));
        let transmitter = Transmitter::new(
            network.clone(),
            clock.clone(),
            "us.example".into(),
            Default::default(),
        );
        Self { network, clock, transmitter, host: [192, 0, 2, 25].into() }
    }

    async fn transmit(&self, to: &[&str]) -> Vec<DeliveryAnswer> {
        let host = Host {
            name: "mx.y".into(),
            addresses: vec![self.host],
            port: 25,
            preference: 1,
            mx: true,
            demands: Default::default(),
        };
        let there = Destination { hosts: vec![host], ..destination(&[], Protocol::Smtp) };
        let sent =
            transmit(&self.transmitter, &there, &Mail::default(), to, BODY, &Switch::default())
                .await;
        // Each transaction then shows as a connection.
        drop(self.transmitter.take_idle_sessions());
        sent
    }

    /// Returns the class of the result for each recipient.
    async fn send(&self, to: &[&str]) -> Vec<u8> {
        let sent = self.transmit(to).await;
        let classes = sent.iter().map(|sent| match sent.answer {
            RecipientResult::Delivered(_) => 2,
            RecipientResult::Failed(_) => 5,
            _ => 4,
        });
        classes.collect()
    }

    /// Lets seconds pass, in which the node checks its detours.
    async fn wait(&self, seconds: u32) {
        for _ in 0..seconds {
            self.clock.0.fetch_add(1_000, Ordering::SeqCst);
            for check in self.transmitter.begin_checks() {
                self.transmitter.check_detour(check).await;
            }
        }
    }

    fn connections(&self) -> [usize; 2] {
        [&self.network.own, &self.network.other].map(|view| view.connections.load(Ordering::SeqCst))
    }
}

#[tokio::test]
async fn mail_leaves_through_another_node_until_the_direct_path_works() {
    for (own, direct, fault) in
        [(UNREACHABLE, 1, "cannot connect to port 25 of"), (BLOCKS, 3, "is blocked by")]
    {
        let node = Node::new(own, ACCEPTS).await;
        assert_eq!(node.send(&["a@y"]).await, [2]);
        assert_eq!(node.transmitter.unreachable_host_faults(), []);
        for _ in 0..2 {
            assert_eq!(node.send(&["a@y"]).await, [2]);
        }
        assert_eq!(node.connections(), [direct, 3]);
        assert!(node.network.other.commands().contains("EHLO other.example"));
        node.wait(10).await;
        assert_eq!(
            node.transmitter.unreachable_host_faults()[0].text,
            format!("{fault} mx.y; that mail leaves through node 2")
        );

        node.network.own.set(ACCEPTS).await;
        node.wait(1).await;
        let [own, other] = node.connections();
        assert_eq!(node.send(&["a@y"]).await, [2]);
        assert_eq!(node.connections(), [own + 1, other]);
        assert_eq!(node.transmitter.unreachable_host_faults(), []);
    }
}

#[tokio::test]
async fn mail_fails_only_by_an_answer_to_our_own_address() {
    for (own, other, class, connections) in [
        (BLOCKS, BLOCKS, 5, [3, 1]),
        (BLOCKS, OUTSIDE_SPF, 5, [3, 3]),
        (BLOCKS, Some("450 4.7.1 Greylisted"), 4, [3, 3]),
        (BLOCKS, UNREACHABLE, 4, [3, 1]),
        (UNREACHABLE, UNREACHABLE, 4, [3, 1]),
        (UNREACHABLE, BLOCKS, 4, [3, 1]),
        (UNREACHABLE, OUTSIDE_SPF, 4, [3, 3]),
        (UNREACHABLE, Some("550 5.1.1 No such user"), 4, [3, 3]),
        (UNREACHABLE, Some("450 4.7.28 Your IP address is rate limited"), 4, [3, 1]),
        (Some("550 5.7.1 Sender address rejected"), ACCEPTS, 5, [3, 0]),
        (Some("450 4.7.1 Client host rejected: rate limit"), ACCEPTS, 4, [3, 0]),
    ] {
        let node = Node::new(own, other).await;
        for _ in 0..3 {
            assert_eq!(node.send(&["a@y"]).await, [class], "{own:?} {other:?}");
            node.wait(5).await;
        }
        assert_eq!(node.connections(), connections, "{own:?} {other:?}");
        assert_eq!(node.transmitter.detours(), [], "{own:?} {other:?}");
    }
}

#[tokio::test]
async fn next_peer_is_tried_after_anything_but_an_acceptance() {
    for first in [UNREACHABLE, BLOCKS, OUTSIDE_SPF, Some("421 4.3.2 Service not available")] {
        let node = Node::new(UNREACHABLE, first).await;
        node.network.third.set(ACCEPTS).await;
        node.network.lenders.lock().unwrap().present = vec![2, 3];
        for _ in 0..2 {
            assert_eq!(node.send(&["a@y"]).await, [2], "{first:?}");
        }
        assert_eq!(node.connections(), [1, 1], "{first:?}");
        let detour = &node.transmitter.detours()[0];
        assert_eq!((detour.through, detour.untried.len()), (3, 0), "{first:?}");
    }
}

#[tokio::test]
async fn blocked_mail_waits_while_a_peer_is_away() {
    let node = Node::new(BLOCKS, BLOCKS).await;
    node.network.lenders.lock().unwrap().is_one_away = true;
    assert_eq!(node.send(&["a@y"]).await, [4]);
    node.network.lenders.lock().unwrap().is_one_away = false;
    assert_eq!(node.send(&["a@y"]).await, [5]);
}

#[tokio::test]
async fn blocked_mail_for_an_unknown_user_fails_for_that_reason() {
    let node = Node::new(BLOCKS, Some("550 5.1.1 No such user")).await;
    let answer = node.transmit(&["a@y"]).await.remove(0).answer;
    assert!(
        matches!(answer, RecipientResult::Failed(why) if why.status == Some(Status::UNKNOWN_USER))
    );
}

#[tokio::test]
async fn peer_that_hangs_is_abandoned_when_the_direct_path_is_back() {
    let node = Node::new(UNREACHABLE, ACCEPTS).await;
    assert_eq!(node.send(&["a@y"]).await, [2]);
    let silent = Server::start(Script { greets: Some(Arc::default()), ..Script::default() }).await;
    *node.network.other.server.lock().unwrap() = Some(Arc::new(silent));
    let repair = async {
        node.network.own.set(ACCEPTS).await;
        node.wait(1).await;
    };
    let both = async { tokio::join!(biased; node.send(&["a@y"]), repair).0 };
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), both).await.unwrap(), [2]);
    assert_eq!(node.connections()[1], 2);
}

#[tokio::test]
async fn short_failure_is_no_fault_of_the_node() {
    let node = Node::new(UNREACHABLE, ACCEPTS).await;
    assert_eq!(node.send(&["a@y"]).await, [2]);
    node.wait(3).await;
    assert_eq!(node.transmitter.unreachable_host_faults(), []);
    node.network.own.set(ACCEPTS).await;
    node.wait(1).await;
    assert_eq!(node.transmitter.detours(), []);
}

#[tokio::test]
async fn refusal_is_understood_across_its_lines() {
    let refusal = "550-5.7.1 This message breaks our rules about PTR\r\n550 5.7.1 records.";
    assert_eq!(Node::new(Some(refusal), ACCEPTS).await.send(&["a@y"]).await, [2]);
}

#[tokio::test]
async fn only_the_blocked_recipient_is_tried_again() {
    let node = Node::new(BLOCKS, ACCEPTS).await;
    assert_eq!(node.send(&["postmaster@y", "a@y"]).await, [2, 2]);
    assert!(!node.network.other.commands().contains("postmaster"));
}

#[tokio::test]
async fn server_on_this_machine_is_not_sought_on_another() {
    let node = Node { host: [127, 0, 0, 1].into(), ..Node::new(UNREACHABLE, ACCEPTS).await };
    assert_eq!(node.send(&["a@y"]).await, [4]);
    assert_eq!(node.connections(), [1, 0]);
}
