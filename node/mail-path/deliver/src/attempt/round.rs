//! One round of an attempt: its plan, and how far each of its addresses has come.
//!
//! An attempt can run several rounds at once. An address belongs to the round that has planned it
//! until that round *frees* it, so no two rounds send to it at the same time.

use std::{
    collections::HashSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use ppsw_base::MutexExt as _;

use super::plan::{Address, Plan};

/// A *round* is a set of addresses that are routed and sent together.
pub(crate) struct Round {
    pub(crate) plan: Plan,
    /// The keys of the addresses that another round may take: their result is recorded, or they
    /// were not tried.
    freed_keys: Mutex<HashSet<String>>,
}

/// Whether a delivery has sent the dot that ends the data in SMTP, after which it cannot be
/// stopped. For a program, its start counts as the final dot.
#[derive(Debug, Default)]
pub(crate) struct FinalDot {
    was_sent: AtomicBool,
    is_unanswered: AtomicBool,
}

impl Round {
    pub(crate) fn new(plan: Plan) -> Self {
        Self { plan, freed_keys: Mutex::default() }
    }

    /// Lets other rounds take these addresses.
    pub(crate) fn free<'a>(&self, addresses: impl Iterator<Item = &'a Address>) {
        self.freed_keys.locked().extend(addresses.map(|address| address.key.clone()));
    }

    /// Returns the addresses that no other round may take.
    pub(crate) fn busy_addresses(&self) -> Vec<&Address> {
        let freed_keys = self.freed_keys.locked();
        self.plan.addresses().filter(|address| !freed_keys.contains(&address.key)).collect()
    }

    /// Returns the addresses that may have the message, although the log does not say so yet.
    pub(crate) fn unrecorded_after_final_dot(&self) -> Vec<&Address> {
        let freed_keys = self.freed_keys.locked();
        let sent = self.plan.deliveries.iter().filter(|it| it.final_dot.was_sent());
        sent.flat_map(|it| &it.addresses).filter(|it| !freed_keys.contains(&it.key)).collect()
    }
}

impl FinalDot {
    /// Notes that the final dot is about to be sent. Call this before the last check for
    /// cancellation, so that whoever cancels later sees that the message may have been sent.
    pub(crate) fn note_sending(&self) {
        self.was_sent.store(true, Ordering::SeqCst);
        self.is_unanswered.store(true, Ordering::SeqCst);
    }

    pub(crate) fn note_answer(&self) {
        self.is_unanswered.store(false, Ordering::SeqCst);
    }

    pub(crate) fn was_sent(&self) -> bool {
        self.was_sent.load(Ordering::SeqCst)
    }

    pub(crate) fn is_unanswered(&self) -> bool {
        self.is_unanswered.load(Ordering::SeqCst)
    }
}
