//! Releases held spam to some of its recipients. A hold concerns a whole message, so they get a
//! copy.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Envelope, FilterVerdict, Reason};
use ppsw_interface::{QueueAction, Verb};
use ppsw_mail::message::Header;
use ppsw_spool::{
    log::LogError,
    queue::{
        AddressOutcome, AddressStatus, AttemptOutcome, BodyReader, BodySource, QueuedMessage,
        Replica, Selected,
    },
};

use super::{
    actions::{log_operator, open_recipients, record},
    error::OperationError,
};
use crate::{attempt::outcome::completes, content::derived::Parent, context::DeliveryContext};

/// Reads a message without the `X-Spam` field that we have added, which would send it to the spam
/// folder.
struct WithoutSpamMark {
    reader: BodyReader,
    has_read_first_chunk: bool,
}

#[async_trait]
impl BodySource for WithoutSpamMark {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        let bytes = self.reader.next().await?;
        let is_first = !std::mem::replace(&mut self.has_read_first_chunk, true);
        // The fields that we have added come first, in a chunk of their own. A chunk with an empty
        // line in it is part of the original message instead.
        if is_first
            && let Some(added) = &bytes
            && !added.windows(3).any(|it| it == b"\n\r\n")
        {
            let mut header = Header::new(added.to_vec());
            header.remove("X-Spam", |_| true);
            return Ok(Some(header.into_bytes().into()));
        }
        Ok(bytes)
    }
}

/// Queues the copy in the same log entry that finishes these recipients in the original.
pub(crate) async fn release_copy(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    selected: &[Selected],
    action: &QueueAction,
) -> Result<(), OperationError> {
    let original = &message.envelope;
    let is_infected =
        original.provenance.as_ref().is_some_and(|it| it.filters == FilterVerdict::Malware);
    if is_infected || !original.quarantine.as_ref().is_some_and(|quarantine| quarantine.is_spam) {
        return Err(OperationError::NotSpam);
    }
    let released: Vec<_> = open_recipients(message, selected).collect();
    if released.is_empty() {
        return Err(OperationError::AlreadyReleased);
    }

    let id = context.deps.queues.new_id().ok_or(OperationError::NoMessageId)?;
    let mut envelope = Envelope {
        recipients: released.iter().map(|(_, entry)| entry.recipient.clone()).collect(),
        // The time in quarantine must not count against its retries.
        received: context.deps.clock.now(),
        // These fields become part of the content of the copy, so they must not be added again.
        prepend: Bytes::new(),
        quarantine: None,
        replaced: Vec::new(),
        ..original.clone()
    };
    if let Verb::ReleaseCopyTo { to } = &action.verb {
        for recipient in &mut envelope.recipients {
            recipient.address.clone_from(to);
        }
    }
    // Its recipient wants it, so it follows their forwarding like other mail.
    if let Some(provenance) = &mut envelope.provenance {
        provenance.filters = FilterVerdict::Clean;
    }
    let mut content = WithoutSpamMark {
        reader: BodyReader::new(Arc::clone(replica), message),
        has_read_first_chunk: false,
    };
    let parent = Parent { replica, message, loops: &context.deps.loops };
    let copy = parent.derive(id, envelope, &mut content).await;
    let copy = copy.map_err(|error| OperationError::NewMessage(error.to_string()))?;

    // In the original, the released recipients count as delivered.
    let results = released.iter().map(|(number, entry)| {
        let text = format!("released as {id}");
        AddressOutcome::of_recipient(*number, entry, AddressStatus::Delivered, text, Reason::Other)
    });
    let outcome = AttemptOutcome {
        message: message.id,
        results: results.collect(),
        finished: released.iter().map(|(number, _)| *number).collect(),
        creates: vec![copy.clone()],
        ..AttemptOutcome::default()
    };
    let is_complete = completes(message, &outcome);
    record(replica, outcome).await?;

    log_operator(context, message, selected, action);
    context.log_created(message.id, &[copy]);
    if is_complete {
        let now = context.deps.clock.now();
        context.deps.log.completed(message.id, now.since(original.received));
    }
    Ok(())
}
