//! The names that the certificate of a next hop must have, if not that of its host.

use ppsw_mail::{canonical, smtp::address::is_domain};

/// Maximum number of names in a list.
const NAMES_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected 1 to {NAMES_MAX} of hostname, nexthop, dot-nexthop, NAME and .DOMAIN, found {0:?}"
)]
pub(crate) struct BadNames(String);

/// A name that a certificate may have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateName {
    Exact(String),
    /// Any name below this domain.
    Below(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Pattern {
    Host,
    NextHop,
    BelowNextHop,
    Fixed(CertificateName),
}

/// The value of `tls-match`, in the notation of Postfix's `smtp_tls_secure_cert_match`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamePatterns(Vec<Pattern>);

impl NamePatterns {
    pub(crate) fn parse(text: &str) -> Result<Self, BadNames> {
        let domain = |name: &str| is_domain(name).then(|| canonical(name).into_owned());
        let pattern = |word: &str| {
            Some(match (word, word.strip_prefix('.')) {
                ("hostname", _) => Pattern::Host,
                ("nexthop", _) => Pattern::NextHop,
                ("dot-nexthop", _) => Pattern::BelowNextHop,
                (_, Some(parent)) => Pattern::Fixed(CertificateName::Below(domain(parent)?)),
                (_, None) => Pattern::Fixed(CertificateName::Exact(domain(word)?)),
            })
        };
        let words = text.split([' ', ':']).filter(|word| !word.is_empty());
        let patterns: Option<Vec<_>> = words.map(pattern).collect();
        let patterns = patterns.filter(|all| (1..=NAMES_MAX).contains(&all.len()));
        patterns.map(Self).ok_or_else(|| BadNames(text.to_owned()))
    }

    pub(super) fn names(&self, host: &str, next_hop: &str) -> Vec<CertificateName> {
        let name = |pattern: &Pattern| match pattern {
            Pattern::Host => CertificateName::Exact(host.to_owned()),
            Pattern::NextHop => CertificateName::Exact(canonical(next_hop).into_owned()),
            Pattern::BelowNextHop => CertificateName::Below(canonical(next_hop).into_owned()),
            Pattern::Fixed(name) => name.clone(),
        };
        self.0.iter().map(name).collect()
    }
}
