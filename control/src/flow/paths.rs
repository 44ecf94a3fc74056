//! The problems of the paths that mail takes: entrances, logins, next hops and the queue itself.
//!
//! [`Counts::judge`] decides whether a path has a problem. This module gives the problem its colour,
//! its sentence and its advice, and names the nodes if the others do not have it.

use std::time::Duration;

use ppsw_base::NodeId;
use ppsw_interface::flow::{
    counts::{Counts, Fate, WINDOW, Weight},
    measure::{Finding, Kind},
};
use ppsw_proto::control::{FlowStep, flow_verdict::Level};

use super::{
    facts::{Advice, Facts, Problem},
    services::mail_from,
    steps::{Step, Steps},
};

const WAITING: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by reason` to see the errors. Repair the server or program, or the route or login for it, and then run `ppswctl queue retry --all`.",
    runbook: "PpswDeliveriesDeferred",
};
const OUTBOUND: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by reason` to see the errors. Check the firewall, the DNS and the blocklists, and then run `ppswctl queue retry --all`.",
    runbook: "PpswDeliveriesDeferred",
};
const ONE_NODE: Advice = Advice {
    next_step: "Other nodes do not have this problem. Check the node's address and network, and what the server knows of them. Until then, `ppswctl drain` with its number hands its mail to the others.",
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
    next_step: "Soft bounce keeps further mail. Repair the cause, and then run `ppswctl queue retry --all` and `ppswctl soft-bounce --end`.",
    runbook: "PpswMailBounces",
};
const NO_ROUTE: Advice = Advice {
    next_step: "Run `ppswctl log --accepted --since 10m` to see the mail. If a push has caused that, undo it with `ppswctl tables rollback`.",
    runbook: "PpswMailNeedsAttention",
};
const OVERDUE: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by destination` to see what fills the queue.",
    runbook: "PpswQueueStalled",
};
const COUNTING: Advice =
    Advice { next_step: "Ask again in a few seconds.", runbook: "PpswMailNeedsAttention" };
const DEFERRING: Advice = Advice {
    next_step: "Run `ppswctl log --rejected --limit 20` to see the reason. Check the service that a rule asks, or roll back a recent push.",
    runbook: "PpswNoMail",
};
const REJECTING: Advice = Advice {
    next_step: "Run `ppswctl log --rejected --limit 20` to see the rule. If it refuses good mail, run `ppswctl soft-bounce --for 4h --reason 'mail is refused'` first, so that the senders try again.",
    runbook: "PpswNoMail",
};
const HOLDING: Advice = Advice {
    next_step: "Run `ppswctl queue list --state held` to see the mail. Check the rule or filter that holds it, and then release the good mail with `ppswctl queue release`.",
    runbook: "PpswMailNeedsAttention",
};
const LOGIN: Advice = Advice {
    next_step: "Check that the server runs, and that the nodes can connect to it.",
    runbook: "PpswPasswordChecksFailing",
};

pub(super) fn problems(facts: &Facts<'_>, steps: &Steps<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut is_outbound_reported = false;
    for (&(kind, name), step) in steps {
        let path = Path { facts, kind, name, step };
        let problem = match kind {
            FlowStep::Accept | FlowStep::Login | FlowStep::Store | FlowStep::OwnDomain => {
                path.problem()
            }
            // This comes before the single domains, which would only repeat it.
            FlowStep::Outbound => path.problem().inspect(|_| is_outbound_reported = true),
            FlowStep::ForeignDomain if !is_outbound_reported => path.foreign_problem(),
            FlowStep::FirstAttempt => {
                problems.extend(path.losses_in_routing());
                path.backlog()
            }
            _ => None,
        };
        problems.extend(problem);
    }
    problems.extend(overdue(facts));
    for report in facts.relays().filter(|it| it.flow.as_ref().is_some_and(|it| it.is_counting)) {
        let name = facts.name(report.node);
        problems.push(COUNTING.warning(format!("{name} is still counting the mail that waits")));
    }
    problems
}

struct Path<'a> {
    facts: &'a Facts<'a>,
    kind: FlowStep,
    name: &'a str,
    step: &'a Step,
}

impl Path<'_> {
    const fn is_entrance(&self) -> bool {
        matches!(self.kind, FlowStep::Accept | FlowStep::Login)
    }

    fn problem(&self) -> Option<Problem> {
        let now = self.facts.now;
        let overall = self.step.sum.judge(now).filter(|it| self.matters(it));
        let is_outage = overall.as_ref().is_some_and(|it| it.kind.is_outage());
        let (nodes, counts) = self.failing_nodes();
        let Some(finding) = counts.judge(now) else {
            return overall.map(|finding| self.describe(&finding, is_outage, &[]));
        };
        // Clients can use another node, but mail in this node's queue cannot.
        let is_stuck = !self.is_entrance() && now.since(finding.since) >= WINDOW;
        Some(self.describe(&finding, is_outage || is_stuck, &nodes))
    }

    /// Whether a finding is about the path. A client learns of a refusal by itself, and some mail
    /// for other domains is always stuck.
    fn matters(&self, finding: &Finding<'_>) -> bool {
        match finding.kind {
            Kind::Much if self.is_entrance() => finding.has_several || finding.affected > 2,
            Kind::Stuck => self.kind != FlowStep::Outbound,
            _ => true,
        }
    }

    /// Returns the nodes on which the path fails, and their counts, if it works on another node.
    fn failing_nodes(&self) -> (Vec<NodeId>, Counts) {
        let now = self.facts.now;
        let mut nodes = Vec::new();
        let mut sum = Counts::default();
        let mut works_elsewhere = false;
        for (node, counts) in &self.step.by_node {
            // Older mail may have failed on another node, before its partition has moved.
            let mut own = counts.clone();
            own.troubles.retain(|it| it.count > 0 || it.weight == Weight::Proof);
            match own.judge(now).map(|it| it.kind) {
                Some(Kind::Down | Kind::Most | Kind::NewDomains) => {
                    nodes.push(*node);
                    sum.add(&own);
                }
                _ => {
                    let has_trouble = own.troubles.iter().any(|it| it.weight >= Weight::NewDomain);
                    works_elsewhere |= !has_trouble && own.succeeded.is_some();
                }
            }
        }
        // A success from before the first failure shows nothing.
        let first = sum.troubles.iter().map(|it| it.first).min();
        let others = self.step.by_node.iter().filter(|(node, _)| !nodes.contains(node));
        works_elsewhere &= others.filter_map(|(_, counts)| counts.succeeded).max() > first;
        if works_elsewhere { (nodes, sum) } else { Default::default() }
    }

    /// A single foreign domain is not ours to repair, so it is never an outage.
    fn foreign_problem(&self) -> Option<Problem> {
        let finding = self.step.sum.judge(self.facts.now).filter(|it| it.kind == Kind::Most)?;
        let is_settled =
            finding.trouble.fate == Fate::Lost || self.facts.now.since(finding.since) >= WINDOW;
        is_settled.then(|| self.describe(&finding, false, &[]))
    }

    /// Reports mail that has waited too long for its first attempt, although no hop hangs. A large
    /// mailing does that too, so it is an outage only if no mail leaves at all.
    fn backlog(&self) -> Option<Problem> {
        let counts = self.with_fate(Fate::Queued);
        let finding = counts.judge(self.facts.now)?;
        let since = self.facts.time(finding.since.0);
        let detail = &finding.trouble.detail;
        if counts.passed(self.facts.now) > 0 {
            let text = format!("some has waited for its first attempt since {since}: {detail}");
            return Some(OVERDUE.warning(text));
        }
        let text = format!("Mail has waited untried since {since}, and none leaves: {detail}");
        Some(if finding.kind.is_outage() { OVERDUE.critical(text) } else { OVERDUE.doubt(text) })
    }

    fn losses_in_routing(&self) -> Option<Problem> {
        let counts = self.with_fate(Fate::Lost);
        let Finding { since, affected, total, trouble, .. } = counts.judge(self.facts.now)?;
        let since = self.facts.time(since.0);
        let detail = &trouble.detail;
        let text = format!(
            "Most mail has not been passed on since {since} ({affected} of {total} recipients): {detail}"
        );
        Some(Problem { loses_mail: true, ..NO_ROUTE.doubt(text) })
    }

    fn with_fate(&self, fate: Fate) -> Counts {
        let mut counts = self.step.sum.clone();
        counts.troubles.retain(|trouble| trouble.fate == fate);
        counts
    }

    /// `nodes` is empty unless only they have the problem.
    fn describe(&self, finding: &Finding<'_>, is_outage: bool, nodes: &[NodeId]) -> Problem {
        let loses_mail = finding.trouble.fate == Fate::Lost;
        // The verdict may begin with "Mail is flowing" only if mail passes here, and none is lost.
        let lets_mail_flow = finding.kind == Kind::Stuck && !finding.is_total;
        let on_nodes = if nodes.is_empty() {
            String::new()
        } else {
            format!(" on {}", self.facts.names(nodes))
        };
        let since = format!("{on_nodes} since {}", self.facts.time(finding.since.0));
        let text = match self.kind {
            FlowStep::Login => self.login_text(finding, &since),
            FlowStep::Accept => self.entrance_text(finding, &since),
            _ => self.hop_text(finding, &since),
        };
        Problem {
            level: if is_outage { Level::Critical } else { Level::Warning },
            text,
            advice: self.advice(finding, is_outage, !nodes.is_empty()),
            lets_mail_flow,
            loses_mail,
        }
    }

    fn login_text(&self, finding: &Finding<'_>, since: &str) -> String {
        let users =
            if finding.is_total && finding.kind.is_outage() { "Users" } else { "Some users" };
        let why = if finding.kind == Kind::Down { "did not answer" } else { "reported an error" };
        format!("{users} have been unable to log in{since}: {} {why}", self.name)
    }

    fn entrance_text(&self, finding: &Finding<'_>, since: &str) -> String {
        let mail = mail_from(self.name);
        let detail = &finding.trouble.detail;
        let fate = match finding.trouble.fate {
            Fate::Held => "held",
            Fate::Lost => "refused",
            Fate::Queued | Fate::Deferred => "deferred",
        };
        if finding.kind == Kind::OnlyJunk {
            return format!("All {mail} has been taken for junk{since}, and {fate} {detail}");
        }
        if finding.is_total && finding.trouble.fate != Fate::Held {
            return format!("No {mail} is accepted{since}: it is {fate} {detail}");
        }
        let (amount, share) = share(finding);
        format!("{amount} {mail} has been {fate}{since} {share}, most recently {detail}")
    }

    fn hop_text(&self, finding: &Finding<'_>, since: &str) -> String {
        let name = if self.kind == FlowStep::Outbound { "other domains" } else { self.name };
        let detail = &finding.trouble.detail;
        if finding.is_total {
            return format!("No mail has been delivered to {name}{since}: {detail}");
        }
        if finding.kind == Kind::Stuck {
            return format!("some has waited for {name}{since}: {detail}");
        }
        let (amount, share) = share(finding);
        format!("{amount} mail for {name} has not been delivered{since} {share}: {detail}")
    }

    fn advice(&self, finding: &Finding<'_>, is_outage: bool, is_on_some_nodes: bool) -> Advice {
        let is_soft_bounce_on = self.facts.standing.iter().any(|rule| rule.soft_bounce);
        match (self.kind, finding.trouble.fate) {
            (FlowStep::Login, _) => LOGIN,
            (_, Fate::Held) => HOLDING,
            (_, Fate::Lost) if is_soft_bounce_on => SOFT_BOUNCE_ON,
            (FlowStep::Accept, Fate::Lost) => REJECTING,
            (FlowStep::Accept, _) => DEFERRING,
            (_, Fate::Lost) if is_outage => BOUNCING,
            (_, Fate::Lost) => MAYBE_JUNK,
            _ if is_on_some_nodes => ONE_NODE,
            (FlowStep::Outbound | FlowStep::ForeignDomain, _) => OUTBOUND,
            _ => WAITING,
        }
    }
}

/// Returns the word and the numbers for the share of the mail that has not passed.
fn share(finding: &Finding<'_>) -> (&'static str, String) {
    let Finding { affected, total, .. } = *finding;
    let amount = if affected > total / 2 { "Most" } else { "Some" };
    (amount, format!("({affected} of the latest {total} recipients)"))
}

/// Finds mail that has long been due, but has not had its turn.
fn overdue(facts: &Facts<'_>) -> Option<Problem> {
    let overdue_ms = facts.relays().filter_map(|it| Some(it.flow.as_ref()?.overdue_ms)).max()?;
    if Duration::from_millis(overdue_ms) < WINDOW {
        return None;
    }
    let since = facts.time_ago(overdue_ms);
    Some(OVERDUE.warning(format!("some has been waiting for its turn since {since}")))
}
