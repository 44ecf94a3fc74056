//! The origin of a message, and our `Received` field.

use ppsw_base::{MessageId, Origin, UnixMs};
use ppsw_mail::message::Trace;

use super::{Dialogue, MailTransaction};
use crate::{Configuration, Connection};

impl MailTransaction {
    /// Returns our `Received` field.
    pub fn trace(
        &self,
        dialogue: &Dialogue,
        policy: &Configuration,
        origin: &Origin,
        host_name: &str,
        id: MessageId,
        received: UnixMs,
    ) -> String {
        // Name the recipient only if there is no other, not even a discarded one (without a group).
        let recipient = match self.recipients.as_slice() {
            [only] if self.groups.of_each().all(|group| group.is_some()) => Some(only.as_given()),
            _ => None,
        };
        let trace = Trace {
            origin,
            host_name,
            service_name: &dialogue.personality.name,
            mechanism: dialogue.connection.mechanism,
            hides_client: dialogue.connection.authenticated.is_some()
                && policy.options().received_hide_users,
            id,
            sender: &self.facts.sender,
            recipient,
            received,
        };
        trace.to_field()
    }

    /// Describes the client and its connection, as the envelope records them.
    pub fn origin(&self, dialogue: &Dialogue) -> Origin {
        let connection = &dialogue.connection;
        let [client, server] = dialogue.ends.clone();
        // Only the word of an authenticated client counts (RFC 4954 §5).
        let auth_sender = match &connection.authenticated {
            Some(_) => self.parameters.auth.clone().unwrap_or_default(),
            None => String::new(),
        };
        Origin {
            client,
            client_name: connection.client_name.clone().unwrap_or_default(),
            helo: connection.helo.clone().unwrap_or_default(),
            server,
            personality: dialogue.personality.acl.clone(),
            protocol: self.protocol(connection),
            authenticated: connection.authenticated.clone().unwrap_or_default(),
            auth_sender,
            tls: connection.tls.clone().unwrap_or_default(),
        }
    }

    /// Returns the protocol for the `Received` field (RFC 3848, RFC 6531 §4.3).
    fn protocol(&self, connection: &Connection) -> String {
        if connection.is_http {
            return "HTTP".into();
        }
        if !connection.is_esmtp {
            return "SMTP".into();
        }
        let base = if self.parameters.smtputf8 { "UTF8SMTP" } else { "ESMTP" };
        let tls = if connection.tls.is_some() { "S" } else { "" };
        let authenticated = if connection.authenticated.is_some() { "A" } else { "" };
        [base, tls, authenticated].concat()
    }
}
