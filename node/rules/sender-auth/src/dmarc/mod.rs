//! DMARC (RFC 9989): checks that SPF or DKIM has confirmed a domain that is *aligned* with the
//! author's. Strict alignment needs the same domain, and relaxed alignment the same organization.
//!
//! The *author* is a domain in the message's `From` field. For example, a signature of
//! `mail.example.org` normally has relaxed alignment with the author `example.org`, but never
//! strict alignment.
//!
//! For each author domain, [`Tree`] walks up the DNS to the record that applies. The domains of the
//! SPF and DKIM results are then tried as [`Identifier`]s. If one has passed and is aligned, the
//! message passes, and otherwise the record's policy applies. If the DNS fails on the way, the
//! result says how strict that policy could have been.

mod record;
#[cfg(test)]
mod tests;
mod tree;

use std::time::Duration;

use futures::future::join_all;

use self::{
    record::{Alignment, Record},
    tree::Tree,
};
use crate::{
    Lookup, LookupError,
    dkim::{DkimResult, Signature},
    lookup::with_timeout,
    name,
    spf::{Spf, SpfResult},
};

/// Time for all queries about one author.
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);

/// The treatment that a domain requests for mail that fails, from the mildest to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Policy {
    None,
    Quarantine,
    Reject,
}

impl Policy {
    /// Returns the keyword in records.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Quarantine => "quarantine",
            Self::Reject => "reject",
        }
    }

    const fn milder(self) -> Self {
        match self {
            Self::Reject => Self::Quarantine,
            Self::Quarantine | Self::None => Self::None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DmarcResult {
    /// The domain has no policy.
    None,
    Pass,
    /// Carries the policy to apply, which is one step milder while the domain is testing.
    Fail(Policy),
    /// Carries the strictest policy that could have applied if the DNS had answered, or `None` if
    /// no answer could have made the message fail.
    TempError(Option<Policy>),
    /// `From` cannot be read. [`check`] never returns this.
    PermError,
}

impl DmarcResult {
    /// Returns the keyword in `Authentication-Results`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Pass => "pass",
            Self::Fail(_) => "fail",
            Self::TempError(_) => "temperror",
            Self::PermError => "permerror",
        }
    }
}

/// The result for one author domain.
#[derive(Clone, Debug)]
pub struct Dmarc {
    pub result: DmarcResult,
    pub domain: String,
    /// The policy for this domain, even if it is only testing.
    pub published: Option<Policy>,
    /// Details for people. May be empty.
    pub why: String,
}

/// A domain that SPF or DKIM has confirmed, or might have confirmed without a temporary failure.
struct Identifier<'a> {
    domain: &'a str,
    alignment: Alignment,
    has_passed: bool,
}

/// Checks each author domain, given as lower-case A-labels. Each has its own time limit.
pub async fn check(
    dns: &dyn Lookup,
    authors: &[String],
    spf: &Spf,
    signatures: &[Signature],
) -> Vec<Dmarc> {
    join_all(authors.iter().map(|author| check_author(dns, author, spf, signatures))).await
}

/// Returns the result that decides about a message with several authors. Of equals, the first wins.
///
/// The lowest rank is the strictest. A temporary error ranks just after the failure that it may be
/// hiding, so a possible `reject` outweighs a certain `quarantine`. A pass comes last, so that a
/// forger gains nothing by adding an author domain of their own.
#[must_use]
pub fn strictest(results: &[Dmarc]) -> Option<&Dmarc> {
    results.iter().min_by_key(|author| match author.result {
        DmarcResult::Fail(Policy::Reject) => 0,
        DmarcResult::PermError => 1,
        DmarcResult::TempError(Some(Policy::Reject)) => 2,
        DmarcResult::Fail(Policy::Quarantine) => 3,
        DmarcResult::TempError(Some(Policy::Quarantine)) => 4,
        DmarcResult::Fail(Policy::None) => 5,
        DmarcResult::TempError(Some(Policy::None)) => 6,
        DmarcResult::None => 7,
        DmarcResult::TempError(None) => 8,
        DmarcResult::Pass => 9,
    })
}

/// Returns the policy for a domain, even if it is only testing.
///
/// # Errors
/// The DNS failed temporarily.
pub async fn published_policy(
    dns: &dyn Lookup,
    domain: &str,
) -> Result<Option<Policy>, LookupError> {
    let domain = name::normalized(domain);
    let found = with_timeout(CHECK_TIME_MAX, Tree::new(dns, &domain).policy()).await?;
    Ok(found.map(|(_, policy)| policy))
}

/// Tells whether a valid signature of `signer` would make DMARC pass for an author domain.
///
/// # Errors
/// The DNS failed temporarily.
pub async fn are_aligned(
    dns: &dyn Lookup,
    author: &str,
    signer: &str,
) -> Result<bool, LookupError> {
    let evaluate = async {
        let mut tree = Tree::new(dns, author);
        let Some((record, _)) = tree.policy().await? else { return Ok(false) };
        let signature = Identifier { domain: signer, alignment: record.dkim, has_passed: true };
        has_aligned_pass(&mut tree, author, &[signature]).await
    };
    with_timeout(CHECK_TIME_MAX, evaluate).await
}

/// The record that applies to an author domain, as an aggregate report quotes it (RFC 9990).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// The domain that has the record: that of the author, or a parent.
    pub domain: String,
    pub policy: Policy,
    pub for_subdomains: Policy,
    pub is_dkim_strict: bool,
    pub is_spf_strict: bool,
    pub is_testing: bool,
    /// The tag `pct` of RFC 7489.
    pub percent: u8,
    /// The tag `np`, if it differs from the policy for other subdomains.
    pub for_missing_subdomains: Option<Policy>,
    /// The URIs in `rua`.
    pub report_to: Vec<String>,
}

/// Returns the record that applies to an author domain.
///
/// # Errors
/// The DNS failed temporarily.
pub async fn published(dns: &dyn Lookup, author: &str) -> Result<Option<Published>, LookupError> {
    with_timeout(CHECK_TIME_MAX, fetch_published(dns, author)).await
}

async fn fetch_published(dns: &dyn Lookup, author: &str) -> Result<Option<Published>, LookupError> {
    let Some((record, policy)) = Tree::new(dns, author).policy().await? else {
        return Ok(None);
    };
    // The record knows only how many labels its domain has. With two, the record for the author
    // `news.example.org` was found at `example.org`.
    let labels: Vec<&str> = author.split('.').collect();
    let domain = labels[labels.len().saturating_sub(record.owner_labels)..].join(".");
    // A parsed `Record` does not keep the report addresses, so its text is queried again.
    let texts = dns.texts(&format!("_dmarc.{domain}")).await?;

    let for_missing_subdomains =
        record.for_missing_subdomains.filter(|policy| Some(*policy) != record.for_subdomains);
    Ok(Some(Published {
        domain,
        policy: record.policy.unwrap_or(policy),
        for_subdomains: record.for_subdomains.unwrap_or(policy),
        is_dkim_strict: record.dkim == Alignment::Strict,
        is_spf_strict: record.spf == Alignment::Strict,
        is_testing: record.is_testing,
        percent: record.percent,
        for_missing_subdomains,
        report_to: report_uris(&texts),
    }))
}

/// Returns the URIs in the `rua` tags of the DMARC records among `texts`.
fn report_uris(texts: &[String]) -> Vec<String> {
    let mut uris = Vec::new();
    for text in texts.iter().filter(|text| Record::parse(text).is_some()) {
        for tag in text.split(';') {
            if let Some((name, value)) = tag.split_once('=')
                && name.trim().eq_ignore_ascii_case("rua")
            {
                uris.extend(value.split(',').map(|uri| uri.trim().to_owned()));
            }
        }
    }
    uris
}

/// Tells whether a domain is aligned with an author domain. The caller chooses the alignment mode,
/// whereas [`are_aligned`] takes it from the author's record.
///
/// # Errors
/// The DNS failed temporarily.
pub async fn is_aligned(
    dns: &dyn Lookup,
    author: &str,
    domain: &str,
    is_strict: bool,
) -> Result<bool, LookupError> {
    let alignment = if is_strict { Alignment::Strict } else { Alignment::Relaxed };
    let identifiers = [Identifier { domain, alignment, has_passed: true }];
    with_timeout(
        CHECK_TIME_MAX,
        has_aligned_pass(&mut Tree::new(dns, author), author, &identifiers),
    )
    .await
}

/// Checks one author domain.
async fn check_author(
    dns: &dyn Lookup,
    author: &str,
    spf: &Spf,
    signatures: &[Signature],
) -> Dmarc {
    // Assume the strictest policy until the DNS says otherwise. This is kept outside the future,
    // because a timeout drops the future together with all that it has found out.
    let mut known_policy =
        KnownPolicy { published: None, strictest_possible: Some(Policy::Reject) };
    let evaluation = evaluate_author(dns, author, spf, signatures, &mut known_policy);
    let (result, why) = match with_timeout(CHECK_TIME_MAX, evaluation).await {
        Ok((result, why)) => (result, why.to_owned()),
        Err(error) => {
            // With a pass for the author's own domain, the result would have been `pass` or `none`.
            // It is unknown which, but no record could have made the message fail.
            if has_exact_pass(author, spf, signatures) {
                known_policy.strictest_possible = None;
            }
            (DmarcResult::TempError(known_policy.strictest_possible), error.to_string())
        }
    };
    Dmarc { result, domain: author.to_owned(), published: known_policy.published, why }
}

/// An author's policy as far as it is known. Each answer of the DNS updates it, so that it is
/// current whenever a query fails or the time runs out.
struct KnownPolicy {
    published: Option<Policy>,
    /// The strictest policy that may still apply, or `None` if the message can no longer fail.
    strictest_possible: Option<Policy>,
}

/// Finds the policy and tests the alignment. Returns the result with its explanation.
async fn evaluate_author(
    dns: &dyn Lookup,
    author: &str,
    spf: &Spf,
    signatures: &[Signature],
    known_policy: &mut KnownPolicy,
) -> Result<(DmarcResult, &'static str), LookupError> {
    let mut tree = Tree::new(dns, author);
    let Some(applicable) = tree.applicable().await? else { return Ok((DmarcResult::None, "")) };
    let record = applicable.record;
    known_policy.strictest_possible =
        applicable.strictest().map(|policy| record.effective_policy(policy));
    // A parent's record can have one policy for subdomains that exist (`sp`) and another for those
    // that do not (`np`). Choosing between them takes a further query, which can fail.
    let policy_lookup = match tree.choose_policy(applicable).await {
        Ok(None) => return Ok((DmarcResult::None, "")),
        Ok(Some(policy)) => {
            known_policy.published = Some(policy);
            known_policy.strictest_possible = Some(record.effective_policy(policy));
            Ok(record.effective_policy(policy))
        }
        // The error is returned later, because an aligned pass can still rule out a failure.
        Err(error) => Err(error),
    };

    let identifiers = candidate_identifiers(author, &record, spf, signatures);
    if has_aligned_pass(&mut tree, author, &identifiers).await? {
        known_policy.strictest_possible = None;
        return policy_lookup.map(|_| (DmarcResult::Pass, ""));
    }
    let why = if record.is_testing { "the domain is testing its policy" } else { "" };
    Ok((DmarcResult::Fail(policy_lookup?), why))
}

/// Tells whether the author's own domain has passed, which is aligned whatever a record says.
fn has_exact_pass(author: &str, spf: &Spf, signatures: &[Signature]) -> bool {
    if spf.result == SpfResult::Pass && spf.domain == author {
        return true;
    }
    signatures
        .iter()
        .any(|signature| signature.result == DkimResult::Pass && signature.domain == author)
}

/// Returns the identifiers with the most promising first: those that passed, and of them the
/// author's own domain, which needs no query.
fn candidate_identifiers<'a>(
    author: &str,
    record: &Record,
    spf: &'a Spf,
    signatures: &'a [Signature],
) -> Vec<Identifier<'a>> {
    let mut found = Vec::new();
    if matches!(spf.result, SpfResult::Pass | SpfResult::TempError) {
        let has_passed = spf.result == SpfResult::Pass;
        found.push(Identifier { domain: &spf.domain, alignment: record.spf, has_passed });
    }
    for Signature { result, domain, .. } in signatures {
        if matches!(result, DkimResult::Pass | DkimResult::TempError) {
            let has_passed = *result == DkimResult::Pass;
            found.push(Identifier { domain, alignment: record.dkim, has_passed });
        }
    }
    found.sort_by_key(|identifier| (!identifier.has_passed, identifier.domain != author));
    found
}

/// Tells whether an aligned identifier has passed. Fails if that cannot be known at present.
///
/// The identifiers that have passed must come first. The search ends at the first aligned one, so
/// it would otherwise report a temporary error although a pass follows.
async fn has_aligned_pass<'a>(
    tree: &mut Tree<'a>,
    author: &str,
    identifiers: &[Identifier<'a>],
) -> Result<bool, LookupError> {
    let mut outcome = Ok(false);
    for &Identifier { domain, alignment, has_passed } in identifiers {
        let is_aligned = match alignment {
            _ if domain == author => Ok(true),
            Alignment::Strict => Ok(false),
            Alignment::Relaxed => tree.is_same_organization(domain).await,
        };
        match is_aligned {
            Ok(true) if has_passed => return Ok(true),
            // An aligned domain might have passed, if its own check had not failed temporarily.
            Ok(true) => {
                return Err(LookupError::Temporary(format!("the DNS lookup for {domain} failed")));
            }
            Ok(false) => {}
            // The error counts only if no later identifier passes.
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}
