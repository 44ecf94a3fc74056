//! The provenance of queued messages, including those that an older version has accepted without
//! recording it. For those, this is the only place that infers the sender from the origin.

use ppsw_base::{Envelope, Provenance, SenderKind};
use ppsw_mail::{AddrSpec, canonical_address, message::Authors};
use ppsw_policy::Configuration;

/// Returns the kind of sender. For an old message, a relay host counts as a stranger: only
/// [`inferred`] can tell them apart.
pub(crate) fn kind_of(envelope: &Envelope) -> SenderKind {
    let origin = &envelope.origin;
    match &envelope.provenance {
        Some(known) => known.kind,
        None if !origin.authenticated.is_empty() => SenderKind::User,
        None if !origin.client.is_empty() => SenderKind::Stranger,
        // Lists discard posts without a sender, and their notices have none.
        None if origin.protocol == ppsw_lists::PROTOCOL && !envelope.sender.is_empty() => {
            SenderKind::ListPost
        }
        None => SenderKind::Notice,
    }
}

/// Whether a message must pass the content filter, if there is one. A list's post did so on its way
/// to the list.
pub(crate) fn awaits_filter(envelope: &Envelope) -> bool {
    !matches!(kind_of(envelope), SenderKind::ListPost | SenderKind::Notice)
        && envelope.provenance.as_ref().is_none_or(|known| !known.is_reinjected)
}

/// Infers the provenance of a message that has none, by the policy that is active now.
pub(crate) async fn inferred(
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

/// Returns the author as envelopes store it.
pub(crate) fn first_author(authors: &Authors) -> String {
    authors
        .addresses()
        .first()
        .map(|first| canonical_address(first).into_owned())
        .unwrap_or_default()
}

/// Returns the domain whose key signs for the author, if the sender may use it.
pub(crate) fn signing_domain(provenance: &Provenance) -> Option<&str> {
    Some(AddrSpec::new(&provenance.author).parts().filter(|_| provenance.signs)?.1)
}
