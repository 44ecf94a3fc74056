//! The copy of a message that a transport with `rewrite` or `header-checks` sends. The queued
//! message stays as it is, so other transports and bounces get the original.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::MessageId;
use ppsw_mail::message::{Authors, HeaderScan};
use ppsw_policy::{AddressPlace, Configuration, route::Changes};
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};

use super::short_domains::ShortDomains;
use crate::{
    client::envelope::{Mail, Rcpt},
    deliver::{attempt::plan::Delivery, traits::Routing},
    sys::{blocking, limits::LONG_HEADER_BYTES},
};

/// The beginning of a message as it is sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutgoingHeader {
    pub(crate) fields: Bytes,
    /// The number of stored bytes that the fields replace.
    pub(crate) replaced_bytes: usize,
}

impl OutgoingHeader {
    /// Puts other fields before these.
    pub(crate) fn with_fields_before(self, first: Bytes) -> Self {
        let fields =
            if self.fields.is_empty() { first } else { [first, self.fields].concat().into() };
        Self { fields, replaced_bytes: self.replaced_bytes }
    }
}

/// A header that a transport has changed.
#[derive(Debug, Default)]
pub(crate) struct NewHeader {
    pub(crate) head: OutgoingHeader,
    /// Set if the authors are others than before.
    pub(crate) authors: Option<Authors>,
}

/// Makes the changes of one transport.
pub(crate) struct Editor {
    configuration: Arc<Configuration>,
    changes: Arc<Changes>,
    short_domains: ShortDomains,
}

impl Editor {
    /// Returns `None` if the transport changes nothing.
    pub(crate) fn of(routing: &dyn Routing, delivery: &Delivery) -> Option<Self> {
        let changes = delivery.destination.client.changes.clone()?;
        Some(Self {
            configuration: routing.configuration()?,
            changes,
            short_domains: ShortDomains::default(),
        })
    }

    /// Like [`Self::of`], but the editor also completes short domains.
    pub(crate) fn with_short_domains(
        routing: &dyn Routing,
        delivery: &Delivery,
        widened: &ShortDomains,
    ) -> Option<Self> {
        if widened.is_empty() {
            return Self::of(routing, delivery);
        }
        let changes = delivery.destination.client.changes.clone().unwrap_or_default();
        Some(Self {
            configuration: routing.configuration()?,
            changes,
            short_domains: widened.clone(),
        })
    }

    pub(crate) fn rewrite_envelope(&self, mail: &mut Mail, recipients: &mut [Rcpt]) {
        mail.original_sender = self.rewrite_address(&mut mail.sender, AddressPlace::EnvelopeSender);
        for recipient in recipients {
            self.rewrite_address(&mut recipient.address, AddressPlace::EnvelopeRecipient);
        }
    }

    /// Rewrites an address in place. Returns the old one if a rule has applied.
    fn rewrite_address(&self, address: &mut String, place: AddressPlace) -> Option<String> {
        let new = self.configuration.outgoing_address(&self.changes, address, place)?;
        Some(std::mem::replace(address, new))
    }

    pub(crate) async fn rewrite_header(
        self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
    ) -> Result<NewHeader, LogError> {
        let old = stored_header(BodyReader::new(Arc::clone(replica), message)).await?;
        let is_long = old.len() > LONG_HEADER_BYTES;
        let id = message.id;
        Ok(blocking::run_if(is_long, move || self.edit_header(id, &old)).await)
    }

    fn edit_header(&self, id: MessageId, old: &[u8]) -> NewHeader {
        let widened = self.short_domains.apply(old);
        let new =
            self.configuration.outgoing_header(&self.changes, widened.as_deref().unwrap_or(old));
        for line in &new.log {
            tracing::info!(%id, "{line}");
        }
        if new.fields == old {
            return NewHeader::default();
        }
        let authors = Authors::of(&new.fields);
        let authors = if authors == Authors::of(old) { None } else { Some(authors) };
        NewHeader {
            head: OutgoingHeader { fields: new.fields.into(), replaced_bytes: old.len() },
            authors,
        }
    }
}

/// Reads the fields exactly as they are stored. Their size was limited when the message arrived.
async fn stored_header(mut content: BodyReader) -> Result<Vec<u8>, LogError> {
    let mut header = Vec::new();
    let mut scan = HeaderScan::default();
    while let Some(bytes) = content.next().await? {
        header.extend_from_slice(&bytes);
        if let Some(end) = scan.end(&header) {
            header.truncate(end.fields);
            break;
        }
    }
    Ok(header)
}
