//! Judges the answers of an attempt by the retry rules.
//!
//! An answer from a host or from routing becomes a [`RetryDecision`]: delivered, failed, or
//! deferred until a certain time. A temporary error becomes a failure when its retry rule has run
//! out. Conversely, a failure is postponed while soft bounce is on, while this node stands in for
//! another, for a young bounce, and during the grace period after a change of the policy.
//! An [`AddressResult`] adds the facts that the queue, the mail log and reports need.
//!
//! *Soft bounce* is a setting with which operators turn refusals into deferrals. See [`SoftBounce`].

use std::{sync::Arc, time::Duration};

use ppsw_base::{Obstacle, PartitionId, Reason, UnixMs};
use ppsw_client::{
    diagnostic::Diagnostic, envelope::RecipientResult, hosts::HostAddress, reply::printable,
    tls::Encryption,
};
use ppsw_control::ActiveRules;
use ppsw_mail::{
    message::{Status, bounce::Kind},
    smtp::ServerReply,
};
use ppsw_policy::{
    retry::{Cause, DeliveryError, RetryRule},
    route::Protocol,
};
use ppsw_spool::queue::{AddressStatus, QueuedMessage};

use super::{
    grace::{expiry_extension, extra_wait_after_outage},
    plan::{Address, Plan},
};
use crate::traits::Routing;

/// Longest wait before suspended recipients are looked at again: a node that was away when the
/// suspension ended does not know of its end.
pub(crate) const SUSPENDED_RETRY: Duration = Duration::from_secs(15 * 60);

/// Wait before a message that could not be read here is tried again, although its retry rules have
/// ended.
const UNREADABLE_RETRY: Duration = Duration::from_secs(15 * 60);

/// After this many attempts, a throttled message follows the retry rules like any other.
const THROTTLED_ATTEMPTS_MAX: u32 = 10;

/// Shortest wait before an address is tried again that only soft bounce has kept from failing.
const SOFT_BOUNCE_RETRY: Duration = Duration::from_secs(15 * 60);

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
            host: None,
            began: None,
            duration: Duration::ZERO,
            shares_transaction: false,
            success_report: None,
            encryption: Encryption::default(),
            program_output: String::new(),
            other_host_replies: Vec::new(),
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

/// The parts of a [`RetryDecision`] that depend on the retry rules.
struct Judgement {
    verdict: AddressStatus,
    text: String,
    status: Status,
}

/// The step of an attempt that has given an address its answer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AnswerSource {
    Routing,
    Delivery,
}

/// Whether soft bounce is on, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SoftBounce {
    Off,
    /// The policy has the option. Mail expires as usual, or its sender would never hear of it.
    Permanent,
    /// A standing rule is in force. It ends by itself, so it may also keep mail from expiring.
    Until(UnixMs),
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

    fn soft_bounce(&self) -> SoftBounce {
        match (self.active_rules)().soft_bounce_until(self.now) {
            Some(end) => SoftBounce::Until(end),
            None if self.routing.options().soft_bounce => SoftBounce::Permanent,
            None => SoftBounce::Off,
        }
    }

    /// Returns the wait before an address is tried again that soft bounce keeps from failing, or
    /// `None` if soft bounce does not keep it.
    fn soft_bounce_wait(&self, address: &Address, error: &DeliveryError) -> Option<Duration> {
        match self.soft_bounce() {
            SoftBounce::Off => None,
            SoftBounce::Permanent => {
                let wait = self.retry_wait(address, error)?;
                // The longer wait must not delay the last attempt, which returns the message.
                let lifetime = self.routing.retry(&address.rcpt.address, error).expires_after();
                let time_left = lifetime.saturating_sub(self.known_age());
                Some(wait.max(SOFT_BOUNCE_RETRY.min(time_left)))
            }
            SoftBounce::Until(_) => {
                let wait = self.retry_wait(address, error).unwrap_or_default();
                Some(wait.max(SOFT_BOUNCE_RETRY))
            }
        }
    }

    /// Whether this node has the message only because the node that accepted it has a fault. A
    /// refusal may then be due to this node's IP address or resolver, so it does not count as
    /// permanent.
    fn is_standing_in(&self) -> bool {
        (self.stands_in_for)(PartitionId::from(self.message.id.node))
    }

    /// Whether the message is itself a bounce, so that nobody is told of its failure.
    pub(crate) fn is_bounce(&self) -> bool {
        self.message.envelope.sender.is_empty()
    }

    /// Returns the wait before the next attempt for an address, or `None` if its retries have
    /// ended.
    ///
    /// The retry rule gives the wait, with two exceptions. If the rule has run out, but this node
    /// was recently unable to deliver, the address gets a few more attempts, so that the outage
    /// does not cost it its last chance. And after a throttling reply, the short wait of
    /// [`throttled_wait`] applies if it ends sooner, or if the rule has run out.
    fn retry_wait(&self, address: &Address, error: &DeliveryError) -> Option<Duration> {
        let rule = self.routing.retry(&address.rcpt.address, error);
        let mut by_rule = rule.next(self.known_age());
        if by_rule.is_none() {
            by_rule = extra_wait_after_outage(&rule, self.now.since(self.outage_end));
        }
        match (by_rule, throttled_wait(error.cause, address.schedule.attempts)) {
            (Some(by_rule), Some(throttled)) => Some(by_rule.min(throttled)),
            (by_rule, throttled) => by_rule.or(throttled),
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

    /// Turns a failure into a deferral with a temporary status code.
    fn defer_instead_of_failing(&self, failure: RetryDecision, wait: Duration) -> RetryDecision {
        RetryDecision {
            verdict: self.retry_after(wait),
            status: failure.status.in_class(4),
            ..failure
        }
    }

    /// Judges an answer by the retry rules. Returns `None` if the transaction was stopped without a
    /// result, so that nothing may be recorded.
    ///
    /// `mx` tells whether the host came from an MX record, which a retry rule may depend on. It is
    /// `None` if the answer concerns no host. `status` overrides the status code of a failure or
    /// deferral.
    pub(crate) fn apply_retry_rules(
        &self,
        address: &Address,
        answer: RecipientResult,
        mx: Option<bool>,
        status: Option<Status>,
    ) -> Option<RetryDecision> {
        let cause = match &answer {
            RecipientResult::Deferred { cause, .. } => *cause,
            _ => Cause::Other,
        };
        let error = DeliveryError { cause, mx };
        let reply = answer.diagnostic().and_then(|why| why.reply.clone());
        let reason = reason_of(&answer, cause, status);

        let Judgement { verdict, text, status } =
            self.judge_answer(address, answer, &error, status)?;
        let decision = RetryDecision { verdict, text: printable(&text), status, reason, reply };
        if decision.verdict != AddressStatus::Failed {
            return Some(decision);
        }
        Some(self.postpone_failure(decision, address, &error))
    }

    /// Judges an answer, before any failure is postponed. `local_status` overrides the status code
    /// of a failure or deferral.
    fn judge_answer(
        &self,
        address: &Address,
        answer: RecipientResult,
        error: &DeliveryError,
        local_status: Option<Status>,
    ) -> Option<Judgement> {
        let remote_status = answer.diagnostic().and_then(|why| why.status);
        let judgement = match answer {
            // This node had to stop before it handed the message over, for example because it has
            // lost the partition. The address stays as it is in the queue.
            RecipientResult::Fenced => return None,
            RecipientResult::Delivered(diagnostic) => Judgement {
                verdict: AddressStatus::Delivered,
                text: diagnostic.text,
                status: remote_status.unwrap_or(Status::SUCCESS),
            },
            RecipientResult::Failed(why) => Judgement {
                verdict: AddressStatus::Failed,
                text: why.text,
                status: local_status.or(remote_status).unwrap_or(Status::UNDEFINED),
            },
            RecipientResult::Unread(text) => {
                // We could not read our own copy of the message. That says nothing about the
                // recipient, so the address is deferred even if its retry rule has run out.
                let wait = self.retry_wait(address, error).unwrap_or(UNREADABLE_RETRY);
                Judgement {
                    verdict: self.retry_after(wait),
                    text,
                    status: Status::SYSTEM.in_class(4),
                }
            }
            RecipientResult::Suspended { text, until, .. } => {
                let next_due = until.min(self.now.plus(SUSPENDED_RETRY));
                Judgement {
                    verdict: AddressStatus::Deferred { next_due },
                    text,
                    status: Status::NOT_ACCEPTING,
                }
            }
            RecipientResult::Deferred { why, .. } => {
                self.retry_or_expire(address, why, error, local_status)
            }
        };
        Some(judgement)
    }

    /// Schedules the retry after a temporary error, or fails the address if its retries have ended.
    fn retry_or_expire(
        &self,
        address: &Address,
        why: Diagnostic,
        error: &DeliveryError,
        local_status: Option<Status>,
    ) -> Judgement {
        let Diagnostic { text, status: remote_status, .. } = why;
        let status = local_status.or(remote_status).unwrap_or_else(|| default_status(error.cause));
        if let Some(wait) = self.retry_wait(address, error) {
            return Judgement { verdict: self.retry_after_rounded(address, wait), text, status };
        }
        if let SoftBounce::Until(_) = self.soft_bounce() {
            let verdict = self.retry_after(SOFT_BOUNCE_RETRY);
            return Judgement { verdict, text, status: status.in_class(4) };
        }
        // The address has expired. If the host gave a status code, such as 4.2.2 for a full
        // mailbox, or the code is a permanent one, it tells the sender more than `EXPIRED` would.
        let is_specific = remote_status.is_some() || status.is_permanent();
        let status = if is_specific { status } else { Status::EXPIRED };
        let text = format!("retry timeout exceeded; last: {text}");
        Judgement { verdict: AddressStatus::Failed, text, status }
    }

    /// Returns a deferral if the address must not fail yet, and otherwise the failure itself.
    fn postpone_failure(
        &self,
        failure: RetryDecision,
        address: &Address,
        error: &DeliveryError,
    ) -> RetryDecision {
        if let Some(wait) = self.soft_bounce_wait(address, error) {
            return self.defer_instead_of_failing(failure, wait);
        }
        // The host may refuse only this node, and accept the mail from the node that we stand in
        // for once that has recovered. The retry rule limits how long the mail waits for that.
        if let Some(wait) = self.retry_wait(address, error)
            && self.is_standing_in()
        {
            return self.defer_instead_of_failing(failure, wait);
        }

        let bounce_lifetime = self.routing.options().ignore_bounce_errors_after;
        if self.is_bounce() && self.known_age() < bounce_lifetime {
            // Nobody is told when a bounce fails, so it is kept for a while in case somebody
            // repairs the table or the server that is at fault. As in Exim, it is tried again at
            // intervals of `auto_thaw`, and dropped when it is too old.
            let time_left = bounce_lifetime.saturating_sub(self.known_age());
            let wait = self.routing.options().auto_thaw.min(time_left).max(Duration::from_secs(1));
            return RetryDecision { verdict: self.retry_after(wait), ..failure };
        }
        failure
    }

    /// Turns a failure into a suspension if a recent change of the configuration may have caused
    /// it.
    ///
    /// For a *grace period* after the change, the addresses whose routes it has altered are
    /// *protected*, and the plan lists them. If somebody has deleted an alias by mistake, for
    /// example, its mail waits, and a rollback still saves it.
    pub(crate) fn defer_if_protected(
        &self,
        plan: &Plan,
        address: &Address,
        decision: RetryDecision,
        source: AnswerSource,
    ) -> RetryDecision {
        let Some(protected) = &plan.protected else { return decision };
        let Some(grace) = protected.grace_of(&address.key) else { return decision };
        if decision.verdict != AddressStatus::Failed {
            return decision;
        }
        match source {
            AnswerSource::Routing => grace.note_refusal(&address.rcpt.address),
            AnswerSource::Delivery => grace.note_bad_route(),
        }
        let next_due = grace.suspension.until.min(self.now.plus(SUSPENDED_RETRY));
        RetryDecision {
            verdict: AddressStatus::Deferred { next_due },
            text: printable(&format!("{}: {}", grace.suspension.text, decision.text)),
            status: decision.status.in_class(4),
            reason: Reason::Suspended { rule: grace.suspension.rule },
            reply: decision.reply,
        }
    }

    /// Whether an address is due, and still to be delivered.
    pub(crate) fn is_due(&self, address: &Address) -> bool {
        let numbers = address.recipients.iter();
        numbers.filter_map(|number| self.message.recipients.get(*number as usize)).any(|entry| {
            entry.is_open()
                && !entry.done.contains(&address.key)
                && entry.schedule_of(&address.key).due <= self.now
        })
    }

    /// Returns when the message will be given up. `None` for a bounce whose last error has no
    /// status code: permanent and temporary errors end it at different times.
    pub(crate) fn expiry(&self) -> Option<UnixMs> {
        let lifetime = self.longest_open_lifetime()?;
        let earliest_after_outage = self.outage_end.plus(expiry_extension(lifetime));
        let expiry = self.message.envelope.received.plus(lifetime).max(earliest_after_outage);
        match self.soft_bounce() {
            SoftBounce::Until(end) => Some(expiry.max(end)),
            SoftBounce::Off | SoftBounce::Permanent => Some(expiry),
        }
    }

    /// Returns the age at which the last open recipient is given up. Returns `None` if there is no
    /// such recipient, or for a bounce whose last error has no status code.
    fn longest_open_lifetime(&self) -> Option<Duration> {
        let mut longest_lifetime: Option<Duration> = None;
        for entry in &self.message.recipients {
            if !entry.is_open() {
                continue;
            }
            let rule = self.routing.retry(&entry.recipient.address, &DeliveryError::default());
            let lifetime = if self.is_bounce() && entry.reason.status()?.is_permanent() {
                self.lifetime_of_refused_bounce(&rule)
            } else {
                rule.expires_after()
            };
            longest_lifetime = longest_lifetime.max(Some(lifetime));
        }
        longest_lifetime
    }

    /// Returns the age at which a bounce is dropped that its next hop refuses permanently.
    fn lifetime_of_refused_bounce(&self, rule: &RetryRule) -> Duration {
        let options = self.routing.options();
        if options.soft_bounce {
            options.ignore_bounce_errors_after.max(rule.expires_after())
        } else {
            options.ignore_bounce_errors_after
        }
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
        Protocol::Lmtp | Protocol::Pipe | Protocol::List | Protocol::Discard => Kind::Delivered,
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
