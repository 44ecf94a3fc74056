//! Results of checks, as rules see them and as envelopes store them.

use ppsw_base::AuthResult;
use ppsw_policy::Finding;
use ppsw_sender_auth::{
    arc::ChainResult,
    dkim::{DkimResult, Signature},
    dmarc::{Dmarc, DmarcResult, Policy},
    spf::{Spf, SpfResult},
};

/// The result of one check.
#[derive(Clone, Debug)]
pub(super) struct CheckResult {
    /// The result as it is stored in the envelope.
    pub(super) result: AuthResult,
    /// The keywords that rules can match, and an explanation for people.
    pub(super) finding: Finding,
}

impl CheckResult {
    fn new(result: AuthResult, why: String) -> Self {
        let words: &[&str] = match result {
            AuthResult::None => &["none"],
            AuthResult::Pass => &["pass"],
            AuthResult::Fail => &["fail"],
            AuthResult::SoftFail => &["softfail"],
            AuthResult::Neutral => &["neutral"],
            AuthResult::TempError => &["temperror"],
            AuthResult::PermError => &["permerror"],
        };
        Self { result, finding: Finding { result_keywords: words, why } }
    }
}

pub(super) fn spf(spf: &Spf) -> CheckResult {
    let result = match spf.result {
        SpfResult::Pass => AuthResult::Pass,
        SpfResult::Fail => AuthResult::Fail,
        SpfResult::SoftFail => AuthResult::SoftFail,
        SpfResult::Neutral => AuthResult::Neutral,
        SpfResult::None => AuthResult::None,
        SpfResult::TempError => AuthResult::TempError,
        SpfResult::PermError => AuthResult::PermError,
    };
    let is_error = matches!(result, AuthResult::TempError | AuthResult::PermError);
    let detail = if is_error { parenthesised(&spf.why) } else { String::new() };
    CheckResult::new(result, format!("SPF of {}: {}{detail}", spf.domain, result.word()))
}

/// Sums up all signatures: one that is valid is enough.
pub(super) fn dkim(signatures: &[Signature]) -> CheckResult {
    if signatures.is_empty() {
        return CheckResult::new(AuthResult::None, "no DKIM signature".to_owned());
    }

    let result = if signatures.iter().any(|signature| signature.result == DkimResult::Pass) {
        AuthResult::Pass
    } else if signatures.iter().any(|signature| signature.result == DkimResult::TempError) {
        AuthResult::TempError
    } else {
        AuthResult::Fail
    };
    let descriptions: Vec<String> = signatures.iter().map(describe).collect();
    CheckResult::new(result, format!("DKIM: {}", descriptions.join(", ")))
}

fn describe(signature: &Signature) -> String {
    let domain =
        if signature.domain.is_empty() { "an invalid signature" } else { &signature.domain };
    format!("{domain}: {}{}", signature.result.word(), parenthesised(&signature.why))
}

/// Describes the strictest result of the authors' domains, which is `None` if there is no domain.
/// `is_tested` tells whether a rule of the policy asks for a result.
pub(super) fn dmarc(strictest: Option<&Dmarc>, is_tested: &dyn Fn(&str) -> bool) -> CheckResult {
    let Some(dmarc) = strictest else { return CheckResult::new(AuthResult::None, String::new()) };
    let (result, policy_note) = match dmarc.result {
        DmarcResult::Pass => (AuthResult::Pass, ""),
        DmarcResult::None => (AuthResult::None, ""),
        DmarcResult::TempError(_) => (AuthResult::TempError, ""),
        DmarcResult::PermError => (AuthResult::PermError, ""),
        DmarcResult::Fail(Policy::Reject) => (AuthResult::Fail, " (p=reject)"),
        DmarcResult::Fail(Policy::Quarantine) => (AuthResult::Fail, " (p=quarantine)"),
        DmarcResult::Fail(Policy::None) => (AuthResult::Fail, ""),
    };
    let why = format!("DMARC of {}: {}{policy_note}", dmarc.domain, result.word());

    // Rules can also match the domain's policy, and see a temporary error only if it could matter.
    let mut outcome = CheckResult::new(result, why);
    match dmarc.result {
        DmarcResult::Fail(Policy::Reject) => outcome.finding.result_keywords = &["fail", "reject"],
        DmarcResult::Fail(Policy::Quarantine) => {
            outcome.finding.result_keywords = &["fail", "quarantine"]
        }
        DmarcResult::TempError(at_worst) if !could_matter(at_worst, is_tested) => {
            outcome.finding.result_keywords = &[];
        }
        _ => {}
    }
    outcome
}

/// Whether rules could have treated a message otherwise if the DNS had answered. If not, they do not
/// see the error, so that they defer no mail that they would accept in any case.
/// `at_worst` is the strictest DMARC policy under which the message might have failed.
fn could_matter(at_worst: Option<Policy>, is_tested: &dyn Fn(&str) -> bool) -> bool {
    let possible_keywords: &[&str] = match at_worst {
        // A filter or a later server may refuse the message, even if no rule does.
        Some(Policy::Reject) => return true,
        Some(Policy::Quarantine) => &["pass", "none", "fail", "quarantine"],
        Some(Policy::None) => &["pass", "none", "fail"],
        None => &["pass", "none"],
    };
    possible_keywords.iter().any(|word| is_tested(word))
}

pub(super) const fn arc(chain: ChainResult) -> AuthResult {
    match chain {
        ChainResult::None => AuthResult::None,
        ChainResult::Pass => AuthResult::Pass,
        ChainResult::Fail => AuthResult::Fail,
        ChainResult::TempError => AuthResult::TempError,
    }
}

/// Returns a text in parentheses after a space, or nothing.
fn parenthesised(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(" ({text})") }
}
