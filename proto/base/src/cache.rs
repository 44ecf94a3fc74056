//! The bounded map for entries that may be forgotten.

use std::hash::Hash;

use moka::policy::EvictionPolicy;
pub use moka::sync::Cache;

/// Returns a cache that forgets the least recently used entries beyond `capacity`. By default, moka
/// would turn new entries away instead.
#[must_use]
pub fn lru_cache<K, V>(capacity: u64) -> Cache<K, V>
where
    K: Eq + Hash + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    Cache::builder().max_capacity(capacity).eviction_policy(EvictionPolicy::lru()).build()
}
