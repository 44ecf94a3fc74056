//! The damaged entries of this node's log, as its report shows them.

use ppsw_proto::control as pb;
use ppsw_spool::group::{Damage, Stage};

/// A failing disk may have thousands of damaged entries, but a report must stay short.
const NAMED_PER_GROUP_MAX: usize = 3;

/// Describes the most urgent entries of each Raft group. Those that block their replica
/// (`Stage::Awaited`) come first.
pub(super) fn report(mut entries: Vec<Damage>) -> Vec<pb::DamagedEntry> {
    entries.sort_by_key(|entry| {
        (entry.group, entry.stage != Stage::Awaited, urgency_rank(entry), entry.index)
    });
    let groups = entries.chunk_by(|one, next| one.group == next.group);
    groups.flat_map(|group| group.iter().take(NAMED_PER_GROUP_MAX)).map(describe).collect()
}

/// Entries that depend on a silent node come first, because they forbid its removal.
fn urgency_rank(damage: &Damage) -> u8 {
    match damage.last_hope() {
        // Only these silent nodes may still have a copy.
        Some([_, ..]) => 0,
        // There may be another way to recover the entry.
        None => 1,
        // The entry is lost.
        Some([]) => 2,
    }
}

fn describe(damage: &Damage) -> pb::DamagedEntry {
    let needed_nodes = damage.last_hope();
    pb::DamagedEntry {
        group: damage.group,
        index: damage.index,
        text: damage.to_string(),
        is_lost: needed_nodes.is_some_and(<[_]>::is_empty),
        depends_on: needed_nodes.unwrap_or_default().to_vec(),
        stake: damage.at_stake().to_string(),
    }
}
