//! The meaning of a server's reply for a recipient.

use ppsw_policy::retry::Cause;

use super::{
    envelope::Answer,
    reply::{Reply, printable},
    session::Session,
    tls_fault::TlsFault,
};

/// Returns the meaning of a reply for a recipient.
pub(super) fn answer(stage: &str, reply: &Reply) -> Answer {
    let error = || format!("SMTP error from remote mail server after {stage}: {}", reply.text());
    if reply.is_positive() {
        Answer::Delivered(reply.text())
    } else if reply.is_permanent() {
        Answer::Failed(printable(&error()))
    } else {
        let elsewhere = stage != "end of data";
        let cause = reply.cause(stage);
        Answer::Deferred { text: printable(&error()), elsewhere, cause }
    }
}

/// Returns the meaning of a refusal before the content. If the server demands the TLS that has just
/// failed, it has not judged the message, and the fault is the reason to wait.
pub(super) fn refusal(session: &Session, stage: &str, reply: &Reply) -> Answer {
    let fault = session.tls_fault.as_ref().filter(|fault| **fault != TlsFault::NotOffered);
    match fault {
        Some(fault) if session.encryption.is_none() && reply.demands_tls() => {
            let text = format!(
                "TLS with remote mail server: {fault}; it refuses plaintext after {stage}: {}",
                reply.text()
            );
            Answer::Deferred { text: printable(&text), elsewhere: true, cause: Cause::Tls }
        }
        _ => answer(stage, reply),
    }
}
