//! The commit position of a group is saved without a sync of its own.

use std::sync::Arc;

use crate::{
    env::sim::{Lies, SimDisk},
    log::{Entry, Log, Options, Position},
};

const GROUP: u32 = 3;

fn open(disk: &SimDisk) -> Log {
    let options = Options { dir: "/log".into(), segment_bytes: 4096, cache_bytes: 0 };
    Log::open(Arc::new(disk.clone()), options).unwrap()
}

/// Appends an entry, and waits until it is durable.
fn append(log: &Log, position: Position) {
    let (tell, told) = std::sync::mpsc::channel();
    let entry = Entry { position, payload: vec![7; 500].into() };
    log.append(GROUP, vec![entry], Box::new(move |result| tell.send(result).unwrap()));
    told.recv().unwrap().unwrap();
}

#[test]
fn commit_position_joins_the_next_flush_and_survives_a_power_cut() {
    let at = |term, index| Position { term, index };
    let disk = SimDisk::new(1, Lies::default());
    let log = open(&disk);
    log.save_vote(GROUP, "vote".into(), Box::new(drop));
    (0..3).for_each(|index| append(&log, at(1, index)));
    log.commit(GROUP, at(1, 2));
    log.commit(GROUP, at(1, 1));
    // These fill several segments, whose heads repeat the position.
    (3..30).for_each(|index| append(&log, at(2 + index / 20, index)));
    disk.stop();
    drop(log);
    disk.power_cut();

    let log = open(&disk.next_life());
    assert_eq!(log.committed(GROUP), Some(at(1, 2)));
    assert_eq!(log.lineage(GROUP).terms(), [at(1, 0), at(2, 3), at(3, 20)]);
    log.purge(GROUP, at(2, 5), Box::new(drop));
    assert_eq!(log.committed(GROUP), Some(at(2, 5)));
    assert_eq!(log.lineage(GROUP).terms(), [at(2, 5), at(3, 20)]);
}
