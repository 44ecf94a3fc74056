//! Authenticates the sender of a message in a session: SPF, DKIM, DMARC and ARC (see [`ppsw_sender_auth`]).
//!
//! [`BodyHashes`] reads the body while it arrives, so no message is kept in memory. SPF starts at
//! `RCPT`; the other checks run when a rule first wants a result.
//!
//! [`SenderCheck`] then verifies DKIM and ARC side by side, evaluates DMARC for each author domain,
//! and keeps all results in one [`Report`]. A domain's policy is waived if a trusted forwarder is a
//! witness, in the sense of ARC, that DMARC has passed.

mod body;
mod finding;
mod lookup;
mod spf;
mod tally;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::{BoxFuture, join};
use ppsw_base::{AuthResult, Authentication, UnixMs};
use ppsw_mail::{canonical, message::Authors};
use ppsw_policy::{Check, Finding, dns::Dns};
use ppsw_sender_auth::{
    Hashes, arc, dkim,
    dmarc::{self, Dmarc, DmarcResult, Policy},
};
use tokio::sync::OnceCell;

pub use body::BodyHashes;
use finding::CheckResult;
pub use lookup::Records;
pub use spf::{Sender, SpfCheck};
pub use tally::Row;

use ppsw_sys::{blocking, limits};

/// Tells whether the policy trusts the seals of a domain.
pub(crate) type Trust = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Tells whether any rule of the policy tests for a DMARC result keyword, such as `temperror`.
pub(crate) type Interest = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// A message as it came, before any rewriting.
pub struct Original {
    pub header: Vec<u8>,
    pub authors: Authors,
    pub body: BodyHashes,
}

/// The resolver, settings and time with which this node checks a message.
#[derive(Clone)]
pub struct Site {
    pub dns: Arc<dyn Dns>,
    /// Our name in `Authentication-Results`.
    pub server: String,
    pub trusts: Trust,
    pub is_tested: Interest,
    pub now: UnixMs,
    /// Whether the cluster sends aggregate DMARC reports.
    pub reports: bool,
}

/// The checks of one message.
#[derive(Clone)]
pub struct SenderCheck {
    site: Site,
    spf: SpfCheck,
    header: Vec<u8>,
    authors: Authors,
    hashes: Hashes,
    report: OnceCell<Report>,
}

/// The results of all checks.
#[derive(Clone, Debug)]
struct Report {
    spf: AuthResult,
    dkim: CheckResult,
    dmarc: CheckResult,
    arc: AuthResult,
    /// The value of `Authentication-Results`.
    results: String,
    /// The rows for aggregate DMARC reports.
    rows: Vec<Row>,
}

impl std::fmt::Debug for SenderCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SenderCheck").field("authors", &self.authors).finish_non_exhaustive()
    }
}

impl SenderCheck {
    pub fn new(site: Site, spf: SpfCheck, message: Original) -> Self {
        let Original { header, authors, body } = message;
        Self { site, spf, header, authors, hashes: body.finish(), report: OnceCell::new() }
    }

    /// Returns the result of a check in the form that rules test.
    pub async fn finding(&self, check: Check) -> Finding {
        match check {
            Check::Spf => finding::spf(&self.spf.result().await).finding,
            Check::Dkim => self.report().await.dkim.finding.clone(),
            Check::Dmarc => self.report().await.dmarc.finding.clone(),
        }
    }

    /// Returns `Authentication-Results` (RFC 8601) with its CRLF.
    pub async fn field(&self) -> String {
        format!("Authentication-Results: {}\r\n", self.report().await.results)
    }

    /// Returns the results for the envelope, if a rule has asked for them. Their text is kept for
    /// an ARC seal only if `sealable` is set, which means that it is also in the header.
    pub fn authentication(&self, sealable: bool) -> Option<Authentication> {
        let Report { spf, dkim, dmarc, arc, results, .. } = self.report.get()?;
        let results = if sealable { results.clone() } else { String::new() };
        Some(Authentication {
            spf: *spf,
            dkim: dkim.result,
            dmarc: dmarc.result,
            arc: *arc,
            results,
        })
    }

    /// Returns the results for DMARC reports, if a rule has asked for them.
    pub fn rows(&self) -> &[Row] {
        self.report.get().map_or(&[], |report| report.rows.as_slice())
    }

    async fn report(&self) -> &Report {
        self.report.get_or_init(|| self.verify_without_blocking()).await
    }

    /// Runs the checks, off the event loop if the header is long. The future is boxed, so that the
    /// future of every session does not grow.
    fn verify_without_blocking(&self) -> BoxFuture<'_, Report> {
        if self.header.len() <= limits::LONG_HEADER_BYTES {
            return Box::pin(self.verify());
        }
        let check = self.clone();
        Box::pin(blocking::drive(async move { check.verify().await }))
    }

    /// Verifies DKIM and ARC, waits for SPF, and evaluates DMARC from their results.
    async fn verify(&self) -> Report {
        let dns = Records(&*self.site.dns);
        let now = self.site.now.0 / 1000;
        let domains = self.authors.domains().into_iter();
        let domains: Vec<String> = domains.map(|domain| canonical(domain).into_owned()).collect();
        let (signatures, chain) = join(
            dkim::verify(&dns, &self.header, &self.hashes, &domains, now),
            arc::verify(&dns, &self.header, &self.hashes, now),
        )
        .await;
        let spf = self.spf.result().await;

        let mut per_author = dmarc::check(&dns, &domains, &spf, &signatures).await;
        // A malformed `From` is a permanent error. A DMARC failure of the domains that it names is
        // added to the finding, so that rules still refuse a forgery.
        let faulty_from = Finding::of_faulty_authors(&self.authors, spf.is_helo, || {
            let claimed = finding::dmarc(dmarc::strictest(&per_author), &*self.site.is_tested);
            claimed.finding.result_keywords
        });
        let dmarc = match faulty_from {
            Some(finding) => CheckResult { result: AuthResult::PermError, finding },
            None => self.dmarc_with_arc(&per_author, &chain),
        };
        if dmarc.result == AuthResult::PermError {
            per_author = vec![result_for_faulty_from()];
        }

        Report {
            rows: if self.site.reports {
                tally::rows(&per_author, &spf, &signatures)
            } else {
                Vec::new()
            },
            spf: finding::spf(&spf).result,
            dkim: finding::dkim(&signatures),
            dmarc,
            arc: finding::arc(chain.result),
            results: ppsw_sender_auth::results(
                &self.site.server,
                &spf,
                &signatures,
                &per_author,
                &chain,
            ),
        }
    }

    /// Returns the strictest result. A policy does not apply to a domain that a trusted host has seen
    /// pass, before it forwarded and perhaps changed the message.
    fn dmarc_with_arc(&self, per_author: &[Dmarc], chain: &arc::Chain) -> CheckResult {
        let mut per_author = per_author.to_vec();
        let mut witness = None;
        for dmarc in &mut per_author {
            let without_policy = match dmarc.result {
                DmarcResult::Fail(_) => DmarcResult::Fail(Policy::None),
                DmarcResult::TempError(Some(_)) => DmarcResult::TempError(Some(Policy::None)),
                _ => continue,
            };
            if let Some(host) = chain.witness(&dmarc.domain, &*self.site.trusts) {
                dmarc.result = without_policy;
                witness = Some((host, dmarc.domain.clone()));
            } else if let DmarcResult::Fail(policy) = dmarc.result
                && policy != Policy::None
                && self.may_get_witness(chain, &dmarc.domain)
            {
                // A later attempt may find a witness, so the failure is only temporary.
                dmarc.result = DmarcResult::TempError(Some(policy));
            }
        }

        let strictest = dmarc::strictest(&per_author);
        let mut outcome = finding::dmarc(strictest, &*self.site.is_tested);
        if let Some((host, domain)) = witness
            && strictest.is_some_and(|strictest| strictest.domain == domain)
        {
            outcome.finding.why += &format!(", but {host} has seen it pass (ARC)");
        }
        outcome
    }

    /// Whether the key of a trusted sealer is all that is missing. If no rule asks for `temperror`,
    /// the failure stays, because a forgery would otherwise be accepted.
    fn may_get_witness(&self, chain: &arc::Chain, author_domain: &str) -> bool {
        chain.possible_witness(author_domain, &*self.site.trusts).is_some()
            && (self.site.is_tested)(AuthResult::TempError.word())
    }
}

/// Returns the single DMARC result of a message whose `From` is faulty. It names no domain.
fn result_for_faulty_from() -> Dmarc {
    Dmarc {
        result: DmarcResult::PermError,
        domain: String::new(),
        published: None,
        why: String::new(),
    }
}
