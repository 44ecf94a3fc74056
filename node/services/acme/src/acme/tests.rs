//! Orders from a CA in memory that is busy, unusual or faulty. The tests with Pebble verify the
//! signatures.

use std::sync::Mutex;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hyper::{Method, Response, header::HeaderName};
use ppsw_interface::https::Url;
use ppsw_sys::files;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;

/// Gets the path, the number of earlier requests for it and the payload, and may replace the
/// status and the content of the response. The member `wait` of the content becomes `Retry-After`.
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
                "renewalInfo": url("info/"),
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
            .header("retry-after", content["wait"].as_str().unwrap_or("18446744073709551615"));
        Ok(response.body(content.to_string().into_bytes()).unwrap())
    }
}

struct Customer {
    ca: Arc<Authority>,
    settings: pb::AcmeSettings,
    acme: pb::AcmeRenewal,
    replaces: Option<pb::IssuedCertificate>,
    dns_command: Option<Vec<String>>,
}

impl Customer {
    fn new(fault: Fault) -> Self {
        let ca = Arc::new(Authority { fault, paths: Mutex::default() });
        let settings = pb::AcmeSettings {
            names: vec!["mx.a.example".to_owned()],
            directory: url("directory"),
            contact: "anna@a.example".to_owned(),
            binding_id: "customer".to_owned(),
            ..<_>::default()
        };
        let key = || ppsw_control::pki::new_key().unwrap().into();
        let acme = pb::AcmeRenewal { account_key: key(), key: key(), ..<_>::default() };
        Self { ca, settings, acme, replaces: None, dns_command: None }
    }

    async fn order(&self) -> Result<(), AcmeError> {
        let attempt = OrderAttempt {
            web: self.ca.clone(),
            settings: &self.settings,
            acme: &self.acme,
            replaces: self.replaces.as_ref(),
            dns_command: self.dns_command.as_deref(),
        };
        assert_eq!(attempt.complete(attempt.open().await?).await?, "\"the chain\"");
        assert_eq!(self.ca.count("finalize"), 1, "only one certificate may be issued");
        Ok(())
    }
}

async fn order_with(fault: Fault) -> Result<Arc<Authority>, String> {
    let customer = Customer::new(fault);
    customer.order().await.map_err(|error| error.to_string())?;
    Ok(customer.ca)
}

fn order_that_is(status: &str) -> Value {
    json!({ "status": status, "authorizations": [url("name")], "finalize": url("finalize") })
}

/// Returns a certificate with the identifier `AQID.AIdlQyE`. Its serial needs a leading zero.
fn issued() -> pb::IssuedCertificate {
    let mut params = CertificateParams::default();
    params.serial_number = Some(0x8765_4321_u64.into());
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![1, 2, 3]);
    params.use_authority_key_identifier_extension = true;
    let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    pb::IssuedCertificate { chain: vec![made.der().to_vec().into()], ..<_>::default() }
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
        ("directory", 0) => Some((429, json!({ "wait": "20" }))),
        ("finalize", 0) => Some((200, order_that_is("processing"))),
        ("chain", 0) => Some((503, json!({ "wait": "40" }))),
        ("account" | "chain", 0..8) => Some((400, problem("badNonce"))),
        _ => None,
    });
    assert_eq!(ordered.await.unwrap().count("new"), 1);
    assert!((120..130).contains(&start.elapsed().as_secs()), "polls wait for at most a minute");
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

#[tokio::test(start_paused = true)]
async fn long_pause_ends_the_attempt_and_the_next_one_resumes_the_order() {
    let mut customer = Customer::new(|path, earlier, _| match (path, earlier) {
        ("chain", 0) => Some((429, json!({ "wait": "7200" }))),
        ("stored", 0) => Some((503, json!({ "wait": "Fri, 01 Jan 2100 00:00:00 GMT" }))),
        _ => None,
    });
    for hours in [2, 24] {
        let error = customer.order().await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        assert_eq!(error.retry_after(), Some(Duration::from_secs(hours * 3600)));
        customer.acme.order_url = url("stored");
    }
    customer.order().await.unwrap();
    assert_eq!(customer.ca.count("new"), 1);
}

#[tokio::test(start_paused = true)]
async fn order_that_is_gone_or_invalid_is_replaced() {
    for stored in ["expired", "gone", "invalid"] {
        let mut customer = Customer::new(|path, _, _| match path {
            "expired" => Some((404, problem("malformed"))),
            "gone" => Some((404, Value::Null)),
            "invalid" => Some((200, order_that_is("invalid"))),
            _ => None,
        });
        customer.acme.order_url = url(stored);
        customer.order().await.unwrap();
        assert_eq!([stored, "new"].map(|path| customer.ca.count(path)), [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_names_the_old_certificate_unless_the_ca_objects() {
    let mut customer = Customer::new(|_, _, payload| {
        (payload["replaces"] == "AQID.AIdlQyE").then(|| (409, problem("alreadyReplaced")))
    });
    customer.replaces = Some(issued());
    customer.order().await.unwrap();
    assert_eq!(customer.ca.count("new"), 2);
}

#[tokio::test]
async fn renewal_information_needs_a_proper_window() {
    let customer = Customer::new(|path, earlier, _| {
        let end = if earlier == 0 { "1970-01-01T01:00:09+01:00" } else { "1970-01-01T00:00:05Z" };
        let window = json!({ "start": "1970-01-01T00:00:05Z", "end": end });
        match (path, earlier) {
            ("info/AQID.AIdlQyE", _) => {
                Some((200, json!({ "suggestedWindow": window, "wait": "90" })))
            }
            ("directory", 2) => Some((200, json!({}))),
            _ => None,
        }
    });
    let issued = issued();
    let ask = || renewal_info(&*customer.ca, &customer.settings, &issued);
    let expected =
        RenewalInfo { window_ms: 5000..9000, retry_after: Some(Duration::from_secs(90)) };
    assert_eq!(ask().await.unwrap(), Some(expected));
    assert!(ask().await.unwrap_err().to_string().contains("starts before it ends"));
    assert_eq!(ask().await.unwrap(), None);
}

#[tokio::test]
async fn dns_command_gets_only_our_names_and_cleans_up_after_a_failure() {
    let mut customer = Customer::new(|path, _, _| {
        let challenge = json!({ "type": "dns-01", "url": url("try"), "status": "pending" });
        let name = json!({ "type": "dns", "value": "mx.a.example" });
        let state = json!({ "identifier": name, "status": "pending", "challenges": [challenge] });
        match path {
            "created" => Some((200, order_that_is("pending"))),
            "name" => Some((200, state)),
            _ => None,
        }
    });
    customer.settings.dns_challenge = true;
    assert!(matches!(customer.order().await, Err(AcmeError::NoDnsCommand)));

    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("calls");
    let script = r#"echo "$1 $2 ${#3}" >>"$0"; echo zone is frozen >&2; exit 1"#;
    customer.dns_command =
        Some(["/bin/sh", "-c", script, log.to_str().unwrap()].map(String::from).into());
    assert!(customer.order().await.unwrap_err().to_string().contains("zone is frozen"));

    customer.settings.names = vec!["mx.b.example".to_owned()];
    assert!(matches!(customer.order().await, Err(AcmeError::OtherName(_))));
    let calls = String::from_utf8(files::read(&log, 1000).unwrap()).unwrap();
    let record = "_acme-challenge.mx.a.example. 43";
    assert_eq!(calls, format!("present {record}\ncleanup {record}\n"));
    assert_eq!(customer.ca.count("try"), 0);
}
