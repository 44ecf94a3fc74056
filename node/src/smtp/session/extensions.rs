//! The SMTP extensions that a session offers.

use ppsw_control::TLS_DEMAND_LEVEL;
use ppsw_policy::{Extension, Role};

use super::{
    Session,
    envelope::{RECIPIENTS_MAX, SESSION_MESSAGES_MAX},
};
use crate::smtp::auth::{EXTERNAL, scram};

impl Session {
    /// Returns the lines of the reply to EHLO that follow the first.
    pub(super) fn extensions(&self) -> Vec<String> {
        let line = |(word, extension): (&str, Extension)| match extension {
            _ if self.hides(extension) => None,
            Extension::Size => Some(format!("{word} {}", self.personality.size_limit)),
            // RFC 9422.
            Extension::Limits => {
                Some(format!("{word} MAILMAX={SESSION_MESSAGES_MAX} RCPTMAX={RECIPIENTS_MAX}"))
            }
            Extension::Auth => {
                let mechanisms = self.mechanisms();
                (!mechanisms.is_empty()).then(|| format!("{word} {}", mechanisms.join(" ")))
            }
            Extension::Pipelining if !self.offers_pipelining() => None,
            Extension::Prdr if !self.offers_prdr() => None,
            Extension::StartTls if !self.may_start_tls() => None,
            Extension::RequireTls if !self.offers_requiretls() => None,
            _ => Some(word.to_owned()),
        };
        let mut lines = Vec::with_capacity(Extension::WORDS.len());
        lines.extend(Extension::WORDS.into_iter().filter_map(line));
        lines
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
