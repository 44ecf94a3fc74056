//! Tests of the file format and of its writer.

use std::sync::atomic::AtomicBool;

use ppsw_base::{Envelope, MessageId, Recipient, SystemClock, UnixMs};
use proptest::prelude::*;
use tokio::sync::watch;

use super::*;
use crate::{
    env::{Disk as _, SystemDisk},
    group::{Checkpoint, Machine as _, Position},
    limits::LOCAL_GROWTH_MIN,
    queue::{
        entry::{self, BodyBytes},
        ids::IdGenerator,
        index::View,
        observer::{MessageChange, Observer},
    },
};

const OWNER: Owner = Owner { node: 1, partition: 3, identity: [5; 16] };

struct World {
    dir: tempfile::TempDir,
    machine: Arc<QueueMachine>,
    writing: CheckpointWriter,
    next: u64,
}

impl World {
    fn new() -> Self {
        Self::observed(|_| None)
    }

    /// Creates the observer with the directory of the checkpoint.
    fn observed(observer: impl FnOnce(&Path) -> Option<Arc<dyn Observer>>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ids = Arc::new(IdGenerator::new(1));
        let machine = QueueMachine::new(3, 1, Arc::new(SystemClock), ids, watch::Sender::new(0));
        let machine = Arc::new(machine.observed_by(observer(dir.path())));
        machine.offer(None);
        machine.lock().index.track();
        let directory = Directory { disk: Arc::new(SystemDisk), dir: dir.path().to_owned() };
        let writing = CheckpointWriter {
            machine: Arc::clone(&machine),
            note: Box::new(|at| Some(Bytes::from(at.index.to_string()))),
            directory,
            owner: OWNER,
            writer: None,
            written: None,
            ending: Arc::new(AtomicBool::new(false)),
        };
        Self { dir, machine, writing, next: 0 }
    }

    fn apply(&mut self, payload: &Bytes) {
        self.machine.apply(Position { term: 2, index: self.next }, payload);
        self.next += 1;
    }

    fn accept(&mut self, counter: u64, text: &str) {
        let recipient = Recipient { address: text.to_owned(), ..Recipient::default() };
        let envelope = Envelope {
            recipients: vec![recipient],
            received: UnixMs(1_000_000),
            ..Envelope::default()
        };
        let body = BodyBytes::Inline(Bytes::from_static(b"body"));
        self.apply(&entry::accept(id(counter), envelope, body).payload());
    }

    fn round(&mut self) {
        self.writing.round(Speed::Hurried);
    }

    fn files(&self) -> Vec<PathBuf> {
        self.writing.directory.files(3).unwrap().into_values().collect()
    }

    fn file(&self) -> PathBuf {
        let mut files = self.files();
        assert_eq!(files.len(), 1, "{files:?}");
        files.remove(0)
    }

    fn view(&self) -> View {
        self.machine.lock().index.view()
    }
}

fn id(counter: u64) -> MessageId {
    MessageId { second: 1_000, counter, node: 1 }
}

fn read(path: &Path) -> Result<file::Read, file::LoadError> {
    file::read(&SystemDisk, path, &OWNER)
}

#[test]
fn rounds_write_only_changes_and_can_be_read_back() {
    let mut world = World::new();
    world.round();
    assert_eq!(world.files().len(), 0, "nothing has been applied");
    for counter in 0..2500 {
        world.accept(counter, "a@example.org");
    }
    world.round();
    let first = SystemDisk.open(&world.file()).unwrap().len().unwrap();
    world.accept(9999, "b@example.org");
    world.apply(&entry::abort(id(7), false));
    world.round();
    let second = SystemDisk.open(&world.file()).unwrap().len().unwrap();
    assert!(second - first < first / 2, "only what changed was written: {first}, {second}");
    world.round();
    assert_eq!(SystemDisk.open(&world.file()).unwrap().len().unwrap(), second, "nothing changed");

    let file::Read { index, note, writer } = read(&world.file()).unwrap();
    assert_eq!((index.view(), &note[..]), (world.view(), &b"2501"[..]));
    // Continue in the same file.
    world.writing.writer = Some(writer);
    world.accept(10_000, "c@example.org");
    world.round();
    assert_eq!(read(&world.file()).unwrap().index.view(), world.view());
}

/// Remembers changes, and the state of the checkpoint when they were written.
struct Witness {
    dir: PathBuf,
    recorded: Mutex<Vec<String>>,
    written: Mutex<Vec<(usize, bool)>>,
}

impl Observer for Witness {
    fn describe(&self, partition: PartitionId, index: u64, change: MessageChange<'_>) -> Vec<u8> {
        let what = match change {
            MessageChange::Accepted { id, .. } => format!("accepted {id}"),
            MessageChange::Held { id } => format!("held {id}"),
            other => format!("{other:?}"),
        };
        format!("{partition} {index} {what}").into_bytes()
    }

    fn record(&self, description: Vec<u8>) {
        self.recorded.lock().unwrap().push(String::from_utf8(description).unwrap());
    }

    fn write(&self) {
        let names = SystemDisk.list(&self.dir).unwrap();
        let valid = names.iter().any(|name| read(&self.dir.join(name)).is_ok());
        self.written.lock().unwrap().push((self.recorded.lock().unwrap().len(), valid));
    }
}

#[test]
fn changes_are_written_before_a_checkpoint_has_them() {
    let mut witness = None;
    let mut world = World::observed(|dir| {
        let (recorded, written) = (Mutex::default(), Mutex::default());
        let new = Arc::new(Witness { dir: dir.to_owned(), recorded, written });
        witness = Some(Arc::clone(&new));
        Some(new)
    });
    let witness = witness.unwrap();
    world.accept(1, "a@example.org");
    world.accept(1, "a@example.org");
    world.apply(&entry::hold(id(1)));
    world.apply(&entry::hold(id(2)));
    let expected = [format!("3 0 accepted {}", id(1)), format!("3 2 held {}", id(1))];
    assert_eq!(*witness.recorded.lock().unwrap(), expected, "only what was applied");
    world.round();
    assert!(read(&world.file()).is_ok());
    assert_eq!(*witness.written.lock().unwrap(), [(2, false)]);
}

#[test]
fn incomplete_round_does_not_count() {
    let mut world = World::new();
    world.accept(1, "a@example.org");
    world.writing.note = Box::new(|_| None);
    world.round();
    let path = world.file();
    assert!(matches!(read(&path), Err(file::LoadError::Damaged(_))));
    world.accept(2, "b@example.org");
    world.writing.note = Box::new(|_| Some(Bytes::new()));
    world.round();
    assert_eq!(read(&path).unwrap().index.view(), world.view(), "the next one completes it");
    let before = world.view();
    world.accept(3, "c@example.org");
    world.writing.note = Box::new(|_| None);
    world.round();
    assert_eq!(read(&path).unwrap().index.view(), before);
}

#[test]
fn file_that_has_grown_too_long_is_replaced() {
    let mut world = World::new();
    let long = "x".repeat(100_000);
    world.accept(0, "a@example.org");
    world.round();
    let first = world.file();
    let mut written = 0;
    for ten in 1.. {
        for counter in 10 * ten..10 * ten + 10 {
            world.accept(counter, &long);
            written += long.len() as u64;
        }
        world.round();
        for counter in 10 * ten..10 * ten + 10 {
            world.apply(&entry::abort(id(counter), false));
        }
        if written > 2 * LOCAL_GROWTH_MIN {
            break;
        }
    }
    world.round();
    assert_ne!(world.file(), first);
    assert!(SystemDisk.open(&world.file()).unwrap().len().unwrap() < 2 * LOCAL_GROWTH_MIN);
    assert_eq!(read(&world.file()).unwrap().index.view(), world.view());
}

#[test]
fn checkpoint_from_the_leader_begins_a_new_file() {
    let mut world = World::new();
    world.accept(1, "a@example.org");
    world.round();
    world.machine.restore(&Checkpoint { upto: Some(99), state: Bytes::new() });
    world.round();
    assert_eq!(read(&world.file()).unwrap().index.len(), 1, "nothing has been applied since");
    world.next = 100;
    world.accept(2, "b@example.org");
    world.round();
    assert_eq!(read(&world.file()).unwrap().index.view(), world.view());
    assert_eq!(world.view().len(), 1);
}

#[test]
fn writing_is_retried_after_a_disk_error() {
    let mut world = World::new();
    world.accept(1, "a@example.org");
    let directory = world.writing.directory.dir.clone();
    world.writing.directory.dir = directory.join("nowhere");
    world.round();
    assert!(world.machine.lock().index.needs_full_round());
    world.writing.directory.dir = directory;
    world.round();
    assert_eq!(read(&world.file()).unwrap().index.view(), world.view());
}

#[test]
fn file_is_only_valid_for_its_node_partition_and_log() {
    let mut world = World::new();
    world.accept(1, "a@example.org");
    world.round();
    let path = world.file();
    let others = [
        Owner { node: 2, ..OWNER },
        Owner { partition: 4, ..OWNER },
        Owner { identity: [6; 16], ..OWNER },
    ];
    for other in others {
        let found = file::read(&SystemDisk, &path, &other);
        assert!(matches!(found, Err(file::LoadError::Foreign { .. })));
    }
    let file = SystemDisk.open(&path).unwrap();
    let mut head = [0; 64];
    file.read_at(0, &mut head).unwrap();
    head[8] = 9;
    let crc = crc32c::crc32c(&head[..60]).to_le_bytes();
    head[60..].copy_from_slice(&crc);
    file.write_at(0, &[&head]).unwrap();
    let why = read(&path).err().unwrap().to_string();
    assert_eq!(why, "it has format 9, this program reads format 1: a newer ppswd wrote it");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    /// Whatever happens to a file, reading it gives the queue after one of its marks, or an error.
    #[test]
    #[ignore = "slow"]
    fn damaged_file_gives_an_earlier_state_or_an_error(
        flips in prop::collection::vec((0.0..1.0_f64, 1..=255_u8), 0..3),
        cut in prop::option::of(0.0..1.0_f64),
        zeros in prop::option::of((0.0..1.0_f64, 1..600_usize)),
    ) {
        let mut world = World::new();
        let mut views = Vec::new();
        for counter in 0..6 {
            world.accept(counter, "a@example.org");
            world.accept(100 + counter, "b@example.org");
            if counter > 2 {
                world.apply(&entry::hold(id(counter - 2)));
                world.apply(&entry::abort(id(100 + counter - 1), false));
            }
            world.round();
            views.push(world.view());
        }
        let source = SystemDisk.open(&world.file()).unwrap();
        let mut bytes = vec![0; source.len().unwrap() as usize];
        source.read_at(0, &mut bytes).unwrap();
        prop_assert_eq!(read(&world.file()).unwrap().index.view(), world.view());
        let len = bytes.len() as f64;
        for (at, flip) in &flips {
            bytes[(at * len) as usize] ^= flip;
        }
        if let Some((at, many)) = zeros {
            let at = (at * len) as usize;
            let end = (at + many).min(bytes.len());
            bytes[at..end].fill(0);
        }
        if let Some(cut) = cut {
            bytes.truncate((cut * len) as usize);
        }
        let damaged = world.dir.path().join("damaged");
        SystemDisk.create(&damaged).unwrap().write_at(0, &[&bytes]).unwrap();
        if let Ok(found) = read(&damaged) {
            prop_assert!(views.contains(&found.index.view()));
        }
    }
}
