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
    Request { from: usize, request: Request },
    Answer { from: usize, request: Request, lent: Vec<Answer> },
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
        self.outcome(node, rate, key) == RateOutcome::Within
    }

    fn outcome(&mut self, node: usize, rate: Rate, key: &str) -> RateOutcome {
        self.bursts(rate, key, &[(node, 1)])[0]
    }

    /// Runs sessions at the same time, each with its node and its number of events. A session pauses
    /// only when it has to wait. Returns the outcomes in the order in which they were decided.
    fn bursts(&mut self, rate: Rate, key: &str, sessions: &[(usize, u32)]) -> Vec<RateOutcome> {
        let mut sessions = sessions.to_vec();
        let mut outcomes = Vec::new();
        let mut last_outcome = self.now;
        loop {
            for (node, left) in &mut sessions {
                while *left > 0
                    && let Some(outcome) = self.nodes[*node].charge(rate, rate.id(key), self.now)
                {
                    outcomes.push(outcome);
                    *left -= 1;
                    last_outcome = self.now;
                }
            }
            self.send();
            if sessions.iter().all(|(_, left)| *left == 0) {
                return outcomes;
            }
            assert!(self.now < last_outcome + WAIT_MAX, "{sessions:?} wait too long");
            self.pass(ANSWER_PAUSE);
        }
    }

    fn expect(&mut self, node: usize, rate: Rate, key: &str) {
        self.nodes[node].expect(rate, rate.id(key), self.now);
        self.send();
    }

    fn restart(&mut self, node: usize) {
        self.nodes[node] = Self::new(self.nodes.len(), self.latency).nodes.remove(node);
        self.wire.retain(|(_, to, _)| *to != node);
    }

    /// Restarts a node with the counters that it has saved.
    fn resume(&mut self, node: usize) {
        let saved = self.nodes[node].save(true, self.now);
        self.restart(node);
        saved.into_iter().for_each(|saved| self.nodes[node].restore(saved, self.now));
    }

    fn send(&mut self) {
        let arrival = self.now + self.latency;
        for from in 0..self.nodes.len() {
            for (to, request) in self.nodes[from].requests(self.now) {
                self.wire.push((arrival, to as usize, Packet::Request { from, request }));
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
                Packet::Request { from, request } => {
                    let lend = |share| self.nodes[to].lend(share, self.now);
                    let lent = request.shares.iter().map(lend).collect();
                    let answer = Packet::Answer { from: to, request, lent };
                    self.wire.push((self.now + self.latency, from, answer));
                }
                Packet::Answer { from, request, lent } => {
                    self.nodes[to].borrow(from as NodeId, &request, &lent, self.now);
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
    let mut cluster = Cluster::new(3, 2 * MS);
    let rate = rate("60/1h");
    // After the connection, HELO and MAIL.
    for _ in 0..3 {
        cluster.expect(0, rate, "a");
        cluster.pass(5 * MS);
    }
    let since = cluster.now;
    assert_eq!((0..100).filter(|_| cluster.event(0, rate, "a")).count(), 60);
    assert_eq!(cluster.now, since);
    // What was borrowed and not used goes back.
    cluster.expect(1, rate, "b");
    cluster.pass(Duration::from_secs(3));
    cluster.pass(10 * MS);
    let since = cluster.now;
    assert_eq!(cluster.bursts(rate, "b", &[(0, 25), (1, 25), (2, 25)]), [RateOutcome::Within; 75]);
    assert_eq!(cluster.now, since);
}

fn count(outcomes: &[RateOutcome], wanted: RateOutcome) -> u32 {
    outcomes.iter().map(|outcome| u32::from(*outcome == wanted)).sum()
}

#[test]
fn pipelined_recipients_get_the_whole_rate() {
    for times in [1, 3, 100, 1000] {
        let mut cluster = Cluster::new(3, 2 * MS);
        let rate = rate(&format!("{times}/1h"));
        let outcomes = cluster.bursts(rate, "a", &[(0, times + 5)]);
        assert_eq!(count(&outcomes, RateOutcome::Within), times);
        assert_eq!(count(&outcomes, RateOutcome::Over), 5);
    }
}

#[test]
fn client_that_is_over_the_rate_waits_only_once() {
    let mut cluster = Cluster::new(3, 2 * MS);
    let rate = rate("60/1h");
    cluster.bursts(rate, "a", &[(0, 60), (1, 60)]);
    let since = cluster.now;
    assert_eq!(cluster.bursts(rate, "a", &[(2, 200)]), [RateOutcome::Over; 200]);
    assert!(cluster.now - since < 50 * MS, "{:?}", cluster.now - since);
}

#[test]
fn high_rate_is_exceeded_although_tokens_keep_coming() {
    for times in [10, 100, 1000, 10_000] {
        let mut cluster = Cluster::new(3, 2 * MS);
        let rate = rate(&format!("{times}/1s"));
        // No node exceeds the rate by itself.
        let outcomes = cluster.bursts(rate, "a", &[(0, times), (1, times), (2, times)]);
        assert!(count(&outcomes, RateOutcome::Over) > times, "{times}");
    }
}

#[test]
fn rate_is_unknown_while_its_rest_is_on_a_silent_node() {
    let mut cluster = Cluster::new(3, 2 * MS);
    let rate = rate("60/1h");
    cluster.down.insert(2);
    let outcomes = cluster.bursts(rate, "a", &[(0, 60)]);
    assert_eq!(
        (count(&outcomes, RateOutcome::Within), count(&outcomes, RateOutcome::Unknown)),
        (50, 10)
    );
    // Nobody waits for that node again.
    let since = cluster.now;
    assert_eq!(count(&cluster.bursts(rate, "b", &[(0, 60)]), RateOutcome::Unknown), 10);
    assert!(cluster.now - since < 100 * MS, "{:?}", cluster.now - since);

    cluster.down.clear();
    cluster.pass(Duration::from_secs(2));
    let outcomes = cluster.bursts(rate, "a", &[(0, 11)]);
    assert_eq!(
        (count(&outcomes, RateOutcome::Within), count(&outcomes, RateOutcome::Over)),
        (10, 1)
    );
}

#[test]
fn tokens_that_are_lost_in_a_restart_are_not_taken_for_events() {
    for times in [1, 3, 100] {
        let rate = rate(&format!("{times}/1h"));
        let mut unknown = 0;
        for node in 0..3 {
            let mut cluster = Cluster::new(3, MS);
            cluster.bursts(rate, "a", &[(node, times)]);
            (0..times).for_each(|_| cluster.nodes[node].refund(rate, rate.id("a"), cluster.now));
            cluster.restart(node);
            let outcomes = cluster.bursts(rate, "a", &[((node + 1) % 3, times)]);
            assert_eq!(count(&outcomes, RateOutcome::Over), 0, "{times} at node {node}");
            unknown += count(&outcomes, RateOutcome::Unknown);
        }
        assert!(unknown > 0, "no token of {times} was lost");
    }
}

#[test]
#[ignore = "slow"]
fn steady_stream_on_all_nodes_exceeds_the_rate() {
    for (times, percent) in [(3, 200), (60, 120), (60, 200), (1000, 120)] {
        let mut cluster = Cluster::new(3, MS);
        let rate = rate(&format!("{times}/1h"));
        let per_hour = times * percent / 100;
        let outcomes: Vec<_> = (0..10 * per_hour as usize)
            .map(|event| {
                cluster.pass(rate.time / per_hour);
                cluster.outcome(event % 3, rate, "a")
            })
            .collect();
        let over = count(&outcomes, RateOutcome::Over);
        let unknown = count(&outcomes, RateOutcome::Unknown);
        assert!(over > unknown, "{over} over and {unknown} unknown at {percent} % of {times}");
    }
}

#[test]
fn silent_node_is_not_asked_for_tokens() {
    let mut cluster = Cluster::new(3, 2 * MS);
    let rate = rate("60/1h");
    cluster.down.insert(2);
    cluster.expect(0, rate, "a");
    cluster.pass(search::ANSWER_TIME_MAX);
    cluster.nodes[0].expect(rate, rate.id("b"), cluster.now);
    let requests = cluster.nodes[0].requests(cluster.now);
    assert!(requests[&1].shares[0].wants && !requests[&2].shares[0].wants, "{requests:?}");
}

proptest! {
    /// While all nodes answer, no event within the rate is refused, wherever the tokens are.
    #[test]
    #[ignore = "slow"]
    fn events_within_the_rate_pass_at_any_node(
        nodes in 2..6_usize,
        latency in prop_oneof![0..5_u32, 5..60_u32],
        // Each step has sessions that run at the same time, and a pause after them.
        steps in proptest::collection::vec(
            (proptest::collection::vec((0..30_usize, prop_oneof![0..3_u32, 0..80_u32]), 1..4), 0..300_u32),
            1..5,
        ),
    ) {
        let times = steps.iter().flat_map(|(sessions, _)| sessions).map(|(_, events)| events).sum();
        let Some(rate) = Rate::new(times, Duration::from_secs(86_400)) else { return Ok(()) };
        let mut cluster = Cluster::new(nodes, latency * MS);
        for (mut sessions, pause) in steps {
            for (node, _) in &mut sessions {
                *node %= nodes;
                cluster.expect(*node, rate, "a");
                cluster.pass(5 * MS);
            }
            let outcomes = cluster.bursts(rate, "a", &sessions);
            prop_assert!(outcomes.iter().all(|it| *it == RateOutcome::Within), "{outcomes:?}");
            cluster.pass(pause * MS);
        }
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
        for hour in 0..3 {
            let since = cluster.now;
            assert!(cluster.event(others[hour % 2], rate, "a"), "{down} is down, hour {hour}");
            assert!(!others.iter().any(|node| cluster.event(*node, rate, "a")), "{down} is down");
            // Each of the two nodes waits once before it regards the third as silent.
            let detection = if hour == 0 { 2 * search::ANSWER_TIME_MAX } else { Duration::ZERO };
            assert!(
                cluster.now - since < detection + 100 * MS,
                "events wait too long in hour {hour}"
            );
            cluster.pass(Duration::from_secs(3600));
        }
    }
}

#[test]
#[ignore = "slow"]
fn known_keys_are_limited_although_the_table_is_full() {
    let (mut table, rate, now) = (Table::default(), rate("1/1h"), SystemClock.instant());
    let mut over = |key: usize, now| {
        table.charge(rate, rate.id(&key.to_string()), now) == Some(RateOutcome::Over)
    };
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
    #[ignore = "slow"]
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
        // A node without tokens that reaches no other lets the first event through. With a rate of
        // one, there are two such nodes.
        let on_credit = if times == 1 { 2.0 } else { 1.0 };
        for (number, since) in passed.iter().enumerate() {
            for (later, until) in passed.iter().enumerate().skip(number) {
                let time = until.saturating_duration_since(*since).as_secs_f64();
                let most = (1.3 + time / seconds as f64) * f64::from(times) + on_credit;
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

#[test]
fn refunded_tokens_are_available_at_every_node() {
    for times in [1, 2, 3, 100] {
        let rate = rate(&format!("{times}/1d"));
        for first in 0..3 {
            let mut cluster = Cluster::new(3, MS);
            cluster.bursts(rate, "a", &[(first, times)]);
            (0..times).for_each(|_| cluster.nodes[first].refund(rate, rate.id("a"), cluster.now));
            // These connections borrow, and use nothing.
            for node in [0, 1, 2, 0, 1, 2] {
                cluster.expect(node, rate, "a");
                cluster.pass(Duration::from_secs(3));
            }
            let outcomes = cluster.bursts(rate, "a", &[((first + 1) % 3, times)]);
            assert_eq!(count(&outcomes, RateOutcome::Within), times, "{times} at node {first}");
            let more = cluster.bursts(rate, "a", &[(first, times), ((first + 2) % 3, times)]);
            assert!(count(&more, RateOutcome::Within) <= times / 4, "{times} at node {first}");
        }
    }
}

#[test]
fn restart_neither_renews_a_rate_nor_loses_its_rest() {
    for nodes in [1, 3] {
        for (times, before) in [(1, 0), (1, 1), (3, 1), (20, 5), (20, 20), (500, 300)] {
            let rate = rate(&format!("{times}/1d"));
            let mut cluster = Cluster::new(nodes, MS);
            cluster.expect(0, rate, "a");
            cluster.bursts(rate, "a", &[(0, before)]);
            // The loans are still running.
            cluster.pass(100 * MS);
            (0..nodes).for_each(|node| cluster.resume(node));
            cluster.pass(Duration::from_secs(10));
            let outcomes = cluster.bursts(rate, "a", &[(nodes - 1, times)]);
            let passed = before + count(&outcomes, RateOutcome::Within);
            let expected = times..=times + times / 4;
            assert!(expected.contains(&passed), "{passed} of {times} with {nodes} nodes");
            assert_eq!(count(&outcomes, RateOutcome::Unknown), 0, "{times} with {nodes} nodes");
        }
    }
}

#[test]
fn idle_connections_do_not_raise_the_limit() {
    let rate = rate("60/1m");
    let mut cluster = Cluster::new(3, MS);
    for turn in 0..600 {
        cluster.expect(turn % 3, rate, "a");
        cluster.pass(400 * MS);
    }
    let outcomes = cluster.bursts(rate, "a", &[(0, 60), (1, 60), (2, 60)]);
    assert!(
        count(&outcomes, RateOutcome::Within) <= 80,
        "{}",
        count(&outcomes, RateOutcome::Within)
    );
}
