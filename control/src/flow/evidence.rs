//! Turns waiting and bounced mail into evidence about its next hops.
//!
//! The evidence consists of *witnesses*, which are checksums of the affected senders, messages and
//! recipients. The more different ones there are, the likelier an outage is ([`super::spread`]).
//!
//! An *obstacle* is what the deliverer has recorded about a failure: the hop, the status, and
//! whether the hop or only a mailbox is to blame. Bounces are converted as they happen
//! ([`of_bounce`]). Waiting mail is converted from the queue's totals at each census
//! ([`add_waiting`]).
//!
//! A *step* is something that mail depends on. `Store` is a server or program that the policy
//! names, and `Outbound` stands for all foreign domains together.

use std::{collections::BTreeMap, time::Duration};

use ppsw_base::{Blame, HopKind, MessageId, Obstacle, Status, UnixMs};
use ppsw_proto::control::FlowStep;
use ppsw_spool::queue::{ClassTotal, QueuedMessage, RecipientState};

use super::spread::{Failures, Kind, SEVERAL, Witness, checksum};

/// Mail that has waited this long is stuck. The aim is to report that within five minutes.
pub(super) const STUCK: Duration = Duration::from_secs(4 * 60);

/// The most next hops that are counted. There has to be a limit, as strangers can make up domains.
const HOPS_MAX: usize = 2_000;

/// The subject and the detail of the status of a full mailbox (RFC 3463 §3.3).
const MAILBOX_FULL: (u16, u16) = (2, 2);

/// The subject and the detail of the status of a wrong password (RFC 4954 §6).
const WRONG_CREDENTIALS: (u16, u16) = (7, 8);

/// Failures by their step and its name.
pub type ByStep = BTreeMap<(FlowStep, String), Failures>;

/// Messages of one sender.
struct Mail<'a> {
    /// The envelope sender, which is empty for a bounce.
    sender: &'a str,
    /// The login, which is empty if there was none.
    user: &'a str,
    /// Whether the sender belongs to this site.
    is_own: bool,
    first_id: MessageId,
    count: u64,
}

/// The evidence that a failure gives about one step.
struct StepEvidence<'a> {
    step: FlowStep,
    name: &'a str,
    witnesses: Vec<Witness>,
}

impl Mail<'_> {
    /// Returns the witnesses for the sender and the messages.
    fn witnesses(&self) -> Vec<Witness> {
        // A thief can choose the sender, but not the login.
        let sender = checksum(if self.user.is_empty() { self.sender } else { self.user });
        let mut witnesses = vec![(Kind::Sender, sender)];
        if self.is_own {
            witnesses.push((Kind::OwnSender, sender));
        }

        // Only the first id is known, so the other messages get the numbers after its checksum.
        let MessageId { second, counter, node } = self.first_id;
        let id =
            crc32c::crc32c([second, counter, node.into()].map(u64::to_be_bytes).as_flattened());
        for number in (0..).take(SEVERAL.min(self.count as usize)) {
            witnesses.push((Kind::Message, id.wrapping_add(number)));
        }
        witnesses
    }

    /// Returns the witnesses of a failure for each step that it concerns.
    fn evidence<'o>(&self, obstacle: &'o Obstacle) -> Vec<StepEvidence<'o>> {
        let step = step_of(obstacle.hop.kind);
        let name = obstacle.hop.name.as_str();
        // If a hop that the policy names is itself to blame, one failure proves an outage.
        let is_proof = step == FlowStep::Store && obstacle.blame == Blame::Hop;
        if self.sender.is_empty() {
            // Strangers choose where bounces go, so their failures count only if they are proof.
            if !is_proof {
                return Vec::new();
            }
            return vec![StepEvidence { step, name, witnesses: vec![(Kind::Proof, 0)] }];
        }

        let mut witnesses = self.witnesses();
        let mut steps = Vec::new();
        if step == FlowStep::ForeignDomain {
            let mut outbound = witnesses.clone();
            self.add_domain_witnesses(&mut outbound, obstacle);
            steps.push(StepEvidence { step: FlowStep::Outbound, name: "", witnesses: outbound });
        }

        if is_proof {
            witnesses.push((Kind::Proof, 0));
        }
        if self.counts_own_recipient(obstacle) {
            witnesses.push((Kind::OwnRecipient, obstacle.mailbox));
        }
        if obstacle.blame == Blame::Mailbox {
            witnesses.push((Kind::Victim, obstacle.mailbox));
        }
        steps.push(StepEvidence { step, name, witnesses });
        steps
    }

    /// Adds the witnesses for outbound mail as a whole, where each domain counts as one recipient.
    fn add_domain_witnesses(&self, witnesses: &mut Vec<Witness>, obstacle: &Obstacle) {
        if !self.counts_own_recipient(obstacle) {
            return;
        }
        let domain = checksum(obstacle.hop.name.as_str());
        witnesses.push((Kind::OwnRecipient, domain));
        if obstacle.blame == Blame::Hop {
            witnesses.push((Kind::Victim, domain));
        }
    }

    /// Whether the failed recipient counts as one that a sender of this site has chosen. A full
    /// mailbox does not, because it says nothing about the hop.
    fn counts_own_recipient(&self, obstacle: &Obstacle) -> bool {
        self.is_own && obstacle.status.subject_and_detail() != MAILBOX_FULL
    }
}

const fn step_of(kind: HopKind) -> FlowStep {
    match kind {
        HopKind::Named => FlowStep::Store,
        HopKind::OwnDomain => FlowStep::OwnDomain,
        HopKind::ForeignDomain => FlowStep::ForeignDomain,
    }
}

/// Returns the failures that the bounce of an address stands for.
#[must_use]
pub fn of_bounce(message: &QueuedMessage, obstacle: &Obstacle) -> ByStep {
    let mail = Mail {
        sender: &message.envelope.sender,
        user: &message.envelope.origin.authenticated,
        is_own: message.is_from_own_sender(),
        first_id: message.id,
        count: 1,
    };
    let mut by_step = ByStep::new();
    for StepEvidence { step, name, witnesses } in mail.evidence(obstacle) {
        let detail = format!("it bounces with the status {}", obstacle.status);
        by_step.insert((step, name.to_owned()), Failures::one(obstacle.at, detail, &witnesses));
    }
    by_step
}

/// Adds the failures of a class of queued messages to `waiting`. A class is a set of similar
/// messages that the queue counts together. Held mail is ignored.
pub fn add_waiting(waiting: &mut ByStep, total: &ClassTotal, now: UnixMs) {
    if total.class.is_held {
        return;
    }

    // Each message counts once for a step, however many of its recipients wait there.
    for (step, mut failures) in failures_of_class(total, now) {
        failures.count = total.messages;
        failures.first = total.first_received;
        waiting.entry(step).or_default().add(&failures);
    }
    if waiting.len() > HOPS_MAX {
        forget_smaller_half(waiting);
    }
}

/// Collects the evidence of a class for each step. The caller sets the counts and the first times.
fn failures_of_class(total: &ClassTotal, now: UnixMs) -> ByStep {
    let class = &*total.class;
    let mail = Mail {
        sender: &class.sender,
        user: &class.user,
        is_own: class.is_from_own_sender,
        first_id: total.first,
        count: total.messages,
    };

    let mut by_step = ByStep::new();
    for obstacle in &class.obstacles {
        for StepEvidence { step, name, witnesses } in mail.evidence(obstacle) {
            let failures = Failures::one(total.latest, describe(obstacle), &witnesses);
            by_step.entry((step, name.to_owned())).or_default().add(&failures);
        }
    }

    // Mail that has waited long for its first attempt counts as a failure too, except for bounces.
    let untried = class.recipients.iter().find(|(it, _)| it.state == RecipientState::New);
    if let Some((recipients, _)) = untried
        && !class.sender.is_empty()
        && now.since(total.first_received) >= STUCK
    {
        let failures = Failures::one(total.latest, recipients.domain.clone(), &mail.witnesses());
        by_step.insert((FlowStep::FirstAttempt, String::new()), failures);
    }
    by_step
}

/// Shrinks `waiting` to half of [`HOPS_MAX`]. It prefers to keep the hops that the policy names,
/// and then those for which most senders wait.
fn forget_smaller_half(waiting: &mut ByStep) {
    let mut all = Vec::from_iter(std::mem::take(waiting));
    all.sort_by_key(|((step, _), failures)| {
        let is_domain = matches!(step, FlowStep::OwnDomain | FlowStep::ForeignDomain);
        (!is_domain, failures.spread(Kind::Sender), failures.count)
    });
    waiting.extend(all.into_iter().rev().take(HOPS_MAX / 2));
}

fn describe(obstacle: &Obstacle) -> String {
    let status = obstacle.status;
    let refuses_login =
        obstacle.blame == Blame::Hop && status.subject_and_detail() == WRONG_CREDENTIALS;
    match status {
        Status::NO_ANSWER => "connections fail".to_owned(),
        Status::DIRECTORY => "DNS lookups fail".to_owned(),
        _ if refuses_login => "it refuses our login".to_owned(),
        _ => format!("attempts fail with the status {status}"),
    }
}
