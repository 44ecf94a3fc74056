//! The problems that mail has met on its way through the nodes.

use std::collections::BTreeMap;

use ppsw_base::NodeId;
use ppsw_proto::control::{FailureStreak, FlowStep};

use super::facts::{Advice, Facts, Problem};

/// Failures count when they have lasted this long, so that a restart of a service raises no alarm.
const LASTING_MS: u64 = 10_000;

/// Mail that has waited this long is reported, whatever the reason.
const OLD_MS: u64 = 30 * 60_000;

const FILTER: Advice = Advice {
    next_step: "Start the filter, or correct its address in the policy.",
    runbook: "PpswFilterSkipped",
};
const RESOLVER: Advice = Advice {
    next_step: "Repair the name servers that `dns` in ppswd.toml or /etc/resolv.conf names.",
    runbook: "PpswLookupsFailing",
};
const DEFERRING: Advice = Advice {
    next_step: "Run `ppswctl log --rejected --since 10m` to see the rule. Check the service that it asks, or roll back a recent push.",
    runbook: "PpswNoMail",
};
const LOGIN: Advice = Advice {
    next_step: "Check that the server runs, and that the nodes can connect to it.",
    runbook: "PpswPasswordChecksFailing",
};
const STORE: Advice = Advice {
    next_step: "Run `ppswctl log --since 10m` to see the errors. Repair the server or its route, and then run `ppswctl queue retry --all`.",
    runbook: "PpswDeliveriesDeferred",
};
const OUTBOUND: Advice = Advice {
    next_step: "Run `ppswctl log --since 10m` to see the errors. Check the firewall, the DNS and the blocklists.",
    runbook: "PpswDeliveriesDeferred",
};
const TABLE_SOURCE: Advice = Advice {
    next_step: "Read the mail about it to the postmaster, and repair the command. The last good table stays in use.",
    runbook: "A-table-source-fails",
};
const OVERDUE: Advice = Advice {
    next_step: "Run `ppswctl queue groups --by reason` to see what fills the queue.",
    runbook: "PpswQueueStalled",
};

/// One step on all nodes.
#[derive(Default)]
struct Step<'a> {
    failing: BTreeMap<NodeId, &'a FailureStreak>,
    /// The age of the last success on any node.
    success_age_ms: Option<u64>,
}

type Steps<'a> = BTreeMap<(FlowStep, &'a str), Step<'a>>;

impl<'a> Step<'a> {
    fn first_age_ms(&self) -> u64 {
        self.failing.values().map(|it| it.first_age_ms).max().unwrap_or_default()
    }

    fn has_succeeded_within(&self, age_ms: u64) -> bool {
        self.success_age_ms.is_some_and(|success| success < age_ms)
    }

    /// Returns the nodes whose failures are proven, and the streak that began last.
    fn proven(&self) -> Option<(Vec<NodeId>, &'a FailureStreak)> {
        let mut proven = self.failing.clone();
        proven.retain(|_, it| it.is_conclusive && it.first_age_ms >= LASTING_MS);
        let latest = proven.values().copied().min_by_key(|it| it.first_age_ms)?;
        Some((proven.into_keys().collect(), latest))
    }
}

fn collect<'a>(facts: &Facts<'a>) -> Steps<'a> {
    let mut steps = Steps::new();
    for report in facts.status.nodes.iter().filter_map(|node| node.report.as_ref()) {
        let Some(flow) = &report.flow else { continue };
        for one in &flow.steps {
            let step = steps.entry((one.step(), &one.name)).or_default();
            step.success_age_ms = step.success_age_ms.into_iter().chain(one.success_age_ms).min();
            let Some(failures) = &one.failures else { continue };
            // A node that is not ready is expected to refuse mail.
            let was_ready =
                report.not_ready.is_empty() && failures.last_age_ms < flow.readiness_age_ms;
            if was_ready || one.step() != FlowStep::Accept {
                step.failing.insert(report.node, failures);
            }
        }
    }
    steps
}

pub(super) fn problems(facts: &Facts<'_>) -> Vec<Problem> {
    let steps = collect(facts);
    let mut causes = Vec::new();
    let mut effects = Vec::new();
    for (&(kind, name), step) in &steps {
        let Some((nodes, streak)) = step.proven() else {
            if kind == FlowStep::Store && step.first_age_ms() >= OLD_MS {
                let since = facts.time_ago(step.first_age_ms());
                effects
                    .push(STORE.warning(format!("some has been waiting for {name} since {since}")));
            }
            continue;
        };
        let finding = Finding { facts, steps: &steps, name, step, nodes, streak };
        match kind {
            FlowStep::RequiredFilter => causes.push(finding.required_filter()),
            FlowStep::OptionalFilter => causes.push(finding.optional_filter()),
            FlowStep::Resolver => causes.extend(finding.resolver()),
            FlowStep::Login => effects.push(finding.login()),
            FlowStep::TableSource => causes.push(finding.table_source()),
            FlowStep::Accept => effects.push(finding.deferrals()),
            FlowStep::Store => effects.push(finding.deliveries(name, STORE)),
            FlowStep::Outbound => effects.push(finding.deliveries("other domains", OUTBOUND)),
            FlowStep::Unspecified => {}
        }
    }
    let overdue_ms = facts.relays().filter_map(|it| Some(it.flow.as_ref()?.overdue_ms)).max();
    if let Some(overdue_ms) = overdue_ms.filter(|ms| *ms >= OLD_MS) {
        let since = facts.time_ago(overdue_ms);
        effects.push(OVERDUE.warning(format!("some has been waiting for its turn since {since}")));
    }
    causes.extend(effects);
    causes
}

/// A step that is proven to fail on some nodes.
struct Finding<'a> {
    facts: &'a Facts<'a>,
    steps: &'a Steps<'a>,
    name: &'a str,
    step: &'a Step<'a>,
    nodes: Vec<NodeId>,
    streak: &'a FailureStreak,
}

impl Finding<'_> {
    fn since(&self) -> String {
        self.facts.time_ago(self.streak.first_age_ms)
    }

    fn place(&self) -> String {
        if self.is_on_every_node() { "any node".to_owned() } else { self.facts.names(&self.nodes) }
    }

    fn is_on_every_node(&self) -> bool {
        let mut serving =
            self.facts.relays().filter(|it| it.not_ready.is_empty() && it.flow.is_some());
        serving.all(|report| self.step.failing.contains_key(&report.node))
    }

    fn works_elsewhere(&self) -> bool {
        self.step.has_succeeded_within(self.streak.first_age_ms)
    }

    /// Describes the clients of whom all were refused since this step began to fail.
    fn refused_mail(&self) -> Option<String> {
        let mut sources = Vec::new();
        for (&(kind, name), step) in self.steps {
            if kind == FlowStep::Accept
                && !step.failing.is_empty()
                && !step.has_succeeded_within(self.streak.first_age_ms)
            {
                sources.push(name);
            }
        }
        if sources.is_empty() {
            return None;
        }
        sources.retain(|name| !name.is_empty());
        Some(format!("No {} is accepted since {}", mail_from(&sources.join(" or ")), self.since()))
    }

    fn required_filter(&self) -> Problem {
        let name = self.name;
        let since = self.since();
        if !self.is_on_every_node() {
            let place = self.place();
            return FILTER.warning(format!("{name} has not answered on {place} since {since}"));
        }
        let effect = self.refused_mail();
        let effect = effect.unwrap_or_else(|| {
            format!("Mail that must be filtered has been delayed since {since}")
        });
        FILTER.critical(format!("{effect}: {name} does not answer on any node"))
    }

    fn optional_filter(&self) -> Problem {
        let name = self.name;
        let since = self.since();
        let place = self.place();
        FILTER.warning(format!(
            "it passes unchecked: {name} has not answered on {place} since {since}"
        ))
    }

    /// A node whose resolver fails alone uses those of its peers, and reports a fault.
    fn resolver(&self) -> Option<Problem> {
        if !self.is_on_every_node() {
            return None;
        }
        if let Some(effect) = self.refused_mail() {
            return Some(RESOLVER.critical(format!("{effect}: DNS lookups fail on every node")));
        }
        let since = self.since();
        if self.mail_still_passes() {
            return Some(
                RESOLVER
                    .warning(format!("DNS lookups have been failing on every node since {since}")),
            );
        }
        // A lookup that hangs is not yet a failure of any message.
        Some(RESOLVER.critical(format!(
            "Mail that needs the DNS has been delayed since {since}: lookups fail on every node"
        )))
    }

    /// Whether mail has been accepted since this step began to fail, and no deliveries are failing.
    fn mail_still_passes(&self) -> bool {
        let mut is_accepted = false;
        for (&(kind, _), step) in self.steps {
            match kind {
                FlowStep::Accept => {
                    is_accepted |= step.has_succeeded_within(self.streak.first_age_ms)
                }
                FlowStep::Store | FlowStep::Outbound if !step.failing.is_empty() => return false,
                _ => {}
            }
        }
        is_accepted
    }

    fn login(&self) -> Problem {
        let name = self.name;
        let since = self.since();
        let place = self.place();
        if self.works_elsewhere() {
            return LOGIN
                .warning(format!("{name} has not checked passwords for {place} since {since}"));
        }
        LOGIN.critical(format!(
            "Users have been unable to log in since {since}: {name} does not answer on {place}"
        ))
    }

    fn table_source(&self) -> Problem {
        let since = self.since();
        TABLE_SOURCE
            .warning(format!("updates of the table {} have been failing since {since}", self.name))
    }

    fn deferrals(&self) -> Problem {
        let mail = mail_from(self.name);
        let since = self.since();
        let reply = &self.streak.detail;
        if self.works_elsewhere() {
            let place = self.facts.names(&self.nodes);
            return DEFERRING.warning(format!(
                "all {mail} has been deferred on {place} since {since}, with {reply}"
            ));
        }
        DEFERRING
            .critical(format!("No {mail} is accepted since {since}: it is deferred with {reply}"))
    }

    /// Mail waits on its node, so it is affected even if the others deliver theirs.
    fn deliveries(&self, destination: &str, advice: Advice) -> Problem {
        let since = self.since();
        let why = &self.streak.detail;
        let source = match self.is_on_every_node() {
            true => String::new(),
            false => format!(" from {}", self.facts.names(&self.nodes)),
        };
        advice.critical(format!(
            "No mail has been delivered{source} to {destination} since {since}: {why}"
        ))
    }
}

fn mail_from(source: &str) -> String {
    if source.is_empty() { "mail".to_owned() } else { format!("mail from {source}") }
}
