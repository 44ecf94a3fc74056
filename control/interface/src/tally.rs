//! Counts events by name. The memory is bounded, because strangers may choose the names.

use std::{borrow::Borrow, cmp::Reverse, collections::HashMap, hash::Hash};

use ppsw_proto::control::NamedCount;

/// A count and other facts for each key. When it is full, it forgets the rarer half of the keys, so
/// the counts are lower bounds.
#[derive(Clone, Debug)]
pub struct Tally<K, V = ()> {
    /// The count of each key, and the facts that the caller keeps about it.
    entries: HashMap<K, (u64, V)>,
    /// The most keys that are kept.
    capacity: usize,
}

impl<K: Hash + Ord, V: Default> Tally<K, V> {
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { entries: HashMap::new(), capacity }
    }

    /// Adds to the count of a key, and lets `update` change its other facts.
    pub fn add_with<Q>(&mut self, key: &Q, count: u64, update: impl FnOnce(&mut V))
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        if let Some((sum, facts)) = self.entries.get_mut(key) {
            *sum += count;
            return update(facts);
        }
        if self.entries.len() >= self.capacity {
            self.forget_rarer_half();
        }
        let mut facts = V::default();
        update(&mut facts);
        self.entries.insert(key.to_owned(), (count, facts));
    }

    fn forget_rarer_half(&mut self) {
        let mut counts: Vec<u64> = self.entries.values().map(|(count, _)| *count).collect();
        let (_, median, _) = counts.select_nth_unstable(self.entries.len() / 2);
        self.entries.retain(|_, (count, _)| count > median);
    }

    /// Returns the keys with the highest counts, in that order, each with its count and its facts.
    #[must_use]
    pub fn top(&self, limit: usize) -> Vec<(&K, u64, &V)> {
        let mut all: Vec<_> =
            self.entries.iter().map(|(key, (count, facts))| (key, *count, facts)).collect();
        all.sort_unstable_by_key(|&(key, count, _)| (Reverse(count), key));
        all.truncate(limit);
        all
    }
}

impl Tally<String> {
    pub fn add(&mut self, name: &str, count: u64) {
        self.add_with(name, count, |()| ());
    }

    #[must_use]
    pub fn top_counts(&self, limit: usize) -> Vec<NamedCount> {
        let top = self.top(limit).into_iter();
        top.map(|(name, count, ())| NamedCount { name: name.clone(), count }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_name_survives_a_flood_of_others() {
        let mut tally = Tally::new(100);
        for number in 0..10_000 {
            tally.add(&number.to_string(), 1);
            if number >= 5_000 && number % 10 == 0 {
                tally.add("thief", 1);
            }
        }
        let top = tally.top_counts(1_000);
        assert!(top.len() <= 100 && top[0].name == "thief" && top[0].count >= 499, "{top:?}");
    }
}
