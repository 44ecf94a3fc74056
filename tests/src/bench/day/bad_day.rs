//! The case `bad-day`: how much the troubles of other mail delay the mail of the day.

use std::{
    fmt::Write as _,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    time::{Duration, Instant},
};

use tokio::task::JoinSet;

use super::{
    Day,
    bulk::{self, Batch, Tally},
    clients,
    paced::Paced,
    sink::Throttle,
    stage::Stage,
    world::{self, DOMAINS, PORT},
};
use crate::{
    bench::{Latencies, PATIENCE, Relay, meter::peak_memory},
    hops, poll,
};

const DEFERRED: usize = 100_000;
/// The deferred mail is for this many domains, whose hosts refuse connections.
const DOWN_DOMAINS: usize = 100;
/// Each gets one message. Their hosts accept connections, and never greet.
const SILENT_DOMAINS: usize = 1_000;
const MERGE: usize = 20_000;
const FLOOD: usize = 2_000;

const PROVIDER: &str = "@provider.example.org";
const PROVIDER_HOST: Ipv4Addr = world::next_hop(DOMAINS + 1);
const MAILBOX: &str = "flooded@site.example";
/// The messages that each accepts in a second.
const PROVIDER_RATE: usize = 20;
const MAILBOX_RATE: usize = 1;

/// The longest durations of the load that fills the caches, and of the good day.
const WARM_UP: Duration = Duration::from_secs(5);
const GOOD_DAY: Duration = Duration::from_secs(45);

/// These follow Postfix's TUNING_README and QSHAPE_README: silent hosts cannot occupy all delivery
/// agents, and the mail merge cannot fill the active queue.
const TUNING: &str = "\
default_process_limit = 1500
smtp_connect_timeout = 5s
smtp_helo_timeout = 30s
qmgr_message_active_limit = 50000
qmgr_message_recipient_limit = 50000
";

struct Plan {
    rate: f64,
    time: Duration,
    deferred: usize,
    silent: Batch,
    merge: Batch,
    flood: Batch,
}

struct Measured {
    good: Paced,
    bad: Paced,
    /// The time until the server had accepted all troubled mail.
    intake: Duration,
    peak_bytes: u64,
}

pub(super) fn run(stage: &mut Stage) {
    let plan = Plan::new(stage);
    for nodes in &stage.clusters {
        hops::add_to_zone(nodes.cluster(), &zone(plan.silent.messages), "provider");
    }
    if let Some(postfix) = &mut stage.postfix {
        postfix.tune(TUNING);
    }
    stage.day.sink.open(PROVIDER_HOST);
    let results = stage.each_once(|day, relay| plan.measure(day, relay));
    println!(
        "{:.0} messages/s for {:?}, beside {} deferred messages, {} silent domains, {} messages \
         for one mailbox, and a mail merge of {}, half of it for a provider that throttles.\n",
        plan.rate,
        plan.time,
        plan.deferred,
        plan.silent.messages,
        plan.flood.messages,
        plan.merge.messages,
    );
    report(&results);
}

impl Plan {
    fn new(stage: &mut Stage) -> Self {
        let rate = stage.rate();
        let batch = |host, sender, messages, sessions, recipient: fn(usize) -> String| Batch {
            client: world::inside(host),
            sender,
            recipient,
            messages: stage.scaled(messages),
            sessions,
        };
        Self {
            rate,
            time: stage.options.time,
            deferred: stage.scaled(DEFERRED),
            silent: batch(38, "alumni@site.example", SILENT_DOMAINS, 3, |number| {
                format!("user@silent{number}.example.org")
            }),
            merge: batch(39, "news@site.example", MERGE, 15, merge_recipient),
            flood: batch(40, "monitor@site.example", FLOOD, 3, |_| MAILBOX.to_owned()),
        }
    }

    fn measure(&self, day: &Day, relay: &dyn Relay) -> Measured {
        let addresses = relay.addresses();
        *day.sink.bulk() = Tally::default();
        rustix::fs::sync();
        day.paced(&addresses, self.rate, self.time.min(WARM_UP));
        // Reading the memory has a cost, which both days must bear.
        let (good, _) =
            peak_memory(relay, || day.paced(&addresses, self.rate, self.time.min(GOOD_DAY)));
        bulk::fill(relay, self.deferred, |number| {
            format!("user{number}@down{}.example.org", number % DOWN_DOMAINS)
        });
        // The kernel accepts the connections, and nobody takes them.
        let listen = |number| TcpListener::bind((silent_host(number), PORT)).unwrap();
        let _silent: Vec<_> = (0..self.silent.messages).map(listen).collect();
        throttle(day, PROVIDER_RATE, MAILBOX_RATE);
        let ((bad, intake), peak_bytes) = peak_memory(relay, || {
            std::thread::scope(|scope| {
                let troubles = scope.spawn(|| self.send_troubles(&addresses));
                (day.paced(&addresses, self.rate, self.time), troubles.join().unwrap())
            })
        });
        eprintln!("from 250 to delivery: {} ms", percentiles(&bad.transits));
        self.account(day, relay);
        Measured { good, bad, intake, peak_bytes }
    }

    const fn batches(&self) -> [Batch; 3] {
        [self.silent, self.merge, self.flood]
    }

    fn send_troubles(&self, addresses: &[SocketAddr]) -> Duration {
        let begun = Instant::now();
        let batches = self.batches().map(|batch| batch.send(addresses.to_vec(), self.time));
        clients::runtime().block_on(async { JoinSet::from_iter(batches).join_all().await });
        begun.elapsed()
    }

    /// Fails unless the queue has as many messages as have not been delivered.
    fn account(&self, day: &Day, relay: &dyn Relay) {
        // The queue can only be counted while nothing leaves it.
        throttle(day, 0, 0);
        let sent = self.deferred + self.batches().iter().map(|it| it.messages).sum::<usize>();
        let delivered = || day.sink.bulk().count();
        let balanced = poll(PATIENCE, || {
            let before = delivered();
            (before + relay.queued() == sent && before == delivered()).then_some(())
        });
        let state = format!("{} were delivered, and {} are queued", delivered(), relay.queued());
        assert!(balanced.is_some(), "{} accepted {sent} messages, but {state}", relay.name());
        assert!(day.sink.take().is_empty(), "{} has sent bounces or duplicates", relay.name());
        eprintln!("of {sent} other messages, {state}");
    }
}

/// Half of the mail merge competes with the mail of the day for its destinations.
fn merge_recipient(number: usize) -> String {
    if number.is_multiple_of(2) {
        return format!("reader{number}{PROVIDER}");
    }
    let domain = number / 2 % usize::from(DOMAINS) + 1;
    format!("reader{number}@{}", world::domain(domain as u8))
}

fn throttle(day: &Day, provider_rate: usize, mailbox_rate: usize) {
    day.sink.throttle(vec![
        Throttle::new(PROVIDER, provider_rate, "450 4.7.28 Rate limit exceeded\r\n"),
        Throttle::new(MAILBOX, mailbox_rate, "450 4.2.1 This user receives mail too fast\r\n"),
    ]);
}

fn silent_host(number: usize) -> Ipv4Addr {
    let [high, low] = u16::try_from(number + 1).unwrap().to_be_bytes();
    Ipv4Addr::new(127, 15, high, low)
}

/// Returns the records of the troubled domains, relative to `example.org`.
fn zone(silent_domains: usize) -> String {
    let mut zone = String::new();
    let mut add = |name: &str, host: Ipv4Addr| {
        writeln!(zone, "{name} 3600 MX 10 mx.{name}\nmx.{name} 3600 A {host}").unwrap();
    };
    for number in 0..DOWN_DOMAINS {
        add(&format!("down{number}"), Ipv4Addr::new(127, 14, 1, number as u8 + 1));
    }
    for number in 0..silent_domains {
        add(&format!("silent{number}"), silent_host(number));
    }
    add("provider", PROVIDER_HOST);
    zone
}

fn percentiles(times: &Latencies) -> String {
    let of = |rank| format!("{:.1}", times.per_mille(rank).as_secs_f64() * 1e3);
    [500, 990, 1_000].map(of).join(" / ")
}

fn report(results: &[(String, Measured)]) {
    println!(
        "| server | day | accepted | refused | connection to 250, p50 / p99 / max ms \
         | 250 to delivery, p50 / p99 / max ms |\n|---|---|---|---|---|---|"
    );
    for (name, measured) in results {
        for (day, paced) in [("good", &measured.good), ("bad", &measured.bad)] {
            println!(
                "| {name} | {day} | {} | {} | {} | {} |",
                paced.accepted,
                paced.refused.len(),
                percentiles(&paced.replies),
                percentiles(&paced.transits),
            );
        }
    }
    println!(
        "\n| server | size from | accepted on the bad day | connection to 250 |\n|---|---|---|---|"
    );
    for (name, measured) in results {
        for (kb, replies) in &measured.bad.replies_by_size {
            println!("| {name} | {kb} KB | {} | {} |", replies.count(), percentiles(replies));
        }
    }
    println!("\nAll accepted mail of the day arrived once. The rest arrived or is still queued.");
    let ratio = |one: &Paced, other: &Paced| {
        one.transits.per_mille(990).div_duration_f64(other.transits.per_mille(990))
    };
    for (name, Measured { good, bad, intake, peak_bytes }) in results {
        println!(
            "{name}: p99 {:.2} times that of its good day; peak {} MiB; accepted the troubled \
             mail in {intake:.0?}",
            ratio(bad, good),
            peak_bytes >> 20,
        );
        if let Some(error) = good.refused.iter().chain(&bad.refused).next() {
            println!("{name}: first refusal: {error}");
        }
    }
    for (name, peer) in &results[1..] {
        println!("ratio to {name}, p99 on the bad day: {:.3}", ratio(&results[0].1.bad, &peer.bad));
    }
}
