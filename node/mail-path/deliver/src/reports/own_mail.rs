//! Messages that this system itself writes, to managers and to other postmasters.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{Clock, Envelope, MessageId, UnixMs};
use ppsw_mail::AddrSpec;
use ppsw_observe::maillog::{ArrivalEvent, MailLog};
use ppsw_policy::{AddressForm, Configuration};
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
    /// Sends the message that `compose` makes for an id and the current time. `form` describes
    /// its recipients. Returns when the message is in the spool.
    ///
    /// # Errors
    /// The reason why it was not accepted.
    pub async fn send(
        &self,
        form: AddressForm,
        compose: impl FnOnce(MessageId, UnixMs) -> (Envelope, Bytes) + Send,
    ) -> Result<MessageId, String> {
        let begun = self.clock.instant();
        let mut incoming =
            self.spool.begin(limits::BEGIN_TIMEOUT).await.map_err(|error| error.to_string())?;
        let (mut envelope, bytes) = compose(incoming.id(), self.clock.now());
        rewrite_recipients(&self.configuration.borrow(), &mut envelope, form);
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
pub fn rewrite_recipients(
    configuration: &Configuration,
    envelope: &mut Envelope,
    form: AddressForm,
) {
    for recipient in &mut envelope.recipients {
        if let Some(address) = configuration.rewrite_own_recipient(&recipient.address, form) {
            envelope.smtputf8 |= !address.is_ascii();
            recipient.address = address;
        }
    }
}

/// Returns the form of an address that was taken from the queued message with this envelope.
#[must_use]
pub fn form_in(envelope: &Envelope, address: &str) -> AddressForm {
    let needs_all_rules = envelope.provenance.as_ref().is_some_and(|it| it.bounce_needs_all_rules);
    if needs_all_rules && AddrSpec::new(address).is_same(&envelope.sender) {
        AddressForm::Original
    } else {
        AddressForm::Rewritten
    }
}
