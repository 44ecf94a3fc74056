//! The terms of a group's history, by which replicas compare their logs.

use ppsw_proto::raft as wire;
use prost::Message as _;

use super::types::{position_from_wire, position_to_wire};
use crate::{
    limits::LINEAGE_TERMS_MAX,
    log::{GroupId, Lineage, Log},
};

/// Returns the recent terms of a group, including those of entries that were purged.
pub(super) fn lineage(log: &Log, group: GroupId) -> Lineage {
    let present = log.lineage(group);
    let Some(begin) = present.terms().first() else { return present };

    let stored = log.state(group).checkpoint;
    let stored = stored.and_then(|stored| wire::StoredCheckpoint::decode(stored).ok());
    // While a checkpoint from the leader is being installed, the stored one may end before the
    // log begins. The terms in between are unknown, so it cannot be used.
    let adjoining =
        stored.filter(|stored| stored.last.is_some_and(|last| last.index >= begin.index));
    let earlier = adjoining.map(|stored| from_wire(&stored.terms)).unwrap_or_default();
    earlier.then(&present).up_to(u64::MAX, LINEAGE_TERMS_MAX)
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
