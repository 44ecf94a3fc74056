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

/// One word of `tls-match`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Pattern {
    /// `hostname` stands for the name of the host to which we connect.
    Host,
    /// `nexthop` stands for the domain that was looked up to find the host.
    NextHop,
    /// `dot-nexthop` stands for any name below the domain that was looked up.
    BelowNextHop,
    Fixed(CertificateName),
}

impl Pattern {
    fn parse(word: &str) -> Option<Self> {
        match word {
            "hostname" => Some(Self::Host),
            "nexthop" => Some(Self::NextHop),
            "dot-nexthop" => Some(Self::BelowNextHop),
            _ => match word.strip_prefix('.') {
                Some(parent) => Some(Self::Fixed(CertificateName::Below(parse_domain(parent)?))),
                None => Some(Self::Fixed(CertificateName::Exact(parse_domain(word)?))),
            },
        }
    }

    fn name(&self, host: &str, next_hop: &str) -> CertificateName {
        match self {
            Self::Host => CertificateName::Exact(host.to_owned()),
            Self::NextHop => CertificateName::Exact(canonical(next_hop).into_owned()),
            Self::BelowNextHop => CertificateName::Below(canonical(next_hop).into_owned()),
            Self::Fixed(name) => name.clone(),
        }
    }
}

fn parse_domain(name: &str) -> Option<String> {
    if is_domain(name) { Some(canonical(name).into_owned()) } else { None }
}

/// The value of `tls-match`, in the notation of Postfix's `smtp_tls_secure_cert_match`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamePatterns(Vec<Pattern>);

impl NamePatterns {
    /// Parses patterns that are separated by spaces or colons.
    pub(crate) fn parse(text: &str) -> Result<Self, BadNames> {
        let words = text.split([' ', ':']).filter(|word| !word.is_empty());
        match words.map(Pattern::parse).collect::<Option<Vec<_>>>() {
            Some(patterns) if (1..=NAMES_MAX).contains(&patterns.len()) => Ok(Self(patterns)),
            _ => Err(BadNames(text.to_owned())),
        }
    }

    /// Returns the acceptable names for `host`, which was found by looking up `next_hop`.
    pub(super) fn names(&self, host: &str, next_hop: &str) -> Vec<CertificateName> {
        self.0.iter().map(|pattern| pattern.name(host, next_hop)).collect()
    }
}
