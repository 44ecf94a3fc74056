//! Tests of the search in the mail log and the message history.

use ppsw_base::{Envelope, MessageId, Origin, Recipient, UnixMs};
use ppsw_log_search::{Event, Kind};
use ppsw_spool::queue::{AddressOutcome, AddressStatus, AttemptOutcome, MessageChange, Observer};

use super::*;
use crate::{
    history::HistoryWriter,
    maillog::{AddressEvent, ArrivalEvent, MailLog},
};

/// Text that would forge other members if it were not quoted.
const ODD: &str = "\"x\",\"id\":\"1vN3kq-000009-01\"}\n{\"\u{2028}\\";

fn id(counter: u64) -> MessageId {
    MessageId { second: 1_795_464_000, counter, node: 2 }
}

fn envelope() -> Envelope {
    let origin = Origin {
        client: "[2001:db8::7]:4321".to_owned(),
        client_name: "mail.example.org".to_owned(),
        helo: ODD.to_owned(),
        authenticated: "anna".to_owned(),
        ..Origin::default()
    };
    let to = |address: &str| Recipient { address: address.to_owned(), ..Recipient::default() };
    Envelope {
        sender: "s@example.org".to_owned(),
        recipients: vec![to("list@x"), to("b@x")],
        origin,
        received: UnixMs(1_795_464_000_500),
        message_id_field: "<m@id>".to_owned(),
        ..Envelope::default()
    }
}

/// Returns the found ids by both kinds of conditions, and the lines of a search.
async fn pages(
    searcher: &Searcher,
    query: pb::MailLogQuery,
) -> (Vec<String>, Vec<String>, Vec<Event>) {
    let mut pages = searcher.search(&pb::MailLogQuery { limit: 9, ..query }).unwrap();
    let (mut arrived, mut addressed, mut events) = (Vec::new(), Vec::new(), Vec::new());
    while let Some(page) = pages.next().await {
        assert_eq!(page.problems, [] as [&str; 0]);
        arrived.extend(page.arrived);
        addressed.extend(page.addressed);
        let lines = page.lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        events
            .extend(lines.flat_map(|line| serde_json::from_slice::<Event>(line).unwrap().split()));
    }
    events.sort();
    (arrived, addressed, events)
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

#[tokio::test]
async fn mail_log_can_be_searched() {
    let dir = tempfile::tempdir().unwrap();
    let (log, thread) = MailLog::open(dir.path(), None, 7, Arc::new(SystemClock)).unwrap();
    for counter in [1, 2] {
        log.arrival(&ArrivalEvent {
            id: id(counter),
            envelope: &Envelope { sender: format!("s{counter}@example.org"), ..envelope() },
            size: 10,
            mechanism: Some("PLAIN"),
            certificate: None,
            about: None,
            elapsed: Duration::ZERO,
            commit: Duration::ZERO,
            discarded: false,
        });
    }
    let parents = ["list@x".to_owned()];
    let attempt = AddressEvent {
        id: id(1),
        address: "member@y",
        parents: &parents,
        sender: "s1@example.org",
        return_path: "owner@x",
        router: "r",
        transport: "t",
        host: Some(("mx.y", "192.0.2.1:25")),
        cipher: "",
        verified: "",
        text: ODD,
        discarded: false,
    };
    log.deferred(&attempt, UnixMs(1_795_464_900_000));
    log.delivered(&attempt, false, 10, Duration::ZERO, Duration::ZERO);
    log.completed(id(1), Duration::ZERO);
    drop(log);
    thread.join();

    let searcher = Searcher::new(dir.path(), None);
    let find = async |change: fn(&mut pb::MailLogQuery)| {
        let mut query = pb::MailLogQuery { log: true, ..pb::MailLogQuery::default() };
        change(&mut query);
        let (arrived, addressed, _) = pages(&searcher, query).await;
        (arrived, addressed)
    };
    let (one, two) = (id(1).to_string(), id(2).to_string());
    let both = vec![one.clone(), two.clone()];
    let none = Vec::new;
    assert_eq!(find(|q| q.recipient = some("member@Y")).await, (none(), vec![one.clone()]));
    assert_eq!(find(|q| q.sender = some("*2@example.org")).await, (none(), vec![two.clone()]));
    assert_eq!(find(|q| q.sender = some("<>")).await, (none(), none()));
    assert_eq!(find(|_| ()).await, (none(), both.clone()));
    assert_eq!(find(|q| q.until_ms = 1_795_463_999_000).await, (none(), none()));
    assert_eq!(find(|q| q.since_ms = 1_795_464_000_900).await, (none(), both.clone()));
    for client in ["2001:db8::7", "2001:db8::/64", "MAIL.*"] {
        let query = pb::MailLogQuery { client: some(client), log: true, ..Default::default() };
        assert_eq!(pages(&searcher, query).await.0, both, "{client}");
    }
    let user = find(|q| (q.user, q.message_id) = (some("ANNA"), some("m@id"))).await;
    assert_eq!(user, (both.clone(), none()));
    let listed = find(|q| (q.user, q.recipient) = (some("anna"), some("member@y"))).await;
    assert_eq!(listed, (both, vec![one.clone()]));
    assert!(searcher.search(&pb::MailLogQuery { user: some(""), ..Default::default() }).is_err());

    let query =
        pb::MailLogQuery { ids: vec![one.clone()], log: true, read: true, ..Default::default() };
    let (.., events) = pages(&searcher, query).await;
    let kinds: Vec<Kind> = events.iter().map(|event| event.kind).collect();
    let expected = [Kind::Arrival, Kind::Delivery, Kind::Deferral, Kind::Completion];
    assert!(expected.iter().all(|kind| kinds.contains(kind)) && kinds.len() == 4, "{kinds:?}");
    let arrival = events.iter().find(|event| event.kind == Kind::Arrival).unwrap();
    assert_eq!((arrival.recipients.len(), &*arrival.authenticated), (2, "anna"));
    let delivery = events.iter().find(|event| event.kind == Kind::Delivery).unwrap();
    assert_eq!((&*delivery.address, &*delivery.parents), ("member@y", &parents[..]));
    assert_eq!((&*delivery.host, &*delivery.text, delivery.node), ("mx.y", ODD, 7));
}

#[tokio::test]
async fn message_history_can_be_searched() {
    let dir = tempfile::tempdir().unwrap();
    let history = History::open(dir.path().join("history"), Duration::MAX, 0).unwrap();
    let history_writer = HistoryWriter::new(Arc::clone(&history), Arc::new(SystemClock));
    let result = |recipient, address: &str| AddressOutcome {
        obstacle: None,
        reason: ppsw_base::Reason::Other,
        recipient,
        address: address.to_owned(),
        verdict: AddressStatus::Delivered,
        text: "250 ok".to_owned(),
        host: "mx.x".to_owned(),
        began: None,
        has_siblings: false,
    };
    let outcome = AttemptOutcome {
        message: id(1),
        results: vec![result(0, "list@y"), result(1, "b@x via copy")],
        finished: vec![0, 1],
        creates: Vec::new(),
        warned: false,
        partial: false,
        obsolete: Vec::new(),
    };
    let envelope = envelope();
    let accepted = MessageChange::Accepted { id: id(1), envelope: (&envelope).into() };
    for (index, change) in [(5, accepted), (6, MessageChange::Tried(&outcome))] {
        history_writer.record(history_writer.describe(2, index, change));
    }
    // Nothing was written yet: the search itself does that.
    let searcher = Searcher::new(&dir.path().join("log"), Some(history));
    let query = pb::MailLogQuery {
        recipient: some("b@x"),
        user: some("anna"),
        history: true,
        ..Default::default()
    };
    let ids = vec![id(1).to_string()];
    let (arrived, addressed, _) = pages(&searcher, query).await;
    assert_eq!((&arrived, &addressed), (&ids, &ids));
    let query = pb::MailLogQuery { ids, history: true, read: true, ..Default::default() };
    let (.., events) = pages(&searcher, query).await;
    let kinds: Vec<Kind> = events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [Kind::Arrival, Kind::Delivery, Kind::Delivery]);
    assert_eq!((events[0].recipients.len(), &*events[0].time), (2, "2026-11-23T20:00:00.500Z"));
    for (delivery, address, number) in [(&events[1], "b@x", 1), (&events[2], "list@y", 0)] {
        assert_eq!((&*delivery.address, &*delivery.host), (address, "mx.x"));
        assert_eq!((delivery.partition, delivery.index), (2, 6));
        assert_eq!(delivery.numbers, [number]);
    }
}
