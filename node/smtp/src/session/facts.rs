//! Describes a session to filters.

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
            certificate: connection.verified_certificate().map(|own| own.subject.clone()),
            sender: EnvelopeAddress::default(),
            recipients: Vec::new(),
        }
    }

    pub(super) fn facts_of_message(&self, mail: &MailTransaction, id: Option<MessageId>) -> Facts {
        Facts {
            id: id.map(|id| id.to_string()).unwrap_or_default(),
            sender: shown_sender(&mail.facts.sender, &mail.parameters),
            recipients: mail.recipients.iter().map(shown_recipient).collect(),
            ..self.facts()
        }
    }
}

pub(super) fn shown_sender(address: &str, parameters: &MailParameters) -> EnvelopeAddress {
    let flag = |is_given: bool, name: &str| is_given.then(|| name.to_owned());
    let body = |eight_bit| if eight_bit { "BODY=8BITMIME" } else { "BODY=7BIT" }.to_owned();
    let ret = |headers_only| if headers_only { "RET=HDRS" } else { "RET=FULL" }.to_owned();
    let words = [
        parameters.size.map(|size| format!("SIZE={size}")),
        parameters.eight_bit.map(body),
        flag(parameters.smtputf8, "SMTPUTF8"),
        flag(parameters.requires_tls, "REQUIRETLS"),
        flag(parameters.prdr, "PRDR"),
        parameters.auth.as_ref().map(|auth| format!("AUTH={auth}")),
        parameters.return_headers_only.map(ret),
        parameters.envelope_id.as_ref().map(|id| format!("ENVID={id}")),
    ];
    EnvelopeAddress {
        address: address.to_owned(),
        parameters: words.into_iter().flatten().collect(),
    }
}

pub(super) fn shown_recipient(recipient: &Recipient) -> EnvelopeAddress {
    let given = [("NOTIFY", &recipient.notify), ("ORCPT", &recipient.original)];
    let given = given.into_iter().filter(|(_, value)| !value.is_empty());
    let parameters = given.map(|(name, value)| format!("{name}={value}")).collect();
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
        assert_eq!(shown_recipient(&recipient).parameters, ["NOTIFY=NEVER", "ORCPT=rfc822;b@x"]);
        let known = MailParameters {
            size: Some(7),
            return_headers_only: Some(true),
            envelope_id: Some("e".into()),
            ..MailParameters::default()
        };
        assert_eq!(shown_sender("", &known).parameters, ["SIZE=7", "RET=HDRS", "ENVID=e"]);
    }
}
