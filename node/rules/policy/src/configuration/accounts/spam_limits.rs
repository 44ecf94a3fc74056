//! Finds out what the policy does with the spam of a user who has chosen nothing.

use crate::{
    acl::{
        condition::{Condition, ScoreLimit},
        decision::Stage,
        evaluate,
        rule::{Rule, Step, Verb},
        settings::Settings,
    },
    configuration::{
        Configuration,
        simulated::{SENDER, permissive_context},
    },
    language::{filter::Protocol, source::hundredths},
};

/// Whether mail from the Internet gets a spam score.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scoring {
    #[default]
    NoFilter,
    /// A milter may look for spam, but its protocol has no scores.
    MilterOnly,
    Scored,
}

/// The point at which the policy acts on spam. Stricter and more definite limits sort first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SiteLimit {
    /// Above this score, in hundredths of a point.
    Over(i32),
    /// The limit is in the filter's own configuration.
    OfFilter,
    #[default]
    Unset,
}

/// The administrators' limits for an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpamLimits {
    pub scoring: Scoring,
    /// The limit for marking a message with a header or a prefix to its subject.
    pub junk: SiteLimit,
    pub hold: SiteLimit,
    pub reject: SiteLimit,
}

impl Configuration {
    /// Returns the limits for an address. Only rules that test nothing but the score count.
    pub async fn spam_limits(&self, address: &str) -> SpamLimits {
        let mut limits = SpamLimits::default();
        let Some((acl, mut connection)) = self.connection_from_internet() else { return limits };

        // Begin with what the filters do by themselves.
        let filters = self.inspects_content(acl).unwrap_or_default().filters;
        let protocols: Vec<Protocol> = filters.iter().map(|filter| filter.protocol).collect();
        let has_rspamd = protocols.contains(&Protocol::Rspamd);
        if has_rspamd || protocols.contains(&Protocol::Spamd) {
            limits.scoring = Scoring::Scored;
        } else if protocols.contains(&Protocol::Milter) {
            limits.scoring = Scoring::MilterOnly;
        }
        if limits.scoring != Scoring::NoFilter {
            limits.junk = SiteLimit::OfFilter;
        }
        if has_rspamd || limits.scoring == Scoring::MilterOnly {
            limits.reject = SiteLimit::OfFilter;
        }

        // Simulate `RCPT` to get the recipient's settings, and take the lowest threshold that the
        // rules have for each action.
        let eval_context = permissive_context(connection.client.ip());
        let decision =
            self.simulate(Stage::Rcpt, &mut connection, SENDER, address, &eval_context).await;
        for rule in evaluate::reachable_rules(self.acls(), acl, Stage::Data) {
            if let Some(score) = threshold(rule, &decision.recipient_settings)
                && let Some(limit) = limits.limit_for_action_of(rule)
            {
                *limit = SiteLimit::Over(score).min(*limit);
            }
        }
        limits
    }
}

impl SpamLimits {
    /// Returns the limit for the action that a rule takes.
    fn limit_for_action_of(&mut self, rule: &Rule) -> Option<&mut SiteLimit> {
        if matches!(rule.verb, Verb::Deny | Verb::Drop | Verb::Discard) {
            Some(&mut self.reject)
        } else if rule.steps.iter().any(|step| matches!(step, Step::Hold(_))) {
            Some(&mut self.hold)
        } else if rule.steps.iter().any(marks_message) {
            Some(&mut self.junk)
        } else {
            None
        }
    }
}

const fn marks_message(step: &Step) -> bool {
    matches!(step, Step::AddHeader(..) | Step::PrefixSubject(_))
}

/// Returns the score above which a rule applies, if that is its only condition.
fn threshold(rule: &Rule, settings: &Settings) -> Option<i32> {
    let mut tests = rule.steps.iter().filter_map(|step| match step {
        Step::Test(test) => Some(test),
        _ => None,
    });
    let test = tests.next()?;
    if test.negated || tests.next().is_some() {
        return None;
    }
    match &test.condition {
        Condition::ScoreOver(ScoreLimit::Fixed(score), _) => Some(*score),
        Condition::ScoreOver(ScoreLimit::Text(text), _) => {
            let points = settings.by_name.get(text.setting()?)?;
            hundredths(points.shown().parse().ok()?)
        }
        _ => None,
    }
}
