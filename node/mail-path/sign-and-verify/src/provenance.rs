//! Answers questions about the provenance of a queued message.
//!
//! Older versions did not record it. For their messages, it is inferred from the envelope's origin,
//! here and nowhere else.
//!
//! A *notice* is a message that we have generated ourselves, such as a bounce.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use ppsw_base::{AuthResult, Envelope, Provenance, SenderKind};
use ppsw_mail::{
    AddrSpec, canonical_address,
    message::{Authors, bounce::ReturnPath},
};
use ppsw_policy::{Configuration, dns::Dns};
use tokio::time::timeout;

use super::verify::{Sender, SpfCheck};

/// The longest wait for an SPF check of a queued message. It is short, because the check may delay
/// the recording of a delivery's result.
const LATE_SPF_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the kind of sender. For an old message, a relay host counts as a stranger: only
/// [`inferred`] can tell them apart.
pub fn kind_of(envelope: &Envelope) -> SenderKind {
    let origin = &envelope.origin;
    match &envelope.provenance {
        Some(provenance) => provenance.kind,
        None if !origin.authenticated.is_empty() => SenderKind::User,
        None if !origin.client.is_empty() => SenderKind::Stranger,
        // Lists discard posts without a sender, and their notices have none.
        None if origin.protocol == ppsw_list_rules::PROTOCOL && !envelope.sender.is_empty() => {
            SenderKind::ListPost
        }
        None => SenderKind::Notice,
    }
}

/// Whether one of our clients forwards a stranger's message.
pub fn is_returned(envelope: &Envelope) -> bool {
    envelope.provenance.as_ref().is_some_and(|it| it.is_returned)
}

/// Like [`kind_of`], but names the first sender of a message that one of our clients forwards.
pub fn original_kind(envelope: &Envelope) -> SenderKind {
    if is_returned(envelope) { SenderKind::Stranger } else { kind_of(envelope) }
}

/// Whether a message needs the marks of outside mail: an untrusted client has sent it, directly or
/// through one of our lists, or a user has sent it in another author's name.
pub fn is_from_outside(provenance: &Provenance) -> bool {
    provenance.kind == SenderKind::Stranger || provenance.is_outside_post
}

/// Whether a message must pass the content filter, if there is one. A list's post did so on its way
/// to the list.
pub fn awaits_filter(envelope: &Envelope) -> bool {
    !matches!(kind_of(envelope), SenderKind::ListPost | SenderKind::Notice)
        && envelope.provenance.as_ref().is_none_or(|provenance| !provenance.is_reinjected)
}

/// Judges from the recorded provenance whether the return path is plausible or may be forged
/// (`Disowned`). Returns `None` for a stranger's message if no SPF result was recorded.
pub fn return_path(envelope: &Envelope) -> Option<ReturnPath> {
    match original_kind(envelope) {
        SenderKind::User | SenderKind::RelayHost | SenderKind::Notice => {
            Some(ReturnPath::Plausible)
        }
        // A list's copy keeps the return path of the post.
        SenderKind::ListPost if is_verified_post(envelope) => Some(ReturnPath::Plausible),
        SenderKind::ListPost => Some(ReturnPath::Disowned),
        SenderKind::Stranger => {
            let results = envelope.provenance.as_ref()?.authentication.as_ref()?;
            Some(ReturnPath::by_spf(results.spf))
        }
    }
}

/// Like [`return_path`], but checks SPF now if no rule has done so. Few messages need a report, so
/// this costs less than a check of every message.
pub async fn checked_return_path(dns: &Arc<dyn Dns>, envelope: &Envelope) -> ReturnPath {
    if let Some(recorded) = return_path(envelope) {
        return recorded;
    }
    let Ok(client) = envelope.origin.client.parse::<SocketAddr>() else {
        return ReturnPath::Plausible;
    };
    let helo = envelope.origin.helo.clone();
    let sender = Sender { client: client.ip(), helo, address: envelope.sender.clone() };
    let check = SpfCheck::when_needed(Arc::clone(dns), sender);
    let result = timeout(LATE_SPF_TIMEOUT, check.outcome()).await;
    ReturnPath::by_spf(result.unwrap_or(AuthResult::TempError))
}

/// Whether a message to a list, or the list's copy of it, is known to come from both its author and
/// its return path. Only then may a notice to either of them quote it.
pub fn is_verified_post(envelope: &Envelope) -> bool {
    let Some(provenance) = &envelope.provenance else { return false };
    match original_kind(envelope) {
        SenderKind::User | SenderKind::RelayHost | SenderKind::Notice => true,
        SenderKind::ListPost => provenance.is_verified_post,
        SenderKind::Stranger => {
            let Some(results) = &provenance.authentication else { return false };
            let is_author = AddrSpec::new(&envelope.sender).is_same(&provenance.author);
            results.spf == AuthResult::Pass && (is_author || results.dmarc == AuthResult::Pass)
        }
    }
}

/// Infers the provenance of a message that has none, by the policy that is active now.
pub async fn inferred(
    configuration: &Configuration,
    envelope: &Envelope,
    authors: Authors,
) -> Provenance {
    let author = first_author(&authors);
    let (kind, signs) = match kind_of(envelope) {
        SenderKind::Notice => (SenderKind::Notice, true),
        SenderKind::ListPost => (SenderKind::ListPost, false),
        SenderKind::Stranger | SenderKind::RelayHost | SenderKind::User => {
            let (kind, signing) = configuration.signing_of_queued(envelope, authors).await;
            (kind, signing.signs())
        }
    };
    Provenance { kind, author, signs, ..Provenance::default() }
}

/// Returns the first address of `From` in canonical form, or an empty string if there is none.
pub fn first_author(authors: &Authors) -> String {
    authors
        .addresses()
        .first()
        .map(|first| canonical_address(first).into_owned())
        .unwrap_or_default()
}

/// Returns the domain whose key signs for the author, if the sender may use it.
pub fn signing_domain(provenance: &Provenance) -> Option<&str> {
    if !provenance.signs {
        return None;
    }
    let (_, domain) = AddrSpec::new(&provenance.author).parts()?;
    Some(domain)
}
