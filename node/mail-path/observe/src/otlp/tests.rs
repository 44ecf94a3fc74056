//! Tests with a collector on the loopback.

use std::sync::Mutex;

use axum::{
    Router,
    body::{Body, Bytes},
    http::{HeaderMap, Uri, header::CONTENT_TYPE},
    response::IntoResponse,
};
use http_body_util::{BodyExt, Full};
use ppsw_base::{MessageId, Origin, SystemClock};
use ppsw_proto::otlp::{metric::Data, span::Kind};
use prost::Message;
use tonic::transport::Server;

use super::*;

/// The requests that a collector got.
#[derive(Clone, Default)]
struct Requests(Arc<Mutex<Vec<(String, Bytes)>>>);

impl Requests {
    fn of<M: Message + Default>(&self, path: &str) -> Vec<M> {
        let requests = self.0.lock().unwrap();
        let wanted = requests.iter().filter(|(to, _)| to == path);
        wanted.map(|(_, body)| M::decode(body.clone()).unwrap()).collect()
    }

    fn spans(&self) -> Vec<Span> {
        let requests = self.of::<ExportSpans>(collector::SPANS_PATH);
        let resources = requests.into_iter().flat_map(|request| request.resource_spans);
        let scopes = resources.flat_map(|resource| resource.scope_spans);
        scopes.flat_map(|scope| scope.spans).collect()
    }
}

/// Starts a collector that takes everything, as gRPC over HTTP/2.
async fn collector() -> (String, Requests) {
    let requests = Requests::default();
    let taken = requests.clone();
    let take = move |uri: Uri, body: Bytes| {
        // Five bytes for the compression and the length come before a message.
        taken.0.lock().unwrap().push((uri.path().to_owned(), body.slice(5..)));
        async {
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let empty = Full::new(Bytes::from_static(&[0; 5]));
            let body = empty.with_trailers(async { Some(Ok(trailers)) });
            ([(CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
        }
    };
    let listener = tonic::transport::server::TcpIncoming::bind("127.0.0.1:0".parse().unwrap());
    let listener = listener.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let routes = tonic::service::Routes::from(Router::new().fallback(take));
    tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(listener));
    (address, requests)
}

fn text(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|found| found.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        other => panic!("{key}: {other:?} in {attributes:?}"),
    }
}

#[tokio::test]
async fn collector_gets_metrics_and_one_trace_for_each_message() {
    let (address, requests) = collector().await;
    let node = Node { number: 2, name: "ppsw-2.example" };
    let read = || "# TYPE ppsw_drained gauge\nppsw_drained 1\n".to_owned();
    let dialer = Arc::new(ppsw_dial::TcpConnector::default());
    let spans = start(&address, dialer, node, Arc::new(SystemClock), Box::new(read)).unwrap();
    let (id, at) = (MessageId { second: 1, counter: 2, node: 1 }, UnixMs(10_000));
    let origin = Origin { client: "192.0.2.7:4321".to_owned(), ..Origin::default() };
    let (elapsed, commit) = (Duration::from_secs(2), Duration::from_millis(5));
    let (recipients, size) = (1, 99);
    let arrival =
        Arrival { id, at, origin: &origin, recipients, size, elapsed, commit, about: None };
    spans.arrival(&arrival);
    let delivery = Delivery {
        id,
        at: UnixMs(11_000),
        elapsed: Duration::from_secs(1),
        domain: "example.org",
        recipients,
        router: "internet",
        transport: "smtp",
        host: Some(("mx.example.org", "192.0.2.9:25".parse().unwrap())),
        error: Some("4.2.2".to_owned()),
    };
    spans.delivery(&delivery);
    // A bounce has its own trace, with a link to that of the message.
    let bounce = MessageId { second: 3, counter: 4, node: 1 };
    let zero = Duration::ZERO;
    spans.arrival(&Arrival { id: bounce, about: Some(id), elapsed: zero, commit: zero, ..arrival });

    let all = async {
        while requests.spans().len() < 4
            || requests.of::<ExportMetrics>(collector::METRICS_PATH).is_empty()
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), all).await.expect("the collector gets all");
    let spans = requests.spans();
    let names: Vec<&str> = spans.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(names, ["receive", "commit", "deliver", "report"]);
    let [receive, commit, deliver, report] = spans.as_slice() else { panic!("{names:?}") };
    assert_eq!((receive.trace_id.len(), receive.span_id.len()), (16, 8));
    for child in [commit, deliver] {
        assert_eq!((&child.trace_id, &child.parent_span_id), (&receive.trace_id, &receive.span_id));
        assert_ne!(child.span_id, receive.span_id);
    }
    let times = (receive.start_time_unix_nano, receive.end_time_unix_nano);
    assert_eq!(times, (8_000_000_000, 10_000_000_000));
    assert_eq!((receive.kind(), deliver.kind()), (Kind::Server, Kind::Client));
    assert_eq!(text(&receive.attributes, "client.address"), "192.0.2.7");
    assert_eq!(text(&deliver.attributes, "messaging.message.id"), id.to_string());
    assert_eq!(text(&deliver.attributes, "server.address"), "mx.example.org");
    assert_eq!(text(&deliver.attributes, "error.type"), "4.2.2");
    assert_ne!(report.trace_id, receive.trace_id);
    assert_eq!(report.links[0].trace_id, receive.trace_id);

    let metrics = requests.of::<ExportMetrics>(collector::METRICS_PATH).remove(0).resource_metrics;
    let resource = metrics[0].resource.as_ref().unwrap();
    assert_eq!(text(&resource.attributes, "service.instance.id"), "ppsw-2.example");
    let metric = &metrics[0].scope_metrics[0].metrics[0];
    assert!(matches!(&metric.data, Some(Data::Gauge(gauge)) if gauge.data_points.len() == 1));
    assert_eq!(metric.name, "ppsw_drained");
}

#[test]
fn spans_are_lost_if_nobody_takes_them() {
    let (sender, mut waiting) = mpsc::channel(2);
    let spans = Spans::new(sender);
    let id = MessageId { second: 1, counter: 2, node: 1 };
    let origin = Origin::default();
    let (elapsed, commit) = (Duration::from_secs(1), Duration::ZERO);
    let (at, recipients, size) = (UnixMs(9), 1, 9);
    let arrival =
        Arrival { id, at, origin: &origin, recipients, size, elapsed, commit, about: None };
    (0..5).for_each(|_| spans.arrival(&arrival));
    assert_eq!((0..5).filter(|_| waiting.try_recv().is_ok()).count(), 2);
}
