//! Commits the messages of one request together, and only once if the request has an idempotency key.
//!
//! The rules judge all messages first, so that a refusal stores nothing. They may split a message
//! into *parts* for different recipients. Each part is committed under a key of its own, which is
//! derived from the request's. The first part of a message goes last, so if its key is known, the
//! whole message is there. A repetition completes whatever is missing.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use futures::future::join_all;
use ppsw_base::{ApplicationMail, FirstUse, MessageId, PartitionId, RequestKey};
use ppsw_interface::{ClusterError, KeyedQueue};
use ppsw_mail::smtp::reply::{self, Reply};
use ppsw_policy::transaction::{FinalReplies, MailTransaction};
use ppsw_spool::queue::Keyed;

use super::{Session, commit::Judged, receive::Receiving};
use crate::content::Failure;

/// The most characters in an idempotency key.
pub const KEY_CHARS_MAX: usize = 256;

/// Why the messages of a request are not known to be committed.
#[derive(Debug)]
pub(super) enum NotCommitted {
    /// The key was used for another request.
    Conflict,
    Later(Reply),
}

impl From<ClusterError> for NotCommitted {
    fn from(error: ClusterError) -> Self {
        tracing::warn!(%error, "message with an idempotency key rejected temporarily");
        let text = format!("Message cannot be stored now, try again later: {error}");
        Self::Later(Reply::new(451, reply::SYSTEM_LATER, text))
    }
}

/// The idempotency key of one request.
pub(super) struct RequestKeys {
    queue: Arc<dyn KeyedQueue>,
    partition: PartitionId,
    /// The hash of the application and its key.
    base: u128,
    digest: u64,
    /// For each message of the request, its id if an earlier request has committed it.
    pub(super) known: Vec<Option<MessageId>>,
}

/// Hashes a sequence of values, so that no two sequences have the same input.
pub fn hash_of<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> u128 {
    let mut context = Context::new(&SHA256);
    for value in values {
        context.update(&(value.len() as u64).to_be_bytes());
        context.update(value);
    }
    context.finish().as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes)
}

impl RequestKeys {
    /// `part` is 0 for the first part of a message, and the hash of its recipients for any other.
    fn key(&self, position: usize, part: u128) -> RequestKey {
        let numbers = [self.base, position as u128, part].map(u128::to_be_bytes);
        RequestKey { hash: hash_of(numbers.iter().map(|it| &it[..])), digest: self.digest }
    }

    /// Returns the id of an earlier message, if it comes from the same request.
    fn id_of(&self, first: FirstUse) -> Result<MessageId, NotCommitted> {
        if first.digest == self.digest { Ok(first.id) } else { Err(NotCommitted::Conflict) }
    }
}

/// The parts of one message of a request.
pub(super) struct StagedMessage {
    /// Its place in the request.
    pub(super) position: usize,
    pub(super) parts: Vec<Judged>,
}

/// The result of committing a [`StagedMessage`].
struct Committed {
    /// The parts that are new, even if a later one has failed.
    new_parts: Vec<Judged>,
    id: Result<MessageId, NotCommitted>,
}

impl StagedMessage {
    async fn commit(self, keys: Option<&RequestKeys>) -> Committed {
        let Self { position, parts } = self;
        let mut id = parts.first().map(|first| first.id).unwrap_or_default();
        let email_id = id;
        let mut new_parts = Vec::new();
        for (number, mut part) in parts.into_iter().enumerate().rev() {
            if let Some(ApplicationMail::Sent(sent)) = part.envelope.application.as_deref_mut() {
                sent.email_id = email_id;
            }
            // The rules may split a repetition in another way, so a number would not identify a part.
            let recipients = part.envelope.recipients.iter().map(|it| it.address.as_bytes());
            let which = if number == 0 { 0 } else { hash_of(recipients) };
            match commit_part(&mut part, keys.map(|keys| (keys, keys.key(position, which)))).await {
                Ok(None) => new_parts.push(part),
                Ok(Some(earlier)) if number == 0 => id = earlier,
                Ok(Some(_)) => {}
                Err(why) => return Committed { new_parts, id: Err(why) },
            }
        }
        Committed { new_parts, id: Ok(id) }
    }
}

/// Commits one part. Returns the id of an earlier message instead if its key is known.
async fn commit_part(
    part: &mut Judged,
    key: Option<(&RequestKeys, RequestKey)>,
) -> Result<Option<MessageId>, NotCommitted> {
    let Some((keys, key)) = key else {
        return part.commit().await.map(|()| None).map_err(NotCommitted::Later);
    };
    let Some(writer) = part.writer.take() else { return Ok(None) };
    let writer = writer.into_writer().ok_or_else(without_keys)?;
    match keys.queue.accept_once(keys.partition, writer, part.envelope.clone(), key).await? {
        Keyed::Accepted => Ok(None),
        Keyed::Known(first) => keys.id_of(first).map(Some),
    }
}

fn without_keys() -> NotCommitted {
    NotCommitted::Later(Failure::Spool("there is no queue for idempotency keys".into()).reply())
}

#[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
impl Session {
    /// Finds out which of the `count` messages of a request are committed already. `digest` is the
    /// hash of the request.
    pub(super) async fn look_up_keys(
        &mut self,
        key: &str,
        digest: u128,
        count: usize,
    ) -> Result<RequestKeys, NotCommitted> {
        let queue = self.front.intake.keyed().ok_or_else(without_keys)?;
        let password = self.dialogue.connection.application_password.as_ref();
        let password = password.ok_or_else(without_keys)?;
        let application = password.application.as_ref().ok_or_else(without_keys)?;
        // The time tells an application from an earlier one with the same name.
        let created = password.created_ms.to_be_bytes();
        let mut keys = RequestKeys {
            queue,
            partition: application.key_partition,
            base: hash_of([application.name.as_bytes(), &created, key.as_bytes()]),
            digest: digest as u64,
            known: Vec::new(),
        };

        let hashes = Vec::from_iter((0..count).map(|position| keys.key(position, 0).hash));
        let found = keys.queue.find_keys(keys.partition, &hashes).await?;
        let known = found.uses.into_iter().map(|first| first.map(|it| keys.id_of(it)).transpose());
        keys.known = known.collect::<Result<_, _>>()?;
        keys.partition = found.partition;
        if let Some(Some(first)) =
            keys.known.first().filter(|_| keys.known.iter().all(Option::is_some))
        {
            let line = format!("not stored again: the request has the idempotency key of {first}");
            self.front.events.note(&self.peer(), &line);
            metrics::counter!("ppsw_application_repeats_total").increment(1);
        }
        Ok(keys)
    }

    /// Commits messages, and returns the position and the id of each.
    pub(super) async fn commit_staged(
        &mut self,
        mut messages: Vec<StagedMessage>,
        keys: Option<&RequestKeys>,
    ) -> Result<Vec<(usize, MessageId)>, NotCommitted> {
        let commit_start = self.front.clock.instant();
        // If two different requests race with one key, their first messages decide which one wins.
        let others = messages.split_off(messages.len().min(1));
        let mut ids = Vec::new();
        for round in [messages, others] {
            let positions = Vec::from_iter(round.iter().map(|message| message.position));
            let results = join_all(round.into_iter().map(|message| message.commit(keys))).await;
            for part in results.iter().flat_map(|result| &result.new_parts) {
                self.note_arrival(part, commit_start);
                // Mail has been accepted, so the charges to rate limits stay.
                self.charges.clear();
            }
            for (position, result) in positions.into_iter().zip(results) {
                ids.push((position, result.id?));
            }
        }
        Ok(ids)
    }

    /// Like [`Self::decide`], for a message whose header has an idempotency key.
    pub(super) async fn decide_once(
        &mut self,
        receiving: &mut Receiving,
        key: String,
    ) -> Result<FinalReplies, Reply> {
        if !(1..=KEY_CHARS_MAX).contains(&key.chars().count()) {
            let text = format!("The idempotency key must have 1 to {KEY_CHARS_MAX} characters");
            return Err(Reply::new(550, reply::POLICY, text));
        }
        let keys = self.look_up_keys(&key, digest_of(receiving), 1).await?;
        if let Some(Some(id)) = keys.known.first() {
            receiving.abort().await;
            return Ok(MailTransaction::stored(*id).into());
        }

        self.staged = Some(Vec::new());
        let decided = self.decide(receiving).await;
        let parts = self.staged.take().unwrap_or_default();
        decided?;
        let ids =
            self.commit_staged(vec![StagedMessage { position: 0, parts }], Some(&keys)).await?;
        Ok(MailTransaction::stored(ids.first().map_or(receiving.id, |(_, id)| *id)).into())
    }
}

/// A mail library writes a new `Date`, `Message-ID` and boundary for each try, so only the envelope
/// and the subject can be compared. The addresses are those that the client has given.
fn digest_of(receiving: &Receiving) -> u128 {
    let mail = &receiving.mail;
    let mut recipients =
        Vec::from_iter(mail.recipients.iter().chain(&mail.discarded).map(|it| it.as_given()));
    recipients.sort_unstable();
    let subject = receiving.content.edited.application.as_ref().map_or("", |it| &it.subject);
    hash_of([subject, &mail.facts.sender].into_iter().chain(recipients).map(str::as_bytes))
}

impl From<NotCommitted> for Reply {
    fn from(why: NotCommitted) -> Self {
        match why {
            NotCommitted::Conflict => {
                Self::new(550, reply::POLICY, "This idempotency key was used for another message")
            }
            NotCommitted::Later(reply) => reply,
        }
    }
}
