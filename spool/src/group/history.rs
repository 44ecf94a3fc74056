//! The terms of a group's history, by which replicas compare their logs.
//!
//! A [`Lineage`] lists the first known entry of each term, oldest first. The terms of purged
//! entries are no longer in the log, so they are stored with the checkpoint.

use ppsw_proto::raft as wire;
use prost::Message as _;

use super::types::{position_from_wire, position_to_wire};
use crate::{
    limits::LINEAGE_TERMS_MAX,
    log::{GroupId, Lineage, Log},
};

/// Returns the recent terms of a group, including those of entries that were purged.
pub(super) fn lineage(log: &Log, group: GroupId) -> Lineage {
    let in_log = log.lineage(group);
    let Some(log_start) = in_log.terms().first() else { return in_log };

    let encoded = log.state(group).checkpoint;
    let checkpoint = encoded.and_then(|bytes| wire::StoredCheckpoint::decode(bytes).ok());
    // While a checkpoint from the leader is being installed, the stored one may end before the
    // log begins. The terms in between are unknown, so it cannot be used.
    let adjoining = checkpoint
        .filter(|checkpoint| checkpoint.last.is_some_and(|last| last.index >= log_start.index));
    let in_checkpoint =
        adjoining.map(|checkpoint| from_wire(&checkpoint.terms)).unwrap_or_default();
    // Join the two, and keep only the newest terms, whatever their index.
    in_checkpoint.then(&in_log).up_to(u64::MAX, LINEAGE_TERMS_MAX)
}

/// Returns the terms that lead up to a checkpoint from another node.
pub(super) fn of_checkpoint(checkpoint: &wire::StoredCheckpoint) -> Lineage {
    from_wire(&checkpoint.terms).then(&from_wire(checkpoint.last.as_slice()))
}

pub(super) fn to_wire(lineage: &Lineage) -> Vec<wire::LogId> {
    lineage.terms().iter().copied().map(position_to_wire).collect()
}

pub(super) fn from_wire(terms: &[wire::LogId]) -> Lineage {
    Lineage::new(terms.iter().copied().map(position_from_wire).collect())
}
