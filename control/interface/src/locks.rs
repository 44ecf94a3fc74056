//! Locked users.
//!
//! A lock ends the user's logins at the web pages, and makes their mail wait. It lasts until the
//! user is unlocked, or until its `until_ms` unless that is 0.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ppsw_base::UnixMs;
use ppsw_mail::{canonical_user, login_key};
use ppsw_proto::control as pb;

/// Locked users by their canonical names. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Locks(Arc<BTreeMap<String, pb::UserLock>>);

impl PartialEq for Locks {
    fn eq(&self, other: &Self) -> bool {
        // Each session and each delivery compares the locks, and they are nearly always one map.
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl Locks {
    #[must_use]
    pub fn new(locks: Vec<pb::UserLock>) -> Self {
        Self(Arc::new(locks.into_iter().map(|l| (canonical_user(&l.user), l)).collect()))
    }

    /// Returns the lock of a user. Mail without a user is never locked.
    #[must_use]
    pub fn of(&self, user: &str, now: UnixMs) -> Option<&pb::UserLock> {
        if self.0.is_empty() || user.is_empty() {
            return None;
        }
        if let Some(lock) = self.get_exact(&canonical_user(user), now) {
            return Some(lock);
        }

        // The login key is the same for all Unicode spellings of a name.
        let key = login_key(user);
        self.get_exact(&key, now).or_else(|| self.find_other_spelling(&key, now))
    }

    /// Finds a lock whose name is another Unicode spelling of the login key `key`. This needs a
    /// search, because the keys of the map must stay those that older nodes use.
    fn find_other_spelling(&self, key: &str, now: UnixMs) -> Option<&pb::UserLock> {
        for (name, lock) in self.0.iter() {
            if !name.is_ascii() && is_in_force(lock, now) && login_key(name) == key {
                return Some(lock);
            }
        }
        None
    }

    /// Returns the lock that is stored under exactly this name, unless it has ended.
    fn get_exact(&self, name: &str, now: UnixMs) -> Option<&pb::UserLock> {
        self.0.get(name).filter(|lock| is_in_force(lock, now))
    }

    /// Like [`Self::of`], but also tries the other names of the same person.
    pub fn of_person(
        &self,
        user: &str,
        synonyms: impl FnOnce() -> Vec<String>,
        now: UnixMs,
    ) -> Option<&pb::UserLock> {
        if self.0.is_empty() || user.is_empty() {
            return None;
        }
        self.of(user, now).or_else(|| synonyms().iter().find_map(|name| self.of(name, now)))
    }

    /// Returns each lock that applies to one of these names, in the order in which [`Self::of`]
    /// finds them. A name can have several, because each Unicode spelling is stored separately.
    pub fn matching(&self, names: &[String], now: UnixMs) -> Vec<pb::UserLock> {
        // Each lock that is found is removed from a copy, so that the next search finds another.
        let mut remaining = self.clone();
        let mut matching = Vec::new();
        for name in names {
            while let Some(lock) = remaining.of(name, now).cloned() {
                remaining.remove(&lock.user);
                matching.push(lock);
            }
        }
        matching
    }

    /// Returns the locks that have not ended.
    pub fn all(&self, now: UnixMs) -> impl Iterator<Item = &pb::UserLock> {
        self.0.values().filter(move |lock| is_in_force(lock, now))
    }

    /// Adds or replaces the lock of a user, and drops those that had ended by then. Returns false if
    /// `locks_max` other users are locked.
    pub fn insert(&mut self, lock: pb::UserLock, locks_max: usize) -> bool {
        let locks = Arc::make_mut(&mut self.0);
        locks.retain(|_, existing| is_in_force(existing, UnixMs(lock.since_ms)));
        let user = canonical_user(&lock.user);
        if locks.len() >= locks_max && !locks.contains_key(&user) {
            return false;
        }
        locks.insert(user, lock);
        true
    }

    pub fn remove(&mut self, user: &str) {
        Arc::make_mut(&mut self.0).remove(&canonical_user(user));
    }

    /// Returns all locks, for a checkpoint.
    pub fn to_proto(&self) -> Vec<pb::UserLock> {
        self.0.values().cloned().collect()
    }

    /// Returns the canonical names of the locked users.
    #[must_use]
    pub fn users(&self, now: UnixMs) -> BTreeSet<String> {
        let in_force = self.0.iter().filter(|(_, lock)| is_in_force(lock, now));
        in_force.map(|(user, _)| user.clone()).collect()
    }
}

/// Explains to operators why mail waits.
#[must_use]
pub fn lock_text(lock: &pb::UserLock) -> String {
    format!("user {} is locked by {}: {}", lock.user, lock.by, lock.reason)
}

fn is_in_force(lock: &pb::UserLock, now: UnixMs) -> bool {
    lock.until_ms == 0 || now.0 < lock.until_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ends_by_itself() {
        let lock = |user: &str, until_ms| pb::UserLock {
            user: user.to_owned(),
            until_ms,
            ..pb::UserLock::default()
        };
        let locks = Locks::new(vec![lock("Anna", 10), lock("bo", 0)]);
        let locked = |user: &str, now| locks.of(user, UnixMs(now)).is_some();
        assert!(locked("anna", 9) && !locked("anna", 10));
        assert!(locked("BO", u64::MAX) && !locked("", 9) && !locked("b", 9));
        assert_eq!(locks.users(UnixMs(10)), ["bo".to_owned()].into());
        assert_eq!(locks.all(UnixMs(9)).count(), 2);
    }

    #[test]
    fn lock_covers_all_spellings() {
        let lock = |user: &str| pb::UserLock { user: user.to_owned(), ..pb::UserLock::default() };
        let locks = Locks::new(vec![lock("carl"), lock("jo\u{308}rg")]);
        let locked = |user: &str| locks.of(user, UnixMs(1)).is_some();
        assert!(locked("C\u{ff41}rl") && locked("Jörg"));
        assert!(!locked("cárl") && !locked("jorg"));
    }
}
