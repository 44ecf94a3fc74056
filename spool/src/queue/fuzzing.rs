//! Feeds arbitrary bytes to the decoder of entries and the state machine, for the fuzz target
//! `queue_entry` and for tests.

#![allow(unreachable_pub, reason = "the fuzz targets reach it through the feature `fuzzing`")]

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use ppsw_base::{MessageId, SystemClock};
use tokio::sync::watch;

use super::{
    entry::{self, Part},
    ids::IdGenerator,
    machine::QueueMachine,
};
use crate::group::{Leadership, Machine, Position};

/// Applies entries to a leading and to a following replica of a partition. Both must give the same
/// answers and have the same messages. Also takes checkpoints and reads bodies. In `data`, the
/// length of each entry precedes it in two bytes.
///
/// # Panics
/// If the replicas differ: then the state machine has a bug.
pub fn queue_entry(data: &[u8]) {
    let (elections, _) = watch::channel(0);
    let leader = new_machine(elections.clone());
    let follower = new_machine(elections);
    leader.leadership(Leadership::Leading { term: 1 });

    let mut rest = data;
    for index in 0.. {
        let Some((len, tail)) = rest.split_first_chunk() else { break };
        let (payload, tail) = tail.split_at(usize::from(u16::from_le_bytes(*len)).min(tail.len()));
        rest = tail;
        let payload = Bytes::copy_from_slice(payload);
        let at = Position { term: 1, index };
        assert_eq!(leader.apply(at, &payload), follower.apply(at, &payload));

        let first_queued = first_ids(&leader).first().copied();
        let id = first_queued.unwrap_or(MessageId { second: 0, counter: 0, node: 0 });
        // The results are discarded, because these decoders only have to avoid a panic.
        let _ = entry::body_of(payload.clone(), id, Part::Whole);
        let _ = entry::body_of(payload.clone(), id, Part::Chunk(0));
        let _ = entry::read_checkpoint_state(&payload);

        assert_eq!(first_ids(&leader), first_ids(&follower));
        assert_eq!(leader.checkpoint(at), follower.checkpoint(at));
    }
    let checkpoint = leader.checkpoint(Position { term: 1, index: u64::from(u32::MAX) });
    follower.restore(&checkpoint);
}

fn new_machine(elections: watch::Sender<u64>) -> QueueMachine {
    QueueMachine::new(1, 1, Arc::new(SystemClock), Arc::new(IdGenerator::new(1)), elections)
}

/// Returns the ids of the first 100 messages in the queue.
fn first_ids(machine: &QueueMachine) -> Vec<MessageId> {
    let messages = machine.lock().index.page(None, 100);
    messages.iter().map(|message| message.id).collect()
}

/// Returns the input of [`queue_entry`] for these entries.
#[must_use]
pub fn queue_entry_input(entries: &[Bytes]) -> Vec<u8> {
    let mut input = BytesMut::new();
    for payload in entries {
        let len = u16::try_from(payload.len()).unwrap_or(u16::MAX);
        input.put_u16_le(len);
        input.put_slice(payload.get(..usize::from(len)).unwrap_or_default());
    }
    input.to_vec()
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Envelope, Expansion, Recipient};
    use proptest::prelude::*;

    use super::*;
    use crate::queue::{
        entry::{BodyBytes, abort, accept, chunk, expand, handover, hold, outcome, release},
        message::{AddressOutcome, AddressStatus, AttemptOutcome, Expand},
    };

    const fn id(counter: u64) -> MessageId {
        MessageId { second: 1, counter, node: 1 }
    }

    /// Entries that sometimes fit each other, because there are few messages and recipients.
    fn entries() -> impl Strategy<Value = Bytes> {
        let recipients =
            |count: usize| vec![Recipient { address: "a@x".into(), ..Recipient::default() }; count];
        let accepts = (0..4_u64, 0..3_usize, 0..5_u32).prop_map(move |(number, count, chunks)| {
            let envelope = Envelope { recipients: recipients(count), ..Envelope::default() };
            let body = match chunks {
                0 => BodyBytes::Inline(Bytes::from_static(b"body")),
                count => BodyBytes::Chunks { count, bytes: u64::from(count) * 4 },
            };
            accept(id(number), envelope, body).payload()
        });
        let outcomes = (0..4_u64, 0..4_u32, 0..3_u8, any::<bool>()).prop_map(
            |(number, recipient, verdict, finished)| {
                let verdict = match verdict {
                    0 => AddressStatus::Delivered,
                    1 => AddressStatus::Failed,
                    _ => AddressStatus::Deferred { next_due: ppsw_base::UnixMs(7) },
                };
                let (address, text, host) = ("a@x".into(), "x".into(), "y".into());
                let result = AddressOutcome {
                    recipient,
                    address,
                    verdict,
                    text,
                    obstacle: None,
                    reason: <_>::default(),
                    host,
                    began: None,
                    has_siblings: false,
                };
                outcome(&AttemptOutcome {
                    message: id(number),
                    results: vec![result],
                    finished: finished.then_some(recipient).into_iter().collect(),
                    creates: vec![crate::queue::Created::new(
                        id(number + 10),
                        Envelope::default(),
                        Bytes::new(),
                    )],
                    warned: false,
                    partial: false,
                    obsolete: Vec::new(),
                })
            },
        );
        let due = ppsw_base::UnixMs(9);
        prop_oneof![
            4 => accepts,
            2 => (0..4_u64, 0..4_u32)
                .prop_map(|(n, c)| chunk(id(n), c, Bytes::from_static(b"data")).payload()),
            2 => outcomes,
            1 => (0..4_u64, any::<bool>()).prop_map(|(n, upload)| abort(id(n), upload)),
            1 => (0..4_u64).prop_map(|n| hold(id(n))),
            1 => (0..4_u64).prop_map(move |n| release(id(n), Some(due))),
            2 => (0..4_u64, 0..3_u32, 0..3_usize, any::<bool>(), 0..4_u32).prop_map(
                move |(n, recipient, count, has_address, first)| {
                    let address = if has_address { "l@x".to_owned() } else { String::new() };
                    let from = Expansion { recipient, address, ..Expansion::default() };
                    let (message, into) = (id(n), recipients(count));
                    expand(&Expand { replaces: Vec::new(), message, from, into, due, first, partial: false })
                }
            ),
            1 => (0..3_u64).prop_map(handover),
            1 => prop::collection::vec(any::<u8>(), 0..60).prop_map(Bytes::from),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1000, failure_persistence: None, ..ProptestConfig::default()
        })]

        #[test]
        fn replicas_agree_on_arbitrary_bytes(data in prop::collection::vec(any::<u8>(), 0..600)) {
            queue_entry(&data);
        }

        #[test]
        #[ignore = "slow"]
        fn replicas_agree_on_entries_with_flipped_bytes(
            entries in prop::collection::vec(entries(), 0..20),
            flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut input = queue_entry_input(&entries);
            for (at, byte) in flips {
                if !input.is_empty() {
                    let at = at.index(input.len());
                    input[at] ^= byte;
                }
            }
            queue_entry(&input);
        }
    }
}
