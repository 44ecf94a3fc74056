//! The problems that come from operators' rules, from the policy, and from certificates.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::{NodeId, UnixMs};
use ppsw_proto::control as pb;

use super::facts::{Advice, Facts, Problem};
use crate::{expiry, state::node_names};

const SHED: Advice = Advice {
    next_step: "When the load has passed, run `ppswctl shed clear`.",
    runbook: "PpswConnectionsRefused",
};
const STANDING: Advice = Advice {
    next_step: "Run `ppswctl queue rules` to see who made the rule and why, and `ppswctl queue cancel` with its number to end it.",
    runbook: "A-rule-stops-mail",
};
const SOFT_BOUNCE: Advice = Advice {
    next_step: "Check the deferrals with `ppswctl log --rejected` and `ppswctl queue groups --by reason` before they become permanent. `ppswctl soft-bounce --end` ends it.",
    runbook: "A-rule-stops-mail",
};
const PUSH: Advice = Advice {
    next_step: "If the push was a mistake, undo it with `ppswctl tables rollback`. Otherwise, run `ppswctl policy confirm`.",
    runbook: "PpswPushRefusesMail",
};
const TABLE: Advice = Advice {
    next_step: "If the change was a mistake, correct the source of the table, or undo it with `ppswctl tables set` or `ppswctl tables reset`. Otherwise, run `ppswctl policy confirm`.",
    runbook: "PpswPushRefusesMail",
};
const NO_USERS: Advice = Advice {
    next_step: "Add your users and aliases to the policy, and run `ppswctl policy push`. The senders try again for a few days.",
    runbook: "The-policy-has-no-users",
};
const CERTIFICATE: Advice =
    Advice { next_step: "Renew or replace it.", runbook: "PpswCertificateExpires" };

pub(super) fn problems(facts: &Facts<'_>) -> Vec<Problem> {
    // The grace rule of a push is taken from the status, so skip it among the standing rules.
    let rules = facts.standing.iter().filter(|rule| rule.grace.is_none());
    let rules = facts.status.push_grace.iter().chain(rules);
    let mut problems: Vec<Problem> = rules.filter_map(|rule| rule_problem(facts, rule)).collect();
    for text in certificate_warnings(facts.status, facts.now) {
        problems.push(CERTIFICATE.warning(text));
    }
    problems
}

/// Reports a new site whose users have not been entered yet.
pub(super) fn missing_users(facts: &Facts<'_>) -> Option<Problem> {
    if !facts.awaits_users {
        return None;
    }
    let text = "Mail for your own domains is deferred, because the policy has no users yet";
    Some(NO_USERS.doubt(text.to_owned()))
}

/// Describes how a standing rule affects mail, if it does.
fn rule_problem(facts: &Facts<'_>, rule: &pb::StandingRule) -> Option<Problem> {
    let since = facts.time(rule.since_ms);
    let until = facts.time(rule.until_ms);
    if let Some(pb::Shed { personality, percent }) = &rule.shed {
        let text = format!("an operator rule sheds {percent} % of the sessions of {personality}");
        return Some(match percent {
            100 => SHED.critical(format!("Mail has been turned away since {since}: {text}")),
            _ => SHED.warning(text),
        });
    }
    if rule.soft_bounce {
        let text = format!("soft bounce defers all rejections and bounces until {until}");
        return Some(SOFT_BOUNCE.warning(text));
    }
    if let Some(grace) = &rule.grace {
        if !grace.refuses {
            return None;
        }
        let (advice, change) = match grace.table.as_str() {
            "" => (PUSH, "a push".to_owned()),
            table => (TABLE, format!("a change of the table {table}")),
        };
        return Some(advice.critical(format!(
            "Mail of several people has been deferred since {since}: {change} refuses it, and it will bounce at {until}"
        )));
    }

    // Any other rule is a queue operation (`order`), or else it suspends a destination.
    let stops_all = match &rule.order {
        Some(order) => order.filter.as_ref().is_none_or(|it| *it == pb::QueueFilter::default()),
        None => rule.destination == "*",
    };
    if stops_all {
        let text = format!(
            "No mail has been delivered since {since}: operator rule {} stops all of it",
            rule.id
        );
        return Some(STANDING.critical(text));
    }

    let Some(order) = &rule.order else {
        let text = format!("Deliveries to {} are suspended until {until}", rule.destination);
        // This may be the only way out.
        return Some(STANDING.doubt(text));
    };
    let verb = match order.verb() {
        pb::QueueVerb::Hold => "holds",
        pb::QueueVerb::Bounce => "bounces",
        pb::QueueVerb::Drop => "drops",
        _ => "redirects",
    };
    // The rule's filter is left out of the text, because it may contain mail addresses.
    Some(STANDING.warning(format!("operator rule {} {verb} some of it until {until}", rule.id)))
}

/// Returns the present and coming problems of certificates, the most urgent first. The texts do not
/// contain the names of operators.
#[must_use]
pub fn certificate_warnings(status: &pb::StatusReply, now: UnixMs) -> Vec<String> {
    // Nodes with the same warning share an entry. The entries are sorted by the time of expiry,
    // for which a problem that exists already has 0.
    let mut nodes_by_warning = BTreeMap::<(u64, String), BTreeSet<NodeId>>::new();
    for (node, info) in expiry::public_certificates(status) {
        let Some(text) = expiry::warning(&info, now) else { continue };
        let urgency = if info.problem.is_empty() { info.expires_ms } else { 0 };
        nodes_by_warning.entry((urgency, text)).or_default().extend(node);
    }

    let mut warnings = Vec::new();
    for ((_, text), nodes) in nodes_by_warning {
        let nodes = Vec::from_iter(nodes);
        warnings.push(if nodes.is_empty() {
            text
        } else {
            format!("{text} ({})", node_names(&nodes))
        });
    }
    warnings
}
