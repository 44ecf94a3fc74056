//! A replay of a random history from any permitted start must give the same queue.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::{
    group::Position,
    queue::{
        entry::{self, BodyBytes, RecordChunks},
        index::{Index, View},
        message::CreatedBody,
    },
};

/// Length of the window: short, so that starts can be anywhere …
pub(super) const WINDOW: u64 = 5;
/// … or long enough that a `Settle` cuts it.
pub(super) const LONG_WINDOW: u64 = 24;
const CHUNK: &[u8] = b"ten bytes.";

/// The next step of a history. Its numbers choose messages, recipients and earlier entries.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// An entry of Raft itself.
    Blank,
    Chunk(u64, u32),
    AcceptInline(u64),
    AcceptChunks(u64, u32),
    Abort(u64, bool),
    /// A message of another cluster with this former id.
    Import(u64, u64),
    /// A message with an idempotency key. Without chunks, its body is inline.
    Keyed {
        id: u64,
        key: u128,
        chunks: u32,
        day: u32,
    },
    CloseKeys,
    Outcome {
        id: u64,
        recipient: u32,
        verdict: u8,
        finish: bool,
        creates: Option<u64>,
    },
    /// Both chunks of a message.
    Upload(u64),
    /// An outcome that creates the message `copy` from `count` chunks.
    Derive {
        id: u64,
        recipient: u32,
        copy: u64,
        count: u32,
    },
    Hold(u64),
    Release(u64),
    Begin(u64, u64),
    Handover,
    Edit(u64, u32),
    /// Expands the recipient itself, or an address that it leads to. The flag says whether more
    /// recipients follow.
    Expand(u64, u32, Option<bool>),
    /// The leader reads a message's record, after writing its chunks again …
    TakeRecord(u64),
    /// The same for a record that goes to the log in chunks.
    TakeLongRecord(u64),
    /// … and the `Carry` with that record arrives now, in time or too late.
    Carry(usize),
    /// All recipients are finished.
    Finish(u64),
    /// A low-water mark below this many of the last entries.
    Settle(u64),
    /// An earlier entry again.
    Again(usize),
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let (id, recipient) = (0..6_u64, 0..3_u32);
    prop_oneof![
        1 => Just(Step::Blank),
        4 => (id.clone(), 0..3_u32).prop_map(|(id, n)| Step::Chunk(id, n)),
        4 => id.clone().prop_map(Step::AcceptInline),
        3 => (id.clone(), 0..3_u32).prop_map(|(id, n)| Step::AcceptChunks(id, n)),
        2 => (id.clone(), any::<bool>()).prop_map(|(id, only)| Step::Abort(id, only)),
        2 => (id.clone(), 0..3_u64).prop_map(|(id, former)| Step::Import(id, former)),
        4 => (id.clone(), 0..3_u128, 0..3_u32, 0..4_u32)
            .prop_map(|(id, key, chunks, day)| Step::Keyed { id, key, chunks, day }),
        1 => (0..4).prop_map(|luck| if luck == 0 { Step::CloseKeys } else { Step::Blank }),
        9 => (id.clone(), recipient.clone(), 0..3_u8, prop::bool::weighted(0.7), prop::option::of(0..8_u64))
            .prop_map(|(id, recipient, verdict, finish, creates)| {
                Step::Outcome { id, recipient, verdict, finish, creates }
            }),
        3 => (4..8_u64).prop_map(Step::Upload),
        5 => (id.clone(), 0..2_u32, 4..8_u64, 1..3_u32)
            .prop_map(|(id, recipient, copy, count)| Step::Derive { id, recipient, copy, count }),
        2 => id.clone().prop_map(Step::TakeLongRecord),
        1 => id.clone().prop_map(Step::Hold),
        1 => id.clone().prop_map(Step::Release),
        3 => (id.clone(), id.clone()).prop_map(|(a, b)| Step::Begin(a, b)),
        1 => Just(Step::Handover),
        1 => (id.clone(), recipient.clone()).prop_map(|(id, r)| Step::Edit(id, r)),
        2 => (id.clone(), recipient, any::<Option<bool>>())
            .prop_map(|(id, r, address)| Step::Expand(id, r, address)),
        4 => id.prop_map(Step::TakeRecord),
        4 => any::<usize>().prop_map(Step::Carry),
        1 => (0..6_u64).prop_map(Step::Finish),
        2 => (0..6_u64).prop_map(Step::Settle),
        2 => any::<usize>().prop_map(Step::Again),
    ]
}

/// A log under construction, and the index of a replica that has read all of it.
pub(super) struct Full {
    window: u64,
    pub(super) log: Vec<Option<Bytes>>,
    pub(super) index: Index,
    /// The queue after each entry.
    pub(super) views: Vec<View>,
    /// For each entry, the start of a replay according to a checkpoint taken after it.
    pub(super) starts: Vec<Option<u64>>,
    /// The states of these checkpoints.
    states: Vec<Bytes>,
    records: Vec<Bytes>,
}

impl Full {
    pub(super) fn new(window: u64) -> Self {
        let index = Index::with_history(window);
        let (log, views, starts, states, records) = Default::default();
        Self { window, log, index, views, starts, states, records }
    }

    fn push(&mut self, payload: Option<Bytes>) {
        let at = self.log.len() as u64;
        apply(&mut self.index, at, payload.as_ref());
        self.log.push(payload);
        self.views.push(self.index.view());
        let start = self.index.checkpoint(at);
        self.starts.push(start);
        self.states.push(state(&mut self.index, start));
    }

    pub(super) fn step(&mut self, step: Step) {
        let due = UnixMs(self.log.len() as u64);
        let payload = match step {
            Step::Blank => None,
            Step::Chunk(n, number) => {
                Some(entry::chunk(id(n), number, Bytes::from_static(CHUNK)).payload())
            }
            Step::AcceptInline(n) => {
                let body = BodyBytes::Inline(Bytes::from_static(b"small"));
                Some(entry::accept(id(n), envelope(2), body).payload())
            }
            Step::AcceptChunks(n, count) => {
                let body = BodyBytes::Chunks { count, bytes: u64::from(count) * 10 };
                Some(entry::accept(id(n), envelope(2), body).payload())
            }
            Step::Abort(n, only) => Some(entry::abort(id(n), only)),
            Step::Keyed { id: n, key, chunks, day } => {
                let body = match chunks {
                    0 => BodyBytes::Inline(Bytes::from_static(b"small")),
                    count => BodyBytes::Chunks { count, bytes: u64::from(count) * 10 },
                };
                let key = ppsw_base::RequestKey { hash: key, digest: n };
                let at = due.plus(crate::limits::KEY_LIFETIME * day);
                Some(entry::accept_with_key(id(n), envelope(2), body, Some((key, at))).payload())
            }
            Step::CloseKeys => Some(entry::close_keys()),
            Step::Import(n, former) => {
                let former = FormerId { cluster: "c0ffee".to_owned(), id: id(former) };
                let body = BodyBytes::Inline(Bytes::from_static(b"small"));
                Some(
                    entry::import(
                        id(n),
                        &former,
                        due,
                        entry::record(&tried(), Default::default(), 0),
                        body,
                    )
                    .payload(),
                )
            }
            Step::Outcome { id: n, recipient, verdict: verdict_number, finish, creates } => {
                let verdict = match verdict_number {
                    0 => AddressStatus::Delivered,
                    1 => AddressStatus::Failed,
                    _ => AddressStatus::Deferred { next_due: due },
                };
                let mut made = outcome(id(n), recipient, verdict, finish);
                made.partial = verdict_number == 0 && !finish;
                let bounce = |n| Created::new(id(n), envelope(1), Bytes::from_static(b"sorry"));
                made.creates.extend(creates.map(bounce));
                Some(entry::outcome(&made))
            }
            Step::Upload(n) => {
                self.step(Step::Chunk(n, 0));
                return self.step(Step::Chunk(n, 1));
            }
            Step::Derive { id: n, recipient, copy, count } => {
                let body = CreatedBody::Chunks { count, bytes: u64::from(count) * 10 };
                let copy =
                    Created { once: true, ..Created::with_body(id(copy), envelope(1), body) };
                let done = outcome(id(n), recipient, AddressStatus::Delivered, false);
                Some(entry::outcome(&AttemptOutcome { creates: vec![copy], partial: true, ..done }))
            }
            Step::Hold(n) => Some(entry::hold(id(n))),
            Step::Release(n) => Some(entry::release(id(n), Some(due))),
            Step::Begin(a, b) => Some(entry::begin(&[id(a), id(b)])),
            Step::Handover => Some(entry::handover(2)),
            Step::Edit(n, recipient) => {
                Some(entry::edit(id(n), recipient, "x@example.org", due, &[]))
            }
            Step::Expand(n, recipient, address) => {
                let first = self.index.get(id(n)).map_or(0, |m| m.recipients.len() as u32);
                let address = address.map_or(String::new(), |partial| format!("l{partial}@x"));
                let partial = address == "ltrue@x";
                let from = Expansion { recipient, address, ..Expansion::default() };
                let (message, into) = (id(n), envelope(1).recipients);
                Some(entry::expand(&Expand {
                    replaces: Vec::new(),
                    message,
                    from,
                    into,
                    due,
                    first,
                    partial,
                }))
            }
            Step::TakeRecord(n) => return self.take_record(id(n), false),
            Step::TakeLongRecord(n) => return self.take_record(id(n), true),
            Step::Carry(_) if self.records.is_empty() => return,
            Step::Carry(n) => {
                let before = self.index.view().but_places();
                // Prefer one of the last records, because older ones are refused for their age.
                let back = n % self.records.len().min(3);
                self.push(Some(self.records[self.records.len() - 1 - back].clone()));
                // In time or too late, a `Carry` changes only the places of bytes: finished
                // recipients stay finished.
                assert_eq!(self.index.view().but_places(), before);
                return;
            }
            Step::Finish(n) => {
                for recipient in 0..self.index.get(id(n)).map_or(0, |m| m.recipients.len()) {
                    let done = outcome(id(n), recipient as u32, AddressStatus::Delivered, true);
                    self.push(Some(entry::outcome(&done)));
                }
                return;
            }
            Step::Settle(open) => match (self.log.len() as u64).checked_sub(open + 1) {
                Some(upto) => Some(entry::settle(upto)),
                None => return,
            },
            Step::Again(_) if self.log.is_empty() => return,
            Step::Again(n) => self.log[n % self.log.len()].clone(),
        };
        self.push(payload);
    }

    fn take_record(&mut self, id: MessageId, is_long: bool) {
        let Some(message) = self.index.get(id) else { return };
        let body = match &message.body {
            Body::Inline { .. } => BodyBytes::Inline(Bytes::from_static(b"small")),
            Body::Chunks { indexes } => {
                let count = indexes.len() as u32;
                for number in 0..count {
                    self.push(Some(entry::chunk(id, number, Bytes::from_static(CHUNK)).payload()));
                }
                BodyBytes::Chunks { count, bytes: u64::from(count) * 10 }
            }
        };
        let rest = entry::carried_rest(&message);
        if is_long {
            self.push(Some(entry::record_chunk(id, 0, rest.slice(..5))));
            self.push(Some(entry::record_chunk(id, 1, rest.slice(5..))));
        }
        let made_at = self.log.len() as u64 - 1;
        // The index does not contain the added header fields.
        let mut message = QueuedMessage::clone(&message);
        message.envelope.prepend = envelope(1).prepend;
        let (tried, rest) =
            (self.index.tried(id), RecordChunks { count: 2, checksum: crc32c::crc32c(&rest) });
        self.records.push(match is_long {
            true => entry::carry_with_rest(&message, tried, made_at, body, rest),
            false => entry::carry(&message, tried, made_at, body),
        });
    }
}

/// A message that was tried once.
pub(super) fn tried() -> QueuedMessage {
    let envelope = envelope(1);
    let attempt = RecipientEntry {
        recipient: envelope.recipients[0].clone(),
        state: RecipientState::Deferred,
        attempts: 1,
        last_error: "451 later".to_owned(),
        obstacle: None,
        reason: ppsw_base::Reason::Other,
        next_due: UnixMs(7),
        paused_until: UnixMs(0),
        done: BTreeSet::new(),
        expansion: None,
        failed: <_>::default(),
        waits: <_>::default(),
        final_address: String::new(),
        is_held: false,
        announced: 0,
    };
    QueuedMessage {
        id: id(0),
        recipients: vec![attempt],
        expansions: vec![],
        state: MessageState::Queued,
        body: Body::Inline { index: 0 },
        size: 0,
        warned: true,
        not_before: UnixMs(0),
        envelope,
    }
}

/// The state of a checkpoint that ends at `start`.
fn state(index: &mut Index, start: Option<u64>) -> Bytes {
    let state = ppsw_proto::queue::CheckpointState::decode(index.checkpoint_state(start)).unwrap();
    entry::checkpoint_state([].into_iter(), state.imports, state.keys)
}

pub(super) fn apply(index: &mut Index, at: u64, payload: Option<&Bytes>) {
    if let Some(payload) = payload {
        let change = entry::decode(payload).unwrap();
        let _ = index.apply(Position { term: 1, index: at }, payload.len() as u64, change);
    }
}

/// The end of a checkpoint, the first index for which it is valid, and its state.
type Start = (u64, u64, Bytes);

/// Replays the log after a checkpoint. From `from` on, the queue must equal that of the full
/// replica. Returns the checkpoints that this replica would take.
fn replay(full: &Full, start: Start) -> Result<BTreeSet<Start>, TestCaseError> {
    let (start, from, before) = start;
    let mut index = Index::restored(entry::read_checkpoint_state(&before).unwrap());
    index.set_history(full.window);
    let mut starts = BTreeSet::new();
    for at in start + 1..full.log.len() as u64 {
        apply(&mut index, at, full.log[at as usize].as_ref());
        if at >= from {
            let expected = &full.views[at as usize];
            prop_assert_eq!(&index.view(), expected, "from {} for {}, at {}", start, from, at);
            let next = index.checkpoint(at).unwrap_or(start);
            prop_assert!(next >= start, "the start went back from {start} to {next}");
            starts.insert((next, at, state(&mut index, Some(next))));
        }
    }
    Ok(starts)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    #[ignore = "slow"]
    fn replay_from_any_permitted_start_gives_the_same_queue(
        window in prop_oneof![Just(WINDOW), Just(LONG_WINDOW)],
        steps in prop::collection::vec(step(), 1..70)
    ) {
        let mut full = Full::new(window);
        steps.into_iter().for_each(|step| full.step(step));
        check(&full)?;
    }
}

/// Replays the log from every start.
fn check(full: &Full) -> Result<(), TestCaseError> {
    let starts = (0_u64..).zip(full.starts.iter().zip(&full.states));
    let mut open: BTreeSet<Start> =
        starts.filter_map(|(at, (start, state))| Some(((*start)?, at, state.clone()))).collect();
    // A replica that began in the middle also takes checkpoints, so follow the starts that it
    // permits.
    let mut seen = BTreeSet::new();
    while let Some(start) = open.pop_first() {
        if seen.len() < 300 && seen.insert(start.clone()) {
            let more = replay(full, start)?;
            open.extend(more.into_iter().filter(|start| !seen.contains(start)));
        }
    }
    Ok(())
}

#[test]
fn start_keeps_every_record_of_a_live_message() {
    let mut full = Full::new(WINDOW);
    full.step(Step::AcceptInline(1));
    for _ in 0..20 {
        full.step(Step::Blank);
    }
    assert_eq!(full.starts.last(), Some(&None), "the first entry is needed");
    full.step(Step::TakeRecord(1));
    full.step(Step::Carry(0));
    full.step(Step::Hold(9));
    let carried = full.log.len() as u64 - 2;
    assert_eq!(full.index.checkpoint(carried + 1), Some(carried - 1));
    let finish =
        |recipient| Step::Outcome { id: 1, recipient, verdict: 0, finish: true, creates: None };
    full.step(finish(0));
    full.step(finish(1));
    let end = full.log.len() as u64 + WINDOW;
    full.index.pass(end, 0);
    assert_eq!(full.index.checkpoint(end), Some(end), "nothing lives: all may go");
}

#[test]
fn bounce_pins_the_record_of_its_original_message() {
    let mut full = Full::new(WINDOW);
    full.step(Step::Blank);
    full.step(Step::AcceptInline(1));
    full.step(Step::Outcome { id: 1, recipient: 0, verdict: 1, finish: true, creates: None });
    full.step(Step::Outcome { id: 1, recipient: 1, verdict: 1, finish: true, creates: Some(2) });
    assert!(full.index.get(id(1)).is_none() && full.index.get(id(2)).is_some());
    full.index.pass(100, 0);
    assert_eq!(full.index.checkpoint(100), Some(0), "without the message, no bounce of it");
}

#[test]
fn settle_frees_old_entries_and_refuses_their_records() {
    let mut full = Full::new(LONG_WINDOW);
    full.step(Step::AcceptInline(1));
    full.step(Step::TakeRecord(1));
    full.step(Step::Hold(2));
    full.step(Step::Carry(0));
    full.step(Step::Blank);
    assert_eq!(full.starts.last(), Some(&None), "idle, and all of it is still in the window");
    full.step(Step::TakeRecord(1));
    full.step(Step::Blank);
    full.step(Step::Settle(0));
    let settle = full.log.len() as u64 - 1;
    assert_eq!(full.starts.last(), Some(&Some(1)), "the message as it was carried");
    full.step(Step::Carry(0));
    let (late, live) = (settle + 1, full.index.get(id(1)).unwrap());
    assert_eq!(live.body, Body::Inline { index: 2 }, "the late record was refused");
    full.step(Step::TakeRecord(1));
    full.step(Step::Carry(0));
    // The late record, at `late`, concerns the message, so it stays in the window together with the
    // reason for its refusal.
    assert_eq!(full.starts.last(), Some(&Some(settle - 1)));
    full.step(Step::Settle(0));
    assert_eq!(
        full.starts.last(),
        Some(&Some(late)),
        "none between the settle and what it refused"
    );
    full.step(Step::Settle(9));
    assert_eq!(full.starts.last(), Some(&Some(late)), "an earlier one changes nothing");
    let next = full.log.len() as u64;
    let beyond = entry::decode(&entry::settle(next)).unwrap();
    let at = Position { term: 1, index: next };
    assert!(full.index.apply(at, 9, beyond).is_err(), "it cannot settle what is to come");
}

#[test]
fn late_record_after_a_settle_does_not_restore_a_message() {
    let mut full = Full::new(LONG_WINDOW);
    let steps = [
        Step::AcceptInline(1),
        Step::TakeRecord(1),
        Step::Finish(1),
        Step::Settle(0),
        // A replay that starts here sees the `Settle`. Without it, the next entry would not be
        // refused.
        Step::Blank,
        Step::Carry(0),
        // This covers the first `Settle`. The refused entry stays, so that `Settle` must stay, too.
        Step::Settle(2),
        Step::Blank,
    ];
    steps.into_iter().for_each(|step| full.step(step));
    assert_eq!(full.starts[full.log.len() - 4], Some(2), "{:?}", full.starts);
    assert_eq!(full.starts.last(), Some(&Some(2)), "{:?}", full.starts);
    check(&full).unwrap();
}
