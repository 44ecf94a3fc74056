//! The problems of mail that waits, bounces or is discarded.
//!
//! Some mail fails at all times, so a next hop is reported only in these cases, the worst first:
//!
//! 1. It is *down*: its failures are spread widely enough to prove an outage. This is critical.
//! 2. It *takes nothing*: all of its recent mail has failed, but that is no proof.
//! 3. It *takes only some*: mail passes, but that of several senders and recipients is stuck.
//!
//! Further warnings concern the queue as a whole: mail that has not been tried or is overdue, and
//! an unusual share of bounced or discarded mail.
//!
//! The *spread* of failures is the number of different senders, messages or recipients that they
//! affect. A `Victim` has failed in a way that no outsider can cause, and a `Proof` is a failure
//! that no message can have caused. Failures count once they have lasted for [`LASTING`] (seconds)
//! or, in less urgent cases, for [`STUCK`] (minutes).

use std::time::Duration;

use ppsw_base::units::counted;
use ppsw_proto::control::FlowStep;

use super::{
    evidence::STUCK,
    facts::{Advice, Facts, Problem},
    spread::{Failures, Kind},
    steps::{LASTING, Step, Steps},
    usual::{Excess, delivered_since},
};

/// Mail that has waited this long is reported, even if it has only one sender.
const LONG_WAIT: Duration = Duration::from_secs(30 * 60);

/// A foreign domain counts as large if it has at least one failure per this many deliveries of the
/// whole site.
const DELIVERIES_PER_FAILURE_MAX: u64 = 10;

const WAITING: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by reason` to see the errors. Repair the server or program, or the route or login for it, and then run `ppswctl queue retry --all`.",
    runbook: "PpswDeliveriesDeferred",
};
const OUTBOUND: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by reason` to see the errors. Check the firewall, the DNS and the blocklists, and then run `ppswctl queue retry --all`.",
    runbook: "PpswDeliveriesDeferred",
};
const BOUNCING: Advice = Advice {
    next_step: "First run `ppswctl soft-bounce --for 4h --reason 'mail bounces'`, so that further mail waits instead. `grep -F ' ** ' /var/log/ppswd/mainlog` on each node shows the errors.",
    runbook: "PpswMailBounces",
};
const MAYBE_JUNK: Advice = Advice {
    next_step: "If this is good mail, first run `ppswctl soft-bounce --for 4h --reason 'mail bounces'`. `grep -F ' ** ' /var/log/ppswd/mainlog` on each node shows what has bounced.",
    runbook: "PpswMailBounces",
};
const SOFT_BOUNCE_ON: Advice = Advice {
    next_step: "Soft bounce keeps further mail. Repair the server, and then run `ppswctl queue retry --all` and `ppswctl soft-bounce --end`.",
    runbook: "PpswMailBounces",
};
const DISCARDING: Advice = Advice {
    next_step: "Run `ppswctl log --accepted --since 1h` to see what is discarded. If a push has caused that, undo it with `ppswctl tables rollback`.",
    runbook: "PpswMailNeedsAttention",
};
const OVERDUE: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by destination` to see what fills the queue, and `ppswctl destination show` to see what is slow.",
    runbook: "PpswQueueStalled",
};
const COUNTING: Advice =
    Advice { next_step: "Ask again in a few seconds.", runbook: "PpswMailNeedsAttention" };

/// Returns the problems of the single next hops, followed by those of the whole queue.
pub(super) fn problems(facts: &Facts<'_>, steps: &Steps<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (&(kind, name), step) in steps {
        match kind {
            FlowStep::Store | FlowStep::OwnDomain | FlowStep::ForeignDomain => {
                problems.extend(Hop::new(facts, kind, name, step).problem());
            }
            FlowStep::Outbound => {
                problems.extend(Hop::new(facts, kind, "other domains", step).problem());
            }
            FlowStep::FirstAttempt => problems.extend(untried(facts, &step.waiting)),
            _ => {}
        }
    }
    problems.extend(overdue(facts));
    problems.extend(losses(facts));
    for report in facts.relays().filter(|it| it.flow.as_ref().is_some_and(|it| it.is_counting)) {
        let name = facts.name(report.node);
        problems.push(COUNTING.warning(format!("{name} is still counting the mail that waits")));
    }
    problems
}

/// A next hop, or all other domains together.
struct Hop<'a> {
    facts: &'a Facts<'a>,
    kind: FlowStep,
    name: &'a str,
    /// The successes and failures of this hop, merged from the reports of all nodes.
    step: &'a Step,
    /// The mail that has been deferred since the hop last accepted something.
    waiting: Failures,
    /// The mail that has bounced since then.
    bounced: Failures,
    /// The sum of `waiting` and `bounced`.
    failed: Failures,
}

impl<'a> Hop<'a> {
    fn new(facts: &'a Facts<'a>, kind: FlowStep, name: &'a str, step: &'a Step) -> Self {
        let waiting = step.waiting.after(step.succeeded);
        let bounced = step.failures();
        let mut failed = waiting.clone();
        failed.add(&bounced);
        Self { facts, kind, name, step, waiting, bounced, failed }
    }

    /// Returns the worst problem of this hop. The advice depends on whether mail waits or bounces.
    fn problem(&self) -> Option<Problem> {
        if self.is_down() {
            Some(self.outage())
        } else if self.is_bouncing() && self.takes_nothing() {
            Some(self.bouncing_mail())
        } else {
            self.stuck_mail()
        }
    }

    /// Reports that the hop is down.
    fn outage(&self) -> Problem {
        let is_bouncing = self.is_bouncing();
        let advice = if is_bouncing {
            unless_soft_bounce_is_on(self.facts, BOUNCING)
        } else {
            self.advice_for_waiting()
        };
        let quoted_failures =
            if is_bouncing || self.waiting.is_empty() { &self.bounced } else { &self.waiting };

        let name = self.name;
        let since = self.facts.time(self.failed.first.0);
        let why = &quoted_failures.detail;
        advice.critical(format!("No mail has been delivered to {name} since {since}: {why}"))
    }

    /// Warns about bounces that do not prove an outage, because the mail may be junk.
    fn bouncing_mail(&self) -> Problem {
        let name = self.name;
        let since = self.facts.time(self.failed.first.0);
        let why = &self.bounced.detail;
        let text = format!("the latest mail for {name} has all failed since {since}: {why}");
        unless_soft_bounce_is_on(self.facts, MAYBE_JUNK).warning(text)
    }

    /// Whether several messages have bounced, or one has and none waits. The failures from a node
    /// of version 0.5.0 may be bounces or deferrals. They name no messages, so they never count.
    fn is_bouncing(&self) -> bool {
        self.bounced.has_several(Kind::Message)
            || (self.waiting.is_empty() && self.bounced.spread(Kind::Message) > 0)
    }

    /// Warns about all mail that waits for the hop, including that from before its last success.
    fn stuck_mail(&self) -> Option<Problem> {
        let waiting = &self.step.waiting;
        let is_stuck = self.takes_nothing() || self.takes_only_some();
        if !is_stuck || waiting.is_empty() {
            return None;
        }
        let waited = describe_wait(self.facts, waiting, self.name);
        Some(self.advice_for_waiting().warning(format!("{waited}: {}", waiting.detail)))
    }

    const fn advice_for_waiting(&self) -> Advice {
        match self.kind {
            FlowStep::Outbound | FlowStep::ForeignDomain => OUTBOUND,
            _ => WAITING,
        }
    }

    /// Whether the hop is proven to be down. This is never said of a single foreign domain, because
    /// anybody can register or mistype one.
    fn is_down(&self) -> bool {
        // Bounces count only while the last one is recent.
        let current_failures =
            if self.facts.are_current(&self.bounced) { &self.failed } else { &self.waiting };
        self.kind != FlowStep::ForeignDomain
            && current_failures.are_outage(self.kind)
            && self.facts.have_lasted(current_failures, LASTING)
    }

    /// Whether it has taken nothing, although it was offered enough mail to make that suspicious.
    fn takes_nothing(&self) -> bool {
        let is_ours = matches!(self.kind, FlowStep::Store | FlowStep::OwnDomain);
        if is_ours && self.facts.have_lasted(&self.waiting, LONG_WAIT) {
            return true;
        }
        // Other domains greylist, so mail may wait for them a little.
        let is_urgent = is_ours || self.bounced.has_several(Kind::Sender);
        let has_lasted =
            self.facts.have_lasted(&self.failed, if is_urgent { LASTING } else { STUCK });
        let is_spread = self.failed.has_several(Kind::Sender) || self.failed.are_outage(self.kind);
        // Some mail always waits for mistyped domains, so a foreign domain matters only if it has
        // accepted mail before or has many failures.
        let matters = self.kind != FlowStep::ForeignDomain
            || self.step.succeeded.is_some()
            || self.is_large(&self.failed);
        has_lasted && is_spread && matters
    }

    /// Whether more mail is stuck than a few broken recipients explain, although some passes.
    fn takes_only_some(&self) -> bool {
        let waiting = &self.step.waiting;
        let has_recipients =
            waiting.has_several(Kind::Victim) || waiting.has_several(Kind::OwnRecipient);
        let is_spread = waiting.has_several(Kind::Sender) && has_recipients;
        let matters = match self.kind {
            FlowStep::Outbound => false,
            FlowStep::ForeignDomain => self.is_large(waiting),
            _ => true,
        };
        let is_proven = waiting.spread(Kind::Proof) > 0;
        (is_spread || is_proven) && matters && self.facts.have_lasted(waiting, STUCK)
    }

    /// Whether failures are numerous, compared with all deliveries of the site in the same time.
    fn is_large(&self, failures: &Failures) -> bool {
        let delivered = delivered_since(failures.first, self.facts.hours);
        failures.count.saturating_mul(DELIVERIES_PER_FAILURE_MAX) >= delivered
    }
}

/// Replaces the advice to turn on soft bounce if that is on already.
fn unless_soft_bounce_is_on(facts: &Facts<'_>, advice: Advice) -> Advice {
    if facts.standing.iter().any(|rule| rule.soft_bounce) { SOFT_BOUNCE_ON } else { advice }
}

fn describe_wait(facts: &Facts<'_>, waiting: &Failures, what: &str) -> String {
    let messages = counted(waiting.count, "message");
    let verb = if waiting.count == 1 { "has" } else { "have" };
    format!("{messages} {verb} waited for {what} since {}", facts.time(waiting.first.0))
}

/// Finds mail that no next hop has answered for, because one hangs or is too slow.
fn untried(facts: &Facts<'_>, waiting: &Failures) -> Option<Problem> {
    if !waiting.has_several(Kind::Sender) {
        return None;
    }
    let waited = describe_wait(facts, waiting, "their first attempt to end");
    let text = format!("{waited}, including mail for {}", waiting.detail);
    Some(OVERDUE.warning(text))
}

/// Finds mail that has long been due, but has not had its turn.
fn overdue(facts: &Facts<'_>) -> Option<Problem> {
    let overdue_ms = facts.relays().filter_map(|it| Some(it.flow.as_ref()?.overdue_ms)).max()?;
    if Duration::from_millis(overdue_ms) < LONG_WAIT {
        return None;
    }
    let since = facts.time_ago(overdue_ms);
    let text = format!("some has been waiting for its turn since {since}");
    Some(OVERDUE.warning(text))
}

/// Compares the share of lost mail with the site's usual one. An excess is never critical, because
/// a single sender may cause it.
fn losses(facts: &Facts<'_>) -> Vec<Problem> {
    let bounced = Excess::find(facts.hours, facts.now, |outcomes| outcomes.failed);
    let discarded = Excess::find(facts.hours, facts.now, |outcomes| outcomes.discarded);
    let mut problems = Vec::new();
    if let Some(excess) = bounced {
        problems.push(
            unless_soft_bounce_is_on(facts, MAYBE_JUNK)
                .warning(describe_loss(facts, excess, "bounced")),
        );
    }
    if let Some(excess) = discarded {
        problems.push(DISCARDING.warning(describe_loss(facts, excess, "been discarded")));
    }
    problems
}

fn describe_loss(facts: &Facts<'_>, excess: Excess, verb: &str) -> String {
    let Excess { since, percent, usual_percent } = excess;
    let since = facts.time(since.0);
    let mut text = format!("{percent:.0} % of it has {verb} since {since}");
    if let Some(usual) = usual_percent {
        text += &format!(", instead of the usual {usual:.0} %");
    }
    text
}
