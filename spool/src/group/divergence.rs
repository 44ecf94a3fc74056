//! Keeps a replica from following a leader that lacks entries which the replica knows to be
//! committed (docs/internals/consensus.md, "Diverged replicas").
//!
//! Raft rules this out, unless disks have gone back in time or a partition was rebuilt. openraft would
//! then erase the entries, so each request is compared with the log before openraft sees it.

use ppsw_proto::raft as wire;
use prost::Message as _;
use tonic::Status;

use super::{
    Group, GroupId, Position,
    dormant::TERMS_SKIPPED,
    store::Store,
    types::{self, position_from_wire, position_to_wire},
};
use crate::{
    limits::LINEAGE_TERMS_MAX,
    log::{Lineage, Log},
};

/// Returns the recent terms of a group, including those of entries that were purged.
pub(super) fn lineage(log: &Log, group: GroupId) -> Lineage {
    let present = log.lineage(group);
    let Some(begin) = present.terms().first() else { return present };
    let stored = log.state(group).checkpoint;
    let stored = stored.and_then(|stored| wire::StoredCheckpoint::decode(stored).ok());
    // There is a gap while a checkpoint from the leader is being installed.
    let adjoining =
        stored.filter(|stored| stored.last.is_some_and(|last| last.index >= begin.index));
    let earlier = adjoining.map(|stored| from_wire(&stored.terms)).unwrap_or_default();
    earlier.then(&present).up_to(u64::MAX, LINEAGE_TERMS_MAX)
}

pub(super) fn to_wire(lineage: &Lineage) -> Vec<wire::LogId> {
    lineage.terms().iter().copied().map(position_to_wire).collect()
}

fn from_wire(terms: &[wire::LogId]) -> Lineage {
    Lineage::new(terms.iter().copied().map(position_from_wire).collect())
}

/// Adds to a leader's request what a follower needs to compare their histories.
pub(super) async fn add_history(store: &Store, request: &mut wire::AppendRequest) {
    request.terms = to_wire(&lineage(store.log(), store.group()));
    if let Some(previous) = request.previous {
        request.previous_checksum = checksum(store, previous).await;
    }
}

/// The checksum of an entry, if the log has it intact and it is a proposal. Other entries are not
/// compared, because a blank one may stand in for a damaged one.
async fn checksum(store: &Store, id: wire::LogId) -> Option<u32> {
    let position = position_from_wire(id);
    if store.log().position(store.group(), id.index) != Some(position) {
        return None;
    }
    let entry = store.read(id.index, id.index.saturating_add(1), 0).await.ok()?.pop()?;
    let is_comparable = entry.position == position && types::is_proposal(&entry.payload);
    is_comparable.then(|| crc32c::crc32c(&entry.payload))
}

/// Checks a leader's request before openraft sees it.
///
/// # Errors
/// If the replica has diverged, now or before.
pub(super) async fn check(group: &Group, request: &wire::AppendRequest) -> Result<(), Status> {
    let store = group.store();
    if lacks_committed(store, request)
        || was_rebuilt_without_last(store, request)
        || has_other_content(store, request).await
    {
        // A deposed leader may lack entries. openraft refuses it for its old term. The vote is read
        // last, because it is at least as new as the commits.
        let own = store.ballot().ok().flatten().unwrap_or_default();
        if let Some(leader) = request.vote.filter(|leader| leader.term >= own.term) {
            group.diverge(leader);
        }
    }
    require_agreement(group)
}

/// Checks a request that openraft has refused because of this replica's vote, `own`. Two leaders of
/// one term prove that there are two histories. The side that has no working leader gives way.
pub(super) fn check_rival(group: &Group, leader: wire::Ballot, own: wire::Ballot) {
    let is_rival = own.committed && own.term == leader.term && own.node != leader.node;
    if is_rival && !group.is_led() {
        group.diverge(leader);
    }
}

/// Refuses all requests to a replica that has diverged.
pub(super) fn require_agreement(group: &Group) -> Result<(), Status> {
    if group.has_diverged() {
        return Err(Status::unavailable(
            "this replica has committed entries that its leader lacks",
        ));
    }
    Ok(())
}

/// Whether the positions in a request show that the leader lacks a committed entry.
fn lacks_committed(store: &Store, request: &wire::AppendRequest) -> bool {
    let Some(committed) = store.log().committed(store.group()) else { return false };
    let contradicts = |theirs: Position| {
        if theirs.index > committed.index {
            return theirs.term < committed.term;
        }
        let ours = store.log().position(store.group(), theirs.index);
        theirs.term > committed.term || ours.is_some_and(|ours| ours != theirs)
    };
    let entries = request.entries.iter().filter_map(|entry| entry.log_id);
    let mut positions = request.previous.into_iter().chain(entries).map(position_from_wire);
    let is_foreign = !request.terms.is_empty() && !from_wire(&request.terms).admits(committed);
    is_foreign || positions.any(contradicts)
}

/// Whether the group was rebuilt from a replica that lacked the last entry of this one. The lost
/// voters may have committed that entry.
fn was_rebuilt_without_last(store: &Store, request: &wire::AppendRequest) -> bool {
    let Some(newest) = request.terms.last() else { return false };
    store.log().state(store.group()).last.is_some_and(|last| {
        let was_rebuilt = newest.term.saturating_sub(last.term) > TERMS_SKIPPED / 2;
        was_rebuilt && !from_wire(&request.terms).admits(last)
    })
}

/// Whether the leader has another entry at one of this replica's positions. A leader that went back
/// in time uses the same terms and indexes again.
async fn has_other_content(store: &Store, request: &wire::AppendRequest) -> bool {
    if let Some((previous, theirs)) = request.previous.zip(request.previous_checksum)
        && checksum(store, previous).await.is_some_and(|ours| ours != theirs)
    {
        return true;
    }
    for entry in request.entries.iter().filter(|entry| types::is_proposal(&entry.payload)) {
        let Some(id) = entry.log_id else { continue };
        // Usually the first entry is already new to this replica, and so are the others.
        if store.log().position(store.group(), id.index).is_none() {
            break;
        }
        if checksum(store, id).await.is_some_and(|ours| ours != crc32c::crc32c(&entry.payload)) {
            return true;
        }
    }
    false
}
