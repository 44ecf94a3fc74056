//! Limits the transactions of a node, which bounds its sockets. Pure.
//!
//! Our own domains and other ones have separate pools. So have destinations that answer and those that have not answered
//! yet, so that dead destinations cannot use up the connections of healthy ones.

use metrics::gauge;

/// Transactions at once with destinations that answer.
const ANSWERING_MAX: usize = 200;

/// Transactions at once with other destinations: outside, and in our own domains. Most of them only wait for a connection.
/// Mail that was tried before can take half of them.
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
    /// By [`SlotClass::is_own`].
    answering: [usize; 2],
    /// By [`SlotClass::is_own`] and [`SlotClass::is_retry`].
    unproven: [[usize; 2]; 2],
    /// Mail waits because a pool is full.
    pub(super) is_exhausted: bool,
}

impl Pools {
    pub(super) fn take(&mut self, class: SlotClass, is_answering: bool) -> Option<Slot> {
        let own = usize::from(class.is_own);
        let is_answering = is_answering && self.answering[own] < ANSWERING_MAX;
        let [fresh, retries] = self.unproven[own];
        let most = UNPROVEN_MAX[own];
        if !is_answering && (fresh + retries >= most || class.is_retry && retries >= most / 2) {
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
        let own = usize::from(class.is_own);
        if is_answering {
            &mut self.answering[own]
        } else {
            &mut self.unproven[own][usize::from(class.is_retry)]
        }
    }
}
