//! The list program of a simulated node. Like ppswd, it queues the copies of a post with a partial
//! outcome, before the other recipients are tried.

use std::time::Duration;

use bytes::Bytes;
use ppsw_base::{Clock as _, Envelope, Quarantine, Reason, Recipient};
use ppsw_spool::{
    group::ProposeError,
    queue::{
        AddressOutcome, AddressStatus, AttemptOutcome, Created, Partition, QueuedMessage,
        RecipientEntry, RecordError,
    },
};
use rand::RngExt as _;

use super::world::{Process, now, pause};
use crate::traffic::{
    cases::Tag,
    lists::{self, MANAGER, MODERATED, MODERATOR},
};

const DEADLINE: Duration = Duration::from_secs(5);

pub(super) fn is_list(attempt: &RecipientEntry) -> bool {
    attempt.recipient.address.ends_with(lists::DOMAIN)
}

/// Whether a recipient is a list whose copies have not been queued yet.
fn awaits_copies(attempt: &RecipientEntry) -> bool {
    is_list(attempt) && attempt.is_open() && !attempt.done.contains(&attempt.recipient.address)
}

/// Queues the copies and notices for each list among the recipients. Returns `None` if some of them
/// may be missing, in which case the delivery attempt must end.
pub(super) async fn process(
    process: &Process,
    partition: &Partition,
    message: &QueuedMessage,
    content: &[u8],
) -> Option<()> {
    let waiting: Vec<_> =
        (0..).zip(&message.recipients).filter(|(_, to)| awaits_copies(to)).collect();
    if waiting.is_empty() {
        return Some(());
    }
    let job = Job { process, partition, message, content };
    // ppswd records each list by itself. Batches test larger outcomes, but every attempt must form
    // the same batches, because the queue recognises only a complete repetition.
    let batch_size = if message.id.counter.is_multiple_of(2) { waiting.len() } else { 1 };
    for batch in waiting.chunks(batch_size) {
        job.queue(batch).await?;
        // Imitate an attempt that has missed the first outcome, and makes copies with other ids.
        if rand::rng().random_ratio(1, 10) {
            job.queue(batch).await?;
        }
    }
    Some(())
}

/// Makes a short message that the relay sends about another one.
pub(super) fn report(process: &Process, to: &str, text: String) -> Option<Created> {
    Some(Created::new(process.spool.new_id()?, envelope(process, "", &[to]), Bytes::from(text)))
}

/// Makes a notice from a list about a post.
pub(super) fn notice(process: &Process, to: &str, about: Tag) -> Option<Created> {
    report(process, to, format!("message {}\r\n", about.number))
}

fn envelope(process: &Process, sender: &str, recipients: &[&str]) -> Envelope {
    let recipients = recipients
        .iter()
        .map(|&address| Recipient { address: address.to_owned(), ..Recipient::default() })
        .collect();
    Envelope {
        sender: sender.to_owned(),
        recipients,
        received: process.clock.now(),
        ..Envelope::default()
    }
}

/// A post that is being distributed.
struct Job<'a> {
    process: &'a Process,
    partition: &'a Partition,
    message: &'a QueuedMessage,
    content: &'a [u8],
}

impl Job<'_> {
    /// Records one outcome for these recipients.
    async fn queue(&self, recipients: &[(u32, &RecipientEntry)]) -> Option<()> {
        let mut outcome = AttemptOutcome {
            message: self.message.id,
            results: Vec::new(),
            finished: Vec::new(),
            creates: Vec::new(),
            warned: false,
            partial: true,
            obsolete: Vec::new(),
        };
        for &(recipient, attempt) in recipients {
            let address = attempt.recipient.address.clone();
            let mut made = self.make(&address).await?;
            if let Some(last) = made.last_mut() {
                last.about.push((recipient, address.clone()));
            }
            outcome.creates.append(&mut made);
            outcome.results.push(AddressOutcome {
                recipient,
                address,
                verdict: AddressStatus::Delivered,
                text: String::new(),
                obstacle: None,
                reason: Reason::Other,
                host: String::new(),
                began: None,
                has_siblings: false,
            });
        }
        // Faults get a chance between the chunks of a copy and its outcome.
        pause(0..100).await;
        loop {
            match self.partition.record(outcome.clone(), DEADLINE).await {
                Ok(()) => return Some(()),
                Err(RecordError::Propose(ProposeError::Timeout(_))) => {}
                Err(RecordError::Propose(_)) => return None,
                // This may happen if the leadership was lost and regained since the first chunk. If
                // it goes on, the post stays in the queue, and the run fails.
                Err(error @ RecordError::Refused(_)) => {
                    let event = format!("copies of {}: {error}", outcome.message);
                    self.process.world.ledger.trace(now(), &event);
                    return None;
                }
            }
        }
    }

    /// Makes the messages for one address of a list.
    async fn make(&self, address: &str) -> Option<Vec<Created>> {
        let sender = &self.message.envelope.sender;
        let Some(list) = lists::ALL.into_iter().find(|list| list.address("") == address) else {
            return Some(vec![self.copy(envelope(self.process, sender, &[MANAGER]), "").await?]);
        };
        let mut envelope = envelope(self.process, sender, list.members);
        if list.name != MODERATED.name {
            return Some(vec![self.copy(envelope, &list.ending()).await?]);
        }
        let reason = "this list is moderated".to_owned();
        envelope.quarantine = Some(Quarantine { reason, ..Quarantine::default() });
        let question = notice(self.process, MODERATOR, Tag::find(sender)?)?;
        Some(vec![self.copy(envelope, &list.ending()).await?, question])
    }

    /// Copies the post in pieces of a random size, and appends `ending`.
    async fn copy(&self, envelope: Envelope, ending: &str) -> Option<Created> {
        let mut draft = self.partition.derive(self.process.spool.new_id()?);
        let piece_bytes = rand::rng().random_range(20_000..400_000);
        for chunk in self.content.chunks(piece_bytes).chain([ending.as_bytes()]) {
            draft.write(chunk).await.ok()?;
        }
        draft.finish(envelope, DEADLINE).await.ok()
    }
}
