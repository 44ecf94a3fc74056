//! Judges the answers of an attempt by the retry rules.
//!
//! An answer from a host or from routing becomes a [`RetryDecision`]: delivered, failed, or
//! deferred until a certain time. A temporary error becomes a failure when its retry rule has run
//! out. Conversely, a failure is postponed while [`super::not_before`] has a reason for that.
//! An [`AddressResult`] adds the facts that the queue, the mail log and reports need.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Obstacle, PartitionId, Reason, UnixMs};
use ppsw_client::{
    diagnostic::Diagnostic, envelope::RecipientResult, hosts::HostAddress, reply::printable,
    tls::Encryption,
};
use ppsw_interface::ActiveRules;
use ppsw_mail::{
    message::{Status, bounce::Kind, date::rfc3339},
    smtp::ServerReply,
};
use ppsw_policy::{
    retry::{Cause, DeliveryError, RetryRule},
    route::Protocol,
};
use ppsw_soft_state::grace::Period;
use ppsw_spool::queue::{AddressStatus, QueuedMessage};

use super::{
    not_before::{Circumstances, Failure, Why},
    plan::Address,
};
use crate::{applications::event_retry_rule, traits::Routing};

/// Longest wait before suspended recipients are looked at again: a node that was away when the
/// suspension ended does not know of its end.
pub(crate) const SUSPENDED_RETRY: Duration = Duration::from_secs(15 * 60);

/// Wait before a message that could not be read here is tried again, although its retry rules have
/// ended.
const UNREADABLE_RETRY: Duration = Duration::from_secs(15 * 60);

/// After this many attempts, a throttled message follows the retry rules like any other.
const THROTTLED_ATTEMPTS_MAX: u32 = 10;

/// Retrying one member of an alias routes the whole alias, so its members should become due
/// together. Their due times are rounded up to a step that grows by this much for every hundred
/// members.
const ALIAS_RETRY_STEP: Duration = Duration::from_millis(500);

/// Result of an attempt for one address.
#[derive(Clone, Debug)]
pub(crate) struct AddressResult {
    pub(crate) address: Address,
    pub(crate) verdict: AddressStatus,
    pub(crate) text: String,
    pub(crate) status: Status,
    pub(crate) reason: Reason,
    pub(crate) obstacle: Option<Box<Obstacle>>,
    pub(crate) reply: Option<Arc<ServerReply>>,
    pub(crate) router: String,
    pub(crate) transport: String,
    /// Its router discards mail.
    pub(crate) is_discarded: bool,
    /// Its destination is a content filter, which hands the message back.
    pub(crate) is_at_content_filter: bool,
    pub(crate) host: Option<HostAddress>,
    /// When its transaction began, or when it was routed if it had none.
    pub(crate) began: Option<UnixMs>,
    pub(crate) duration: Duration,
    /// Whether an earlier address of the same transaction was delivered too.
    pub(crate) shares_transaction: bool,
    /// Kind of the report about a success; `None`: the next hop reports it.
    pub(crate) success_report: Option<Kind>,
    /// How the connection to the host was encrypted.
    pub(crate) encryption: Encryption,
    /// Output of a program that goes into the bounce.
    pub(crate) program_output: String,
    /// The answers of the other hosts that were asked.
    pub(crate) other_host_replies: Vec<(HostAddress, String)>,
    /// The revision of the grace periods, if one of them has deferred the address.
    pub(crate) grace_revision: Option<u64>,
}

impl AddressResult {
    /// Creates the result of an address that no host was asked about. Its status means that an
    /// administrator decided so, unless the caller changes it.
    pub(crate) fn without_host(address: Address, verdict: AddressStatus, text: String) -> Self {
        Self {
            address,
            verdict,
            text,
            status: Status::REFUSED,
            reason: Reason::Other,
            obstacle: None,
            reply: None,
            router: String::new(),
            transport: String::new(),
            is_discarded: false,
            is_at_content_filter: false,
            host: None,
            began: None,
            duration: Duration::ZERO,
            shares_transaction: false,
            success_report: None,
            encryption: Encryption::default(),
            program_output: String::new(),
            other_host_replies: Vec::new(),
            grace_revision: None,
        }
    }

    /// Creates the result of a judged answer, without the facts about its host.
    pub(crate) fn from_decision(address: Address, decision: RetryDecision) -> Self {
        let RetryDecision { verdict, text, status, reason, reply } = decision;
        Self { status, reason, reply, ..Self::without_host(address, verdict, text) }
    }
}

/// Meaning of an answer by the retry rules.
#[derive(Clone, Debug)]
pub(crate) struct RetryDecision {
    pub(crate) verdict: AddressStatus,
    pub(crate) text: String,
    pub(crate) status: Status,
    pub(crate) reason: Reason,
    pub(crate) reply: Option<Arc<ServerReply>>,
}

/// An attempted message, with everything that judging its answers and writing reports need.
pub(crate) struct AttemptContext<'a> {
    pub(crate) message: &'a QueuedMessage,
    pub(crate) routing: &'a dyn Routing,
    pub(crate) now: UnixMs,
    /// Whether other nodes have confirmed the clock. If not, the message counts as new, so that it
    /// does not expire.
    pub(crate) knows_age: bool,
    /// When this node was last unable to deliver. No mail expires soon afterwards.
    pub(crate) outage_end: UnixMs,
    /// Returns the lasting orders of operators, which can turn soft bounce on for a time.
    pub(crate) active_rules: &'a (dyn Fn() -> Arc<ActiveRules> + Send + Sync),
    /// Tells whether this node has to lead a partition because its home node has a fault.
    pub(crate) stands_in_for: &'a (dyn Fn(PartitionId) -> bool + Send + Sync),
    /// Host name of this node.
    pub(crate) own_hostname: &'a str,
}

impl AttemptContext<'_> {
    /// How old the message is.
    pub(crate) fn age(&self) -> Duration {
        self.now.since(self.message.envelope.received)
    }

    /// The age by which the message is retried, reported as delayed, or given up.
    pub(crate) fn known_age(&self) -> Duration {
        if self.knows_age { self.age() } else { Duration::ZERO }
    }

    /// Whether the message is itself a bounce, so that nobody is told of its failure.
    pub(crate) fn is_bounce(&self) -> bool {
        self.message.envelope.sender.is_empty()
    }

    /// Whether the message is a bounce that is kept for a while after it has been refused.
    pub(crate) fn is_kept_bounce(&self) -> bool {
        self.is_bounce() && self.message.envelope.event_for().is_none()
    }

    /// Returns the retry rule for an address of the message.
    pub(crate) fn retry_rule(&self, address: &str, error: &DeliveryError) -> RetryRule {
        match self.message.envelope.event_for() {
            Some(_) => event_retry_rule(),
            None => self.routing.retry(address, error),
        }
    }

    /// Returns the wait before the next attempt for an address, or `None` if its retries have
    /// ended. After a throttling reply, the short wait of [`throttled_wait`] applies if it ends
    /// sooner than that of the retry rule, or if the rule has run out.
    fn retry_wait(&self, address: &Address, error: &DeliveryError) -> Option<Duration> {
        let by_rule = self.retry_rule(&address.rcpt.address, error).next(self.known_age());
        by_rule.into_iter().chain(throttled_wait(error.cause, address.schedule.attempts)).min()
    }

    /// Whether an answer is a refusal, or comes when the retries have ended.
    pub(crate) fn is_final(
        &self,
        address: &Address,
        answer: &RecipientResult,
        mx: Option<bool>,
    ) -> bool {
        match answer {
            RecipientResult::Failed(_) => true,
            RecipientResult::Deferred { cause, .. } => {
                self.retry_wait(address, &DeliveryError { cause: *cause, mx }).is_none()
            }
            _ => false,
        }
    }

    fn retry_after(&self, wait: Duration) -> AddressStatus {
        AddressStatus::Deferred { next_due: self.now.plus(wait) }
    }

    /// Like [`Self::retry_after`], but lets the members of a large alias become due together.
    /// With 1,000 members, the time is rounded up to a multiple of 5 s, or of half of a short wait.
    fn retry_after_rounded(&self, address: &Address, wait: Duration) -> AddressStatus {
        let hundreds = u32::try_from(address.alias_size / 100).unwrap_or(u32::MAX);
        let step = (ALIAS_RETRY_STEP * hundreds).min(wait / 2).as_millis();
        let step = u64::try_from(step).unwrap_or(0).max(1);
        AddressStatus::Deferred { next_due: UnixMs(self.now.plus(wait).0.next_multiple_of(step)) }
    }

    /// Judges an answer by the retry rules. Returns `None` if the transaction was stopped without a
    /// result, so that nothing may be recorded.
    ///
    /// `mx` tells whether the host came from an MX record, which a retry rule may depend on. It is
    /// `None` if the answer concerns no host. `local_status` overrides the status code of a failure
    /// or deferral. `period` is the grace period of a change that has altered the address's route.
    pub(crate) fn apply_retry_rules(
        &self,
        address: &Address,
        answer: RecipientResult,
        mx: Option<bool>,
        local_status: Option<Status>,
        period: Option<&Period>,
    ) -> Option<RetryDecision> {
        let cause = match &answer {
            RecipientResult::Deferred { cause, .. } => *cause,
            _ => Cause::Other,
        };
        let error = DeliveryError { cause, mx };
        let reply = answer.diagnostic().and_then(|why| why.reply.clone());
        let reason = reason_of(&answer, cause, local_status);
        let remote_status = answer.diagnostic().and_then(|why| why.status);
        let decision = |verdict, text: &str, status| RetryDecision {
            verdict,
            text: printable(text),
            status,
            reason,
            reply,
        };

        Some(match answer {
            // This node had to stop before it handed the message over, for example because it has
            // lost the partition. The address stays as it is in the queue.
            RecipientResult::Fenced => return None,
            RecipientResult::Delivered(diagnostic) => {
                let status = remote_status.unwrap_or(Status::SUCCESS);
                decision(AddressStatus::Delivered, &diagnostic.text, status)
            }
            RecipientResult::Failed(why) => {
                let status = local_status.or(remote_status).unwrap_or(Status::UNDEFINED);
                let refusal = decision(AddressStatus::Failed, &why.text, status);
                self.postpone(Failure::Refusal, &refusal, address, &error, period)
                    .unwrap_or_else(|| self.failure_after(refusal))
            }
            RecipientResult::Unread(text) => {
                // We could not read our own copy of the message. That says nothing about the
                // recipient, so the address is deferred even if its retry rule has run out.
                let wait = self.retry_wait(address, &error).unwrap_or(UNREADABLE_RETRY);
                decision(self.retry_after(wait), &text, Status::SYSTEM.in_class(4))
            }
            RecipientResult::Suspended { text, until, .. } => {
                let next_due = until.min(self.now.plus(SUSPENDED_RETRY));
                decision(AddressStatus::Deferred { next_due }, &text, Status::NOT_ACCEPTING)
            }
            RecipientResult::Deferred { why, .. } => {
                let status =
                    local_status.or(remote_status).unwrap_or_else(|| default_status(cause));
                if let Some(wait) = self.retry_wait(address, &error) {
                    return Some(decision(
                        self.retry_after_rounded(address, wait),
                        &why.text,
                        status,
                    ));
                }
                let overdue = decision(AddressStatus::Failed, &why.text, status);
                let period = period.or_else(|| self.period_with_longer_rule(address, &error));
                self.postpone(Failure::Expiry, &overdue, address, &error, period)
                    .unwrap_or_else(|| expired(overdue, remote_status))
            }
        })
    }

    /// Describes a refusal that is not postponed. The option `soft_bounce` makes every refusal
    /// temporary, so the address has failed only because its retries have ended.
    fn failure_after(&self, refusal: RetryDecision) -> RetryDecision {
        // The event for a suppressed address is chosen by this status.
        if !self.routing.options().soft_bounce || refusal.status == Status::SUPPRESSED {
            return refusal;
        }
        let status = refusal.status.in_class(4);
        expired(RetryDecision { status, ..refusal }, Some(status))
    }

    /// Returns the grace period of a change that has shortened the retry rule of an overdue address.
    fn period_with_longer_rule(&self, address: &Address, error: &DeliveryError) -> Option<&Period> {
        let grace = self.routing.grace().filter(|_| self.message.envelope.event_for().is_none())?;
        let (period, _) = grace.baselines().find(|(_, baseline)| {
            self.routing.retry_under(baseline, &address.rcpt.address, error).expires_after()
                > self.age()
        })?;
        Some(period)
    }

    /// Returns a deferral in place of `decision` if the address may not fail yet.
    fn postpone(
        &self,
        failure: Failure,
        decision: &RetryDecision,
        address: &Address,
        error: &DeliveryError,
        period: Option<&Period>,
    ) -> Option<RetryDecision> {
        let entries = address.recipients.iter();
        let entries = entries.filter_map(|number| self.message.recipients.get(*number as usize));
        let circumstances = Circumstances {
            rule: self.retry_rule(&address.rcpt.address, error),
            paused_until: entries.map(|entry| entry.paused_until).max().unwrap_or_default(),
            grace_until: period.map(|period| period.until),
        };
        let not_before = self.not_before(failure, &circumstances).next()?;
        let wait = self.wait_for(not_before, &circumstances);
        let mut deferral = RetryDecision {
            verdict: self.retry_after_rounded(address, wait),
            status: decision.status.in_class(4),
            ..decision.clone()
        };
        if let Some(period) = period.filter(|_| not_before.why == Why::Grace) {
            self.note_protection(address, period);
            deferral.text = printable(&format!("{}: {}", explanation(period), decision.text));
            deferral.reason = period.reason();
        }
        Some(deferral)
    }

    /// Notes whose mail a grace period has deferred. All members of an alias count as that alias.
    fn note_protection(&self, address: &Address, period: &Period) {
        let first = address.recipients.first();
        let entry = first.and_then(|number| self.message.recipients.get(*number as usize));
        if let Some((entry, baseline)) = entry.zip(period.baseline.as_ref()) {
            period
                .deferrals
                .note_recipient(&baseline.main_address_behind(&entry.recipient.address));
        }
    }

    /// Returns the revision of the grace periods if `reason` is that of one of them.
    pub(crate) fn grace_revision_for(&self, reason: Reason) -> Option<u64> {
        let grace = self.routing.grace()?;
        grace.end_for(reason).map(|_| grace.revision)
    }

    /// Whether an address is due, and still to be delivered.
    pub(crate) fn is_due(&self, address: &Address) -> bool {
        let numbers = address.recipients.iter();
        numbers.filter_map(|number| self.message.recipients.get(*number as usize)).any(|entry| {
            entry.is_open()
                && !entry.done.contains(&address.key)
                && entry.schedule_of(&address.key).is_due(self.now)
        })
    }
}

/// Says why a grace period defers an address, and until when.
fn explanation(period: &Period) -> String {
    let Period { change, until, .. } = period;
    match period.rule {
        Some(rule) => format!("suspended by rule {rule} of {change}"),
        None => format!("no bounce before {}, because {change} may be the cause", rfc3339(*until)),
    }
}

/// Describes the failure of an address whose retries have ended.
fn expired(last: RetryDecision, remote_status: Option<Status>) -> RetryDecision {
    // If the host gave a status code, such as 4.2.2 for a full mailbox, or the code is a permanent
    // one, it tells the sender more than `EXPIRED` would.
    let is_specific = remote_status.is_some() || last.status.is_permanent();
    RetryDecision {
        text: printable(&format!("retry timeout exceeded; last: {}", last.text)),
        status: if is_specific { last.status } else { Status::EXPIRED },
        ..last
    }
}

/// Returns the reason that the queue stores for an answer. `local_status` overrides its own code.
fn reason_of(answer: &RecipientResult, cause: Cause, local_status: Option<Status>) -> Reason {
    if let RecipientResult::Suspended { rule: Some(rule), .. } = answer {
        return Reason::Suspended { rule: *rule };
    }
    if let Some(status) = local_status {
        return Reason::Local { status };
    }
    let has_status = answer.diagnostic().is_some_and(|why| why.status.is_some());
    if matches!(answer, RecipientResult::Deferred { .. }) && !has_status {
        return Reason::Local { status: default_status(cause) };
    }
    answer.diagnostic().map(Diagnostic::reason).unwrap_or_default()
}

/// Returns the short wait after a throttling reply, which is no fault of the message. It doubles
/// with each attempt, in case the host does object to this message.
///
/// The waits are 1 s, 2 s and so on up to 512 s. After those, and for any other cause, the result
/// is `None`, which leaves the wait to the retry rule.
fn throttled_wait(cause: Cause, attempts: u32) -> Option<Duration> {
    let is_brief = matches!(cause, Cause::Throttled { .. }) && attempts < THROTTLED_ATTEMPTS_MAX;
    if is_brief { Some(Duration::from_secs(1 << attempts)) } else { None }
}

/// Kind of the report about a success, which we send if the next hop does not. Mailboxes and
/// programs are the final delivery.
pub(crate) fn success_report_kind(protocol: Protocol) -> Kind {
    match protocol {
        Protocol::Smtp => Kind::Relayed,
        Protocol::Lmtp
        | Protocol::Pipe
        | Protocol::List
        | Protocol::Application
        | Protocol::Discard => Kind::Delivered,
    }
}

/// Status code for an answer that has none of its own.
fn default_status(cause: Cause) -> Status {
    match cause {
        Cause::Refused | Cause::TimeoutConnect => Status::NO_ANSWER,
        Cause::Timeout | Cause::LostConnection => Status::BAD_CONNECTION,
        Cause::Tls => Status::NO_TLS,
        Cause::NoRoute => Status::UNROUTEABLE.in_class(4),
        Cause::Utf8 => Status::NO_UTF8,
        Cause::RequireTls => Status::NO_REQUIRETLS.in_class(4),
        Cause::Size => Status::TOO_LARGE.in_class(4),
        Cause::Reply { .. } | Cause::Throttled { .. } | Cause::Other => Status::NETWORK,
    }
}

/// Value of a metric's label `result`.
pub(crate) fn metric_label(verdict: &AddressStatus) -> &'static str {
    match verdict {
        AddressStatus::Delivered => "delivered",
        AddressStatus::Failed => "failed",
        AddressStatus::Deferred { .. } => "deferred",
    }
}
