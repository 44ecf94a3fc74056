//! Counts the events of a session for `rate-over`.

use ppsw_mail::smtp::codes::Codes;

use super::{Evaluation, Truth, refusal::SYSTEM};
use crate::{
    acl::{
        decision::Stage,
        rate_key::{KeyFacts, RateKey, counter_name},
    },
    language::template::Template,
    rate::{Charge, Rate, RateOutcome},
};

const UNKNOWN: &str = "A rate limit cannot be checked now, please try later";

impl Evaluation<'_> {
    /// Evaluates the condition `rate-over`.
    pub(super) async fn rate_over(&mut self, rate: Rate, key: &Template) -> Truth {
        // If a part of the key is unknown, nothing is counted.
        let Some(key) = counter_name(key, self) else { return Truth::No };
        match self.charge_once(rate, key).await {
            RateOutcome::Within => Truth::No,
            RateOutcome::Over => {
                let seconds = rate.time.as_secs();
                self.codes = Codes::default();
                self.reason = Some(format!("More than {} in {seconds} s", rate.times));
                Truth::Yes
            }
            RateOutcome::Unknown => {
                self.codes = Codes::of(SYSTEM);
                self.reason = Some(UNKNOWN.to_owned());
                Truth::Later
            }
        }
    }

    /// Counts an event if it is within the rate.
    pub(super) async fn charge(&mut self, rate: Rate, key: &str) -> RateOutcome {
        let charge = Charge::new(rate, key);
        let outcome = self.context.rates.charge(charge).await;
        // A `warn` rule cannot defer. If the event were not counted, the rule would never match.
        if outcome == RateOutcome::Unknown && self.is_in_warn_rule {
            self.context.rates.overdraw(charge);
            return RateOutcome::Within;
        }
        // A rate that follows a failed check is meant to count the failures.
        let is_quota = self.reason.is_none() && self.decision.bad_mail.is_none();
        let is_refundable = is_quota && (Stage::Mail..=Stage::Data).contains(&self.stage);
        if outcome == RateOutcome::Within && is_refundable {
            self.decision.rate_charges.push(charge);
        }
        outcome
    }

    /// Counts an event, unless an earlier run for the same message has done so.
    async fn charge_once(&mut self, rate: Rate, key: String) -> RateOutcome {
        let earlier = self.transaction.earlier_acl_runs.as_deref();
        if let Some(outcome) = earlier.and_then(|it| it.rate_outcome(rate, &key)) {
            return outcome;
        }
        let outcome = self.charge(rate, &key).await;
        if let Some(earlier) = earlier {
            earlier.note_rate(rate, key, outcome);
        }
        outcome
    }
}

impl KeyFacts for Evaluation<'_> {
    fn usual_login(&self) -> &str {
        let connection = &*self.connection;
        let usual = connection.primary_login.as_deref();
        usual.or(connection.authenticated.as_deref()).unwrap_or_default()
    }

    fn key_of_variable(&self, name: &str) -> Option<&RateKey> {
        self.connection.variables.key(name)
    }
}
