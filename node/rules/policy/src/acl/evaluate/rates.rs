//! Counts the events of a session for `rate-over`.
//!
//! An event is a connection, command or message that reaches the condition. To *charge* it is to
//! add it to the counter for the rate and a key, such as the client's address.

use ppsw_mail::smtp::codes::Codes;

use super::{Evaluation, Truth, refusal::SYSTEM};
use crate::{
    acl::{
        decision::Stage,
        observation::Observation,
        rate_key::{KeyFacts, RateKey, counter_name},
    },
    language::template::Template,
    rate::{Charge, Rate, RateOutcome},
};

const RATE_UNAVAILABLE_TEXT: &str = "A rate limit cannot be checked now, please try later";

impl Evaluation<'_> {
    /// Evaluates the condition `rate-over`.
    pub(super) async fn rate_over(&mut self, rate: Rate, key: &Template) -> Truth {
        // If a part of the key is unknown, nothing is counted.
        let Some(key) = counter_name(key, self) else { return Truth::No };
        match self.charge_once(rate, &key).await {
            RateOutcome::Within => Truth::No,
            RateOutcome::Over => {
                self.decision.observed.push(Observation::RateOver { rate, counter: key });
                let seconds = rate.time.as_secs();
                self.codes = Codes::default();
                self.reason = Some(format!("More than {} in {seconds} s", rate.times));
                Truth::Yes
            }
            RateOutcome::Unknown => {
                self.codes = Codes::of(SYSTEM);
                self.reason = Some(RATE_UNAVAILABLE_TEXT.to_owned());
                Truth::Later
            }
        }
    }

    /// Counts an event if it is within the rate.
    async fn charge(&mut self, rate: Rate, key: &str) -> RateOutcome {
        let charge = Charge::new(rate, key);
        let outcome = self.context.rates.charge(charge).await;
        // A `warn` rule cannot defer. If the event were not counted, the rule would never match.
        if outcome == RateOutcome::Unknown && self.is_in_warn_rule {
            self.context.rates.overdraw(charge);
            return RateOutcome::Within;
        }
        // A charge may be refunded if the mail is not accepted. A rate that follows a failed check
        // is meant to count the failures, however, so its charges must stay.
        let is_quota = self.reason.is_none() && self.decision.bad_mail.is_none();
        let is_refundable = is_quota && (Stage::Mail..=Stage::Data).contains(&self.stage);
        if outcome == RateOutcome::Within && is_refundable {
            self.decision.rate_charges.push(charge);
        }
        outcome
    }

    /// Charges an event as a single run would, although the rules may run again for each group of
    /// recipients, or with refreshed tables.
    pub(super) async fn charge_once(&mut self, rate: Rate, key: &str) -> RateOutcome {
        let Some(earlier_runs) = self.transaction.earlier_acl_runs.as_deref() else {
            return self.charge(rate, key).await;
        };
        let counter = (rate, key.to_owned());
        let times = self.counters.iter().filter(|it| **it == counter).count();
        self.counters.push(counter);
        if let Some(outcome) = earlier_runs.rate_outcome(rate, key, times) {
            return outcome;
        }
        let outcome = self.charge(rate, key).await;
        earlier_runs.record_rate_outcome(rate, key.to_owned(), outcome);
        outcome
    }
}

impl KeyFacts for Evaluation<'_> {
    fn usual_login(&self) -> &str {
        let connection = &*self.connection;
        let primary_login = connection.primary_login.as_deref();
        primary_login.or(connection.authenticated.as_deref()).unwrap_or_default()
    }

    fn usual_address(&self, address: String) -> String {
        if !self.acls.definitions.options.is_delimiter_everywhere {
            return address;
        }
        self.acls.definitions.usual_address(&address, self.context.verifier.owner_of(&address))
    }

    fn key_of_variable(&self, name: &str) -> Option<&RateKey> {
        self.connection.variables.key(name)
    }
}
