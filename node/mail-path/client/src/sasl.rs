//! The client's side of the SASL mechanisms (RFC 4954), without I/O.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_policy::route::PasswordMechanism;
use zeroize::Zeroizing;

use super::{
    identity::Login,
    reply::{Reply, printable},
};

/// Reasons why a login cannot be tried.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SaslError {
    #[error("refusing to send the password without TLS")]
    Plaintext,
    #[error("there is no access token")]
    NoToken,
    #[error("{wanted} is not offered; the server offers {offered}")]
    NotOffered { wanted: &'static str, offered: String },
}

/// The lines that the client has for one login, each with its line end.
pub(super) struct SaslExchange {
    pub(super) command: Zeroizing<String>,
    /// Responses to the server's challenges, in order.
    pub(super) responses: Vec<Zeroizing<String>>,
    /// The server explains a refusal in a challenge, which needs an empty response (XOAUTH2).
    pub(super) has_error_challenge: bool,
}

impl SaslExchange {
    /// Chooses one of the mechanisms that the server has `offered`.
    pub(super) fn new(
        login: &Login,
        token: Option<&str>,
        offered: &[String],
        is_encrypted: bool,
    ) -> Result<Self, SaslError> {
        let (mechanism, initial_response, responses) = match login {
            // RFC 4422 §A.2; RFC 4954 §4 writes an empty response as "=".
            Login::External { identity } if identity.is_empty() => {
                ("EXTERNAL", Some(Zeroizing::new("=".to_owned())), Vec::new())
            }
            Login::External { identity } => ("EXTERNAL", Some(encode_base64(identity)), Vec::new()),
            // All remaining mechanisms send a secret, so they need TLS.
            _ if !is_encrypted => return Err(SaslError::Plaintext),
            Login::Token { user, .. } => {
                let token = token.ok_or(SaslError::NoToken)?;
                let bearer = Zeroizing::new(format!("user={user}\x01auth=Bearer {token}\x01\x01"));
                ("XOAUTH2", Some(encode_base64(&bearer)), Vec::new())
            }
            Login::Password { user, password, mechanism: PasswordMechanism::PlainOrLogin }
                if is_offered(offered, "PLAIN") || !is_offered(offered, "LOGIN") =>
            {
                let plain = Zeroizing::new(format!("\0{user}\0{}", *password.0));
                ("PLAIN", Some(encode_base64(&plain)), Vec::new())
            }
            // The texts of the two challenges differ between servers, but their order does not.
            Login::Password { user, password, .. } => {
                ("LOGIN", None, vec![encode_base64(user), encode_base64(&password.0)])
            }
        };
        if !is_offered(offered, mechanism) {
            let offered = if offered.is_empty() { "no AUTH".to_owned() } else { offered.join(" ") };
            return Err(SaslError::NotOffered { wanted: mechanism, offered: printable(&offered) });
        }
        let command = Zeroizing::new(match initial_response {
            Some(initial_response) => format!("AUTH {mechanism} {}\r\n", *initial_response),
            None => format!("AUTH {mechanism}\r\n"),
        });
        let responses =
            responses.iter().map(|it| Zeroizing::new(format!("{}\r\n", **it))).collect();
        Ok(Self { command, responses, has_error_challenge: matches!(login, Login::Token { .. }) })
    }
}

fn is_offered(offered: &[String], mechanism: &str) -> bool {
    offered.iter().any(|it| it == mechanism)
}

fn encode_base64(text: &str) -> Zeroizing<String> {
    Zeroizing::new(BASE64_STANDARD.encode(text))
}

/// Returns the text of a challenge.
pub(super) fn challenge(reply: &Reply) -> String {
    let decoded = BASE64_STANDARD.decode(reply.lines.concat().trim()).unwrap_or_default();
    printable(&String::from_utf8_lossy(&decoded))
}
