//! A change of several groups in one step.

use std::{path::PathBuf, sync::Arc};

use super::{super::*, entry, model::Model, settle, wait};
use crate::env::sim::{DiskFault, Lies, SimDisk};

fn open(disk: &SimDisk) -> Log {
    let options = Options { dir: PathBuf::from("/log"), segment_bytes: 4096, cache_bytes: 0 };
    Log::open(Arc::new(disk.clone()), options).unwrap()
}

fn position(index: u64) -> Position {
    Position { term: 2, index }
}

fn succeed(log: &Log, done: Done) {
    let change = |group| Succession {
        forgets: false,
        group,
        vote: Bytes::from_static(b"new"),
        entries: vec![entry(2, 3, vec![1; 300])],
        checkpoint: None,
    };
    let checkpoint = Some((position(3), Bytes::from(vec![2; 300])));
    let control = Succession { entries: vec![], checkpoint, ..change(0) };
    log.apply_atomically(vec![control, change(1), change(2)], done);
}

/// The power fails at any moment, also when the change needs a new segment.
#[test]
fn power_cut_leaves_all_of_it_or_nothing() {
    let mut seen = [0, 0];
    for seed in 0..240 {
        let disk = SimDisk::new(seed, Lies::default());
        let log = open(&disk);
        for group in 0..3 {
            for index in 0..3 {
                wait(|done| log.append(group, vec![entry(1, index, "old")], done)).unwrap();
            }
        }
        // The place in the segment is different each time.
        wait(|done| log.save_vote(7, vec![0; seed as usize * 16].into(), done)).unwrap();
        settle(&log);
        let before = Model::of(&log).unwrap();
        disk.fault(1 + seed % 8, DiskFault::Stop);
        let told = wait(|done| succeed(&log, done));
        drop(log);
        disk.power_cut();
        let after = Model::of(&open(&disk.next_life())).unwrap();
        let is_new = after.groups[&0].purged == Some(position(3));
        if is_new {
            assert_eq!(after.groups[&0].checkpoint.as_deref(), Some(&[2; 300][..]));
            for group in [1, 2] {
                assert_eq!(after.groups[&group].last(), Some(position(3)));
                assert_eq!(after.groups[&group].vote.as_deref(), Some(&b"new"[..]));
            }
        } else {
            assert!(told.is_err(), "seed {seed}: it was reported as durable");
            assert_eq!(after, before, "seed {seed}");
        }
        seen[usize::from(is_new)] += 1;
    }
    assert!(seen[0] > 20 && seen[1] > 20, "{seen:?}");
}

#[test]
fn change_that_does_not_fit_the_entries_changes_nothing() {
    let disk = SimDisk::new(1, Lies::default());
    let log = open(&disk);
    wait(|done| log.append(1, vec![entry(1, 0, "old")], done)).unwrap();
    let before = Model::of(&log).unwrap();
    let refused = wait(|done| succeed(&log, done));
    assert!(matches!(refused, Err(LogError::Misuse(_))), "{refused:?}");
    assert_eq!(Model::of(&log).unwrap(), before);
}
