//! Marks return paths, so that only real bounces come back: SRS for forwarded mail, BATV for mail of our own users.
//!
//! The marks are signed with secrets that all nodes share, so a bounce may come to any of them.

mod batv;
mod srs;

use std::{
    fmt,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use ppsw_mail::{AddrSpec, smtp::mailbox_fault};
use ppsw_spool::env::{Clock, SystemClock};
use ring::hmac;

/// Longest local part (RFC 5321 §4.5.3.1.1).
const LOCAL_PART_BYTES_MAX: usize = 64;

/// Longest address in a path, which has angle brackets too (RFC 5321 §4.5.3.1.3).
const ADDRESS_BYTES_MAX: usize = 254;

/// The feature level from which all nodes decode SRS addresses with an escaped local part.
pub const ESCAPING_LEVEL: u32 = 6;

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// Marks return paths and recognizes them. Clones share the secrets.
#[derive(Clone)]
pub struct ReturnPaths(Arc<Shared>);

struct Shared {
    /// The last one marks; all are accepted. Without any, nothing is marked.
    secrets: RwLock<Vec<PathSecret>>,
    may_escape: AtomicBool,
    clock: Arc<dyn Clock>,
}

/// A kind of marked return path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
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
    /// contains NUL, so no mark tells anything about the key.
    pub(crate) fn derive(&self, purpose: &str) -> Option<Vec<u8>> {
        let secrets = self.0.secrets.read().unwrap_or_else(PoisonError::into_inner);
        let tag = hmac::sign(&secrets.first()?.key, format!("\0{purpose}").as_bytes());
        Some(tag.as_ref().to_vec())
    }

    /// Replaces the secrets. The newest one comes last.
    pub fn set(&self, secrets: Vec<PathSecret>) {
        *self.0.secrets.write().unwrap_or_else(PoisonError::into_inner) = secrets;
    }

    /// Says whether the cluster has reached [`ESCAPING_LEVEL`].
    pub fn allow_escaping(&self, allowed: bool) {
        self.0.may_escape.store(allowed, Ordering::Relaxed);
    }

    /// Returns the sender for a forwarded message, in our own domain. `None`: it is such an address
    /// already, or does not fit into one.
    ///
    /// The local part may exceed 64 octets. Few servers enforce that limit, while the original
    /// sender would fail SPF at most.
    pub(crate) fn forwarded(&self, sender: &str, domain: &str) -> Option<String> {
        if Self::mark_of(sender, Some(domain)) == Some(Mark::Srs) {
            return None;
        }
        let may_escape = self.0.may_escape.load(Ordering::Relaxed);
        self.mark(|secret, day| {
            Some(format!("{}@{domain}", srs::encode(secret, day, sender, may_escape)?))
        })
    }

    /// Returns the tagged form of the sender of one of our users. Mail also arrives without a tag,
    /// so it is not worth a local part that is too long.
    pub(crate) fn tagged(&self, sender: &str) -> Option<String> {
        let tagged = self.mark(|secret, day| batv::encode(secret, day, sender))?;
        (AddrSpec::new(&tagged).parts()?.0.len() <= LOCAL_PART_BYTES_MAX).then_some(tagged)
    }

    fn mark(&self, encode: impl Fn(&PathSecret, u64) -> Option<String>) -> Option<String> {
        let secrets = self.0.secrets.read().unwrap_or_else(PoisonError::into_inner);
        let marked = encode(secrets.last()?, self.day())?;
        (marked.len() <= ADDRESS_BYTES_MAX && mailbox_fault(&marked).is_none()).then_some(marked)
    }

    /// Returns the kind of mark that an address appears to have, without verifying it.
    pub(crate) fn mark_of(address: &str, srs_domain: Option<&str>) -> Option<Mark> {
        let (local, domain) = AddrSpec::new(address).parts()?;
        if batv::is_tagged(local) {
            return Some(Mark::Batv);
        }
        (srs::is_rewritten(local) && domain.eq_ignore_ascii_case(srs_domain?)).then_some(Mark::Srs)
    }

    /// Returns the address that was marked. `None`: nobody here has marked it, or too long ago.
    /// `srs_domain`: the domain of [`Self::forwarded`].
    pub(crate) fn restore(&self, address: &str, srs_domain: Option<&str>) -> Option<String> {
        // Nearly all addresses end here.
        let mark = Self::mark_of(address, srs_domain)?;
        let (local, domain) = AddrSpec::new(address).parts()?;
        let secrets = self.0.secrets.read().unwrap_or_else(PoisonError::into_inner);
        let restored = match mark {
            Mark::Batv => batv::decode(&secrets, self.day(), local, domain),
            Mark::Srs => srs::decode(&secrets, self.day(), local),
        };
        restored.filter(|address| mailbox_fault(address).is_none())
    }

    fn day(&self) -> u64 {
        self.0.clock.now().0 / DAY_MS
    }
}

#[cfg(test)]
mod tests;
