//! Tables by name, in a map that is cheap to copy with one table replaced. Each edit makes such a
//! copy, and a large site has tens of thousands of tables.

use std::{collections::HashMap, sync::Arc};

use foldhash::quality::RandomState;

/// The number of shards. Replacing a table copies only its shard, and the others stay shared.
const SHARD_COUNT: usize = 256;

type Shard<T> = HashMap<Box<str>, Arc<T>, RandomState>;

#[derive(Debug)]
pub(super) struct Shards<T>(Vec<Arc<Shard<T>>>);

impl<T> Default for Shards<T> {
    fn default() -> Self {
        Self(std::iter::repeat_n(Arc::default(), SHARD_COUNT).collect())
    }
}

impl<T> Clone for Shards<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Shards<T> {
    pub(super) fn get(&self, name: &str) -> Option<&T> {
        self.0[shard_of(name)].get(name).map(|table| &**table)
    }

    pub(super) fn shared(&self, name: &str) -> Option<Arc<T>> {
        self.0[shard_of(name)].get(name).cloned()
    }

    pub(super) fn insert(&mut self, name: Box<str>, table: Arc<T>) {
        Arc::make_mut(&mut self.0[shard_of(&name)]).insert(name, table);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.iter().flat_map(|shard| shard.iter()).map(|(name, table)| (&**name, &**table))
    }
}

/// Spreads the tables of domains and lists over all shards but the first. The other tables are few,
/// and each message looks them up many times, so they go into the first without being hashed.
fn shard_of(name: &str) -> usize {
    // This is a cheap test for the prefixes `domains/` and `lists/`.
    if !matches!(name.as_bytes(), [b'd', _, _, _, _, _, _, b'/', ..] | [b'l', _, _, _, _, b'/', ..])
    {
        return 0;
    }
    let hash =
        name.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    1 + hash % (SHARD_COUNT - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_shares_nearly_everything() {
        let mut old = Shards::default();
        (0..10_000).for_each(|n| old.insert(format!("lists/l{n}/members").into(), Arc::new(n)));
        let mut new = old.clone();
        new.insert("lists/l7/members".into(), Arc::new(0));
        assert_eq!(
            (old.get("lists/l7/members"), new.get("lists/l7/members")),
            (Some(&7), Some(&0))
        );
        let own = new.0.iter().zip(&old.0).filter(|(new, old)| !Arc::ptr_eq(new, old));
        assert!(own.map(|(new, _)| new.len()).sum::<usize>() < 200);
        assert_eq!(new.iter().count(), 10_000);
    }
}
