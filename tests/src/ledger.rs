//! Compares the messages that were accepted with those that arrived, for one load and one sink.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use crate::{
    load::{Load, Tally},
    patient, poll,
    sink::Maildir,
};

/// Maximum time for all accepted messages to arrive. Includes the failover, and 30 s of grace for
/// messages that may have been in flight.
pub const ARRIVAL: Duration = Duration::from_secs(180);

/// If a message is stored this short a time before a fault, its delivery may not have been recorded
/// yet.
const RECORDING: Duration = Duration::from_millis(500);

/// Calls `harm`, which does something bad to the cluster. Returns all messages that may have been
/// in flight at that moment.
pub fn harm(load: &Load, maildir: &mut Maildir, harm: impl FnOnce()) -> HashSet<String> {
    let filed: HashSet<String> = maildir.counts().into_keys().collect();
    load.hurry_for(patient(RECORDING) * 2);
    std::thread::sleep(patient(RECORDING));
    harm();
    load.tally().sent().difference(&filed).cloned().collect()
}

/// Waits until all messages that were answered with 250 are at the sink, for at most [`ARRIVAL`].
/// Returns the ids that arrived more than once, and how often.
pub fn all_arrived(tally: &Tally, maildir: &mut Maildir) -> BTreeMap<String, usize> {
    let mut missing: Vec<&String> = tally.taken.keys().collect();
    let counts = poll(ARRIVAL, || {
        let counts = maildir.counts();
        missing.retain(|id| !counts.contains_key(*id));
        missing.is_empty().then_some(counts)
    });
    let Some(counts) = counts else {
        panic!("{} of {} did not arrive: {missing:?}", missing.len(), tally.taken.len());
    };
    counts.into_iter().filter(|(_, count)| *count > 1).collect()
}

/// Checks that only messages that were in flight have duplicates.
pub fn check_duplicates(duplicates: &BTreeMap<String, usize>, in_flight: &HashSet<String>) {
    let strange: Vec<_> = duplicates.keys().filter(|id| !in_flight.contains(*id)).collect();
    assert!(strange.is_empty(), "duplicates of messages that were not in flight: {strange:?}");
}
