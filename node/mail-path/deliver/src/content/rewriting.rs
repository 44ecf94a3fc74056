//! The copy of a message that a transport with `rewrite` or `header-checks` sends. The queued
//! message stays as it is, so other transports and bounces get the original.

use std::sync::Arc;

use ppsw_base::MessageId;
use ppsw_client::envelope::{Mail, Rcpt};
use ppsw_mail::message::{Authors, HeaderScan, header_and_body};
use ppsw_policy::{AddressPlace, Configuration, route::Changes};
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};
use ppsw_sys::{blocking, limits::LONG_HEADER_BYTES};

use super::{copy::MessageCopy, short_domains::ShortDomains};
use crate::{attempt::plan::Delivery, traits::Routing};

/// A header after the rules of a transport.
#[derive(Debug)]
pub(crate) struct RewrittenHeader {
    pub(crate) fields: Vec<u8>,
    /// The offset of the body in the stored message.
    pub(crate) body_start: usize,
    is_changed: bool,
    /// The new authors, if the rewriting has changed them.
    pub(crate) authors: Option<Authors>,
}

impl RewrittenHeader {
    pub(crate) fn into_copy(self) -> MessageCopy {
        if !self.is_changed {
            return MessageCopy::default();
        }
        MessageCopy::with_header(self.fields, self.body_start)
    }
}

/// Makes the changes of one transport.
pub(crate) struct Editor {
    configuration: Arc<Configuration>,
    changes: Arc<Changes>,
    short_domains: ShortDomains,
}

impl Editor {
    /// Returns `None` if the transport changes nothing.
    pub(crate) fn for_delivery(routing: &dyn Routing, delivery: &Delivery) -> Option<Self> {
        let changes = delivery.destination.client.changes.clone()?;
        Some(Self {
            configuration: routing.configuration()?,
            changes,
            short_domains: ShortDomains::default(),
        })
    }

    /// Like [`Self::for_delivery`], but the editor also completes in the header the abbreviated
    /// domains that routing has completed in the envelope.
    pub(crate) fn with_short_domains(
        routing: &dyn Routing,
        delivery: &Delivery,
        short_domains: &ShortDomains,
    ) -> Option<Self> {
        if short_domains.is_empty() {
            return Self::for_delivery(routing, delivery);
        }
        let changes = delivery.destination.client.changes.clone().unwrap_or_default();
        Some(Self {
            configuration: routing.configuration()?,
            changes,
            short_domains: short_domains.clone(),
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
    ) -> Result<RewrittenHeader, LogError> {
        let (old_fields, body_start) =
            read_stored_header(BodyReader::new(Arc::clone(replica), message)).await?;
        let is_long = old_fields.len() > LONG_HEADER_BYTES;
        let id = message.id;
        Ok(blocking::run_if(is_long, move || self.edit_header(id, &old_fields, body_start)).await)
    }

    fn edit_header(&self, id: MessageId, old_fields: &[u8], body_start: usize) -> RewrittenHeader {
        let widened = self.short_domains.apply(old_fields);
        let rewritten = self
            .configuration
            .outgoing_header(&self.changes, widened.as_deref().unwrap_or(old_fields));
        for line in &rewritten.log {
            tracing::info!(%id, "{line}");
        }
        let is_changed = rewritten.fields != old_fields;
        let mut authors = None;
        if is_changed {
            authors = Some(Authors::of(&rewritten.fields))
                .filter(|authors| *authors != Authors::of(old_fields));
        }
        RewrittenHeader { fields: rewritten.fields, body_start, is_changed, authors }
    }
}

/// Returns the fields exactly as they are stored, and the offset of the body. Their size was
/// limited when the message arrived.
pub(super) async fn read_stored_header(
    mut content: BodyReader,
) -> Result<(Vec<u8>, usize), LogError> {
    let mut first_bytes = Vec::new();
    let mut scan = HeaderScan::default();
    while let Some(bytes) = content.next().await? {
        first_bytes.extend_from_slice(&bytes);
        if scan.end(&first_bytes).is_some() {
            break;
        }
    }
    let (fields, body) = header_and_body(&first_bytes);
    Ok((fields.to_vec(), first_bytes.len() - body.len()))
}
