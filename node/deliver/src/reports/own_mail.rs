//! Messages that this system itself writes, to managers and to other postmasters.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{Clock, Envelope, MessageId, UnixMs};
use ppsw_mail::AddrSpec;
use ppsw_observe::maillog::{ArrivalEvent, MailLog};
use ppsw_policy::{AddressPlace, Configuration};
use ppsw_spool::queue::Spool;
use ppsw_sys::limits;
use tokio::sync::watch;

/// Queues the system's own messages in the spool of the cluster.
#[derive(Clone)]
pub struct OwnMail {
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub spool: Spool,
    pub log: MailLog,
    pub clock: Arc<dyn Clock>,
}

impl OwnMail {
    /// Sends the message that `compose` makes for an id and the current time. Returns when it is in
    /// the spool.
    ///
    /// # Errors
    /// The reason why it was not accepted.
    pub async fn send(
        &self,
        compose: impl FnOnce(MessageId, UnixMs) -> (Envelope, Bytes) + Send,
    ) -> Result<MessageId, String> {
        let begun = self.clock.instant();
        let mut incoming =
            self.spool.begin(limits::BEGIN_TIMEOUT).await.map_err(|error| error.to_string())?;
        let (mut envelope, bytes) = compose(incoming.id(), self.clock.now());
        rewrite_recipients(&self.configuration.borrow(), &mut envelope);
        incoming.write(&bytes).await.map_err(|error| error.to_string())?;
        let accepted = incoming.accept(envelope.clone(), limits::COMMIT_DEADLINE).await;
        let id = accepted.map_err(|error| error.to_string())?;
        self.log.arrival(&ArrivalEvent {
            id,
            envelope: &envelope,
            size: bytes.len() as u64,
            mechanism: None,
            about: None,
            certificate: None,
            elapsed: self.clock.instant().saturating_duration_since(begun),
            commit: Duration::ZERO,
            discarded: false,
        });
        Ok(id)
    }
}

/// Applies the rewriting rules to the recipients of a message that we have written.
///
/// Routers expect rewritten addresses. If a site turns `anna@` into `Anna.Smith@` in senders, and
/// back in recipients, they know no `Anna.Smith@`, and so her bounces would be lost.
pub fn rewrite_recipients(configuration: &Configuration, envelope: &mut Envelope) {
    for recipient in &mut envelope.recipients {
        if let Some(address) = new_address(configuration, &recipient.address) {
            envelope.smtputf8 |= !address.is_ascii();
            recipient.address = address;
        }
    }
}

fn new_address(configuration: &Configuration, address: &str) -> Option<String> {
    // The address may come from a stranger, who must not use source routes.
    if AddrSpec::new(address).local().contains(['%', '!']) {
        return None;
    }
    // We mostly write to a sender, whom the rules for senders have rewritten on arrival. Applying
    // those again could turn the address into somebody else's.
    if configuration.rewrite(address, AddressPlace::EnvelopeSender).is_some() {
        return None;
    }
    let rewriting = configuration.rewrite(address, AddressPlace::EnvelopeRecipient)?;
    Some(rewriting.new)
}

#[cfg(test)]
mod tests {
    use ppsw_base::Recipient;

    use super::*;

    const POLICY: &str = r#"
        qualify_domain "example.edu"
        personality "mx" name="mx.example.edu"
        acl "mx" { rcpt { deny } }
        rewrite {
            address "anna.smith@example.edu" to="anna@example.edu" flags="T"
            address "js@example.edu" to="john@example.edu"
            address "jane@example.edu" to="js@example.edu"
            address "john@example.edu" to="john.smith@example.edu" flags="F"
            address "ben@example.edu" to="ben@store.example.edu"
            address "*@store.example.edu" to="{1}@example.edu" flags="F"
            address "*%*@example.edu" to="{1}@{2}" flags="T"
        }
        routers { dnslookup "internet" transport="smtp" }
        transports { smtp "smtp" }
    "#;

    fn rewritten(address: &str) -> String {
        let files = [(ppsw_policy::POLICY.to_owned(), Vec::from(POLICY))];
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let recipient = Recipient { address: address.to_owned(), ..Recipient::default() };
        let mut envelope = Envelope { recipients: vec![recipient], ..Envelope::default() };
        rewrite_recipients(&configuration, &mut envelope);
        envelope.recipients.remove(0).address
    }

    #[test]
    fn rules_for_recipients_apply() {
        assert_eq!(rewritten("anna.smith@example.edu"), "anna@example.edu");
    }

    #[test]
    fn rewritten_sender_is_not_rewritten_again() {
        assert_eq!(rewritten("js@example.edu"), "js@example.edu");
    }

    #[test]
    fn masqueraded_sender_is_rewritten() {
        assert_eq!(rewritten("ben@example.edu"), "ben@store.example.edu");
    }

    #[test]
    fn source_route_is_not_followed() {
        assert_eq!(rewritten("bob%example.net@example.edu"), "bob%example.net@example.edu");
    }
}
