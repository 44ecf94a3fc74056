//! The problems that keep clients from reaching nodes which are otherwise ready.
//!
//! Anybody who can reach a listener can send it a PROXY header. So a refused header makes the verdict
//! red only if its sender is known to be a balancer, and no trusted balancer uses the node.

use ppsw_proto::control::{self as pb, refused_proxy::Refusal};

use super::facts::{Advice, Facts, Problem};

/// A node gets this long to acquire its service address after it has become ready.
const OBSTACLE_DELAY_MS: u64 = 10_000;

const NOT_IN_SETTINGS: Advice = Advice {
    next_step: "If that is your balancer, add its address to `proxy_from` in the node's ppswd.toml, and restart the node.",
    runbook: "PpswBalancerRefused",
};
const NOT_IN_CLUSTER: Advice = Advice {
    next_step: "If that is your balancer, repeat `ppswctl balancer set` with its address in --proxy-from.",
    runbook: "PpswBalancerRefused",
};
const NO_HEADER_EXPECTED: Advice = Advice {
    next_step: "Let the balancer use the ports for PROXY headers, which `ppswctl balancer show` lists.",
    runbook: "PpswBalancerRefused",
};
const NO_LISTENER: Advice = Advice {
    next_step: "Add a `[[listener]]` to the node's ppswd.toml, or set PPSW_PROXY_FROM for its container, and restart it.",
    runbook: "PpswBalancerRefused",
};
const OBSTACLE: Advice = Advice {
    next_step: "Repair that, and run `ppswctl balancer test` on another machine.",
    runbook: "PpswBalancerRefused",
};

/// One problem of one node.
struct Trouble {
    /// This continues a sentence that begins with the node's name.
    text: String,
    advice: Advice,
    effect: Effect,
}

/// The clients that a problem keeps away from a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Some,
    /// All of them, unless the refused headers have come from a stranger.
    PerhapsAll,
    All,
}

impl Effect {
    const fn of(stops_mail: bool) -> Self {
        if stops_mail { Self::All } else { Self::Some }
    }
}

/// Finds the problems of the ready nodes. They are critical if clients reach none of these.
pub(super) fn problems(facts: &Facts<'_>) -> Vec<Problem> {
    let ready = facts.relays().filter(|report| report.not_ready.is_empty());
    let mut ready = Vec::from_iter(ready);
    // Without a service address, a node that has no listener may be meant only to deliver.
    if facts.status.balancer.is_none() && facts.relays().any(has_listener) {
        ready.retain(|report| has_listener(report));
    }
    let by_node = Vec::from_iter(ready.into_iter().map(|report| (report.node, troubles(report))));
    // The node with the least trouble decides how bad it is for the cluster.
    let worst_effects = by_node.iter().map(|(_, all)| all.iter().map(|it| it.effect).max());
    let overall = worst_effects.min().flatten().unwrap_or(Effect::Some);

    let mut problems = Vec::new();
    for (node, all) in by_node {
        for Trouble { text, advice, effect } in all {
            let text = format!("{} {text}", facts.name(node));
            problems.push(match effect.min(overall) {
                Effect::All => advice.critical(format!("Clients cannot reach any node: {text}")),
                Effect::PerhapsAll => advice.doubt(format!("Mail may not be arriving: {text}")),
                Effect::Some => advice.warning(text),
            });
        }
    }
    problems
}

fn has_listener(report: &pb::NodeReport) -> bool {
    report.entrance.as_ref().is_none_or(|entrance| !entrance.has_no_listener)
}

fn troubles(report: &pb::NodeReport) -> Vec<Trouble> {
    let Some(entrance) = &report.entrance else { return Vec::new() };
    if entrance.has_no_listener {
        let text = "has no SMTP listener".to_owned();
        return vec![Trouble { text, advice: NO_LISTENER, effect: Effect::All }];
    }

    let mut troubles = Vec::from_iter(refused_balancers(entrance).map(refusal_trouble));
    if report.flow.as_ref().is_some_and(|flow| flow.readiness_age_ms >= OBSTACLE_DELAY_MS) {
        for pb::EntranceObstacle { text, stops_mail } in &entrance.obstacles {
            troubles.push(Trouble {
                text: text.clone(),
                advice: OBSTACLE,
                effect: Effect::of(*stops_mail),
            });
        }
    }
    troubles
}

fn refusal_trouble(refused: &pb::RefusedProxy) -> Trouble {
    let advice = match refused.refusal() {
        Refusal::NotInSettings => NOT_IN_SETTINGS,
        Refusal::NotInCluster => NOT_IN_CLUSTER,
        Refusal::NoHeaderExpected => NO_HEADER_EXPECTED,
    };
    let effect = if refused.is_beside_trusted {
        Effect::Some
    } else if refused.is_balancer && refused.refusal() != Refusal::NoHeaderExpected {
        Effect::All
    } else {
        Effect::PerhapsAll
    };
    Trouble { text: describe_refusal(refused), advice, effect }
}

/// Returns the refused senders of PROXY headers that deserve an operator's attention: those that are
/// known to be balancers, and any on a listener that waits for a balancer in vain.
pub(crate) fn refused_balancers(
    entrance: &pb::EntranceReport,
) -> impl Iterator<Item = &pb::RefusedProxy> {
    entrance.refused.iter().filter(|refused| {
        refused.is_balancer
            || refused.refusal() != Refusal::NoHeaderExpected && !refused.is_beside_trusted
    })
}

fn describe_refusal(refused: &pb::RefusedProxy) -> String {
    let pb::RefusedProxy { address, listener, .. } = refused;
    let why = match refused.refusal() {
        Refusal::NotInSettings => "its `proxy_from` lacks that address",
        Refusal::NotInCluster => "the cluster's --proxy-from lacks that address",
        Refusal::NoHeaderExpected => "that listener expects none",
    };
    format!("refuses the PROXY headers that {address} sends to {listener}, because {why}")
}

/// Describes everything that a node reports about its entrance, even if a stranger may have caused
/// it. Each text continues a sentence that begins with the node's name.
#[must_use]
pub fn entrance_notes(entrance: &pb::EntranceReport) -> Vec<String> {
    let mut notes = Vec::new();
    for refused in &entrance.refused {
        let is_stranger = !refused.is_balancer && refused.refusal() == Refusal::NoHeaderExpected;
        let doubt = if is_stranger { " (which matters only if that is your balancer)" } else { "" };
        notes.push(describe_refusal(refused) + doubt);
    }
    notes.extend(entrance.obstacles.iter().map(|obstacle| obstacle.text.clone()));
    if entrance.has_no_listener {
        notes.push("has no SMTP listener".to_owned());
    }
    notes
}
