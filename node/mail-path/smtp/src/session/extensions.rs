//! The SMTP extensions that a session offers.

use std::fmt;

use ppsw_policy::{
    Extension, Role,
    transaction::{Driver as _, RECIPIENTS_MAX, SESSION_MESSAGES_MAX},
};

use super::Session;
use crate::auth::{EXTERNAL, scram};

impl Session {
    /// Appends the lines of the reply to EHLO that follow the first.
    pub(super) fn write_extensions(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (keyword, extension) in Extension::WORDS {
            // An empty arm leaves the extension out of the reply.
            match extension {
                _ if self.dialogue.hides(extension) => {}
                Extension::Size => write!(text, "\n{keyword} {}", self.announced_size_limit())?,
                // RFC 9422.
                Extension::Limits => {
                    write!(
                        text,
                        "\n{keyword} MAILMAX={SESSION_MESSAGES_MAX} RCPTMAX={RECIPIENTS_MAX}"
                    )?;
                }
                Extension::Auth => match self.mechanisms().as_slice() {
                    [] => {}
                    mechanisms => write!(text, "\n{keyword} {}", mechanisms.join(" "))?,
                },
                Extension::Pipelining if !self.offers_pipelining() => {}
                Extension::Prdr if !self.dialogue.offers_prdr(&self.policy()) => {}
                Extension::StartTls if !self.may_start_tls() => {}
                Extension::RequireTls
                    if !self.dialogue.offers_requiretls() || !self.supports_requiretls() => {}
                _ => write!(text, "\n{keyword}")?,
            }
        }
        // XFORWARD is offered where content filters hand mail back. A filter that is a transparent
        // proxy passes the offer on to our own delivery client.
        if self.dialogue.personality.is_reinjection {
            text.write_str("\nXFORWARD NAME ADDR PORT PROTO HELO IDENT SOURCE")?;
        }
        Ok(())
    }

    pub(super) fn offers_pipelining(&self) -> bool {
        self.dialogue.personality.role != Role::Submission
            && !self.sync.is_pipelining_off
            && !self.dialogue.hides(Extension::Pipelining)
    }

    fn may_start_tls(&self) -> bool {
        self.dialogue.connection.tls.is_none()
            && self.front.certificates.has(&self.dialogue.personality.name)
    }

    /// Mechanisms of AUTH to offer until the client has authenticated.
    fn mechanisms(&self) -> Vec<&'static str> {
        let mut mechanisms = Vec::new();
        if self.dialogue.connection.authenticated.is_some() {
            return mechanisms;
        }
        if self.policy().takes_password(&self.dialogue.connection) {
            if self.policy().takes_scram() {
                mechanisms.push(scram::NAME);
            }
            mechanisms.extend(["PLAIN", "LOGIN"]);
        }
        if self.dialogue.is_trusted(&self.policy()) {
            mechanisms.push(EXTERNAL);
        }
        mechanisms
    }
}
