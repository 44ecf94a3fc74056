//! Room for answers that stay the same as long as a configuration does.
//!
//! Each key has one slot, which it shares with other keys, so a new answer may replace an old one.
//! That bounds the memory, and a stranger who chooses the keys can only make the work be done again.

use std::{
    fmt,
    hash::{BuildHasher as _, Hash},
    iter,
    sync::{Mutex, MutexGuard, OnceLock},
};

use foldhash::quality::FixedState;

/// `SLOTS` values of `T`, each of which must record the key that it is for. They are allocated at
/// the first use, because many configurations are only checked.
#[derive(Default)]
pub(crate) struct Memo<T, const SLOTS: usize>(OnceLock<Box<[Mutex<T>]>>);

impl<T: Default, const SLOTS: usize> Memo<T, SLOTS> {
    /// Returns the slot of a key. While another thread has it, this returns `None`, so that the
    /// sessions for a popular domain never wait for each other.
    pub(crate) fn slot(&self, key: impl Hash) -> Option<MutexGuard<'_, T>> {
        let slots = self.0.get_or_init(|| iter::repeat_with(Mutex::default).take(SLOTS).collect());
        slots[FixedState::default().hash_one(key) as usize % SLOTS].try_lock().ok()
    }
}

impl<T, const SLOTS: usize> fmt::Debug for Memo<T, SLOTS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memo").finish_non_exhaustive()
    }
}
