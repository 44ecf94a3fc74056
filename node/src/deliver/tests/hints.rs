//! Retries over hours, with a clock that the test advances: of messages, and of hosts that are
//! down. Also the order of new messages and retries.
#![allow(clippy::disallowed_methods, reason = "a test server on loopback")]

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use ppsw_policy::{
    retry::RULE_OTHERS,
    route::{Destination, Host, Protocol},
};
use ppsw_spool::{log::LogError, queue::Turn};
use tokio::task::unconstrained;

use super::{
    dialogue::{destination, transmitter},
    fake::{Setting, Table, deliver_to},
    server::{Script, Server},
};
use crate::{
    client::{
        envelope::{Mail, Rcpt},
        traits::{BodySource, NoFence},
    },
    deliver::{
        destinations::{DestinationQueues, TRANSACTIONS_MAX},
        schedule::RETRIES_TAKEN_MAX,
        transmit::Transmission,
    },
    sys::limits::TRANSACTIONS_PER_HOST_MAX,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns an address where nobody listens.
async fn nobody() -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

fn host(name: &str, address: SocketAddr) -> Host {
    Host {
        name: name.to_owned(),
        addresses: vec![address.ip()],
        port: address.port(),
        preference: 1,
        mx: true,
        demands: Default::default(),
    }
}

fn at(address: SocketAddr) -> Destination {
    Destination { hosts: vec![host("host1", address)], ..destination(&[], Protocol::Smtp) }
}

fn table(routes: &[(&str, &Destination)]) -> Table {
    let mut table = Table::default();
    for (address, there) in routes {
        table.routes.insert((*address).to_owned(), vec![deliver_to(address, there)]);
    }
    table
}

/// Counts a text in the main log.
fn count(setting: &Setting, text: &str) -> usize {
    setting.mainlog().matches(text).count()
}

#[tokio::test]
async fn down_host_is_asked_by_its_rule_and_not_by_each_message() {
    let address = nobody().await;
    let there = at(address);
    let setting = Setting::new(table(&[("a@y", &there), ("b@y", &there)]));
    setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || count(&setting, "== a@y") == 1).await;
    assert_eq!(count(&setting, "Connection refused"), 1, "{}", setting.mainlog());
    setting.later(5 * MINUTE);
    setting.put(2, "s@x", &["b@y"]);
    setting.until("put off", || count(&setting, "== b@y") == 1).await;
    let log = setting.mainlog();
    assert!(log.contains("retry time not reached for host host1 [127.0.0.1]"), "{log}");
    // The clock also runs by itself.
    let left = ["in 10m", "in 9m "].map(|left| format!("connection refused, asked again {left}"));
    assert!(left.iter().any(|text| log.contains(text)), "{log}");
    assert_eq!(count(&setting, "Connection refused"), 1, "nobody asked: {log}");
    // The host is up again, but nobody asks it before its retry time.
    let listener = std::net::TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    setting.later(9 * MINUTE);
    setting.put(3, "s@x", &["b@y"]);
    setting.until("put off", || count(&setting, "== b@y") == 2).await;
    assert!(listener.accept().is_err());
    drop(listener);
    let server = Server::start_at(address, Script::default()).await;
    setting.later(2 * MINUTE);
    setting.until("the first delivered", || count(&setting, "=> a@y") == 1).await;
    // A new message is delivered now, and the others at their own retry times.
    setting.put(4, "s@x", &["b@y"]);
    setting.until("a new one delivered", || count(&setting, "=> b@y") == 1).await;
    setting.later(30 * MINUTE);
    setting.until("all delivered", || setting.queue.is_empty()).await;
    assert_eq!(server.complete().len(), 4);
    setting.finish().await;
}

#[tokio::test]
async fn another_host_replaces_one_that_is_down() {
    let server = Server::start(Script::default()).await;
    let dead = nobody().await;
    let mut hosts = vec![host("host1", dead), host("host2", server.address)];
    hosts[1].preference = 2;
    let there = Destination { hosts, ..destination(&[], Protocol::Smtp) };
    let setting = Setting::new(table(&[("a@y", &there)]));
    for number in 1..=5 {
        setting.put(number, "s@x", &["a@y"]);
        setting.until("delivered", || setting.queue.is_empty()).await;
    }
    assert_eq!(server.complete().len(), 5);
    setting.finish().await;
}

#[tokio::test]
async fn message_is_tried_by_its_rule_until_it_is_given_up() {
    let there = at(nobody().await);
    // The report of the failure is not delivered, because the sender has no route.
    let setting = Setting::new(table(&[("a@y", &there)]));
    let id = setting.put(1, "s@x", &["a@y"]);
    let mut ages = Vec::new();
    let (mut age, mut tries) = (Duration::ZERO, 0);
    // The rule of the tests: F,2h,15m; G,16h,30m,1.5; F,5d,8h.
    while setting.queue.get(id).is_some() {
        setting.until("tried", || setting.outcomes_of(id) > tries).await;
        tries = setting.outcomes_of(id);
        ages.push(age.as_secs() / 60);
        let Some(message) = setting.queue.get(id) else { break };
        let due = message.recipients[0].next_due;
        let wait = due.since(ppsw_spool::env::Clock::now(&*setting.clock));
        setting.later(wait);
        age += wait;
    }
    let hours: Vec<u64> = ages.iter().map(|age| age / 60).collect();
    assert_eq!(ages[..9], [0, 15, 30, 45, 60, 75, 90, 105, 120], "{ages:?}");
    // 30 minutes, then half as long again each time; then every 8 hours. The last attempt is at 5
    // days.
    assert_eq!(ages[9..13], [150, 195, 262, 363], "{ages:?}");
    assert_eq!(hours[hours.len() - 3..], [106, 114, 120], "{ages:?}");
    // The log follows a moment after the outcome.
    setting.until("logged", || count(&setting, "retry timeout exceeded") > 0).await;
    setting.finish().await;
}

#[tokio::test]
async fn new_messages_come_before_retries() {
    // These hosts never answer, so that messages for them stay in flight.
    let mut silent = Vec::new();
    for number in 1..=2 * TRANSACTIONS_MAX / TRANSACTIONS_PER_HOST_MAX {
        silent.push(tokio::net::TcpListener::bind(format!("127.2.0.{number}:0")).await.unwrap());
    }
    let dead = at(nobody().await);
    let server = Server::start(Script::default()).await;
    let well = destination(&[&server], Protocol::Smtp);
    // Each message that was tried before has its own destination, so that none waits for another.
    let old: Vec<String> = (0..RETRIES_TAKEN_MAX + 50).map(|n| format!("a{n}@y")).collect();
    let mut table = table(&[("new@y", &well)]);
    let moved = Arc::clone(&table.moved);
    for (number, address) in old.iter().enumerate() {
        let mut to_dead = dead.clone();
        to_dead.hosts[0].name = format!("dead{number}");
        let mut to_slow = at(silent[number % silent.len()].local_addr().unwrap());
        to_slow.hosts[0].name = format!("slow{number}");
        table.routes.insert(address.clone(), vec![deliver_to(address, &to_dead)]);
        table.moved_routes.insert(address.clone(), vec![deliver_to(address, &to_slow)]);
    }
    let setting = Setting::new(table);
    for (number, address) in (1..).zip(&old) {
        setting.put(number, "s@x", &[address]);
    }
    setting.until("all tried", || setting.outcomes().len() == old.len()).await;
    moved.store(true, Ordering::SeqCst);
    setting.later(15 * MINUTE);
    let taken = || setting.deliverer.attempts_in_flight(1);
    setting.until("taken again", || taken() == RETRIES_TAKEN_MAX).await;
    setting.put(100_000, "s@x", &["new@y"]);
    setting.until("delivered at once", || !server.complete().is_empty()).await;
    assert_eq!(taken(), RETRIES_TAKEN_MAX, "the others have to wait for each other");
}

#[tokio::test]
async fn busy_machine_delivers_less() {
    let load = Arc::new(AtomicUsize::new(0));
    let server = Server::start_at(
        nobody().await,
        Script { rcpt: vec![("later", "451 no")], ..Script::default() },
    )
    .await;
    let there = at(server.address);
    let mut table = table(&[("a@y", &there), ("later@y", &there)]);
    (table.options.queue_only_load, table.options.deliver_queue_load_max) =
        (Some(1_000), Some(500));
    let given = Arc::clone(&load);
    let average = move || Some(given.load(Ordering::SeqCst) as f64);
    let setting = Setting::with(table, Arc::new(average), Default::default());
    let later = setting.put(1, "s@x", &["later@y"]);
    setting.until("tried", || setting.outcomes_of(later) == 1).await;
    // Above a load of 5, nothing is tried again.
    load.store(6, Ordering::SeqCst);
    setting.later(15 * MINUTE);
    setting.put(2, "s@x", &["a@y"]);
    setting.until("delivered", || server.complete().len() == 1).await;
    assert_eq!(setting.outcomes_of(later), 1);
    // Above 10, nothing is delivered at all.
    load.store(11, Ordering::SeqCst);
    setting.later(MINUTE);
    setting.put(3, "s@x", &["a@y"]);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!((server.complete().len(), setting.outcomes_of(later)), (1, 1));
    load.store(5, Ordering::SeqCst);
    setting.later(MINUTE);
    setting
        .until("all again", || server.complete().len() == 2 && setting.outcomes_of(later) == 2)
        .await;
    setting.finish().await;
}

#[tokio::test]
async fn waiting_for_the_next_host_holds_no_permit() {
    let server = Server::start(Script::default()).await;
    let mut hosts = vec![host("host1", nobody().await), host("backup", server.address)];
    hosts[1].preference = 2;
    let there = Destination { hosts, ..destination(&[], Protocol::Smtp) };
    let (destinations, us) =
        (DestinationQueues::new(Arc::new(ppsw_spool::env::SystemClock)), transmitter());
    let permits = destinations.permits(Turn::First);
    let mut full = Vec::new();
    for _ in 0..TRANSACTIONS_PER_HOST_MAX {
        full.push(permits.enter(server.address).await.unwrap());
    }
    let what = Transmission {
        destination: &there,
        permits,
        personality: "mx",
        retry: &|_| RULE_OTHERS.parse().unwrap(),
        mail: &Mail::default(),
        recipients: &[Rcpt { address: "a@y".into(), ..Rcpt::default() }],
        body: &|| Box::new(Empty),
        fence: &NoFence,
    };
    let mut sent = Box::pin(async { us.transmit(&what, us.hosts(&there, permits).await).await });
    let waits = tokio::time::timeout(Duration::from_millis(500), &mut sent).await;
    assert!(waits.is_err() && server.connections() == 0);
    let mut free = Vec::new();
    while let Some(permit) = unconstrained(permits.node()).now_or_never() {
        free.push(permit.unwrap());
    }
    assert_eq!(free.len(), TRANSACTIONS_MAX - TRANSACTIONS_PER_HOST_MAX);
    drop((full, free));
    let sent = sent.await;
    assert_eq!(sent[0].host.as_ref().unwrap().name, "backup", "{sent:?}");
    assert_eq!(server.connections(), 1);
}

/// A message without content.
struct Empty;

#[async_trait]
impl BodySource for Empty {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        Ok(None)
    }
}
