//! Collects the [`Facts`] that external filters are told about a session and its envelope.

use ppsw_base::{MessageId, Recipient};
use ppsw_filter::Facts;
use ppsw_mail::smtp::command::MailParameters;
use ppsw_policy::{EnvelopeAddress, transaction::MailTransaction};

use super::Session;

impl Session {
    /// Returns the facts outside a transaction.
    pub(super) fn facts(&self) -> Facts {
        let connection = &self.dialogue.connection;
        let user = connection.authenticated.clone();
        Facts {
            host_name: self.front.host_name.clone(),
            service_name: self.dialogue.personality.name.clone(),
            id: String::new(),
            client: connection.client,
            client_name: connection.client_name.clone(),
            helo: connection.helo.clone().unwrap_or_default(),
            server: connection.server,
            user: user.map(|user| (user, self.dialogue.connection.mechanism.unwrap_or("EXTERNAL"))),
            tls: connection.tls.clone(),
            certificate: connection
                .verified_certificate()
                .map(|certificate| certificate.subject.clone()),
            sender: EnvelopeAddress::default(),
            recipients: Vec::new(),
        }
    }

    /// Returns the facts within a transaction. The message has an `id` from DATA on.
    pub(super) fn facts_of_message(&self, mail: &MailTransaction, id: Option<MessageId>) -> Facts {
        Facts {
            id: id.map(|id| id.to_string()).unwrap_or_default(),
            sender: sender_for_filters(&mail.facts.sender, &mail.parameters),
            recipients: mail.recipients.iter().map(recipient_for_filters).collect(),
            ..self.facts()
        }
    }
}

/// Returns the sender with its ESMTP parameters, written as in a MAIL command.
pub(super) fn sender_for_filters(address: &str, parameters: &MailParameters) -> EnvelopeAddress {
    let mut words = Vec::new();
    if let Some(size) = parameters.size {
        words.push(format!("SIZE={size}"));
    }
    if let Some(eight_bit) = parameters.eight_bit {
        let word = if eight_bit { "BODY=8BITMIME" } else { "BODY=7BIT" };
        words.push(word.to_owned());
    }
    if parameters.smtputf8 {
        words.push("SMTPUTF8".to_owned());
    }
    if parameters.requires_tls {
        words.push("REQUIRETLS".to_owned());
    }
    if parameters.prdr {
        words.push("PRDR".to_owned());
    }
    if let Some(auth) = &parameters.auth {
        words.push(format!("AUTH={auth}"));
    }
    if let Some(headers_only) = parameters.return_headers_only {
        let word = if headers_only { "RET=HDRS" } else { "RET=FULL" };
        words.push(word.to_owned());
    }
    if let Some(id) = &parameters.envelope_id {
        words.push(format!("ENVID={id}"));
    }
    EnvelopeAddress { address: address.to_owned(), parameters: words }
}

/// Returns the recipient with its ESMTP parameters, written as in a RCPT command.
pub(super) fn recipient_for_filters(recipient: &Recipient) -> EnvelopeAddress {
    let mut parameters = Vec::new();
    if !recipient.notify.is_empty() {
        parameters.push(format!("NOTIFY={}", recipient.notify));
    }
    if !recipient.original.is_empty() {
        parameters.push(format!("ORCPT={}", recipient.original));
    }
    EnvelopeAddress { address: recipient.address.clone(), parameters }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_shown_as_a_client_would_give_them() {
        let recipient = Recipient {
            address: "a@x".into(),
            notify: "NEVER".into(),
            original: "rfc822;b@x".into(),
            ..Recipient::default()
        };
        assert_eq!(
            recipient_for_filters(&recipient).parameters,
            ["NOTIFY=NEVER", "ORCPT=rfc822;b@x"]
        );
        let known = MailParameters {
            size: Some(7),
            return_headers_only: Some(true),
            envelope_id: Some("e".into()),
            ..MailParameters::default()
        };
        assert_eq!(sender_for_filters("", &known).parameters, ["SIZE=7", "RET=HDRS", "ENVID=e"]);
    }
}
