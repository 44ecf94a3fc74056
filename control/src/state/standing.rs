//! Commands that add and cancel standing rules, which [`super::rules`] applies.
//!
//! Soft bounce is a standing rule. The grace period of a policy without `grace_period` is a rule
//! too, because older nodes know it as one.

use std::sync::Arc;

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;
use prost::Message;

use super::{Refusal, State, check_text, value_reply};

/// The most standing rules at once. Each is compared with every message that is due for delivery.
const RULES_MAX: usize = 100;

/// The largest encoded size of a rule, including its reason and its filter.
const RULE_BYTES_MAX: usize = 4_096;

impl State {
    /// Adds a rule and returns it with its number.
    pub(super) fn add_standing(&mut self, add: pb::AddStanding) -> Reply {
        let Some(rule) = add.rule else {
            return Reply::Refused("a command to add a rule without a rule".to_owned());
        };
        // The command was repeated after a lost answer.
        if let Some(existing) = self.standing.values().find(|existing| existing.nonce == rule.nonce)
        {
            return value_reply(existing);
        }
        if let Err(refusal) = check_rule(&rule) {
            return refusal.into();
        }

        let standing = Arc::make_mut(&mut self.standing);
        // A new period of soft bounce replaces the old one, so that it can also be shorter.
        standing.retain(|_, existing| {
            let is_in_force = rule.since_ms < existing.until_ms;
            let is_replaced = rule.soft_bounce && existing.soft_bounce;
            is_in_force && !is_replaced
        });
        if standing.len() >= RULES_MAX {
            return Reply::Refused(format!(
                "there are {} standing rules, which is the maximum: `ppswctl queue rules` shows them, `ppswctl queue cancel` \
                 ends them",
                RULES_MAX
            ));
        }
        self.last_standing += 1;
        let rule = pb::StandingRule { id: self.last_standing, ..rule };
        let reply = value_reply(&rule);
        standing.insert(rule.id, rule);
        reply
    }

    /// Returns the rule for the grace period after a push, if one is in force.
    pub(crate) fn grace(&self, now: UnixMs) -> Option<&pb::StandingRule> {
        self.standing.values().find(|rule| rule.grace.is_some() && now.0 < rule.until_ms)
    }

    /// Replaces the grace period. This may exceed [`RULES_MAX`] by one, so that no push fails.
    pub(super) fn replace_grace(&mut self, next: Option<pb::StandingRule>) {
        let standing = Arc::make_mut(&mut self.standing);
        standing.retain(|_, rule| rule.grace.is_none());
        if let Some(rule) = next {
            self.last_standing += 1;
            let id = self.last_standing;
            standing.insert(id, pb::StandingRule { id, ..rule });
        }
    }

    pub(super) fn cancel_standing(&mut self, cancel: &pb::CancelStanding) -> Result<(), Refusal> {
        Arc::make_mut(&mut self.standing).retain(|id, _| !cancel.ids.contains(id));
        Ok(())
    }
}

fn check_rule(rule: &pb::StandingRule) -> Result<(), Refusal> {
    check_text("name", &rule.by)?;
    check_text("destination", &rule.destination)?;
    let kinds =
        [rule.order.is_some(), !rule.destination.is_empty(), rule.shed.is_some(), rule.soft_bounce];
    let has_one_kind = kinds.into_iter().filter(|given| *given).count() == 1;
    if rule.until_ms <= rule.since_ms || !has_one_kind {
        return Err(Refusal::Malformed("the rule is not valid: update ppswctl"));
    }
    if rule.encoded_len() > RULE_BYTES_MAX {
        return Err(Refusal::RuleTooLong { max: RULE_BYTES_MAX });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{command, encode_command};
    use pb::command::Change;

    fn rule(destination: &str, since_ms: u64, until_ms: u64, nonce: u8) -> pb::StandingRule {
        pb::StandingRule {
            destination: destination.to_owned(),
            since_ms,
            until_ms,
            nonce: vec![nonce].into(),
            ..pb::StandingRule::default()
        }
    }

    fn add(state: &mut State, rule: pb::StandingRule) -> Reply {
        let change = Change::AddStanding(pb::AddStanding { rule: Some(rule) });
        assert_eq!(command(change.clone()).version, 1);
        state.apply(&encode_command(change))
    }

    fn number(reply: Reply) -> u64 {
        let Reply::Value(value) = reply else { panic!("{reply:?}") };
        pb::StandingRule::decode(value).unwrap().id
    }

    #[test]
    fn numbers_of_rules_are_unique() {
        let mut state = State::default();
        assert_eq!(number(add(&mut state, rule("a.example", 1, 100, 1))), 1);
        assert_eq!(number(add(&mut state, rule("b.example", 1, 10, 2))), 2);
        assert_eq!(number(add(&mut state, rule("a.example", 1, 100, 1))), 1, "a repetition");
        let cancel = Change::CancelStanding(pb::CancelStanding { ids: vec![1, 7] });
        assert!(matches!(state.apply(&encode_command(cancel)), Reply::Done));
        // The second rule has expired.
        assert_eq!(number(add(&mut state, rule("c.example", 11, 100, 3))), 3);
        assert_eq!(state.standing.keys().copied().collect::<Vec<_>>(), [3]);
        let again = State::from_proto(state.to_proto()).unwrap();
        assert_eq!(again, state);
    }

    #[test]
    fn soft_bounce_has_one_period() {
        let mut state = State::default();
        let soft = |until_ms, nonce| pb::StandingRule {
            soft_bounce: true,
            ..rule("", 1, until_ms, nonce)
        };
        for made in [soft(100, 1), rule("a.example", 1, 100, 2), soft(50, 3)] {
            number(add(&mut state, made));
        }
        let ends: Vec<_> = state.standing.values().map(|rule| (rule.id, rule.until_ms)).collect();
        assert_eq!(ends, [(2, 100), (3, 50)]);
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
    }

    #[test]
    fn rules_are_limited() {
        let mut state = State::default();
        for nonce in 0..RULES_MAX {
            let made = rule("a.example", 1, 100, u8::try_from(nonce).unwrap());
            assert!(matches!(add(&mut state, made), Reply::Value(_)));
        }
        let refused = |reply: Reply, why: &str| {
            assert!(matches!(&reply, Reply::Refused(text) if text.contains(why)), "{reply:?}");
        };
        refused(add(&mut state, rule("a.example", 1, 100, 255)), "ppswctl queue rules");
        let mut state = State::default();
        refused(add(&mut state, rule("a.example", 100, 100, 1)), "is not valid");
        refused(add(&mut state, rule("", 1, 100, 1)), "is not valid");
        let reason = "x".repeat(RULE_BYTES_MAX);
        refused(add(&mut state, pb::StandingRule { reason, ..rule("a", 1, 2, 1) }), "too long");
    }
}
