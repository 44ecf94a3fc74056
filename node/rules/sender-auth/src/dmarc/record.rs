//! DMARC policy records (RFC 9989 §4.7). A faulty tag has its default value.

use super::Policy;
use crate::tags::{self, Tags};

/// The `psd=` tag, which ends a tree walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Boundary {
    /// `psd=y`: the names directly below belong to different organizations.
    PublicSuffix,
    /// `psd=n`: this is an organizational domain.
    Organization,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alignment {
    Relaxed,
    Strict,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    /// `None` if the record has neither a policy nor an address for reports, so DMARC does not apply.
    pub(super) policy: Option<Policy>,
    /// The policy for subdomains (`sp=`), which defaults to `policy`.
    pub(super) for_subdomains: Option<Policy>,
    /// The policy for subdomains that do not exist (`np=`), which defaults to `for_subdomains`.
    pub(super) for_missing_subdomains: Option<Policy>,
    pub(super) dkim: Alignment,
    pub(super) spf: Alignment,
    pub(super) is_testing: bool,
    /// The `pct=` tag of RFC 7489. Only the value 0 affects the policy: it means testing.
    pub(super) percent: u8,
    pub(super) boundary: Option<Boundary>,
    /// The number of labels in the domain that has the record. It is 0 until the DNS lookup sets
    /// it.
    pub(super) owner_labels: usize,
}

impl Record {
    /// Returns `None` if the text is not a DMARC record.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (version, rest) = text.split_once(';').unwrap_or((text, ""));
        let (name, version) = version.split_once('=')?;
        if !name.trim_ascii().eq_ignore_ascii_case("v") || version.trim_ascii() != "DMARC1" {
            return None;
        }
        let rest = rest.to_ascii_lowercase();
        let tags = Tags::parse(rest.as_bytes());

        // A record with a report URI but without a valid policy counts as `p=none`.
        let wants_reports = tags.get("rua").is_some_and(|addresses| addresses.contains(&b':'));
        let mut policy = policy_tag(&tags, "p");
        if policy.is_none() && wants_reports {
            policy = Some(Policy::None);
        }
        let for_subdomains = policy_tag(&tags, "sp").or(policy);
        let percent = tags.get("pct").and_then(tags::parse_number).unwrap_or(100).min(100) as u8;

        Some(Self {
            policy,
            owner_labels: 0,
            for_subdomains,
            for_missing_subdomains: policy_tag(&tags, "np").or(for_subdomains),
            dkim: alignment_tag(&tags, "adkim"),
            spf: alignment_tag(&tags, "aspf"),
            // RFC 9989 replaced `pct=0` with `t=y`, but the older records still exist.
            is_testing: matches!(tags.get("t"), Some(b"y")) || percent == 0,
            percent,
            boundary: match tags.get("psd") {
                Some(b"y") => Some(Boundary::PublicSuffix),
                Some(b"n") => Some(Boundary::Organization),
                _ => None,
            },
        })
    }

    /// Returns the policy to apply, which is one step milder while the domain is testing.
    pub(super) fn effective_policy(&self, published: Policy) -> Policy {
        if self.is_testing { published.milder() } else { published }
    }
}

fn policy_tag(tags: &Tags<'_>, name: &str) -> Option<Policy> {
    match tags.get(name)? {
        b"none" => Some(Policy::None),
        b"quarantine" => Some(Policy::Quarantine),
        b"reject" => Some(Policy::Reject),
        _ => None,
    }
}

fn alignment_tag(tags: &Tags<'_>, name: &str) -> Alignment {
    match tags.get(name) {
        Some(b"s") => Alignment::Strict,
        _ => Alignment::Relaxed,
    }
}
