//! Changes of leadership: which messages wait after them, and what a handover changes in the log.

use std::{sync::atomic::Ordering, time::Duration};

use ppsw_base::Clock as _;

use super::{
    fake::{Mode, NODE, World, world},
    *,
};
use crate::{
    group::{Leadership, Machine, Reply},
    limits::TAKEOVER_GRACE,
    queue::{
        entry::{self, BodyBytes},
        upkeep,
    },
};

const SECOND: Duration = Duration::from_secs(1);

fn accept(world: &World, n: u64, received: u64) -> MessageId {
    let body = BodyBytes::Inline(bytes::Bytes::from_static(b"hello"));
    let envelope = Envelope { received: UnixMs(received), ..envelope(1) };
    assert_eq!(world.fake.append(entry::accept(id(n), envelope, body).payload()), Reply::Done);
    id(n)
}

fn begin(world: &World, ids: &[MessageId]) {
    assert_eq!(world.fake.append(entry::begin(ids)), Reply::Done);
}

fn abort(world: &World, id: MessageId) -> bool {
    world.fake.append(entry::abort(id, false)) == Reply::Done
}

#[tokio::test]
async fn messages_in_flight_wait_after_an_unplanned_takeover() {
    let world = world();
    let all: Vec<_> = (1..=4).map(|n| accept(&world, n, 1_000_000 + n)).collect();
    let (tried, in_flight, deferred, untouched) = (all[0], all[1], all[2], all[3]);
    begin(&world, &all[..3]);
    let done = outcome(tried, 0, AddressStatus::Delivered, true);
    assert_eq!(world.fake.append(entry::outcome(&done)), Reply::Done);
    let later = AddressStatus::Deferred { next_due: UnixMs(2_010_000) };
    assert_eq!(world.fake.append(entry::outcome(&outcome(deferred, 0, later, false))), Reply::Done);
    assert_eq!(world.due(), [in_flight, untouched], "a follower sees the queue as it is");
    world.fake.elect();
    let new = accept(&world, 5, 2_000_000);
    assert_eq!(world.due(), [untouched, new]);
    let end = UnixMs(2_000_000).plus(TAKEOVER_GRACE);
    assert_eq!(world.get(in_flight).unwrap().not_before, end);
    assert_eq!(
        world.get(in_flight).unwrap().recipients[0].next_due,
        UnixMs(1_000_002),
        "untouched"
    );
    assert_eq!(world.get(new).unwrap().not_before, UnixMs(0));

    world.clock.0.store(2_015_000, Ordering::SeqCst);
    assert_eq!(world.due(), [untouched, new, deferred], "its outcome is known");
    world.clock.0.store(end.0, Ordering::SeqCst);
    assert_eq!(world.due(), [in_flight, untouched, new, deferred]);
}

#[tokio::test]
async fn grace_ends_when_a_message_is_changed_or_leadership_is_lost() {
    let world = world();
    let (one, two) = (accept(&world, 1, 1_000_000), accept(&world, 2, 1_000_001));
    begin(&world, &[one, two]);
    world.fake.elect();
    assert_eq!(world.due(), []);
    let next = world.replica.machine.lock().index.next_due();
    assert_eq!(next, Some(UnixMs(2_000_000).plus(TAKEOVER_GRACE)));
    world.fake.append(entry::release(one, Some(UnixMs(1_500_000))));
    assert_eq!(world.due(), [one]);
    world.replica.machine.leadership(Leadership::Following { leader: None });
    assert_eq!(world.due(), [two, one]);
}

#[tokio::test]
async fn outcome_of_the_former_leader_ends_the_wait() {
    let world = world();
    let one = accept(&world, 1, 1_000_000);
    begin(&world, &[one]);
    world.fake.elect();
    let later = outcome(one, 0, AddressStatus::Deferred { next_due: UnixMs(2_000_000) }, false);
    world.replica.record(later.clone(), SECOND).await.unwrap();
    assert_eq!(world.due(), [one]);
    assert_eq!(world.get(one).unwrap().not_before, UnixMs(0));
    // The same outcome again, and one after the message is finished, change nothing.
    let done = outcome(one, 0, AddressStatus::Delivered, true);
    world.replica.record(done.clone(), SECOND).await.unwrap();
    world.replica.record(done, SECOND).await.unwrap();
    world.replica.record(later, SECOND).await.unwrap();
    assert_eq!(world.summary().queued, 0);
}

#[tokio::test]
async fn partial_outcome_keeps_mark_and_wait() {
    let world = world();
    let (message, body) = (id(1), BodyBytes::Inline(bytes::Bytes::from_static(b"hello")));
    world.fake.append(entry::accept(message, envelope(2), body).payload());
    begin(&world, &[message]);
    let early = |recipient| AttemptOutcome {
        partial: true,
        ..outcome(message, recipient, AddressStatus::Delivered, true)
    };
    world.replica.record(early(0), SECOND).await.unwrap();
    world.fake.elect();
    assert_eq!(world.due(), [], "the other recipient may be in flight");
    // The former leader forwards a partial outcome, so its attempt still continues.
    let later = outcome(message, 1, AddressStatus::Deferred { next_due: UnixMs(2_000_000) }, false);
    world.replica.record(AttemptOutcome { partial: true, ..later.clone() }, SECOND).await.unwrap();
    assert_eq!(world.due(), []);
    world.replica.record(later, SECOND).await.unwrap();
    assert_eq!(world.due(), [message]);
}

#[tokio::test]
async fn planned_takeover_has_no_delay() {
    let world = world();
    let old = accept(&world, 1, 1_000_000);
    begin(&world, &[old]);
    world.fake.append(entry::handover(NODE));
    // This mark was already on its way when the attempts ended.
    begin(&world, &[old]);
    world.fake.elect();
    assert_eq!(world.due(), [old]);
    // The replica leads in a later term without a handover in the previous one, so this change was
    // not planned.
    world.fake.elect();
    assert_eq!(world.due(), []);
}

#[tokio::test]
async fn handover_to_another_node_or_in_an_earlier_term_does_not_count() {
    let world = world();
    let old = accept(&world, 1, 1_000_000);
    world.fake.append(entry::handover(NODE + 1));
    begin(&world, &[old]);
    world.fake.elect();
    assert_eq!(world.due(), []);
    world.fake.append(entry::handover(NODE));
    begin(&world, &[old]);
    // Another node may have led and delivered in the next term.
    world.fake.term.fetch_add(1, Ordering::SeqCst);
    world.fake.elect();
    assert_eq!(world.due(), []);
}

#[tokio::test]
async fn simultaneous_attempts_share_one_mark_entry() {
    let world = world();
    world.fake.elect();
    let all: Vec<_> = (0..100).map(|n| accept(&world, n, 1_000_000 + n)).collect();
    let before = world.fake.log.lock().unwrap().len();
    let begin = |id: &MessageId| world.replica.begin(*id);
    let begun = futures::future::join_all(all.iter().map(begin)).await;
    assert!(begun.iter().all(|begun| *begun));
    let entries = world.fake.log.lock().unwrap().len() - before;
    assert!(entries < 10, "{entries} entries");
    // A mark remains until an outcome removes it.
    assert!(begin(&all[0]).await);
    assert_eq!(world.fake.log.lock().unwrap().len() - before, entries);
    let later = AddressStatus::Deferred { next_due: UnixMs(1_000_000) };
    world.replica.record(outcome(all[0], 0, later, false), SECOND).await.unwrap();
    assert!(begin(&all[0]).await);
    assert_eq!(world.fake.log.lock().unwrap().len() - before, entries + 2);
}

#[tokio::test]
async fn attempt_without_a_mark_in_the_log_is_refused() {
    let world = world();
    world.fake.elect();
    let (one, two) = (accept(&world, 1, 1_000_000), accept(&world, 2, 1_000_000));
    world.fake.set(Mode::Elsewhere);
    assert!(!world.replica.begin(one).await);
    world.fake.set(Mode::Commits);
    assert!(world.replica.begin(one).await);
    // The order in the log decides: either the abort comes first, or it is refused.
    assert!(abort(&world, two));
    assert!(!world.replica.begin(two).await);
    assert!(!abort(&world, one));
    assert_eq!(world.due(), [one]);
}

#[tokio::test]
async fn pending_abort_is_forwarded_to_the_new_leader() {
    let world = world();
    let one = accept(&world, 1, 1_000_000);
    world.fake.elect();
    world.replica.enter(one);
    world.replica.leave(one, true);
    assert!(!world.replica.begin(one).await, "its client has got 451");
    world.replica.machine.leadership(Leadership::Following { leader: None });
    *world.fake.leader_known.lock().unwrap() = false;
    upkeep::settle(&world.replica).await.unwrap_err();
    assert!(world.replica.has_pending_abort(one), "not forgotten");
    world.replica.machine.leadership(Leadership::Following { leader: Some(2) });
    *world.fake.leader_known.lock().unwrap() = true;
    upkeep::settle(&world.replica).await.unwrap();
    assert_eq!((world.summary().queued, world.replica.has_pending_abort(one)), (0, false));
}

#[tokio::test]
async fn failed_handover_is_revoked_in_the_log_before_deliveries_resume() {
    let world = world();
    world.fake.elect();
    assert!(world.replica.may_deliver());
    world.replica.hand_over(9, SECOND).await.unwrap_err();
    assert!(!world.replica.is_quiesced(), "resumed");
    assert!(!world.replica.may_deliver(), "but the log still says that node 9 may deliver");
    upkeep::settle(&world.replica).await.unwrap();
    assert!(world.replica.may_deliver());
}

#[tokio::test]
async fn handover_to_itself_does_not_end_deliveries() {
    let world = world();
    world.fake.elect();
    world.replica.hand_over(NODE, SECOND).await.unwrap();
    assert!(world.replica.may_deliver());
}

#[tokio::test]
async fn quiescing_ends_with_the_leadership() {
    let world = world();
    world.fake.elect();
    world.replica.quiesce();
    assert!(!world.replica.may_deliver());
    world.replica.resume();
    assert!(world.replica.may_deliver());
    world.replica.hand_over(2, SECOND).await.unwrap();
    assert!(!world.replica.may_deliver(), "node 2 leads");
    world.fake.elect();
    assert!(world.replica.may_deliver(), "its own leader again");
}

#[tokio::test]
async fn due_messages_are_lent_in_order_and_in_batches() {
    let world = world();
    world.fake.elect();
    let all: Vec<_> = (0..50).map(|n| accept(&world, n, 1_000_000 + n)).collect();
    let now = world.clock.now();
    assert_eq!(world.replica.lend(UnixMs(999_999), Turn::First, 100), []);
    assert_eq!(world.replica.lend(now, Turn::First, 3), all[..3]);
    assert_eq!(world.replica.lend(now, Turn::First, 100), all[3..]);
    world.replica.give_back(all[7]);
    assert_eq!(world.replica.lend(now, Turn::First, 100), [all[7]]);
}

#[tokio::test]
async fn message_is_lent_once_until_it_is_given_back() {
    let world = world();
    world.fake.elect();
    let lend = |now, limit| world.replica.lend(UnixMs(now), Turn::First, limit);
    let old: Vec<_> = (0..5).map(|n| accept(&world, n, 1_000 + n)).collect();
    let future = accept(&world, 5, 3_000);
    assert_eq!(lend(2_000, 3), old[..3]);
    assert_eq!(lend(2_000, 10), old[3..]);
    assert_eq!(lend(2_000, 10), []);
    let slow_upload = accept(&world, 6, 1_000);
    assert_eq!(lend(2_000, 10), [slow_upload]);
    assert_eq!(lend(4_000, 10), [future]);
    assert_eq!(world.replica.backlog(), 0);

    // A change is reported, but does not end the loan.
    world.fake.append(entry::hold(old[0]));
    world.fake.append(entry::release(old[0], Some(UnixMs(1_500))));
    world.fake.append(entry::hold(old[1]));
    world.fake.append(entry::abort(old[2], false));
    assert_eq!(world.replica.take_changed_loans(), old[..3]);
    assert_eq!(world.replica.take_changed_loans(), []);
    assert_eq!(lend(4_000, 10), []);
    for id in &old[..3] {
        world.replica.give_back(*id);
    }
    assert_eq!(lend(4_000, 10), [old[0]]);

    // A rewrite is no change.
    let message = world.get(old[3]).unwrap();
    let applied = world.replica.machine.lock().index.applied().unwrap();
    let body = BodyBytes::Inline(b"hello".as_slice().into());
    let carry = entry::carry(&message, entry::AttemptFlags::default(), applied, body);
    assert_eq!(world.fake.append(carry), Reply::Done);
    assert_eq!(world.replica.take_changed_loans(), []);
    assert_eq!(lend(4_000, 10), []);

    // The next term begins without loans.
    world.fake.elect();
    assert_eq!(lend(4_000, 10).len(), 5);
}
