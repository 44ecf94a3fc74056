//! The problems of the services that the nodes need in order to accept mail.
//!
//! A *step* is something that mail depends on, and there are two sorts here. Filters, the resolver
//! and table sources are *causes*: they say what is broken. Failed logins, deferrals and refusals
//! are *effects*, which clients see.
//!
//! Each step is judged by the [`StepAssessment`] method named after it. A problem is critical
//! only if it stops mail or logins on every node that has tried. Otherwise it is a warning, whose
//! text continues the sentence "Mail is flowing, but".
//!
//! A *source* of mail is the name of an `Accept` or `PassRules` step: "the Internet", "our hosts",
//! "our users", or the empty string for any other personality. `Accept` fails when a refusal blames
//! this system, and `PassRules` when it blames the client.

use ppsw_base::NodeId;
use ppsw_proto::control::FlowStep;

use super::{
    facts::{Advice, Facts, Problem},
    spread::{Failures, Kind},
    steps::{LASTING, Step, Steps},
    usual::Usual,
};

const FILTER: Advice = Advice {
    next_step: "Start the filter, or correct its address in the policy.",
    runbook: "PpswFilterSkipped",
};
const RESOLVER: Advice = Advice {
    next_step: "Repair the name servers that `dns` in ppswd.toml or /etc/resolv.conf names.",
    runbook: "PpswLookupsFailing",
};
const DEFERRING: Advice = Advice {
    next_step: "Run `ppswctl log --rejected --limit 20` to see the reason. Check the service that a rule asks, or roll back a recent push.",
    runbook: "PpswNoMail",
};
const REJECTING: Advice = Advice {
    next_step: "Run `ppswctl log --rejected --limit 20` to see the rule. If it refuses good mail, run `ppswctl soft-bounce --for 4h --reason 'mail is refused'` first, so that the senders try again.",
    runbook: "PpswNoMail",
};
const LOGIN: Advice = Advice {
    next_step: "Check that the server runs, and that the nodes can connect to it.",
    runbook: "PpswPasswordChecksFailing",
};
const TABLE_SOURCE: Advice = Advice {
    next_step: "Read the mail about it to the postmaster, and repair the command. The last good table stays in use.",
    runbook: "A-table-source-fails",
};

/// Returns the causes, followed by their effects.
pub(super) fn problems(facts: &Facts<'_>, steps: &Steps<'_>) -> Vec<Problem> {
    let mut causes = Vec::new();
    let mut effects = Vec::new();
    for (&(kind, name), step) in steps {
        let assessment =
            StepAssessment { facts, steps, kind, name, step, failures: step.failures() };
        let is_broken = !assessment.broken_nodes().is_empty();
        match kind {
            FlowStep::RequiredFilter if is_broken => causes.push(assessment.required_filter()),
            FlowStep::OptionalFilter if is_broken => causes.push(assessment.optional_filter()),
            FlowStep::Resolver if is_broken => causes.extend(assessment.resolver()),
            FlowStep::TableSource if is_broken => causes.push(assessment.table_source()),
            FlowStep::Login => effects.extend(assessment.login()),
            FlowStep::Accept => effects.extend(assessment.deferrals()),
            FlowStep::PassRules => effects.extend(assessment.refusals()),
            _ => {}
        }
    }
    causes.extend(effects);
    causes
}

/// One step, with everything that is needed to judge it.
struct StepAssessment<'a> {
    facts: &'a Facts<'a>,
    /// All steps, from which the effect of this one on mail is read.
    steps: &'a Steps<'a>,
    kind: FlowStep,
    /// The name of the service. For deferrals and refusals, it says where the mail comes from.
    name: &'a str,
    step: &'a Step,
    /// The failures since the last success on any node.
    failures: Failures,
}

impl StepAssessment<'_> {
    /// Whether failures are widely spread, have lasted for some time, and still go on.
    fn is_outage(&self, failures: &Failures) -> bool {
        // A table source may run only once a day, so its failures count however old they are.
        let is_current = self.facts.are_current(failures) || self.kind == FlowStep::TableSource;
        failures.are_outage(self.kind) && self.facts.have_lasted(failures, LASTING) && is_current
    }

    /// Returns the nodes on which the step is proven to fail, whatever it does on the others.
    fn broken_nodes(&self) -> Vec<NodeId> {
        let broken = self.step.by_node.iter().filter(|(_, failures)| self.is_outage(failures));
        broken.map(|(node, _)| *node).collect()
    }

    /// Returns when the last of the failing nodes began to fail.
    fn failing_since(&self) -> ppsw_base::UnixMs {
        self.step.by_node.values().map(|failures| failures.first).max().unwrap_or_default()
    }

    fn failing_since_text(&self) -> String {
        self.facts.time(self.failing_since().0)
    }

    /// Names the nodes on which the step fails, for a sentence with a negation.
    ///
    /// The result completes a text such as "clamd has not answered on ...", which is why all nodes
    /// together are called "any node".
    fn failing_nodes_text(&self) -> String {
        if self.fails_on_every_node() {
            return "any node".to_owned();
        }
        self.facts.names(&Vec::from_iter(self.step.by_node.keys().copied()))
    }

    /// Whether the step fails on all nodes that are ready for mail.
    fn fails_on_every_node(&self) -> bool {
        let mut serving =
            self.facts.relays().filter(|it| it.not_ready.is_empty() && it.flow.is_some());
        serving.all(|report| self.step.by_node.contains_key(&report.node))
    }

    /// Returns the sources whose mail has all been deferred or refused since this step has failed.
    ///
    /// A source counts if some node has failures for it, which shows that its clients have tried,
    /// and no node has had a success since this step began to fail. A source that has never
    /// succeeded passes that test too, because `None` is less than any time.
    fn refused_sources(&self) -> Vec<&str> {
        let mut sources = Vec::new();
        for (&(kind, name), step) in self.steps {
            if matches!(kind, FlowStep::Accept | FlowStep::PassRules)
                && !step.by_node.is_empty()
                && step.succeeded <= Some(self.failing_since())
                && !sources.contains(&name)
            {
                sources.push(name);
            }
        }
        sources
    }

    /// Returns a sentence that names the refused sources, or `None` if there are none.
    ///
    /// An example is "No mail from the Internet or our hosts is accepted since TIME".
    fn refused_mail_text(&self) -> Option<String> {
        let mut sources = self.refused_sources();
        if sources.is_empty() {
            return None;
        }
        // An unnamed source counts as refused, but adds nothing to the sentence.
        sources.retain(|name| !name.is_empty());
        Some(format!(
            "No {} is accepted since {}",
            mail_from(&sources.join(" or ")),
            self.failing_since_text()
        ))
    }

    fn required_filter(&self) -> Problem {
        let name = self.name;
        let since = self.failing_since_text();
        if !self.fails_on_every_node() {
            let node_names = self.failing_nodes_text();
            return FILTER
                .warning(format!("{name} has not answered on {node_names} since {since}"));
        }
        let effect = self.refused_mail_text();
        let effect = effect.unwrap_or_else(|| {
            format!("Mail that must be filtered has been delayed since {since}")
        });
        FILTER.critical(format!("{effect}: {name} does not answer on any node"))
    }

    fn optional_filter(&self) -> Problem {
        let name = self.name;
        let since = self.failing_since_text();
        let node_names = self.failing_nodes_text();
        FILTER.warning(format!(
            "it passes unchecked: {name} has not answered on {node_names} since {since}"
        ))
    }

    /// Judges the resolver, if it fails on every node. A node whose resolver fails alone uses those
    /// of its peers, and reports a fault instead.
    fn resolver(&self) -> Option<Problem> {
        if !self.fails_on_every_node() {
            return None;
        }
        if let Some(effect) = self.refused_mail_text() {
            return Some(RESOLVER.critical(format!("{effect}: DNS lookups fail on every node")));
        }
        let since = self.failing_since_text();
        if !self.are_deliveries_failing() && self.is_mail_still_accepted() {
            return Some(
                RESOLVER
                    .warning(format!("DNS lookups have been failing on every node since {since}")),
            );
        }
        // Either deliveries fail, or nothing has been accepted since the resolver broke. The latter
        // is critical even without a recorded failure, because a message whose lookup still hangs
        // has not failed yet.
        Some(RESOLVER.critical(format!(
            "Mail that needs the DNS has been delayed since {since}: lookups fail on every node"
        )))
    }

    /// Whether mail has been accepted since this step began to fail.
    fn is_mail_still_accepted(&self) -> bool {
        self.steps.iter().any(|(&(kind, _), step)| {
            kind == FlowStep::Accept && step.succeeded > Some(self.failing_since())
        })
    }

    /// Whether waiting mail has failed at a delivery step since that step last succeeded.
    fn are_deliveries_failing(&self) -> bool {
        self.steps.iter().any(|(&(kind, _), step)| {
            let is_delivery =
                matches!(kind, FlowStep::Store | FlowStep::Outbound | FlowStep::OwnDomain);
            is_delivery && !step.waiting.after(step.succeeded).is_empty()
        })
    }

    fn table_source(&self) -> Problem {
        let since = self.failing_since_text();
        TABLE_SOURCE
            .warning(format!("updates of the table {} have been failing since {since}", self.name))
    }

    /// Judges a server that checks passwords. An outage without recent logins is only a warning.
    fn login(&self) -> Option<Problem> {
        let name = self.name;
        let since = self.failing_since_text();
        let node_names = self.failing_nodes_text();
        if self.is_outage(&self.failures) {
            return Some(LOGIN.critical(format!(
                "Users have been unable to log in since {since}: {name} does not answer on {node_names}"
            )));
        }

        // Two cases remain that deserve a warning. Logins may have failed everywhere, but nobody
        // has tried lately, so we cannot tell whether the server is back. Or they fail on some
        // nodes while they succeed on others.
        let was_outage =
            self.failures.are_outage(self.kind) && !self.facts.are_current(&self.failures);
        if !was_outage && self.broken_nodes().is_empty() {
            return None;
        }
        Some(
            LOGIN.warning(format!(
                "{name} has not checked passwords for {node_names} since {since}"
            )),
        )
    }

    /// Judges the temporary refusals that are due to this system.
    fn deferrals(&self) -> Option<Problem> {
        let mail = mail_from(self.name);
        let since = self.facts.time(self.failures.first.0);
        let reply = &self.failures.detail;
        if self.is_outage(&self.failures) {
            let text = format!("No {mail} is accepted since {since}: it is deferred with {reply}");
            return Some(DEFERRING.critical(text));
        }

        // No node accepts the mail, but the evidence is too weak or too old for an outage.
        let is_spread =
            self.failures.has_several(Kind::Sender) || self.failures.are_outage(self.kind);
        if is_spread && self.facts.have_lasted(&self.failures, LASTING) {
            let text =
                format!("no {mail} has been accepted since {since}: it was deferred with {reply}");
            return Some(DEFERRING.warning(text));
        }

        self.deferrals_on_single_nodes(&mail)
    }

    /// Warns about the nodes that defer all of this `mail`, if there are any.
    fn deferrals_on_single_nodes(&self, mail: &str) -> Option<Problem> {
        let nodes = self.broken_nodes();
        let first_node = nodes.first()?;
        let reply = &self.step.by_node.get(first_node)?.detail;
        let node_names = self.facts.names(&nodes);
        // A recent deferral on a node that is not named must not shorten the time.
        let beginnings = nodes.iter().map(|node| self.step.by_node[node].first);
        let since = self.facts.time(beginnings.max()?.0);
        Some(DEFERRING.warning(format!(
            "all {mail} has been deferred on {node_names} since {since}, with {reply}"
        )))
    }

    /// Judges refusals by the policy's rules. They are never critical, because strangers can cause
    /// any number of them by sending junk.
    fn refusals(&self) -> Option<Problem> {
        let failures = &self.failures;
        // Some mail is always refused, so a series of refusals without a success needs more to be
        // suspicious. Either it has hit several senders, and is too long to be chance, given the
        // share of mail that was refused before it began. Or it has hit several of our own users or
        // hosts. In both cases, it must also have lasted for some time.
        let usual = Usual::before(failures.first, self.facts.hours);
        let is_unusual =
            failures.has_several(Kind::Sender) && failures.count >= usual.refusals_in_a_row_max();
        if !(is_unusual || failures.has_several(Kind::OwnSender))
            || !self.facts.have_lasted(failures, LASTING)
        {
            return None;
        }

        let mail = mail_from(self.name);
        let since = self.facts.time(failures.first.0);
        let reply = &failures.detail;
        Some(REJECTING.warning(format!(
            "all {mail} has been refused since {since}, most recently with {reply}"
        )))
    }
}

fn mail_from(source: &str) -> String {
    if source.is_empty() { "mail".to_owned() } else { format!("mail from {source}") }
}
