//! The problems of the services that the nodes test by themselves: filters, the resolver and table
//! sources. Each is reported for as long as it fails its test, whether mail needs it or not.

use ppsw_base::{NodeId, UnixMs};
use ppsw_interface::flow::{
    counts::{Fate, Weight},
    measure::LASTING,
};
use ppsw_proto::control::FlowStep;

use super::{
    facts::{Advice, Facts, Problem},
    steps::{Step, Steps},
};

const FILTER: Advice = Advice {
    next_step: "Start the filter, or correct its address in the policy.",
    runbook: "PpswFilterSkipped",
};
const MISTAKEN: Advice = Advice {
    next_step: "First run `ppswctl soft-bounce --for 4h --reason 'false viruses'`, so that the senders try again. Repair the filter's signatures, or take it out of the policy.",
    runbook: "PpswFilterSkipped",
};
const RESOLVER: Advice = Advice {
    next_step: "Repair the name servers that `dns` in ppswd.toml or /etc/resolv.conf names.",
    runbook: "PpswLookupsFailing",
};
const TABLE_SOURCE: Advice = Advice {
    next_step: "Read the mail about it to the postmaster, and repair the command. The last good table stays in use. If there is none yet, mail that needs it waits.",
    runbook: "A-table-source-fails",
};

pub(super) fn problems(facts: &Facts<'_>, steps: &Steps<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (&(kind, name), step) in steps {
        let Some(service) = Broken::find(facts, steps, name, step) else { continue };
        let has_lasted = facts.now.since(service.first) >= LASTING;
        problems.extend(match kind {
            FlowStep::MistakenFilter => Some(service.mistaken_filter()),
            FlowStep::RequiredFilter if has_lasted => Some(service.required_filter()),
            FlowStep::OptionalFilter if has_lasted => Some(service.optional_filter()),
            FlowStep::Resolver if has_lasted => service.resolver(),
            FlowStep::TableSource if has_lasted => Some(service.table_source()),
            _ => None,
        });
    }
    problems
}

/// A service that fails its test on some nodes.
struct Broken<'a> {
    facts: &'a Facts<'a>,
    /// All steps, from which the effect of this one on mail is read.
    steps: &'a Steps<'a>,
    name: &'a str,
    nodes: Vec<NodeId>,
    /// When the first and the last of these nodes began to fail.
    first: UnixMs,
    since: UnixMs,
}

impl<'a> Broken<'a> {
    fn find(
        facts: &'a Facts<'a>,
        steps: &'a Steps<'a>,
        name: &'a str,
        step: &Step,
    ) -> Option<Self> {
        let failing = step.by_node.iter();
        let failing = failing.filter_map(|(node, it)| Some((*node, it.troubles.first()?.first)));
        let (nodes, times): (Vec<NodeId>, Vec<UnixMs>) = failing.unzip();
        let first = *times.iter().min()?;
        let since = *times.iter().max()?;
        Some(Self { facts, steps, name, nodes, first, since })
    }

    fn since_text(&self) -> String {
        self.facts.time(self.since.0)
    }

    /// Names the nodes for a sentence with a negation, such as "clamd has not answered on any node".
    fn nodes_text(&self) -> String {
        if self.is_on_every_node() { "any node".to_owned() } else { self.facts.names(&self.nodes) }
    }

    /// Whether it fails on all nodes that are ready for mail.
    fn is_on_every_node(&self) -> bool {
        let mut serving =
            self.facts.relays().filter(|it| it.not_ready.is_empty() && it.flow.is_some());
        serving.all(|report| self.nodes.contains(&report.node))
    }

    fn entrances(&self) -> impl Iterator<Item = (&'a str, &'a Step)> {
        let entrances = self.steps.iter().filter(|((kind, _), _)| *kind == FlowStep::Accept);
        entrances.map(|((_, name), step)| (*name, step))
    }

    /// Names the entrances whose clients have tried in vain since the service has failed, as in "No
    /// mail from the Internet or our hosts is accepted since TIME".
    fn refused_mail_text(&self) -> Option<String> {
        let refusing = self.entrances().filter(|(_, step)| {
            step.sum.troubles.iter().any(|it| it.count > 0)
                && step.sum.succeeded <= Some(self.since)
        });
        let mut sources = Vec::from_iter(refusing.map(|(name, _)| name));
        if sources.is_empty() {
            return None;
        }
        sources.retain(|name| !name.is_empty());
        let mail = mail_from(&sources.join(" or "));
        Some(format!("No {mail} is accepted since {}", self.since_text()))
    }

    fn mistaken_filter(&self) -> Problem {
        let text = format!(
            "Good mail has been taken for viruses since {}: {} finds one in a harmless test message from {}",
            self.since_text(),
            self.name,
            self.facts.names(&self.nodes)
        );
        Problem { loses_mail: true, ..MISTAKEN.critical(text) }
    }

    fn required_filter(&self) -> Problem {
        let name = self.name;
        let since = self.since_text();
        if !self.is_on_every_node() {
            let nodes = self.nodes_text();
            return FILTER.warning(format!("{name} has not answered on {nodes} since {since}"));
        }
        let effect = self.refused_mail_text().unwrap_or_else(|| {
            format!("Mail that must be filtered has been delayed since {since}")
        });
        FILTER.critical(format!("{effect}: {name} does not answer on any node"))
    }

    fn optional_filter(&self) -> Problem {
        let name = self.name;
        let nodes = self.nodes_text();
        let since = self.since_text();
        FILTER.warning(format!(
            "it passes unchecked: {name} has not answered on {nodes} since {since}"
        ))
    }

    /// Judges the resolver, if it fails on every node. A node whose resolver fails alone uses those
    /// of its peers, and reports a fault instead.
    fn resolver(&self) -> Option<Problem> {
        if !self.is_on_every_node() {
            return None;
        }
        if let Some(effect) = self.refused_mail_text() {
            return Some(RESOLVER.critical(format!("{effect}: DNS lookups fail on every node")));
        }
        let since = self.since_text();
        let is_mail_accepted = self.entrances().any(|(_, it)| it.sum.succeeded > Some(self.since));
        if is_mail_accepted && !self.are_deliveries_failing() {
            let text = format!("DNS lookups have been failing on every node since {since}");
            return Some(RESOLVER.warning(text));
        }
        // This is critical even without a recorded failure, because a message whose lookup still
        // hangs has not failed yet.
        Some(RESOLVER.critical(format!(
            "Mail that needs the DNS has been delayed since {since}: lookups fail on every node"
        )))
    }

    /// Whether mail waits for a next hop that has taken nothing after it.
    fn are_deliveries_failing(&self) -> bool {
        let is_delivery =
            |kind| matches!(kind, FlowStep::Store | FlowStep::Outbound | FlowStep::OwnDomain);
        self.steps.iter().filter(|((kind, _), _)| is_delivery(*kind)).any(|(_, step)| {
            let queued = step.sum.troubles.iter().filter(|it| it.fate == Fate::Queued);
            queued.filter(|it| it.weight >= Weight::NewDomain).map(|it| it.last).max()
                > step.sum.succeeded
        })
    }

    fn table_source(&self) -> Problem {
        let name = self.name;
        let since = self.since_text();
        TABLE_SOURCE.warning(format!("updates of the table {name} have been failing since {since}"))
    }
}

/// `source` is the name of an entrance, such as "the Internet". It is empty for other personalities.
pub(super) fn mail_from(source: &str) -> String {
    if source.is_empty() { "mail".to_owned() } else { format!("mail from {source}") }
}
