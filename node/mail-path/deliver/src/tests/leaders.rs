//! Mail that waits for its turn: no event is missed, whatever happens to the leader, and it follows a new policy.

use std::sync::{Arc, atomic::Ordering};

use ppsw_interface::{Verb, parts::Deliveries as _};
use ppsw_proto::control::SchedulerState;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    fake::id,
    world::{Site, ip, pass, routes, via},
};

const SEEDS: u64 = 20;
const EVENTS: usize = 150;
const POLICY: &str = r#"destination "paced" hosts="mx.paced.example" rate="4/1s" connections=2"#;
const RECIPIENTS: [&str; 3] = ["a@paced.example", "a@paced.example", "b@free.example"];

/// Longer than the takeover grace and the whole queue, but much shorter than the review of waiting mail, which
/// would hide a missed event.
const SECONDS_TO_EMPTY: f64 = 120.0;

async fn unsteady_leader(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let paced = (RECIPIENTS[0].to_owned(), via(&[("mx.paced.example", &[ip(1)])]));
    let free = (RECIPIENTS[2].to_owned(), via(&[("mx.free.example", &[ip(2)])]));
    let table = routes(POLICY, [paced, free]);
    let routing_version = Arc::clone(&table.moved);
    let site = Site::new(table, |_, _| None);
    let setting = &site.setting;

    let mut sent = Vec::new();
    for _ in 0..40 {
        sent.push(site.send("s@s.example", &RECIPIENTS[..1], ""));
    }
    pass(1.0).await;
    let last = id(sent[39]);
    assert_eq!(setting.deliverer.scheduler_state(1, last), SchedulerState::WaitingForSlot);

    for _ in 0..EVENTS {
        let number = *sent.choose(&mut random).unwrap();
        // A command may fail, for example because its message has left.
        match random.random_range(0..10) {
            0 => _ = setting.group.elect(),
            1 => setting.group.lease.store(random.random_bool(0.7), Ordering::SeqCst),
            2 => _ = routing_version.fetch_not(Ordering::SeqCst),
            3 => _ = site.operate(number, Verb::Hold).await,
            4 => _ = site.operate(number, Verb::Release).await,
            5 => _ = site.operate(number, Verb::Retry).await,
            _ => {
                sent.push(site.send("s@s.example", &[RECIPIENTS.choose(&mut random).unwrap()], ""))
            }
        }
        pass(*[0.0, 0.001, 0.05, 0.3].choose(&mut random).unwrap()).await;
    }

    setting.group.lease.store(true, Ordering::SeqCst);
    for held in Vec::from_iter(setting.queue.held()) {
        site.operate(held.id.counter, Verb::Release).await.unwrap();
    }
    pass(SECONDS_TO_EMPTY).await;
    let mut delivered = Vec::from_iter(site.delivered().iter().map(|seen| seen.number()));
    delivered.sort_unstable();
    assert_eq!(delivered, sent, "seed {seed}");
    assert_eq!(setting.queue.backlog(), 0, "seed {seed}");
    for number in sent {
        let state = setting.deliverer.scheduler_state(1, id(number));
        assert_eq!(state, SchedulerState::Unspecified, "seed {seed}: message {number}");
    }
}

#[test]
#[ignore = "slow"]
fn every_message_leaves_once_across_changes_of_leader() {
    for seed in 0..SEEDS {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().start_paused(true).build().unwrap().block_on(unsteady_leader(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_message_follows_a_new_policy() {
    let old = (RECIPIENTS[0].to_owned(), via(&[("mx.paced.example", &[ip(1)])]));
    let new = (RECIPIENTS[0].to_owned(), via(&[("mx.free.example", &[ip(2)])]));
    let mut table = routes(POLICY, [old]);
    table.moved_routes = routes("", [new]).routes;
    let has_moved = Arc::clone(&table.moved);
    let site = Site::new(table, |_, _| None);
    pass(1.0).await;
    for _ in 0..40 {
        site.send("s@s.example", &RECIPIENTS[..1], "");
    }
    pass(1.0).await;
    has_moved.store(true, Ordering::SeqCst);
    pass(200.0).await;
    let delivered = site.delivered();
    assert_eq!(delivered.len(), 40);
    let moved = delivered.iter().filter(|seen| seen.host == ip(2)).count();
    assert!(moved >= 30, "{moved}");
}
