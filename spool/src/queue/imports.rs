//! The former ids of messages that were imported from other clusters. An import that is repeated
//! within [`IMPORT_DAYS`] is refused, even if the message has left the queue.
//!
//! Every replica must refuse the same imports, also one that replays only the end of the log. So a
//! checkpoint contains the ids that were imported up to its end, and ages are measured by the
//! timestamps in the entries instead of the clock.

use std::collections::{BTreeMap, VecDeque};

use ppsw_base::{MessageId, UnixMs};
use ppsw_proto::queue as pb;

use super::{entry::FormatError, index::Key, message::FormerId};
use crate::limits::IMPORT_DAYS;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the number of whole days since 1970.
const fn day(at: UnixMs) -> u64 {
    at.0 / DAY_MS
}

/// The recent imports of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Imports {
    /// The names of the former clusters. The other fields refer to them by position.
    clusters: Vec<String>,
    /// The imports, in the order of the log.
    records: VecDeque<ImportRecord>,
    /// The day on which each message was last imported, by its former cluster and former id.
    days: BTreeMap<(usize, Key), u64>,
    /// The latest day of all imports.
    newest_day: u64,
    /// Counts the changes.
    changes: u64,
}

#[derive(Clone, Copy, Debug)]
struct ImportRecord {
    /// The log index of the importing entry, or 0 if the record comes from a Raft checkpoint.
    index: u64,
    day: u64,
    cluster: usize,
    key: Key,
}

impl ImportRecord {
    /// Whether a checkpoint that ends at `upto`, and whose last import was on `newest_day`, can
    /// leave this one out.
    const fn has_expired(&self, upto: u64, newest_day: u64) -> bool {
        self.index <= upto && self.day + IMPORT_DAYS < newest_day
    }
}

impl Imports {
    /// Whether this message was imported at most [`IMPORT_DAYS`] before `at`. If the newest import
    /// is later than `at`, the age is measured from that import instead.
    pub(super) fn contains(&self, former: &FormerId, at: UnixMs) -> bool {
        let cluster = self.clusters.iter().position(|known| *known == former.cluster);
        let key = cluster.zip(Key::of(former.id));
        let Some(imported_on) = key.and_then(|key| self.days.get(&key)) else { return false };
        imported_on + IMPORT_DAYS >= self.newest_day.max(day(at))
    }

    /// Notes the import by the entry at `index`.
    pub(super) fn note_import(&mut self, index: u64, former: &FormerId, at: UnixMs) {
        if let Some(key) = Key::of(former.id) {
            let cluster = self.intern_cluster(&former.cluster);
            self.add(ImportRecord { index, day: day(at), cluster, key });
        }
    }

    /// Returns the number of imports that are remembered.
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether any import is so recent that a repetition at `now` would have to be refused.
    pub(super) fn may_be_repeated(&self, now: UnixMs) -> bool {
        !self.records.is_empty() && self.newest_day + IMPORT_DAYS >= day(now)
    }

    /// A number that grows with every change.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// The state for a checkpoint that ends at `upto`. Forgets what no later checkpoint needs.
    pub(super) fn checkpoint(&mut self, upto: u64) -> Vec<pb::Imported> {
        self.forget_expired(upto);

        // Every later checkpoint covers these imports too, so their indexes need not be stored.
        let mut state = self.write(upto);
        for part in &mut state {
            part.indexes.clear();
        }
        state
    }

    /// Drops the records that no checkpoint from the log index `upto` on needs, and removes their
    /// messages from `days` in the same pass.
    fn forget_expired(&mut self, upto: u64) {
        let covered = self.records.iter().take_while(|import| import.index <= upto);
        let newest_day = covered.map(|import| import.day).max().unwrap_or_default();

        let count_before = self.records.len();
        self.records.retain(|import| {
            let has_expired = import.has_expired(upto, newest_day);
            let key = (import.cluster, import.key);
            // If the message was imported again on a later day, `days` must keep that import.
            if has_expired && self.days.get(&key) == Some(&import.day) {
                self.days.remove(&key);
            }
            !has_expired
        });
        if self.records.len() < count_before {
            self.changes += 1;
        }
    }

    /// The whole state, for a local checkpoint.
    pub(super) fn write_all(&self) -> Vec<pb::Imported> {
        self.write(u64::MAX)
    }

    /// Encodes the imports up to the log index `upto`.
    fn write(&self, upto: u64) -> Vec<pb::Imported> {
        let mut parts: Vec<pb::Imported> = Vec::new();
        let mut previous_part = None;
        for import in self.records.iter().take_while(|import| import.index <= upto) {
            // Consecutive imports from one cluster on one day share a part.
            let current_part = Some((import.cluster, import.day));
            if previous_part != current_part {
                previous_part = current_part;
                let cluster = self.clusters.get(import.cluster).cloned().unwrap_or_default();
                let part = pb::Imported { cluster, day: import.day, ..Default::default() };
                parts.push(part);
            }
            if let Some(part) = parts.last_mut() {
                let MessageId { second, counter, node } = import.key.id();
                part.seconds.push(second);
                part.counters.push(counter);
                part.nodes.push(node.into());
                part.indexes.push(import.index);
            }
        }
        parts
    }

    /// Reads the state of a checkpoint.
    ///
    /// # Errors
    /// The reason why it is invalid.
    pub(super) fn read(parts: Vec<pb::Imported>) -> Result<Self, FormatError> {
        let mut imports = Self::default();
        for part in parts {
            let cluster = imports.intern_cluster(&part.cluster);
            for position in 0..part.seconds.len() {
                let Some(key) = read_key(&part, position) else {
                    return Err(FormatError::Invalid("an imported message without a valid id"));
                };
                let index = part.indexes.get(position).copied().unwrap_or_default();
                imports.add(ImportRecord { index, day: part.day, cluster, key });
            }
        }
        Ok(imports)
    }

    /// Returns the position of a name in `clusters`, and adds the name if it is new.
    fn intern_cluster(&mut self, name: &str) -> usize {
        let known = self.clusters.iter().position(|known| known == name);
        known.unwrap_or_else(|| {
            self.clusters.push(name.to_owned());
            self.clusters.len() - 1
        })
    }

    fn add(&mut self, import: ImportRecord) {
        self.days.insert((import.cluster, import.key), import.day);
        self.records.push_back(import);
        self.newest_day = self.newest_day.max(import.day);
        self.changes += 1;
    }
}

/// Reads one message id from the parallel lists of a part.
fn read_key(part: &pb::Imported, position: usize) -> Option<Key> {
    Key::of(MessageId {
        second: *part.seconds.get(position)?,
        counter: *part.counters.get(position)?,
        node: u16::try_from(*part.nodes.get(position)?).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn former(number: u64) -> FormerId {
        let id = MessageId { second: 1_700_000_000, counter: number, node: 3 };
        FormerId {
            cluster: if number.is_multiple_of(2) { "c0ffee" } else { "dead" }.to_owned(),
            id,
        }
    }

    /// Applies an import, as the index does. Returns whether it was refused.
    fn import(imports: &mut Imports, index: u64, number: u64, day: u64) -> bool {
        let (former, at) = (former(number), UnixMs(day * DAY_MS + 5));
        let refused = imports.contains(&former, at);
        if !refused {
            imports.note_import(index, &former, at);
        }
        refused
    }

    #[test]
    fn import_is_refused_for_a_month() {
        let mut imports = Imports::default();
        assert!(!import(&mut imports, 7, 1, 100));
        assert!(import(&mut imports, 8, 1, 100 + IMPORT_DAYS));
        assert!(!import(&mut imports, 9, 3, 100 + IMPORT_DAYS), "another message");
        assert!(imports.may_be_repeated(UnixMs((100 + 2 * IMPORT_DAYS) * DAY_MS)));
        assert!(!import(&mut imports, 10, 1, 101 + IMPORT_DAYS));
        assert_eq!(imports.len(), 3);
        imports.checkpoint(10);
        assert_eq!(imports.len(), 2, "the first import of the message is forgotten");
        assert!(import(&mut imports, 11, 1, 101 + IMPORT_DAYS));
        assert!(!imports.may_be_repeated(UnixMs((102 + 2 * IMPORT_DAYS) * DAY_MS)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// A replica that begins at any checkpoint refuses the same imports.
        #[test]
        fn replicas_refuse_the_same_imports(
            // Clocks may jump.
            steps in prop::collection::vec((0..6_u64, 0..3 * IMPORT_DAYS, any::<bool>()), 1..60),
        ) {
            let mut first = Imports::default();
            let (mut others, mut upto) = (Vec::<Imports>::new(), 0);
            for (at, (number, day, checkpoint)) in steps.iter().enumerate() {
                let index = at as u64;
                let refused = import(&mut first, index, *number, *day);
                for other in &mut others {
                    prop_assert_eq!(import(other, index, *number, *day), refused);
                }
                let local = Imports::read(first.write_all()).unwrap();
                prop_assert_eq!(local.write_all(), first.write_all());
                if *checkpoint {
                    // It ends some entries before the last one; a replay reads the rest.
                    upto = index.saturating_sub(number + 1).max(upto);
                    let mut late = Imports::read(first.checkpoint(upto)).unwrap();
                    for (at, (number, day, _)) in steps.iter().enumerate().take(at + 1) {
                        if at as u64 > upto {
                            import(&mut late, at as u64, *number, *day);
                        }
                    }
                    others.push(late);
                }
            }
        }
    }
}
