use super::*;

const MINUTE: u64 = 60_000;
const START: UnixMs = UnixMs(500_000 * 60 * MINUTE);

fn after(minutes: u64) -> UnixMs {
    UnixMs(START.0 + minutes * MINUTE)
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn reputation(clients: &Clients, client: &str, domain: &str, now: UnixMs) -> Reputation {
    clients.reputation(ip(client), domain, now).0
}

#[test]
fn reputation_follows_what_a_client_does() {
    let clients = Clients::default();
    let (good, mixed) = (ip("192.0.2.1"), ip("198.51.100.1"));
    assert_eq!(reputation(&clients, "192.0.2.1", "a.example", START), Reputation::Unknown);
    for _ in 0..5 {
        clients.count(good, "a.example", ClientEvent::Accepted, START);
    }
    for neighbour in ["192.0.2.1", "192.0.2.200", "::ffff:192.0.2.9"] {
        assert_eq!(reputation(&clients, neighbour, "new.example", START), Reputation::Good);
    }
    assert_eq!(reputation(&clients, "192.0.3.1", "a.example", START), Reputation::Unknown);
    // Two customers of one provider.
    for _ in 0..30 {
        clients.count(mixed, "honest.example", ClientEvent::Accepted, START);
    }
    for act in [ClientEvent::Spam, ClientEvent::Infected, ClientEvent::UnknownUser].repeat(5) {
        clients.count(mixed, "Spam.example", act, START);
    }
    assert_eq!(reputation(&clients, "198.51.100.1", "spam.example", START), Reputation::Bad);
    assert_eq!(reputation(&clients, "198.51.100.1", "honest.example", START), Reputation::Good);
    assert_eq!(reputation(&clients, "198.51.100.1", "third.example", START), Reputation::Good);
    let (_, why) = clients.reputation(mixed, "spam.example", START);
    assert!(why.starts_with("198.51.100.0/24 with mail of spam.example is bad: 0 "), "{why}");
}

#[test]
fn client_that_was_broken_into_recovers() {
    let (clients, client) = (Clients::default(), ip("2001:db8:1::1"));
    for _ in 0..1_000 {
        clients.count(client, "a.example", ClientEvent::Accepted, START);
    }
    let broken = after(3 * 60);
    for _ in 0..20 {
        clients.count(client, "a.example", ClientEvent::Spam, broken);
    }
    assert_eq!(reputation(&clients, "2001:db8:1:2::3", "a.example", broken), Reputation::Bad);
    assert_eq!(reputation(&clients, "2001:db8:2::3", "a.example", broken), Reputation::Unknown);
    // What rules refuse for the reputation does not keep it bad.
    for _ in 0..100 {
        clients.count(client, "a.example", ClientEvent::Refused, after(6 * 60));
    }
    assert_eq!(reputation(&clients, "2001:db8:1::1", "a.example", after(6 * 60)), Reputation::Good);
}

#[test]
fn flood_that_is_spread_over_nodes_is_recognised() {
    let nodes = [Clients::default(), Clients::default(), Clients::default()];
    for node in &nodes {
        for _ in 0..2 {
            node.count(ip("192.0.2.1"), "a.example", ClientEvent::Spam, START);
        }
        assert_eq!(reputation(node, "192.0.2.1", "a.example", START), Reputation::Unknown);
    }
    let update = nodes.each_ref().map(Clients::take_pending);
    for (node, from) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        nodes[node].learn(update[from].clone(), START);
    }
    for node in &nodes {
        assert_eq!(reputation(node, "192.0.2.1", "a.example", START), Reputation::Bad);
        assert_eq!(
            node.take_pending(),
            StateUpdate::default(),
            "nobody repeats what others have told"
        );
    }
}

#[test]
fn unknown_client_waits_once() {
    let clients = Clients::default();
    let time = Duration::from_secs(300);
    let wait = |clients: &Clients, client, name, now| {
        clients.wait((ip(client), name), "a@x.example", "B@y.example", time, now)
    };
    assert_eq!(wait(&clients.reader(), "192.0.2.1", None, START), Some(time));
    assert_eq!(wait(&clients, "192.0.2.1", None, START), Some(time));
    assert_eq!(wait(&clients, "192.0.2.1", None, after(4)), Some(time / 5));
    assert_eq!(wait(&clients.reader(), "192.0.2.1", None, after(5)), None);
    // The client returns to another node.
    let other = Clients::default();
    other.learn(clients.take_pending(), after(4));
    assert_eq!(wait(&other, "192.0.2.9", None, after(5)), None);
    assert_eq!(wait(&other, "192.0.2.9", None, after(30 * 24 * 60)), None);
    assert_eq!(wait(&other, "192.0.2.9", None, after(90 * 24 * 60)), Some(time), "long ago");
    // A large sender uses many networks.
    let name = Some("mail-1.out.example.org");
    assert_eq!(wait(&clients, "192.0.2.1", name, START), Some(time));
    assert_eq!(wait(&clients, "203.0.113.1", Some("mail-2.EXAMPLE.org"), after(5)), None);
    assert_eq!(wait(&clients, "192.0.2.1", Some("host.example.net"), after(5)), Some(time));
}

#[test]
fn delivery_that_was_given_up_waits_again() {
    let (clients, time) = (Clients::default(), Duration::from_secs(60));
    let wait = |now| clients.wait((ip("192.0.2.1"), None), "", "b@y.example", time, now);
    assert_eq!(wait(START), Some(time));
    assert_eq!(wait(after(6 * 24 * 60)), Some(time));
    assert_eq!(wait(after(6 * 24 * 60 + 1)), None);
}

#[test]
fn expired_records_go_long_before_the_limit() {
    let clients = Clients::default();
    for day in 0..2_000_u32 {
        let now = after(u64::from(day) * 24 * 60);
        let client = IpAddr::from((day << 8).to_be_bytes());
        clients.count(client, "x.example", ClientEvent::Accepted, now);
        clients.wait((client, None), "", "a@y", Duration::from_secs(60), now);
    }
    let Records { histories, tries, .. } = clients.records();
    assert!((60..500).contains(&histories.len()), "{}", histories.len());
    assert!((5..250).contains(&tries.len()), "{}", tries.len());
}

#[test]
#[ignore = "slow"]
fn memory_is_bounded() {
    let clients = Clients::default();
    for _ in 0..9 {
        clients.count(ip("192.0.2.1"), "busy.example", ClientEvent::Accepted, START);
    }
    for number in 0..u32::try_from(reputation::RECORDS_MAX).unwrap() {
        let client = IpAddr::from((number << 8).to_be_bytes());
        clients.count(client, "x.example", ClientEvent::Spam, START);
        let time = Duration::from_secs(60);
        for recipient in ["a@y", "b@y", "c@y", "d@y"] {
            clients.wait((client, None), "", recipient, time, START);
        }
    }
    let records = clients.records();
    assert!(records.histories.len() <= reputation::RECORDS_MAX);
    assert_eq!(records.tries.len(), greylist::TRIES_MAX);
    let late = clients.wait((ip("9.9.9.9"), None), "", "e@y", Duration::from_secs(60), START);
    assert_eq!(late, None, "nobody waits if there is no room to remember it");
    assert_eq!(reputation(&clients, "192.0.2.1", "busy.example", START), Reputation::Good);
    assert!(clients.take_pending().acts.len() <= 10_000);
}

#[test]
fn operators_find_the_worst_first() {
    let clients = Clients::default();
    for (client, domain, act, times) in [
        ("192.0.2.1", "a.example", ClientEvent::Accepted, 50),
        ("198.51.100.1", "b.example", ClientEvent::Spam, 10),
        ("198.51.100.2", "a.example", ClientEvent::Accepted, 3),
    ] {
        for _ in 0..times {
            clients.count(ip(client), domain, act, START);
        }
    }
    let list = |network: &str, domain: &str| {
        let wanted = RecordFilter {
            network: network.parse().ok(),
            domain: Some(domain.to_owned()).filter(|domain| !domain.is_empty()),
        };
        let (found, number) = clients.list(&wanted, Period::Day, 10, START);
        assert_eq!(found.len(), number);
        let shown = found.iter().map(|record| {
            let domain = record.subject.domain.as_deref().unwrap_or("*");
            format!("{} {domain} {}", record.subject.network, record.reputation.word())
        });
        shown.collect::<Vec<_>>()
    };
    assert_eq!(list("", ""), ["198.51.100.0/24 * bad", "192.0.2.0/24 * good"]);
    assert_eq!(
        list("", "A.example"),
        ["192.0.2.0/24 a.example good", "198.51.100.0/24 a.example unknown"]
    );
    assert_eq!(list("198.51.100.7/32", "").len(), 3);
    let other = Clients::default();
    other.learn(clients.take_pending(), START);
    clients.forget("198.51.100.0/24".parse().unwrap(), START);
    assert_eq!(list("", ""), ["192.0.2.0/24 * good"]);
    assert_eq!(reputation(&other, "198.51.100.1", "b.example", START), Reputation::Bad);
    other.learn(clients.take_pending(), START);
    assert_eq!(reputation(&other, "198.51.100.1", "b.example", START), Reputation::Unknown);
    let again = Clients::default();
    again.restore(clients.records(), START);
    assert_eq!(reputation(&again, "192.0.2.1", "a.example", START), Reputation::Good);
}

fn spam(clients: &Clients, now: UnixMs) -> u32 {
    let (found, _) = clients.list(&RecordFilter::default(), Period::Month, 10, now);
    found.iter().map(|record| record.counts.get(ClientEvent::Spam)).sum()
}

#[test]
fn snapshots_count_nothing_twice() {
    let (busy, late) = (Clients::default(), Clients::default());
    let count = || busy.count(ip("192.0.2.1"), "a.example", ClientEvent::Spam, START);
    count();
    late.learn(busy.take_pending(), START);
    count();
    drop(busy.take_pending());
    count();
    late.restore(busy.snapshot(), START);
    late.restore(busy.snapshot(), START);
    late.learn(busy.take_pending(), START);
    busy.restore(late.snapshot(), START);
    assert_eq!((spam(&busy, START), spam(&late, START)), (3, 3));
}

#[test]
fn node_that_was_down_does_not_bring_back_a_reputation() {
    let (up, down) = (Clients::default(), Clients::default());
    (0..9).for_each(|_| up.count(ip("192.0.2.1"), "a.example", ClientEvent::Spam, START));
    down.learn(up.take_pending(), START);
    up.forget("192.0.2.0/24".parse().unwrap(), after(1));
    up.count(ip("192.0.2.1"), "a.example", ClientEvent::Spam, after(2));
    drop(up.take_pending());
    for _ in 0..2 {
        up.restore(down.snapshot(), after(3));
        down.restore(up.snapshot(), after(3));
        assert_eq!((spam(&up, after(3)), spam(&down, after(3))), (1, 1));
    }
}
