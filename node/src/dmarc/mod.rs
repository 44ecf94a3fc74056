//! Checks who has sent a message: SPF, DKIM and DMARC. Only this module uses `mail-auth`.
//!
//! [`BodyHashes`] reads the body while it arrives, so no message is kept in memory. The DNS is asked
//! when a rule wants a result.

mod arc;
mod body;
mod field;
mod finding;
mod record;
#[cfg(test)]
mod tests;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use hickory_resolver::{
    TokioResolver,
    config::{
        ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts, ServerOrderingStrategy,
    },
    net::{NetError, runtime::TokioRuntimeProvider},
};
use mail_auth::{
    MessageAuthenticator, SpfOutput, SpfResult, dmarc::verify::DmarcParameters,
    spf::verify::SpfParameters,
};
use ppsw_policy::{Check, Finding};
use ppsw_spool::Opaque;
use tokio::{sync::OnceCell, time::timeout};

pub(crate) use arc::Trust;
use body::BodyHash;
pub(crate) use body::BodyHashes;

use crate::{blocking, dns, limits};

/// Time for all questions to the DNS about one message. Then the result is `temperror`.
const CHECK_TIME_MAX: Duration = Duration::from_secs(30);

/// Time for an answer of one server, which is asked twice.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Cached answers: keys and policies of the domains that send most mail.
const ANSWERS_MAX: u64 = 8_192;

/// Asks the DNS about senders. All sessions of a node share it.
pub struct SenderChecker(Opaque<MessageAuthenticator>);

impl std::fmt::Debug for SenderChecker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SenderChecker").finish_non_exhaustive()
    }
}

impl SenderChecker {
    /// Creates a checker that asks these recursive servers, the preferred one first.
    ///
    /// # Errors
    /// The resolver cannot be set up.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, NetError> {
        let connection = |mut connection: ConnectionConfig, server: &SocketAddr| {
            connection.port = server.port();
            connection
        };
        let servers = servers.iter().map(|server| {
            let ways = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
            let ways = ways.map(|way| connection(way, server)).to_vec();
            NameServerConfig::new(server.ip(), true, ways)
        });
        let mut options = ResolverOpts::default();
        options.timeout = ANSWER_TIMEOUT;
        options.cache_size = ANSWERS_MAX;
        options.num_concurrent_reqs = 1;
        options.try_tcp_on_error = true;
        options.max_active_requests = limits::DNS_QUESTIONS_MAX;
        options.server_ordering_strategy = ServerOrderingStrategy::UserProvidedOrder;
        let config = ResolverConfig::from_parts(None, Vec::new(), servers.collect());
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options).with_tls_config(dns::no_tls()?).build()?;
        Ok(Self(Opaque::new(MessageAuthenticator(resolver))))
    }
}

/// The sender of a message, as far as the session knows it.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    pub(crate) client: IpAddr,
    pub(crate) helo: String,
    /// Empty for a bounce.
    pub(crate) address: String,
}

/// The checks of one message.
#[derive(Clone)]
pub(crate) struct SenderCheck {
    checker: Arc<SenderChecker>,
    /// Our name in `Authentication-Results`.
    server: String,
    sender: Sender,
    trusts: Trust,
    /// The header as it came.
    header: Vec<u8>,
    hashes: Vec<BodyHash>,
    spf: OnceCell<SpfOutput>,
    report: OnceCell<Report>,
}

/// The results of DKIM and DMARC, and all results as a field.
#[derive(Clone, Debug)]
struct Report {
    dkim: Finding,
    dmarc: Finding,
    field: String,
}

impl std::fmt::Debug for SenderCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SenderCheck").field("sender", &self.sender).finish_non_exhaustive()
    }
}

impl SenderCheck {
    pub(crate) fn new(
        checker: Arc<SenderChecker>,
        server: String,
        sender: Sender,
        trusts: Trust,
        header: Vec<u8>,
        body: BodyHashes,
    ) -> Self {
        let (spf, report) = (OnceCell::new(), OnceCell::new());
        Self { checker, server, sender, trusts, header, hashes: body.finish(), spf, report }
    }

    pub(crate) async fn finding(&self, check: Check) -> Finding {
        match check {
            Check::Spf => finding::spf(self.spf().await),
            Check::Dkim => self.report().await.dkim.clone(),
            Check::Dmarc => self.report().await.dmarc.clone(),
        }
    }

    /// Returns `Authentication-Results` (RFC 8601) with its CRLF.
    pub(crate) async fn field(&self) -> &str {
        &self.report().await.field
    }

    /// The domain that SPF is about: that of the sender, or the name in HELO for a bounce.
    fn domain(&self) -> &str {
        self.sender.address.rsplit_once('@').map_or(&self.sender.helo, |(_, domain)| domain)
    }

    async fn spf(&self) -> &SpfOutput {
        let Sender { client, helo, address } = &self.sender;
        let parameters = || match address.as_str() {
            "" => SpfParameters::verify_ehlo(*client, helo, &self.server),
            _ => SpfParameters::verify_mail_from(*client, helo, &self.server, address),
        };
        let check = async {
            let verify = async {
                let found = self.checker.0.verify_spf(parameters()).await;
                let is_negative = matches!(
                    found.result(),
                    SpfResult::Fail | SpfResult::SoftFail | SpfResult::Neutral
                );
                let resolver = &self.checker.0.0;
                match is_negative && record::has_unknown_mechanism(resolver, self.domain()).await {
                    true => found.with_result(SpfResult::PermError),
                    false => found,
                }
            };
            timeout(CHECK_TIME_MAX, verify).await.unwrap_or_else(|_| {
                SpfOutput::new(self.domain().to_owned()).with_result(SpfResult::TempError)
            })
        };
        self.spf.get_or_init(|| check).await
    }

    async fn report(&self) -> &Report {
        let spf = self.spf().await;
        let verify = async {
            if self.header.len() <= limits::LONG_HEADER_BYTES {
                return self.verify(spf).await;
            }
            self.verify_elsewhere(spf).await
        };
        let check = async {
            match timeout(CHECK_TIME_MAX, verify).await {
                Ok(report) => report,
                Err(_) => {
                    let mut field = self.begin_field(spf);
                    field::add_dmarc(&mut field, "temperror", None);
                    Report::new(finding::late("DKIM"), finding::late("DMARC"), field)
                }
            }
        };
        self.report.get_or_init(|| check).await
    }

    /// Boxed, so that the future for ordinary messages does not grow.
    fn verify_elsewhere(&self, spf: &SpfOutput) -> BoxFuture<'static, Report> {
        let (check, spf) = (self.clone(), spf.clone());
        Box::pin(blocking::drive(async move { check.verify(&spf).await }))
    }

    async fn verify(&self, spf: &SpfOutput) -> Report {
        let header = body::prepared(&self.header);
        let Some(mut message) = body::parse(&header) else {
            // There is no field at all, so nobody claims to be the author.
            let dmarc = Finding { words: &["none"], why: String::new() };
            let mut field = self.begin_field(spf);
            field::add_dmarc(&mut field, "none", None);
            return Report::new(finding::dkim(&[]), dmarc, field);
        };
        message.body_hashes.clone_from(&self.hashes);
        // `verify_dkim` expects a hash for each signature.
        message.dkim_headers.retain(|field| {
            let (form, algorithm, length) = body::cover(&field.header);
            self.hashes.iter().any(|(f, a, l, _)| (*f, *a, *l) == (form, algorithm, length))
        });
        let dkim = self.checker.0.verify_dkim(&message).await;
        let parameters = DmarcParameters::new(&message, &dkim, self.domain(), spf);
        let dmarc = self.checker.0.verify_dmarc(parameters).await;
        let mut found = finding::dmarc(&dmarc);
        let mut field = self.begin_field(spf);
        field::add_dkim(&mut field, &dkim);
        field::add_dmarc(&mut field, found.words[0], Some(&dmarc));
        if found.words.contains(&"fail") && arc::is_sealed(&message) {
            let chain = self.checker.0.verify_arc(&message).await;
            field::add_arc(&mut field, arc::word(&chain));
            if let Some(witness) = arc::witness(&chain, dmarc.domain(), &*self.trusts) {
                found.words = &["fail"];
                found.why += &format!(", but {witness} has seen it pass (ARC)");
            }
        }
        Report::new(finding::dkim(&dkim), found, field)
    }

    fn begin_field(&self, spf: &SpfOutput) -> String {
        let property = if self.sender.address.is_empty() { "smtp.helo" } else { "smtp.mailfrom" };
        field::begin(&self.server, finding::spf(spf).words[0], property, self.domain())
    }
}

impl Report {
    fn new(dkim: Finding, dmarc: Finding, mut field: String) -> Self {
        field.push_str("\r\n");
        Self { dkim, dmarc, field }
    }
}
