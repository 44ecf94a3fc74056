//! The restrictions of Postfix that actions can name, and the syntax that they demand of names.

use std::net::IpAddr;

use ppsw_mail::canonical;

use crate::{acl::dns_list::AnswerFilter, language::list::domain_literal};

/// Longest label and longest name in the DNS (RFC 1035 §2.3.4).
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;

/// A built-in restriction. [`RESTRICTIONS`] has the name of each one in Postfix. Most variants are
/// named after what they reject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restriction {
    Permit,
    Reject,
    Defer,
    DeferIfPermit,
    DeferIfReject,
    PermitAuthenticated,
    Plaintext,
    MultiRecipientBounce,
    UnknownClient,
    UnknownReverseClient,
    InvalidHelo,
    NonFqdnHelo,
    UnknownHelo,
    NonFqdn(EnvelopeRole),
    UnknownDomain(EnvelopeRole),
    /// Asks the DNS list that the next word names.
    Listed(DnsListKey),
}

/// The fact that a restriction looks up in a DNS list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DnsListKey {
    Address,
    Name,
    ReverseName,
    Helo,
    Domain(EnvelopeRole),
}

/// One of the addresses of an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnvelopeRole {
    Sender,
    Recipient,
}

/// Restrictions by name, including the names that they had before Postfix 2.3.
pub(crate) const RESTRICTIONS: [(&str, Restriction); 27] = [
    ("permit", Restriction::Permit),
    ("reject", Restriction::Reject),
    ("defer", Restriction::Defer),
    ("defer_if_permit", Restriction::DeferIfPermit),
    ("defer_if_reject", Restriction::DeferIfReject),
    ("permit_sasl_authenticated", Restriction::PermitAuthenticated),
    ("reject_plaintext_session", Restriction::Plaintext),
    ("reject_multi_recipient_bounce", Restriction::MultiRecipientBounce),
    ("reject_unknown_client_hostname", Restriction::UnknownClient),
    ("reject_unknown_client", Restriction::UnknownClient),
    ("reject_unknown_reverse_client_hostname", Restriction::UnknownReverseClient),
    ("reject_invalid_helo_hostname", Restriction::InvalidHelo),
    ("reject_invalid_hostname", Restriction::InvalidHelo),
    ("reject_non_fqdn_helo_hostname", Restriction::NonFqdnHelo),
    ("reject_non_fqdn_hostname", Restriction::NonFqdnHelo),
    ("reject_unknown_helo_hostname", Restriction::UnknownHelo),
    ("reject_unknown_hostname", Restriction::UnknownHelo),
    ("reject_non_fqdn_sender", Restriction::NonFqdn(EnvelopeRole::Sender)),
    ("reject_non_fqdn_recipient", Restriction::NonFqdn(EnvelopeRole::Recipient)),
    ("reject_unknown_sender_domain", Restriction::UnknownDomain(EnvelopeRole::Sender)),
    ("reject_unknown_recipient_domain", Restriction::UnknownDomain(EnvelopeRole::Recipient)),
    ("reject_rbl_client", Restriction::Listed(DnsListKey::Address)),
    ("reject_rhsbl_client", Restriction::Listed(DnsListKey::Name)),
    ("reject_rhsbl_reverse_client", Restriction::Listed(DnsListKey::ReverseName)),
    ("reject_rhsbl_helo", Restriction::Listed(DnsListKey::Helo)),
    ("reject_rhsbl_sender", Restriction::Listed(DnsListKey::Domain(EnvelopeRole::Sender))),
    ("reject_rhsbl_recipient", Restriction::Listed(DnsListKey::Domain(EnvelopeRole::Recipient))),
];

impl Restriction {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let found = RESTRICTIONS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, restriction)| *restriction)
    }
}

/// Splits `zone` or `zone=answers`, the argument of a restriction that asks a DNS list.
pub(crate) fn dns_list(text: &str) -> Option<(&str, AnswerFilter)> {
    let (zone, filter) = match text.split_once('=') {
        Some((zone, answers)) => (zone, AnswerFilter::of_pattern(answers)?),
        None => (text, AnswerFilter::All),
    };
    if is_fqdn(zone) { Some((zone, filter)) } else { None }
}

/// Whether a HELO name is a host name, an address literal or a bare IP address.
pub(crate) fn is_valid_helo(name: &str) -> bool {
    let bare = without_trailing_dot(name);
    domain_literal(name).is_some() || is_host_name(bare) || bare.parse::<IpAddr>().is_ok()
}

/// Whether a name is a host name with at least two labels.
pub(crate) fn is_fqdn(name: &str) -> bool {
    let name = without_trailing_dot(name);
    let name = if name.is_ascii() { name.into() } else { canonical(name) };
    is_host_name(&name) && name.contains('.')
}

fn without_trailing_dot(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}

/// Checks a name as Postfix does. Unlike RFC 1123 §2.1, it tolerates the underscores of Windows.
fn is_host_name(name: &str) -> bool {
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    name.len() <= NAME_BYTES_MAX && !is_numeric && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !label.starts_with('-')
        && !label.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_judged_as_postfix_judges_them() {
        for (name, valid, qualified) in [
            ("mail.example", true, true),
            ("mail.example.", true, true),
            ("PC_7.example", true, true),
            ("1.example", true, true),
            ("localhost", true, false),
            ("localhost.", true, false),
            ("192.0.2.1", true, false),
            ("2001:db8::1", true, false),
            ("192.0.2", false, false),
            ("a..example", false, false),
            ("a.example..", false, false),
            ("-a.example", false, false),
            ("a-.example", false, false),
            ("[192.0.2.256]", false, false),
            ("", false, false),
        ] {
            assert_eq!((is_valid_helo(name), is_fqdn(name)), (valid, qualified), "{name}");
        }
        assert!(is_fqdn("bücher.example") && !is_fqdn(&format!("{}.example", "a".repeat(64))));
    }
}
