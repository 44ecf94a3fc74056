//! The signatures of a message (DKIM) or its seal (ARC). They come before its other fields, so it
//! is read once before it is sent. Everything here is decided by the provenance in the envelope,
//! which records who sent the message and how it was authenticated.
//!
//! A message gets a DKIM signature if we sign for its author's domain. Otherwise it can get an ARC
//! seal, if the transport asks for one or the message is forwarded. Posts to a mailing list are
//! signed for the list. Unchanged copies share their signature, so it is computed only once.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use ppsw_base::{Provenance, SenderKind};
use ppsw_mail::{
    AddrSpec, canonical,
    message::{Authors, FromForm},
};
use ppsw_policy::route::LongLines;
use ppsw_sign_and_verify::{
    provenance::{first_author, kind_of, signing_domain},
    sign::{Form, SharedHash, Signer, read_header, sign},
};
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};
use tokio::sync::OnceCell;

use super::{
    additions::Outgoing,
    copy::{MessageCopy, Urgency},
    journal,
    rewriting::Editor,
    short_domains::ShortDomains,
};
use crate::{applications::feedback_fields, attempt::plan::Address, traits::Routing};

/// Caches the signatures that the deliveries of a round share. There is one for each [`Form`], that
/// is, for each combination of stripping NUL bytes and folding long lines.
#[derive(Debug, Default)]
pub(crate) struct Signatures {
    /// The DKIM signatures of the author's domain.
    by_author: [OnceCell<Bytes>; Form::COUNT],
    /// The seals of `srs_domain`. Those that a transport asks for are made for each delivery.
    by_forwarder: [OnceCell<Bytes>; Form::COUNT],
    /// The hash of the unchanged body. Even signatures that differ between deliveries, such as
    /// those for the members of a list, can reuse it.
    body_hash: SharedHash,
    short_domains: ShortDomains,
}

struct ChosenSigner<'a> {
    signer: Signer<'a>,
    /// The place for the signature, if other deliveries can use it too.
    cache: Option<&'a OnceCell<Bytes>>,
}

impl Signatures {
    pub(crate) fn new(short_domains: ShortDomains) -> Self {
        Self { short_domains, ..Self::default() }
    }

    /// Returns the copy for a delivery, with its changes and its signatures.
    pub(crate) async fn copy_for(&self, outgoing: Outgoing<'_>) -> Result<MessageCopy, LogError> {
        let Outgoing { replica, message, routing, delivery, .. } = outgoing;
        let is_submitted =
            message.envelope.provenance.as_ref().is_some_and(|it| it.needs_short_lines);
        let mut copy = MessageCopy::default();
        // A filter may change the message, so it is signed when it has come back.
        if delivery.destination.client.is_content_filter {
            // The filter may sign it too, after which its lines could no longer be shortened.
            if is_submitted {
                Box::pin(copy.shorten_lines(replica, message, Urgency::Submitted)).await?;
            }
            return Ok(copy);
        }
        let mut provenance = None;
        if let Some(editor) = Editor::with_short_domains(routing, delivery, &self.short_domains) {
            // Boxed, so that other mail does not pay for the size of this future.
            let (changed, changed_provenance) = Box::pin(changed_copy(outgoing, editor)).await?;
            copy = changed;
            provenance = Some(changed_provenance);
        }
        let urgency = match delivery.destination.client.long_lines {
            _ if delivery.destination.program.is_some() => None,
            LongLines::Fold => Some(Urgency::Always),
            _ if is_submitted => Some(Urgency::Submitted),
            LongLines::FoldUnsigned => Some(Urgency::UnlessSigned),
            LongLines::Send => None,
        };
        if let Some(urgency) = urgency {
            Box::pin(copy.shorten_lines(replica, message, urgency)).await?;
        }
        if let Some(fields) = feedback_fields(routing, message, delivery) {
            copy = copy.with_fields_before(fields);
        }
        let fields = self.signature_fields(outgoing, &copy, provenance.as_ref()).await?;
        let copy = copy.with_fields_before(fields);
        if delivery.destination.client.names_envelope {
            return Ok(copy.with_fields_before(journal::envelope_fields(&message.envelope)));
        }
        Ok(copy)
    }

    /// Returns the signature fields for a copy. Empty if the message is not signed.
    async fn signature_fields(
        &self,
        outgoing: Outgoing<'_>,
        copy: &MessageCopy,
        provenance_of_copy: Option<&Provenance>,
    ) -> Result<Bytes, LogError> {
        let Outgoing { context, replica, message, routing, delivery, .. } = outgoing;
        let changed_body_hash =
            if copy.changes_body() { Some(Box::<SharedHash>::default()) } else { None };
        let hash = changed_body_hash.as_deref().unwrap_or(&self.body_hash);
        let destination = &delivery.destination;
        let form = Form {
            strip_nul: destination.strip_nul && message.envelope.nul_count > 0,
            fold_long_lines: copy.folds_long_lines,
        };
        let extra_fields = &routing.options().dkim_sign_headers;
        if kind_of(&message.envelope) == SenderKind::ListPost {
            return Box::pin(fields_for_list_member(outgoing, copy, form, hash)).await;
        }

        let key_ring = context.deps.dkim_keys.current().await;
        if key_ring.is_empty() {
            return Ok(Bytes::new());
        }
        let provenance = match provenance_of_copy {
            Some(provenance) => Cow::Borrowed(provenance),
            None => Box::pin(stored_or_inferred_provenance(replica, message, routing)).await?,
        };

        let author_domain = signing_domain(&provenance).map(canonical);
        let choice = if let Some(domain) = author_domain.as_deref()
            && routing.dkim_signs_for(domain)
            && !key_ring.of(domain).is_empty()
        {
            let signer = Signer::Dkim(domain, extra_fields);
            Some(ChosenSigner { signer, cache: Some(&self.by_author[form.index()]) })
        } else {
            self.choose_sealer(outgoing, &provenance, form)
        };
        let Some(ChosenSigner { signer, cache }) = choice else { return Ok(Bytes::new()) };

        let sign_copy = async |signer: Signer<'_>| {
            let mut body = copy.reader(replica, message);
            let now = context.deps.clock.now();
            Box::pin(sign(&key_ring, signer, &mut body, form, hash, now)).await
        };
        match cache {
            // The signature of a changed copy is valid only for this delivery.
            Some(cache) if !copy.replaces_header() && copy.fields.is_empty() => {
                cache.get_or_try_init(|| sign_copy(signer)).await.cloned()
            }
            _ => sign_copy(signer).await,
        }
    }

    /// Chooses the domain for an ARC seal. A seal vouches for the results of authentication, so a
    /// message without any gets none.
    fn choose_sealer<'a>(
        &'a self,
        outgoing: Outgoing<'a>,
        provenance: &'a Provenance,
        form: Form,
    ) -> Option<ChosenSigner<'a>> {
        let Outgoing { message, routing, delivery, .. } = outgoing;
        let authentication = provenance.authentication.as_ref()?;
        if authentication.results.is_empty() {
            return None;
        }
        if let Some(domain) = &delivery.destination.client.arc_seal {
            return Some(ChosenSigner { signer: Signer::Arc(domain, authentication), cache: None });
        }
        let domain = routing.options().srs_domain.as_ref()?;
        if !delivery.is_forwarded(message) {
            return None;
        }
        let cache = Some(&self.by_forwarder[form.index()]);
        Some(ChosenSigner { signer: Signer::Arc(domain, authentication), cache })
    }
}

/// Makes the changes of a transport. Returns the copy, and the provenance by which it is signed.
async fn changed_copy(
    outgoing: Outgoing<'_>,
    editor: Editor,
) -> Result<(MessageCopy, Provenance), LogError> {
    let Outgoing { replica, message, routing, .. } = outgoing;
    let header = editor.rewrite_header(replica, message).await?;
    let mut provenance =
        stored_or_inferred_provenance(replica, message, routing).await?.into_owned();
    if let Some(authors) = &header.authors {
        // The policy has chosen the new author, who is signed for if the old one would be.
        provenance.author = first_author(authors);
        provenance.signs &= authors.form() == FromForm::Valid;
    }
    let copy = outgoing.with_additions(header, &mut provenance).await?;
    Ok((copy, provenance))
}

/// Returns the provenance in the envelope, or infers it for a message of an older version.
async fn stored_or_inferred_provenance<'a>(
    replica: &Arc<Replica>,
    message: &'a QueuedMessage,
    routing: &dyn Routing,
) -> Result<Cow<'a, Provenance>, LogError> {
    if let Some(provenance) = &message.envelope.provenance {
        return Ok(Cow::Borrowed(provenance));
    }
    let header = read_header(&mut BodyReader::new(Arc::clone(replica), message)).await?;
    Ok(Cow::Owned(routing.infer_provenance(&message.envelope, Authors::of(&header)).await))
}

/// Returns the fields before a post: those for unsubscribing, and the signature of the list's
/// domain.
async fn fields_for_list_member(
    outgoing: Outgoing<'_>,
    copy: &MessageCopy,
    form: Form,
    hash: &SharedHash,
) -> Result<Bytes, LogError> {
    let Outgoing { context, replica, message, routing, delivery, .. } = outgoing;
    let Some(first) = delivery.addresses.first() else { return Ok(Bytes::new()) };
    let member = if first.tagged_sender.is_some() { member_address(message, first) } else { None };
    let fields = Bytes::from(context.deps.list_processor.member_fields(&first.return_path, member));
    // The list has addressed the post to itself. The return path may still be the poster's.
    let list = message.envelope.recipients.first().map_or("", |list| list.address.as_str());
    let domain = AddrSpec::new(list).canonical_domain();
    let key_ring = context.deps.dkim_keys.current().await;
    let now = context.deps.clock.now();
    let mut body = copy.clone().with_fields_before(fields.clone()).reader(replica, message);
    let extra_fields = &routing.options().dkim_sign_headers;
    let list_signature =
        sign(&key_ring, Signer::Dkim(&domain, extra_fields), &mut body, form, hash, now).await?;
    // A disclaimer breaks the signature that the list has made for the author.
    let mut author_signature = Bytes::new();
    if copy.changes_body()
        && let Some(provenance) = &message.envelope.provenance
        && let Some(domain) = signing_domain(provenance)
        && routing.dkim_signs_for(domain)
    {
        let mut body = copy.reader(replica, message);
        author_signature =
            sign(&key_ring, Signer::Dkim(domain, extra_fields), &mut body, form, hash, now).await?;
    }
    if list_signature.is_empty() && author_signature.is_empty() {
        return Ok(fields);
    }
    Ok([list_signature, fields, author_signature].concat().into())
}

/// Returns the member as the list knows it, before routing has led to the final `address`.
fn member_address<'a>(message: &'a QueuedMessage, address: &Address) -> Option<&'a str> {
    let number = *address.recipients.first()?;
    let entry = message.recipients.get(number as usize)?;
    Some(entry.recipient.address.as_str())
}
