//! A cluster loses all disks but one, and perhaps some bits of that. What is left enters a new
//! cluster, as with `ppswd salvage`, and must be delivered there once.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use memchr::memmem;
use ppsw_base::{MessageId, NodeId, PartitionId};
use ppsw_spool::{
    env::sim::SimDisk,
    group::Reply,
    log::LogError,
    queue::{Damage, Import, Salvage, Salvaged},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;
use turmoil::Sim;

use super::{
    SeedResult, client, cluster,
    deliverer::Content,
    ledger::Ledger,
    world::{Command, Process, World, now},
};
use crate::checker::{Answer, Item, body_hash};

const NODES: [NodeId; 3] = [1, 2, 3];

/// Leaders are elected within two seconds. Then there is mail for a while.
const LOAD: Duration = Duration::from_secs(5);

/// Time between two checkpoints or rewrites.
const UPKEEP: Duration = Duration::from_millis(300);

/// The new cluster must have delivered everything within this time.
const DELIVERY_MAX: Duration = Duration::from_secs(60);

/// Messages up to this length are in one entry.
const WHOLE_BYTES_MAX: usize = 60_100;

/// Partition of the new cluster that the messages enter.
const INTO: PartitionId = 1;

const COMMIT_DEADLINE: Duration = Duration::from_secs(20);

/// The log of a disk.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The messages that were found in a log, by what is left to deliver.
type SalvagedItems = BTreeMap<Item, MessageId>;

/// Runs one seed.
pub(crate) fn simulate(seed: u64) -> SeedResult {
    run(seed).unwrap_or_else(|error| SeedResult::broken(seed, &error.to_string()))
}

fn run(seed: u64) -> Result<SeedResult, Box<dyn Error>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let old = cluster::world(&mut rng, &NODES);
    let mut sim = cluster::start(&mut rng, &old, &NODES);
    load(&mut sim, &old, &mut rng)?;
    drop(sim);
    let mut files = last_disk(&old, &mut rng);
    let mut world = cluster::world(&mut rng, &NODES);
    let ledger = world.ledger.clone();

    let mut salvage = read(&files)?;
    let whole = found(&salvage);
    check_whole(&ledger, &old.ledger, &files, &whole);
    let flips = if seed.is_multiple_of(2) { 0 } else { rng.random_range(1..6) };
    let mut damaged = 0;
    if flips > 0 {
        let intact = files.clone();
        (0..flips).for_each(|_| flip(&mut files, &mut rng));
        salvage = read(&files)?;
        damaged = check_damaged(&ledger, &intact, &whole, &salvage);
    }

    world.calm.store(true, Ordering::Relaxed);
    world.salvage = Some(salvage);
    let mut sim = cluster::start(&mut rng, &world, &NODES);
    let mut left = None;
    while left != Some(0) && sim.elapsed() < DELIVERY_MAX {
        sim.step()?;
        let delivered = world.imported.load(Ordering::Relaxed) && ledger.missing() == 0;
        left = delivered.then(|| waiting(&world));
    }
    ledger.left(left);
    Ok(SeedResult {
        seed,
        faults: format!("disks:2 bits:{flips} damaged:{damaged}"),
        verdict: ledger.verdict(),
        trace: format!("{:016x}", ledger.trace_hash()),
        simulated_ms: u64::try_from((LOAD + sim.elapsed()).as_millis()).unwrap_or(u64::MAX),
        ..SeedResult::default()
    })
}

/// Lets clients send and sinks answer, with checkpoints and rewrites meanwhile.
fn load(sim: &mut Sim<'_>, world: &World, rng: &mut StdRng) -> turmoil::Result {
    let mut next = Duration::ZERO;
    while sim.elapsed() < LOAD {
        sim.step()?;
        if sim.elapsed() >= next {
            next = sim.elapsed() + UPKEEP;
            let partition = rng.random_range(1..=3);
            let command = match rng.random() {
                true => Command::Carry { partition, message: None },
                false => Command::Checkpoint { partition },
            };
            let node = rng.random_range(1..=3);
            world.machine(node, |machine| machine.commands.push_back(command));
        }
    }
    Ok(())
}

/// The files of the disk that is left. In some cases, its power failed at the same time.
fn last_disk(world: &World, rng: &mut StdRng) -> Files {
    let node = rng.random_range(1..=3);
    let disk = world.machine(node, |machine| machine.disk.clone());
    let disk = disk.unwrap_or_else(|| SimDisk::with(Files::new()));
    if rng.random() {
        disk.power_cut();
    }
    disk.files()
}

fn read(files: &Files) -> Result<Arc<Salvage>, LogError> {
    let disk = SimDisk::with(files.clone());
    Ok(Arc::new(Salvage::read(&disk, &[PathBuf::from("/log")])?))
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending == "seg")
}

/// Flips a bit somewhere in the written part of the log.
fn flip(files: &mut Files, rng: &mut StdRng) {
    let segments = files.iter_mut().filter(|(path, _)| is_segment(path));
    let mut written: Vec<_> = segments
        .filter_map(|(_, bytes)| Some((bytes.iter().rposition(|byte| *byte != 0)?, bytes)))
        .collect();
    let mut at = rng.random_range(0..written.iter().map(|(last, _)| last + 1).sum::<usize>());
    for (last, bytes) in &mut written {
        if at <= *last {
            bytes[at] ^= 1 << rng.random_range(0..8);
            return;
        }
        at -= *last + 1;
    }
}

/// The content of a message, if it can be read, and the items that it is about.
fn items(salvage: &Arc<Salvage>, salvaged: &Salvaged) -> Option<(Vec<u8>, Vec<Item>)> {
    let chunks: Result<Vec<_>, Damage> = salvage.body(salvaged).collect();
    let body = chunks.ok()?.concat();
    let open = (0..).zip(&salvaged.message.recipients).filter(|(_, attempt)| attempt.is_open());
    let items = match Content::parse(&body)? {
        Content::Bounce(item) | Content::Event(item, _) => vec![item],
        Content::Message(message) => {
            open.map(|(recipient, _)| Item { message, recipient }).collect()
        }
    };
    Some((body, items))
}

fn found(salvage: &Arc<Salvage>) -> SalvagedItems {
    let mut found = SalvagedItems::new();
    for salvaged in salvage.messages() {
        let (_, items) = items(salvage, &salvaged).unwrap_or_default();
        found.extend(items.into_iter().map(|item| (item, salvaged.message.id)));
    }
    found
}

/// The first line of a message's content, which is nowhere else in the log.
fn first_line(item: Item) -> String {
    format!("message {}\r\n", item.message)
}

/// Everything that was acknowledged, not delivered, and is on the disk must be found. Messages in
/// several chunks are left out, because the rest of them may be missing.
fn check_whole(ledger: &Ledger, old: &Ledger, files: &Files, found: &SalvagedItems) {
    for item in old.waiting() {
        if !found.contains_key(&item) && is_whole_on_disk(files, item) {
            ledger.violation(LOAD, &format!("{item} is on the disk, and was not found"));
        }
    }
}

/// Whether a segment contains the item's message, and that is short enough to be in one piece.
fn is_whole_on_disk(files: &Files, item: Item) -> bool {
    let line = first_line(item);
    let long_body = client::body(item.message, WHOLE_BYTES_MAX);
    for (_, bytes) in files.iter().filter(|(path, _)| is_segment(path)) {
        if let Some(start) = memmem::find(bytes, line.as_bytes()) {
            return !bytes[start..].starts_with(&long_body);
        }
    }
    false
}

/// Whether a report of damage names an item's message, or the bytes that contained it.
fn is_named(damage: &[Damage], intact: &Files, item: Item, id: MessageId) -> bool {
    let line = first_line(item);
    damage.iter().any(|damage| match damage {
        Damage::Message { id: named, .. } => *named == id,
        Damage::Place { id: Some(named), .. } if *named == id => true,
        Damage::Place { file, offset, bytes, .. } => {
            let begin = usize::try_from(*offset).unwrap_or(usize::MAX);
            let end = begin + usize::try_from(*bytes).unwrap_or(usize::MAX);
            let lost = intact.get(file).and_then(|intact| intact.get(begin..end));
            lost.is_some_and(|lost| memmem::find(lost, line.as_bytes()).is_some())
        }
    })
}

/// Checks that the salvage names all that flipped bits have destroyed: the message, or the part of
/// the file that contained it. Returns the number of lost items.
fn check_damaged(
    ledger: &Ledger,
    intact: &Files,
    before: &SalvagedItems,
    salvage: &Arc<Salvage>,
) -> usize {
    let after = found(salvage);
    let damage = salvage.damage();
    let lost: Vec<_> = before.iter().filter(|(item, _)| !after.contains_key(item)).collect();
    for (item, id) in &lost {
        if !is_named(damage, intact, **item, **id) {
            ledger.violation(LOAD, &format!("{item} ({id}) is lost, and not named: {damage:?}"));
        }
    }
    let more: BTreeSet<_> = after.keys().filter(|item| !before.contains_key(item)).collect();
    if !more.is_empty() && damage.is_empty() {
        ledger.violation(LOAD, &format!("{more:?} came back without any damage"));
    }
    lost.len()
}

/// Messages in the queues of all nodes.
fn waiting(world: &World) -> u64 {
    let machines = world.machines();
    let lives = machines.values().filter_map(|machine| machine.life.as_ref());
    lives.flat_map(|life| life.spool.partitions()).map(|partition| partition.len() as u64).sum()
}

/// On the home node of the partition: adds all messages twice. The second time, nothing may be
/// added.
pub(crate) async fn import(process: Process, salvage: Arc<Salvage>) {
    if process.node != NodeId::from(INTO) {
        return;
    }
    let ledger = &process.world.ledger;
    for round in 0..2 {
        for salvaged in salvage.messages() {
            let Some((body, items)) = items(&salvage, &salvaged) else { continue };
            let Ok(record) = salvage.record(&salvaged) else { continue };
            let import = match Import::read("c0ffee", salvaged.message.id, record) {
                Ok(import) => import,
                Err(why) => {
                    return ledger.violation(now(), &format!("it cannot be imported: {why}"));
                }
            };
            let added = loop {
                sleep(Duration::from_millis(2)).await;
                let Ok(mut writer) = process.spool.begin_in(INTO, None) else { continue };
                if writer.write(&body).await.is_err() {
                    continue;
                }
                if let Ok(reply) = writer.import(&import, COMMIT_DEADLINE).await {
                    break reply == Reply::Done;
                }
            };
            if added != (round == 0) {
                let what = format!("{}: added {added} in round {round}", salvaged.message.id);
                ledger.violation(now(), &what);
            }
            for item in items.into_iter().filter(|_| added) {
                ledger.offer(item, body_hash(&body));
                ledger.answer(now(), item, Answer::Acknowledged);
            }
        }
    }
    process.world.imported.store(true, Ordering::Relaxed);
}
