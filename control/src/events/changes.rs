//! Events that follow from two states of the control group. Every node finds the same ones.
//!
//! A standing rule applies to mail until it expires. It may shed some sessions, apply an order such
//! as hold or bounce, make failures temporary (soft bounce, or the grace period after a push), or
//! suspend deliveries.

use ppsw_proto::control::{self as pb, activation::Kind as ActivationKind};

use super::EventKind;
use crate::state::State;

/// Returns the events between two states. Their times are needed because rules can expire.
pub(super) fn between(
    before: &State,
    after: &State,
    before_ms: u64,
    now_ms: u64,
) -> Vec<pb::Event> {
    let mut events = member_events(before, after);
    events.extend(away_events(before, after));
    events.extend(drain_events(before, after));
    events.extend(rule_events(before, after, before_ms, now_ms));
    events.extend(version_events(before, after));
    // This marks the events as seen by all nodes, so that a watcher gets each of them only once.
    for event in &mut events {
        event.everywhere = true;
    }
    events
}

fn member_events(before: &State, after: &State) -> Vec<pb::Event> {
    let mut events = Vec::new();
    for member in after.members.values().filter(|m| !before.members.contains_key(&m.id)) {
        let name = member.name.clone();
        events.push(pb::Event { name, ..EventKind::NodeJoined.of(member.id) });
    }

    // `removals` holds the removals in progress, and `removed` holds the finished ones.
    for removal in after.removals.values() {
        if !before.removals.contains_key(&removal.node) {
            events.push(removal_event(EventKind::NodeLeaving, removal));
        }
    }
    for removal in after.removed.values() {
        if before.members.contains_key(&removal.node) && !after.members.contains_key(&removal.node)
        {
            events.push(removal_event(EventKind::NodeLeft, removal));
        }
    }
    events
}

fn away_events(before: &State, after: &State) -> Vec<pb::Event> {
    let mut events = Vec::new();
    for node in after.away.keys() {
        if !before.away.contains_key(node) {
            events.push(EventKind::NodeAway.of(*node));
        }
    }
    for node in before.away.keys() {
        if !after.away.contains_key(node) && after.members.contains_key(node) {
            events.push(EventKind::NodeReturned.of(*node));
        }
    }
    events
}

fn removal_event(kind: EventKind, removal: &pb::Removal) -> pb::Event {
    pb::Event { by: removal.by.clone(), reason: removal.reason.clone(), ..kind.of(removal.node) }
}

fn drain_events(before: &State, after: &State) -> Vec<pb::Event> {
    let mut events = Vec::new();
    for drain in after.drains.values() {
        if !before.drains.contains_key(&drain.node) {
            events.push(pb::Event { by: drain.by.clone(), ..EventKind::DrainBegun.of(drain.node) });
        }
    }
    for node in before.drains.keys() {
        if !after.drains.contains_key(node) && after.members.contains_key(node) {
            events.push(EventKind::DrainEnded.of(*node));
        }
    }
    events
}

fn rule_events(before: &State, after: &State, before_ms: u64, now_ms: u64) -> Vec<pb::Event> {
    let mut events = Vec::new();
    for rule in after.standing.values().filter(|rule| now_ms < rule.until_ms) {
        let was_in_force =
            before.standing.get(&rule.id).is_some_and(|old| before_ms < old.until_ms);
        if !was_in_force {
            events.push(rule_set_event(rule));
        }
    }

    for rule in before.standing.values().filter(|rule| before_ms < rule.until_ms) {
        if rule.until_ms <= now_ms {
            events.push(rule_cleared_event(rule, "its time is over"));
        } else if !after.standing.contains_key(&rule.id) {
            events.push(rule_cleared_event(rule, "by an operator"));
        }
    }
    events
}

fn rule_set_event(rule: &pb::StandingRule) -> pb::Event {
    pb::Event {
        event: event_kinds(rule).set.name().to_owned(),
        by: rule.by.clone(),
        reason: rule.reason.clone(),
        until_ms: Some(rule.until_ms),
        ..describe_rule(rule)
    }
}

fn rule_cleared_event(rule: &pb::StandingRule, why: &str) -> pb::Event {
    let event = event_kinds(rule).cleared.name().to_owned();
    pb::Event { event, text: why.to_owned(), ..describe_rule(rule) }
}

/// The events that announce the beginning and the end of a rule.
struct RuleEventKinds {
    set: EventKind,
    cleared: EventKind,
}

fn event_kinds(rule: &pb::StandingRule) -> RuleEventKinds {
    if rule.shed.is_some() {
        RuleEventKinds { set: EventKind::ShedSet, cleared: EventKind::ShedCleared }
    } else if rule.order.is_some() || rule.soft_bounce || rule.grace.is_some() {
        RuleEventKinds { set: EventKind::RuleSet, cleared: EventKind::RuleCleared }
    } else {
        RuleEventKinds { set: EventKind::Suspended, cleared: EventKind::Resumed }
    }
}

/// Describes a rule without its addresses, which only `ppswctl queue rules` shows.
fn describe_rule(rule: &pb::StandingRule) -> pb::Event {
    let verb = match rule.order.as_ref().map(pb::OperateRequest::verb) {
        Some(pb::QueueVerb::Hold) => "hold",
        Some(pb::QueueVerb::Bounce) => "bounce",
        Some(pb::QueueVerb::Drop) => "drop",
        Some(pb::QueueVerb::Redirect) => "redirect",
        Some(_) => "other",
        None if rule.soft_bounce => "soft-bounce",
        None if rule.grace.is_some() => "push-grace",
        None => "",
    };
    pb::Event {
        rule: Some(rule.id),
        verb: verb.to_owned(),
        destination: rule.destination.clone(),
        personality: rule.shed.as_ref().map(|s| s.personality.clone()).unwrap_or_default(),
        percent: rule.shed.as_ref().map(|shed| shed.percent),
        ..pb::Event::default()
    }
}

fn version_events(before: &State, after: &State) -> Vec<pb::Event> {
    let generation = before.versions.generation;
    let new_activations =
        after.versions.history.iter().filter(|activation| activation.generation > generation);
    new_activations.map(activation_event).collect()
}

fn activation_event(activation: &pb::Activation) -> pb::Event {
    let credit = activation.credit.clone().unwrap_or_default();
    let verb = match activation.kind() {
        ActivationKind::Push => "push",
        ActivationKind::Rollback => "rollback",
        _ => "change",
    };
    pb::Event {
        verb: verb.to_owned(),
        by: credit.by,
        reason: credit.reason,
        version: Some(activation.version),
        generation: Some(activation.generation),
        // The node is 0, because the event concerns the whole cluster.
        ..EventKind::VersionActivated.of(0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::{Versions, tests::cluster};

    fn names(before: &State, after: &State, now_ms: u64) -> Vec<(String, u64)> {
        let events = between(before, after, 0, now_ms);
        assert!(events.iter().all(|event| event.everywhere));
        events.into_iter().map(|event| (event.event, event.node)).collect()
    }

    fn named(expected: &[(&str, u64)]) -> Vec<(String, u64)> {
        expected.iter().map(|(name, node)| ((*name).to_owned(), *node)).collect()
    }

    #[test]
    fn events_for_members() {
        let (two, mut three) = (cluster(2), cluster(3));
        assert_eq!(names(&three, &three, 0), []);
        assert_eq!(names(&two, &three, 0), named(&[("node_joined", 3)]));
        let before = three.clone();
        three.drains.insert(2, pb::Drain { node: 2, since_ms: 1, by: "anna".into() });
        three.away.insert(1, pb::Away { node: 1, since_ms: 1 });
        three.removals.insert(3, pb::Removal { node: 3, ..pb::Removal::default() });
        assert_eq!(
            names(&before, &three, 0),
            named(&[("node_leaving", 3), ("node_away", 1), ("drain_begun", 2)])
        );
        assert_eq!(between(&before, &three, 0, 0)[2].by, "anna");
        let mut gone = before;
        gone.members.remove(&3);
        gone.removed.insert(3, pb::Removal { node: 3, ..pb::Removal::default() });
        assert_eq!(
            names(&three, &gone, 0),
            named(&[("node_left", 3), ("node_returned", 1), ("drain_ended", 2)])
        );
    }

    #[test]
    fn events_for_rules_have_no_addresses() {
        let none = cluster(1);
        let shed = pb::Shed { personality: "mx".into(), percent: 50 };
        let order = pb::OperateRequest {
            verb: pb::QueueVerb::Drop.into(),
            filter: Some(pb::QueueFilter {
                sender: Some("spy@x.example".into()),
                ..Default::default()
            }),
            ..pb::OperateRequest::default()
        };
        let rule = |id, until_ms| pb::StandingRule { id, until_ms, ..Default::default() };
        let rules = [
            pb::StandingRule { shed: Some(shed), ..rule(1, 100) },
            pb::StandingRule { order: Some(order), ..rule(2, 100) },
            pb::StandingRule { destination: "a.example".into(), ..rule(3, 20) },
        ];
        let mut some = none.clone();
        some.standing = Arc::new(rules.into_iter().map(|rule| (rule.id, rule)).collect());
        let set = named(&[("shed_set", 0), ("rule_set", 0), ("suspended", 0)]);
        assert_eq!(names(&none, &some, 10), set);
        let events = between(&none, &some, 0, 10);
        assert_eq!((events[0].percent, events[1].verb.as_str()), (Some(50), "drop"));
        assert!(!format!("{events:?}").contains("spy@"));
        assert_eq!(names(&some, &some, 10), []);
        assert_eq!(names(&some, &some, 20), named(&[("resumed", 0)]), "its time is over");
        assert_eq!(between(&some, &some, 20, 30), [], "and was at the last look");
        let cleared = named(&[("shed_cleared", 0), ("rule_cleared", 0), ("resumed", 0)]);
        assert_eq!(names(&some, &none, 10), cleared);
    }

    #[test]
    fn events_for_activations() {
        let before = cluster(1);
        let activation = |generation, kind: ActivationKind| pb::Activation {
            generation,
            kind: kind.into(),
            version: generation,
            ..pb::Activation::default()
        };
        let mut after = before.clone();
        let history =
            [activation(1, ActivationKind::Push), activation(2, ActivationKind::Rollback)].into();
        let mut versions = Versions::default();
        (versions.generation, versions.history) = (2, history);
        after.versions = Arc::new(versions);
        let events = between(&before, &after, 0, 0);
        let told: Vec<_> = events.iter().map(|e| (e.verb.as_str(), e.generation)).collect();
        assert_eq!(told, [("push", Some(1)), ("rollback", Some(2))]);
        assert_eq!(between(&after, &after, 0, 0), []);
    }
}
