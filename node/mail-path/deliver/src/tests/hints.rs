//! Retries over hours, with a clock that the test advances.
#![allow(clippy::disallowed_methods, reason = "a test server on loopback")]

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use ppsw_policy::route::{Destination, Host, Protocol};
use ppsw_smtp_kit::scripted::{Script, Server};

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to},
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
    let mut age = Duration::ZERO;
    let mut tries = 0;
    // The rule of the tests: F,2h,15m; G,16h,30m,1.5; F,5d,8h.
    while setting.queue.get(id).is_some() {
        setting.until("tried", || setting.outcomes_of(id) > tries).await;
        tries = setting.outcomes_of(id);
        ages.push(age.as_secs() / 60);
        let Some(message) = setting.queue.get(id) else { break };
        let due = message.recipients[0].next_due;
        let wait = due.since(ppsw_base::Clock::now(&*setting.clock));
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
