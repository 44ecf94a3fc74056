//! A bounded cache of the answers to callouts.
//!
//! An answer is stored for as much as it covers: one address, a domain that accepts any local part,
//! or a domain that refuses a reverse-path. A lookup tries the answers about the domain first.
//! Entries expire by the wall clock, because they are kept over restarts.

use std::{io, path::Path, time::Duration};

use moka::sync::Cache as BoundedCache;
use ppsw_base::UnixMs;
use ppsw_interface::DestinationAction;
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use ppsw_soft_state::cache::Record;
use ppsw_sys::files;
use serde::{Deserialize, Serialize};

use super::dialogue::CalloutReply;

/// How long an accepted address is not asked about again. Like the other three times, this is
/// Exim's default.
pub(crate) const CALLOUT_ADDRESS_YES_TIME: Duration = Duration::from_secs(24 * 3_600);

/// How long a refused address stays refused.
pub(crate) const CALLOUT_ADDRESS_NO_TIME: Duration = Duration::from_secs(2 * 3_600);

/// How long a domain that accepts every local part is not asked again.
pub(crate) const CALLOUT_DOMAIN_YES_TIME: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Answers that are kept, preferring those used most. They take some 30 MB, and 100 MB with the
/// longest addresses.
const CALLOUT_CACHE_MAX: u64 = 100_000;

/// Longest text of a refusal that is kept.
const CALLOUT_TEXT_BYTES_MAX: usize = 256;

/// Largest file that is read. Earlier versions wrote half as much.
const CALLOUT_CACHE_BYTES_MAX: u64 = 128 << 20;

/// How long a domain that refused a reverse-path is not asked with it again.
const CALLOUT_DOMAIN_NO_TIME: Duration = Duration::from_secs(3 * 3_600);

/// First line of the file of earlier versions.
const LEGACY_FIRST_LINE: &str = "ppswitch callouts 1";

/// The cached answers, by the names in [`Key`]. Clones share the entries.
#[derive(Clone)]
pub(super) struct Cache {
    entries: BoundedCache<String, Entry>,
}

/// Names of the entries that may answer one question.
pub(super) struct Key {
    /// The name of the entry about this address, when asked with this reverse-path.
    address: String,
    /// The name of the entry which says that the domain accepts any local part.
    domain: String,
    /// The name of the entry which says that the domain refuses this reverse-path.
    reverse_path: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    #[serde(rename = "said")]
    reply: CalloutReply,
    /// The time of expiry, in milliseconds of the wall clock.
    until: u64,
}

impl Entry {
    const fn is_expired(&self, now: UnixMs) -> bool {
        self.until <= now.0
    }

    /// Describes the entry for operators. `subject` is the address or domain that it is about.
    fn into_hint(self, subject: &str, now: UnixMs) -> pb::Remembered {
        let reason = match self.reply {
            CalloutReply::Yes => "accepted".to_owned(),
            CalloutReply::Anything => "every address is accepted".to_owned(),
            CalloutReply::No(text) | CalloutReply::NotFrom(text) | CalloutReply::Later(text) => {
                text
            }
        };
        let kind = "callout".to_owned();
        let subject = subject.to_owned();
        let seconds_left = UnixMs(self.until).since(now).as_secs();
        pb::Remembered { kind, subject, reason, seconds_left, node: 0 }
    }
}

/// A line of the file of earlier versions.
#[derive(Serialize, Deserialize)]
struct LegacyLine {
    key: String,
    #[serde(flatten)]
    entry: Entry,
}

impl Key {
    pub(super) fn new(address: &str, reverse_path: &str) -> Self {
        let (local, domain) = AddrSpec::new(address).parts_or("");
        let domain = domain.to_lowercase();
        // Tabs separate the parts, because no address that can be asked about contains one.
        Self {
            address: ["address\t", reverse_path, "\t", local, "@", &domain].concat(),
            reverse_path: ["from\t", reverse_path, "\t", &domain].concat(),
            domain: ["domain\t", &domain].concat(),
        }
    }
}

/// Whether the `subject` of an entry concerns `name`. Each is an address or a domain. An address
/// and its domain concern each other, but two addresses of one domain do not.
fn concerns(subject: &str, name: &str) -> bool {
    if let Some((_, subject_domain)) = AddrSpec::new(subject).parts() {
        return subject.eq_ignore_ascii_case(name) || subject_domain.eq_ignore_ascii_case(name);
    }
    let domain = AddrSpec::new(name).parts().map_or(name, |(_, domain)| domain);
    subject.eq_ignore_ascii_case(domain)
}

/// Returns how long an answer is cached, or `None` if it is not cached.
fn lifetime_of(reply: &CalloutReply) -> Option<Duration> {
    match reply {
        CalloutReply::Yes => Some(CALLOUT_ADDRESS_YES_TIME),
        CalloutReply::No(_) => Some(CALLOUT_ADDRESS_NO_TIME),
        CalloutReply::Anything => Some(CALLOUT_DOMAIN_YES_TIME),
        CalloutReply::NotFrom(_) => Some(CALLOUT_DOMAIN_NO_TIME),
        CalloutReply::Later(_) => None,
    }
}

impl Default for Cache {
    fn default() -> Self {
        Self { entries: BoundedCache::new(CALLOUT_CACHE_MAX) }
    }
}

impl Cache {
    pub(super) fn get(&self, key: &Key, now: UnixMs) -> Option<CalloutReply> {
        for name in [&key.reverse_path, &key.domain, &key.address] {
            if let Some(entry) = self.entries.get(name)
                && !entry.is_expired(now)
            {
                return Some(entry.reply);
            }
        }
        None
    }

    pub(super) fn insert(&self, key: &Key, reply: &CalloutReply, now: UnixMs) {
        let Some(lifetime) = lifetime_of(reply) else { return };
        let mut reply = reply.clone();
        if let CalloutReply::No(text) | CalloutReply::NotFrom(text) = &mut reply {
            text.truncate(text.floor_char_boundary(CALLOUT_TEXT_BYTES_MAX));
        }
        let name = match reply {
            CalloutReply::Anything => &key.domain,
            CalloutReply::NotFrom(_) => &key.reverse_path,
            CalloutReply::Yes | CalloutReply::No(_) | CalloutReply::Later(_) => &key.address,
        };
        self.entries.insert(name.clone(), Entry { reply, until: now.plus(lifetime).0 });
    }

    /// Returns the answers about a domain or an address, and forgets them if `action` says so.
    pub(super) fn list_or_clear_hints(
        &self,
        name: &str,
        action: DestinationAction,
        now: UnixMs,
    ) -> Vec<pb::Remembered> {
        let mut found = Vec::new();
        for (key, entry) in &self.entries {
            if entry.is_expired(now) {
                continue;
            }
            // The last part of every key is the address or domain that the entry is about.
            let subject = key.rsplit('\t').next().unwrap_or_default();
            if !concerns(subject, name) {
                continue;
            }
            found.push(entry.into_hint(subject, now));
            if action == DestinationAction::Forget {
                self.entries.invalidate(&*key);
            }
        }
        found
    }

    /// Adds the answers in a file of an earlier version, and returns their number.
    ///
    /// # Errors
    /// The file does not exist, is too large, or has another format.
    pub(super) fn import_legacy_file(&self, path: &Path, now: UnixMs) -> io::Result<usize> {
        let bytes = files::read(path, CALLOUT_CACHE_BYTES_MAX)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines();
        if lines.next() != Some(LEGACY_FIRST_LINE) {
            return Err(io::Error::other(format!("it does not begin with {LEGACY_FIRST_LINE:?}")));
        }
        let mut count = 0;
        for line in lines {
            let Ok(LegacyLine { key, entry }) = serde_json::from_str::<LegacyLine>(line) else {
                continue;
            };
            if self.restore_entry(key, entry, now) {
                count += 1;
            }
        }
        Ok(count)
    }

    /// Adds an answer from before a restart if it is still valid, and returns whether it did.
    fn restore_entry(&self, key: String, entry: Entry, now: UnixMs) -> bool {
        let Some(lifetime) = lifetime_of(&entry.reply) else { return false };
        // A clock that was ahead when it was written must not keep an answer for ever.
        let latest_expiry = now.plus(lifetime).0;
        if entry.is_expired(now) || entry.until > latest_expiry {
            return false;
        }
        self.entries.insert(key, entry);
        true
    }

    /// Returns the valid answers. Drops the others, which would stay until the cache is full.
    pub(super) fn dump(&self, now: UnixMs) -> Vec<Record> {
        let mut records = Vec::new();
        for (key, entry) in &self.entries {
            if entry.is_expired(now) {
                self.entries.invalidate(&*key);
            } else if let Ok(value) = serde_json::to_vec(&entry) {
                records.push((key.as_bytes().to_vec(), value));
            }
        }
        records
    }

    pub(super) fn load(&self, records: Vec<Record>, now: UnixMs) {
        for (key, value) in records {
            if let Ok(key) = String::from_utf8(key)
                && let Ok(entry) = serde_json::from_slice(&value)
            {
                self.restore_entry(key, entry, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_drops_expired_answers() {
        let cache = Cache::default();
        let later = UnixMs(0).plus(CALLOUT_ADDRESS_YES_TIME);
        let valid = Key::new("new@y.example", "");
        cache.insert(&Key::new("old@y.example", ""), &CalloutReply::Yes, UnixMs(0));
        cache.insert(&valid, &CalloutReply::Yes, later);
        assert_eq!(cache.dump(later).len(), 1);
        assert_eq!(cache.entries.iter().count(), 1);
        assert!(cache.get(&valid, later).is_some());
    }
}
