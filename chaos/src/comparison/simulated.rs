//! Three nodes on a simulated clock. Their decisions are the real ones of `ppsw-healing`. Queues,
//! resolvers and mail servers are models, in which nothing takes time.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;
use ppsw_healing::{
    detours::{Carried, Detours, Ends},
    fitness::{self, Checkups, Fitness, MISSING_NAME, Round},
    names::{DnsAnswer, Health, Question, ResolverChoice},
    paths::{Choice, Obstacle, Path, PathOutcome, Search},
};
use ppsw_proto::control::{CheckupReply, FaultKind, SelfCheck};
use rand::{RngExt as _, SeedableRng, rngs::StdRng};

use super::{
    Ledger, MessageState, STANDS_ASIDE,
    schedule::{Domain, Message, NODES, Reputation, Schedule, Server, Trouble, View},
};

const TICK: Duration = Duration::from_millis(500);
/// The ticks between two rounds of checks, and between two attempts for a message.
const ROUND_TICKS: u32 = 4;
/// Long enough for a node to return, and for every message to get past the flaky server.
const TICKS: u32 = 600;

const UNREACHABLE: PathOutcome =
    PathOutcome::Declined { is_permanent: false, obstacle: Some(Obstacle::Unreachable) };

#[derive(Default)]
struct Node {
    detours: Detours<Server>,
    fitness: Fitness,
    checks: Vec<SelfCheck>,
    health: Health,
}

impl Node {
    /// Returns what the node tells its peers about its health.
    fn checkup(&self) -> CheckupReply {
        CheckupReply {
            checks: self.checks.clone(),
            ready: self.fitness.aside.is_none(),
            ..CheckupReply::default()
        }
    }
}

struct Cluster<'a> {
    schedule: &'a Schedule,
    heals: bool,
    rng: StdRng,
    begin: Instant,
    time: Duration,
    nodes: [Node; 3],
    ledger: Ledger,
}

/// Plays a schedule to its end, with or without self-healing.
pub(super) fn run(schedule: &Schedule, heals: bool) -> Ledger {
    let fates = vec![MessageState::Waiting; schedule.messages.len()];
    let mut cluster = Cluster {
        schedule,
        heals,
        rng: StdRng::seed_from_u64(schedule.seed),
        begin: Instant::now(),
        time: Duration::ZERO,
        nodes: Default::default(),
        ledger: Ledger { fates, ..Ledger::default() },
    };
    for tick in 0..TICKS {
        cluster.time = TICK * tick;
        if tick.is_multiple_of(ROUND_TICKS) {
            cluster.check_nodes();
        }
        for (number, message) in schedule.messages.iter().enumerate() {
            let is_due = message.at <= cluster.time
                && (tick as usize + number).is_multiple_of(ROUND_TICKS as usize);
            if is_due && cluster.ledger.fates[number] == MessageState::Waiting {
                cluster.ledger.fates[number] = cluster.attempt(message);
            }
        }
        NODES.into_iter().for_each(|node| cluster.check_detours(node));
    }
    cluster.ledger
}

fn peers(node: u16) -> impl Iterator<Item = u16> {
    NODES.into_iter().filter(move |peer| *peer != node)
}

fn number(node: NodeId) -> u16 {
    u16::try_from(node).unwrap_or_default()
}

fn ends(server: Server) -> Ends {
    (None, SocketAddr::from((Ipv4Addr::new(192, 0, 2, server as u8), 25)))
}

fn self_check(kind: FaultKind, subject: &str, passed: bool) -> SelfCheck {
    SelfCheck { kind: kind.into(), subject: subject.to_owned(), passed }
}

impl Cluster<'_> {
    fn node(&mut self, node: u16) -> &mut Node {
        &mut self.nodes[usize::from(node - 1)]
    }

    fn now(&self) -> Instant {
        self.begin + self.time
    }

    fn has(&self, node: u16, trouble: Trouble) -> bool {
        self.schedule.has(node, trouble, self.time)
    }

    fn blame(&mut self, node: u16, cause: &str) {
        self.ledger.blamed.insert((node, cause.to_owned()));
    }

    fn stands_aside(&self, node: u16) -> bool {
        self.nodes[usize::from(node - 1)].fitness.aside.is_some()
    }

    fn run_self_checks(&mut self) {
        for node in NODES {
            let is_dead = self.has(node, Trouble::DeadResolver);
            let invents = self.schedule.view(node) == View::Invents && !is_dead;
            // On a full link, a round may pass without an answer to the probe or to any entry.
            let is_late =
                self.has(node, Trouble::FullLink) && !self.time.as_secs().is_multiple_of(6);
            self.node(node).checks = vec![
                self_check(FaultKind::Resolver, ".", !is_dead),
                self_check(FaultKind::Resolver, MISSING_NAME, !invents),
                self_check(FaultKind::Disk, "", !self.has(node, Trouble::HangingDisk)),
                self_check(FaultKind::Links, "", !is_late),
            ];
            self.node(node).health =
                if is_dead || invents { Health::Failing } else { Health::Sound };
        }
    }

    /// Lets each node check itself and compare with its peers, and notes the faults it reports.
    fn check_nodes(&mut self) {
        self.run_self_checks();

        let all: Checkups = (1..).zip(self.nodes.iter().map(Node::checkup)).collect();
        for node in NODES {
            let mut peers = all.clone();
            let own = peers.remove(&node.into()).unwrap_or_default().checks;
            let is_mail_stuck = self.has(node, Trouble::HangingDisk);
            let round = Round { own: &own, peers: &peers, is_mail_stuck, may_act: self.heals };
            let now = self.now();
            self.node(node).fitness.update(round, now);

            let mut faults = self.node(node).fitness.faults.clone();
            faults.extend(self.node(node).detours.faults(now));
            for fault in faults {
                self.blame(node, &fitness::label(fault.kind()));
            }
            if self.stands_aside(node) {
                self.blame(node, STANDS_ASIDE);
            }
        }
    }

    fn check_detours(&mut self, node: u16) {
        let now = self.now();
        for check in self.node(node).detours.begin_checks(now) {
            if self.connects(node, check.way) {
                self.node(node).detours.reached(check.ends);
            } else {
                let has_peer_passed = self.connects(number(check.peer), check.way);
                self.node(node).detours.missed(check.ends, has_peer_passed);
            }
        }
    }

    /// Makes one delivery attempt, from the message's own node unless that stands aside.
    fn attempt(&mut self, message: &Message) -> MessageState {
        let home = message.node;
        let leader =
            std::iter::once(home).chain(peers(home)).find(|node| !self.stands_aside(*node));
        let Some(leader) = leader.filter(|node| !self.has(*node, Trouble::HangingDisk)) else {
            return MessageState::Waiting;
        };
        let fate = match self.route(leader, message.domain) {
            Ok(server) => self.deliver(leader, server),
            Err(fate) => fate,
        };
        if fate == MessageState::Failed && leader != home { MessageState::Waiting } else { fate }
    }

    /// Returns the answer of a node's own resolver.
    fn look_up(&self, node: u16, domain: Domain) -> (DnsAnswer, Option<Server>) {
        match self.schedule.mail_host(node, domain) {
            _ if self.has(node, Trouble::DeadResolver) => (DnsAnswer::Failure, None),
            Some(server) => (DnsAnswer::Records, Some(server)),
            None => (DnsAnswer::NoName, None),
        }
    }

    /// Finds the mail host of a domain, with the help of peers if healing is on. If there is none,
    /// the error says what becomes of the message.
    fn route(&mut self, node: u16, domain: Domain) -> Result<Server, MessageState> {
        let (own, server) = match self.look_up(node, domain) {
            (_, Some(Server::Wrong)) if self.heals && self.schedule.view(node) == View::Invents => {
                (DnsAnswer::Failure, None)
            }
            view => view,
        };
        let fate =
            if own == DnsAnswer::NoName { MessageState::Failed } else { MessageState::Waiting };
        if !self.heals || own == DnsAnswer::Records {
            return server.ok_or(fate);
        }
        let health = self.node(node).health;
        let question = Question { own, health, needs_name: true, needs_records: false };
        let mut answers = Vec::new();
        let mut found = None;
        for peer in peers(node) {
            let is_late = self.has(peer, Trouble::SlowResolver) && question.is_believed();
            if is_late || question.is_settled(&answers) {
                continue;
            }
            let (answer, server) = match self.look_up(peer, domain) {
                _ if self.schedule.view(peer) == View::Invents => (DnsAnswer::Failure, None),
                (_, Some(server)) if found.is_some_and(|it| it != server) => {
                    (DnsAnswer::OtherRecords, None)
                }
                view => view,
            };
            found = found.or(server);
            answers.push((peer.into(), answer));
        }
        match question.judge(&answers) {
            ResolverChoice::Own => Err(fate),
            ResolverChoice::Unknown => Err(MessageState::Waiting),
            ResolverChoice::Borrowed(peer) => {
                self.blame(node, "names");
                self.look_up(number(peer), domain).1.ok_or(MessageState::Failed)
            }
        }
    }

    fn connects(&mut self, node: u16, server: Server) -> bool {
        let is_dropped = server == Server::Flaky && self.rng.random_bool(self.schedule.dropped);
        !(self.has(node, Trouble::ClosedPort) || self.has(node, Trouble::SilentPort) || is_dropped)
    }

    fn transact(&mut self, node: u16, server: Server) -> PathOutcome {
        if !self.connects(node, server) {
            return UNREACHABLE;
        }
        match self.schedule.reputation(node) {
            _ if server != Server::Strict => PathOutcome::Accepted,
            Reputation::Good => PathOutcome::Accepted,
            Reputation::Listed => {
                PathOutcome::Declined { is_permanent: true, obstacle: Some(Obstacle::Blocked) }
            }
            Reputation::OutsideSpf => PathOutcome::Declined { is_permanent: true, obstacle: None },
            Reputation::TurnedAway => PathOutcome::Declined { is_permanent: false, obstacle: None },
        }
    }

    fn deliver(&mut self, node: u16, server: Server) -> MessageState {
        let now = self.now();
        let ends = ends(server);
        let mut lenders: Vec<NodeId> =
            peers(node).filter(|_| self.heals).map(NodeId::from).collect();
        let proven = self.node(node).detours.lender(ends, now);
        lenders.sort_by_key(|peer| Some(*peer) != proven);
        let mut search =
            Search::new(1, &lenders, self.node(node).detours.is_unreachable(ends, now));
        let mut outcomes = Vec::new();
        while let Some((path, _)) = search.next_path() {
            let outcome = self.try_path(node, path, server);
            search.hear(0, path, outcome);
            outcomes.push((path, outcome));
        }
        let Choice::Of(path) = search.choice(0) else { return MessageState::Waiting };
        match outcomes.into_iter().find(|(tried, _)| *tried == path) {
            Some((_, PathOutcome::Accepted)) => {}
            Some((_, PathOutcome::Declined { is_permanent: true, .. })) => {
                return MessageState::Failed;
            }
            _ => return MessageState::Waiting,
        }
        if let Path::Through(through) = path {
            let carried = Carried {
                host: format!("{server:?}"),
                domain: String::new(),
                obstacle: search.obstacle(0).unwrap_or(Obstacle::Unreachable),
                through,
                untried: Vec::new(),
                way: server,
            };
            self.node(node).detours.carried(ends, carried, now);
        }
        MessageState::Arrived(server)
    }

    fn try_path(&mut self, node: u16, path: Path, server: Server) -> PathOutcome {
        let now = self.now();
        let ends = ends(server);
        let Path::Through(peer) = path else {
            let outcome = self.transact(node, server);
            if outcome == PathOutcome::Accepted {
                self.node(node).detours.accepted(ends, "");
            } else if outcome != UNREACHABLE {
                self.node(node).detours.reached(ends);
            }
            return outcome;
        };
        if let Some(met) = self.node(node).detours.resting(peer, ends.1, "", now) {
            return met;
        }
        let outcome = self.transact(number(peer), server);
        if matches!(outcome, PathOutcome::Declined { obstacle: Some(_), .. }) {
            self.node(node).detours.rest(peer, ends.1, "", outcome, now);
        }
        outcome
    }
}
