//! The meaning of a server's reply for a recipient.

use ppsw_policy::retry::Cause;

use super::{
    envelope::RecipientResult,
    reply::{Reply, printable},
    session::Session,
    tls_fault::TlsFault,
};

/// Returns the meaning of a reply for a recipient.
pub(super) fn answer(stage: &str, reply: &Reply) -> RecipientResult {
    let error = || format!("SMTP error from remote mail server after {stage}: {}", reply.text());
    if reply.is_positive() {
        RecipientResult::Delivered(reply.text())
    } else if reply.is_permanent() {
        RecipientResult::Failed(printable(&error()))
    } else {
        // Even after the content, a refusal means that the host has not taken the message (RFC 5321 §4.2.5).
        let cause = reply.cause(stage);
        RecipientResult::Deferred { text: printable(&error()), elsewhere: true, cause }
    }
}

/// Returns the meaning of a refusal before the content. If the server demands the TLS that has just
/// failed, it has not judged the message, and the fault is the reason to wait.
pub(super) fn refusal(session: &Session, stage: &str, reply: &Reply) -> RecipientResult {
    match failed_tls_demanded(session, stage, reply) {
        Some(text) => RecipientResult::Deferred { text, elsewhere: true, cause: Cause::Tls },
        None => answer(stage, reply),
    }
}

/// Describes the fault, if a reply demands the TLS that has failed in this session.
pub(super) fn failed_tls_demanded(session: &Session, stage: &str, reply: &Reply) -> Option<String> {
    let fault = session.tls_fault.as_ref().filter(|fault| **fault != TlsFault::NotOffered)?;
    (session.encryption.is_none() && reply.demands_tls()).then(|| {
        printable(&format!(
            "TLS with remote mail server: {fault}; it refuses plaintext after {stage}: {}",
            reply.text()
        ))
    })
}
