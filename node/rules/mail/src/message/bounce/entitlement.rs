//! Decides who gets a report (a delivery status notification), and what it may contain.
//!
//! Anybody can name any return path, and a report to a forged one would carry a stranger's text to
//! a victim under our signature. But a path that looks forged may be genuine, as with forwarded
//! mail. Such a path is therefore told only of failures, and gets only the header back.

use ppsw_base::{AuthResult, Envelope, FilterVerdict, Ret, TlsDemand};

/// An event that can be reported. Each has a keyword in `NOTIFY` (RFC 3461 §4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Success,
    Failure,
    Delay,
}

/// Whether the address that would get a report has sent the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReturnPath {
    /// There is no evidence that the path is forged.
    Plausible,
    /// An outside client has given this path, and the SPF record of its domain excludes the client.
    Disowned,
}

/// The most that a report may return of the original message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Header,
    Message,
}

impl Event {
    const fn keyword(self) -> &'static str {
        match self {
            Self::Success => "SUCCESS",
            Self::Failure => "FAILURE",
            Self::Delay => "DELAY",
        }
    }
}

impl ReturnPath {
    /// Judges a stranger's return path. A soft failure counts too, because most domains end their
    /// records with `~all`.
    #[must_use]
    pub const fn by_spf(result: AuthResult) -> Self {
        match result {
            AuthResult::Fail | AuthResult::SoftFail => Self::Disowned,
            _ => Self::Plausible,
        }
    }
}

/// Returns how much of the message a report about this event may contain, or `None` if there must be
/// no such report.
#[must_use]
pub fn entitlement(event: Event, envelope: &Envelope, path: ReturnPath) -> Option<Extent> {
    if envelope.sender.is_empty() {
        return None;
    }
    if path == ReturnPath::Disowned {
        return if event == Event::Failure { Some(Extent::Header) } else { None };
    }

    let is_junk = envelope
        .provenance
        .as_ref()
        .is_some_and(|provenance| provenance.filters >= FilterVerdict::Spam);
    // The sender can rule out the body with `RET=HDRS` (RFC 3461 §4.3) or by requiring TLS (RFC
    // 8689 §5).
    let returns_body = event == Event::Failure
        && envelope.ret != Some(Ret::Headers)
        && envelope.tls != TlsDemand::Required
        && !is_junk;
    Some(if returns_body { Extent::Message } else { Extent::Header })
}

/// Whether `NOTIFY` asks for reports about an event. Without it, senders hear of failures and delays.
#[must_use]
pub fn asks(notify: &str, event: Event) -> bool {
    if notify.is_empty() {
        return event != Event::Success;
    }
    notify.split(',').any(|word| word.trim().eq_ignore_ascii_case(event.keyword()))
}

/// Returns `NOTIFY` for the next hop, without the events that we would not report ourselves.
/// `may_report_success` says whether the next hop may report a success at all.
#[must_use]
pub fn passed_notify(
    notify: &str,
    may_report_success: bool,
    envelope: &Envelope,
    path: ReturnPath,
) -> String {
    if envelope.sender.is_empty() {
        return notify.to_owned();
    }

    let mut keywords = Vec::new();
    let mut is_reduced = false;
    for event in [Event::Success, Event::Failure, Event::Delay] {
        if !asks(notify, event) {
            continue;
        }
        let is_permitted = may_report_success || event != Event::Success;
        if is_permitted && entitlement(event, envelope, path).is_some() {
            keywords.push(event.keyword());
        } else {
            is_reduced = true;
        }
    }

    if !is_reduced {
        return notify.to_owned();
    }
    if keywords.is_empty() { "NEVER".to_owned() } else { keywords.join(",") }
}

/// Returns `RET` for the next hop, which must not return more of the message than we would.
#[must_use]
pub fn passed_ret(envelope: &Envelope, path: ReturnPath) -> Option<Ret> {
    match entitlement(Event::Failure, envelope, path) {
        Some(Extent::Header) => Some(Ret::Headers),
        Some(Extent::Message) | None => envelope.ret,
    }
}
