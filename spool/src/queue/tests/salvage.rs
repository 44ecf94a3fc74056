//! Messages are found in the logs of stopped nodes, also in damaged ones, and enter another
//! cluster once.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    cluster::{Loopback, Node, PATIENCE, content, wait},
    *,
};
use crate::{
    env::{Disk as _, SystemDisk, sim::SimDisk},
    group::{Reply, dormant},
    limits::CHUNK_BYTES_MAX,
    log::{Log, Options},
};

/// The files of a log, and the messages that wait in it.
struct Stopped {
    files: BTreeMap<PathBuf, Vec<u8>>,
    queue: Vec<QueuedMessage>,
    contents: BTreeMap<MessageId, Vec<u8>>,
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let names = SystemDisk.list(dir).unwrap();
    let read = |name: &String| {
        let file = SystemDisk.open_to_read(&dir.join(name)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        // Most of a segment is not written yet.
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        bytes.truncate((end + 64).min(bytes.len()));
        (dir.join(name), bytes)
    };
    names.iter().map(read).collect()
}

/// A node with a message in each state.
async fn stopped(dir: &Path) -> Stopped {
    let node = Node::start(1, dir, &Arc::default()).await;
    node.partition.group().initialise(&[1]).await.unwrap();
    node.leads().await;
    let tried = node.accept(2, b"tried").await;
    let held = node.accept(1, b"held").await;
    let gone = node.accept(1, b"gone").await;
    node.accept(1, &content(CHUNK_BYTES_MAX * 2 + 9)).await;
    let failed = node.accept(1, b"failed").await;
    let delivered = outcome(tried, 1, AddressStatus::Delivered, true);
    node.partition.record(delivered, PATIENCE).await.unwrap();
    let delivered = outcome(gone, 0, AddressStatus::Delivered, true);
    node.partition.record(delivered, PATIENCE).await.unwrap();
    let mut bounced = outcome(failed, 0, AddressStatus::Failed, true);
    let bounce = Created::new(
        node.spool.new_id().unwrap(),
        envelope(1),
        bytes::Bytes::from_static(b"sorry"),
    );
    bounced.creates.push(bounce);
    node.partition.record(bounced, PATIENCE).await.unwrap();
    node.partition.hold(held, PATIENCE).await.unwrap();
    for _ in 0..5 {
        node.accept(1, b"another").await;
    }
    let queue = node.queue();
    let mut contents = BTreeMap::new();
    for message in &queue {
        contents.insert(message.id, node.body(message.id).await);
    }
    node.stop().await;
    Stopped { files: files(dir), queue, contents }
}

fn read(salvage: &Arc<Salvage>, salvaged: &Salvaged) -> Result<Vec<u8>, Damage> {
    let mut all = salvage.prepend(salvaged)?.to_vec();
    for piece in salvage.body(salvaged) {
        all.extend_from_slice(&piece?);
    }
    Ok(all)
}

impl Stopped {
    /// Reads copies of the log, and compares what is found with the queue. Returns the ids that are
    /// missing, and the damage.
    fn salvage(
        &self,
        copies: Vec<BTreeMap<PathBuf, Vec<u8>>>,
    ) -> (BTreeSet<MessageId>, Vec<Damage>) {
        let (mut files, mut dirs) = (BTreeMap::new(), Vec::new());
        for (number, copy) in copies.into_iter().enumerate() {
            let dir = PathBuf::from(format!("/{number}"));
            let named =
                |(path, bytes): (PathBuf, Vec<u8>)| (dir.join(path.file_name().unwrap()), bytes);
            files.extend(copy.into_iter().map(named));
            dirs.push(dir.clone());
        }
        let disk = SimDisk::with(files.clone());
        let salvage = Arc::new(Salvage::read(&disk, &dirs).unwrap());
        assert_eq!(disk.files(), files, "nothing may be written");
        let mut missing: BTreeSet<MessageId> =
            self.queue.iter().map(|message| message.id).collect();
        for salvaged in salvage.messages() {
            let id = salvaged.message.id;
            if missing.remove(&id) {
                assert_eq!(read(&salvage, &salvaged).unwrap(), self.contents[&id]);
            }
        }
        (missing, salvage.damage().to_vec())
    }

    /// The segment, and the end of its records.
    fn segment(&self) -> (&PathBuf, usize) {
        let segment = |path: &&PathBuf| path.extension().is_some_and(|ending| ending == "seg");
        let path = self.files.keys().find(segment).unwrap();
        (path, self.files[path].len() - 64)
    }

    fn flipped(&self, at: usize, bit: u8) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = self.files.clone();
        files.get_mut(self.segment().0).unwrap()[at] ^= 1 << bit;
        files
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn flipped_bit_costs_at_most_the_message_that_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let stopped = stopped(dir.path()).await;
    let disk = SimDisk::with(stopped.files.clone());
    let salvage = Salvage::read(&disk, &[dir.path().to_owned()]).unwrap();
    let found: Vec<_> =
        salvage.messages().map(|salvaged| QueuedMessage::clone(&salvaged.message)).collect();
    assert_eq!(found, stopped.queue);
    assert_eq!(salvage.damage(), []);

    let (segment, end) = stopped.segment();
    let mut rng = StdRng::seed_from_u64(5);
    let mut lost = 0;
    for _ in 0..150 {
        // Most of the log is one large message.
        let at = if rng.random() { rng.random_range(0..2000) } else { rng.random_range(0..end) };
        let flipped = stopped.flipped(at, rng.random_range(0..8));
        let (missing, damage) = stopped.salvage(vec![flipped.clone()]);
        assert!(missing.len() <= 1, "byte {at}: {missing:?}");
        let is_named = |id: &MessageId| {
            damage.iter().any(|damage| match damage {
                Damage::Message { id: named, .. } => named == id,
                Damage::Place { offset, bytes, file, .. } => {
                    file.file_name() == segment.file_name()
                        && (*offset..offset + bytes).contains(&(at as u64))
                }
            })
        };
        assert!(missing.iter().all(is_named), "byte {at}: {missing:?}, {damage:?}");
        lost += missing.len();

        let other = stopped.flipped((at + end / 2) % end, 3);
        let (missing, damage) = stopped.salvage(vec![flipped, other]);
        assert!(missing.is_empty(), "byte {at}: each has what the other lacks; {damage:?}");
    }
    assert!(lost > 20, "{lost}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_sector_and_lost_file_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let stopped = stopped(dir.path()).await;
    let (segment, end) = stopped.segment();
    let mut files = stopped.files.clone();
    // The header, and the first entries. The salt follows from the records behind them.
    files.get_mut(segment).unwrap()[..512].fill(0);
    let (missing, damage) = stopped.salvage(vec![files.clone()]);
    assert!(missing.len() < stopped.queue.len() / 2, "{missing:?}");
    assert!(!damage.is_empty());
    let name = segment.file_name().unwrap().to_str().unwrap().to_owned();
    assert!(damage[0].to_string().starts_with(&format!("/0/{name}:64: ")), "{}", damage[0]);

    // A torn write, and the mark of a damaged log.
    let mut files = stopped.files.clone();
    files.get_mut(segment).unwrap().truncate(end - 100);
    files.insert(dir.path().join("DAMAGED"), b"ppswlog-damaged 1\n".to_vec());
    let (missing, _) = stopped.salvage(vec![files]);
    assert!(missing.len() <= 1, "{missing:?}");

    // A wrong directory must not look like an empty queue.
    let disk = SimDisk::with(BTreeMap::from([(PathBuf::from("/0/identity"), vec![])]));
    let wrong = Salvage::read(&disk, &[PathBuf::from("/0")]).err().unwrap();
    assert!(wrong.to_string().contains("expected a log"), "{wrong}");
}

/// Imports all messages of a log. Returns the answers.
async fn import(node: &Node, salvage: &Arc<Salvage>) -> Vec<Reply> {
    let mut replies = Vec::new();
    for salvaged in salvage.messages() {
        let record = salvage.record(&salvaged).unwrap();
        let import = Import::read("c0ffee", salvaged.message.id, record).unwrap();
        let mut writer = node.spool.begin_in(1, None).unwrap();
        for piece in salvage.body(&salvaged) {
            writer.write(&piece.unwrap()).await.unwrap();
        }
        replies.push(writer.import(&import, PATIENCE).await.unwrap());
    }
    replies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn imported_messages_keep_their_state_and_are_not_imported_again() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let stopped = stopped(old.path()).await;
    let salvage = Arc::new(Salvage::read(&SystemDisk, &[old.path().to_owned()]).unwrap());
    let (log, kept) = (new.path().join("log"), new.path().join("sled"));
    let start = || async { Node::start_with(1, &log, Some(&kept), &Arc::default()).await };
    let node = start().await;
    node.partition.group().initialise(&[1]).await.unwrap();
    node.leads().await;
    assert!(import(&node, &salvage).await.iter().all(|reply| *reply == Reply::Done));
    let state = |message: &QueuedMessage| {
        let QueuedMessage { envelope, state, recipients, size, warned, .. } = message.clone();
        (envelope, state, recipients, size, warned)
    };
    let queue = node.queue();
    assert!(queue.iter().map(state).eq(stopped.queue.iter().map(state)));
    for (message, former) in queue.iter().zip(&stopped.queue) {
        assert_ne!(message.id, former.id);
        assert_eq!(node.body(message.id).await, stopped.contents[&former.id]);
    }

    // Delivered, and read from the local checkpoint, and from the log.
    for message in &queue {
        let open = (0..).zip(&message.recipients).filter(|(_, attempt)| attempt.is_open());
        for (number, _) in open {
            let delivered = outcome(message.id, number, AddressStatus::Delivered, true);
            node.partition.record(delivered, PATIENCE).await.unwrap();
        }
    }
    assert!(!node.partition.is_idle(), "a repeated import must be refused");
    node.spool.save().await;
    node.stop().await;
    for keeps in [true, false] {
        if !keeps {
            SystemDisk.list(&kept).unwrap().iter().for_each(|name| {
                SystemDisk.remove(&kept.join(name)).unwrap();
            });
        }
        let node = start().await;
        assert_eq!(node.partition.machine().has_recalled(), keeps);
        node.leads().await;
        wait(|| node.partition.remembered() == stopped.queue.len()).await;
        let again = import(&node, &salvage).await;
        assert!(again.iter().all(|reply| matches!(reply, Reply::Refused(_))), "{again:?}");
        assert!(node.partition.is_empty());
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_goes_on_alone() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let dial: Arc<Loopback> = Arc::default();
    let mut nodes = Vec::new();
    for (number, dir) in (1..).zip(&dirs) {
        nodes.push(Node::start(number, dir.path(), &dial).await);
    }
    nodes[0].partition.group().initialise(&[1, 2, 3]).await.unwrap();
    nodes[0].leads().await;
    let id = nodes[0].accept(1, b"on all disks").await;
    wait(|| nodes[1].partition.get(id).is_some()).await;
    for node in nodes {
        node.stop().await;
    }
    let dir = dirs[1].path();
    let options = Options { dir: dir.to_owned(), segment_bytes: 1 << 20, cache_bytes: 1 << 20 };
    let log = Log::open(Arc::new(SystemDisk), options).unwrap();
    assert_eq!(dormant::describe(&log, 1).unwrap().voters, [[1, 2, 3]]);
    let lineage = dormant::continued(&log, 1, 0).unwrap();
    let how = dormant::Continuation { lineage: lineage.clone(), state: None };
    dormant::go_on_alone(&log, 2, BTreeMap::from([(1, how)])).await.unwrap();
    assert_eq!(dormant::describe(&log, 1).unwrap().voters, [[2]]);
    assert_eq!(log.lineage(1), lineage);
    drop(log);
    let node = Node::start(2, dir, &Arc::default()).await;
    node.leads().await;
    assert_eq!(node.body(id).await, b"Received: here\r\non all disks");
    assert_eq!(node.partition.group().status().voters, [2]);
    node.accept(1, b"new").await;
    node.stop().await;
}
