//! Tags return paths: SRS lets forwarded mail pass SPF, and BATV protects our users from backscatter.
//!
//! The sender rewriting scheme ([`srs`]) wraps a foreign sender in an address of our own domain.
//! Bounce address tag validation ([`batv`]) signs the sender addresses of our users, so that
//! bounces of mail that they never sent can be recognised.
//!
//! The tags are signed with secrets that all nodes share, so a bounce may come to any of them.

mod batv;
mod srs;
mod tracking;

use std::{
    fmt,
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use aws_lc_rs::hmac;
use ppsw_base::{Clock, RwLockExt as _, SystemClock};
use ppsw_mail::{AddrSpec, local_part::unquoted, preferably_ascii, smtp::mailbox_fault};

pub(crate) use tracking::takes_reports_at;
pub use tracking::{COMPLAINTS, TrackedCopy};

/// Longest local part (RFC 5321 §4.5.3.1.1).
const LOCAL_PART_BYTES_MAX: usize = 64;

/// Longest address in a path, which has angle brackets too (RFC 5321 §4.5.3.1.3).
const ADDRESS_BYTES_MAX: usize = 254;

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// Adds and verifies SRS and BATV tags. Clones share the secrets.
#[derive(Clone)]
pub struct ReturnPaths(Arc<Shared>);

struct Shared {
    /// The secrets, oldest first. The newest signs new tags, and any of them can verify a tag.
    /// While there are none, nothing is tagged.
    secrets: RwLock<Vec<PathSecret>>,
    /// See [`ReturnPaths::allow_escaping`].
    may_escape: AtomicBool,
    clock: Arc<dyn Clock>,
}

/// A kind of tagged return path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TagKind {
    Srs,
    Batv,
}

/// A secret with its number in the cluster.
#[derive(Clone)]
pub struct PathSecret {
    number: u32,
    key: hmac::Key,
}

impl PathSecret {
    #[must_use]
    pub fn new(number: u32, secret: &[u8]) -> Self {
        Self { number, key: hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret) }
    }

    /// Signs a text in lower case, because some servers change the case of addresses.
    fn sign(&self, text: &str) -> hmac::Tag {
        hmac::sign(&self.key, text.to_ascii_lowercase().as_bytes())
    }
}

impl fmt::Debug for ReturnPaths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReturnPaths").finish_non_exhaustive()
    }
}

impl Default for ReturnPaths {
    fn default() -> Self {
        Self::new(Arc::new(SystemClock))
    }
}

impl ReturnPaths {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(Shared { secrets: RwLock::default(), may_escape: false.into(), clock }))
    }

    /// Derives a key for another purpose from the oldest secret, which all nodes have. No address
    /// contains NUL, so no tag reveals anything about the key.
    pub(crate) fn derive(&self, purpose: &str) -> Option<Vec<u8>> {
        let secrets = self.0.secrets.read_locked();
        let tag = hmac::sign(&secrets.first()?.key, format!("\0{purpose}").as_bytes());
        Some(tag.as_ref().to_vec())
    }

    /// Replaces the secrets. The newest one comes last.
    pub fn set(&self, secrets: Vec<PathSecret>) {
        *self.0.secrets.write_locked() = secrets;
    }

    /// Sets whether SRS may escape local parts. Allow it only once all nodes can decode them.
    pub fn allow_escaping(&self, allowed: bool) {
        self.0.may_escape.store(allowed, Ordering::Relaxed);
    }

    /// Returns the SRS sender in `domain` for a forwarded message. Returns `None` if the sender is
    /// such an address already, or does not fit into one.
    ///
    /// The local part may exceed 64 octets. Few servers enforce that limit, while the original
    /// sender would fail the SPF check of most servers.
    pub(crate) fn forwarded(&self, sender: &str, domain: &str) -> Option<String> {
        if Self::tag_kind(sender, Some(domain)) == Some(TagKind::Srs) {
            return None;
        }
        // Convert the domain now, because that is impossible once it is inside the local part.
        let sender = &*preferably_ascii(sender);
        let may_escape = self.0.may_escape.load(Ordering::Relaxed);
        self.encode_with(|secret, day| {
            Some(format!("{}@{domain}", srs::encode(secret, day, sender, may_escape)?))
        })
    }

    /// Adds a BATV tag to the sender address of one of our users. Returns `None` if the local part
    /// would become too long, since the mail can be delivered without a tag.
    pub(crate) fn tagged(&self, sender: &str) -> Option<String> {
        // A host without SMTPUTF8 gets the domain in ASCII, and its bounce must match the signature.
        let sender = &*preferably_ascii(sender);
        let tagged = self.encode_with(|secret, day| batv::encode(secret, day, sender))?;
        let (local, _) = AddrSpec::new(&tagged).parts()?;
        if local.len() > LOCAL_PART_BYTES_MAX {
            return None;
        }
        Some(tagged)
    }

    /// Calls `encode` with the newest secret and the current day, and returns its result if that
    /// is a valid address.
    fn encode_with(&self, encode: impl Fn(&PathSecret, u64) -> Option<String>) -> Option<String> {
        let secrets = self.0.secrets.read_locked();
        let encoded = encode(secrets.last()?, self.day())?;
        if encoded.len() > ADDRESS_BYTES_MAX || mailbox_fault(&encoded).is_some() {
            return None;
        }
        Some(encoded)
    }

    /// Returns the kind of tag that an address appears to have, without verifying it.
    pub(crate) fn tag_kind(address: &str, srs_domain: Option<&str>) -> Option<TagKind> {
        let (local, domain) = AddrSpec::new(address).parts()?;
        let local = &*unquoted(local);
        if batv::is_tagged(local) {
            return Some(TagKind::Batv);
        }
        if srs::is_rewritten(local) && domain.eq_ignore_ascii_case(srs_domain?) {
            return Some(TagKind::Srs);
        }
        None
    }

    /// Returns the original of a tagged address, or `None` if the tag is not ours or has expired.
    /// `srs_domain` is the domain that was given to [`Self::forwarded`].
    pub(crate) fn restore(&self, address: &str, srs_domain: Option<&str>) -> Option<String> {
        // Nearly all addresses have no tag, so check that before taking the lock.
        let kind = Self::tag_kind(address, srs_domain)?;
        let (local, domain) = AddrSpec::new(address).parts()?;
        let local = &*unquoted(local);
        let secrets = self.0.secrets.read_locked();
        let restored = match kind {
            TagKind::Batv => batv::decode(&secrets, self.day(), local, domain),
            TagKind::Srs => srs::decode(&secrets, self.day(), local),
        };
        restored.filter(|address| mailbox_fault(address).is_none())
    }

    /// Returns the number of days since the Unix epoch.
    fn day(&self) -> u64 {
        self.0.clock.now().0 / DAY_MS
    }
}

#[cfg(test)]
mod tests;
