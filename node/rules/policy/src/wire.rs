//! Converts explanations to the messages that `ppswctl` gets.

use ppsw_base::units::millis;
use ppsw_proto::control::{self as pb, route_target};

use crate::{
    AskedCondition, Decision, Explanation, TriedRule,
    route::{Changes, Destination, RouteResult, Target, TraceStep, TriedRouter},
};

/// Converts the result of [`crate::route::explain`].
#[must_use]
pub fn route(targets: Vec<Target>, steps: Vec<TraceStep>) -> pb::RouteReply {
    pb::RouteReply {
        stops: steps.into_iter().map(trace_step).collect(),
        targets: targets.into_iter().map(target).collect(),
    }
}

fn trace_step(step: TraceStep) -> pb::RouteStop {
    // The message counts steps from 1, so that 0 can mean that there is no parent.
    let parent = step.parent.and_then(|index| u32::try_from(index + 1).ok());
    pb::RouteStop {
        address: step.address,
        parent: parent.unwrap_or_default(),
        routers: step.routers.into_iter().map(router).collect(),
    }
}

fn router(tried: TriedRouter) -> pb::TriedRouter {
    pb::TriedRouter {
        name: tried.name,
        line: tried.place.line,
        outcome: tried.outcome,
        lookups: tried.lookups,
        decides: tried.decides,
    }
}

fn target(target: Target) -> pb::RouteTarget {
    let fate = match target.result {
        RouteResult::Deliver(to) => route_target::Fate::Deliver(destination(*to)),
        RouteResult::Fail(why) => route_target::Fate::Fail(why),
        RouteResult::Defer(why) => route_target::Fate::Defer(why),
        // This does not occur, because `explain` follows addresses to their end.
        RouteResult::Expand(into) => route_target::Fate::Defer(into.join(", ")),
    };
    pb::RouteTarget {
        address: target.address,
        copy: target.copy.unwrap_or_default(),
        parents: target.parents,
        errors_to: target.errors_to,
        fate: Some(fate),
    }
}

fn destination(to: Destination) -> pb::RouteDestination {
    let hosts = to.hosts.into_iter().map(|host| pb::RouteHost {
        name: host.name,
        addresses: host.addresses.iter().map(ToString::to_string).collect(),
        port: host.port.into(),
        preference: host.preference.into(),
        tls: None,
    });
    let command = to.program.map_or_else(Vec::new, |program| program.words);
    pb::RouteDestination {
        router: to.router,
        transport: to.transport,
        hosts: hosts.collect(),
        command,
        changes: to.client.changes.as_deref().map_or_else(Vec::new, changes),
    }
}

fn changes(changes: &Changes) -> Vec<pb::RouteChange> {
    let options = [
        ("external-tag", changes.external_tag.clone()),
        ("external-banner", changes.external_banner.clone()),
        ("disclaimer", changes.disclaimers.as_ref().map(|search| search.tables.join(" "))),
        ("forward-from", changes.forward_from.clone()),
        ("original-recipient", changes.original_recipient.clone()),
    ];
    let set = options.into_iter().filter_map(|(option, value)| Some((option.to_owned(), value?)));
    set.map(|(option, value)| pb::RouteChange { option, value }).collect()
}

/// Converts the result of [`crate::Configuration::explain`].
#[must_use]
pub fn stage(explanation: Explanation, decision: &Decision) -> pb::ExplainedStage {
    pb::ExplainedStage {
        stage: explanation.stage.name().to_owned(),
        acl: explanation.acl,
        rules: explanation.rules.into_iter().map(rule).collect(),
        delay_ms: millis(decision.delay),
    }
}

fn rule(tried: TriedRule) -> pb::TriedRule {
    pb::TriedRule {
        line: tried.place.line,
        text: tried.place.text.into(),
        conditions: tried.conditions.into_iter().map(condition).collect(),
        effects: tried.effects,
        verdict: tried.verdict.unwrap_or_default().to_owned(),
    }
}

fn condition(asked: AskedCondition) -> pb::AskedCondition {
    pb::AskedCondition {
        text: asked.text.into(),
        answer: asked.answer.to_owned(),
        why: asked.why,
        conditions: asked.conditions.into_iter().map(condition).collect(),
        rules: asked.rules.into_iter().map(rule).collect(),
    }
}
