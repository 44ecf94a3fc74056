//! The mail, the faults and the surroundings of one comparison. The simulation and the real servers
//! both follow the same schedule.

use std::{fmt, ops::Range, time::Duration};

use rand::{
    RngExt as _, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::STANDS_ASIDE;

pub(crate) const NODES: [u16; 3] = [1, 2, 3];

/// All faults have ended by then, and all messages have been offered.
pub(crate) const LENGTH: Duration = Duration::from_secs(LENGTH_SECONDS);
const LENGTH_SECONDS: u64 = 26;
const MESSAGES: u64 = 48;

/// A mail server to which the nodes deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server {
    /// It takes all mail.
    Plain,
    /// It judges each node by its [`Reputation`].
    Strict,
    /// It closes connections at random, before its greeting.
    Flaky,
    /// It takes all mail too, but none is meant for it.
    Wrong,
}

/// The domain of a message's recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Domain {
    /// All nodes find this server for it.
    Of(Server),
    /// It does not exist.
    Missing,
    /// It exists, but not in the view [`View::Denies`].
    Hidden,
    /// It has another mail host in the view [`View::Private`].
    Split,
}

pub(crate) const DOMAINS: [Domain; 6] = [
    Domain::Of(Server::Plain),
    Domain::Of(Server::Strict),
    Domain::Of(Server::Flaky),
    Domain::Missing,
    Domain::Hidden,
    Domain::Split,
];

/// The strict server's opinion of a node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reputation {
    Good,
    /// It is on a blocklist.
    Listed,
    /// It is missing from the SPF record.
    OutsideSpf,
    /// It is greeted with `421`.
    TurnedAway,
}

/// A node's view of the DNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    Usual,
    /// Questions about the root zone are refused.
    RefusesRoot,
    /// Every missing name has the address of the wrong server.
    Invents,
    /// The hidden domain does not exist.
    Denies,
    /// The missing domain and the split one lead to the wrong server. All checks pass.
    Private,
}

/// Something that goes wrong at a node for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Connections to mail servers are reset.
    ClosedPort,
    /// Their packets vanish.
    SilentPort,
    DeadResolver,
    /// Each answer takes two seconds.
    SlowResolver,
    /// Clients keep its link full. Nothing is broken.
    FullLink,
    HangingDisk,
}

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) trouble: Trouble,
    pub(crate) nodes: Vec<u16>,
    pub(crate) during: Range<Duration>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub(crate) at: Duration,
    pub(crate) node: u16,
    pub(crate) domain: Domain,
}

/// Everything that a seed determines. Reputations and views hold throughout the run, because
/// otherwise the fate of a message would depend on the exact time of its attempt.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    pub(crate) seed: u64,
    reputations: [Reputation; 3],
    views: [View; 3],
    /// The share of connections that the flaky server closes.
    pub(crate) dropped: f64,
    faults: Vec<Fault>,
    pub(crate) messages: Vec<Message>,
}

impl Schedule {
    pub(crate) fn new(seed: u64) -> Self {
        use Reputation::{Good, Listed, OutsideSpf, TurnedAway};
        use View::{Denies, Invents, Private, RefusesRoot, Usual};
        let mut rng = StdRng::seed_from_u64(seed);
        let reputations = NODES
            .map(|_| pick(&[Good, Good, Good, Listed, Listed, OutsideSpf, TurnedAway], &mut rng));
        let views =
            NODES.map(|_| pick(&[Usual, Usual, Usual, RefusesRoot, Invents, Denies], &mut rng));
        let dropped = pick(&[0.2, 0.5, 0.7], &mut rng);
        let faults = (0..rng.random_range(1..=3)).map(|_| Fault::new(&mut rng)).collect();
        let messages = (0..MESSAGES).map(|number| Message::new(number, &mut rng)).collect();

        let mut schedule = Self { seed, reputations, views, dropped, faults, messages };
        if schedule.has_majority_of_views() && rng.random_bool(0.6) {
            schedule.views[rng.random_range(0..NODES.len())] = Private;
        }
        schedule
    }

    /// Whether a private view can always be outvoted. Nobody could recognise it if it were the only
    /// view left, or if its node took over the mail of another.
    fn has_majority_of_views(&self) -> bool {
        let unreliable = NODES.into_iter().filter(|node| self.has_unreliable_resolver(*node));
        let has_hanging_disk = NODES.iter().any(|node| self.ever_has(*node, Trouble::HangingDisk));
        unreliable.count() <= 1 && !has_hanging_disk
    }

    fn has_unreliable_resolver(&self, node: u16) -> bool {
        self.ever_has(node, Trouble::DeadResolver)
            || self.ever_has(node, Trouble::SlowResolver)
            || self.view(node) == View::Invents
    }

    pub(crate) fn reputation(&self, node: u16) -> Reputation {
        self.reputations[usize::from(node - 1)]
    }

    pub(crate) fn view(&self, node: u16) -> View {
        self.views[usize::from(node - 1)]
    }

    pub(crate) fn has(&self, node: u16, trouble: Trouble, at: Duration) -> bool {
        self.faults_of(node, trouble).any(|fault| fault.during.contains(&at))
    }

    fn ever_has(&self, node: u16, trouble: Trouble) -> bool {
        self.faults_of(node, trouble).next().is_some()
    }

    fn faults_of(&self, node: u16, trouble: Trouble) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |it| it.trouble == trouble && it.nodes.contains(&node))
    }

    /// Returns the mail host of a domain in the view of a node.
    pub(crate) fn mail_host(&self, node: u16, domain: Domain) -> Option<Server> {
        match (domain, self.view(node)) {
            (Domain::Of(server), _) => Some(server),
            (Domain::Missing, View::Invents | View::Private) | (Domain::Split, View::Private) => {
                Some(Server::Wrong)
            }
            (Domain::Missing, _) | (Domain::Hidden, View::Denies) => None,
            (Domain::Hidden | Domain::Split, _) => Some(Server::Plain),
        }
    }

    /// Whether a node really has a fault with this cause at some time.
    pub(crate) fn has_cause(&self, node: u16, cause: &str) -> bool {
        match cause {
            "connect" => {
                self.ever_has(node, Trouble::ClosedPort) || self.ever_has(node, Trouble::SilentPort)
            }
            "blocked" => self.reputation(node) == Reputation::Listed,
            "names" | "resolver" => {
                self.has_unreliable_resolver(node) || self.view(node) == View::Denies
            }
            "disk" | STANDS_ASIDE => self.ever_has(node, Trouble::HangingDisk),
            _ => false,
        }
    }
}

impl Message {
    fn new(number: u64, rng: &mut StdRng) -> Self {
        Self {
            at: Duration::from_millis(number * 500),
            node: pick(&NODES, rng),
            domain: pick(&DOMAINS, rng),
        }
    }
}

impl Fault {
    fn new(rng: &mut StdRng) -> Self {
        use Trouble::{ClosedPort, DeadResolver, FullLink, HangingDisk, SilentPort, SlowResolver};
        let troubles =
            [ClosedPort, ClosedPort, SilentPort, DeadResolver, SlowResolver, FullLink, HangingDisk];
        let trouble = pick(&troubles, rng);
        let mut nodes = NODES.to_vec();
        nodes.shuffle(rng);
        nodes.truncate(pick(&[1, 1, 1, 2, 2, 3], rng));
        nodes.sort_unstable();
        let seconds = pick(&[1, 2, 8, 16, 24], rng);
        let begin = rng.random_range(0..=LENGTH_SECONDS - seconds);
        let during = Duration::from_secs(begin)..Duration::from_secs(begin + seconds);
        Self { trouble, nodes, during }
    }
}

fn pick<T: Copy>(choices: &[T], rng: &mut StdRng) -> T {
    choices.choose(rng).copied().unwrap_or(choices[0])
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}\n{:?}", self.reputations, self.views)?;
        self.faults.iter().try_for_each(|Fault { trouble, nodes, during }| {
            write!(f, "\n{trouble:?} on {nodes:?} during {during:?}")
        })
    }
}
