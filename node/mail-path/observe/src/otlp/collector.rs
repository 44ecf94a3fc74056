//! Sends requests to the OpenTelemetry collector over gRPC, and logs when that fails or recovers.

use std::{sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use ppsw_dial::{Dialer, dial};
use ppsw_proto::otlp::Exported;
use prost::Message;
use tonic::{
    Request, Status,
    client::Grpc,
    codegen::http::{Uri, uri::PathAndQuery},
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tracing::{info, warn};

/// Paths of the two calls in OTLP.
pub(super) const METRICS_PATH: &str =
    "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
pub(super) const SPANS_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Time for one request, including a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// An address in `ppswd.toml` that no collector can have.
#[derive(Clone, Debug, thiserror::Error)]
#[error("otlp = {0:?}: expected the address of a collector, such as \"http://127.0.0.1:4317\"")]
pub struct AddressError(String);

pub(super) struct Collector {
    client: Grpc<Channel>,
    /// Whether the last request failed. Only the first failure in a row is logged.
    is_failing: bool,
}

/// Checks the address of a collector: `http://HOST:PORT`.
///
/// # Errors
/// The address has any other form.
pub fn check(address: &str) -> Result<(), AddressError> {
    endpoint(address).map(drop)
}

fn is_collector_uri(uri: &Uri) -> bool {
    uri.scheme_str() == Some("http") && uri.port().is_some() && uri.path() == "/"
}

fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    let uri = address.parse().ok().filter(is_collector_uri);
    let uri = uri.ok_or_else(|| AddressError(address.to_owned()))?;
    Ok(Endpoint::from(uri).timeout(REQUEST_TIMEOUT))
}

impl Collector {
    /// Creates a client that connects when it sends its first request.
    pub(super) fn new(address: &str, dialer: Arc<dyn Dialer>) -> Result<Self, AddressError> {
        let connector = service_fn(move |uri: Uri| {
            let dialer = Arc::clone(&dialer);
            let host = uri.host().unwrap_or_default();
            let port = uri.port_u16().unwrap_or_default();
            let server = format!("{host}:{port}");
            async move { dial(&*dialer, &server, REQUEST_TIMEOUT).await.map(TokioIo::new) }
        });
        let client = Grpc::new(endpoint(address)?.connect_with_connector_lazy(connector));
        Ok(Self { client, is_failing: false })
    }

    /// Sends a request. Returns whether the collector has taken all of it.
    pub(super) async fn send<M: Message + 'static>(
        &mut self,
        path: &'static str,
        message: M,
    ) -> bool {
        let result = self.try_send(path, message).await;
        match &result {
            Ok(()) if self.is_failing => {
                info!("the OTLP collector accepts metrics and traces again")
            }
            Err(error) if !self.is_failing => {
                let why = error.message();
                warn!(
                    "cannot export to the OTLP collector (otlp in ppswd.toml): {why}; still trying"
                );
            }
            _ => {}
        }
        self.is_failing = result.is_err();
        result.is_ok()
    }

    async fn try_send<M: Message + 'static>(
        &mut self,
        path: &'static str,
        message: M,
    ) -> Result<(), Status> {
        self.client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let codec = ProstCodec::<M, Exported>::default();
        let path = PathAndQuery::from_static(path);
        let answer = self.client.unary(Request::new(message), path, codec).await?.into_inner();
        match answer.partial_success.filter(|part| part.rejected > 0) {
            Some(part) => Err(Status::invalid_argument(part.error_message)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_addresses_are_accepted() {
        for good in ["http://127.0.0.1:4317", "http://[::1]:4317/", "http://collector:4317"] {
            check(good).unwrap_or_else(|error| panic!("{error}"));
        }
        for bad in
            ["", "collector:4317", "https://collector:4317", "http://collector", "http://c:1/v1"]
        {
            let error = check(bad).unwrap_err().to_string();
            assert!(error.contains(&format!("{bad:?}")), "{error}");
        }
    }
}
