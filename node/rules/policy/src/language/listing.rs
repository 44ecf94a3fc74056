//! Local parts that contain a route to another address, and whether the policy lists them.
//!
//! Many mail servers read `user%b@a`, `b!user@a` and `"user@b"@a` as `user@b` if `a` is their own
//! domain. But these characters are also valid in the name of a mailbox.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use ppsw_base::MutexExt as _;
use ppsw_mail::{AddrSpec, canonical, local_part::unquoted};

/// The characters with which a local part can name another domain.
pub(crate) const ROUTE_MARKS: [char; 3] = ['%', '!', '@'];

/// Whether another server may read the local part of an address as a route. Quotes and backslashes
/// make no difference, because servers remove them first.
pub fn has_route(address: &str) -> bool {
    let local = AddrSpec::new(address).local();
    local.bytes().any(|byte| ROUTE_MARKS.contains(&char::from(byte)))
}

/// Records whether rules or routers have found a recipient in a table or list. An entry for its
/// domain, or a pattern, does not count.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    found_whole: AtomicBool,
    found_without_affix: AtomicBool,
    findings: Mutex<Findings>,
}

/// The details that the relay guard needs.
#[derive(Debug, Default)]
struct Findings {
    local_parts: Vec<String>,
    keys: Vec<String>,
    hits: Vec<(String, String)>,
}

impl Listing {
    /// Notes an entry that was found while `local@domain` was examined. `has_affix` is set if a
    /// router has removed a prefix or suffix from `local`.
    pub(crate) fn note(&self, key: &str, local: &str, domain: &str, has_affix: bool) {
        let mut findings = self.findings.locked();
        findings.keys.push(key.to_owned());
        if is_same_local_part(key, local) || is_same_address(key, local, domain) {
            let found = if has_affix { &self.found_without_affix } else { &self.found_whole };
            found.store(true, Ordering::Relaxed);
            findings.local_parts.push(unquoted(local).into_owned());
        }
    }

    /// Notes a lookup that has succeeded, even if it was a pattern that matched.
    pub(crate) fn note_hit(&self, table: &str, key: &str) {
        self.findings.locked().hits.push((table.to_owned(), key.to_owned()));
    }

    /// Returns the forms of the recipient's local part that are listed.
    pub(crate) fn local_parts(&self) -> Vec<String> {
        self.findings.locked().local_parts.clone()
    }

    /// Returns the keys of all entries that were found, whether they name the recipient or not.
    pub(crate) fn keys(&self) -> Vec<String> {
        self.findings.locked().keys.clone()
    }

    /// Returns the table and the key of each lookup that has succeeded.
    pub(crate) fn hits(&self) -> Vec<(String, String)> {
        self.findings.locked().hits.clone()
    }

    /// Whether the recipient is listed with its whole local part.
    pub(crate) fn is_whole(&self) -> bool {
        self.found_whole.load(Ordering::Relaxed)
    }

    /// Whether the recipient is listed without its prefix or suffix.
    pub(crate) fn is_mailbox(&self) -> bool {
        self.found_without_affix.load(Ordering::Relaxed)
    }
}

fn is_same_local_part(one: &str, other: &str) -> bool {
    unquoted(one).eq_ignore_ascii_case(&unquoted(other))
}

fn is_same_address(key: &str, local: &str, domain: &str) -> bool {
    let Some((key_local, key_domain)) = AddrSpec::new(key).parts() else { return false };
    is_same_local_part(key_local, local) && canonical(key_domain) == canonical(domain)
}
