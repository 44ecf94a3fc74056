//! `events`: live events of the cluster.

use std::{collections::BTreeMap, fmt, time::Duration};

use ppsw_base::{Clock as _, SystemClock, units::millis};
use ppsw_proto::control::{Event, EventsPage, EventsRequest};
use serde::Serialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{
    Failure,
    address::{self, Admin, Cluster},
    age::{clock, moment, rfc3339},
    non_empty, status,
};

/// Number of past events to show without `--since`.
const PAST_EVENTS: u32 = 10;

/// Interval between two attempts to reconnect.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Attempts to reconnect: enough for the restart of a node.
const RECONNECT_ATTEMPTS: usize = 60;

pub(crate) struct Options {
    pub(crate) since: Option<Duration>,
    pub(crate) node: Option<String>,
    /// How long to wait for new events. If it is zero, only past events are shown.
    pub(crate) duration: Duration,
}

/// Prints events until `options.duration` has passed, and reconnects when the connection is lost.
pub(crate) async fn events(
    cluster: &Cluster,
    options: Options,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;

    // In the request, `node: 0` selects all nodes, and `since_ms: 0` selects the `last` few events.
    let node = match &options.node {
        Some(name_or_number) => status::find_node(&status::ask(&mut admin).await?, name_or_number)?,
        None => 0,
    };
    let now = SystemClock.now().0;
    let mut request = EventsRequest {
        since_ms: options.since.map_or(0, |since| now.saturating_sub(millis(since)).max(1)),
        node,
        for_ms: millis(options.duration),
        last: PAST_EVENTS,
    };

    let follow_events = async {
        loop {
            print_until_disconnected(&mut admin, &mut request, as_json).await?;
            if options.duration.is_zero() {
                return Ok(());
            }
            // Any node can continue.
            request = continuation(request, now);
            admin = reconnect(cluster).await?;
        }
    };
    if options.duration.is_zero() {
        return follow_events.await;
    }
    // Reaching the time limit is the normal end of the command.
    timeout(options.duration, follow_events).await.unwrap_or(Ok(()))
}

/// Prints events until the connection ends. Updates `request`, so that the next connection
/// continues after the last event.
async fn print_until_disconnected(
    admin: &mut Admin,
    request: &mut EventsRequest,
    as_json: bool,
) -> Result<(), Failure> {
    let mut pages = admin.events(*request).await?.into_inner();
    while let Ok(Some(page)) = pages.message().await {
        let after_newest_ms = page.events.iter().map(|event| event.time_ms + 1).max();
        request.since_ms = after_newest_ms.unwrap_or(0).max(request.since_ms);
        print_page(&page, as_json);
    }
    Ok(())
}

/// Returns the request for the next connection. It starts after the last event shown, or else at
/// the time when the command has started.
const fn continuation(request: EventsRequest, started_ms: u64) -> EventsRequest {
    let since_ms = if request.since_ms == 0 { started_ms } else { request.since_ms };
    EventsRequest { since_ms, ..request }
}

async fn reconnect(cluster: &Cluster) -> Result<Admin, Failure> {
    note!("ppswctl: lost the connection to the node; reconnecting");
    let mut connection = Err(Failure::Unreachable("no node answered".to_owned()));
    for _ in 0..RECONNECT_ATTEMPTS {
        sleep(RECONNECT_INTERVAL).await;
        connection = address::connect(cluster).await;
        if connection.is_ok() {
            break;
        }
    }
    connection
}

fn print_page(page: &EventsPage, as_json: bool) {
    if page.lost > 0 {
        crate::print(&Lost { node: page.node, lost: page.lost }, as_json);
    }
    for event in &page.events {
        crate::print(&Line::new(event), as_json);
    }
    if !page.trouble.is_empty() {
        note!("ppswctl: no events from node {}: {}", page.node, page.trouble);
    }
}

/// The fields of an event besides time, node and event, without empty ones.
fn detail_fields(event: &Event) -> Vec<(&'static str, Value)> {
    let reasons =
        if event.reasons.is_empty() { None } else { Some(Value::from(event.reasons.clone())) };
    let all = [
        ("name", non_empty_value(&event.name)),
        ("partition", event.partition.map(Value::from)),
        ("term", event.term.map(Value::from)),
        ("phase", non_empty_value(&event.phase)),
        ("reasons", reasons),
        ("rule", event.rule.map(Value::from)),
        ("personality", non_empty_value(&event.personality)),
        ("percent", event.percent.map(Value::from)),
        ("destination", non_empty_value(&event.destination)),
        ("verb", non_empty_value(&event.verb)),
        ("version", event.version.map(Value::from)),
        ("generation", event.generation.map(Value::from)),
        ("by", non_empty_value(&event.by)),
        ("reason", non_empty_value(&event.reason)),
        ("until", event.until_ms.map(rfc3339)),
        ("text", non_empty_value(&event.text)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

fn non_empty_value(field: &str) -> Option<Value> {
    non_empty(field).map(Value::from)
}

/// The number of events that a node has dropped because they were not read fast enough.
#[derive(Serialize)]
struct Lost {
    node: u64,
    lost: u64,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "node-{}: {} events lost", self.node, self.lost)
    }
}

/// An event as one line of output. The text form is made from `source`, and JSON from the rest.
#[derive(Serialize)]
struct Line<'a> {
    time: Value,
    node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    host_name: Option<&'a str>,
    event: &'a str,
    #[serde(flatten)]
    fields: BTreeMap<&'static str, Value>,
    #[serde(skip)]
    source: &'a Event,
}

impl<'a> Line<'a> {
    fn new(event: &'a Event) -> Self {
        Self {
            time: moment(event.time_ms),
            node: event.node,
            host_name: non_empty(&event.host_name),
            event: &event.event,
            fields: detail_fields(event).into_iter().collect(),
            source: event,
        }
    }
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", format_event(self.source))
    }
}

/// Formats an event like `14:02:31.123 node-2 (ppsw-2.example.edu) drain_begun by=anna`.
fn format_event(event: &Event) -> String {
    let node = format!("node-{}", event.node);
    let name = match event.host_name.as_str() {
        name if name.is_empty() || name == node => String::new(),
        name => format!(" ({name})"),
    };
    let mut line = format!("{} {node}{name} {}", clock(event.time_ms), event.event);
    for (name, value) in detail_fields(event) {
        let value = match value {
            Value::String(text) if text.contains(' ') => format!("{text:?}"),
            Value::String(text) => text,
            other => other.to_string(),
        };
        line.push_str(&format!(" {name}={value}"));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_fields_are_omitted() {
        let event = Event {
            time_ms: 1_764_424_951_123,
            node: 2,
            event: "shed_set".into(),
            rule: Some(4),
            percent: Some(50),
            personality: "mx".into(),
            reason: "too much".into(),
            ..Event::default()
        };
        assert_eq!(
            format_event(&event),
            "14:02:31.123 node-2 shed_set rule=4 personality=mx percent=50 reason=\"too much\""
        );
        let shown = serde_json::json!(Line::new(&event));
        assert_eq!((&shown["node"], &shown["percent"]), (&2.into(), &50.into()));
        assert!(shown.get("term").is_none());
        assert_eq!(shown["time"], "2025-11-29T14:02:31.123Z");
    }

    #[test]
    fn configured_name_is_shown_if_it_says_more() {
        let line = |host_name: &str| {
            let event = Event { node: 2, event: "ready".into(), ..Event::default() };
            format_event(&Event { host_name: host_name.to_owned(), ..event })
        };
        assert!(line("ppsw-2.example.edu").ends_with(" node-2 (ppsw-2.example.edu) ready"));
        assert!(line("").ends_with(" node-2 ready") && line("node-2").ends_with(" node-2 ready"));
    }

    #[test]
    fn next_connection_leaves_no_gap() {
        let since =
            |since_ms| continuation(EventsRequest { since_ms, ..<_>::default() }, 7).since_ms;
        assert_eq!([since(0), since(5), since(9)], [7, 5, 9]);
    }
}
