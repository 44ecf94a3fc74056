//! The node's HTTPS client. It verifies the server's certificate and name, supports basic
//! authentication (RFC 7617) and conditional requests (RFC 9110 §13), and limits sizes and times.
//!
//! [`HttpsFetcher`] has two modes. By default, as for the aliases file of a domain, it follows
//! redirections within one server. [`HttpsFetcher::for_policies`] selects the mode for MTA-STS
//! policies. Each request gets its own connection from `dial`. `send` adds requests with a body.
//!
//! Uses hyper directly instead of a complete client, because redirections, retries and
//! decompression need strict limits.

mod dial;
mod proxy;
mod send;
#[cfg(test)]
mod tests;

use std::{error::Error as _, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::{Body, Incoming},
    client::conn::http1,
    header::{self, HeaderName, HeaderValue},
    http::request,
};
use ppsw_dial::Dialer;
use ppsw_interface::https::{Password, Url};
use ppsw_policy::{
    aliases::shown,
    dns::{Dns, DnsError},
    limits::DOMAIN_TEXT_SHOWN,
};
use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use url::Position;
use zeroize::Zeroizing;

use crate::tls::https_config;

pub use proxy::Proxy;
pub use send::Call;

/// Maximum number of redirections that are followed, all on one server.
pub(crate) const FETCH_REDIRECTIONS_MAX: usize = 3;

/// Maximum size of a response's head: status line and fields.
const FETCH_HEAD_BYTES_MAX: usize = 64 << 10;

/// Maximum length of `ETag` and `Last-Modified`. Longer ones are ignored.
const FETCH_VALIDATOR_BYTES_MAX: usize = 256;

/// Limits for one fetch.
#[derive(Clone, Copy, Debug)]
pub struct FetchLimits {
    /// Timeout for a connection, including TLS.
    pub connect_timeout: Duration,
    /// Timeout for the whole fetch.
    pub total_timeout: Duration,
    pub bytes_max: u64,
}

/// Location of a file, and the credentials for it.
pub struct Source {
    pub url: Url,
    /// The user name for basic authentication. If it is empty, no credentials are sent.
    pub user: String,
    pub password: Password,
    /// Certificates of CAs to trust instead of the public ones, in PEM. Empty for the public ones.
    pub ca_pem: String,
}

/// Identifies the version of the file that the server sent last.
///
/// The next request quotes these values, so that the server can answer 304 (Not Modified) instead
/// of sending the file again. A field is empty if the server gave no usable value for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Validators {
    pub etag: String,
    pub last_modified: String,
}

/// Successful answer of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// The file has not changed since the server sent these validators.
    NotModified,
    File {
        content: Vec<u8>,
        validators: Validators,
    },
}

/// Reasons why a fetch gave no file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    #[error("{host} has no address: {why}")]
    NoAddress { host: String, why: DnsError },
    #[error("cannot connect to {host}: {why}")]
    NoConnection { host: String, why: String },
    #[error("the certificate of {host} {fault}")]
    Certificate { host: String, fault: String },
    #[error("TLS handshake with {host} failed: {why}")]
    NoTls { host: String, why: String },
    #[error("the server answered {status}: wrong user name or password")]
    Unauthorised { status: u16 },
    #[error("the server answered {0}")]
    Status(String),
    #[error(
        "the server redirects to {0}; to protect the password, only redirects to the same server by https are followed"
    )]
    RedirectedAway(String),
    #[error("the server redirects more than {0} times")]
    RedirectedTooOften(usize),
    #[error("no {what} within {} s", after.as_secs())]
    Timeout { what: String, after: Duration },
    #[error("the file is larger than the limit of {max} bytes")]
    TooLarge { max: u64 },
    #[error("the connection broke after {bytes} bytes: {why}")]
    BrokenOff { bytes: usize, why: String },
    #[error("invalid HTTP response: {0}")]
    Protocol(String),
    /// Our own settings, such as the URL or the CA file, do not allow a request.
    #[error("{0}")]
    Unusable(String),
}

impl FetchError {
    /// Returns the kind of error, for metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::NoAddress { .. } => "dns",
            Self::NoConnection { .. } => "connection",
            Self::Certificate { .. } => "certificate",
            Self::NoTls { .. } => "tls",
            Self::Unauthorised { .. } => "password",
            Self::Status(_) => "status",
            Self::RedirectedAway(_) | Self::RedirectedTooOften(_) => "redirection",
            Self::Timeout { .. } => "timeout",
            Self::TooLarge { .. } => "size",
            Self::BrokenOff { .. } => "truncated",
            Self::Protocol(_) => "protocol",
            Self::Unusable(_) => "settings",
        }
    }

    /// Returns the part of an error that stays the same when it occurs again.
    ///
    /// Together with [`Self::kind`], it tells a repeated failure from a new one. The full text
    /// cannot do that, because it has changing server addresses and byte counts. The result is
    /// empty if the kind alone identifies the failure.
    pub fn stable_description(&self) -> String {
        match self {
            Self::Certificate { fault, .. } => fault.clone(),
            Self::Unauthorised { status } => status.to_string(),
            Self::Status(status) | Self::RedirectedAway(status) => status.clone(),
            _ => String::new(),
        }
    }
}

/// Fetches files.
#[async_trait]
pub trait Fetch: Send + Sync + 'static {
    /// Fetches the file of a source, unless `cached_version` shows that it has not changed.
    async fn fetch(
        &self,
        source: &Source,
        cached_version: Option<&Validators>,
    ) -> Result<Fetched, FetchError>;
}

/// Fetches over the network.
#[derive(Clone)]
pub struct HttpsFetcher {
    dns: Arc<dyn Dns>,
    dialer: Arc<dyn Dialer>,
    fetch_limits: FetchLimits,
    /// Whether it fetches MTA-STS policies: see [`Self::for_policies`].
    is_for_policies: bool,
    /// Trusts the public CAs, and those of `https_ca_file`.
    tls: Arc<ClientConfig>,
    proxy: Option<Arc<Proxy>>,
    /// Whether it refuses servers that have no public IP address.
    is_public_only: bool,
    /// Whether the administrator has named the servers: see [`Self::for_services`].
    is_for_services: bool,
}

impl HttpsFetcher {
    pub fn new(dns: Arc<dyn Dns>, dialer: Arc<dyn Dialer>, fetch_limits: FetchLimits) -> Self {
        Self {
            dns,
            dialer,
            fetch_limits,
            is_for_policies: false,
            tls: https_config(public_roots()),
            proxy: None,
            is_public_only: false,
            is_for_services: false,
        }
    }

    pub fn with_proxy(self, proxy: Option<Proxy>) -> Self {
        Self { proxy: proxy.map(Arc::new), ..self }
    }

    /// Trusts these CAs as well as the public ones, unless a request names its own.
    pub fn also_trusting(self, mut roots: RootCertStore) -> Self {
        roots.extend(public_roots().roots);
        Self { tls: https_config(roots), ..self }
    }

    /// Returns a client with the same proxy and CAs.
    pub fn with_limits(&self, fetch_limits: FetchLimits) -> Self {
        Self { fetch_limits, ..self.clone() }
    }

    /// Refuses servers without a public address, whichever name or redirection has led there.
    ///
    /// This is for URLs that strangers choose, such as those for TLS reports. They must not be able
    /// to direct our requests at servers inside the network.
    pub fn public_only(self) -> Self {
        Self { is_public_only: true, ..self }
    }

    /// Also finds servers through `/etc/hosts` and the search list. This is only for URLs that the
    /// administrator has chosen, and never for those that follow from mail or from the DNS.
    pub fn for_services(self) -> Self {
        Self { is_for_services: true, ..self }
    }

    /// Selects the mode for MTA-STS policies, which differs in three ways:
    ///
    /// * Redirections are not followed.
    /// * A body of unknown length may end without TLS's `close_notify`, which small servers omit.
    ///   The caller must therefore be able to recognise a truncated file by its content.
    /// * A fetch fails only if it fails at every address, because mail would otherwise go without
    ///   the protection of the policy.
    pub fn for_policies(self) -> Self {
        Self { is_for_policies: true, ..self }
    }

    /// Sends requests until the answer is not a redirection.
    async fn follow_redirections(
        &self,
        source: &Source,
        cached_version: Option<&Validators>,
        deadline: Instant,
    ) -> Result<Fetched, FetchError> {
        let tls = self.tls_config_for(&source.ca_pem)?;
        let mut url = source.url.as_url().clone();
        for _ in 0..=FETCH_REDIRECTIONS_MAX {
            let mut connection = self.connect(&url, &tls, deadline).await?;
            let response = self
                .send_request(
                    &mut connection,
                    build_request(&url, source, cached_version)?,
                    deadline,
                )
                .await?;
            if !is_redirection(response.status()) {
                return self.read_response(response, cached_version, deadline).await;
            }
            url = redirect_target(&url, response.headers())?;
        }
        Err(FetchError::RedirectedTooOften(FETCH_REDIRECTIONS_MAX))
    }

    /// Returns the file from the first address that has it. A policy is small, so it does no harm
    /// to request it from several addresses of a slow server.
    async fn fetch_policy(
        &self,
        source: &Source,
        cached_version: Option<&Validators>,
        deadline: Instant,
    ) -> Result<Fetched, FetchError> {
        let tls = self.tls_config_for(&source.ca_pem)?;
        let url = source.url.as_url();
        self.race_addresses(url, &tls, deadline, |connection| {
            self.request_policy(connection, source, cached_version, deadline)
        })
        .await
    }

    async fn request_policy(
        &self,
        mut connection: Connection,
        source: &Source,
        cached_version: Option<&Validators>,
        deadline: Instant,
    ) -> Result<Fetched, FetchError> {
        let url = source.url.as_url();
        let response = self
            .send_request(&mut connection, build_request(url, source, cached_version)?, deadline)
            .await?;
        if is_redirection(response.status()) {
            // MTA-STS forbids following redirections (RFC 8461 §3.3), so the limit is 0. The target
            // only decides which error is reported.
            redirect_target(url, response.headers())?;
            return Err(FetchError::RedirectedTooOften(0));
        }
        self.read_response(response, cached_version, deadline).await
    }

    async fn send_request(
        &self,
        connection: &mut Connection,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, FetchError> {
        let sent = connection.sender.send_request(request);
        self.with_deadline(deadline, "answer", sent).await?.map_err(protocol_error)
    }

    /// Returns an error unless `ca_pem` is empty or has usable certificates.
    pub fn check_ca(&self, ca_pem: &str) -> Result<(), FetchError> {
        if !ca_pem.is_empty() && CertificateDer::pem_slice_iter(ca_pem.as_bytes()).next().is_none()
        {
            return Err(unusable_ca_file("expected certificates in PEM"));
        }
        self.tls_config_for(ca_pem).map(drop)
    }

    /// Returns a configuration that trusts only `ca_pem`, or the usual CAs if that is empty.
    fn tls_config_for(&self, ca_pem: &str) -> Result<Arc<ClientConfig>, FetchError> {
        if ca_pem.is_empty() {
            return Ok(Arc::clone(&self.tls));
        }
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            let certificate = certificate.map_err(unusable_ca_file)?;
            roots.add(certificate).map_err(unusable_ca_file)?;
        }
        Ok(https_config(roots))
    }

    /// Interprets the status of a response, and reads the file if it has one.
    async fn read_response(
        &self,
        response: Response<Incoming>,
        cached_version: Option<&Validators>,
        deadline: Instant,
    ) -> Result<Fetched, FetchError> {
        let status = response.status();
        match status {
            StatusCode::OK => {}
            StatusCode::NOT_MODIFIED if cached_version.is_some() => {
                return Ok(Fetched::NotModified);
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                return Err(FetchError::Unauthorised { status: status.as_u16() });
            }
            _ => return Err(FetchError::Status(status.to_string())),
        }
        let validators = Validators {
            etag: validator_from_header(response.headers(), &header::ETAG),
            last_modified: validator_from_header(response.headers(), &header::LAST_MODIFIED),
        };
        Ok(Fetched::File { content: self.read_body(response, deadline).await?, validators })
    }

    /// Reads an uncompressed body, within the deadline and the size limit.
    async fn read_body(
        &self,
        response: Response<Incoming>,
        deadline: Instant,
    ) -> Result<Vec<u8>, FetchError> {
        if let Some(encoding) = response.headers().get(header::CONTENT_ENCODING)
            && encoding != "identity"
        {
            let what = format!("unexpected Content-Encoding {encoding:?}");
            return Err(FetchError::Protocol(what));
        }
        let max = self.fetch_limits.bytes_max;
        let mut body = response.into_body();
        // An announced length lets us refuse a large file at once. The server need not announce
        // one, so the loop below checks the limit as well.
        if body.size_hint().lower() > max {
            return Err(FetchError::TooLarge { max });
        }

        let has_length = body.size_hint().exact().is_some();
        let mut content = Vec::new();
        loop {
            let frame = match timeout_at(deadline, body.frame()).await {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(content),
                Err(_) => {
                    let what = format!("end of the file ({} bytes received)", content.len());
                    return Err(self.timed_out(&what, self.fetch_limits.total_timeout));
                }
            };
            let frame = match frame {
                Ok(frame) => frame,
                // A body of unknown length can end with the connection. Small servers close that
                // without TLS's `close_notify`, which looks like a truncation, but is tolerated for
                // policies. If a length was announced, the body is certainly incomplete.
                Err(error)
                    if self.is_for_policies && is_connection_closed(&error) && !has_length =>
                {
                    return Ok(content);
                }
                Err(error) => {
                    let why = root_cause(&error);
                    return Err(FetchError::BrokenOff { bytes: content.len(), why });
                }
            };
            if let Ok(data) = frame.into_data() {
                if (content.len() + data.len()) as u64 > max {
                    return Err(FetchError::TooLarge { max });
                }
                content.extend_from_slice(&data);
            }
        }
    }

    /// Runs `work` until the deadline. `what` names the awaited event in the timeout error.
    async fn with_deadline<T>(
        &self,
        deadline: Instant,
        what: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, FetchError> {
        timeout_at(deadline, work)
            .await
            .map_err(|_| self.timed_out(what, self.fetch_limits.total_timeout))
    }

    fn timed_out(&self, what: &str, after: Duration) -> FetchError {
        FetchError::Timeout { what: what.to_owned(), after }
    }
}

#[async_trait]
impl Fetch for HttpsFetcher {
    async fn fetch(
        &self,
        source: &Source,
        cached_version: Option<&Validators>,
    ) -> Result<Fetched, FetchError> {
        let deadline = Instant::now() + self.fetch_limits.total_timeout;
        if self.is_for_policies {
            return self.fetch_policy(source, cached_version, deadline).await;
        }
        self.follow_redirections(source, cached_version, deadline).await
    }
}

/// A connection to a server. Dropping it closes the connection.
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// The task that drives the connection. A `JoinSet` aborts it when dropped.
    _task: JoinSet<()>,
}

/// Returns the public CAs. They are compiled in, so that all nodes trust the same ones.
fn public_roots() -> RootCertStore {
    webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect()
}

fn request_path(url: &url::Url) -> &str {
    &url[Position::BeforePath..Position::AfterQuery]
}

/// Adds the fields that all requests have.
fn add_common_headers(request: request::Builder, url: &url::Url) -> request::Builder {
    request
        .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(header::USER_AGENT, concat!("ppswitch/", env!("CARGO_PKG_VERSION")))
        .header(header::ACCEPT_ENCODING, "identity")
        .header(header::CONNECTION, "close")
}

fn build_request(
    url: &url::Url,
    source: &Source,
    cached_version: Option<&Validators>,
) -> Result<Request<Full<Bytes>>, FetchError> {
    let mut request = add_common_headers(Request::get(request_path(url)), url)
        .header(header::ACCEPT, "text/plain, */*;q=0.5");
    if !source.user.is_empty() {
        let credentials = Zeroizing::new(format!("{}:{}", source.user, source.password.expose()));
        let basic =
            Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(credentials.as_bytes())));
        let mut authorisation = HeaderValue::from_str(&basic).map_err(|_| {
            FetchError::Unusable("the password is not valid in an HTTP header".to_owned())
        })?;
        authorisation.set_sensitive(true);
        request = request.header(header::AUTHORIZATION, authorisation);
    }
    if let Some(cached_version) = cached_version {
        if !cached_version.etag.is_empty() {
            request = request.header(header::IF_NONE_MATCH, &cached_version.etag);
        }
        if !cached_version.last_modified.is_empty() {
            request = request.header(header::IF_MODIFIED_SINCE, &cached_version.last_modified);
        }
    }
    request.body(Full::default()).map_err(|error| FetchError::Unusable(format!("the URL: {error}")))
}

fn is_redirection(status: StatusCode) -> bool {
    status.is_redirection() && status != StatusCode::NOT_MODIFIED
}

/// Returns the target of a redirection, if it may be followed.
///
/// Every request carries the source's password. The scheme, host and port must therefore stay the
/// same, or a redirection would hand the password to somebody else.
fn redirect_target(from: &url::Url, headers: &HeaderMap) -> Result<url::Url, FetchError> {
    let location = headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
    let Some(location) = location else {
        return Err(FetchError::Protocol("redirect without a Location header".to_owned()));
    };
    let Ok(to) = from.join(location) else {
        return Err(FetchError::RedirectedAway(shown(location)));
    };
    let is_same_origin = to.scheme() == from.scheme()
        && to.host() == from.host()
        && to.port_or_known_default() == from.port_or_known_default();
    let has_credentials = !to.username().is_empty() || to.password().is_some();
    if !is_same_origin || has_credentials {
        return Err(FetchError::RedirectedAway(shown(location)));
    }
    Ok(to)
}

/// Returns the value of a header field, or an empty string if it is absent, invalid or too long.
fn validator_from_header(headers: &HeaderMap, name: &HeaderName) -> String {
    let value = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if value.len() > FETCH_VALIDATOR_BYTES_MAX { String::new() } else { value.to_owned() }
}

fn tls_error(host: &str, error: &io::Error) -> FetchError {
    let host = host.to_owned();
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(certificate)) = tls else {
        return FetchError::NoTls { host, why: root_cause(error) };
    };
    let fault = match certificate {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet".to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "is for another name".to_owned()
        }
        CertificateError::UnknownIssuer => "is self-signed, or signed by an unknown CA".to_owned(),
        CertificateError::BadSignature => "has an invalid signature".to_owned(),
        other => format!("cannot be used: {other}"),
    };
    FetchError::Certificate { host, fault }
}

fn unusable_ca_file(why: impl std::fmt::Display) -> FetchError {
    FetchError::Unusable(format!("the CA file: {why}"))
}

fn protocol_error(error: hyper::Error) -> FetchError {
    FetchError::Protocol(root_cause(&error))
}

/// Whether the server has closed the connection.
fn is_connection_closed(error: &hyper::Error) -> bool {
    let mut cause = error.source();
    while let Some(next) = cause {
        let error = next.downcast_ref::<io::Error>();
        if error.is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            return true;
        }
        cause = next.source();
    }
    false
}

/// Returns the innermost cause, which says most.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    printable_excerpt(&cause.to_string())
}

/// Shortens a text and replaces its control characters, so that an error can quote it.
fn printable_excerpt(text: &str) -> String {
    text.chars().take(DOMAIN_TEXT_SHOWN * 2).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
