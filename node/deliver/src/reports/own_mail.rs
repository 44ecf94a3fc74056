//! Messages that this system itself writes, to managers and to other postmasters.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{Clock, Envelope, MessageId, UnixMs};
use ppsw_observe::maillog::{ArrivalEvent, MailLog};
use ppsw_spool::queue::Spool;
use ppsw_sys::limits;

/// Queues the system's own messages in the spool of the cluster.
#[derive(Clone)]
pub struct OwnMail {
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
        let (envelope, bytes) = compose(incoming.id(), self.clock.now());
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
