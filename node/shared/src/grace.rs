//! The grace period after a push of a new configuration. While it lasts, failures that the push has
//! caused are temporary, so that a mistake can be rolled back without losing mail.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use ppsw_control::Suspension;
use ppsw_mail::AddrSpec;
use ppsw_policy::Configuration;

/// Refusals for this many different people suggest a mistake. One person may simply have left.
const ALARMING_PEOPLE_COUNT: usize = 2;

/// A time in which the failures that a push has caused are temporary.
#[derive(Debug)]
pub struct Grace {
    /// The explanation for the deferred mail, and the time at which the grace period ends.
    pub suspension: Suspension,
    /// The configuration before the push, if this node has it.
    pub baseline: Option<Arc<Configuration>>,
    /// The first few people whose mail the new version refuses.
    refused_people: Mutex<BTreeSet<String>>,
    /// Mail has failed on a route that the new version has given it.
    has_bad_route: AtomicBool,
}

impl Grace {
    /// Notes that mail for an address, or from a sender, would have been refused.
    pub fn note_refusal(&self, address: &str) {
        let mut refused_people = self.refused_people.locked();
        if refused_people.len() < ALARMING_PEOPLE_COUNT {
            refused_people.insert(person_of(address));
        }
    }

    pub fn note_bad_route(&self) {
        self.has_bad_route.store(true, Ordering::Relaxed);
    }

    /// Whether the deferred failures are more than the departure of one person would cause.
    pub fn has_deferred(&self) -> bool {
        self.has_bad_route.load(Ordering::Relaxed)
            || self.refused_people.locked().len() >= ALARMING_PEOPLE_COUNT
    }
}

/// Returns an address without its case and its subaddress, so that its variants count as one.
pub fn person_of(address: &str) -> String {
    let address = AddrSpec::new(address);
    let name = address.local().split('+').next().unwrap_or_default();
    format!("{name}@{}", address.domain()).to_lowercase()
}

/// The grace period of this node. Clones share it.
#[derive(Clone, Default)]
pub struct CurrentGrace(Arc<Mutex<Option<Arc<Grace>>>>);

impl CurrentGrace {
    pub fn begin(&self, suspension: Suspension, baseline: Option<Arc<Configuration>>) {
        let grace = Grace {
            suspension,
            baseline,
            refused_people: Mutex::default(),
            has_bad_route: AtomicBool::new(false),
        };
        self.replace(Some(Arc::new(grace)));
    }

    pub fn end(&self) {
        self.replace(None);
    }

    /// Returns the grace period, unless there is none or it has expired.
    pub fn get(&self) -> Option<Arc<Grace>> {
        let grace = self.0.locked().clone();
        grace.filter(|grace| SystemClock.now() < grace.suspension.until)
    }

    fn replace(&self, grace: Option<Arc<Grace>>) {
        let old = std::mem::replace(&mut *self.0.locked(), grace);
        // It is dropped outside the lock, because freeing large tables takes a while.
        drop(old);
    }
}
