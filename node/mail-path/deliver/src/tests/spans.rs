//! Spans of deliveries, for a collector of OpenTelemetry.

use ppsw_policy::route::Protocol;
use ppsw_proto::otlp::Span;
use ppsw_smtp_kit::scripted::{Script, Server};

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to},
};

#[tokio::test]
async fn each_delivery_has_a_span() {
    let good = Server::start(Script::default()).await;
    let rcpt = vec![("c@z", "452 4.2.2 full")];
    let full = Server::start(Script { rcpt, ..Script::default() }).await;
    let mut table = Table::default();
    for (address, server) in [("a@y", &good), ("b@y", &good), ("c@z", &full)] {
        let there = destination(&[server], Protocol::Smtp);
        table.routes.insert(address.to_owned(), vec![deliver_to(address, &there)]);
    }
    let setting = Setting::new(table);
    let id = setting.put(1, "s@x", &["a@y", "b@y", "c@z"]);
    setting.until("recorded", || setting.outcomes_of(id) > 0).await;
    let mut spans: Vec<Span> = Vec::new();
    while let Ok(span) = setting.spans.lock().unwrap().try_recv() {
        spans.push(span);
    }
    spans.sort_by_key(|span| span.status.is_some());
    let [delivered, deferred] = spans.as_slice() else { panic!("{spans:#?}") };
    assert_eq!((delivered.name.as_str(), deferred.name.as_str()), ("deliver", "deliver"));
    assert_eq!(delivered.trace_id, deferred.trace_id);
    let has = |span: &Span, key: &str, value: &str| {
        let found = span.attributes.iter().find(|attribute| attribute.key == key);
        assert!(format!("{found:?}").contains(value), "{key}: {found:?}");
    };
    has(delivered, "messaging.destination.name", "\"y\"");
    has(delivered, "ppsw.recipients", "IntValue(2)");
    has(deferred, "error.type", "4.2.2");
}
