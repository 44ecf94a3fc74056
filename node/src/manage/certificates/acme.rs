//! Orders one certificate from a CA (RFC 8555). The challenges are of the type `http-01`, which every node can answer
//! without preparation.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Response, header};
use ppsw_control::https::Url;
use ppsw_proto::control as pb;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::jws::{AccountKey, encode};
use crate::client::https::{FetchError, HttpsFetcher};

/// Tries of a request whose nonce the CA refuses.
const NONCE_TRIES: usize = 8;

/// Pause between two questions about unfinished work, unless the CA asks for another one.
const POLL_MIN: Duration = Duration::from_secs(1);

const POLL_MAX: Duration = Duration::from_secs(60);

/// Longest common name (RFC 5280, appendix A).
const COMMON_NAME_BYTES_MAX: usize = 64;

const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";
const NO_BINDING: &str = "urn:ietf:params:acme:error:externalAccountRequired";
const NO_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";

/// Why an order gave no certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("the CA answered: {0}")]
    Refused(Problem),
    #[error(
        "the CA requires an external account, so repeat the order with --eab-id and --eab-key-file: {0}"
    )]
    NoBinding(Problem),
    #[error("the CA could not validate {name}, whose port 80 must lead to a node: {problem}")]
    NotValidated { name: String, problem: Problem },
    #[error("expected {0} from the CA: check the URL of its ACME directory")]
    Expected(String),
    #[error("a stored key cannot sign")]
    Key,
}

/// An error of the CA (RFC 8555 §6.7).
#[derive(Debug, Default, Deserialize, thiserror::Error)]
#[serde(default)]
#[error("{detail} ({kind})")]
pub(super) struct Problem {
    #[serde(rename = "type")]
    kind: String,
    detail: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_nonce: String,
    new_account: String,
    new_order: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Pending,
    Ready,
    Processing,
    Valid,
    #[serde(other)]
    Failed,
}

#[derive(Deserialize)]
struct Order {
    status: Status,
    #[serde(default)]
    authorizations: Vec<String>,
    #[serde(default)]
    finalize: String,
    certificate: Option<String>,
    error: Option<Problem>,
}

#[derive(Deserialize)]
struct Authorization {
    status: Status,
    identifier: Identifier,
    #[serde(default)]
    challenges: Vec<Challenge>,
}

#[derive(Deserialize)]
struct Identifier {
    value: String,
}

#[derive(Deserialize)]
struct Challenge {
    #[serde(rename = "type")]
    kind: String,
    url: String,
    status: Status,
    error: Option<Problem>,
}

type Answer = Response<Vec<u8>>;

struct Session<'a> {
    web: &'a HttpsFetcher,
    settings: &'a pb::AcmeSettings,
    directory: Directory,
    key: AccountKey,
    /// The URL of the account, once it is known.
    account: Option<String>,
    nonce: Option<String>,
}

/// Returns the chain of a new certificate, PEM. The keys of `acme` are decrypted. The caller limits the time.
pub(super) async fn order(
    web: &HttpsFetcher,
    settings: &pb::AcmeSettings,
    acme: &pb::AcmeRenewal,
) -> Result<Vec<u8>, AcmeError> {
    let key = AccountKey::from_pem(&acme.account_key).ok_or(AcmeError::Key)?;
    let csr = request(&settings.names, &acme.key).ok_or(AcmeError::Key)?;
    let listed = send(web, settings, Method::GET, &settings.directory, None).await?;
    let directory = parse(&successful(listed)?, "a directory")?;
    let mut session = Session { web, settings, directory, key, account: None, nonce: None };
    session.sign_in(&acme.binding_key).await?;
    session.order(&csr).await
}

/// Returns a certificate signing request, encoded for JSON.
fn request(names: &[String], key: &[u8]) -> Option<String> {
    let key = KeyPair::from_pem(str::from_utf8(key).ok()?).ok()?;
    let mut params = CertificateParams::new(names.to_vec()).ok()?;
    params.distinguished_name = DistinguishedName::new();
    if let Some(name) = names.iter().find(|name| name.len() <= COMMON_NAME_BYTES_MAX) {
        params.distinguished_name.push(DnType::CommonName, name.as_str());
    }
    let request = params.serialize_request(&key).ok()?;
    Some(encode(request.der()))
}

impl Session<'_> {
    /// Finds the account of the key, or creates it.
    async fn sign_in(&mut self, binding_key: &[u8]) -> Result<(), AcmeError> {
        let (url, settings) = (self.directory.new_account.clone(), self.settings);
        let existing = json!({ "onlyReturnExisting": true });
        let found = self.post(&url, Some(&existing)).await;
        let answer = match found {
            Err(AcmeError::Refused(problem)) if problem.kind == NO_ACCOUNT => {
                let mut new = json!({ "termsOfServiceAgreed": true });
                if !settings.contact.is_empty() {
                    new["contact"] = json!([format!("mailto:{}", settings.contact)]);
                }
                if !settings.binding_id.is_empty() {
                    new["externalAccountBinding"] =
                        self.key.binding(&settings.binding_id, binding_key, &url);
                }
                self.post(&url, Some(&new)).await?
            }
            found => found?,
        };
        self.account = Some(field(&answer, "location")?);
        Ok(())
    }

    async fn order(&mut self, csr: &str) -> Result<Vec<u8>, AcmeError> {
        let identifier = |name: &String| json!({ "type": "dns", "value": name });
        let identifiers: Vec<Value> = self.settings.names.iter().map(identifier).collect();
        let (url, new) = (self.directory.new_order.clone(), json!({ "identifiers": identifiers }));
        let answer = self.post(&url, Some(&new)).await?;
        let url = field(&answer, "location")?;
        let order: Order = parse(&answer, "an order")?;
        for authorization in &order.authorizations {
            self.authorize(authorization).await?;
        }
        let mut is_finalized = false;
        loop {
            let answer = self.post(&url, None).await?;
            let now: Order = parse(&answer, "an order")?;
            match (now.status, now.certificate) {
                (Status::Valid, Some(url)) => return Ok(self.post(&url, None).await?.into_body()),
                (Status::Failed, _) => return Err(AcmeError::Refused(reason(now.error))),
                (Status::Ready, _) if !is_finalized => {
                    let request = json!({ "csr": csr });
                    self.post(&order.finalize, Some(&request)).await?;
                    is_finalized = true;
                }
                _ => sleep(pause(&answer)).await,
            }
        }
    }

    /// Has one name validated, unless the CA remembers an earlier validation.
    async fn authorize(&mut self, url: &str) -> Result<(), AcmeError> {
        let mut is_requested = false;
        loop {
            let answer = self.post(url, None).await?;
            let Authorization { status, identifier, challenges } =
                parse::<Authorization>(&answer, "an authorization")?;
            match status {
                Status::Valid => return Ok(()),
                Status::Failed => {
                    let problem = reason(challenges.into_iter().find_map(|it| it.error));
                    return Err(AcmeError::NotValidated { name: identifier.value, problem });
                }
                _ => {}
            }
            let challenge = challenges.into_iter().find(|it| it.kind == "http-01");
            let challenge = challenge.ok_or_else(|| expected("a challenge of the type http-01"))?;
            if challenge.status == Status::Pending && !is_requested {
                let ready = json!({});
                self.post(&challenge.url, Some(&ready)).await?;
                is_requested = true;
            }
            sleep(pause(&answer)).await;
        }
    }

    /// Sends a signed request, and returns the answer if it is a success.
    async fn post(&mut self, url: &str, payload: Option<&Value>) -> Result<Answer, AcmeError> {
        let (web, settings, mut tries) = (self.web, self.settings, 1);
        loop {
            let nonce = match self.nonce.take() {
                Some(nonce) => nonce,
                None => {
                    let answer = send(web, settings, Method::HEAD, &self.directory.new_nonce, None);
                    field(&successful(answer.await?)?, "replay-nonce")?
                }
            };
            let signed = self.key.sign(self.account.as_deref(), &nonce, url, payload);
            let signed = signed.ok_or(AcmeError::Key)?;
            let answer = send(web, settings, Method::POST, url, Some(signed)).await?;
            self.nonce = field(&answer, "replay-nonce").ok();
            match successful(answer) {
                Err(AcmeError::Refused(it)) if it.kind == BAD_NONCE && tries < NONCE_TRIES => {
                    tries += 1;
                }
                result => return result,
            }
        }
    }
}

async fn send(
    web: &HttpsFetcher,
    settings: &pb::AcmeSettings,
    method: Method,
    url: &str,
    content: Option<Value>,
) -> Result<Answer, AcmeError> {
    let url = Url::parse(url).map_err(|_| expected("a URL that begins with https://"))?;
    let fields = Vec::from_iter(
        content.is_some().then_some((header::CONTENT_TYPE, "application/jose+json")),
    );
    let content = Bytes::from(content.as_ref().map(Value::to_string).unwrap_or_default());
    Ok(web.call(method, &url, &fields, content, &settings.ca_pem).await?)
}

fn successful(answer: Answer) -> Result<Answer, AcmeError> {
    if answer.status().is_success() {
        return Ok(answer);
    }
    Err(match serde_json::from_slice::<Problem>(answer.body()) {
        Ok(problem) if problem.kind == NO_BINDING => AcmeError::NoBinding(problem),
        Ok(problem) if !problem.kind.is_empty() => AcmeError::Refused(problem),
        _ => FetchError::Status(answer.status().to_string()).into(),
    })
}

fn parse<T: DeserializeOwned>(answer: &Answer, what: &str) -> Result<T, AcmeError> {
    serde_json::from_slice(answer.body()).map_err(|_| expected(what))
}

fn field(answer: &Answer, name: &str) -> Result<String, AcmeError> {
    let value = answer.headers().get(name).and_then(|value| value.to_str().ok());
    value.map(str::to_owned).ok_or_else(|| AcmeError::Expected(format!("the header {name}")))
}

fn pause(answer: &Answer) -> Duration {
    let seconds = field(answer, "retry-after").ok().and_then(|text| text.parse::<u64>().ok());
    seconds.map_or(POLL_MIN, Duration::from_secs).clamp(POLL_MIN, POLL_MAX)
}

fn expected(what: &str) -> AcmeError {
    AcmeError::Expected(what.to_owned())
}

fn reason(given: Option<Problem>) -> Problem {
    given.unwrap_or_else(|| Problem { kind: "no reason".to_owned(), detail: "invalid".to_owned() })
}
