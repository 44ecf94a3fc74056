//! The former ids of messages that were imported from other clusters. An import that is repeated
//! within [`IMPORT_DAYS`] is refused, even if the message has left the queue.
//!
//! Every replica must refuse the same imports, also one that replays only the end of the log. So a
//! checkpoint contains the ids that were imported up to its end, and time is that of the entries.

use std::collections::{BTreeMap, VecDeque};

use ppsw_base::{MessageId, UnixMs};
use ppsw_proto::queue as pb;

use super::{index::Key, message::Former};
use crate::limits::IMPORT_DAYS;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The day of a time.
const fn day(at: UnixMs) -> u64 {
    at.0 / DAY_MS
}

#[derive(Clone, Debug, Default)]
pub(super) struct Imports {
    clusters: Vec<String>,
    /// In the order of the log.
    taken: VecDeque<Taken>,
    /// The day on which each message was last imported.
    days: BTreeMap<(usize, Key), u64>,
    /// The latest day of all imports.
    newest: u64,
    /// Counts the changes.
    changes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Taken {
    index: u64,
    day: u64,
    cluster: usize,
    key: Key,
}

impl Imports {
    /// Whether this message was imported, from the view of an import at `at`.
    pub(super) fn contain(&self, former: &Former, at: UnixMs) -> bool {
        let cluster = self.clusters.iter().position(|known| *known == former.cluster);
        let key = cluster.zip(Key::of(former.id));
        let taken = key.and_then(|key| self.days.get(&key));
        taken.is_some_and(|taken| taken + IMPORT_DAYS >= self.newest.max(day(at)))
    }

    /// Notes the import by the entry at `index`.
    pub(super) fn take(&mut self, index: u64, former: &Former, at: UnixMs) {
        if let Some(key) = Key::of(former.id) {
            let cluster = self.cluster(&former.cluster);
            self.add(Taken { index, day: day(at), cluster, key });
        }
    }

    /// How many are remembered.
    pub(super) fn len(&self) -> usize {
        self.taken.len()
    }

    /// Whether a repeated import may still come at `now`.
    pub(super) fn matter(&self, now: UnixMs) -> bool {
        !self.taken.is_empty() && self.newest + IMPORT_DAYS >= day(now)
    }

    /// A number that grows with every change.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// The state for a checkpoint that ends at `upto`. Forgets what no later checkpoint needs.
    pub(super) fn checkpoint(&mut self, upto: u64) -> Vec<pb::Imported> {
        let covered = |taken: &&Taken| taken.index <= upto;
        let newest = self.taken.iter().take_while(covered).map(|taken| taken.day).max();
        let newest = newest.unwrap_or_default();
        let old = |taken: &Taken| taken.index <= upto && taken.day + IMPORT_DAYS < newest;
        if self.taken.iter().any(old) {
            let days = &mut self.days;
            self.taken.retain(|taken| {
                let key = (taken.cluster, taken.key);
                if old(taken) && days.get(&key) == Some(&taken.day) {
                    days.remove(&key);
                }
                !old(taken)
            });
            self.changes += 1;
        }
        let mut state = self.write(upto);
        state.iter_mut().for_each(|part| part.indexes.clear());
        state
    }

    /// The whole state, for a local checkpoint.
    pub(super) fn write_all(&self) -> Vec<pb::Imported> {
        self.write(u64::MAX)
    }

    fn write(&self, upto: u64) -> Vec<pb::Imported> {
        let mut parts: Vec<pb::Imported> = Vec::new();
        let mut last = None;
        for taken in self.taken.iter().take_while(|taken| taken.index <= upto) {
            if last.replace((taken.cluster, taken.day)) != Some((taken.cluster, taken.day)) {
                let cluster = self.clusters.get(taken.cluster).cloned().unwrap_or_default();
                let part = pb::Imported { cluster, day: taken.day, ..Default::default() };
                parts.push(part);
            }
            if let Some(part) = parts.last_mut() {
                let MessageId { second, counter, node } = taken.key.id();
                part.seconds.push(second);
                part.counters.push(counter);
                part.nodes.push(node.into());
                part.indexes.push(taken.index);
            }
        }
        parts
    }

    /// Reads the state of a checkpoint.
    ///
    /// # Errors
    /// The reason why it is invalid.
    pub(super) fn read(parts: Vec<pb::Imported>) -> Result<Self, String> {
        let mut imports = Self::default();
        for part in parts {
            let cluster = imports.cluster(&part.cluster);
            for (at, second) in part.seconds.iter().enumerate() {
                let (counter, node) = (part.counters.get(at), part.nodes.get(at));
                let node = node.and_then(|node| u16::try_from(*node).ok());
                let id = counter.zip(node).map(|(counter, node)| MessageId {
                    second: *second,
                    counter: *counter,
                    node,
                });
                let key = id.and_then(Key::of).ok_or("an imported message without a valid id")?;
                let index = part.indexes.get(at).copied().unwrap_or_default();
                imports.add(Taken { index, day: part.day, cluster, key });
            }
        }
        Ok(imports)
    }

    fn cluster(&mut self, name: &str) -> usize {
        let known = self.clusters.iter().position(|known| known == name);
        known.unwrap_or_else(|| {
            self.clusters.push(name.to_owned());
            self.clusters.len() - 1
        })
    }

    fn add(&mut self, taken: Taken) {
        self.days.insert((taken.cluster, taken.key), taken.day);
        self.taken.push_back(taken);
        self.newest = self.newest.max(taken.day);
        self.changes += 1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn former(number: u64) -> Former {
        let id = MessageId { second: 1_700_000_000, counter: number, node: 3 };
        Former { cluster: if number.is_multiple_of(2) { "c0ffee" } else { "dead" }.to_owned(), id }
    }

    /// Applies an import, as the index does. Returns whether it was refused.
    fn import(imports: &mut Imports, index: u64, number: u64, day: u64) -> bool {
        let (former, at) = (former(number), UnixMs(day * DAY_MS + 5));
        let refused = imports.contain(&former, at);
        if !refused {
            imports.take(index, &former, at);
        }
        refused
    }

    #[test]
    fn import_is_refused_for_a_month() {
        let mut imports = Imports::default();
        assert!(!import(&mut imports, 7, 1, 100));
        assert!(import(&mut imports, 8, 1, 100 + IMPORT_DAYS));
        assert!(!import(&mut imports, 9, 3, 100 + IMPORT_DAYS), "another message");
        assert!(imports.matter(UnixMs((100 + 2 * IMPORT_DAYS) * DAY_MS)));
        assert!(!import(&mut imports, 10, 1, 101 + IMPORT_DAYS));
        assert_eq!(imports.len(), 3);
        imports.checkpoint(10);
        assert_eq!(imports.len(), 2, "the first import of the message is forgotten");
        assert!(import(&mut imports, 11, 1, 101 + IMPORT_DAYS));
        assert!(!imports.matter(UnixMs((102 + 2 * IMPORT_DAYS) * DAY_MS)));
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
