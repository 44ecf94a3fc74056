//! A queued message as plain data, shared by the SMTP server, the deliverer and operators.
//!
//! A [`QueuedMessage`] has one [`RecipientEntry`] for each recipient, which others refer to by its
//! position. A recipient is *open* until it is delivered or has failed for good. Aliases may lead
//! it to several addresses, and an expansion ([`Expand`]) stores such addresses as recipients of
//! their own.
//!
//! A delivery attempt yields an [`AttemptOutcome`]. It has an [`AddressOutcome`] for each address
//! that was tried, and the messages that are [`Created`] as a result, such as bounces.
//!
//! For example, if recipient 0 is the alias `staff@` for `ann@` and `bob@`, an attempt has two
//! results, both with `recipient: 0`. If Ann's copy is delivered and Bob's is deferred, `ann@`
//! joins the recipient's `done` set, and the recipient stays open. The next attempt resolves the
//! alias again, and skips Ann.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::{
    Envelope, EventKind, Expansion, MessageId, Obstacle, Reason, Recipient, SenderKind, UnixMs,
};

use super::waits::{FinalAddress, Wait};
use crate::limits::{EXPAND_PART_BYTES, OUTCOME_TEXT_BYTES_MAX};

/// Approximate size of an encoded recipient, besides its strings.
const RECIPIENT_OVERHEAD_BYTES: usize = 16;

/// The id that an imported message had in its former cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerId {
    pub cluster: String,
    pub id: MessageId,
}

impl fmt::Display for FormerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.id)
    }
}

/// State of a message in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MessageState {
    /// Waits for its next attempt.
    Queued,
    /// An operator or the policy holds it, or it is a bounce that failed.
    Held,
}

/// State of one recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecipientState {
    /// Not yet tried.
    New,
    /// Tried; some or all of its addresses will be tried again.
    Deferred,
    /// Delivered to every address that it led to.
    Delivered,
    /// Failed permanently. The sender was notified.
    Failed,
}

/// One recipient of a queued message with its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecipientEntry {
    pub recipient: Recipient,
    pub state: RecipientState,
    /// Number of attempts.
    pub attempts: u32,
    /// Reply of the last failure, at most 1 KiB.
    pub last_error: String,
    /// The machine-readable form of `last_error`, such as a reply code or the rule that has
    /// suspended delivery.
    pub reason: Reason,
    /// The next hop at which it waits, unless it has several `waits`.
    pub obstacle: Option<Box<Obstacle>>,
    /// When the next attempt is due.
    pub next_due: UnixMs,
    /// When its last suspension, hold, lock or grace period has ended, or is looked at again. It is
    /// zero if there was none. The recipient does not expire soon after this time.
    pub paused_until: UnixMs,
    /// Finished addresses that this recipient led to (by aliases): delivered, failed and reported,
    /// or expanded. Once the recipient is finished, its own address is left out, and an empty set
    /// means that only this address was used.
    pub done: BTreeSet<String>,
    /// The finished addresses that did not get the message. In the state `Failed`, an empty set
    /// means the recipient's own address.
    pub failed: BTreeSet<String>,
    /// The retry state of each address, if several are left. `attempts`, `last_error`, `reason` and
    /// `next_due` are then a summary of these states.
    pub waits: BTreeMap<String, Wait>,
    /// The key of the only address that is left. It is empty if there are `waits`, or if that address
    /// is unknown or the recipient's own.
    pub final_address: String,
    /// An operator holds all its addresses.
    pub is_held: bool,
    /// One bit for each [`EventKind`] that an application has been told about it.
    pub announced: u32,
    /// The position in [`QueuedMessage::expansions`] of the expansion that created this recipient.
    /// It is `None` for a recipient from the envelope.
    pub expansion: Option<u32>,
}

impl RecipientEntry {
    /// Creates a recipient that has not been tried yet.
    #[must_use]
    pub const fn untried(recipient: Recipient, due: UnixMs) -> Self {
        Self {
            recipient,
            state: RecipientState::New,
            attempts: 0,
            last_error: String::new(),
            reason: Reason::Other,
            obstacle: None,
            next_due: due,
            paused_until: UnixMs(0),
            done: BTreeSet::new(),
            failed: BTreeSet::new(),
            waits: BTreeMap::new(),
            final_address: String::new(),
            is_held: false,
            announced: 0,
            expansion: None,
        }
    }

    /// Drops the error texts, to make the record shorter. The reasons stay, because they decide
    /// what wakes an address.
    pub(super) fn forget_error(&mut self) {
        self.last_error.clear();
        self.obstacle = None;
        for wait in self.waits.values_mut() {
            wait.error.clear();
            wait.obstacle = None;
        }
    }

    /// Whether the recipient has failed at its own address, or was dropped or bounced.
    #[must_use]
    pub fn has_failed_itself(&self) -> bool {
        // When a recipient is finished and only its own address has failed, `failed` is emptied.
        // The second test recognises that short form.
        self.failed.contains(&self.recipient.address)
            || self.state == RecipientState::Failed && self.failed.is_empty()
    }

    /// Whether this recipient still has to be delivered.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, RecipientState::New | RecipientState::Deferred)
    }

    /// Returns when it is tried next, unless it is finished or held.
    #[must_use]
    pub fn due(&self) -> Option<UnixMs> {
        (self.is_open() && !self.is_held).then_some(self.next_due)
    }

    #[must_use]
    pub fn is_due(&self, now: UnixMs) -> bool {
        self.due().is_some_and(|due| due <= now)
    }
}

/// An expansion to record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expand {
    pub message: MessageId,
    /// The expanded address. If it is empty, the new recipients replace the recipient, which is
    /// then finished (the only form in version 1).
    pub from: Expansion,
    /// The new recipients.
    pub into: Vec<Recipient>,
    /// When the new recipients are due.
    pub due: UnixMs,
    /// The position of the first new recipient, which is the number of recipients that the message
    /// had before. It ensures that an entry that is proposed twice is recorded once.
    pub first: u32,
    /// More recipients of this expansion follow in another entry.
    pub partial: bool,
    /// If an operator redirects some members of the recipient, their keys.
    pub replaces: Vec<String>,
}

/// Place of a message's body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// In the entry at this index: an `Accept`, a `Carry`, or the `Outcome` that created the
    /// message.
    Inline { index: u64 },
    /// In `Chunk` entries at these indexes, in order.
    Chunks { indexes: Vec<u64> },
}

/// Whether an attempt is the first one. First attempts have priority, so that messages for
/// unreachable servers do not delay new mail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// No outcome is recorded yet.
    First,
    Again,
}

/// A message in the queue. Immutable: each change creates a new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMessage {
    pub id: MessageId,
    /// The envelope as accepted, but with an empty `prepend`. Those bytes stay in the log and are
    /// read with the body.
    pub envelope: Envelope,
    pub state: MessageState,
    pub recipients: Vec<RecipientEntry>,
    /// Expansions that created recipients.
    pub expansions: Vec<Expansion>,
    pub body: Body,
    /// Size of added headers and body together.
    pub size: u64,
    /// A delay warning has been sent.
    pub warned: bool,
    /// No attempt begins before this time, even if a recipient is due. After an unplanned change of
    /// leader, this gives the attempts of the former leader time to end. Otherwise it is zero.
    pub not_before: UnixMs,
}

/// Result of one attempt for one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressStatus {
    /// The next hop took responsibility.
    Delivered,
    /// Failed permanently.
    Failed,
    /// Try again at `next_due`.
    Deferred { next_due: UnixMs },
}

/// Result for one address to which the recipient number `recipient` led.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressOutcome {
    /// Index into `QueuedMessage::recipients`.
    pub recipient: u32,
    /// The final address; the recipient's own if no alias changed it.
    pub address: String,
    pub verdict: AddressStatus,
    /// Reply of the next hop, or our own reason; at most 1 KiB.
    pub text: String,
    /// The facts behind `text`, unless the address was delivered.
    pub reason: Reason,
    /// The next hop at which it has failed.
    pub obstacle: Option<Box<Obstacle>>,
    /// Name of the host that answered; empty if none did.
    pub host: String,
    /// When the transaction of a deferred address began. If the address was made due after that,
    /// for example by `queue retry`, the deferral does not postpone it. With `None`, the deferral
    /// always applies.
    pub began: Option<UnixMs>,
    /// Whether the recipient leads to other addresses too, which this result does not concern.
    pub has_siblings: bool,
}

/// Results of one attempt for one message. It is one log entry, so it is recorded completely or
/// not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptOutcome {
    pub message: MessageId,
    pub results: Vec<AddressOutcome>,
    /// Recipients (by number) whose addresses are all finished now. They leave the queue.
    pub finished: Vec<u32>,
    /// Messages that this outcome creates: bounces, delay warnings and list copies. They are queued
    /// by the same entry, so that no address is finished without the message that replaces it.
    pub creates: Vec<Created>,
    /// A delay warning is among `creates`.
    pub warned: bool,
    /// Whether the attempt continues, so that the log must still show it as begun.
    pub partial: bool,
    /// The addresses whose [`Wait`] is to be removed.
    ///
    /// The queue cannot resolve aliases, so it does not know how many addresses a recipient has.
    /// After a result for one of several, it keeps the recipient due for the sake of any others.
    /// The deliverer lists [`FinalAddress::others`] here once every address has a result.
    pub obsolete: Vec<FinalAddress>,
}

/// A message that is made from another one. It enters the queue with the [`AttemptOutcome`] that
/// lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub id: MessageId,
    pub envelope: Envelope,
    /// The results that this message reports, each as the number of a recipient and an address. If
    /// an outcome needs several entries, these results share an entry with the message. Not stored.
    pub about: Vec<(u32, String)>,
    /// What it says, if it is an event. The queue creates each event only once.
    pub announces: Option<Announcement>,
    pub(super) body: CreatedBody,
    /// Whether the message is left out if the outcome only repeats what is recorded already.
    pub(super) once: bool,
    pub(super) upload: Upload,
}

/// What an event says about a recipient of the message that creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement {
    pub recipient: u32,
    pub kind: EventKind,
}

/// Place of the body of a [`Created`] message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CreatedBody {
    /// In the outcome itself.
    Inline(Bytes),
    /// In the chunks 0 to `count` - 1, with `bytes` bytes in total.
    Chunks { count: u32, bytes: u64 },
    /// The message is in the queue already, because some node is too old for `Chunks`.
    Accepted { bytes: u64 },
}

/// Keeps the writer of a created message alive, so that its chunks are not aborted as abandoned.
/// All values are equal, so this does not affect comparisons of [`Created`].
#[derive(Clone, Debug, Default)]
pub(super) struct Upload {
    pub(super) _writer: Option<Arc<dyn Any + Send + Sync>>,
}

impl PartialEq for Upload {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Upload {}

impl Created {
    /// Creates a short message, such as a report. Use [`super::Replica::derive`] for content that
    /// may be longer than [`crate::limits::INLINE_BODY_BYTES_MAX`].
    #[must_use]
    pub fn new(id: MessageId, envelope: Envelope, content: Bytes) -> Self {
        Self::with_body(id, envelope, CreatedBody::Inline(content))
    }

    pub(super) fn with_body(id: MessageId, envelope: Envelope, body: CreatedBody) -> Self {
        let upload = Upload::default();
        Self { id, envelope, about: Vec::new(), announces: None, body, once: false, upload }
    }

    /// Returns the content, unless it is in the log.
    #[must_use]
    pub fn content(&self) -> Option<&Bytes> {
        match &self.body {
            CreatedBody::Inline(content) => Some(content),
            CreatedBody::Chunks { .. } | CreatedBody::Accepted { .. } => None,
        }
    }

    /// Returns the size of the content.
    #[must_use]
    pub fn size(&self) -> u64 {
        match &self.body {
            CreatedBody::Inline(content) => content.len() as u64,
            CreatedBody::Chunks { bytes, .. } | CreatedBody::Accepted { bytes } => *bytes,
        }
    }
}

impl AttemptOutcome {
    /// Whether this outcome ends something still open in `message`: a recipient, an address,
    /// or the wait for the delay warning. If not, recording it again must create no messages.
    pub(super) fn is_news_for(&self, message: &QueuedMessage) -> bool {
        if self.warned && !message.warned {
            return true;
        }
        if self.finished.iter().any(|number| message.open_recipient(*number).is_some()) {
            return true;
        }
        self.results.iter().filter(|result| result.is_final()).any(|result| {
            let entry = message.open_recipient(result.recipient);
            entry.is_some_and(|entry| !entry.done.contains(&result.address))
        })
    }

    /// The numbers of the recipients that have a result or are finished, with repetitions.
    pub(super) fn named_recipients(&self) -> impl Iterator<Item = u32> {
        self.results.iter().map(|result| result.recipient).chain(self.finished.iter().copied())
    }
}

impl AddressOutcome {
    /// Creates a result for a whole recipient, whatever it leads to.
    #[must_use]
    pub fn of_recipient(
        recipient: u32,
        entry: &RecipientEntry,
        verdict: AddressStatus,
        text: String,
        reason: Reason,
    ) -> Self {
        Self {
            recipient,
            address: entry.recipient.address.clone(),
            verdict,
            text,
            reason,
            obstacle: None,
            host: String::new(),
            began: None,
            has_siblings: false,
        }
    }

    /// Whether the address will not be tried again.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        !matches!(self.verdict, AddressStatus::Deferred { .. })
    }
}

impl QueuedMessage {
    fn open_recipient(&self, number: u32) -> Option<&RecipientEntry> {
        self.recipients.get(number as usize).filter(|entry| entry.is_open())
    }

    /// Whether the message is in the quarantine of its recipients, who may release it.
    #[must_use]
    pub fn is_held_as_spam(&self) -> bool {
        self.state == MessageState::Held
            && self.envelope.quarantine.as_ref().is_some_and(|it| it.is_spam)
    }

    /// Returns the recipients who have the message in their quarantine. An operator's hold takes it
    /// out of there.
    pub fn quarantined(&self) -> impl Iterator<Item = &RecipientEntry> {
        let all = if self.is_held_as_spam() { &self.recipients[..] } else { &[] };
        all.iter().filter(|entry| entry.is_open() && !entry.has_held_member())
    }

    /// Whether the message is known to come from neither a user nor a host of this site.
    #[must_use]
    pub fn is_from_stranger(&self) -> bool {
        self.envelope.provenance.as_ref().is_some_and(|it| it.kind == SenderKind::Stranger)
    }

    /// Whether the message is known to come from a user or a host of this site.
    #[must_use]
    pub fn is_from_own_sender(&self) -> bool {
        let kind = self.envelope.provenance.as_ref().map(|it| it.kind);
        matches!(kind, Some(SenderKind::User | SenderKind::RelayHost))
    }

    /// Returns the expansion that created the recipient number `recipient`.
    #[must_use]
    pub fn expansion_of(&self, recipient: u32) -> Option<&Expansion> {
        let entry = self.recipients.get(recipient as usize)?;
        self.expansions.get(entry.expansion? as usize)
    }

    /// Returns the number of the recipient in the envelope whose expansions have led to this one.
    #[must_use]
    pub fn root_of(&self, mut recipient: u32) -> u32 {
        while let Some(from) = self.expansion_of(recipient).filter(|it| it.recipient < recipient) {
            recipient = from.recipient;
        }
        recipient
    }

    /// Whether an event would be news. An application knows only the recipients that it has named,
    /// so it hears of each of them once, however many addresses they lead to.
    #[must_use]
    pub fn is_unannounced(&self, Announcement { recipient, kind }: Announcement) -> bool {
        let root = self.recipients.get(self.root_of(recipient) as usize);
        self.open_recipient(recipient).is_some()
            && root.is_some_and(|root| root.announced & 1 << kind as u32 == 0)
    }

    /// Notes an event, and returns whether it is news.
    pub(super) fn announce(&mut self, announcement: Announcement) -> bool {
        let is_news = self.is_unannounced(announcement);
        let root = self.root_of(announcement.recipient);
        if is_news && let Some(root) = self.recipients.get_mut(root as usize) {
            root.announced |= 1 << announcement.kind as u32;
        }
        is_news
    }

    /// Returns the addresses whose expansions led to the recipient number `recipient`, oldest
    /// first. Empty for a recipient that the SMTP server accepted.
    ///
    /// If `all@` was expanded to `staff@`, and that in turn to `ann@`, Ann's ancestors are `all@`
    /// and `staff@`. Aliases that were passed on the way to an expansion are included.
    #[must_use]
    pub fn ancestors(&self, recipient: u32) -> Vec<&str> {
        let mut ancestors = Vec::new();
        let mut number = recipient;
        // This ends, because an expansion always belongs to an earlier recipient.
        while let Some(from) = self.expansion_of(number).filter(|from| from.recipient < number) {
            ancestors.push(from.address.as_str());
            ancestors.extend(from.parents.iter().rev().map(String::as_str));
            number = from.recipient;
        }
        ancestors.reverse();
        ancestors
    }
}

impl Expand {
    /// Splits the expansion into parts that fit into an entry each.
    ///
    /// The parts must be applied in order, because the `first` of each counts the recipients that
    /// the earlier ones add. All but the last are `partial`, so the expanded address is not marked
    /// as done before all of its members are recorded.
    pub(super) fn split(self) -> Vec<Self> {
        let mut parts: Vec<Self> = Vec::new();
        // Starting without room makes the first recipient open the first part.
        let mut free_bytes = 0;
        let empty_part = Self { into: Vec::new(), partial: true, ..self.clone() };
        for recipient in self.into {
            let bytes = recipient.address.len()
                + recipient.notify.len()
                + recipient.original.len()
                + RECIPIENT_OVERHEAD_BYTES;
            if free_bytes < bytes {
                let earlier_recipients = parts.iter().map(|part| part.into.len()).sum::<usize>();
                let first = self
                    .first
                    .saturating_add(u32::try_from(earlier_recipients).unwrap_or(u32::MAX));
                parts.push(Self { first, ..empty_part.clone() });
                free_bytes = EXPAND_PART_BYTES;
            }
            free_bytes = free_bytes.saturating_sub(bytes);
            if let Some(part) = parts.last_mut() {
                part.into.push(recipient);
            }
        }

        // An expansion without new recipients still needs an entry, to mark its address as done.
        if parts.is_empty() {
            parts.push(empty_part);
        }
        if let Some(last) = parts.last_mut() {
            last.partial = self.partial;
        }
        parts
    }
}

/// Truncates `text` to the length that the index keeps.
pub(super) fn truncate_text(text: &str) -> &str {
    let mut end = text.len().min(OUTCOME_TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
