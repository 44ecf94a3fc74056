//! Commits a message: from the changes that rules want to the envelope in the spool.

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use bytes::Bytes;
use ppsw_control::HOLD_LEVEL;
use ppsw_mail::{message::Trace, smtp::reply::Reply};
use ppsw_policy::{
    AddressPlace, DkimSwitch, Edit, Rewriting, Signing, clients::ClientEvent, tables::canonical,
};
use ppsw_spool::{
    env::UnixMs,
    queue::{Envelope, FilterVerdict, MessageId, Origin, Provenance, SenderKind, TlsDemand},
};

use super::{
    Hello, Session,
    envelope::Mail,
    inspection::{Changes, Inspection},
    receive::Receiving,
};
use crate::{
    auth::provenance::first_author,
    smtp::{Arrival, SigningNote, content::Failure, user},
};

/// The rules accept a message for some recipients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Accepted {
    pub(super) edits: Vec<Edit>,
    pub(super) discard: bool,
}

impl Session {
    /// Applies the changes that rules want, and commits the message for its recipients.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    pub(super) async fn accept(
        &mut self,
        receiving: &mut Receiving,
        inspection: Option<&Inspection>,
        Accepted { edits, discard }: Accepted,
    ) -> Result<(), Reply> {
        let mut changes = match inspection {
            Some(inspection) => {
                let Receiving { mail, rewritten, .. } = &mut *receiving;
                inspection
                    .apply(edits, mail, rewritten, &self.policy().options().qualify_domain)
                    .await
            }
            None => Changes::default(),
        };
        if changes.quarantine.is_some() && !(self.front.supports)(HOLD_LEVEL) {
            tracing::warn!(
                "a message that must be held is deferred, because not every node is known to support \
                 that: a new cluster learns their versions within seconds; otherwise update the nodes \
                 whose `version` is older in `ppswctl --json status`"
            );
            return Err(Failure::Spool(String::new()).reply());
        }
        if let Some(body) = changes.new_body.take() {
            receiving.replace_body(body).await?;
        }
        let discard = receiving.mail.discard
            || discard
            || changes.discard
            || receiving.mail.recipients.is_empty();
        let (provenance, decision) = self.provenance(receiving, &mut changes).await;
        let kind = provenance.kind;
        let mut envelope = self.envelope(receiving, changes, Some(provenance));
        self.drop_sender_of_srs_reply(&mut envelope, &mut receiving.rewritten);
        let size = receiving.content.size + envelope.prepend.len() as u64;
        let mut commit = Duration::ZERO;
        if discard {
            receiving.abort().await;
        } else {
            let begun = self.front.clock.instant();
            receiving.commit(envelope.clone()).await?;
            commit = self.since(begun);
            let client = self.connection.client.ip();
            self.front.activity.senders.count(self.front.clock.now(), client, &envelope);
        }
        let elapsed = self.since(receiving.since);
        receiving.rewritten.append(&mut receiving.content.rewritten);
        let arrival = Arrival {
            id: receiving.id,
            envelope: &envelope,
            size,
            mechanism: self.mechanism,
            elapsed,
            commit,
            discarded: discard,
            rewritten: &receiving.rewritten,
        };
        self.front.events.arrival(&self.peer(), &arrival);
        let claimed = receiving.mail.transaction.authors.first_domain().map(canonical);
        let domain = claimed.as_deref().unwrap_or_default();
        let has_key = !discard && self.front.keys.cover(domain);
        let note = SigningNote { id: receiving.id, kind, domain, has_key, decision };
        self.front.events.signing(&self.peer(), &note);
        Ok(())
    }

    /// Establishes who has sent the message, and whether the author's domain signs it.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    async fn provenance(
        &mut self,
        receiving: &mut Receiving,
        changes: &mut Changes,
    ) -> (Provenance, Signing) {
        let transaction = &mut receiving.mail.transaction;
        if let Some(authors) = changes.authors.take() {
            transaction.authors = authors;
        }
        let kind = match (receiving.kind, self.connection.dkim) {
            (SenderKind::Stranger, Some(DkimSwitch::OnForNamedClient)) => SenderKind::RelayHost,
            (kind, _) => kind,
        };
        let signing = if kind == SenderKind::Stranger {
            Signing::Stranger
        } else {
            let is_sender = |change: &&Rewriting| change.place == AddressPlace::EnvelopeSender;
            let rewritten = receiving.rewritten.iter().find(is_sender);
            let given = rewritten.map_or(&transaction.sender, |change| &change.old);
            self.policy().signing(kind, &self.connection, transaction, given).await
        };
        let filters = match receiving.bad_mail {
            Some(ClientEvent::Infected) => FilterVerdict::Malware,
            Some(_) => FilterVerdict::Spam,
            None if receiving.filtered => FilterVerdict::Clean,
            None => FilterVerdict::Unchecked,
        };
        let (author, signs) = (first_author(&transaction.authors), signing.signs());
        let authentication = changes.authentication.take();
        (Provenance { kind, author, signs, authentication, filters }, signing)
    }

    fn since(&self, then: Instant) -> Duration {
        self.front.clock.instant().saturating_duration_since(then)
    }

    pub(super) fn envelope(
        &self,
        receiving: &Receiving,
        changes: Changes,
        provenance: Option<Provenance>,
    ) -> Envelope {
        let Receiving { mail, content, id, .. } = receiving;
        let origin = self.origin(mail);
        let received = self.front.clock.now();
        let trace = || self.trace(mail, *id, &origin, received).into_bytes();
        let mut prepend = changes.trace.unwrap_or_else(trace);
        prepend.extend_from_slice(content.added.as_bytes());
        prepend.extend_from_slice(changes.header.as_bytes());
        Envelope {
            sender: mail.transaction.sender.clone(),
            recipients: mail.recipients.clone(),
            received,
            prepend: Bytes::from(prepend),
            eight_bit: mail.parameters.eight_bit == Some(true)
                || content.eight_bit
                || !changes.header.as_bytes().is_ascii(),
            smtputf8: mail.parameters.smtputf8,
            nul_count: content.nul_count,
            return_headers_only: mail.parameters.return_headers_only == Some(true),
            envelope_id: mail.parameters.envelope_id.clone().unwrap_or_default(),
            message_id_field: content.facts.message_id.clone(),
            received_count: content.facts.received_count,
            quarantine: changes.quarantine,
            tls: if mail.parameters.requires_tls {
                TlsDemand::Required
            } else if content.facts.tls_optional {
                TlsDemand::Optional
            } else {
                TlsDemand::Published
            },
            origin,
            provenance,
        }
    }

    /// Returns our `Received` field.
    pub(super) fn trace(
        &self,
        mail: &Mail,
        id: MessageId,
        origin: &Origin,
        received: UnixMs,
    ) -> String {
        let recipient = match mail.recipients.as_slice() {
            [only] if mail.discarded == 0 => Some(&*only.address),
            _ => None,
        };
        let trace = Trace {
            origin: &shown(origin),
            host_name: &self.front.host_name,
            service_name: &mail.personality.name,
            mechanism: self.mechanism,
            hides_client: self.connection.authenticated.is_some()
                && self.policy().options().received_hide_users,
            id,
            sender: &mail.transaction.sender,
            recipient,
            received,
        };
        trace.to_field()
    }

    pub(super) fn origin(&self, mail: &Mail) -> Origin {
        let connection = &self.connection;
        let [client, server] = self.ends.clone();
        let or_empty = |text: &Option<String>| text.clone().unwrap_or_default();
        // Only the word of an authenticated client counts (RFC 4954 §5).
        let auth_sender = match &connection.authenticated {
            Some(_) => or_empty(&mail.parameters.auth),
            None => String::new(),
        };
        Origin {
            client,
            client_name: or_empty(&connection.client_name),
            helo: or_empty(&connection.helo),
            server,
            personality: mail.personality.acl.clone(),
            protocol: self.protocol(mail.parameters.smtputf8),
            authenticated: or_empty(&connection.authenticated),
            auth_sender,
            tls: or_empty(&connection.tls),
        }
    }

    /// Returns the protocol for the `Received` field (RFC 3848, RFC 6531 §4.3).
    fn protocol(&self, smtputf8: bool) -> String {
        let base = match self.hello {
            Hello::Helo => return "SMTP".into(),
            Hello::Ehlo if smtputf8 => "UTF8SMTP",
            Hello::Ehlo => "ESMTP",
        };
        let tls = if self.connection.tls.is_some() { "S" } else { "" };
        let authenticated = if self.connection.authenticated.is_some() { "A" } else { "" };
        format!("{base}{tls}{authenticated}")
    }
}

/// Returns the origin of a message as its header may contain it: in ASCII.
fn shown(origin: &Origin) -> Cow<'_, Origin> {
    let (helo, authenticated) = (user::ascii(&origin.helo), user::ascii(&origin.authenticated));
    match (&helo, &authenticated) {
        (Cow::Borrowed(_), Cow::Borrowed(_)) => Cow::Borrowed(origin),
        _ => Cow::Owned(Origin {
            helo: helo.into_owned(),
            authenticated: authenticated.into_owned(),
            ..origin.clone()
        }),
    }
}
