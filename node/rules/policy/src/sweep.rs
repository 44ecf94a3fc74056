//! Keeps the memory of a map in proportion to the entries that still matter.

use std::{collections::HashMap, hash::Hash};

/// A map gets at least this much room, so that a small one is rarely swept.
const ROOM_MIN: usize = 64;

/// Drops the entries that `keep` rejects if the next insertion would enlarge the map. Afterwards
/// there is room for an eighth more, so the average cost of an insertion stays constant.
pub(crate) fn sweep_before_growth<K: Eq + Hash, V>(
    map: &mut HashMap<K, V>,
    keep: impl FnMut(&K, &mut V) -> bool,
) {
    if map.len() < map.capacity() {
        return;
    }
    map.retain(keep);
    // The old table has tombstones, which would make it double although it has room.
    let mut swept = HashMap::with_capacity(map.len() + map.len() / 8 + ROOM_MIN);
    swept.extend(map.drain());
    *map = swept;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_follows_the_live_entries_at_a_constant_cost() {
        const INSERTIONS: usize = 10_000;
        // A table of 1,024 buckets has room for 896 entries.
        for live in [100, 700, 895, INSERTIONS] {
            let mut map = HashMap::new();
            let mut visits = 0;
            for newest in 0..INSERTIONS {
                sweep_before_growth(&mut map, |key: &usize, ()| {
                    visits += 1;
                    key + live > newest
                });
                map.insert(newest, ());
            }
            assert!((INSERTIONS - live..INSERTIONS).all(|key| map.contains_key(&key)));
            assert!(map.capacity() < 3 * live, "{} for {live}", map.capacity());
            assert!(visits < 9 * INSERTIONS, "{visits} for {live}");
        }
    }
}
