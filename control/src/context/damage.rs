//! The damaged entries of this node's log, as its report shows them.

use ppsw_proto::control as pb;
use ppsw_spool::group::{Damage, Stage};

/// A failing disk may have thousands of damaged entries, but a report must stay short.
const NAMED_PER_GROUP_MAX: usize = 3;

/// Describes the most urgent entries of each group.
pub(super) fn report(mut all: Vec<Damage>) -> Vec<pb::DamagedEntry> {
    all.sort_by_key(|it| (it.group, it.stage != Stage::Awaited, urgency(it), it.index));
    let groups = all.chunk_by(|one, next| one.group == next.group);
    groups.flat_map(|own| own.iter().take(NAMED_PER_GROUP_MAX)).map(describe).collect()
}

/// Entries that depend on a silent node come first, because they forbid its removal.
fn urgency(damage: &Damage) -> u8 {
    match damage.last_hope() {
        Some([_, ..]) => 0,
        None => 1,
        Some([]) => 2,
    }
}

fn describe(damage: &Damage) -> pb::DamagedEntry {
    let last_hope = damage.last_hope();
    pb::DamagedEntry {
        group: damage.group,
        index: damage.index,
        text: damage.to_string(),
        is_lost: last_hope.is_some_and(<[_]>::is_empty),
        depends_on: last_hope.unwrap_or_default().to_vec(),
        stake: damage.at_stake().to_string(),
    }
}
