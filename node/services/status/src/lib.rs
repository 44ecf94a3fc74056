//! HTTP server of a node: `/livez`, `/readyz`, `/metrics` and the status page.
//!
//! As a service, it must not know set-up or the demo.
//!
//! * `/livez` answers 200 as long as the process can answer at all.
//! * `/readyz` answers 200 when the node accepts new connections, else 503 with one reason per
//!   line. Load balancers and the agent check follow it: it changes when the node is drained, or
//!   when a majority is lost. Its query can select another [`Question`].
//! * `/metrics` is the Prometheus text format; its recorder is installed by [`install_metrics`].

pub mod agent_check;
mod descriptions;
mod listen;
mod process;
pub mod readiness;
pub mod runbook;
mod series;
mod serve;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use futures::future::BoxFuture;
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use ppsw_control::ClusterView;
use ppsw_web::{Client, status_page as page};

pub use self::{
    descriptions::describe as describe_metrics,
    serve::{ProxyHeader, Tls, serve as serve_socket},
};
use crate::readiness::{Question, Readiness};

/// Histogram buckets for times in seconds: from one sync of a fast disk to the longest command
/// timeout.
const HISTOGRAM_SECONDS: &[f64] = &[
    0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0, 30.0, 60.0, 300.0,
];

/// Histogram buckets for sizes in bytes: from a small bounce to a message of 100 MiB.
const HISTOGRAM_BYTES: &[f64] = &[
    1_024.0,
    4_096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
    104_857_600.0,
];

/// How often histogram samples are moved into their buckets: they wait in memory until then.
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the node's view of the cluster, or `None` while the node shuts down. Views are cached,
/// so frequent calls are cheap.
pub type Views = Arc<dyn Fn() -> BoxFuture<'static, Option<Arc<ClusterView>>> + Send + Sync>;

/// Installs the Prometheus recorder for this process.
///
/// Metrics whose names end in `_seconds` or `_bytes` become histograms with the buckets above.
///
/// # Errors
/// Fails if a recorder is already installed.
pub fn install_metrics() -> Result<PrometheusHandle, BuildError> {
    prometheus_builder()?.install_recorder()
}

/// Returns the metrics in the text format of Prometheus.
pub fn metrics_text(handle: &PrometheusHandle) -> String {
    process::collect();
    series::without_stopped_groups(handle.render())
}

/// The HTTP endpoints. `handle` renders `/metrics`, `ready` is for `/readyz`, and `views` for the
/// status page.
pub fn router(handle: PrometheusHandle, ready: Readiness, views: Views) -> Router {
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/runbook/{entry}", get(runbook::serve))
        .route("/manual/{*name}", get(runbook::serve_book))
        .route("/", get(status_page))
        .with_state(Endpoints { handle, ready, views })
}

/// Serves HTTP, over TLS if `tls` is given. `setting` is the key in `ppswd.toml` that names the
/// address. Returns only with an error.
///
/// # Errors
/// The address cannot be bound.
pub async fn serve_setting(
    setting: &str,
    address: SocketAddr,
    header: ProxyHeader,
    tls: Option<Tls>,
    router: Router,
) -> io::Result<()> {
    let listener = listen::bind(address, setting).await?;
    serve_socket(listener, header, tls, router).await;
    Ok(())
}

/// Periodically moves samples into the histograms, so that they do not accumulate between two
/// scrapes.
pub async fn upkeep(handle: PrometheusHandle) {
    loop {
        tokio::time::sleep(METRICS_UPKEEP_INTERVAL).await;
        handle.run_upkeep();
    }
}

/// The state that the request handlers share.
#[derive(Clone)]
struct Endpoints {
    handle: PrometheusHandle,
    ready: Readiness,
    views: Views,
}

fn prometheus_builder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), HISTOGRAM_SECONDS)?
        .set_buckets_for_metric(Matcher::Suffix("_bytes".to_owned()), HISTOGRAM_BYTES)
}

async fn readyz(
    State(endpoints): State<Endpoints>,
    Extension(Client(asker)): Extension<Client>,
    uri: Uri,
) -> impl IntoResponse {
    let reasons = match Question::of_query(uri.query().unwrap_or_default(), asker) {
        Ok(question) => (endpoints.ready)(question),
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    if reasons.is_empty() {
        return (StatusCode::OK, "ok\n".to_owned());
    }
    let mut body = reasons.join("\n");
    body.push('\n');
    (StatusCode::SERVICE_UNAVAILABLE, body)
}

async fn metrics(State(endpoints): State<Endpoints>) -> impl IntoResponse {
    let text = metrics_text(&endpoints.handle);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

async fn status_page(State(endpoints): State<Endpoints>, uri: Uri) -> Response {
    let Some(view) = (endpoints.views)().await else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this node is shutting down\n").into_response();
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, page::POLICY.as_str()),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let refreshes = uri.query() != Some(page::NO_REFRESH_QUERY);
    let refresh_header = if refreshes {
        Some([(header::REFRESH, page::PAGE_REFRESH.as_secs().to_string())])
    } else {
        None
    };

    let reasons = (endpoints.ready)(Question::Node);
    let body = Html(page::render(&reasons, &view, refreshes));
    (headers, refresh_header, body).into_response()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn get(address: SocketAddr, path: &str) -> String {
        get_after("", address, path).await
    }

    async fn get_after(header: &str, address: SocketAddr, path: &str) -> String {
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.connect(&address.into()).unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut stream = tokio::net::TcpStream::from_std(socket.into()).unwrap();
        let request =
            format!("{header}GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn endpoints_follow_the_node() {
        let recorder = prometheus_builder().unwrap().build_recorder();
        let handle = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            metrics::counter!("ppsw_test_messages_total").increment(3);
            metrics::histogram!("ppsw_test_commit_seconds").record(0.003);
            metrics::gauge!("ppsw_raft_leading", "group" => "1").set(0.0);
            metrics::gauge!("ppsw_raft_leading", "group" => "2").set(f64::NAN);
        });
        let up = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&up);
        let ready: Readiness = Arc::new(move |_| {
            if seen.load(Ordering::Relaxed) {
                vec![]
            } else {
                vec!["no quorum".to_owned(), "draining".to_owned()]
            }
        });
        let views: Views =
            Arc::new(|| Box::pin(async { Some(Arc::new(ClusterView::default())) }) as _);
        let listener = listen::bind("127.0.0.1:0".parse().unwrap(), "http").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_socket(
            listener,
            ProxyHeader::Skipped,
            None,
            router(handle, ready, views),
        ));

        assert!(get(address, "/livez").await.starts_with("HTTP/1.1 200 "));
        let answer = get(address, "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        assert!(answer.ends_with("\r\n\r\nno quorum\ndraining\n"), "{answer}");
        let answer = get(address, "/").await;
        assert!(answer.contains("no quorum; draining"), "{answer}");
        let policy = answer.lines().find(|line| line.starts_with("content-security-policy: "));
        assert!(policy.unwrap().contains("default-src 'none'; style-src 'sha256-"), "{answer}");
        up.store(true, Ordering::Relaxed);
        assert!(get(address, "/readyz").await.starts_with("HTTP/1.1 200 "));
        for header in
            ["PROXY TCP4 192.0.2.9 192.0.2.1 4000 80\r\n", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"]
        {
            assert!(get_after(header, address, "/readyz").await.starts_with("HTTP/1.1 200 "));
        }
        let answer = get(address, "/metrics").await;
        assert!(answer.contains("ppsw_test_messages_total 3"), "{answer}");
        assert!(answer.contains("ppsw_test_commit_seconds_bucket{le=\"0.005\"} 1"), "{answer}");
        assert!(answer.contains("ppsw_raft_leading{group=\"1\"} 0"), "{answer}");
        assert!(!answer.contains("group=\"2\""), "a stopped group: {answer}");
        server.abort();
    }
}
