//! Makes the spans of messages: one for the reception, with its commit, and one for each delivery.
//!
//! All spans of a message have a trace id that follows from the message's id, so that every node
//! adds to the same trace. They contain host names and domains, but no mail addresses.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use ppsw_base::{MessageId, Origin, UnixMs};
use ppsw_proto::otlp::{KeyValue, Link, Span, SpanStatus, span::Kind, span_status::Code};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use super::{attribute, count_lost_spans, integer_attribute, unix_nanos};

/// Takes the spans of messages. The default does nothing with them. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub struct Spans(Option<mpsc::Sender<Span>>);

/// A message that was accepted, or created by this node.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    pub id: MessageId,
    /// When it was accepted.
    pub at: UnixMs,
    pub origin: &'a Origin,
    pub recipients: usize,
    pub size: u64,
    /// Duration of the upload, with the commit.
    pub elapsed: Duration,
    pub commit: Duration,
    /// The message that this bounce or warning is about.
    pub about: Option<MessageId>,
}

/// A delivery that has ended.
#[derive(Clone, Debug)]
pub struct Delivery<'a> {
    pub id: MessageId,
    /// When it ended.
    pub at: UnixMs,
    pub elapsed: Duration,
    /// Domain of the first recipient.
    pub domain: &'a str,
    pub recipients: usize,
    pub router: &'a str,
    pub transport: &'a str,
    /// The host that answered.
    pub host: Option<(&'a str, SocketAddr)>,
    /// Status code of the first recipient that did not get the message.
    pub error: Option<String>,
}

/// The ids that all nodes derive from the id of a message.
struct TraceIds {
    trace: Bytes,
    /// The span of the reception, to which all other spans belong.
    root: Bytes,
}

impl TraceIds {
    /// Takes the trace id (16 bytes) and the root span id (8 bytes) from a hash of the message id.
    fn for_message(message: MessageId) -> Self {
        let hash = Bytes::copy_from_slice(&Sha256::digest(message.to_string()));
        Self { trace: hash.slice(..16), root: hash.slice(16..24) }
    }
}

impl Spans {
    pub const fn new(queue: mpsc::Sender<Span>) -> Self {
        Self(Some(queue))
    }

    /// Adds the reception of a message. Never blocks.
    pub fn arrival(&self, arrival: &Arrival<'_>) {
        if self.0.is_some() {
            arrival_spans(arrival).into_iter().for_each(|span| self.push(span));
        }
    }

    /// Adds a delivery. Never blocks.
    pub fn delivery(&self, delivery: &Delivery<'_>) {
        if self.0.is_some() {
            self.push(delivery_span(delivery));
        }
    }

    fn push(&self, span: Span) {
        if let Some(queue) = &self.0
            && queue.try_send(span).is_err()
        {
            count_lost_spans(1);
        }
    }
}

/// Returns the root span of a message, and a child span for the commit if that took any time.
/// The root span of a bounce or warning links to the trace of the original message.
fn arrival_spans(arrival: &Arrival<'_>) -> Vec<Span> {
    let Arrival { id, at, origin, elapsed, commit, .. } = *arrival;
    let ids = TraceIds::for_message(id);
    let mut attributes = message_attributes(id, "receive", arrival.recipients);
    attributes.push(integer_attribute("messaging.message.envelope.size", arrival.size));
    if let Ok(client) = origin.client.parse() {
        attributes.extend(peer_attributes("client.address", "client.port", client));
    }
    if !origin.personality.is_empty() {
        attributes.push(attribute("ppsw.personality", origin.personality.as_str()));
    }

    let links = arrival.about.map(TraceIds::for_message);
    let links = links.map(|about| Link { trace_id: about.trace, span_id: about.root });
    let (name, kind) = match arrival.about {
        Some(_) => ("report", Kind::Internal),
        None => ("receive", Kind::Server),
    };
    let received = Span {
        span_id: ids.root.clone(),
        kind: kind.into(),
        attributes,
        links: links.into_iter().collect(),
        ..base_span(name, &ids, at, elapsed)
    };
    if commit.is_zero() {
        return vec![received];
    }

    let committed = Span {
        span_id: random_id(),
        parent_span_id: ids.root.clone(),
        kind: Kind::Internal.into(),
        ..base_span("commit", &ids, at, commit)
    };
    vec![received, committed]
}

fn delivery_span(delivery: &Delivery<'_>) -> Span {
    let ids = TraceIds::for_message(delivery.id);
    let mut attributes = message_attributes(delivery.id, "send", delivery.recipients);
    attributes.extend([
        attribute("messaging.destination.name", delivery.domain),
        attribute("ppsw.router", delivery.router),
        attribute("ppsw.transport", delivery.transport),
    ]);
    if let Some((name, address)) = delivery.host {
        attributes.push(attribute("server.address", name));
        attributes.extend(peer_attributes("network.peer.address", "network.peer.port", address));
    }
    let status = delivery.error.as_ref().map(|_| SpanStatus { code: Code::Error.into() });
    attributes.extend(delivery.error.iter().map(|error| attribute("error.type", error.as_str())));

    Span {
        span_id: random_id(),
        parent_span_id: ids.root.clone(),
        kind: Kind::Client.into(),
        attributes,
        status,
        ..base_span("deliver", &ids, delivery.at, delivery.elapsed)
    }
}

/// Returns a span that has only its name, trace id and times. The caller fills in the rest.
fn base_span(name: &str, ids: &TraceIds, end: UnixMs, elapsed: Duration) -> Span {
    let end = unix_nanos(end);
    let elapsed = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
    Span {
        trace_id: ids.trace.clone(),
        name: name.to_owned(),
        start_time_unix_nano: end.saturating_sub(elapsed),
        end_time_unix_nano: end,
        ..Span::default()
    }
}

/// Attributes that OpenTelemetry defines for messages, and the number of recipients.
fn message_attributes(message: MessageId, operation: &str, recipients: usize) -> Vec<KeyValue> {
    vec![
        attribute("messaging.system", "smtp"),
        attribute("messaging.operation.type", operation),
        attribute("messaging.message.id", message.to_string()),
        integer_attribute("ppsw.recipients", recipients as u64),
    ]
}

fn peer_attributes(address_key: &str, port_key: &str, peer: SocketAddr) -> [KeyValue; 2] {
    [attribute(address_key, peer.ip().to_string()), integer_attribute(port_key, peer.port().into())]
}

fn random_id() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 8]>())
}
