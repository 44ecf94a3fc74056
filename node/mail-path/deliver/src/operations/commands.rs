//! Commands of operators for messages in the queue: the verbs of `ppswctl queue`.
//!
//! A recipient is given up or redirected only while no attempt for its message runs here. Otherwise
//! somebody could get a message although its sender is told that it was returned. `drop` tells
//! nobody, so it does not wait for a former leader, nor for an attempt that hangs or may crash the
//! node.

use std::{sync::Arc, time::Duration};

use ppsw_base::{MessageId, UnixMs};
use ppsw_interface::{QueueAction, Verb};
use ppsw_spool::queue::{
    FinalAddress, MemberChange, MessageState, QueuedMessage, Replica, Selected,
};
use ppsw_sys::limits::OPERATE_TIMEOUT;
use tokio::time::{sleep, timeout};

use super::{
    actions::{give_up, hold, into_result, log_members, log_operator, redirect},
    error::OperationError,
    release::release_copy,
};
use crate::{context::DeliveryContext, deliverer::Deliverer, scheduling::claim::Claim};

/// An attempt hangs if it computes, or waits for a program, for this time without a pause.
const HANG_TIME: Duration = Duration::from_secs(1);

/// How often a command looks whether an attempt has ended.
const CLAIM_POLL: Duration = Duration::from_millis(20);

impl Deliverer {
    /// Applies an operator's verb to whole recipients of a message.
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
        let selected = Vec::from_iter(recipients.iter().copied().map(Selected::whole));
        self.operate_on(replica, id, &selected, action).await
    }

    /// Applies an operator's verb to the selected members of a message.
    ///
    /// # Errors
    /// As for [`Self::operate`].
    pub async fn operate_on(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        selected: &[Selected],
        action: &QueueAction,
    ) -> Result<(), String> {
        self.apply_verb(replica, id, selected, action).await.map_err(|error| error.to_string())
    }

    async fn apply_verb(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        selected: &[Selected],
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
        if let Some((why, _)) = context.user_lock(&message.envelope.origin.authenticated)
            && !has_hold(&message, selected)
            && action.verb.makes_due()
        {
            return Err(OperationError::UserLocked(why));
        }
        refuse_while_parked(&message, selected, &action.verb, now)?;
        refuse_in_wrong_state(&message, selected, &action.verb)?;

        match &action.verb {
            Verb::Hold => hold(context, replica, &message, selected, action).await,
            Verb::Retry => retry(context, replica, &message, selected, action).await,
            Verb::Release | Verb::ReleaseOneHold | Verb::ReleaseQuarantined => {
                release(context, replica, &message, selected, action).await?;
                self.dispatcher.containment.clear_crash_record(id);
                Ok(())
            }
            Verb::ReleaseCopy | Verb::ReleaseCopyTo { .. } => {
                release_copy(context, replica, &message, selected, action).await
            }
            Verb::Redirect { to } => {
                redirect(context, replica, &message, selected, to, action).await
            }
            Verb::Bounce
            | Verb::Drop
            | Verb::DropQuarantined
            | Verb::Reject { .. }
            | Verb::Expire
            | Verb::ExpireSilently => {
                give_up(context, replica, &message, selected, action).await?;
                if replica.get(id).is_none() {
                    self.dispatcher.containment.clear_crash_record(id);
                }
                Ok(())
            }
        }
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

async fn retry(
    context: &DeliveryContext,
    replica: &Replica,
    message: &QueuedMessage,
    selected: &[Selected],
    action: &QueueAction,
) -> Result<(), OperationError> {
    let now = context.deps.clock.now();
    if message.is_all_in(selected) {
        into_result(replica.wake_all(message.id, now, OPERATE_TIMEOUT).await)?;
        log_operator(context, message, &[], action);
        return Ok(());
    }
    let members = message.selected(selected);
    let addresses = Vec::from_iter(
        members.map(|it| FinalAddress { recipient: it.recipient, address: it.key.to_owned() }),
    );
    into_result(replica.wake(message.id, &addresses, now, OPERATE_TIMEOUT).await)?;
    log_operator(context, message, selected, action);
    Ok(())
}

/// Ends the holds that the verb may end. While some node is too old for the holds of members, there is
/// only that of the whole message.
async fn release(
    context: &DeliveryContext,
    replica: &Replica,
    message: &QueuedMessage,
    selected: &[Selected],
    action: &QueueAction,
) -> Result<(), OperationError> {
    let due = context.deps.clock.now();
    let ends_quarantine = action.verb != Verb::ReleaseOneHold
        || !message.selected(selected).any(|it| it.schedule.is_held);
    let is_by_operator = action.verb != Verb::ReleaseQuarantined;
    let is_whole = ends_quarantine && (!is_by_operator || message.is_all_in(selected));
    let released = if is_whole && is_by_operator || !replica.knows_members() {
        replica.release(message.id, Some(due), OPERATE_TIMEOUT).await
    } else {
        // Other people end only the quarantine, even if an operator holds the message at this moment.
        let selected = if is_by_operator { selected } else { &[] };
        let change = MemberChange::Release { due, ends_quarantine };
        replica.change_members(message.id, selected, change, OPERATE_TIMEOUT).await
    };
    into_result(released)?;
    if is_whole || !replica.knows_members() {
        log_operator(context, message, &[], action);
    } else {
        log_members(context, message, selected, action, "partly released");
    }
    Ok(())
}

/// Whether the message or one of the selected members is held.
fn has_hold(message: &QueuedMessage, selected: &[Selected]) -> bool {
    message.state == MessageState::Held || message.selected(selected).any(|it| it.schedule.is_held)
}

/// Returns an error if a verb does not apply, given whether and why the members are held.
fn refuse_in_wrong_state(
    message: &QueuedMessage,
    selected: &[Selected],
    verb: &Verb,
) -> Result<(), OperationError> {
    let is_held = message.state == MessageState::Held;
    let members = || message.selected(selected);
    match verb {
        Verb::Retry if members().next().is_none() => Err(OperationError::NotQueued),
        Verb::Retry if is_held || members().all(|it| it.schedule.is_held) => {
            Err(OperationError::Held)
        }
        Verb::Release | Verb::ReleaseOneHold if !has_hold(message, selected) => {
            Err(OperationError::NotHeld)
        }
        Verb::Expire | Verb::ExpireSilently if !is_held => Err(OperationError::NotHeld),
        _ if !verb.is_only_for_quarantine() => Ok(()),
        _ if members().any(|it| message.is_held_by_operator(&it)) => {
            Err(OperationError::HeldByOperator)
        }
        _ if !is_held => Err(OperationError::NotHeld),
        // Rules, filters and lists record why they hold a message.
        _ if message.envelope.quarantine.is_none() => Err(OperationError::HeldByOperator),
        _ => Ok(()),
    }
}

/// Returns an error if the verb conflicts with a parked member. A former leader has sent the
/// message to such a member and still awaits the answer, so it may yet be delivered.
fn refuse_while_parked(
    message: &QueuedMessage,
    selected: &[Selected],
    verb: &Verb,
    now: UnixMs,
) -> Result<(), OperationError> {
    let parked = message.selected(selected).filter(|it| it.schedule.is_parked(now)).count();
    let is_refused = match verb {
        // A retry is refused only if no other address could be tried.
        Verb::Retry => parked == message.selected(selected).count(),
        Verb::Drop => false,
        verb => verb.is_about_recipients(),
    };
    if is_refused && parked > 0 { Err(OperationError::Parked) } else { Ok(()) }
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
