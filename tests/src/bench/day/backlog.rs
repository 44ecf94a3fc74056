//! The case `backlog`: the mail store returns while a long queue waits for it.

use std::time::{Duration, Instant};

use super::{
    Day,
    bulk::{self, Tally},
    stage::Stage,
    world::{SITE, STORE},
};
use crate::{
    bench::{Cost, Meter, PATIENCE, Relay, Syncs, meter::peak_memory, time_for},
    watch_for,
};

const MESSAGES: usize = 200_000;

/// The times count from the return of the store.
struct Drained {
    first: Duration,
    last: Duration,
    cost: Cost,
    peak_bytes: u64,
}

pub(super) fn run(stage: &mut Stage) {
    let messages = stage.scaled(MESSAGES);
    let syncs = stage.syncs.clone();
    let results = stage.each_once(|day, relay| measure(day, relay, messages, &syncs));
    println!("{messages} messages of 4 KiB wait. Postfix gets `postqueue -f`, ppswitch nothing.\n");
    println!("| server | first delivery, s | last, s | messages/s | CPU ms a message | peak MiB |");
    println!("|---|---|---|---|---|---|");
    for (name, drained) in &results {
        println!(
            "| {name} | {:.1} | {:.1} | {:.0} | {:.3} | {} |",
            drained.first.as_secs_f64(),
            drained.last.as_secs_f64(),
            messages as f64 / drained.last.as_secs_f64(),
            drained.cost.cpu.as_secs_f64() * 1e3 / messages as f64,
            drained.peak_bytes >> 20,
        );
    }
    println!("\nEach message arrived once, over TLS, and each queue was empty afterwards.");
    for (name, peer) in &results[1..] {
        println!("ratio to {name}, speed: {:.2}", peer.last.div_duration_f64(results[0].1.last));
    }
}

fn measure(day: &Day, relay: &dyn Relay, messages: usize, syncs: &Syncs) -> Drained {
    *day.sink.bulk() = Tally::default();
    day.sink.close(STORE);
    bulk::fill(relay, messages, |number| format!("user{}@{SITE}", number % 30_000));
    let meter = Meter::begin(&[], syncs);
    day.sink.open(STORE);
    let returned = Instant::now();
    relay.announce_return();
    let (last, peak_bytes) = peak_memory(relay, || {
        watch_for("all mail to reach the store", time_for(messages), || {
            (day.sink.bulk().count() == messages).then(|| returned.elapsed())
        })
    });
    let cost = meter.end(&[]);
    watch_for("an empty queue", PATIENCE, || (relay.queued() == 0).then_some(()));
    let tally = day.sink.bulk();
    assert_eq!(tally.count(), messages);
    eprintln!("they were delivered in {last:.1?}");
    Drained { first: tally.first.unwrap() - returned, last, cost, peak_bytes }
}
