//! Answers a node whose own copy of an entry is damaged.

use ppsw_base::levels::REPAIR_LEVEL;
use ppsw_proto::raft::{self as wire, read_reply::Kind};
use prost::Message as _;

use super::{GroupId, Position, history, sources::covers, store::Store};
use crate::log::{Log, LogError};

/// Returns the entry, or else a checkpoint that covers it, or else why this node has neither.
///
/// `peer_level` is the feature level of the node that asks. `may_have_applied` returns whether this
/// node's state machine may contain the effect of the entry.
///
/// # Errors
/// The log has ended.
pub(super) async fn entry(
    log: &Log,
    group: GroupId,
    position: Position,
    peer_level: u32,
    may_have_applied: impl FnOnce() -> bool,
) -> Result<wire::ReadReply, LogError> {
    let index = position.index;
    let store = Store::new(log.clone(), group);
    // A read returns at least one entry, even with a limit of 0 bytes.
    let kind = match store.read(index, index.saturating_add(1), 0).await {
        Ok(entries) => match entries.into_iter().find(|entry| entry.position == position) {
            Some(entry) => {
                return Ok(wire::ReadReply { payload: entry.payload, ..reply(Kind::Found) });
            }
            None => Kind::Absent,
        },
        Err(LogError::Missing { .. }) => Kind::Absent,
        Err(LogError::DamagedEntry { .. }) => Kind::Damaged,
        Err(error) => return Err(error),
    };
    if peer_level < REPAIR_LEVEL {
        // Older nodes understand none of the replies below.
        return Ok(reply(kind));
    }

    // The checkpoint is saved before anything is purged, so it must be read after the entry.
    if let Some(checkpoint) = stored_checkpoint(log, group).filter(|it| covers(it, index)) {
        return Ok(wire::ReadReply { checkpoint: Some(checkpoint), ..reply(Kind::Checkpoint) });
    }
    // `Damaged` tells the peer that this node may have applied the entry. `Lacking` tells it that
    // this node has neither the entry nor its effect.
    let may_help = kind == Kind::Damaged && may_have_applied();
    Ok(reply(if may_help { Kind::Damaged } else { Kind::Lacking }))
}

fn reply(kind: Kind) -> wire::ReadReply {
    wire::ReadReply { kind: kind.into(), ..wire::ReadReply::default() }
}

/// Returns the group's saved checkpoint, with the index at which each known term begins.
fn stored_checkpoint(log: &Log, group: GroupId) -> Option<wire::StoredCheckpoint> {
    let stored = wire::StoredCheckpoint::decode(log.state(group).checkpoint?).ok()?;
    let terms = history::to_wire(&history::lineage(log, group));
    Some(wire::StoredCheckpoint { terms, ..stored })
}
