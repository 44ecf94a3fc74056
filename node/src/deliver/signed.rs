//! The signatures of a message (DKIM). They come before its other fields, so it is read once before
//! it is sent.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_policy::route::Protocol;
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};
use tokio::sync::OnceCell;

use super::{
    context::DeliveryContext,
    plan::{Address, Delivery},
    traits::Routing,
};
use crate::{
    client::traits::BodySource,
    dkim::{Form, Signer, sign},
};

/// The signatures for each [`Form`] of a message. All deliveries of an attempt share them.
#[derive(Debug, Default)]
pub(super) struct Signatures([OnceCell<Bytes>; 4]);

impl Signatures {
    /// Returns the signature fields for a delivery. Empty if the message is not signed.
    pub(super) async fn of(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        routing: &dyn Routing,
        delivery: &Delivery,
    ) -> Result<Bytes, LogError> {
        if message.envelope.origin.protocol == ppsw_lists::PROTOCOL {
            return for_member(context, replica, message, delivery).await;
        }
        let (personality, options) = (&message.envelope.origin.personality, routing.options());
        let wanted = |domain: &str| routing.signs_for(domain);
        // Reports of this cluster came from no client.
        let is_own = message.envelope.origin.client.is_empty();
        let signer = if is_own || options.dkim_personalities.contains(personality) {
            Signer::Author(&wanted)
        } else {
            let leaves = delivery.destination.protocol == Protocol::Smtp;
            let is_forwarded = |address: &Address| {
                let expanded = |number: &u32| message.expansion_of(*number).is_some();
                !address.parents.is_empty() || address.recipients.iter().any(expanded)
            };
            match &options.srs_domain {
                Some(own) if leaves && delivery.addresses.iter().any(is_forwarded) => {
                    Signer::Forwarder(own)
                }
                _ => return Ok(Bytes::new()),
            }
        };
        let ring = context.parts.keys.current().await;
        if ring.is_empty() {
            return Ok(Bytes::new());
        }
        let to = &delivery.destination;
        let form = Form {
            strip_nul: to.strip_nul && message.envelope.nul_count > 0,
            fold_long_lines: to.client.fold_long_lines && to.program.is_none(),
        };
        let cell = &self.0[usize::from(form.strip_nul) * 2 + usize::from(form.fold_long_lines)];
        let make = async || {
            let mut body = BodyReader::new(Arc::clone(replica), message);
            sign(&ring, signer, &mut body, form, context.parts.clock.now()).await
        };
        cell.get_or_try_init(make).await.cloned()
    }
}

/// Returns the fields before a message of a list: how this member leaves, and a signature of the list's domain for both.
async fn for_member(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    delivery: &Delivery,
) -> Result<Bytes, LogError> {
    let Some(first) = delivery.addresses.first() else { return Ok(Bytes::new()) };
    let number = first.recipients.first().and_then(|number| usize::try_from(*number).ok());
    let member = number.and_then(|number| message.recipients.get(number));
    let member = member.filter(|_| first.marked_sender.is_some());
    let member = member.map(|member| member.recipient.address.as_str());
    let fields = Bytes::from(context.parts.lists.member_fields(&first.return_path, member));
    let ring = context.parts.keys.current().await;
    let domain = first.return_path.rsplit_once('@').map_or("", |(_, domain)| domain);
    if ring.is_empty() {
        return Ok(fields);
    }
    let to = &delivery.destination;
    let form = Form {
        strip_nul: to.strip_nul && message.envelope.nul_count > 0,
        fold_long_lines: to.client.fold_long_lines,
    };
    let mut body = Signed::new(&fields, replica, message);
    let now = context.parts.clock.now();
    let signature = sign(&ring, Signer::Domain(domain), &mut body, form, now).await?;
    Ok([signature, fields].concat().into())
}

/// A message after its signature fields.
pub(super) struct Signed {
    pub(super) fields: Option<Bytes>,
    pub(super) body: BodyReader,
}

impl Signed {
    pub(super) fn new(fields: &Bytes, replica: &Arc<Replica>, message: &QueuedMessage) -> Self {
        let body = BodyReader::new(Arc::clone(replica), message);
        Self { fields: Some(fields.clone()).filter(|fields| !fields.is_empty()), body }
    }
}

#[async_trait]
impl BodySource for Signed {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        match self.fields.take() {
            Some(fields) => Ok(Some(fields)),
            None => self.body.next().await,
        }
    }
}
