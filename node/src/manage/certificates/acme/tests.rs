//! Orders from a CA in memory that is busy, unusual or faulty. The tests with Pebble verify the
//! signatures.

use std::sync::Mutex;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hyper::{Method, Response, header::HeaderName};
use ppsw_control::https::Url;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::client::https::FetchError;

/// Gets the path, the number of earlier requests for it and the payload, and may replace the
/// status and the content of the response.
type Fault = fn(&str, usize, &Value) -> Option<(u16, Value)>;

struct Authority {
    fault: Fault,
    paths: Mutex<Vec<String>>,
}

fn url(path: &str) -> String {
    format!("https://ca.example/{path}")
}

fn problem(kind: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}") })
}

impl Authority {
    fn count(&self, path: &str) -> usize {
        self.paths.lock().unwrap().iter().filter(|it| *it == path).count()
    }

    fn content(&self, path: &str) -> Value {
        match path {
            "directory" => json!({
                "newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("new"),
            }),
            "chain" => json!("the chain"),
            _ => json!({
                "status": if self.count("finalize") == 0 { "ready" } else { "valid" },
                "authorizations": [], "finalize": url("finalize"), "certificate": url("chain"),
            }),
        }
    }
}

#[async_trait]
impl Call for Authority {
    async fn call(
        &self,
        _: Method,
        target: &Url,
        _: &[(HeaderName, &str)],
        request: Bytes,
        _: &str,
    ) -> Result<Response<Vec<u8>>, FetchError> {
        let path = &target.as_url().path()[1..];
        let request: Value = serde_json::from_slice(&request).unwrap_or_default();
        let payload = request["payload"].as_str().unwrap_or_default();
        let payload = BASE64URL_NOPAD.decode(payload.as_bytes()).unwrap();
        let payload = serde_json::from_slice(&payload).unwrap_or_default();
        let fault = (self.fault)(path, self.count(path), &payload);
        self.paths.lock().unwrap().push(path.to_owned());
        let (status, content) = fault.unwrap_or_else(|| (200, self.content(path)));
        let response = Response::builder()
            .status(status)
            .header("replay-nonce", "nonce")
            .header("location", url("created"))
            .header("retry-after", u64::MAX);
        Ok(response.body(content.to_string().into_bytes()).unwrap())
    }
}

async fn order_with(fault: Fault) -> Result<Arc<Authority>, String> {
    let ca = Arc::new(Authority { fault, paths: Mutex::default() });
    let settings = pb::AcmeSettings {
        names: vec!["mx.a.example".to_owned()],
        directory: url("directory"),
        contact: "anna@a.example".to_owned(),
        binding_id: "customer".to_owned(),
        ..<_>::default()
    };
    let key = || KeyPair::generate().unwrap().serialize_pem().into();
    let acme = pb::AcmeRenewal { account_key: key(), key: key(), ..<_>::default() };
    let chain = order(ca.clone(), &settings, &acme).await.map_err(|error| error.to_string())?;
    assert_eq!(chain, "\"the chain\"");
    assert_eq!(ca.count("finalize"), 1, "only one certificate may be issued");
    Ok(ca)
}

#[tokio::test(start_paused = true)]
async fn known_account_does_not_use_its_binding_again() {
    let ordered = order_with(|_, _, payload| {
        payload.get("externalAccountBinding").map(|_| (403, problem("unauthorized")))
    });
    assert_eq!(ordered.await.unwrap().count("account"), 1);
}

#[tokio::test(start_paused = true)]
async fn ca_may_want_the_binding_and_contact_in_every_account_request() {
    let ordered = order_with(|path, _, payload| {
        let is_complete = payload["externalAccountBinding"].is_object()
            && payload["contact"][0] == "mailto:anna@a.example";
        (path == "account" && !is_complete).then(|| (400, problem("externalAccountRequired")))
    });
    assert_eq!(ordered.await.unwrap().count("account"), 2);
}

#[tokio::test(start_paused = true)]
async fn order_survives_a_busy_ca_and_refused_nonces() {
    let start = Instant::now();
    let ordered = order_with(|path, earlier, _| match (path, earlier) {
        ("nonce", _) => Some((204, Value::Null)),
        ("chain", 0) => Some((503, Value::Null)),
        ("account" | "chain", 0..8) => Some((400, problem("badNonce"))),
        _ => None,
    });
    assert_eq!(ordered.await.unwrap().count("new"), 1);
    assert!((60..70).contains(&start.elapsed().as_secs()), "Retry-After counts up to a minute");
}

#[tokio::test(start_paused = true)]
async fn lasting_faults_end_the_order() {
    let error = async |fault| order_with(fault).await.err().unwrap();
    assert!(error(|_, _, _| Some((503, Value::Null))).await.contains("answered 503"));
    assert!(error(|_, _, _| Some((200, json!("<html>")))).await.contains("check the URL"));
    let nonces = error(|path, _, _| (path == "new").then(|| (400, problem("badNonce"))));
    assert!(nonces.await.contains("badNonce"));
    let invalid_url = error(|_, _, _| {
        Some((200, json!({ "newNonce": url("a b"), "newAccount": "", "newOrder": "" })))
    });
    assert!(invalid_url.await.contains("a valid URL"));
}
