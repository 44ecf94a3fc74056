//! Keys that sign mail (DKIM), and the commands for them.
//!
//! A key waits until the DNS has its record. Then it signs, and the key that signed before is
//! retired. That one stays in the list while mail with its signature may still be on the way.
//! A key's `signing_ms` and `retired_ms` are the times of these two steps, or 0 until they happen.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_mail::canonical;
use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};

/// The most keys that all domains can have together. A university has a few hundred domains.
const KEYS_MAX: usize = 1_000;

const SELECTOR_BYTES_MAX: usize = 100;
const LABEL_BYTES_MAX: usize = 63;

/// How long the record of a retired key must stay in the DNS. Other servers try for up to five days
/// to deliver mail that it has signed.
pub const RETIRED_KEY_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// All keys, by domain and selector.
pub type DkimKeys = BTreeMap<(String, String), pb::DkimKey>;

pub(super) fn from_proto(keys: Vec<pb::DkimKey>) -> Arc<DkimKeys> {
    Arc::new(keys.into_iter().map(|key| (key_id(&key), key)).collect())
}

fn key_id(key: &pb::DkimKey) -> (String, String) {
    (key.domain.clone(), key.selector.clone())
}

/// Whether a key signs mail now.
#[must_use]
pub const fn signs(key: &pb::DkimKey) -> bool {
    key.signing_ms > 0 && key.retired_ms == 0
}

/// Whether the record of a key may be removed from the DNS, so that the key is forgotten.
const fn has_expired(key: &pb::DkimKey, now_ms: u64) -> bool {
    key.retired_ms > 0 && key.retired_ms.saturating_add(RETIRED_KEY_MS) <= now_ms
}

/// Whether this can be a selector: one or more labels of a domain name (RFC 6376 §3.1).
#[must_use]
pub fn is_selector(text: &str) -> bool {
    text.len() <= SELECTOR_BYTES_MAX && text.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        && !label.is_empty()
        && label.len() <= LABEL_BYTES_MAX
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Checks that `key` can be added to `keys`. For each algorithm, a domain has at most one key that
/// signs and one that waits. `rotate` says that the new key is meant to replace one that signs.
fn check_new_key(keys: &DkimKeys, key: &pb::DkimKey, rotate: bool) -> Result<(), Refusal> {
    check_text("name", &key.by)?;
    if canonical(&key.domain) != key.domain || !is_selector(&key.selector) {
        return Err(Refusal::Malformed("the key is not valid: update ppswctl"));
    }

    let domain = key.domain.clone();
    if let Some(waiting) = predecessors(keys, key).find(|stored| stored.signing_ms == 0) {
        return Err(Refusal::DkimKeyPending { domain, selector: waiting.selector.clone() });
    }
    let signing = predecessors(keys, key).find(|stored| signs(stored));
    if rotate && signing.is_none() {
        return Err(Refusal::NoDkimKey { domain });
    }
    if !rotate && let Some(signing) = signing {
        return Err(Refusal::DkimKeyExists { domain, selector: signing.selector.clone() });
    }

    if keys.contains_key(&key_id(key)) {
        return Err(Refusal::SelectorTaken { domain, selector: key.selector.clone() });
    }
    Ok(())
}

/// Returns the waiting and signing keys with the same domain and algorithm as `new`.
fn predecessors<'a>(
    keys: &'a DkimKeys,
    new: &'a pb::DkimKey,
) -> impl Iterator<Item = &'a pb::DkimKey> {
    keys.values().filter(move |stored| {
        stored.domain == new.domain && stored.algorithm == new.algorithm && stored.retired_ms == 0
    })
}

impl State {
    /// Returns the keys that are still needed, by domain and age.
    #[must_use]
    pub fn list_dkim_keys(&self, now_ms: u64) -> Vec<pb::DkimKey> {
        let mut keys: Vec<_> =
            self.dkim_keys.values().filter(|key| !has_expired(key, now_ms)).cloned().collect();
        keys.sort_by(|a, b| (&a.domain, a.created_ms).cmp(&(&b.domain, b.created_ms)));
        keys
    }

    pub(super) fn add_dkim_keys(&mut self, add: pb::AddDkimKeys) -> Result<(), Refusal> {
        let Some(now_ms) = add.keys.first().map(|key| key.created_ms) else {
            return Err(Refusal::Malformed("a command to add keys without a key"));
        };
        let mut keys = DkimKeys::clone(&self.dkim_keys);
        keys.retain(|_, stored| !has_expired(stored, now_ms));
        for key in add.keys {
            check_new_key(&keys, &key, add.rotate)?;
            keys.insert(key_id(&key), key);
        }
        if keys.len() > KEYS_MAX {
            return Err(Refusal::TooManyDkimKeys { max: KEYS_MAX });
        }
        self.dkim_keys = Arc::new(keys);
        Ok(())
    }

    /// Lets a waiting key sign, and retires its predecessor. Does nothing if the key has been
    /// started before, or was removed.
    pub(super) fn start_dkim_key(&mut self, start: pb::StartDkimKey) -> Result<(), Refusal> {
        let pb::StartDkimKey { domain, selector, at_ms } = start;
        let started_id = (domain, selector);
        let algorithm = match self.dkim_keys.get(&started_id) {
            Some(key) if key.signing_ms == 0 => key.algorithm.clone(),
            _ => return Ok(()),
        };

        let (started_domain, started_selector) = &started_id;
        for ((domain, selector), key) in Arc::make_mut(&mut self.dkim_keys) {
            if domain != started_domain {
                continue;
            }
            if selector == started_selector {
                key.signing_ms = at_ms;
            } else if key.algorithm == algorithm && signs(key) {
                key.retired_ms = at_ms;
            }
        }
        Ok(())
    }

    /// Removes one key of a domain, or all of them if the selector is empty.
    pub(super) fn remove_dkim_keys(&mut self, remove: &pb::RemoveDkimKeys) -> Result<(), Refusal> {
        Arc::make_mut(&mut self.dkim_keys).retain(|_, key| {
            let is_selected = remove.selector.is_empty() || key.selector == remove.selector;
            key.domain != remove.domain || !is_selected
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ppsw_spool::group::Reply;

    use super::*;
    use crate::state::encode_command;
    use pb::command::Change;

    fn add(state: &mut State, selector: &str, at_ms: u64, rotate: bool) -> Result<(), String> {
        let key = pb::DkimKey {
            domain: "x.example".into(),
            selector: selector.into(),
            algorithm: "rsa".into(),
            created_ms: at_ms,
            ..pb::DkimKey::default()
        };
        apply(state, Change::AddDkimKeys(pb::AddDkimKeys { keys: vec![key], rotate }))
    }

    fn start(state: &mut State, selector: &str, at_ms: u64) {
        let (domain, selector) = ("x.example".to_owned(), selector.to_owned());
        let start = pb::StartDkimKey { domain, selector, at_ms };
        apply(state, Change::StartDkimKey(start)).unwrap();
    }

    fn apply(state: &mut State, change: Change) -> Result<(), String> {
        match state.apply(&encode_command(change)) {
            Reply::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }

    fn signing(state: &State) -> Vec<&str> {
        let keys = state.dkim_keys.values().filter(|key| signs(key));
        keys.map(|key| key.selector.as_str()).collect()
    }

    #[test]
    fn new_key_replaces_the_old_one_when_it_is_published() {
        let mut state = State::default();
        assert!(add(&mut state, "a", 1, true).unwrap_err().contains("has no key"));
        add(&mut state, "a", 1, false).unwrap();
        assert!(signing(&state).is_empty());
        start(&mut state, "a", 2);
        start(&mut state, "a", 9);
        assert_eq!(signing(&state), ["a"]);
        assert!(add(&mut state, "b", 3, false).unwrap_err().contains("dkim rotate"));
        assert!(add(&mut state, "a", 3, true).unwrap_err().contains("choose another"));
        add(&mut state, "b", 3, true).unwrap();
        assert!(
            add(&mut state, "c", 3, true).unwrap_err().contains("the key b of x.example waits")
        );
        assert_eq!(signing(&state), ["a"], "the DNS does not have the new key yet");
        start(&mut state, "b", 4);
        assert_eq!(signing(&state), ["b"]);
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
        let listed = |state: &State, now| state.list_dkim_keys(now).len();
        assert_eq!((listed(&state, 5), listed(&state, 4 + RETIRED_KEY_MS)), (2, 1));
        add(&mut state, "a", 4 + RETIRED_KEY_MS, true).unwrap();
        let remove = |selector: &str| {
            let (domain, selector) = ("x.example".to_owned(), selector.to_owned());
            Change::RemoveDkimKeys(pb::RemoveDkimKeys { domain, selector })
        };
        apply(&mut state, remove("b")).unwrap();
        assert_eq!((listed(&state, 5), signing(&state).len()), (1, 0));
        apply(&mut state, remove("")).unwrap();
        assert!(state.dkim_keys.is_empty());
    }

    #[test]
    fn selectors_are_labels() {
        for good in ["a", "s2026", "2026-12.mail", "_x"] {
            assert!(is_selector(good), "{good}");
        }
        for bad in ["", ".", "a.", "a b", "a;b", "-a", "é", &"x".repeat(64), &"x.".repeat(60)] {
            assert!(!is_selector(bad), "{bad}");
        }
    }
}
