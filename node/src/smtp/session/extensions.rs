//! The SMTP extensions that a session offers.

use std::fmt;

use ppsw_control::TLS_DEMAND_LEVEL;
use ppsw_policy::{Extension, Role};

use super::{
    Session,
    envelope::{RECIPIENTS_MAX, SESSION_MESSAGES_MAX},
};
use crate::smtp::auth::{EXTERNAL, scram};

impl Session {
    /// Appends the lines of the reply to EHLO that follow the first.
    pub(super) fn write_extensions(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (word, extension) in Extension::WORDS {
            match extension {
                _ if self.hides(extension) => {}
                Extension::Size => write!(text, "\n{word} {}", self.personality.size_limit)?,
                // RFC 9422.
                Extension::Limits => {
                    write!(
                        text,
                        "\n{word} MAILMAX={SESSION_MESSAGES_MAX} RCPTMAX={RECIPIENTS_MAX}"
                    )?;
                }
                Extension::Auth => match self.mechanisms().as_slice() {
                    [] => {}
                    mechanisms => write!(text, "\n{word} {}", mechanisms.join(" "))?,
                },
                Extension::Pipelining if !self.offers_pipelining() => {}
                Extension::Prdr if !self.offers_prdr() => {}
                Extension::StartTls if !self.may_start_tls() => {}
                Extension::RequireTls if !self.offers_requiretls() => {}
                _ => write!(text, "\n{word}")?,
            }
        }
        Ok(())
    }

    /// Whether the policy hides an extension from this client, which then must not use it.
    pub(super) fn hides(&self, extension: Extension) -> bool {
        self.personality.hidden.contains(extension)
    }

    pub(super) fn offers_pipelining(&self) -> bool {
        self.personality.role != Role::Submission
            && !self.pipelining_off
            && !self.hides(Extension::Pipelining)
    }

    /// Whether clients may demand TLS for the rest of the way (RFC 8689 §2). It must protect this
    /// connection, too.
    pub(super) fn offers_requiretls(&self) -> bool {
        self.connection.tls.is_some()
            && (self.front.supports)(TLS_DEMAND_LEVEL)
            && !self.hides(Extension::RequireTls)
    }

    /// Whether clients may ask for a reply to the message for each recipient.
    pub(super) fn offers_prdr(&self) -> bool {
        self.policy().knows_settings(&self.personality.acl) && !self.hides(Extension::Prdr)
    }

    fn may_start_tls(&self) -> bool {
        self.connection.tls.is_none() && self.front.certificates.has(&self.personality.name)
    }

    /// Mechanisms of AUTH to offer until the client has authenticated. Passwords need TLS.
    fn mechanisms(&self) -> Vec<&'static str> {
        let mut list = Vec::new();
        if self.connection.authenticated.is_some() {
            return list;
        }
        if self.connection.tls.is_some() {
            if self.policy().takes_scram() {
                list.push(scram::NAME);
            }
            list.extend(["PLAIN", "LOGIN"]);
        }
        if self.is_trusted() {
            list.push(EXTERNAL);
        }
        list
    }
}
