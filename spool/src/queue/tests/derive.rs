//! Messages that are made from other ones, refused outcomes, and the rewrite of very long records.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;

use super::{
    fake::{World, world},
    *,
};
use crate::{
    group::{ProposeError, Reply},
    limits::{
        CHUNK_BYTES_MAX, ENTRY_BYTES_MAX, INLINE_BODY_BYTES_MAX, OLD_INLINE_BODY_BYTES_MAX,
        PROPOSAL_BYTES_MAX,
    },
    queue::upkeep,
};

const DEADLINE: Duration = Duration::from_secs(5);

/// A leader with one message for `recipients` recipients.
fn with_post(recipients: usize) -> (World, MessageId) {
    let world = world();
    world.fake.elect();
    assert_eq!(world.fake.accept(id(1), envelope(recipients), Bytes::new()), Reply::Done);
    (world, id(1))
}

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

async fn copy(world: &World, number: u64, content: &[u8]) -> Created {
    let mut draft = world.replica.derive(id(number));
    for piece in content.chunks(50_000) {
        draft.write(piece).await.unwrap();
    }
    let envelope = Envelope { prepend: Bytes::new(), ..envelope(1) };
    draft.finish(envelope, DEADLINE).await.unwrap()
}

/// The outcome of a list that has made a copy for the first recipient's address.
fn posted(post: MessageId, copy: Created) -> AttemptOutcome {
    AttemptOutcome {
        creates: vec![copy],
        partial: true,
        ..outcome(post, 0, AddressStatus::Delivered, false)
    }
}

fn is_open(world: &World, post: MessageId) -> bool {
    world.replica.are_open(post, &[(0, "r0@example.org")])
}

fn longest_entry(world: &World) -> usize {
    world.fake.log.lock().unwrap().iter().map(Bytes::len).max().unwrap()
}

#[tokio::test]
async fn copy_of_any_size_enters_the_queue_with_the_outcome() {
    let limits = [INLINE_BODY_BYTES_MAX, CHUNK_BYTES_MAX, ENTRY_BYTES_MAX];
    for size in limits.into_iter().flat_map(|limit| [limit - 1, limit, limit + 1]).chain([0]) {
        let (world, post) = with_post(1);
        let made = copy(&world, 2, &content(size)).await;
        upkeep::settle(&world.replica).await.unwrap();
        assert!(world.get(id(2)).is_none(), "{size}: queued before its outcome");
        world.replica.record(posted(post, made), DEADLINE).await.unwrap();
        upkeep::settle(&world.replica).await.unwrap();
        assert!(world.body(id(2)).await == content(size), "{size}");
        assert!(!is_open(&world, post) && longest_entry(&world) < 2 * CHUNK_BYTES_MAX, "{size}");
    }
}

#[tokio::test]
async fn second_attempt_creates_no_second_copy() {
    for size in [100, CHUNK_BYTES_MAX * 2] {
        let (world, post) = with_post(1);
        // The first attempt has given up waiting for its outcome, which is committed after all.
        let first = posted(post, copy(&world, 2, &content(size)).await);
        let second = posted(post, copy(&world, 3, &content(size)).await);
        for outcome in [first.clone(), second, first] {
            world.replica.record(outcome, DEADLINE).await.unwrap();
        }
        let ids: Vec<_> = world.replica.messages().map(|message| message.id).collect();
        assert_eq!((ids, world.summary().uploads), (vec![post, id(2)], 0), "{size}");
    }
}

#[tokio::test]
async fn outcome_whose_copy_is_gone_is_an_error_and_finishes_nothing() {
    let (world, post) = with_post(1);
    let made = copy(&world, 2, &content(CHUNK_BYTES_MAX * 2)).await;
    // A new leader aborts the uploads of earlier terms.
    world.fake.elect();
    upkeep::settle(&world.replica).await.unwrap();
    let outcome = AttemptOutcome { finished: vec![0], ..posted(post, made) };
    let error = world.replica.record(outcome, DEADLINE).await.unwrap_err();
    assert!(matches!(error, RecordError::Refused(_)), "{error}");
    assert!(is_open(&world, post) && world.get(id(2)).is_none());
}

#[tokio::test]
async fn nothing_is_recorded_after_a_refused_part() {
    let (world, post) = with_post(1);
    let too_long = Created::new(id(2), envelope(1), content(ENTRY_BYTES_MAX).into());
    let outcome = AttemptOutcome { finished: vec![0], ..posted(post, too_long) };
    let error = world.replica.record(outcome, DEADLINE).await.unwrap_err();
    assert!(matches!(error, RecordError::Refused(_)), "{error}");
    assert!(is_open(&world, post));
}

#[tokio::test]
async fn interrupted_outcome_has_recorded_each_bounce_with_its_failure() {
    let (world, post) = with_post(100);
    let mut all = AttemptOutcome {
        finished: (0..100).collect(),
        ..outcome(post, 0, AddressStatus::Failed, true)
    };
    all.results =
        (0..100).flat_map(|n| outcome(post, n, AddressStatus::Failed, true).results).collect();
    for result in &all.results {
        let number = id(u64::from(result.recipient) + 2);
        let mut bounce = Created::new(number, envelope(1), content(60_000).into());
        bounce.about = vec![(result.recipient, result.address.clone())];
        all.creates.push(bounce);
    }
    // Only the first entry finds a majority.
    world.fake.gate.forget_permits(usize::MAX);
    world.fake.gate.add_permits(1);
    let error = world.replica.record(all.clone(), Duration::from_millis(20)).await.unwrap_err();
    assert!(matches!(error, RecordError::Propose(ProposeError::Timeout(_))), "{error}");
    let failed = world.get(post).unwrap().recipients.iter().filter(|r| !r.is_open()).count();
    assert!((1..100).contains(&failed) && world.summary().queued == 1 + failed, "{failed}");

    world.fake.gate.add_permits(100);
    world.replica.record(all, DEADLINE).await.unwrap();
    assert!(world.get(post).is_none() && world.summary().queued == 100);
}

#[tokio::test]
async fn older_nodes_get_only_entries_that_they_can_read() {
    use prost::Message as _;
    for size in [100, OLD_INLINE_BODY_BYTES_MAX, OLD_INLINE_BODY_BYTES_MAX + 1, 2 * ENTRY_BYTES_MAX]
    {
        let (world, post) = with_post(1);
        world.fake.entry_version.store(DERIVE_VERSION - 1, Ordering::SeqCst);
        let made = copy(&world, 2, &content(size)).await;
        world.replica.record(posted(post, made), DEADLINE).await.unwrap();
        assert!(world.body(id(2)).await == content(size) && !is_open(&world, post), "{size}");
        for payload in world.fake.log.lock().unwrap().iter().cloned() {
            assert_eq!(ppsw_proto::queue::SpoolEntry::decode(payload).unwrap().version, 1);
        }
    }
}

#[tokio::test]
async fn message_that_has_outgrown_an_entry_is_rewritten() {
    let (world, post) = (world(), id(1));
    world.fake.elect();
    // Released versions stored list copies of this size inside one entry.
    world.fake.accept(post, envelope(1), content(OLD_INLINE_BODY_BYTES_MAX).into());
    let member =
        |n| Recipient { address: format!("{n:0>200}@example.org"), ..Recipient::default() };
    let from = Expansion { address: "list@example.org".to_owned(), ..Expansion::default() };
    let into = (0..11_000).map(member).collect();
    let expand = Expand { message: post, from, into, first: 1, ..Expand::default() };
    assert_eq!(world.replica.expand(expand, DEADLINE).await.unwrap(), Reply::Done);
    let (before, body) = (world.get(post).unwrap(), world.body(post).await);
    let end = world.fake.log.lock().unwrap().len() as u64 - 1;

    let carry = || Arc::clone(&world.replica).carry(post, DEADLINE, None);
    world.fake.entry_version.store(DERIVE_VERSION - 1, Ordering::SeqCst);
    assert!(matches!(carry().await.unwrap(), Reply::Refused(_)), "older nodes cannot read it");
    world.fake.entry_version.store(DERIVE_VERSION, Ordering::SeqCst);
    assert_eq!(carry().await.unwrap(), Reply::Done);

    assert!(!world.replica.machine.lock().index.pins_upto(end));
    assert!(longest_entry(&world) <= PROPOSAL_BYTES_MAX);
    world.fake.trim(end);
    let after = world.get(post).unwrap();
    assert!(after.recipients == before.recipients && after.expansions == before.expansions);
    assert!(world.body(post).await == body);
}
