//! The state that a running attempt shares with operators, wake-ups and drains.
//!
//! They can cancel the attempt's current rounds, or ask for a *review*. In a review, the attempt
//! reads its message again and begins a further round for the addresses that have become due.

use std::sync::{Arc, Mutex};

use ppsw_base::{MutexExt as _, UnixMs};
use tokio_util::sync::CancellationToken;

use super::round::Round;

/// A handle to one running attempt.
#[derive(Default)]
pub(crate) struct Running(Mutex<State>);

#[derive(Default)]
struct State {
    /// Stops all current rounds before their next final dot.
    cancellation: CancellationToken,
    /// An operator's command is being applied, so no round may begin.
    has_command: bool,
    /// The next time at which an address outside the current rounds may be due.
    review_at: Option<UnixMs>,
    /// When addresses were last made due.
    woken_at: Option<UnixMs>,
    rounds: Vec<Arc<Round>>,
    /// See [`Running::note_parked`].
    is_parked: bool,
}

impl State {
    fn review_by(&mut self, at: UnixMs) {
        self.review_at = Some(self.review_at.map_or(at, |scheduled| scheduled.min(at)));
    }
}

impl Running {
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.0.locked().cancellation.clone()
    }

    /// Stops the current rounds. Their addresses stay due.
    pub(crate) fn cancel(&self, now: UnixMs) {
        let mut state = self.0.locked();
        state.cancellation.cancel();
        state.review_by(now);
    }

    /// Clears the pending review, and returns the cancellation token for a further round. Returns
    /// `None` while an operator's command is being applied.
    pub(crate) fn begin_further_round(&self) -> Option<CancellationToken> {
        let mut state = self.0.locked();
        if state.has_command {
            return None;
        }
        if state.cancellation.is_cancelled() {
            state.cancellation = CancellationToken::new();
        }
        state.review_at = None;
        state.is_parked = false;
        Some(state.cancellation.clone())
    }

    pub(crate) fn set_has_command(&self, has_command: bool) {
        self.0.locked().has_command = has_command;
    }

    /// Schedules a review of the message for this time at the latest.
    pub(crate) fn review_by(&self, at: UnixMs) {
        self.0.locked().review_by(at);
    }

    pub(crate) fn review_at(&self) -> Option<UnixMs> {
        self.0.locked().review_at
    }

    /// Notes that some addresses may have been made due.
    pub(crate) fn note_wake(&self, now: UnixMs) {
        let mut state = self.0.locked();
        state.woken_at = Some(now);
        state.review_by(now);
    }

    /// Schedules a review for an address that was deferred until `next_due`. If there has been a
    /// wake-up since its transaction `began`, the queue may have kept the address due, so the
    /// review is due at once.
    pub(crate) fn note_deferral(&self, began: UnixMs, next_due: UnixMs) {
        let mut state = self.0.locked();
        let woken_at = state.woken_at.filter(|woken_at| *woken_at >= began);
        state.review_by(woken_at.map_or(next_due, |woken_at| woken_at.min(next_due)));
    }

    pub(crate) fn rounds(&self) -> Vec<Arc<Round>> {
        self.0.locked().rounds.clone()
    }

    pub(crate) fn add_round(&self, round: Arc<Round>) {
        self.0.locked().rounds.push(round);
    }

    pub(crate) fn remove_round(&self, round: &Arc<Round>) {
        self.0.locked().rounds.retain(|other| !Arc::ptr_eq(other, round));
    }

    /// Notes that the attempt is parked: the addresses whose answers are still to come are deferred
    /// in the log, so a new leader will not send to them again.
    pub(crate) fn note_parked(&self) {
        self.0.locked().is_parked = true;
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.0.locked().is_parked
    }
}
