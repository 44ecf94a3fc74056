//! The effect of each kind of entry on the index.
//!
//! [`Index::apply`] passes an entry to the method for its kind, which changes the queue or returns
//! a refusal. Either way, the entry touches its message: the history notes it, which invalidates
//! any rewrite of the message that was prepared earlier.
//!
//! Every replica must reach the same decisions, including one that replays only the end of the log.
//! So whenever a refusal depends on an earlier entry, the history is told, and no checkpoint will
//! then fall between the two.
//!
//! A *rewrite* (a `Carry` entry) copies a message to the end of the log, so that its old entries
//! can be purged. The chunks that precede such an entry or an `Accept` are an upload.
//!
//! The flag `begun` is the attempt mark. After an unplanned change of leader, marked messages wait
//! until the takeover grace has ended, so that they are not sent twice.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ppsw_base::{Envelope, Expansion, MessageId, Owner, RequestKey, UnixMs};

use super::{Effects, Handover, Head, Index, Key, PendingUpload, Refusal, Slot};
use crate::{
    group::Position,
    limits::CHUNKS_PER_MESSAGE_MAX,
    queue::{
        entry::{AttemptFlags, Change, NewBody, Record, RecordChunks, envelope::EncodedEnvelope},
        message::{
            AttemptOutcome, Body, Expand, FormerId, MessageState, QueuedMessage, RecipientEntry,
            RecipientState,
        },
    },
};

impl Index {
    /// Applies the entry at `at`, whose payload has `bytes` bytes. All replicas refuse the same
    /// entries.
    pub(in crate::queue) fn apply(
        &mut self,
        at: Position,
        bytes: u64,
        change: Change,
    ) -> Result<Effects, Refusal> {
        self.term = at.term;
        self.pass(at.index, bytes);
        match change {
            Change::Chunk { id, number, bytes } => {
                let result = self.apply_chunk(at, id, number, bytes);
                self.touch(at.index, id);
                result.map(|()| Effects::default())
            }
            Change::RecordChunk { id, number, data } => {
                let result = self.apply_record_chunk(at, id, number, data);
                self.touch(at.index, id);
                result.map(|()| Effects::default())
            }
            Change::Accept { id, envelope, body, key } => {
                let result = self.apply_accept(at.index, id, &envelope, body, key);
                self.touch(at.index, id);
                result.map(|()| Effects { accepted: 1, ..Effects::default() })
            }
            Change::CloseKeys => {
                self.keys.close(at.index);
                Ok(Effects::default())
            }
            Change::Abort { id, upload_only } => {
                let result = self.apply_abort(id, upload_only);
                self.touch_aborted(at.index, id);
                result.map(|()| Effects { aborted: 1, ..Effects::default() })
            }
            Change::Outcome(outcome) => {
                let id = outcome.message;
                let created = created_ids(&outcome);
                let result = self.apply_outcome(at.index, outcome);
                for created_id in created {
                    self.touch(at.index, created_id);
                }
                self.touch(at.index, id);
                result
            }
            Change::Carry { id, made_at, record, rest, body } => {
                let result = self.apply_carry(at.index, id, made_at, record, rest, body);
                self.touch(at.index, id);
                result.map(|()| Effects::default())
            }
            Change::Import { id, former, at: time, record, body } => {
                let result = self.apply_import(at.index, id, &former, time, record, body);
                self.touch(at.index, id);
                result.map(|()| Effects { accepted: 1, ..Effects::default() })
            }
            Change::Handover { to } => {
                self.handover = Some(Handover { term: at.term, to });
                // The leader has waited until its attempts had ended.
                self.clear_attempt_marks();
                self.history.touch_all(at.index);
                Ok(Effects::default())
            }
            Change::Begin { ids } => {
                for id in ids {
                    self.mark_attempt_begun(id);
                    self.touch(at.index, id);
                }
                Ok(Effects::default())
            }
            Change::Settle { upto } => self.apply_settle(at.index, upto),
            Change::Expand(Expand { message: id, .. })
            | Change::Hold { id, .. }
            | Change::Release { id, .. }
            | Change::Wake { id, .. }
            | Change::Members { id, .. }
            | Change::Edit { id, .. } => {
                let result = self.apply_revision(id, change);
                self.touch(at.index, id);
                result
            }
        }
    }

    /// Adds a chunk of the body to its upload. Only its log index and length are kept.
    fn apply_chunk(
        &mut self,
        at: Position,
        id: MessageId,
        number: u32,
        bytes: u64,
    ) -> Result<(), Refusal> {
        let upload = self.upload_for_chunk(at, id, number)?;
        upload.chunks.insert(number, (at.index, bytes));
        Ok(())
    }

    /// Adds a chunk of the record of a rewrite to its upload.
    fn apply_record_chunk(
        &mut self,
        at: Position,
        id: MessageId,
        number: u32,
        data: Bytes,
    ) -> Result<(), Refusal> {
        let upload = self.upload_for_chunk(at, id, number)?;
        upload.record_chunks.insert(number, (at.index, data));
        Ok(())
    }

    /// Returns the upload to which a chunk belongs. The first chunk begins it.
    fn upload_for_chunk(
        &mut self,
        at: Position,
        id: MessageId,
        number: u32,
    ) -> Result<&mut PendingUpload, Refusal> {
        if number >= CHUNKS_PER_MESSAGE_MAX {
            return Err(format!("chunk {number} of {id} is one too many"));
        }
        if let Some(aborted_at) = self.history.last_abort(id) {
            self.history.note_refusal(at.index, aborted_at);
            return Err(format!("{id} was aborted before its chunk {number}"));
        }
        Ok(self.uploads.entry(id).or_insert_with(|| {
            self.pins.add(at.index);
            PendingUpload { pin: at.index, term: at.term, ..PendingUpload::default() }
        }))
    }

    fn apply_accept(
        &mut self,
        index: u64,
        id: MessageId,
        envelope: &EncodedEnvelope,
        body: NewBody,
        key: Option<(RequestKey, UnixMs)>,
    ) -> Result<(), Refusal> {
        // The upload is taken before the checks, so that its chunks stop pinning the log even if
        // the entry is refused.
        let upload = self.take_upload(id);
        if let Some((key, at)) = key {
            self.check_key(index, id, key, at)?;
        }
        self.check_new(index, id)?;
        if envelope.recipient_count == 0 {
            return Err(format!("{id} has no recipient"));
        }

        let PlacedBody { body, bytes, pin } = locate_body(index, id, body, upload)?;
        if let Some((key, at)) = key {
            self.keep_with_chunks(index, pin);
            self.keys.note(index, key, id, at);
        }
        // Entries with invalid ids were refused before.
        if let Some(key) = Key::of(id) {
            let head = Head::untried(envelope, &body, bytes, pin, index);
            self.add(key, &head, Slot::untried(&head, envelope, &body));
        }
        Ok(())
    }

    /// Refuses a message whose key is known, or may be known to the partition's successor.
    fn check_key(
        &mut self,
        index: u64,
        id: MessageId,
        key: RequestKey,
        at: UnixMs,
    ) -> Result<(), Refusal> {
        self.keys.expire(index, at);
        if let Some(first) = self.keys.get(key.hash) {
            return Err(format!("{id} has the same idempotency key as {}", first.id));
        }
        if self.keys.is_closed() {
            return Err(format!("{id} has an idempotency key, but this partition takes no more"));
        }
        Ok(())
    }

    /// Keeps checkpoints from falling between the entry at `index` and its chunks. A replay that
    /// began there would refuse the entry, and so lack an effect that outlives its message.
    fn keep_with_chunks(&mut self, index: u64, body_pin: u64) {
        if body_pin < index {
            self.history.note_refusal(index, body_pin);
        }
    }

    /// Refuses a message that is known or was aborted.
    fn check_new(&mut self, index: u64, id: MessageId) -> Result<(), Refusal> {
        if let Some(head) = self.head(id) {
            self.history.note_refusal(index, head.pin);
            return Err(format!("{id} is in the queue already"));
        }
        if let Some(aborted_at) = self.history.last_abort(id) {
            self.history.note_refusal(index, aborted_at);
            return Err(format!("{id} was aborted before its acceptance"));
        }
        Ok(())
    }

    fn apply_import(
        &mut self,
        index: u64,
        id: MessageId,
        former: &FormerId,
        at: UnixMs,
        mut record: Record,
        body: NewBody,
    ) -> Result<(), Refusal> {
        // Older nodes of this cluster may not support a due time for each address. Without the
        // waits, all addresses of a recipient are due with the earliest one.
        for entry in &mut record.recipients {
            entry.waits.clear();
        }

        let upload = self.take_upload(id);
        self.check_new(index, id)?;
        if self.imports.contains(former, at) {
            return Err(format!("{former} was imported before"));
        }
        if !record.recipients.iter().any(RecipientEntry::is_open) {
            return Err(format!("the record of {former} has no unfinished recipient"));
        }

        let PlacedBody { body, bytes, pin } = locate_body(index, id, body, upload)?;
        let (message, tried) = message_from_record(id, record, body, bytes);
        self.keep_with_chunks(index, pin);
        self.insert(message, pin, index, tried);
        self.imports.note_import(index, former, at);
        Ok(())
    }

    /// Discards an upload. Unless `upload_only`, also removes the message if it is still untried.
    ///
    /// A full abort withdraws a message whose client got no `250`. Once an attempt has begun, the
    /// next hop may have the message, so it is too late for that. `upload_only` is for cleaning up
    /// abandoned chunks. These may belong to a failed rewrite, whose message has the same id and
    /// must stay in the queue.
    fn apply_abort(&mut self, id: MessageId, upload_only: bool) -> Result<(), Refusal> {
        let had_upload = self.take_upload(id).is_some();
        match self.head(id) {
            Some(head) if !upload_only && (head.tried.recorded || head.tried.begun) => {
                Err(format!("{id} cannot be aborted: an attempt has begun"))
            }
            Some(_) if !upload_only => {
                self.remove(id);
                Ok(())
            }
            _ if had_upload => Ok(()),
            _ => Err(format!("nothing of {id} is there to be aborted")),
        }
    }

    /// Records the results of an attempt, and queues the messages that it creates, such as bounces.
    fn apply_outcome(&mut self, index: u64, outcome: AttemptOutcome) -> Result<Effects, Refusal> {
        let id = outcome.message;

        // Usually all recipients are finished, and the message need not be decoded.
        let slot = Key::of(id).and_then(|key| self.messages.get(&key));
        if outcome.creates.is_empty() && slot.is_some_and(|slot| slot.is_finished_by(&outcome)) {
            self.remove(id);
            return Ok(Effects { completed: 1, ..Effects::default() });
        }

        // Whatever becomes of the outcome, it ends the uploads of its messages.
        let uploads = self.take_created_uploads(&outcome);

        let (head, mut message) = self.open(id).ok_or_else(|| not_in_queue(id))?;
        check_outcome(&message, &outcome)?;
        let new_messages = self.new_messages(index, &mut message, &outcome, uploads)?;
        let mut effects = Effects::default();
        for (created, body_pin) in new_messages {
            self.keep_with_chunks(index, body_pin);
            self.history.note_creation(index, created.id);
            // The new message inherits the pin of its parent. A replay that did not know the parent
            // would refuse this outcome, and the bounce or list copy would be lost.
            self.insert(created, head.pin.min(body_pin), index, AttemptFlags::default());
            effects.accepted += 1;
        }

        message.record(&outcome);
        // A partial outcome reports only some results of an attempt that is still running, so the
        // attempt mark stays until the last one.
        let begun = head.tried.begun && outcome.partial;
        let tried = AttemptFlags { recorded: true, begun };
        let stays_in_grace = begun && self.is_in_grace(id, &head);
        let is_completed = self.replace(&head, message, tried);
        effects.completed += u64::from(is_completed);
        if stays_in_grace {
            // `replace` has ended the grace, but the former leader, which forwards its outcomes, is
            // still delivering to other addresses of this message.
            self.add_to_grace(id);
        }
        Ok(effects)
    }

    /// Takes the upload of each message that an outcome creates. An inline message has none.
    fn take_created_uploads(&mut self, outcome: &AttemptOutcome) -> Vec<Option<PendingUpload>> {
        let mut uploads = Vec::with_capacity(outcome.creates.len());
        for created in &outcome.creates {
            uploads.push(match NewBody::from(created) {
                NewBody::Chunks { .. } => self.take_upload(created.id),
                NewBody::Inline { .. } => None,
            });
        }
        uploads
    }

    /// Returns the messages that an outcome adds to the queue, each with the pin of its body. If
    /// one of them is incomplete, the whole outcome is refused, so its addresses stay open.
    fn new_messages(
        &mut self,
        index: u64,
        parent: &mut QueuedMessage,
        outcome: &AttemptOutcome,
        uploads: Vec<Option<PendingUpload>>,
    ) -> Result<Vec<(QueuedMessage, u64)>, Refusal> {
        let mut new_messages: Vec<(QueuedMessage, u64)> = Vec::new();
        let is_repeated = !outcome.creates.is_empty() && !outcome.is_news_for(parent);
        let mut seen_ids = BTreeSet::new();
        for (created, upload) in outcome.creates.iter().zip(uploads) {
            let id = created.id;
            // There are two defences against duplicates. This one works even if the repeated
            // message has a new id: an outcome that finishes nothing new has no reason to create
            // anything. The proposer sets `once` only where that test is valid.
            if created.once && is_repeated {
                continue;
            }
            // Two leaders may report the same result beside different ones, so each event is
            // tested by itself.
            if created.announces.is_some_and(|it| !parent.announce(it)) {
                continue;
            }
            // If the proposer timed out and records the same outcome again, that must not create a
            // second bounce. This is recognised by the id. The first bounce may have been delivered
            // already, so the history is asked as well as the queue.
            let existing_pin = self.head(id).map(|head| head.pin);
            if let Some(because) = existing_pin.or_else(|| self.history.created_at(id)) {
                self.history.note_refusal(index, because);
            } else if !created.envelope.recipients.is_empty() && seen_ids.insert(id) {
                let PlacedBody { body, bytes, pin } =
                    locate_body(index, id, created.into(), upload)?;
                new_messages
                    .push((untried_message(id, created.envelope.clone(), body, bytes), pin));
            }
        }
        Ok(new_messages)
    }

    /// Applies an expansion or an operator's change. The message must exist, and the recipient must
    /// be open.
    fn apply_revision(&mut self, id: MessageId, change: Change) -> Result<Effects, Refusal> {
        let (head, mut message) = self.open(id).ok_or_else(|| not_in_queue(id))?;
        match change {
            Change::Hold { quarantine, .. } => {
                message.state = MessageState::Held;
                message.envelope.quarantine = quarantine.or(message.envelope.quarantine);
            }
            Change::Release { due, .. } => {
                message.state = MessageState::Queued;
                message.envelope.quarantine = None;
                message.clear_member_holds();
                if let Some(due) = due {
                    message.end_hold(due);
                }
            }
            Change::Wake { .. } if message.state == MessageState::Held => {
                return Err(format!("{id} is held"));
            }
            Change::Wake { addresses, due, .. } => message.wake(&addresses, due),
            Change::Members { selected, change, .. } => message.change_members(&selected, change),
            Change::Edit { recipient, address, due, others, .. } => {
                for number in others {
                    let entry = require_open(&mut message, number)?;
                    let due = entry.next_due;
                    redirect(entry, address.clone(), due);
                }
                redirect(require_open(&mut message, recipient)?, address, due);
            }
            Change::Expand(expand) => {
                require_open(&mut message, expand.from.recipient)?;
                expand_into(&mut message, expand)?;
            }
            _ => {}
        }
        let is_completed = self.replace(&head, message, head.tried);
        Ok(Effects { completed: u64::from(is_completed), ..Effects::default() })
    }

    /// Refuses a rewrite at `index` unless its record, which was made after the entry at `made_at`,
    /// is known to be still up to date.
    ///
    /// A stale record would undo later changes, and could reopen a recipient that has been
    /// delivered. The record cannot simply be compared with the queued message, because a replica
    /// that replays only the end of the log does not have that message. So the history decides. The
    /// first two checks make sure that it still covers everything since `made_at`, and the other
    /// two look for a change in that range.
    fn check_carry(&mut self, index: u64, id: MessageId, made_at: u64) -> Result<(), Refusal> {
        if made_at >= index || index - made_at > self.history.window_len() {
            return Err(format!("the record of {id} as of {made_at} comes too late at {index}"));
        }
        if let Some(settled) = self.history.settled_after(made_at) {
            self.history.note_refusal(index, settled);
            return Err(format!("the record of {id} as of {made_at} comes behind a settle"));
        }
        if let Some(last) = self.history.last_touch_of_all(made_at) {
            // The handover has ended attempts that the record may contain as begun.
            self.history.note_refusal(index, last);
            return Err(format!(
                "the record of {id} as of {made_at} comes behind a hand-over or settle"
            ));
        }
        if let Some(last) = self.history.last_touch(id).filter(|last| *last > made_at) {
            self.history.note_refusal(index, last);
            return Err(format!("{id} has changed at {last}, its record is as of {made_at}"));
        }
        Ok(())
    }

    /// Replaces a message by its rewritten copy. If `rest` is set, the recipients and expansions of
    /// the record are in earlier chunks.
    fn apply_carry(
        &mut self,
        index: u64,
        id: MessageId,
        made_at: u64,
        mut record: Record,
        rest: Option<RecordChunks>,
        body: NewBody,
    ) -> Result<(), Refusal> {
        let upload = self.take_upload(id);
        self.check_carry(index, id, made_at)?;

        let mut record_pin = index;
        if let Some(rest) = rest {
            let joined =
                upload.as_ref().and_then(|upload| join_record_chunks(&upload.record_chunks, rest));
            let (bytes, first_chunk_index) =
                joined.ok_or_else(|| format!("a chunk of the record of {id} is missing"))?;
            record.complete(&bytes).map_err(|error| error.to_string())?;
            record_pin = first_chunk_index;
        }
        if !record.recipients.iter().any(RecipientEntry::is_open) {
            return Err(format!("the record of {id} has no unfinished recipient"));
        }
        let PlacedBody { body, bytes, pin } = locate_body(index, id, body, upload)?;
        let (message, tried) = message_from_record(id, record, body, bytes);
        self.reinsert(message, pin.min(record_pin), index, tried);
        Ok(())
    }

    /// Like [`Self::insert`], but replaces the message, and preserves the state that only the
    /// leader has: its grace, its loan, and whether it has left the backlog.
    fn reinsert(&mut self, message: QueuedMessage, pin: u64, index: u64, tried: AttemptFlags) {
        let id = message.id;
        let grace_entry = self.grace_entry(id);
        let was_tried = self.was_tried(id);
        // A loan is suspended during the removal, which would otherwise end it.
        let suspended_loan = Key::of(id).filter(|key| self.loans.suspend(*key));
        self.remove(id);
        if let Some(key) = suspended_loan {
            self.loans.resume(key);
        }

        self.insert(message, pin, index, tried);
        if was_tried {
            self.note_tried(id);
        }
        if let Some(due) = grace_entry
            && self.due.remove(&due)
        {
            self.grace.waiting.insert(due);
        }
    }

    /// Applies a `Settle`, which declares that no later entry depends on those up to `upto`.
    fn apply_settle(&mut self, index: u64, upto: u64) -> Result<Effects, Refusal> {
        if upto >= index {
            return Err(format!("a settle at {index} cannot reach up to {upto}"));
        }
        self.history.settle(index, upto);
        Ok(Effects::default())
    }
}

/// Returns a recipient, or a refusal if it is unknown or finished.
fn require_open(message: &mut QueuedMessage, number: u32) -> Result<&mut RecipientEntry, Refusal> {
    match message.recipients.get_mut(number as usize) {
        Some(entry) if entry.is_open() => Ok(entry),
        _ => Err(format!("{} has no unfinished recipient {number}", message.id)),
    }
}

/// Gives a recipient another address, and forgets what became of the old one.
fn redirect(entry: &mut RecipientEntry, address: String, due: UnixMs) {
    entry.recipient.address = address;
    entry.recipient.owner = Owner::Redirected;
    entry.state = RecipientState::New;
    entry.next_due = due;
    entry.done.clear();
    entry.failed.clear();
    entry.waits.clear();
    entry.final_address.clear();
    entry.obstacle = None;
}

/// Joins the record chunks of a rewrite, and also returns the lowest index among them. Returns
/// `None` if one is missing, or belongs to another rewrite.
fn join_record_chunks(
    chunks: &BTreeMap<u32, (u64, Bytes)>,
    rest: RecordChunks,
) -> Option<(Vec<u8>, u64)> {
    let mut joined = Vec::new();
    let mut first = u64::MAX;
    for number in 0..rest.count {
        let (index, data) = chunks.get(&number)?;
        joined.extend_from_slice(data);
        first = first.min(*index);
    }
    if crc32c::crc32c(&joined) == rest.checksum { Some((joined, first)) } else { None }
}

/// A new body that was found in the log.
struct PlacedBody {
    body: Body,
    bytes: u64,
    /// The first index that it needs.
    pin: u64,
}

/// Finds the body of the entry at `index`, and checks that it is complete.
fn locate_body(
    index: u64,
    id: MessageId,
    body: NewBody,
    upload: Option<PendingUpload>,
) -> Result<PlacedBody, Refusal> {
    let (count, bytes) = match body {
        NewBody::Inline { bytes } => {
            return Ok(PlacedBody { body: Body::Inline { index }, bytes, pin: index });
        }
        NewBody::Chunks { count, bytes } => (count, bytes),
    };

    let chunks = upload.map(|upload| upload.chunks).unwrap_or_default();
    let mut indexes = Vec::new();
    let mut chunk_bytes = 0_u64;
    for number in 0..count {
        let (at, length) = chunks.get(&number).ok_or_else(|| {
            format!("chunk {number} of {count} of {id} is not there: aborted, or never written")
        })?;
        indexes.push(*at);
        chunk_bytes = chunk_bytes.saturating_add(*length);
    }
    if chunk_bytes != bytes {
        return Err(format!("{id} has {bytes} bytes by its entry, {chunk_bytes} in its chunks"));
    }
    let pin = indexes.iter().copied().min().map_or(index, |first| first.min(index));
    Ok(PlacedBody { body: Body::Chunks { indexes }, bytes, pin })
}

/// Returns a message that has not been tried yet.
pub(super) fn untried_message(
    id: MessageId,
    envelope: Envelope,
    body: Body,
    body_bytes: u64,
) -> QueuedMessage {
    let due = envelope.received;
    QueuedMessage {
        id,
        state: match envelope.quarantine {
            Some(_) => MessageState::Held,
            None => MessageState::Queued,
        },
        recipients: envelope
            .recipients
            .iter()
            .map(|to| RecipientEntry::untried(to.clone(), due))
            .collect(),
        expansions: Vec::new(),
        body,
        size: body_bytes.saturating_add(envelope.prepend.len() as u64),
        warned: false,
        not_before: UnixMs(0),
        envelope,
    }
}

/// Returns a message with the state of a record.
fn message_from_record(
    id: MessageId,
    record: Record,
    body: Body,
    body_bytes: u64,
) -> (QueuedMessage, AttemptFlags) {
    let Record { envelope, state, recipients, expansions, warned, tried } = record;
    let message = untried_message(id, envelope, body, body_bytes);
    (QueuedMessage { state, recipients, expansions, warned, ..message }, tried)
}

/// Adds the recipients of an expansion.
fn expand_into(message: &mut QueuedMessage, expand: Expand) -> Result<(), Refusal> {
    let Expand { from, into, due, first, partial, replaces, .. } = expand;
    let recipient_count = message.recipients.len();
    let Some(entry) = message.recipients.get_mut(from.recipient as usize) else {
        return Err(format!("{} has no recipient {}", message.id, from.recipient));
    };
    if from.address.is_empty() {
        // In format 1, an expansion names no address, and replaces the whole recipient.
        entry.state = RecipientState::Delivered;
        entry.done.clear();
        message.recipients.extend(into.into_iter().map(|to| RecipientEntry::untried(to, due)));
        return Ok(());
    }

    let key = Expansion::key(&from.address);
    if replaces.is_empty() && entry.done.contains(&key) {
        return Err(format!("<{}> of {} is expanded already", from.address, message.id));
    }
    // `first` is the count that the proposer saw, so an entry that is proposed twice applies once.
    if recipient_count != first as usize {
        return Err(format!("{} has {recipient_count} recipients, and not {first}", message.id));
    }
    let is_held = entry.schedule_of(replaces.first().unwrap_or(&key)).is_held;
    // A long list takes several entries, and only the last one marks its address as done. If the
    // leader fails halfway, its successor can therefore add the missing members.
    if !replaces.is_empty() {
        entry.replace_members(replaces);
    } else if !partial {
        entry.done.insert(key);
    }

    // All parts of one expansion share a single element of `expansions`.
    let number = match message.expansions.iter().position(|one| *one == from) {
        Some(number) => number,
        None => {
            message.expansions.push(from);
            message.expansions.len() - 1
        }
    };
    let expansion = u32::try_from(number).ok();
    let new_recipients = into.into_iter().map(|to| RecipientEntry {
        expansion,
        is_held,
        ..RecipientEntry::untried(to, due)
    });
    message.recipients.extend(new_recipients);
    Ok(())
}

/// Refuses an outcome that names unknown recipients, or that is recorded already.
fn check_outcome(message: &QueuedMessage, outcome: &AttemptOutcome) -> Result<(), Refusal> {
    let mut names_open_recipient = false;
    for number in outcome.named_recipients() {
        let entry = message.recipients.get(number as usize).ok_or_else(|| {
            format!("an outcome names recipient {number} of {}, which it has not", message.id)
        })?;
        names_open_recipient |= entry.is_open();
    }
    // An outcome that names no recipient at all is not taken for a repetition. It can still end the
    // attempt or queue a delay warning.
    if !names_open_recipient && outcome.named_recipients().next().is_some() {
        return Err(format!("this outcome of {} is recorded already", message.id));
    }
    Ok(())
}

fn created_ids(outcome: &AttemptOutcome) -> Vec<MessageId> {
    outcome.creates.iter().map(|created| created.id).collect()
}

fn not_in_queue(id: MessageId) -> Refusal {
    format!("{id} is not in the queue")
}
