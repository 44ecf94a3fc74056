//! Commands of operators for messages in the queue: the verbs of `ppswctl queue`.
//!
//! A recipient is given up or redirected only while no attempt for its message runs here. Otherwise
//! somebody could get a message although its sender is told that it was returned. `drop` tells
//! nobody, so it does not wait for a former leader, nor for an attempt that hangs or may crash the
//! node.

use std::{sync::Arc, time::Duration};

use ppsw_base::{MessageId, UnixMs};
use ppsw_control::{DestinationAction, QueueAction, Verb};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{MessageState, QueuedMessage, Replica};
use ppsw_sys::limits::OPERATE_TIMEOUT;
use tokio::time::{sleep, timeout};

use super::{
    actions::{give_up, into_result, log_operator, redirect},
    error::OperationError,
    release::release_copy,
};
use crate::{deliverer::Deliverer, scheduling::claim::Claim};

/// An attempt hangs if it computes, or waits for a program, for this time without a pause.
const HANG_TIME: Duration = Duration::from_secs(1);

/// How often a command looks whether an attempt has ended.
const CLAIM_POLL: Duration = Duration::from_millis(20);

impl Deliverer {
    /// Applies an operator's verb to one message, or to these of its recipients.
    ///
    /// # Errors
    /// A text for the operator: why nothing was done, or that the result is unknown.
    pub async fn operate(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        recipients: &[u32],
        action: &QueueAction,
    ) -> Result<(), String> {
        self.apply_verb(replica, id, recipients, action).await.map_err(|error| error.to_string())
    }

    async fn apply_verb(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        recipients: &[u32],
        action: &QueueAction,
    ) -> Result<(), OperationError> {
        // The lock keeps new attempts from beginning, so the mail log names the operator before it
        // shows an attempt. The claim is the exclusive right to the message, which a running
        // attempt has until it ends.
        let stops_attempt = action.verb == Verb::Hold || action.verb.is_about_recipients();
        let _lock = self.dispatcher.claims.lock_for_operator((replica.id(), id), stops_attempt);
        let _claim = match action.verb {
            _ if action.verb.is_about_recipients() => {
                self.claim_after_attempt(replica, id, &action.verb).await?
            }
            Verb::Hold => self.claim_with_short_wait(replica, id).await,
            // Verbs that only change a date do not wait for an attempt that is running.
            _ => self.dispatcher.claims.claim(replica, id),
        };

        let message = replica.get(id).ok_or(OperationError::NotQueued)?;
        let context = &self.dispatcher.context;
        let now = context.deps.clock.now();
        let is_held = message.state == MessageState::Held;
        if let Some((why, _)) = context.user_lock(&message.envelope.origin.authenticated)
            && !is_held
            && matches!(action.verb, Verb::Release | Verb::ReleaseQuarantined | Verb::Retry)
        {
            return Err(OperationError::UserLocked(why));
        }
        refuse_while_parked(&message, recipients, &action.verb, now)?;
        refuse_in_wrong_state(&message, &action.verb)?;

        match &action.verb {
            Verb::Hold => into_result(replica.hold(id, OPERATE_TIMEOUT).await)?,
            Verb::Retry => into_result(replica.wake_all(id, now, OPERATE_TIMEOUT).await)?,
            Verb::Release | Verb::ReleaseQuarantined => {
                into_result(replica.release(id, Some(now), OPERATE_TIMEOUT).await)?;
                self.dispatcher.containment.clear_crash_record(id);
            }
            Verb::ReleaseCopy | Verb::ReleaseCopyTo { .. } => {
                return release_copy(context, replica, &message, recipients, action).await;
            }
            Verb::Redirect { to } => {
                return redirect(context, replica, &message, recipients, to, action).await;
            }
            Verb::Bounce
            | Verb::Drop
            | Verb::Reject { .. }
            | Verb::Expire
            | Verb::ExpireSilently => {
                give_up(context, replica, &message, recipients, action).await?;
                if replica.get(id).is_none() {
                    self.dispatcher.containment.clear_crash_record(id);
                }
                return Ok(());
            }
        }
        log_operator(context, &message, recipients, action);
        Ok(())
    }

    /// Returns when the message will be given up, if that is known.
    pub fn expiry(&self, message: &QueuedMessage) -> Option<UnixMs> {
        let context = &self.dispatcher.context;
        let routing = context.deps.router.current();
        context.attempt_context(message, &*routing).expiry()
    }

    /// Returns until when something keeps the message from failing, and the reason.
    pub fn not_before(&self, message: &QueuedMessage) -> Option<(UnixMs, &'static str)> {
        let context = &self.dispatcher.context;
        let routing = context.deps.router.current();
        let not_before = context.attempt_context(message, &*routing).latest_not_before()?;
        Some((not_before.time, not_before.why.clause()))
    }

    /// Lists or clears the *hints* about a name, or all hints if it is empty. Hints are the facts
    /// that this node remembers about destinations: hosts that are down, detours through other
    /// nodes, and slowdowns.
    pub fn list_or_clear_hints(
        &self,
        name: &str,
        action: DestinationAction,
    ) -> Vec<pb::Remembered> {
        let mut hints =
            self.dispatcher.context.transmitter.down_hosts().list_or_clear_hints(name, action);
        hints.extend(self.dispatcher.context.transmitter.list_or_clear_detours(name, action));
        hints.extend(self.destinations().list_or_clear_hints(name, action));
        hints
    }

    /// Gives an attempt that has sent its final dot a moment to end, so that delivered mail is not
    /// reported as held.
    async fn claim_with_short_wait(&self, replica: &Arc<Replica>, id: MessageId) -> Option<Claim> {
        let poll_for_claim = async {
            loop {
                match self.dispatcher.claims.claim(replica, id) {
                    Some(claim) => return claim,
                    None => sleep(CLAIM_POLL).await,
                }
            }
        };
        timeout(HANG_TIME, poll_for_claim).await.ok()
    }

    /// Waits until no attempt for the message runs, and prevents new ones while the claim is held.
    /// There is no claim if the verb goes ahead beside an attempt.
    async fn claim_after_attempt(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        verb: &Verb,
    ) -> Result<Option<Claim>, OperationError> {
        let clock = &self.dispatcher.context.deps.clock;
        let suspects = &self.dispatcher.containment.suspects;
        let started_at = clock.instant();
        let is_drop = *verb == Verb::Drop;
        // Stays true as long as every poll has found the attempt executing.
        let mut was_always_executing = true;
        loop {
            if let Some(claim) = self.dispatcher.claims.claim(replica, id) {
                if !is_drop {
                    refuse_during_takeover(self, replica, id)?;
                }
                return Ok(Some(claim));
            }
            let waited = clock.instant().saturating_duration_since(started_at);
            was_always_executing &= suspects.is_executing(id);
            // `drop` does not wait if the message is suspected of causing a crash, or its attempt
            // hangs.
            if is_drop && (suspects.is_suspect(id) || (was_always_executing && waited >= HANG_TIME))
            {
                return Ok(None);
            }
            if waited >= OPERATE_TIMEOUT {
                return Err(OperationError::AttemptRunning);
            }
            sleep(CLAIM_POLL).await;
        }
    }
}

/// Returns an error if a verb does not apply, given whether and why the message is held.
fn refuse_in_wrong_state(message: &QueuedMessage, verb: &Verb) -> Result<(), OperationError> {
    let is_held = message.state == MessageState::Held;
    match verb {
        Verb::Hold if is_held => Err(OperationError::AlreadyHeld),
        Verb::Retry if is_held => Err(OperationError::Held),
        Verb::Release
        | Verb::ReleaseQuarantined
        | Verb::ReleaseCopy
        | Verb::ReleaseCopyTo { .. }
        | Verb::Reject { .. }
        | Verb::Expire
        | Verb::ExpireSilently
            if !is_held =>
        {
            Err(OperationError::NotHeld)
        }
        // Rules, filters and lists record why they hold a message.
        Verb::ReleaseQuarantined if message.envelope.quarantine.is_none() => {
            Err(OperationError::HeldByOperator)
        }
        _ => Ok(()),
    }
}

/// Returns an error if the verb conflicts with a *parked* recipient. A former leader has sent the
/// message to such a recipient and still awaits the answer, so it may yet be delivered.
fn refuse_while_parked(
    message: &QueuedMessage,
    recipients: &[u32],
    verb: &Verb,
    now: UnixMs,
) -> Result<(), OperationError> {
    let parked = Vec::from_iter(message.parked(recipients, now));
    let is_refused = match verb {
        // A retry is refused only if no other address could be tried: all recipients are parked,
        // and each has a single address left.
        Verb::Retry => {
            parked.len() == recipients.len() && parked.iter().all(|it| it.waits.is_empty())
        }
        Verb::Drop => false,
        verb => verb.is_about_recipients(),
    };
    if is_refused && !parked.is_empty() {
        return Err(OperationError::Parked);
    }
    Ok(())
}

/// Returns an error while the former leader may still be delivering the message after a takeover.
fn refuse_during_takeover(
    deliverer: &Deliverer,
    replica: &Arc<Replica>,
    id: MessageId,
) -> Result<(), OperationError> {
    let now = deliverer.dispatcher.context.deps.clock.now();
    match replica.get(id) {
        Some(message) if message.not_before > now => {
            let seconds = message.not_before.since(now).as_secs() + 1;
            Err(OperationError::Takeover { seconds })
        }
        _ => Ok(()),
    }
}
