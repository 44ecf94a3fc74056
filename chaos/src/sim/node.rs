//! A simulated node: the real log, groups and queue of `spool`, on a simulated disk, clock and
//! network. Simple clients and a simple deliverer replace those of ppswd.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::queue as pb;
use ppsw_spool::{
    env::sim::SimDisk,
    group::{Groups, Timing},
    limits::TAKEOVER_GRACE,
    log::{Driver, Log, LogError, Options},
    queue::{Spool, SpoolOptions},
};
use prost::Message as _;
use rand::RngExt as _;
use tokio::time::sleep;

use super::{
    applications, client, deliverer,
    network::{self, RAFT_PORT, SimulatedDialer},
    salvage, staff, voters,
    world::{Command, Failure, Life, Machine, Process, SimClock, World, now},
};

/// Small, so that segments are often begun and reused.
const SEGMENT_BYTES: u64 = 512 * 1024;

/// Longer than any attempt in a run with damage.
const SHORT_GRACE: Duration = Duration::from_secs(2);

/// A checkpoint leaves the last 1,024 entries in the log.
const FILLERS: usize = 1_030;

/// Number of clients of each node. Runs with damage have one, so that thousands of them are affordable.
const CLIENTS: u32 = 3;

/// Runs a node's process until the host crashes.
pub(crate) async fn run(world: World, node: NodeId) -> turmoil::Result {
    let failure = match live(&world, node).await {
        Ok(why) => Failure::Running(why),
        Err(error) => Failure::Opening(error),
    };
    world.machine(node, |machine| machine.failed = Some(failure));
    // The fault injector sees the failure, ends this process, and starts the next one later.
    std::future::pending().await
}

/// Runs the process. Returns the reason why it has to end.
async fn live(world: &World, node: NodeId) -> Result<String, LogError> {
    let given = world.machine(node, |machine| {
        let Machine { disk, clock_off, disk_latency, cache_bytes, .. } = machine;
        (disk.clone(), Arc::clone(clock_off), Arc::clone(disk_latency), *cache_bytes)
    });
    let Some((disk, off, latency, cache_bytes)) = given else {
        return Err(LogError::Misuse(format!("no machine {node}")));
    };
    let options = Options { dir: PathBuf::from("/log"), segment_bytes: SEGMENT_BYTES, cache_bytes };
    let (log, driver) = open(&disk, &options).await?;
    tokio::spawn(driver.run(move || {
        let most = latency.load(Ordering::Relaxed).max(2);
        Duration::from_micros(rand::rng().random_range(200..most * 1000))
    }));
    let clock = Arc::new(SimClock { off });
    let groups = Groups::new(
        node,
        log.clone(),
        clock.clone(),
        Arc::new(SimulatedDialer::new(world.clone())),
        Timing::default(),
    );
    let takeover_grace = if world.has_damage { SHORT_GRACE } else { TAKEOVER_GRACE };
    let options = SpoolOptions { takeover_grace, ..SpoolOptions::default() };
    let spool = Spool::with_options(node, groups.clone(), clock.clone(), options);
    serve(&groups).await?;
    let in_flight = Arc::default();
    let process = Process { world: world.clone(), node, spool: spool.clone(), clock, in_flight };
    for (partition, voters) in &world.placement() {
        if !voters.contains(&node) {
            continue;
        }
        let opened = match spool.open(*partition).await {
            // `voters::tend` tries again.
            Err(LogError::AwaitsEntry(_)) => continue,
            opened => opened?,
        };
        if u64::from(*partition) == node {
            // Succeeds only once. Later starts find the group initialised.
            let _ = opened.group().initialise(voters).await;
        }
    }
    world.machine(node, |machine| {
        machine.life =
            Some(Life { spool: spool.clone(), groups: groups.clone(), log: log.clone() });
    });
    for _ in 0..if world.has_damage { 1 } else { CLIENTS } {
        tokio::spawn(client::run(process.clone()));
    }
    tokio::spawn(deliverer::serve(process.clone()));
    tokio::spawn(deliverer::run(process.clone()));
    tokio::spawn(voters::tend(process.clone()));
    if world.has_cases {
        tokio::spawn(staff::run(process.clone()));
        tokio::spawn(applications::serve(process.clone()));
        tokio::spawn(applications::run(process.clone()));
    }
    if let Some(salvage) = world.salvage.clone() {
        tokio::spawn(salvage::import(process.clone(), salvage));
    }
    tokio::spawn(obey(process));
    Ok(groups.failed().await)
}

/// Opens the log. If the disk is full, waits until there is space.
async fn open(disk: &SimDisk, options: &Options) -> Result<(Log, Driver), LogError> {
    loop {
        match Log::open_driven(Arc::new(disk.clone()), options.clone()) {
            Err(LogError::NoSpace(_)) => sleep(Duration::from_millis(500)).await,
            opened => return opened,
        }
    }
}

async fn serve(groups: &Groups) -> Result<(), LogError> {
    let listener = network::listen(RAFT_PORT)
        .await
        .map_err(|e| LogError::Misuse(format!("listening: {e}")))?;
    let router = tonic::transport::Server::builder()
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(8 << 20)
        .add_routes(groups.service());
    tokio::spawn(network::serve(listener, router));
    Ok(())
}

/// Executes the commands for this node, one after the other.
async fn obey(process: Process) {
    loop {
        sleep(Duration::from_millis(20)).await;
        let next = process.world.machine(process.node, |machine| machine.commands.pop_front());
        let Some(Some(command)) = next else { continue };
        obey_one(&process, command).await;
    }
}

async fn obey_one(process: &Process, command: Command) {
    const DEADLINE: Duration = Duration::from_secs(5);
    let partition = match command {
        Command::HandOver { partition, .. }
        | Command::Checkpoint { partition }
        | Command::Carry { partition, .. }
        | Command::Outgrow { partition }
        | Command::TakeOut { partition, .. } => partition,
    };
    let Some(partition) = process.spool.get(partition) else { return };
    match command {
        Command::HandOver { to, .. } => {
            if !partition.group().leads() {
                return;
            }
            partition.quiesce();
            // Let attempts in flight end first, so that the successor need not wait for the grace
            // period.
            for _ in 0..100 {
                if process.in_flight_of(partition.id()) == 0 {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            if process.in_flight_of(partition.id()) > 0 {
                partition.resume();
                return;
            }
            let moved = partition.hand_over(to, DEADLINE).await;
            process.world.ledger.trace(now(), &format!("hand-over: {}", moved.is_ok()));
        }
        Command::TakeOut { voter, .. } => voters::take_out(process, &partition, voter).await,
        Command::Outgrow { .. } => {
            join_all(partition.list().iter().map(|it| partition.carry(it.id, DEADLINE))).await;
            // An attempt mark for no message changes nothing.
            let kind = Some(pb::spool_entry::Kind::Begin(pb::Begin::default()));
            let filler = Bytes::from(pb::SpoolEntry { version: 1, kind }.encode_to_vec());
            let group = partition.group();
            join_all((0..FILLERS).map(|_| group.propose(filler.clone(), DEADLINE))).await;
        }
        Command::Checkpoint { .. } => {
            let _ = partition.group().checkpoint().await;
        }
        Command::Carry { message, .. } => {
            let message = message.or_else(|| partition.list().first().map(|oldest| oldest.id));
            if let Some(message) = message {
                let carried = partition.carry(message, DEADLINE).await;
                process.world.ledger.trace(now(), &format!("carry: {}", carried.is_ok()));
            }
        }
    }
}
