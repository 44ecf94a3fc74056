//! The state that the parts of a simulation share: machines, processes and time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MessageId, MutexExt as _, NodeId, PartitionId, UnixMs};
use ppsw_spool::{
    env::sim::SimDisk,
    group::Groups,
    log::{Log, LogError},
    queue::{Salvage, Spool},
};
use rand::RngExt as _;
use tokio::time::sleep;

use super::ledger::Ledger;

/// Wall-clock time at which the simulation begins.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;

/// A command from an operator or the control plane.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Hand a partition over in an orderly way.
    HandOver { partition: PartitionId, to: NodeId },
    /// Take a checkpoint of a partition, and purge the log before it.
    Checkpoint { partition: PartitionId },
    /// Rewrite a message of a partition; by default the oldest.
    Carry { partition: PartitionId, message: Option<MessageId> },
    /// Rewrite all messages of a partition, and write so many entries that a checkpoint can cover the earlier ones.
    Outgrow { partition: PartitionId },
    /// Remove a voter from a partition. `voters::tend` adds it again.
    TakeOut { partition: PartitionId, voter: NodeId },
}

/// The machine of a node, which outlives the process.
pub(crate) struct Machine {
    pub(crate) node: NodeId,
    /// The disk as the current process sees it.
    pub(crate) disk: SimDisk,
    /// Error of the wall clock in milliseconds; positive if it is ahead.
    pub(crate) clock_off: Arc<AtomicI64>,
    /// The longest duration of a write in milliseconds.
    pub(crate) disk_latency: Arc<AtomicU64>,
    pub(crate) cache_bytes: usize,
    pub(crate) commands: VecDeque<Command>,
    /// The process, if one runs.
    pub(crate) life: Option<Life>,
    /// The reason why the process must end.
    pub(crate) failed: Option<Failure>,
}

impl Machine {
    /// Prepares for the next process, after this one was crashed.
    pub(crate) fn forget_process(&mut self) {
        self.disk = self.disk.next_life();
        self.life = None;
        self.failed = None;
        self.commands.clear();
    }
}

/// The reason why a process ended by itself.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The log could not be opened.
    #[error("opening: {0}")]
    Opening(LogError),
    /// The log or a group failed later.
    #[error("{0}")]
    Running(String),
}

/// The parts of a running process that the invariants are checked on.
#[derive(Clone)]
pub(crate) struct Life {
    pub(crate) spool: Spool,
    pub(crate) groups: Groups,
    pub(crate) log: Log,
}

/// The state that everything in a simulation shares.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) ledger: Ledger,
    /// The voters that each partition should have.
    placement: Arc<Mutex<BTreeMap<PartitionId, Vec<NodeId>>>>,
    /// Whether the faults are over. Then sinks accept everything, and clients stop.
    pub(crate) calm: Arc<AtomicBool>,
    /// Whether sinks accept everything from the beginning.
    pub(crate) sinks_accept: bool,
    /// Whether clients also send posts to lists, mail that is held, and requests with keys.
    pub(crate) has_cases: bool,
    /// Whether a log gets damaged. Such a run is short, so its waits are short too.
    pub(crate) has_damage: bool,
    /// Messages of a lost cluster that enter this one.
    pub(crate) salvage: Option<Arc<Salvage>>,
    /// Whether all of them have.
    pub(crate) imported: Arc<AtomicBool>,
    machines: Arc<Mutex<BTreeMap<NodeId, Machine>>>,
}

impl World {
    pub(crate) fn new(
        ledger: Ledger,
        placement: BTreeMap<PartitionId, Vec<NodeId>>,
        machines: BTreeMap<NodeId, Machine>,
    ) -> Self {
        Self {
            ledger,
            placement: Arc::new(Mutex::new(placement)),
            calm: Arc::default(),
            sinks_accept: false,
            has_cases: false,
            has_damage: false,
            salvage: None,
            imported: Arc::default(),
            machines: Arc::new(Mutex::new(machines)),
        }
    }

    pub(crate) fn machines(&self) -> MutexGuard<'_, BTreeMap<NodeId, Machine>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls a function with the machine of a node.
    pub(crate) fn machine<T>(
        &self,
        node: NodeId,
        does: impl FnOnce(&mut Machine) -> T,
    ) -> Option<T> {
        self.machines().get_mut(&node).map(does)
    }

    /// The process of a node, if one runs.
    pub(crate) fn life(&self, node: NodeId) -> Option<Life> {
        self.machine(node, |machine| machine.life.clone()).flatten()
    }

    pub(crate) fn order(&self, node: NodeId, command: Command) {
        self.machine(node, |machine| machine.commands.push_back(command));
    }

    pub(crate) fn placement(&self) -> BTreeMap<PartitionId, Vec<NodeId>> {
        self.placement.locked().clone()
    }

    /// The nodes that should vote somewhere.
    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.placement.locked().values().flatten().copied().collect()
    }

    /// Gives a new node a vote in each partition.
    pub(crate) fn admit(&self, node: NodeId) {
        self.placement.locked().values_mut().for_each(|voters| voters.push(node));
    }

    /// Removes a node that never comes back.
    pub(crate) fn lose(&self, node: NodeId) {
        self.placement.locked().values_mut().for_each(|voters| voters.retain(|it| *it != node));
    }

    pub(crate) fn is_calm(&self) -> bool {
        self.calm.load(Ordering::Relaxed)
    }
}

/// One process of a node, as its tasks see it.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) world: World,
    pub(crate) node: NodeId,
    pub(crate) spool: Spool,
    pub(crate) clock: Arc<SimClock>,
    /// Messages that this process is delivering, or deciding about.
    pub(crate) in_flight: Arc<Mutex<BTreeSet<(PartitionId, MessageId)>>>,
}

impl Process {
    /// The messages in flight, of all partitions.
    pub(crate) fn in_flight(&self) -> MutexGuard<'_, BTreeSet<(PartitionId, MessageId)>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn in_flight_of(&self, partition: PartitionId) -> usize {
        self.in_flight().iter().filter(|(of, _)| *of == partition).count()
    }
}

/// The simulated time, with a wall clock that may be wrong.
pub(crate) struct SimClock {
    pub(crate) off: Arc<AtomicI64>,
}

impl Clock for SimClock {
    fn now(&self) -> UnixMs {
        let true_ms = u64::try_from(now().as_millis()).unwrap_or(u64::MAX);
        UnixMs((EPOCH_MS + true_ms).saturating_add_signed(self.off.load(Ordering::Relaxed)))
    }

    fn instant(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

/// True time since the start of the simulation. Works only on a simulated host.
pub(crate) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Sleeps for a random time, in milliseconds.
pub(crate) async fn pause(ms: std::ops::Range<u64>) {
    let ms = rand::rng().random_range(ms);
    sleep(Duration::from_millis(ms)).await;
}
