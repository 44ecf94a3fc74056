//! Commits a message that the rules have accepted: applies their edits, builds the envelope, stores
//! it in the spool, and logs the arrival.
//!
//! The content is already in the spool, so our `Received` field and a header that rules have edited
//! are stored with the envelope. So is the provenance, by which delivery later decides about
//! signing and bounces.
//!
//! A *reinjected* message is one that a content filter hands back. It takes over the origin of its
//! original, and does not count against its sender again.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use ppsw_base::{
    ApplicationMail, Envelope, FilterVerdict, MessageId, Origin, Owner, Provenance, Recipient, Ret,
    SenderKind, Submission, TlsDemand, UnixMs, levels::HOLD_LEVEL,
};
use ppsw_mail::{canonical, message::change::tag_subject, smtp::reply::Reply};
use ppsw_policy::{
    AddressPlace, Configuration, DkimSwitch, PassedOn, Rewriting, Signing,
    clients::ClientEvent,
    transaction::{Accepted, Driver as _, MailTransaction},
};
use ppsw_sign_and_verify::provenance::first_author;
use ppsw_spool::queue::AcceptError;
use ppsw_sys::limits::COMMIT_DEADLINE;
use tokio::time::timeout;

use super::{
    Session,
    inspection::{Changes, Inspection},
    owners,
    receive::Receiving,
    reinjection, returned, srs_reply,
};
use crate::{Arrival, Incoming, SigningNote, content::Failure};

/// A message that the rules have accepted, and that is ready to be committed.
pub(super) struct Judged {
    pub(super) id: MessageId,
    /// Its content. This is `None` if the message is discarded, and after the commit.
    pub(super) writer: Option<Box<dyn Incoming>>,
    is_discarded: bool,
    pub(super) envelope: Envelope,
    size: u64,
    /// When the content began.
    since: Instant,
    /// The addresses that were rewritten in the envelope and the header.
    rewritten: Vec<Rewriting>,
    /// The kind of its sender, the domain of its author, and the decision about signing. For a
    /// reinjected message, that was logged at its first arrival.
    signing: Option<(SenderKind, String, Signing)>,
}

impl Judged {
    /// Passes the message on to the spool. It is safe when this returns `Ok`.
    pub(super) async fn commit(&mut self) -> Result<(), Reply> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        // The spool observes the deadline itself. Should it fail to, it must not hold up the
        // client.
        let max_wait = COMMIT_DEADLINE + Duration::from_secs(5);
        let result = timeout(max_wait, writer.accept(self.envelope.clone(), COMMIT_DEADLINE)).await;
        result.unwrap_or(Err(AcceptError::NoMajority)).map(|_| ()).map_err(|error| {
            tracing::warn!(%error, id = %self.id, "message rejected temporarily");
            Failure::from(error).reply()
        })
    }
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
        if self.dialogue.personality.is_reinjection {
            // A new cluster needs a moment to learn that all its nodes support reinjection.
            Box::pin(reinjection::await_level(&self.front.supports)).await;
        }
        // This is `Some` only for a reinjected message, and describes the message that we sent to
        // the content filter.
        let original = self.original_of(receiving)?;

        let recipients_before_edits =
            if edits.is_empty() { Vec::new() } else { receiving.mail.recipients.clone() };
        let mut changes = match inspection {
            Some(inspection) => {
                let policy = self.policy();
                inspection.apply(edits, &mut receiving.mail, &policy.options().qualify_domain).await
            }
            None => Changes::default(),
        };
        self.check_hold_is_supported(&changes)?;
        if let Some(body) = changes.new_body.take() {
            receiving.replace_body(body).await?;
        }

        let connection = &self.dialogue.connection;
        if connection.passes_on == Some(PassedOn::ColleaguesMessage)
            && let Some(user) = &connection.authenticated
        {
            // Unlike the marks of a transport, this needs no setting, and the user cannot avoid it.
            tag_subject(&mut changes.header, &format!("[Resent by {user}]"), |_| false);
        }

        let discard = discard || changes.disposition.discard || receiving.mail.is_discarded();
        let (provenance, decision) = self.provenance(receiving, &mut changes).await;
        let kind = provenance.kind;
        let stamp = receiving.content.edited.stamp.as_ref().filter(|_| provenance.is_returned);
        if let Some(stamp) = stamp {
            returned::conceal(&mut receiving.mail.recipients, stamp, &self.policy());
        }
        let mut envelope = self.envelope(receiving, changes, Some(provenance));
        // `replaced` lists the recipients that were accepted but will not get the message, so that
        // the log can still name them. It starts with those discarded at RCPT. `owners::record`
        // adds those that edits have removed, and notes who owns each address that edits have
        // added.
        envelope.replaced = std::mem::take(&mut receiving.mail.discarded);
        envelope.application = self.submission(receiving, &envelope, &recipients_before_edits);
        owners::record(&mut envelope, recipients_before_edits, &self.policy());
        if let Some(original) = &original {
            reinjection::restore(&mut envelope, original, &receiving.mail.facts.authors);
        }
        if receiving.mail.has_unproven_sender(&self.dialogue) {
            // This affects only mail to one of our SRS addresses, which we relay from anybody to
            // the outside sender of a message that we once forwarded. If it kept a forged sender,
            // it would pass SPF for every domain that lists our hosts, so it gets the null sender.
            srs_reply::drop_sender(&mut envelope, &mut receiving.mail.rewritten);
        }

        let size = receiving.content.size + envelope.prepend.len() as u64;
        let writer = if discard {
            receiving.abort().await;
            None
        } else {
            let missing = || Failure::Spool("message has no writer".into()).reply();
            Some(receiving.content.take_writer().ok_or_else(missing)?)
        };
        receiving.mail.rewritten.append(&mut receiving.content.edited.rewritten);
        let domain =
            receiving.mail.facts.authors.first_domain().map(|it| canonical(it).into_owned());
        let mut judged = Judged {
            id: receiving.id,
            writer,
            is_discarded: discard,
            envelope,
            size,
            since: receiving.since,
            rewritten: receiving.mail.rewritten.clone(),
            signing: original.is_none().then(|| (kind, domain.unwrap_or_default(), decision)),
        };
        if let Some(staged) = &mut self.staged {
            staged.push(judged);
            return Ok(());
        }

        let commit_start = self.front.clock.instant();
        judged.commit().await?;
        self.note_arrival(&judged, commit_start);
        // The message is accepted, so its charges to rate limits must not be refunded any more.
        self.charges.clear();
        Ok(())
    }

    /// Returns the facts for the events about a message, if an application has sent it.
    fn submission(
        &self,
        receiving: &Receiving,
        envelope: &Envelope,
        recipients_before_edits: &[Recipient],
    ) -> Option<Box<ApplicationMail>> {
        let application = self.dialogue.connection.application()?;
        let fields = receiving.content.edited.application.as_ref()?;
        let named: HashSet<&str> =
            recipients_before_edits.iter().map(Recipient::as_given).collect();
        let all = envelope.recipients.iter().map(Recipient::as_given);
        let unnamed = all.filter(|address| !named.is_empty() && !named.contains(address));
        Some(Box::new(ApplicationMail::Sent(Submission {
            application: application.name.clone(),
            email_id: receiving.id,
            wants_events: application.has_webhook,
            from: fields.from.clone(),
            subject: fields.subject.clone(),
            unnamed: unnamed.map(str::to_owned).collect(),
            ..Submission::default()
        })))
    }

    /// Defers a message that must be held, unless all nodes can hold messages.
    fn check_hold_is_supported(&self, changes: &Changes) -> Result<(), Reply> {
        if changes.disposition.quarantine.is_some() && !(self.front.supports)(HOLD_LEVEL) {
            tracing::warn!(
                "a message that must be held is deferred, because not every node is known to support \
                 that: a new cluster learns their versions within seconds; otherwise update the nodes \
                 whose `version` is older in `ppswctl --json status`"
            );
            // This borrows the 451 reply of a spool failure, which does not include the string.
            return Err(Failure::Spool(String::new()).reply());
        }
        Ok(())
    }

    /// Counts and logs a message that has been committed or discarded, and whether it will be signed.
    pub(super) fn note_arrival(&self, judged: &Judged, commit_start: Instant) {
        let Judged { id, ref envelope, size, is_discarded, .. } = *judged;
        if !is_discarded {
            self.record_acceptance(envelope);
            if judged.signing.is_some() {
                let client = self.dialogue.connection.client.ip();
                self.front.activity.senders.count(self.front.clock.now(), client, envelope);
            }
        }
        let arrival = Arrival {
            id,
            envelope,
            size,
            mechanism: self.dialogue.connection.mechanism,
            elapsed: self.elapsed_since(judged.since),
            commit: if is_discarded { Duration::ZERO } else { self.elapsed_since(commit_start) },
            discarded: is_discarded,
            rewritten: &judged.rewritten,
        };
        self.front.events.arrival(&self.peer(), &arrival);

        if let Some((kind, ref domain, decision)) = judged.signing {
            let has_key = !is_discarded && self.front.keys.cover(domain);
            let note = SigningNote { id, kind, domain, has_key, decision };
            self.front.events.signing(&self.peer(), &note);
        }
    }

    /// Returns the kind of sender that counts for signing, given the `kind` of the transaction.
    ///
    /// A stranger's mail is not signed. Two kinds of client count as strangers even if we trust
    /// them, because they pass on the mail of others: a content filter, and a host that a rule
    /// marks with `control="external"`.
    ///
    /// Conversely, a stranger counts as a relay host if a rule with `control="dkim on"` has
    /// identified it by its address or certificate.
    pub(super) fn effective_sender_kind(&self, kind: SenderKind) -> SenderKind {
        let connection = &self.dialogue.connection;
        if self.dialogue.personality.is_reinjection || connection.is_external {
            return SenderKind::Stranger;
        }
        match connection.dkim_signing {
            Some(DkimSwitch::OnForNamedClient) if kind == SenderKind::Stranger => {
                SenderKind::RelayHost
            }
            _ => kind,
        }
    }

    /// Establishes who has sent the message, and whether the author's domain signs it.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    async fn provenance(
        &mut self,
        receiving: &mut Receiving,
        changes: &mut Changes,
    ) -> (Provenance, Signing) {
        let transaction = &mut receiving.mail.facts;
        if let Some(authors) = changes.authors.take() {
            transaction.authors = authors;
        }

        let kind = self.effective_sender_kind(receiving.mail.kind);
        let stamp = receiving.content.edited.stamp.as_ref();
        let signing = if kind == SenderKind::Stranger {
            Signing::Stranger
        } else if stamp.is_some_and(|stamp| !stamp.has_passed_dmarc) {
            Signing::Returned
        } else {
            let mut rewritings = receiving.mail.rewritten.iter();
            let rewritten = rewritings.find(|change| change.place == AddressPlace::EnvelopeSender);
            let original_sender = rewritten.map_or(&transaction.sender, |change| &change.old);
            Box::pin(self.policy().signing(
                kind,
                &self.dialogue.connection,
                transaction,
                original_sender,
            ))
            .await
        };

        let filters = match receiving.mail.bad_mail {
            Some(ClientEvent::Infected) => FilterVerdict::Malware,
            Some(_) => FilterVerdict::Spam,
            None if receiving.mail.filtered => FilterVerdict::Clean,
            None => FilterVerdict::Unchecked,
        };
        let author = first_author(&transaction.authors);
        let signs = signing.signs();
        let is_reinjected = self.dialogue.personality.is_reinjection;
        let authentication = changes.authentication.take();
        let connection = &self.dialogue.connection;
        let is_guarded = kind == SenderKind::Stranger && self.policy().guards(connection);
        let mut provenance = Provenance {
            kind,
            author,
            signs,
            authentication,
            filters,
            is_reinjected,
            is_verified_post: false,
            is_outside_post: connection.passes_on.is_some_and(|it| it != PassedOn::Invitation),
            bounce_needs_all_rules: receiving.mail.bounce_needs_all_rules(),
            is_guarded,
            judged: if is_guarded { receiving.mail.judged(&connection.judged) } else { Vec::new() },
            is_returned: false,
            is_on_behalf: connection.passes_on.is_some(),
            needs_short_lines: receiving.content.long_lines.has_found,
        };
        if let Some(stamp) = stamp {
            returned::restore(&mut provenance, stamp);
        }
        (provenance, signing)
    }

    fn elapsed_since(&self, then: Instant) -> Duration {
        self.front.clock.instant().saturating_duration_since(then)
    }

    /// Builds the envelope, including the header fields that go before the stored content.
    ///
    /// These fields are, in order: our trace fields such as `Received`, the stamp of a stranger's
    /// message, the fields that fix-ups have added, and the header that was held back for
    /// inspection, if any. `provenance` is `None`
    /// for an envelope that only describes a refused message in a bounce.
    pub(super) fn envelope(
        &self,
        receiving: &Receiving,
        changes: Changes,
        provenance: Option<Provenance>,
    ) -> Envelope {
        let Receiving { mail, content, id, .. } = receiving;
        let origin = mail.origin(&self.dialogue);
        let received = self.front.clock.now();
        let mut prepend = match changes.trace {
            Some(trace) => trace,
            None => self.trace(mail, *id, &origin, received).into_bytes(),
        };
        let needs_stamp = provenance.as_ref().is_some_and(|it| {
            (it.kind == SenderKind::Stranger || it.is_on_behalf) && !it.is_reinjected
        });

        let policy = self.policy();
        let mut envelope = Envelope {
            sender: mail.facts.sender.clone(),
            recipients: mail.recipients.clone(),
            received,
            prepend: Bytes::new(),
            eight_bit: mail.parameters.eight_bit == Some(true)
                || content.eight_bit
                || !changes.header.as_bytes().is_ascii(),
            smtputf8: mail.parameters.smtputf8,
            nul_count: content.nul_count,
            ret: mail
                .parameters
                .return_headers_only
                .map(|headers_only| if headers_only { Ret::Headers } else { Ret::Full }),
            envelope_id: mail.parameters.envelope_id.clone().unwrap_or_default(),
            message_id_field: content.edited.facts.message_id.clone(),
            received_count: content.edited.facts.received_count,
            quarantine: changes.disposition.quarantine,
            tls: tls_demand(receiving),
            sender_owner: policy.owner(&mail.facts.sender),
            user_owner: self.owner_of_login(&policy),
            replaced: Vec::new(),
            label: changes.disposition.label,
            application: None,
            origin,
            provenance,
        };
        if needs_stamp {
            prepend.extend_from_slice(self.front.stamp_key.field(&envelope).as_bytes());
        }
        prepend.extend_from_slice(content.edited.added.as_bytes());
        prepend.extend_from_slice(changes.header.as_bytes());
        envelope.prepend = Bytes::from(prepend);
        envelope
    }

    /// Returns the person who has logged in. An application is nobody, even if it has a user's name.
    pub(super) fn owner_of_login(&self, policy: &Configuration) -> Owner {
        let connection = &self.dialogue.connection;
        let user = connection.authenticated.as_ref().filter(|_| connection.application().is_none());
        user.map_or(Owner::Unrecorded, |user| policy.owner_of_login(user))
    }

    /// Returns our `Received` field.
    pub(super) fn trace(
        &self,
        mail: &MailTransaction,
        id: MessageId,
        origin: &Origin,
        received: UnixMs,
    ) -> String {
        mail.trace(&self.dialogue, &self.policy(), origin, &self.front.host_name, id, received)
    }
}

/// Returns what the sender demands of TLS. `REQUIRETLS` overrides the header (RFC 8689).
fn tls_demand(receiving: &Receiving) -> TlsDemand {
    if receiving.mail.parameters.requires_tls {
        TlsDemand::Required
    } else if receiving.content.edited.facts.tls_optional {
        TlsDemand::Optional
    } else {
        TlsDemand::Published
    }
}
