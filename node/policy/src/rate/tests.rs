use std::collections::BTreeSet;

use ppsw_mail::message::date::parse_exim_time;
use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);

fn rate(text: &str) -> Rate {
    Rate::parse(text, parse_exim_time).unwrap()
}

/// Nodes that share their limits over a simulated network.
struct Cluster {
    nodes: Vec<Table>,
    down: BTreeSet<usize>,
    now: Instant,
    latency: Duration,
    /// Packets in transit, each with its time of arrival and its receiver.
    wire: Vec<(Instant, usize, Packet)>,
}

enum Packet {
    Request { from: usize, shares: Vec<Share> },
    Answer { from: usize, shares: Vec<Share>, lent: Vec<u32> },
}

impl Cluster {
    fn new(nodes: usize, latency: Duration) -> Self {
        let ids: Vec<NodeId> = (0..nodes as u64).collect();
        let table = |own: &NodeId| {
            let mut table = Table::default();
            table.share_among(&ids, *own);
            table
        };
        let nodes = ids.iter().map(table).collect();
        let (down, wire) = (BTreeSet::new(), Vec::new());
        Self { nodes, down, now: SystemClock.instant(), latency, wire }
    }

    /// Returns whether an event is let through.
    fn event(&mut self, node: usize, rate: Rate, key: &str) -> bool {
        loop {
            let over = self.nodes[node].is_over(rate, rate.id(key), self.now);
            self.send();
            if let Some(over) = over {
                return !over;
            }
            self.pass(MS);
        }
    }

    fn expect(&mut self, node: usize, rate: Rate, key: &str) {
        self.nodes[node].expect(rate, rate.id(key), self.now);
        self.send();
    }

    fn send(&mut self) {
        let arrival = self.now + self.latency;
        for from in 0..self.nodes.len() {
            for (to, shares) in self.nodes[from].requests(self.now) {
                self.wire.push((arrival, to as usize, Packet::Request { from, shares }));
            }
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.send();
            let Some(next) = (0..self.wire.len()).min_by_key(|at| self.wire[*at].0) else { break };
            if self.wire[next].0 > end {
                break;
            }
            let (arrival, to, packet) = self.wire.remove(next);
            self.now = self.now.max(arrival);
            let (Packet::Request { from, .. } | Packet::Answer { from, .. }) = packet;
            if self.down.contains(&to) || self.down.contains(&from) {
                continue;
            }
            match packet {
                Packet::Request { from, shares } => {
                    let lent = shares.iter().map(|s| self.nodes[to].lend(s, self.now)).collect();
                    let answer = Packet::Answer { from: to, shares, lent };
                    self.wire.push((self.now + self.latency, from, answer));
                }
                Packet::Answer { from, shares, lent } => {
                    for (share, lent) in shares.iter().zip(lent) {
                        self.nodes[to].borrow(from as NodeId, share, lent, self.now);
                    }
                }
            }
        }
        self.now = end;
        self.send();
    }
}

#[tokio::test]
async fn each_key_has_its_own_counter_for_each_rate() {
    let rates = Rates::default();
    for _ in 0..3 {
        assert!(!rates.is_over(rate("3/1h"), "a").await);
    }
    assert!(rates.is_over(rate("3/1h"), "a").await);
    assert!(!rates.is_over(rate("3/1h"), "b").await);
    assert!(!rates.is_over(rate("3/2h"), "a").await);
}

#[test]
fn invalid_rates_are_refused() {
    for bad in ["", "3", "3/", "0/1h", "-1/1h", "3/0s", "x/1h", "4294967296/1h"] {
        assert_eq!(Rate::parse(bad, parse_exim_time), None, "{bad}");
    }
}

#[test]
fn lone_node_permits_a_burst_and_then_the_rate() {
    let (mut one, rate) = (Cluster::new(1, MS), rate("10/10m"));
    let passed = |one: &mut Cluster| (0..100).filter(|_| one.event(0, rate, "a")).count();
    assert_eq!(passed(&mut one), 10);
    one.pass(Duration::from_secs(59));
    assert_eq!(passed(&mut one), 0);
    one.pass(Duration::from_secs(1));
    assert_eq!(passed(&mut one), 1);
    one.pass(Duration::from_secs(3600));
    assert_eq!(passed(&mut one), 10);
}

#[test]
fn burst_on_all_nodes_at_once_is_limited() {
    for nodes in [2, 3, 5] {
        for times in [1, 2, 3, 4, 5, 10, 60, 1000] {
            let rate = Rate::new(times, Duration::from_secs(3600)).unwrap();
            let mut cluster = Cluster::new(nodes, 2 * MS);
            // As sessions do when a client connects, which may send its first message at once.
            (0..nodes).for_each(|node| cluster.expect(node, rate, "a"));
            let mut passed = 0;
            for _ in 0..times {
                for node in 0..nodes {
                    passed += u32::from(cluster.event(node, rate, "a"));
                }
                cluster.pass(MS);
            }
            assert!(passed * 10 <= times * 13, "{passed} of {times} with {nodes} nodes");
            assert!(passed >= times, "{passed} of {times} with {nodes} nodes");
        }
    }
}

#[test]
fn client_of_one_node_gets_the_whole_rate() {
    // With one of three nodes down, its tokens are missing.
    for (times, least) in [(1, 1), (2, 1), (3, 2), (5, 4), (60, 50), (1000, 830)] {
        let rate = Rate::new(times, Duration::from_secs(3600)).unwrap();
        for (down, least) in [(None, times), (Some(2), least)] {
            let mut cluster = Cluster::new(3, 2 * MS);
            cluster.down.extend(down);
            let mut passed = 0;
            for _ in 0..times {
                passed += u32::from(cluster.event(0, rate, "a"));
                cluster.pass(5 * MS);
            }
            assert!(passed >= least, "{passed} of {times}, {down:?} is down");
        }
    }
}

#[test]
fn recipients_of_one_message_pass_without_a_pause() {
    let (mut cluster, rate) = (Cluster::new(3, 2 * MS), rate("60/1h"));
    // After the connection, HELO and MAIL.
    for _ in 0..3 {
        cluster.expect(0, rate, "a");
        cluster.pass(5 * MS);
    }
    assert_eq!((0..100).filter(|_| cluster.event(0, rate, "a")).count(), 60);
    // What was borrowed and not used goes back.
    cluster.expect(1, rate, "b");
    cluster.pass(Duration::from_secs(3));
    cluster.pass(10 * MS);
    for node in 0..3 {
        assert_eq!((0..100).filter(|_| cluster.event(node, rate, "b")).count(), 25);
    }
}

#[test]
fn small_rate_lets_the_first_event_through_at_any_node() {
    let rate = rate("1/1h");
    for first in 0..3 {
        let mut cluster = Cluster::new(3, 2 * MS);
        assert!(cluster.event(first, rate, "a"), "node {first}");
        for node in [0, 1, 2, 0, 1, 2] {
            cluster.pass(Duration::from_secs(300));
            assert!(!cluster.event(node, rate, "a"), "node {node} after {first}");
        }
        cluster.pass(Duration::from_secs(2 * 3600));
        assert!(cluster.event((first + 1) % 3, rate, "a"));
    }
}

#[test]
fn small_rate_lets_an_event_through_although_a_node_is_down() {
    let rate = rate("1/1h");
    for down in 0..3 {
        let mut cluster = Cluster::new(3, 2 * MS);
        cluster.down.insert(down);
        let others = [(down + 1) % 3, (down + 2) % 3];
        let since = cluster.now;
        for hour in 0..3 {
            assert!(cluster.event(others[hour % 2], rate, "a"), "{down} is down, hour {hour}");
            assert!(!others.iter().any(|node| cluster.event(*node, rate, "a")), "{down} is down");
            cluster.pass(Duration::from_secs(3600));
        }
        assert!(cluster.now - since < Duration::from_secs(3 * 3600 + 2), "events wait too long");
    }
}

#[test]
fn known_keys_are_limited_although_the_table_is_full() {
    let (mut table, rate, now) = (Table::default(), rate("1/1h"), SystemClock.instant());
    let mut over =
        |key: usize, now| table.is_over(rate, rate.id(&key.to_string()), now) == Some(true);
    for key in 0..table::COUNTERS_MAX {
        assert!(!over(key, now));
    }
    assert!(over(0, now));
    assert!(!over(table::COUNTERS_MAX, now) && !over(table::COUNTERS_MAX, now), "not counted");
    // The counters have expired.
    let later = now + Duration::from_secs(3600);
    assert!(!over(table::COUNTERS_MAX, later) && over(table::COUNTERS_MAX, later));
}

#[derive(Clone, Debug)]
enum Step {
    Events(usize, u32),
    Expect(usize),
    Pass(u64),
    Down(usize),
    Up,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..3_usize, 1..80_u32).prop_map(|(node, count)| Step::Events(node, count)),
        2 => (0..3_usize).prop_map(Step::Expect),
        4 => (0..3_000_u64).prop_map(Step::Pass),
        1 => (0..3_usize).prop_map(Step::Down),
        1 => Just(Step::Up),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Whatever fails, and whenever clients come: in each period, all nodes together let through at
    /// most 1.3 times what one would, after a burst.
    #[test]
    fn nodes_together_keep_to_the_rate(
        steps in proptest::collection::vec(step(), 1..60),
        times in 1..80_u32,
        seconds in 60..7_200_u64,
    ) {
        let rate = Rate::new(times, Duration::from_secs(seconds)).unwrap();
        let mut cluster = Cluster::new(3, 3 * MS);
        let mut passed: Vec<Instant> = Vec::new();
        for step in steps {
            match step {
                Step::Events(node, count) => {
                    for _ in 0..count {
                        if cluster.event(node, rate, "a") {
                            passed.push(cluster.now);
                        }
                        cluster.pass(MS);
                    }
                }
                Step::Expect(node) => cluster.expect(node, rate, "a"),
                Step::Pass(ms) => cluster.pass(Duration::from_millis(ms)),
                Step::Down(node) => drop(cluster.down.insert(node)),
                Step::Up => cluster.down.clear(),
            }
        }
        for (number, since) in passed.iter().enumerate() {
            for (later, until) in passed.iter().enumerate().skip(number) {
                let time = until.saturating_duration_since(*since).as_secs_f64();
                let most = 1.3 * f64::from(times) + time / seconds as f64 * f64::from(times) + 1.0;
                let count = later - number + 1;
                prop_assert!(count as f64 <= most, "{} events in {} s", count, time);
            }
        }
    }
}

#[test]
fn refunds_restore_borrowed_tokens_but_never_raise_the_limit() {
    for times in [1, 300] {
        let rate = rate(&format!("{times}/1d"));
        for node in 0..3 {
            let mut cluster = Cluster::new(3, MS);
            for _ in 0..4 {
                let passes = |_: &usize| {
                    cluster.pass(3 * MS);
                    cluster.event(node, rate, "a")
                };
                assert_eq!((0..times + 5).filter(passes).count(), times);
                for _ in 0..times + 5 {
                    cluster.nodes[node].refund(rate, rate.id("a"), cluster.now);
                }
            }
        }
    }
}
