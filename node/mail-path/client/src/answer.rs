//! The meaning of a server's reply for a recipient.

use ppsw_mail::smtp::scope::Step;
use ppsw_policy::retry::Cause;

use super::{
    diagnostic::Diagnostic,
    envelope::RecipientResult,
    reply::{Reply, printable},
    session::Session,
    tls_fault::TlsFault,
};

/// Returns the meaning of a reply for a recipient. `stage` names the command in the error text.
pub(super) fn result_of_reply(step: Step, stage: &str, reply: &Reply) -> RecipientResult {
    if reply.is_positive() {
        return RecipientResult::Delivered(Diagnostic::with_reply(
            reply.to_server_reply(step),
            reply.text(),
        ));
    }
    let text = format!("SMTP error from remote mail server after {stage}: {}", reply.text());
    let why = Diagnostic::with_reply(reply.to_server_reply(step), printable(&text));
    if reply.is_permanent() {
        return RecipientResult::Failed(why);
    }
    // Even after the content, a refusal means that the host has not taken the message (RFC 5321
    // §4.2.5).
    RecipientResult::Deferred { why, elsewhere: true, cause: reply.cause(step) }
}

/// Returns the meaning of a refusal before the content. If the server demands the TLS that has just
/// failed, it has not judged the message, and the fault is the reason to wait.
pub(super) fn result_of_refusal(
    session: &Session,
    step: Step,
    stage: &str,
    reply: &Reply,
) -> RecipientResult {
    let Some(text) = describe_unmet_tls_demand(session, stage, reply) else {
        return result_of_reply(step, stage, reply);
    };
    let why = Diagnostic::with_reply(reply.to_server_reply(step), text);
    RecipientResult::Deferred { why, elsewhere: true, cause: Cause::Tls }
}

/// Returns an error text if the session is in plaintext because TLS has failed, and `reply` refuses
/// a command for lack of TLS.
pub(super) fn describe_unmet_tls_demand(
    session: &Session,
    stage: &str,
    reply: &Reply,
) -> Option<String> {
    let fault = session.tls_fault.as_ref()?;
    if *fault == TlsFault::NotOffered || !session.encryption.is_none() || !reply.demands_tls() {
        return None;
    }
    let text = format!(
        "TLS with remote mail server: {fault}; it refuses plaintext after {stage}: {}",
        reply.text()
    );
    Some(printable(&text))
}
