//! Reads from the text of a refusal whether it depended on more than the envelope.
//!
//! Logs of other servers have nothing but this text. A wrong guess here only moves an envelope
//! between the changes and those that are not compared.

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Enhanced,
    offline::{Envelope, Unknown, Unknowns},
};

/// Words for causes that cannot be replayed.
const UNREPLAYABLE_PHRASES: [(Unknown, &[&str]); 5] = [
    (
        Unknown::History,
        &[
            "greylist",
            "graylist",
            "grey-list",
            "gray-list",
            "rate limit",
            "ratelimit",
            "rate-limit",
            "sending rate",
            "too many",
            "throttl",
            "quota",
            "reputation",
            " is bad: ",
            "more than ",
        ],
    ),
    (Unknown::Callout, &["unverified address", "undeliverable address", "callout"]),
    (Unknown::Size, &["size exceeds", "too big", "too large", "is larger than"]),
    (Unknown::Content, &["spf", "dmarc"]),
    (
        Unknown::Trouble,
        &[
            "lookup failure",
            "server configuration",
            "local problem",
            "protocol error",
            "pipelining",
        ],
    ),
];

/// Words that point to a DNS block list.
const DNS_LIST_PHRASES: [&str; 7] =
    ["blocked using", "listed", "blacklist", "black list", "blocklist", "rbl", "dnsbl"];

/// Texts of Postfix and Exim that a policy service does not cause.
const BUILT_IN_PHRASES: [&str; 8] = [
    "access denied",
    "user unknown",
    "user has moved",
    "need fully-qualified",
    "invalid name",
    "not owned by user",
    "not logged in",
    "relay not permitted",
];

/// Words that say that the DNS had no good answer.
const DNS_FAILURE_PHRASES: [&str; 10] = [
    "not found",
    "nullmx",
    "null mx",
    "malformed dns",
    "unrouteable",
    "verify",
    "host lookup",
    "relevant mx",
    "no such domain",
    "cannot find your",
];

/// Guesses the cause of a refusal from key phrases and the enhanced status code in its text.
///
/// Returns the facts outside the envelope that may have caused the refusal, or `Err` with the cause
/// if it cannot be replayed at all. Adds what the text says about the user and the DNS to
/// `envelope`.
pub(super) fn infer_causes(
    text: &str,
    is_permanent: bool,
    envelope: &mut Envelope,
) -> Result<Unknowns, Unknown> {
    let normalized = mask_addresses(text, envelope).to_ascii_lowercase();
    let status = Enhanced::find(&normalized);
    // This is the status code without its class, such as `1.8` for `5.1.8`.
    let detail = status.as_ref().and_then(|status| status.as_str().get(2..)).unwrap_or_default();
    if let Some((fact, _)) =
        UNREPLAYABLE_PHRASES.iter().find(|(_, phrases)| contains_any(&normalized, phrases))
    {
        return Err(*fact);
    }
    // X.3.x is the state of the mail system, and X.4.x that of the network.
    if !is_permanent && (detail.starts_with("3.") || detail.starts_with("4.")) {
        return Err(Unknown::Trouble);
    }

    if let Some((_, user)) = text.rsplit_once("not owned by user ") {
        envelope.client.user = Some(user.to_owned());
    }
    // These codes blame the domain of the recipient or of the sender (RFC 3463, RFC 7505).
    if contains_any(&normalized, &DNS_FAILURE_PHRASES)
        || matches!(detail, "1.2" | "1.8" | "1.10" | "7.27")
    {
        envelope.faulty_name = if normalized.contains("cannot find your") {
            Some(envelope.client.address.to_string())
        } else if normalized.contains("helo") {
            envelope.helo.clone()
        } else if normalized.contains("sender") || matches!(detail, "1.8" | "7.27") {
            Some(domain(&envelope.sender))
        } else {
            envelope.recipients.first().map(|recipient| domain(recipient))
        };
    }

    // A custom text may come from a policy service. If the refusal is also temporary, it may be due
    // to greylisting or a rate limit.
    let is_custom = !contains_any(&normalized, &BUILT_IN_PHRASES);
    Ok(Unknowns::of(&[Unknown::Server, Unknown::Callout])
        .with(Unknown::Dns, envelope.faulty_name.is_some())
        .with(Unknown::DnsList, contains_any(&normalized, &DNS_LIST_PHRASES))
        .with(Unknown::PolicyService, is_custom)
        .with(Unknown::History, is_custom && !is_permanent))
}

fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn domain(address: &str) -> String {
    AddrSpec::new(address).canonical_domain().into_owned()
}

/// Returns a text without the addresses and names of its envelope, so that it is the same for all
/// refusals with one cause.
pub(super) fn mask_addresses(text: &str, envelope: &Envelope) -> String {
    // First mask everything in angle brackets.
    let mut masked = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('<')
        && let Some((_, after)) = after.split_once('>')
    {
        masked.extend([before, "<…>"]);
        rest = after;
    }
    masked.push_str(rest);

    // Then mask bare addresses. One without a dot or colon could be empty or an ordinary word.
    let client = envelope.client.address.to_string();
    let addresses = envelope.recipients.iter().chain([&envelope.sender, &client]);
    for address in addresses.filter(|address| address.contains(['.', ':'])) {
        if masked.contains(address) {
            masked = masked.replace(address, "…");
        }
    }
    masked
}
