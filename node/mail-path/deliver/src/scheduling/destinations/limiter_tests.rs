//! Three nodes and a host with limits, in simulated time.

use std::collections::VecDeque;

use super::*;

const ANNOUNCE_MS: u64 = 200;
const HOST_CONNECTIONS: u32 = 5;
const HOST_RATE: usize = 20;

#[derive(Clone, Copy, Debug)]
struct Trial {
    configured: Limits,
    /// The duration of a transaction.
    latency_ms: u64,
    /// The messages of each node.
    messages: [u32; 3],
    /// When the third node dies. The first takes over its messages.
    kill_ms: u64,
    /// The host refuses everything until then.
    closed_ms: u64,
}

const PLAIN: Trial = Trial {
    configured: Limits { connections: None, rate: None },
    latency_ms: 5,
    messages: [667, 667, 666],
    kill_ms: u64::MAX,
    closed_ms: 0,
};

struct Node {
    limiter: RateLimiter,
    queued: u32,
    idle: u32,
    /// The ends of its transactions, and whether they succeed.
    running: Vec<(u64, bool)>,
}

impl Node {
    fn demand(&self) -> Demand {
        let running = self.running.len() as u32;
        Demand { wanted_connections: self.queued + running, open_connections: self.idle + running }
    }
}

#[derive(Debug, Default)]
struct Tally {
    seconds: f64,
    attempts: u32,
    refused: u32,
    most_connections: u32,
}

fn run(trial: Trial) -> Tally {
    #[allow(clippy::disallowed_methods, reason = "any instant can be the origin of simulated time")]
    let origin = Instant::now();
    let node = |queued| {
        let limiter = RateLimiter { configured: trial.configured, ..RateLimiter::new(origin) };
        Node { limiter, queued, idle: 0, running: Vec::new() }
    };
    let mut nodes = Vec::from(trial.messages.map(node));
    let mut tally = Tally::default();
    let mut accepted = VecDeque::new();
    for ms in 0.. {
        let now = origin + Duration::from_millis(ms);
        if ms == trial.kill_ms {
            nodes[0].queued += nodes.pop().map_or(0, |dead| dead.demand().wanted_connections);
        }
        if nodes.iter().all(|node| node.demand().wanted_connections == 0) {
            return Tally { seconds: ms as f64 / 1_000.0, ..tally };
        }
        accepted.retain(|at| at + 1_000 > ms);
        for number in 0..nodes.len() {
            let demand = nodes[number].demand();
            if ms % ANNOUNCE_MS == 70 * number as u64
                && let Some(news) =
                    nodes[number].limiter.announce(number as u64, demand, now, ms / 1_000)
            {
                let others = nodes.iter_mut().enumerate().filter(|(other, _)| *other != number);
                others.for_each(|(_, other)| {
                    other.limiter.apply_announcement(number as u64, news.clone(), now)
                });
            }
            let connections: u32 = nodes.iter().map(|node| node.demand().open_connections).sum();
            tally.most_connections = tally.most_connections.max(connections);
            let node = &mut nodes[number];
            while let Some(at) = node.running.iter().position(|(end, _)| *end <= ms) {
                if node.running.remove(at).1 {
                    node.idle += 1;
                    node.limiter.note_delivery(now);
                } else {
                    node.queued += 1;
                    node.limiter.slow_down(
                        ("421", <_>::default()),
                        false,
                        node.demand().open_connections,
                        now,
                    );
                }
            }
            let limits = node.limiter.limits(now);
            let running = node.running.len() as u32;
            let allowed =
                limits.map_or(CONNECTIONS_MAX, |it| node.limiter.connections(it, false, now));
            node.idle = node.idle.min(allowed.saturating_sub(running));
            let limits = limits.unwrap_or_default();
            if node.queued == 0
                || running >= allowed
                || !node.limiter.rate_delay(limits, demand, now).is_zero()
            {
                continue;
            }
            node.limiter.start(limits, demand, now);
            tally.attempts += 1;
            if node.idle == 0 && (connections >= HOST_CONNECTIONS || ms < trial.closed_ms) {
                tally.refused += 1;
                node.limiter.slow_down(
                    ("421", <_>::default()),
                    true,
                    node.demand().open_connections,
                    now,
                );
                continue;
            }
            (node.queued, node.idle) = (node.queued - 1, node.idle.saturating_sub(1));
            let is_accepted = accepted.len() < HOST_RATE;
            accepted.extend(is_accepted.then_some(ms));
            tally.refused += u32::from(!is_accepted);
            node.running.push((ms + if is_accepted { trial.latency_ms } else { 1 }, is_accepted));
        }
    }
    tally
}

/// Fast and slow hosts, even and uneven queues, and the death of a node.
fn variants(trial: Trial) -> impl Iterator<Item = Trial> {
    [5, 150].into_iter().flat_map(move |latency_ms| {
        let trial = Trial { latency_ms, ..trial };
        [trial, Trial { messages: [1_900, 100, 0], ..trial }, Trial { kill_ms: 30_000, ..trial }]
    })
}

#[test]
#[ignore = "slow"]
fn nodes_find_the_limits_of_a_host() {
    for trial in variants(PLAIN) {
        let tally = run(trial);
        assert!(2_000.0 / tally.seconds >= 0.75 * HOST_RATE as f64, "{trial:?}: {tally:?}");
        assert!(tally.refused * 15 < tally.attempts, "{trial:?}: {tally:?}");
    }
}

#[test]
#[ignore = "slow"]
fn configured_limits_hold_for_all_nodes_together() {
    let configured = Limits { connections: Some(4), rate: Some(16.0) };
    for trial in variants(Trial { configured, ..PLAIN }) {
        let tally = run(trial);
        assert_eq!(tally.refused, 0, "{trial:?}: {tally:?}");
        assert!(tally.most_connections <= 4, "{trial:?}: {tally:?}");
        assert!((14.5..16.1).contains(&(2_000.0 / tally.seconds)), "{trial:?}: {tally:?}");
    }
}

#[test]
#[ignore = "slow"]
fn nodes_share_one_connection_and_a_low_rate() {
    let configured = Limits { connections: Some(1), rate: Some(0.1) };
    let tally = run(Trial { configured, messages: [10; 3], ..PLAIN });
    assert_eq!((tally.most_connections, tally.refused), (1, 0));
    assert!((280.0..400.0).contains(&tally.seconds), "{tally:?}");
}

#[test]
#[ignore = "slow"]
fn host_that_refuses_everything_is_asked_rarely_until_it_relents() {
    let tally = run(Trial { closed_ms: 300_000, ..PLAIN });
    assert!(tally.refused < 150, "{tally:?}");
    assert!(tally.seconds < 650.0, "{tally:?}");
}

#[test]
fn connections_go_to_those_who_want_them() {
    let shares = |limit, wanted: [u32; 3], turn| {
        [0, 1, 2].map(|node| share_connections(limit, &(0..).zip(wanted).collect(), node, turn))
    };
    assert_eq!(shares(5, [50, 50, 50], 7), [2, 2, 1]);
    assert_eq!(shares(5, [50, 1, 0], 7), [4, 1, 0]);
    assert_eq!(shares(6, [1, 0, 0], 7), [2, 2, 2]);
    assert_eq!([0, 1].map(|turn| shares(1, [5, 5, 5], turn)), [[1, 0, 0], [0, 1, 0]]);
    assert_eq!(shares(1_000, [1, 0, 0], 0), [CONNECTIONS_MAX; 3]);
}
