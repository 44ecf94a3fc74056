//! The SMTP dialogue of a callout: MAIL, RCPT, RSET, and never DATA.
//!
//! A callout verifies an address by beginning a delivery to it, and reading the reply to RCPT.

use std::{borrow::Cow, time::Duration};

use ppsw_mail::{
    AddrSpec, ascii_address,
    smtp::scope::{Scope, Step},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    answer::describe_unmet_tls_demand,
    reply::Reply,
    session::{Session, SessionError},
};

/// The answer of one host. It is serialised in the cache file, so changing this type requires a new
/// version of that file's format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CalloutReply {
    /// It accepts the address.
    Yes,
    /// It accepts any local part.
    Anything,
    /// It refuses the address.
    No(String),
    /// It refuses everything from this reverse-path.
    NotFrom(String),
    /// It gives no answer about the address now. It may have refused our connection.
    Later(String),
}

/// The address to ask about, and the reverse-path to ask with.
pub(super) struct Envelope<'a> {
    pub(super) reverse_path: &'a str,
    pub(super) address: &'a str,
    /// Whether to ask about a made-up local part first, to detect a host that accepts any.
    pub(super) tries_random_address: bool,
    /// Time limit for each command.
    pub(super) command_timeout: Duration,
}

/// Why a session gave no answer about the address.
#[derive(Debug)]
pub(super) enum CalloutError {
    /// The session has ended.
    Session(SessionError),
    /// `MAIL` was refused temporarily. If the session was used before, it may have reached the
    /// server's limit.
    MailDeferred(String),
    /// The server demands the TLS that has failed in this session.
    TlsDemanded(String),
    /// The server does not accept UTF-8 addresses (RFC 6531), so it cannot be asked about this one.
    Utf8Unsupported,
}

impl From<SessionError> for CalloutError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Refused { stage: "MAIL", .. } => Self::MailDeferred(error.to_string()),
            error => Self::Session(error),
        }
    }
}

/// Asks about an address in a new transaction.
///
/// # Errors
/// The session gave no answer.
pub(super) async fn verify_address(
    session: &mut Session,
    envelope: &Envelope<'_>,
) -> Result<CalloutReply, CalloutError> {
    // Addresses that are not ASCII need either the SMTPUTF8 extension or an ASCII form.
    let mut reverse_path = Cow::Borrowed(envelope.reverse_path);
    let mut address = Cow::Borrowed(envelope.address);
    let mut parameter = "";
    if !(address.is_ascii() && reverse_path.is_ascii()) {
        if session.extensions.smtputf8 {
            parameter = " SMTPUTF8";
        } else {
            reverse_path =
                ascii_address(envelope.reverse_path).ok_or(CalloutError::Utf8Unsupported)?;
            address = ascii_address(envelope.address).ok_or(CalloutError::Utf8Unsupported)?;
        }
    }

    session.transaction_count += 1;
    let time_limit = envelope.command_timeout;
    let line = format!("MAIL FROM:<{reverse_path}>{parameter}\r\n");
    let reply = command(session, "MAIL", &line, time_limit).await?;
    if !reply.is_positive() {
        let text = format!("MAIL FROM:<{reverse_path}> was refused: {}", reply.text());
        if !reply.is_permanent() {
            return Err(CalloutError::MailDeferred(text));
        }
        return match reply.meaning(Step::Mail).scope {
            Scope::Sender => Ok(CalloutReply::NotFrom(text)),
            _ => Ok(CalloutReply::Later(text)),
        };
    }

    // If the host accepts a made-up address, its answer about the real one would prove nothing.
    if envelope.tries_random_address
        && let Some((_, domain)) = AddrSpec::new(&address).parts()
    {
        let random_rcpt = format!("RCPT TO:<nobody-{:016x}@{domain}>\r\n", rand::random::<u64>());
        if command(session, "RCPT", &random_rcpt, time_limit).await?.is_positive() {
            return Ok(CalloutReply::Anything);
        }
    }

    let line = format!("RCPT TO:<{address}>\r\n");
    let reply = command(session, "RCPT", &line, time_limit).await?;
    Ok(if reply.is_positive() {
        CalloutReply::Yes
    } else if reply.is_permanent() && reply.meaning(Step::Rcpt).scope.is_about_address() {
        CalloutReply::No(reply.text())
    } else {
        CalloutReply::Later(reply.text())
    })
}

/// Ends the transaction. Returns whether the session can carry another one.
pub(super) async fn reset(session: &mut Session, time_limit: Duration) -> bool {
    command(session, "RSET", "RSET\r\n", time_limit).await.is_ok_and(|reply| reply.is_positive())
}

/// Sends a command and returns its reply. A reply that demands the TLS which has failed in this
/// session is an error, because it says nothing about the address.
async fn command(
    session: &mut Session,
    stage: &'static str,
    line: &str,
    limit: Duration,
) -> Result<Reply, CalloutError> {
    let reply = timeout(limit, session.command(stage, line)).await;
    let reply = reply.unwrap_or(Err(SessionError::Timeout { stage, limit }))?;
    if let Some(why) = describe_unmet_tls_demand(session, stage, &reply) {
        return Err(CalloutError::TlsDemanded(why));
    }
    Ok(reply)
}
