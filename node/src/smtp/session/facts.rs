//! Describes a session to filters, and reads the ESMTP parameters that they send back.

use ppsw_filter::Facts;
use ppsw_mail::smtp::command::{self, Command, MailParameters};
use ppsw_policy::EnvelopeAddress;
use ppsw_spool::queue::{MessageId, Recipient};

use super::{Session, envelope::Mail};

impl Session {
    /// Returns the facts outside a transaction.
    pub(super) fn facts(&self) -> Facts {
        let connection = &self.connection;
        let user = connection.authenticated.clone();
        Facts {
            host_name: self.front.host_name.clone(),
            service_name: self.personality.name.clone(),
            id: String::new(),
            client: connection.client,
            client_name: connection.client_name.clone(),
            helo: connection.helo.clone().unwrap_or_default(),
            server: connection.server,
            user: user.map(|user| (user, self.mechanism.unwrap_or("EXTERNAL"))),
            tls: connection.tls.clone(),
            certificate: connection.verified_certificate().map(|own| own.subject.clone()),
            sender: EnvelopeAddress::default(),
            recipients: Vec::new(),
        }
    }

    pub(super) fn facts_of_message(&self, mail: &Mail, id: Option<MessageId>) -> Facts {
        Facts {
            id: id.map(|id| id.to_string()).unwrap_or_default(),
            sender: shown_sender(&mail.transaction.sender, &mail.parameters),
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

/// Applies `RET` and `ENVID`. The other parameters describe the client's transfer, which is over.
pub(super) fn change_sender_parameters(known: &mut MailParameters, words: &[String]) {
    for word in words {
        match command::parse(format!("MAIL FROM:<> {word}").as_bytes(), false) {
            Ok(Command::Mail { parameters, .. }) if parameters.envelope_id.is_some() => {
                known.envelope_id = parameters.envelope_id;
            }
            Ok(Command::Mail { parameters, .. }) if parameters.return_headers_only.is_some() => {
                known.return_headers_only = parameters.return_headers_only;
            }
            _ => tracing::warn!("a filter's {word:?} is ignored: expected RET or ENVID"),
        }
    }
}

/// Returns a recipient that a filter adds, with its `NOTIFY` and `ORCPT`.
pub(super) fn new_recipient(address: String, words: &[String]) -> Recipient {
    let mut recipient = Recipient { address, ..Recipient::default() };
    for word in words {
        match command::parse(format!("RCPT TO:<postmaster> {word}").as_bytes(), false) {
            Ok(Command::Rcpt { parameters, .. }) => {
                recipient.notify = parameters.notify.unwrap_or(recipient.notify);
                recipient.original = parameters.original.unwrap_or(recipient.original);
            }
            _ => tracing::warn!("a filter's {word:?} is ignored: expected NOTIFY or ORCPT"),
        }
    }
    recipient
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_of_filters_are_used_if_they_are_valid() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let added = new_recipient("a@x".to_owned(), &words("notify=NEVER X=1 ORCPT=rfc822;b@x"));
        assert_eq!(shown_recipient(&added).parameters, words("NOTIFY=NEVER ORCPT=rfc822;b@x"));
        let mut known = MailParameters { size: Some(7), ..MailParameters::default() };
        change_sender_parameters(&mut known, &words("SIZE=1 ENVID=e RET=HDRS RET=NONE"));
        assert_eq!(shown_sender("", &known).parameters, words("SIZE=7 RET=HDRS ENVID=e"));
    }
}
