//! The retry state of each final address, and how delivery results and wake-ups change it.
//!
//! Through aliases, one recipient can lead to several final addresses. Each has a [`Wait`], which
//! says when it is due and why. A recipient with a single address left keeps that state in its own
//! fields, which costs no further memory.
//!
//! The queue cannot resolve aliases, so it learns of an address only from a result or a wake-up.
//! One extra wait, [`OTHERS`], stands for the addresses that it has not heard of. Suppose that an
//! alias for Ann and Bob is due at 9:00:
//!
//! ```text
//! event                              waits                         next_due
//! (none yet)                         empty                         9:00
//! Ann is deferred                    OTHERS 9:00, Ann 9:15         9:00
//! Bob is deferred, OTHERS obsolete   Ann 9:15, Bob 9:30            9:15
//! Ann is delivered, OTHERS obsolete  empty, as only Bob is left    9:30
//! ```
//!
//! A *wake-up* makes an address due ahead of its time, as `queue retry` does. A leader that hands
//! over while the reply to a final dot is outstanding *parks* the address, by deferring it with
//! [`Reason::Unanswered`]. The next hop may already have the message, so a wake-up must not make a
//! parked address due.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::{Obstacle, Reason, UnixMs};

use super::message::{
    AddressOutcome, AddressStatus, AttemptOutcome, QueuedMessage, RecipientEntry, RecipientState,
    truncate_text,
};

/// The key of the wait that stands for all addresses without one of their own. Only routing knows
/// which addresses these are.
const OTHERS: &str = "";

/// Until when, and why, one of a recipient's addresses waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    pub due: UnixMs,
    pub attempts: u32,
    pub error: String,
    pub reason: Reason,
    pub obstacle: Option<Box<Obstacle>>,
    /// An operator holds it, so it is not tried when it is due.
    pub is_held: bool,
}

/// The facts of a [`Wait`] by which an address is scheduled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    pub due: UnixMs,
    pub attempts: u32,
    pub reason: Reason,
    pub is_held: bool,
}

/// One of the addresses that a recipient leads to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FinalAddress {
    pub recipient: u32,
    /// See [`AddressOutcome::address`].
    pub address: String,
}

impl FinalAddress {
    /// Stands for all addresses of a recipient that have no wait of their own.
    #[must_use]
    pub const fn others(recipient: u32) -> Self {
        Self { recipient, address: String::new() }
    }

    #[must_use]
    pub fn is_others(&self) -> bool {
        self.address == OTHERS
    }
}

impl Schedule {
    #[must_use]
    pub fn is_due(&self, now: UnixMs) -> bool {
        !self.is_held && self.due <= now
    }

    /// Whether the address must be left alone, because it may have the message already.
    #[must_use]
    pub fn is_parked(&self, now: UnixMs) -> bool {
        self.reason == Reason::Unanswered && self.due > now
    }

    /// The number of attempts once a result is recorded. An attempt that has parked the address was
    /// counted then, so neither a renewal nor its final answer counts again.
    fn attempts_after_result(self) -> u32 {
        if self.reason == Reason::Unanswered {
            return self.attempts;
        }
        self.attempts.saturating_add(1)
    }
}

impl Wait {
    pub(super) fn wake(&mut self, due: UnixMs) {
        if !self.schedule().is_parked(due) {
            self.due = due;
        }
    }

    pub(super) const fn schedule(&self) -> Schedule {
        Schedule {
            due: self.due,
            attempts: self.attempts,
            reason: self.reason,
            is_held: self.is_held,
        }
    }
}

impl RecipientEntry {
    /// Returns the schedule of one address.
    ///
    /// If there are waits, but neither one for this address nor one for [`OTHERS`], the address is
    /// new to the recipient, for example because an alias has gained a member. It then gets the
    /// default schedule, which is due at once.
    #[must_use]
    pub fn schedule_of(&self, address: &str) -> Schedule {
        if self.waits.is_empty() {
            return self.own_schedule();
        }
        let wait = self.waits.get(address).or_else(|| self.waits.get(OTHERS));
        wait.map(Wait::schedule).unwrap_or_default()
    }

    /// Returns all schedules of the recipient, each with its [`FinalAddress::address`].
    pub fn schedules(&self) -> impl Iterator<Item = (&str, Schedule)> {
        let own = if self.waits.is_empty() { Some((OTHERS, self.own_schedule())) } else { None };
        own.into_iter().chain(self.waits.iter().map(|(key, wait)| (key.as_str(), wait.schedule())))
    }

    /// Returns the next hops at which its addresses wait.
    pub fn obstacles(&self) -> impl Iterator<Item = &Obstacle> {
        let of_waits = self.waits.values().filter_map(|wait| wait.obstacle.as_deref());
        self.obstacle.as_deref().into_iter().chain(of_waits)
    }

    pub(super) const fn own_schedule(&self) -> Schedule {
        Schedule {
            due: self.next_due,
            attempts: self.attempts,
            reason: self.reason,
            is_held: self.is_held,
        }
    }

    /// Sets the due time of all addresses that are not parked.
    fn wake_all(&mut self, due: UnixMs) {
        self.paused_until = self.paused_until.min(due);
        if self.waits.is_empty() && !self.own_schedule().is_parked(due) {
            self.next_due = due;
        }
        for wait in self.waits.values_mut() {
            wait.wake(due);
        }
        self.summarise_waits();
    }

    /// Creates the wait for [`OTHERS`] if it is missing, so that a change to one address leaves the
    /// other addresses as they are.
    fn ensure_others_wait(&mut self) {
        if self.waits.contains_key(OTHERS) {
            return;
        }
        // Without waits, the recipient's own fields describe all of its addresses, so the new wait
        // takes them over. Otherwise they summarise the known addresses, whose errors and attempts
        // do not apply to the others.
        let others = if self.waits.is_empty() {
            self.final_address.clear();
            self.take_own_wait()
        } else {
            Wait { due: self.next_due, is_held: self.is_held, ..Wait::default() }
        };
        self.waits.insert(OTHERS.to_owned(), others);
    }

    /// Gives the only address a wait, so that one change can serve both forms of a recipient.
    /// [`Self::summarise_waits`] reverses this.
    pub(super) fn spread_waits(&mut self) {
        if self.waits.is_empty() {
            let wait = self.take_own_wait();
            self.waits.insert(std::mem::take(&mut self.final_address), wait);
        }
    }

    fn take_own_wait(&mut self) -> Wait {
        let Schedule { due, attempts, reason, is_held } = self.own_schedule();
        let error = self.last_error.clone();
        Wait { due, attempts, error, reason, obstacle: self.obstacle.take(), is_held }
    }

    fn set_final_address(&mut self, key: String) {
        self.final_address = if key == self.recipient.address { String::new() } else { key };
    }

    /// Returns the wait of an address. If it has none, it gets a copy of the one for [`OTHERS`].
    pub(super) fn get_or_insert_wait(&mut self, address: &str) -> &mut Wait {
        self.ensure_others_wait();
        let others = self.waits.get(OTHERS).cloned().unwrap_or_default();
        self.waits.entry(address.to_owned()).or_insert(others)
    }

    /// Summarises the waits in the recipient's own fields. If only one wait is left, the summary
    /// replaces it.
    pub(super) fn summarise_waits(&mut self) {
        let waits = self.waits.values();
        // A held address counts only if all are held.
        let Some(first) = waits.clone().min_by_key(|wait| (wait.is_held, wait.due)) else { return };
        self.next_due = first.due;
        self.is_held = first.is_held;
        let attempts = waits.clone().map(|wait| wait.attempts).max().unwrap_or(0);
        self.attempts = attempts.max(u32::from(self.state != RecipientState::New));
        // Show the error of the address that is retried next. An untried one is often due earlier,
        // but has no error to show.
        if let Some(wait) = waits.filter(|wait| wait.attempts > 0).min_by_key(|wait| wait.due) {
            self.last_error.clone_from(&wait.error);
            self.reason = wait.reason;
        }

        self.obstacle = None;
        if self.waits.len() == 1
            && let Some((key, wait)) = self.waits.pop_first()
        {
            self.obstacle = wait.obstacle;
            self.set_final_address(key);
        }
    }

    fn note_error(&mut self, result: &AddressOutcome) {
        truncate_text(&result.text).clone_into(&mut self.last_error);
        self.reason = result.reason;
    }

    /// Notes that an address was delivered, or has failed for good.
    fn note_final_result(&mut self, result: &AddressOutcome) {
        self.done.insert(result.address.clone());
        if self.final_address == result.address {
            self.final_address.clear();
        }
        if result.verdict == AddressStatus::Failed {
            self.failed.insert(result.address.clone());
            self.note_error(result);
        }
    }

    /// Records a result that leaves the recipient's other addresses as they are.
    fn record_for_address(&mut self, result: &AddressOutcome) {
        self.ensure_others_wait();
        let AddressStatus::Deferred { next_due } = result.verdict else {
            self.waits.remove(&result.address);
            return self.note_final_result(result);
        };
        let wait = self.get_or_insert_wait(&result.address);
        let old_schedule = wait.schedule();
        wait.due = due_after_deferral(result, old_schedule, next_due);
        wait.attempts = old_schedule.attempts_after_result();
        truncate_text(&result.text).clone_into(&mut wait.error);
        wait.reason = result.reason;
        wait.obstacle.clone_from(&result.obstacle);
    }

    /// Records the results of one outcome, which may finish the recipient.
    fn record(&mut self, results: &[&AddressOutcome], finishes: bool) {
        // This only means "tried and still open". If the outcome finishes the recipient, the caller
        // sets the final state afterwards.
        self.state = RecipientState::Deferred;
        for result in results.iter().filter(|result| result.reason.is_pause()) {
            if let AddressStatus::Deferred { next_due } = result.verdict {
                self.paused_until = self.paused_until.max(next_due);
            }
        }
        let only_delivers = results.iter().all(|result| result.verdict == AddressStatus::Delivered);
        // The log does not store `has_siblings` for a delivery, so existing waits are the only sign
        // that there are other addresses. Recording such a result for the whole recipient would
        // erase their waits. No result may erase a hold.
        let is_per_address = results.iter().any(|result| result.has_siblings)
            || self.waits.values().any(|wait| wait.is_held)
            || (only_delivers && !self.waits.is_empty());
        if is_per_address {
            for result in results {
                self.record_for_address(result);
            }
        } else {
            // The remaining addresses inherit the count of attempts, so a delivery to another
            // address must not raise it.
            let counts_as_attempt = finishes || !only_delivers || self.attempts == 0;
            // A partial outcome has counted the first attempt already, if that has only delivered so
            // far. Its last outcome lists those addresses again.
            let is_counted = self.attempts == 1
                && self.last_error.is_empty()
                && results.iter().any(|result| self.done.contains(&result.address));
            self.record_for_recipient(results, counts_as_attempt && !(finishes && is_counted));
        }
    }

    /// Records results that concern the whole recipient, whose own fields then replace any waits.
    fn record_for_recipient(&mut self, results: &[&AddressOutcome], counts_as_attempt: bool) {
        self.waits.clear();
        let old_schedule = self.own_schedule();
        if counts_as_attempt {
            self.attempts = old_schedule.attempts_after_result();
        }

        let mut earliest_due = None;
        for result in results {
            match result.verdict {
                AddressStatus::Deferred { next_due } => {
                    let next_due = due_after_deferral(result, old_schedule, next_due);
                    earliest_due = Some(next_due.min(earliest_due.unwrap_or(next_due)));
                    self.note_error(result);
                    self.obstacle.clone_from(&result.obstacle);
                    // Only a transaction's result says reliably that there is no other address. In
                    // the form for older nodes, it lacks both `began` and `has_siblings`.
                    if result.began.is_some() {
                        self.set_final_address(result.address.clone());
                    }
                }
                AddressStatus::Delivered | AddressStatus::Failed => self.note_final_result(result),
            }
        }
        self.next_due = earliest_due.unwrap_or(self.next_due);
    }

    /// Closes the recipient, and drops the state that only further attempts would need.
    pub(super) fn finish(&mut self) {
        let own_address = &self.recipient.address;
        self.state =
            if self.failed.is_empty() { RecipientState::Delivered } else { RecipientState::Failed };
        self.waits.clear();
        self.obstacle = None;
        self.paused_until = UnixMs(0);
        self.final_address = String::new();
        self.is_held = false;
        // A recipient that the SMTP server accepted keeps its finished addresses, because other
        // recipients may lead to them, too. Its own address is implied.
        if self.expansion.is_some() {
            self.done = BTreeSet::new();
        }
        self.done.remove(own_address);
        // In the state `Failed`, an empty set stands for the recipient's own address.
        if self.failed.len() == 1 {
            self.failed.remove(own_address);
        }
    }
}

/// Returns the due time after a deferral, which must not undo a wake-up.
///
/// A transaction begins only for an address that is due, so a later `stored` time was set while it
/// ran. That was a wake-up, unless the transaction has parked the address itself.
fn due_after_deferral(result: &AddressOutcome, stored: Schedule, next_due: UnixMs) -> UnixMs {
    let was_rescheduled = result.began.is_some_and(|began| began < stored.due);
    if was_rescheduled && stored.reason != Reason::Unanswered {
        return stored.due.min(next_due);
    }
    next_due
}

impl QueuedMessage {
    pub(super) fn open_recipient_mut(&mut self, recipient: u32) -> Option<&mut RecipientEntry> {
        self.recipients.get_mut(recipient as usize).filter(|entry| entry.is_open())
    }

    /// Updates the message with the results of an attempt.
    pub(super) fn record(&mut self, outcome: &AttemptOutcome) {
        let mut results_by_recipient = BTreeMap::<u32, Vec<&AddressOutcome>>::new();
        for result in &outcome.results {
            results_by_recipient.entry(result.recipient).or_default().push(result);
        }
        let finished = BTreeSet::from_iter(outcome.finished.iter().copied());
        for (number, results) in &results_by_recipient {
            if let Some(entry) = self.open_recipient_mut(*number) {
                entry.record(results, finished.contains(number));
            }
        }

        for FinalAddress { recipient, address } in &outcome.obsolete {
            if let Some(entry) = self.open_recipient_mut(*recipient) {
                // A member stays held while its alias cannot be resolved, or leads elsewhere.
                if address == OTHERS || entry.waits.get(address).is_none_or(|wait| !wait.is_held) {
                    entry.waits.remove(address);
                }
                // The next loop must summarise this recipient too, even if it has no results.
                results_by_recipient.entry(*recipient).or_default();
            }
        }
        for number in results_by_recipient.into_keys() {
            if let Some(entry) = self.open_recipient_mut(number) {
                entry.summarise_waits();
            }
        }

        for number in finished {
            if let Some(entry) = self.open_recipient_mut(number) {
                entry.finish();
            }
        }
        self.warned |= outcome.warned;
    }

    /// Notes that a hold ends at `due`, and makes all open addresses due then.
    pub(super) fn end_hold(&mut self, due: UnixMs) {
        for entry in self.recipients.iter_mut().filter(|entry| entry.is_open()) {
            entry.paused_until = due;
            entry.wake_all(due);
        }
    }

    /// Sets the due time of these addresses, or of all open ones if `addresses` is empty.
    pub(super) fn wake(&mut self, addresses: &[FinalAddress], due: UnixMs) {
        if addresses.is_empty() {
            for entry in self.recipients.iter_mut().filter(|entry| entry.is_open()) {
                entry.wake_all(due);
            }
            return;
        }

        let mut needs_summary = BTreeSet::new();
        for FinalAddress { recipient, address } in addresses {
            let Some(entry) = self.open_recipient_mut(*recipient) else { continue };
            if entry.done.contains(address) {
                continue;
            }
            if entry.waits.is_empty() {
                entry.wake_all(due);
                continue;
            }
            entry.paused_until = entry.paused_until.min(due);
            match entry.waits.get_mut(address) {
                Some(wait) => wait.wake(due),
                // The first deferral of this address may be on its way to the log. Giving it a wait
                // now lets `due_after_deferral` see the wake-up when that deferral arrives.
                None => entry.get_or_insert_wait(address).wake(due),
            }
            needs_summary.insert(*recipient);
        }
        for number in needs_summary {
            if let Some(entry) = self.open_recipient_mut(number) {
                entry.summarise_waits();
            }
        }
    }
}

impl AttemptOutcome {
    /// Returns the outcome as nodes before 0.6.0 can apply it. They keep one due time for all
    /// addresses of a recipient, so it stays due until each of them has a result.
    pub(super) fn with_shared_due_times(&self) -> Self {
        let mut outcome = self.clone();
        let obsolete = std::mem::take(&mut outcome.obsolete);
        let fully_tried_recipients: BTreeSet<u32> = obsolete
            .iter()
            .filter(|address| address.is_others())
            .map(|address| address.recipient)
            .collect();
        for result in &mut outcome.results {
            // Both fields are cleared in every result, because either would raise the entry to a
            // format that older nodes cannot read.
            let began = result.began.take();
            let has_siblings = std::mem::take(&mut result.has_siblings);
            // An older node applies a deferral to the whole recipient. If the alias has members
            // that are still untried, they would have to wait for this address's retry time.
            if let AddressStatus::Deferred { next_due } = &mut result.verdict
                && let Some(began) = began
                && has_siblings
                && !fully_tried_recipients.contains(&result.recipient)
            {
                // The address was due when its transaction began, so this keeps the recipient due.
                *next_due = began;
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::example::message;

    #[test]
    fn delivery_that_is_recorded_early_counts_as_one_attempt() {
        let outcome = |verdict, text: &str, finished: &[u32]| AttemptOutcome {
            results: vec![AddressOutcome {
                recipient: 0,
                address: "bo@a.test".to_owned(),
                verdict,
                text: text.to_owned(),
                reason: Reason::Other,
                obstacle: None,
                host: String::new(),
                began: None,
                has_siblings: false,
            }],
            finished: finished.to_vec(),
            ..AttemptOutcome::default()
        };
        for deferrals in 0..3 {
            let mut queued = message("a@x", &[("bo@a.test", RecipientState::New)], 1);
            for _ in 0..deferrals {
                queued.record(&outcome(
                    AddressStatus::Deferred { next_due: UnixMs(9) },
                    "451",
                    &[],
                ));
            }
            queued.record(&outcome(AddressStatus::Delivered, "250", &[]));
            queued.record(&outcome(AddressStatus::Delivered, "250", &[0]));
            assert_eq!(queued.recipients[0].attempts, deferrals + 1);
        }
    }
}
