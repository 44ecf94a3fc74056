//! Sends metrics and traces to a collector of OpenTelemetry (OTLP over gRPC), if `ppswd.toml` names
//! one.
//!
//! Nothing waits for the collector: spans that do not fit into its queue, or that it does not take,
//! are lost and counted. It uses no crate of OpenTelemetry, because the messages are few
//! (`proto/proto/otlp.proto`), and such a crate would collect the metrics a second time.

mod collector;
mod samples;
mod spans;

use std::{sync::Arc, time::Duration};

use metrics::counter;
use ppsw_base::{Clock, UnixMs};
use ppsw_dial::Dialer;
use ppsw_proto::otlp::{
    AnyValue, ExportMetrics, ExportSpans, KeyValue, Resource, ResourceMetrics, ResourceSpans,
    ScopeMetrics, ScopeSpans, Span, any_value::Value,
};
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};

pub use collector::{AddressError, check};
pub use spans::{Arrival, Delivery, Spans};

use collector::Collector;

/// How often spans are sent.
const SPANS_INTERVAL: Duration = Duration::from_secs(1);

/// Metrics are sent once in this many intervals, which is as often as Prometheus usually scrapes.
const TICKS_PER_METRICS_EXPORT: u64 = 15;

/// The most spans that wait for the collector. That covers some thousand messages, in 10 to 20 MB.
const SPANS_MAX: usize = 16_384;

/// The most spans in one request, which keeps it below the 4 MiB that collectors accept.
const REQUEST_SPANS_MAX: usize = 2_048;

/// Returns the text of `/metrics`.
pub type ReadMetrics = Box<dyn Fn() -> String + Send>;

/// The identity of this node, as the collector sees it.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    pub number: u64,
    /// Host name.
    pub name: &'a str,
}

/// Starts the task that exports metrics and spans. Returns the handle that takes the spans.
///
/// # Errors
/// See [`check`].
pub fn start(
    address: &str,
    dialer: Arc<dyn Dialer>,
    node: Node<'_>,
    clock: Arc<dyn Clock>,
    read_metrics: ReadMetrics,
) -> Result<Spans, AddressError> {
    let (sender, spans) = mpsc::channel(SPANS_MAX);
    let exporter = Exporter {
        collector: Collector::new(address, dialer)?,
        resource: resource(node),
        started: clock.now(),
        clock,
        read_metrics,
        spans,
    };
    tokio::spawn(exporter.run());
    Ok(Spans::new(sender))
}

struct Exporter {
    collector: Collector,
    resource: Resource,
    /// The time from which all counters count.
    started: UnixMs,
    clock: Arc<dyn Clock>,
    read_metrics: ReadMetrics,
    spans: mpsc::Receiver<Span>,
}

impl Exporter {
    async fn run(mut self) {
        let mut ticks = interval(SPANS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for tick in 0..=u64::MAX {
            ticks.tick().await;
            self.send_spans().await;
            if tick.is_multiple_of(TICKS_PER_METRICS_EXPORT) {
                self.send_metrics().await;
            }
        }
    }

    async fn send_metrics(&mut self) {
        let times = (unix_nanos(self.started), unix_nanos(self.clock.now()));
        let metrics = samples::metrics(&(self.read_metrics)(), times);
        let scope_metrics = vec![ScopeMetrics { metrics }];
        let resource = Some(self.resource.clone());
        let resource_metrics = vec![ResourceMetrics { resource, scope_metrics }];
        // A failure needs no retry, because the next export has the current totals.
        self.collector.send(collector::METRICS_PATH, ExportMetrics { resource_metrics }).await;
    }

    /// Sends the spans that wait. Those that arrive meanwhile wait for the next time.
    async fn send_spans(&mut self) {
        let mut remaining = self.spans.len();
        while remaining > 0 {
            let mut spans = Vec::new();
            let count = self.spans.recv_many(&mut spans, remaining.min(REQUEST_SPANS_MAX)).await;
            remaining -= count;
            let resource = Some(self.resource.clone());
            let resource_spans =
                vec![ResourceSpans { resource, scope_spans: vec![ScopeSpans { spans }] }];
            let is_accepted =
                self.collector.send(collector::SPANS_PATH, ExportSpans { resource_spans }).await;
            if !is_accepted {
                count_lost_spans(count);
            }
        }
    }
}

/// Counts spans that the collector does not get.
fn count_lost_spans(spans: usize) {
    counter!("ppsw_otlp_lost_spans_total").increment(spans as u64);
}

/// Describes the node by the attributes of OpenTelemetry.
fn resource(node: Node<'_>) -> Resource {
    let attributes = vec![
        attribute("service.name", "ppswd"),
        attribute("service.version", env!("CARGO_PKG_VERSION")),
        attribute("service.instance.id", node.name),
        attribute("host.name", node.name),
        integer_attribute("ppsw.node", node.number),
    ];
    Resource { attributes }
}

fn attribute(key: &str, value: impl Into<String>) -> KeyValue {
    let value = AnyValue { value: Some(Value::StringValue(value.into())) };
    KeyValue { key: key.to_owned(), value: Some(value) }
}

fn integer_attribute(key: &str, value: u64) -> KeyValue {
    let value = i64::try_from(value).unwrap_or(i64::MAX);
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(Value::IntValue(value)) }) }
}

/// Nanoseconds since 1970.
fn unix_nanos(time: UnixMs) -> u64 {
    time.0.saturating_mul(1_000_000)
}

#[cfg(test)]
mod tests;
