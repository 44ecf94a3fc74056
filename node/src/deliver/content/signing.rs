//! The signatures of a message (DKIM) or its seal (ARC). They come before its other fields, so it is
//! read once before it is sent. Everything here is decided by the provenance in the envelope.

use std::{borrow::Cow, sync::Arc};

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use ppsw_base::{Provenance, SenderKind};
use ppsw_mail::{
    AddrSpec, canonical,
    message::{Authors, FromForm},
};
use ppsw_policy::route::Protocol;
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};
use tokio::sync::OnceCell;

use super::{
    journal,
    rewriting::{Editor, NewHeader, OutgoingHeader},
    short_domains::ShortDomains,
};
use crate::{
    auth::{
        provenance::{first_author, kind_of, signing_domain},
        sign::{Form, SharedHash, Signer, read_header, sign},
    },
    client::traits::BodySource,
    deliver::{
        attempt::plan::{Address, Delivery},
        context::DeliveryContext,
        traits::Routing,
    },
};

/// The signatures for each [`Form`] of a message. All deliveries of an attempt share them.
#[derive(Debug, Default)]
pub(crate) struct Signatures {
    by_author: [OnceCell<Bytes>; Form::COUNT],
    /// The seals of `srs_domain`. Those that a transport asks for are made for each delivery.
    by_forwarder: [OnceCell<Bytes>; Form::COUNT],
    /// For the signatures that differ between deliveries, such as those for the members of a list.
    body_hash: SharedHash,
    short_domains: ShortDomains,
}

impl Signatures {
    pub(crate) fn new(short_domains: ShortDomains) -> Self {
        Self { short_domains, ..Self::default() }
    }

    /// Returns the signatures for a delivery, followed by the header if its transport changes that.
    pub(crate) async fn header_for(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        routing: &dyn Routing,
        delivery: &Delivery,
    ) -> Result<OutgoingHeader, LogError> {
        // A filter may change the message, so it is signed when it has come back.
        if delivery.destination.client.is_content_filter {
            return Ok(OutgoingHeader::default());
        }
        let header = match Editor::with_short_domains(routing, delivery, &self.short_domains) {
            // Boxed, so that other mail does not pay for the size of this future.
            Some(editor) => Box::pin(editor.rewrite_header(replica, message)).await?,
            None => NewHeader::default(),
        };
        let fields =
            self.signature_fields(context, replica, message, routing, delivery, &header).await?;
        let head = header.head.with_fields_before(fields);
        if delivery.destination.client.names_envelope {
            return Ok(head.with_fields_before(journal::envelope_fields(&message.envelope)));
        }
        Ok(head)
    }

    /// Returns the signature fields for a delivery. Empty if the message is not signed.
    async fn signature_fields(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        routing: &dyn Routing,
        delivery: &Delivery,
        header: &NewHeader,
    ) -> Result<Bytes, LogError> {
        let to = &delivery.destination;
        let form = Form {
            strip_nul: to.strip_nul && message.envelope.nul_count > 0,
            fold_long_lines: to.client.fold_long_lines && to.program.is_none(),
        };
        let more = &routing.options().dkim_sign_headers;
        if kind_of(&message.envelope) == SenderKind::ListPost {
            let copy = (&header.head, form, &self.body_hash);
            return Box::pin(fields_for_list_member(
                context, replica, message, delivery, more, copy,
            ))
            .await;
        }
        let ring = context.deps.dkim_keys.current().await;
        if ring.is_empty() {
            return Ok(Bytes::new());
        }
        let mut provenance = provenance(replica, message, routing).await?;
        if let Some(authors) = &header.authors {
            // The policy has chosen the new author, who is signed for if the old one would be.
            let provenance = provenance.to_mut();
            provenance.author = first_author(authors);
            provenance.signs &= authors.form() == FromForm::Valid;
        }
        // A signature of a changed header is valid only for this delivery.
        let is_changed = header.head.replaced_bytes > 0;
        let unshared = OnceCell::new();
        let make = async |signer: Signer<'_>| {
            let mut body = SignedMessage::new(&header.head, replica, message);
            let now = context.deps.clock.now();
            Box::pin(sign(&ring, signer, &mut body, form, &self.body_hash, now)).await
        };
        let slot = form.index();
        let author_domain = signing_domain(&provenance).map(canonical);
        if let Some(domain) = author_domain.as_deref()
            && routing.dkim_signs_for(domain)
            && !ring.of(domain).is_empty()
        {
            let cell = if is_changed { &unshared } else { &self.by_author[slot] };
            let signature = cell.get_or_try_init(|| make(Signer::Dkim(domain, more)));
            return signature.await.cloned();
        }
        let found = provenance.authentication.as_ref().filter(|found| !found.results.is_empty());
        match (found, &to.client.arc_seal, &routing.options().srs_domain) {
            (Some(found), Some(domain), _) => make(Signer::Arc(domain, found)).await,
            (Some(found), None, Some(domain)) if is_forwarded(message, delivery) => {
                let cell = if is_changed { &unshared } else { &self.by_forwarder[slot] };
                let seal = cell.get_or_try_init(|| make(Signer::Arc(domain, found)));
                seal.await.cloned()
            }
            _ => Ok(Bytes::new()),
        }
    }
}

/// Returns the provenance in the envelope, or infers it for a message of an older version.
async fn provenance<'a>(
    replica: &Arc<Replica>,
    message: &'a QueuedMessage,
    routing: &dyn Routing,
) -> Result<Cow<'a, Provenance>, LogError> {
    if let Some(known) = &message.envelope.provenance {
        return Ok(Cow::Borrowed(known));
    }
    let header = read_header(&mut BodyReader::new(Arc::clone(replica), message)).await?;
    Ok(Cow::Owned(routing.infer_provenance(&message.envelope, Authors::of(&header)).await))
}

/// Whether a redirection has led to another mail server.
fn is_forwarded(message: &QueuedMessage, delivery: &Delivery) -> bool {
    delivery.destination.protocol == Protocol::Smtp
        && delivery.addresses.iter().any(|address| is_redirected(message, address))
}

fn is_redirected(message: &QueuedMessage, address: &Address) -> bool {
    !address.parents.is_empty()
        || address.recipients.iter().any(|number| message.expansion_of(*number).is_some())
}

/// Returns the fields before a post: how this member leaves, and the signature of the list's domain.
async fn fields_for_list_member(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    delivery: &Delivery,
    more: &[String],
    (head, form, hash): (&OutgoingHeader, Form, &SharedHash),
) -> Result<Bytes, LogError> {
    let Some(first) = delivery.addresses.first() else { return Ok(Bytes::new()) };
    let mut member = None;
    if first.tagged_sender.is_some()
        && let Some(number) = first.recipients.first()
        && let Some(attempt) = message.recipients.get(*number as usize)
    {
        member = Some(attempt.recipient.address.as_str());
    }
    let fields = Bytes::from(context.deps.list_processor.member_fields(&first.return_path, member));
    // The list has addressed the post to itself. The return path may still be the poster's.
    let list = message.envelope.recipients.first().map_or("", |list| list.address.as_str());
    let domain = AddrSpec::new(list).canonical_domain();
    let ring = context.deps.dkim_keys.current().await;
    let now = context.deps.clock.now();
    let mut body =
        SignedMessage::new(&head.clone().with_fields_before(fields.clone()), replica, message);
    let signature = sign(&ring, Signer::Dkim(&domain, more), &mut body, form, hash, now).await?;
    Ok(if signature.is_empty() { fields } else { [signature, fields].concat().into() })
}

/// A message as it is sent, beginning with its signature fields.
pub(crate) struct SignedMessage {
    /// The fields that are still to be returned, and the bytes that are still to be skipped.
    head: OutgoingHeader,
    body: BodyReader,
}

impl SignedMessage {
    pub(crate) fn new(
        head: &OutgoingHeader,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
    ) -> Self {
        Self { head: head.clone(), body: BodyReader::new(Arc::clone(replica), message) }
    }
}

#[async_trait]
impl BodySource for SignedMessage {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        if !self.head.fields.is_empty() {
            return Ok(Some(std::mem::take(&mut self.head.fields)));
        }
        while let Some(mut bytes) = self.body.next().await? {
            let skipped = self.head.replaced_bytes.min(bytes.len());
            self.head.replaced_bytes -= skipped;
            bytes.advance(skipped);
            if !bytes.is_empty() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}
