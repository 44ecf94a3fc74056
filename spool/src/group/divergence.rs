//! Keeps a replica from following a leader that lacks entries which the replica knows to be
//! committed (docs/internals/consensus.md, "Diverged replicas").
//!
//! Raft rules this out, unless disks have gone back in time or a partition was rebuilt. openraft
//! would then erase the entries, so each request is compared with the log before openraft sees it.
//! A replica that finds such a conflict has committed entries that the rest of its group lacks. It
//! is marked as *diverged*, and refuses all further requests.
//!
//! A *rebuild* makes one replica the only voter after the others were lost.

use ppsw_proto::raft as wire;
use tonic::Status;

use super::{
    Group, Position,
    dormant::TERMS_SKIPPED,
    ends::LogEnds,
    history::from_wire,
    store::Store,
    types::{self, position_from_wire},
};

/// Checks a leader's request before openraft sees it.
///
/// # Errors
/// If the replica has diverged, now or before, or contradicts a leader that may be an old copy.
pub(super) async fn check(
    group: &Group,
    ends: &LogEnds,
    request: &wire::AppendRequest,
) -> Result<(), Status> {
    let store = group.store();
    if lacks_committed(store, request)
        || was_rebuilt_without_last(store, request)
        || has_other_content(store, request).await
    {
        // A deposed leader may lack entries. openraft refuses it for its old term. The vote is read
        // last, because it is at least as new as the commits.
        let own_vote = store.ballot().ok().flatten().unwrap_or_default();
        if let Some(leader) = request.vote.filter(|leader| leader.term >= own_vote.term) {
            // If the leader is an old copy, it will stop when it hears from this node. This replica
            // is then the better one, and must not be given up.
            if ends.is_suspect(request.ends.as_ref()) {
                return Err(Status::unavailable("the leader may be an old copy"));
            }
            group.diverge(leader);
        }
    }
    require_agreement(group)
}

/// Checks a request that openraft has refused because of this replica's vote, `own_vote`. Two
/// leaders of one term prove that there are two histories. The side that has no working leader
/// gives way.
pub(super) fn check_rival(group: &Group, leader: wire::Ballot, own_vote: wire::Ballot) {
    // A vote is committed once its candidate has won the election.
    let is_rival =
        own_vote.committed && own_vote.term == leader.term && own_vote.node != leader.node;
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
    let entries = request.entries.iter().filter_map(|entry| entry.log_id);
    let mut positions = request.previous.into_iter().chain(entries).map(position_from_wire);
    // `terms` is the leader's lineage: the index at which each of its recent terms began.
    let is_outside_lineage =
        !request.terms.is_empty() && !from_wire(&request.terms).admits(committed);
    is_outside_lineage || positions.any(|position| contradicts(store, committed, position))
}

/// Whether an entry of the leader cannot belong to a log that contains `committed`.
fn contradicts(store: &Store, committed: Position, remote: Position) -> bool {
    // Terms never decrease along a log. So a later entry cannot have a lower term than `committed`,
    // and an earlier one cannot have a higher term. An earlier one must also match ours.
    if remote.index > committed.index {
        return remote.term < committed.term;
    }
    let local = store.log().position(store.group(), remote.index);
    remote.term > committed.term || local.is_some_and(|local| local != remote)
}

/// Whether the group was rebuilt from a replica that lacked the last entry of this one. The lost
/// voters may have committed that entry.
fn was_rebuilt_without_last(store: &Store, request: &wire::AppendRequest) -> bool {
    let Some(newest_term_start) = request.terms.last() else { return false };
    store.log().state(store.group()).last.is_some_and(|last| {
        // Only a rebuild makes the term jump this far.
        let was_rebuilt = newest_term_start.term.saturating_sub(last.term) > TERMS_SKIPPED / 2;
        was_rebuilt && !from_wire(&request.terms).admits(last)
    })
}

/// Whether the leader has another entry at one of this replica's positions. A leader whose disk was
/// rolled back uses the same terms and indexes again, so only the checksums differ.
async fn has_other_content(store: &Store, request: &wire::AppendRequest) -> bool {
    if let Some(previous) = request.previous
        && let Some(remote) = request.previous_checksum
        && store.checksum(previous).await.is_some_and(|local| local != remote)
    {
        return true;
    }

    for entry in request.entries.iter().filter(|entry| types::is_proposal(&entry.payload)) {
        let Some(id) = entry.log_id else { continue };
        // Usually the first entry is already new to this replica, and so are the others.
        if store.log().position(store.group(), id.index).is_none() {
            break;
        }
        if store.checksum(id).await.is_some_and(|local| local != crc32c::crc32c(&entry.payload)) {
            return true;
        }
    }
    false
}
