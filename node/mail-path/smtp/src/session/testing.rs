//! Fakes for policy, spool, DNS and log, and a client that speaks line by line.
//!
//! A test builds a [`Bench`], which is the real SMTP server on top of these fakes, and talks to it
//! through a [`Client`] over an in-memory pipe. It then checks [`Bench::accepted`] for the stored
//! messages, and [`Bench::events`] for the log.
//!
//! [`Bench::new`], [`Bench::with`] and [`Bench::limited`] replace the ACLs with a closure, which
//! suits tests of the protocol. [`Bench::configured`] and [`Bench::with_files`] run real rules.
//!
//! The fakes come first in this file, followed by the bench, the client, and the client's TLS
//! setup.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, SystemClock};
use ppsw_filter::Filters;
use ppsw_mail::smtp::reply::Reply;
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    Answer, CalloutRequest, Callouts, Configuration, Connection, Decision, EvaluationContext,
    LoadMetrics, Options, POLICY, Rewriting, Service, Stage, Transaction, Verdict,
    clients::Clients,
    dns::{Dns, DnsError, Mx},
    example,
    rate::Rates,
};
use ppsw_sign_and_verify::sign::Keys;
use ppsw_soft_state::batv::BatvSenders;
use ppsw_spool::queue::AcceptError;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    task::JoinHandle,
};

use super::{Ends, serve, serve_from};
use crate::{
    Activity, Arrival, Certificates, Events, FrontEnd, Incoming, Intake, Peer, Rejection, Rules,
    StoredBody,
};

/// A client that may name its user by AUTH EXTERNAL.
pub(crate) const MUA: &str = "127.0.0.66";

/// A client that is one of our hosts.
pub(crate) const OURS: &str = "127.0.0.9";

/// A client that is asked for a certificate.
pub(crate) const ASKED_FOR_CERTIFICATE: &str = "127.0.0.77";

/// The default client. It is outside `smtp_reserve_hosts`, so it is not one of our hosts.
const STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 200, 1, 1));

/// The hash of `secret`.
pub(crate) const SECRET: &str = "$5$saltstring$C3o4O1TC6aRHF4FI.QSZMXtHbaj2gSXr4sUc/3NcUi.";

pub(crate) fn options() -> Options {
    configuration("mx", "smtp_accept_max_per_host 10", 10_000).options().clone()
}

pub(crate) fn decision(verdict: Verdict) -> Decision {
    Decision { verdict, ..Decision::default() }
}

type Rule = dyn Fn(Stage, &Connection, &Transaction) -> Decision + Send + Sync;

/// Returns a configuration with one personality, and rewriting rules like those of Cambridge.
///
/// `acl` names the personality: `mx` gets the host name `mx.example`. `options` holds further lines
/// of the policy. The ACL itself is only a placeholder, because a [`Rule`] decides instead.
fn configuration(acl: &str, options: &str, size_limit: u64) -> Arc<Configuration> {
    let policy = format!(
        r#"qualify_domain "ppsw.example"
        smtp_reserve_hosts "127.0.0.0/16"
        tls_try_verify_hosts "{ASKED_FOR_CERTIFICATE}"
        {options}
        acl "{acl}" {{ rcpt {{ deny }} }}
        rewrite {{
            address "*@cam" to="{{1}}@cam.ac.uk"
            address "*@*.hermes.cam.ac.uk" to="{{1}}@hermes.cam.ac.uk" flags="hF"
        }}"#
    );
    let server =
        format!("name={acl}.example acl={acl} domain=users.example msgsizelim={size_limit}");
    let servers = ["127.10.1.1", "127.0.0.1", "192.0.2.1"].map(|ip| format!("{ip} {server}\n"));
    let files = [
        (POLICY, policy),
        ("tables/addrparams", format!("{}{MUA} mua=yes\n", servers.concat())),
        ("users/passwd", format!("spqr1 {SECRET}\nseán.o'brien {SECRET}\n")),
        ("users/settings", "spqr1 tag-sender=yes\n".to_owned()),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.into_bytes()));
    Configuration::from_files(&files.into()).unwrap()
}

type CurrentPolicy = Arc<Mutex<Arc<Configuration>>>;

struct TestRules {
    policy: CurrentPolicy,
    /// Decides instead of the ACLs.
    rule: Option<Box<Rule>>,
}

#[async_trait]
impl Rules for TestRules {
    fn current(&self) -> Arc<Configuration> {
        Arc::clone(&self.policy.lock().unwrap())
    }

    async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        match &self.rule {
            Some(rule) => rule(stage, connection, transaction),
            None => self.current().check(stage, connection, transaction, eval_context).await,
        }
    }
}

/// Stores what the spool got, and the errors that it returns.
#[derive(Default)]
pub(crate) struct TestSpool {
    pub(crate) accepted: Mutex<Vec<(Envelope, Vec<u8>)>>,
    pub(crate) aborted: Mutex<usize>,
    pub(crate) begin_error: Mutex<Option<AcceptError>>,
    pub(crate) accept_error: Mutex<Option<AcceptError>>,
    pub(crate) longest_write: Mutex<usize>,
}

struct TestMessage {
    spool: Arc<TestSpool>,
    body: Vec<u8>,
}

pub(crate) struct TestIntake(pub(crate) Arc<TestSpool>);

#[async_trait]
impl Intake for TestIntake {
    async fn begin(&self) -> Result<Box<dyn Incoming>, AcceptError> {
        match self.0.begin_error.lock().unwrap().clone() {
            Some(error) => Err(error),
            None => Ok(Box::new(TestMessage { spool: Arc::clone(&self.0), body: Vec::new() })),
        }
    }
}

#[async_trait]
impl Incoming for TestMessage {
    fn id(&self) -> MessageId {
        MessageId { second: 1, counter: 2, node: 3 }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        let mut longest = self.spool.longest_write.lock().unwrap();
        *longest = bytes.len().max(*longest);
        self.body.extend_from_slice(bytes);
        Ok(())
    }

    async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, AcceptError> {
        Ok(Arc::new(Bytes::copy_from_slice(&self.body)))
    }

    async fn accept(
        self: Box<Self>,
        envelope: Envelope,
        _: Duration,
    ) -> Result<MessageId, AcceptError> {
        if let Some(error) = self.spool.accept_error.lock().unwrap().clone() {
            return Err(error);
        }
        let id = self.id();
        self.spool.accepted.lock().unwrap().push((envelope, self.body));
        Ok(id)
    }

    async fn abort(self: Box<Self>) {
        *self.spool.aborted.lock().unwrap() += 1;
    }
}

/// Stores events as lines.
#[derive(Default)]
pub(crate) struct TestEvents(pub(crate) Mutex<Vec<String>>);

impl TestEvents {
    fn push(&self, line: String) {
        self.0.lock().unwrap().push(line);
    }
}

impl Events for TestEvents {
    fn arrival(&self, peer: &Peer<'_>, arrival: &Arrival<'_>) {
        let discarded = if arrival.discarded { " discarded" } else { "" };
        for rewriting in arrival.rewritten {
            let Rewriting { place, old, new, rule, .. } = rewriting;
            self.push(format!("{old} from {place} is {new} by rule {rule}"));
        }
        self.push(format!("<= {} {}{discarded}", arrival.envelope.sender, peer.personality));
    }
    fn rejected(&self, _: &Peer<'_>, rejection: &Rejection<'_>) {
        let recipient = rejection.recipient.unwrap_or("-");
        self.push(format!("rejected {} {recipient} {}", rejection.stage, rejection.reply.code()));
    }
    fn authentication_failed(&self, _: &Peer<'_>, mechanism: &str, user: &str) {
        self.push(format!("auth {mechanism} {user}"));
    }
    fn protocol_error(&self, _: &Peer<'_>, reply: &Reply) {
        self.push(format!("protocol {}", reply.code()));
    }
    fn connection_lost(&self, _: &Peer<'_>, why: &str, in_transaction: bool) {
        self.push(format!("lost {why} {in_transaction}"));
    }
    fn connection_refused(&self, _: SocketAddr, _: SocketAddr, why: &str) {
        self.push(format!("refused {why}"));
    }
    fn note(&self, _: &Peer<'_>, text: &str) {
        self.push(format!("note {text}"));
    }
}

/// A DNS in which only [`STRANGER`] has a verified name, `c1.example.net`.
///
/// Reverse lookups return `forged.example` first, which the server must skip because it does not
/// resolve to the client's address.
struct TestDns;

#[async_trait]
impl Dns for TestDns {
    async fn mx(&self, _: &str) -> Result<Vec<Mx>, DnsError> {
        Err(DnsError::NoName)
    }
    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError> {
        match host {
            "c1.example.net" => Ok(vec![[127, 200, 1, 1].into()]),
            _ => Err(DnsError::NoName),
        }
    }
    async fn names(&self, _: IpAddr) -> Result<Vec<String>, DnsError> {
        Ok(vec!["forged.example".into(), "c1.example.net".into()])
    }
    async fn texts(&self, _: &str) -> Result<Vec<String>, DnsError> {
        Err(DnsError::NoName)
    }
}

struct NoCallouts;

#[async_trait]
impl Callouts for NoCallouts {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        Answer::Yes
    }
}

struct NoLoad;

impl LoadMetrics for NoLoad {
    fn queue_length(&self) -> u64 {
        0
    }

    fn load(&self) -> Option<u32> {
        None
    }
}

/// A front end that uses fakes.
pub(crate) struct Bench {
    pub(crate) front: Arc<FrontEnd>,
    pub(crate) spool: Arc<TestSpool>,
    pub(crate) events: Arc<TestEvents>,
    pub(crate) policy: CurrentPolicy,
    /// The name of the one locked user, or an empty string if nobody is locked.
    pub(crate) locked: Arc<Mutex<String>>,
    pub(crate) service: Service,
    pub(crate) client: IpAddr,
}

impl Bench {
    /// Creates a front end with a personality that accepts everything.
    pub(crate) fn new(acl: &str) -> Self {
        Self::with(acl, |_, _, _| decision(Verdict::Accept))
    }

    /// Creates a front end in which `rule` makes every decision instead of the ACL.
    pub(crate) fn with(
        acl: &str,
        rule: impl Fn(Stage, &Connection, &Transaction) -> Decision + Send + Sync + 'static,
    ) -> Self {
        Self::with_policy_and_rule(configuration(acl, "", 10_000), Box::new(rule))
    }

    /// Like [`Self::new`] for `mx`, with further options and another limit for messages.
    pub(crate) fn limited(options: &str, size_limit: u64) -> Self {
        Self::with_policy_and_rule(
            configuration("mx", options, size_limit),
            Box::new(|_, _, _| Decision::default()),
        )
    }

    /// Uses a policy without tables.
    pub(crate) fn configured(policy: &str) -> Self {
        Self::configured_with_dns(policy, TestDns)
    }

    /// Uses a policy without tables, and this DNS. Hosts answer callouts as in
    /// `node/rules/policy/src/example/answers.txt`.
    pub(crate) fn configured_with_dns(policy: &str, dns: impl Dns) -> Self {
        Self::with_files_and_dns(&[(POLICY, policy)], Arc::new(dns))
    }

    /// Uses a policy with tables, which are given by path.
    pub(crate) fn with_files(files: &[(&str, &str)]) -> Self {
        Self::with_files_and_dns(files, example::eval_context(0).dns)
    }

    /// Uses a policy with tables, which are given by path, and this DNS.
    pub(crate) fn with_files_and_dns(files: &[(&str, &str)], dns: Arc<dyn Dns>) -> Self {
        let files = files.iter().map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec()));
        let eval_context = EvaluationContext { dns, ..example::eval_context(0) };
        Self::from_parts(Configuration::from_files(&files.collect()).unwrap(), None, eval_context)
    }

    fn with_policy_and_rule(policy: Arc<Configuration>, rule: Box<Rule>) -> Self {
        let eval_context = EvaluationContext {
            dns: Arc::new(TestDns),
            facts: Arc::new(NoLoad),
            callouts: Arc::new(NoCallouts),
            rates: Rates::default().into(),
            clients: Clients::default(),
        };
        Self::from_parts(policy, Some(rule), eval_context)
    }

    /// Builds the front end. Without a `rule`, the ACLs of `policy` decide.
    pub(crate) fn from_parts(
        policy: Arc<Configuration>,
        rule: Option<Box<Rule>>,
        eval_context: EvaluationContext,
    ) -> Self {
        let spool = Arc::new(TestSpool::default());
        let events = Arc::new(TestEvents::default());
        let policy = Arc::new(Mutex::new(policy));
        let locked = Arc::<Mutex<String>>::default();
        let certificates = self_signed_certificates();
        let front = FrontEnd {
            host_name: "ppsw-1.example".into(),
            cluster_tag: "(tag)".into(),
            stamp_key: ppsw_policy::transaction::StampKey::new("cluster"),
            rules: Arc::new(TestRules { policy: Arc::clone(&policy), rule }),
            eval_context,
            keys: Keys::default(),
            filters: Filters::new(Arc::new(ppsw_dial::TcpConnector::default())),
            intake: Arc::new(TestIntake(Arc::clone(&spool))),
            events: Arc::clone(&events) as Arc<dyn Events>,
            certificates,
            lock_user: Arc::new(|_, _| {}),
            is_locked: {
                let locked = Arc::clone(&locked);
                Arc::new(move |user| *locked.lock().unwrap() == user)
            },
            supports: Arc::new(|_| true),
            clock: Arc::new(SystemClock),
            tagged: BatvSenders::default(),
            dmarc_results: ppsw_soft_state::daily::DailyCounts::of_dmarc(),
            activity: Activity::default(),
            tracer: Tracer::default(),
        };
        Self {
            front: Arc::new(front),
            spool,
            events,
            policy,
            locked,
            service: Service::Smtp,
            client: STRANGER,
        }
    }

    /// Connects without reading the banner.
    pub(crate) fn connect(&self) -> Client {
        let (client_end, server_end) = tokio::io::duplex(256 * 1024);
        let ends = Ends {
            client: SocketAddr::new(self.client, 40_000),
            server: "127.10.1.1:2525".parse().unwrap(),
            service: self.service,
            is_at_local_smtp: false,
            is_health_check: false,
        };
        let task = tokio::spawn(serve(Arc::clone(&self.front), Box::new(server_end), ends));
        Client { stream: Box::new(client_end), input: Vec::new(), task }
    }

    /// Connects as a client that may already use TLS, or have logged in.
    pub(crate) fn connect_as(&self, connection: Connection) -> Client {
        let (client_end, server_end) = tokio::io::duplex(256 * 1024);
        let task =
            tokio::spawn(serve_from(Arc::clone(&self.front), Box::new(server_end), connection));
        Client { stream: Box::new(client_end), input: Vec::new(), task }
    }

    /// Connects and says EHLO.
    pub(crate) async fn hello(&self) -> Client {
        let mut client = self.connect();
        client.expect("220 ").await;
        client.ask("EHLO client.example.net", "250").await;
        client
    }

    /// Returns the envelope and the content of each message that the spool has accepted.
    pub(crate) fn accepted(&self) -> Vec<(Envelope, String)> {
        let accepted = self.spool.accepted.lock().unwrap();
        accepted
            .iter()
            .map(|(envelope, body)| (envelope.clone(), String::from_utf8_lossy(body).into_owned()))
            .collect()
    }

    pub(crate) fn events(&self) -> Vec<String> {
        self.events.0.lock().unwrap().clone()
    }
}

/// Creates a certificate for `submit.example`, the only personality that has one.
fn self_signed_certificates() -> Certificates {
    let self_signed = rcgen::generate_simple_self_signed(["submit.example".to_owned()]).unwrap();
    let certificates = Certificates::default();
    let key = rustls::pki_types::PrivateKeyDer::try_from(self_signed.signing_key.serialize_der());
    certificates.add("submit.example", vec![self_signed.cert.der().clone()], key.unwrap()).unwrap();
    certificates
}

pub(crate) trait Pipe: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}
impl Pipe for DuplexStream {}
impl Pipe for tokio_rustls::client::TlsStream<Box<dyn Pipe>> {}

/// The client's side of a session.
pub(crate) struct Client {
    pub(crate) stream: Box<dyn Pipe>,
    input: Vec<u8>,
    pub(crate) task: JoinHandle<()>,
}

impl Client {
    /// Sends bytes as they are, without waiting for a reply.
    pub(crate) async fn raw(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    /// Reads one reply with all its lines, and appends `<closed>` if the connection ends first.
    pub(crate) async fn reply(&mut self) -> String {
        let mut reply = String::new();
        while let Some(line) = self.read_reply_line().await {
            assert!(line.ends_with("\r\n"), "{line:?}");
            reply.push_str(&line);
            if line.as_bytes().get(3) == Some(&b' ') {
                return reply;
            }
        }
        format!("{reply}<closed>")
    }

    /// Reads a line with its line end. Returns `None` if the connection ends first.
    async fn read_reply_line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.input) {
                return Some(String::from_utf8(self.input.drain(..=end).collect()).unwrap());
            }
            if self.stream.read_buf(&mut self.input).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    pub(crate) async fn expect(&mut self, prefix: &str) -> String {
        let reply = self.reply().await;
        assert!(reply.starts_with(prefix), "expected {prefix}, got {reply}");
        reply
    }

    /// Sends a command, and returns its reply, which must begin with `prefix`.
    pub(crate) async fn ask(&mut self, command: &str, prefix: &str) -> String {
        self.raw(format!("{command}\r\n")).await;
        self.expect(prefix).await
    }

    /// Expects that the server closes the connection.
    pub(crate) async fn expect_end(&mut self) {
        assert_eq!(self.reply().await, "<closed>");
    }

    /// Begins a transaction, up to 354.
    pub(crate) async fn begin(&mut self) {
        self.ask("MAIL FROM:<a@x.org>", "250 2.1.0").await;
        self.ask("RCPT TO:<b@y.org>", "250 2.1.5").await;
        self.ask("DATA", "354 ").await;
    }

    /// Starts TLS, without verifying the server's certificate.
    pub(crate) async fn start_tls(self) -> Self {
        self.start_tls_showing(rustls::ALL_VERSIONS, None).await
    }

    /// Starts TLS with one of these versions, and presents `identity` if the server asks for it.
    pub(crate) async fn start_tls_showing(
        self,
        versions: &[&'static rustls::SupportedProtocolVersion],
        identity: Option<ClientIdentity>,
    ) -> Self {
        let connector = tokio_rustls::TlsConnector::from(Arc::new(unverified_client_config(
            versions, identity,
        )));
        let name = rustls::pki_types::ServerName::try_from("submit.example").unwrap();
        let stream = connector.connect(name, self.stream).await.unwrap();
        Self { stream: Box::new(stream), ..self }
    }
}

/// A client's certificate with its key, or with the key of another one.
pub(crate) type ClientIdentity =
    (Vec<rustls::pki_types::CertificateDer<'static>>, rustls::pki_types::PrivateKeyDer<'static>);

fn unverified_client_config(
    versions: &[&'static rustls::SupportedProtocolVersion],
    identity: Option<ClientIdentity>,
) -> rustls::ClientConfig {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)));
    let Some((chain, key)) = identity else { return builder.with_no_client_auth() };
    // Unlike the builder of rustls, this does not check whether the two belong together.
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let certified_key = rustls::sign::CertifiedKey::new(chain, key);
    builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(certified_key)))
}

#[derive(Debug)]
struct AcceptAnyCertificate(Arc<rustls::crypto::CryptoProvider>);

impl rustls::client::danger::ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &[rustls::pki_types::CertificateDer<'_>],
        _: &rustls::pki_types::ServerName<'_>,
        _: &[u8],
        _: rustls::pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &rustls::pki_types::CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &rustls::pki_types::CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
