//! Limits the transactions of a node, which bounds its sockets. This module does no I/O.
//!
//! Our own domains and other ones have separate pools. So have destinations that answer and those
//! that have not answered yet, so that dead destinations cannot use up the connections of healthy
//! ones.

use metrics::gauge;

/// Transactions at once with destinations that answer.
const ANSWERING_MAX: usize = 200;

/// The sizes of the two pools for *unproven* destinations, which are not known to answer: first for
/// outside mail, then for our own domains. Most of these transactions only wait for a connection.
/// Retries can take half of each pool.
pub(crate) const UNPROVEN_MAX: [usize; 2] = [800, 200];

/// The properties of a transaction that select its pool and its window.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotClass {
    pub(super) is_own: bool,
    /// The mail was tried before.
    pub(super) is_retry: bool,
    pub(super) is_large: bool,
}

/// The place of one transaction in a pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) class: SlotClass,
    is_answering: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The used slots for answering destinations, indexed by [`SlotClass::is_own`].
    answering: [usize; 2],
    /// The used slots for unproven destinations, indexed by [`SlotClass::is_own`] and then by
    /// [`SlotClass::is_retry`].
    unproven: [[usize; 2]; 2],
    /// Mail waits because a pool is full.
    pub(super) is_exhausted: bool,
}

impl Pools {
    /// Takes a slot, if one is free. An answering destination whose pool is full falls back on the
    /// pool for unproven ones.
    pub(super) fn take(&mut self, class: SlotClass, is_answering: bool) -> Option<Slot> {
        let pool_index = usize::from(class.is_own);
        let is_answering = is_answering && self.answering[pool_index] < ANSWERING_MAX;
        let [fresh, retries] = self.unproven[pool_index];
        let unproven_max = UNPROVEN_MAX[pool_index];
        if !is_answering
            && (fresh + retries >= unproven_max || class.is_retry && retries >= unproven_max / 2)
        {
            self.is_exhausted = true;
            return None;
        }
        let slot = Slot { class, is_answering };
        *self.used_slots(slot) += 1;
        gauge!("ppsw_deliveries_in_flight").increment(1.0);
        Some(slot)
    }

    pub(super) fn give_back(&mut self, slot: Slot) {
        *self.used_slots(slot) -= 1;
        gauge!("ppsw_deliveries_in_flight").decrement(1.0);
    }

    fn used_slots(&mut self, Slot { class, is_answering }: Slot) -> &mut usize {
        let pool_index = usize::from(class.is_own);
        if is_answering {
            &mut self.answering[pool_index]
        } else {
            &mut self.unproven[pool_index][usize::from(class.is_retry)]
        }
    }
}
