//! Asks a baseline about a command that the running configuration has refused.
//!
//! The baseline gets the real facts of the session and the message, and the real DNS. But it counts
//! nothing, and asks no other server. It is given the answers that the running configuration has
//! got instead, and any further question is answered in favour of the mail.

use std::sync::{Arc, Mutex, OnceLock};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_mail::message::Parts;

use super::{
    Configuration, EvaluationContext,
    callouts::{Answer, CalloutRequest, Callouts},
};
use crate::{
    acl::{
        access::service::{PolicyService, ServiceAnswer},
        check::{Check, Checks, FilterResult, Finding},
        connection::{Connection, Transaction},
        decision::{Edit, Stage, Verdict},
        observation::Observation,
        repeated::EarlierRuns,
    },
    language::filter::Filter,
    rate::RateOutcome,
};

/// The stages that each message passes. Their rules may set variables for the later ones.
const STAGES_OF_MAIL: [Stage; 5] =
    [Stage::Connect, Stage::Helo, Stage::Mail, Stage::Rcpt, Stage::Predata];

impl Configuration {
    /// Returns this configuration for use as a baseline.
    ///
    /// A configuration that still awaits users or a source defers every address, and would thus protect
    /// any that a stranger has made up. As a baseline, it knows only those in its files.
    #[must_use]
    pub fn as_baseline(&self) -> Arc<Self> {
        let mut baseline = self.with_tables(self.tables().without_sources());
        baseline.definitions.awaits_users = OnceLock::from(false);
        Arc::new(baseline)
    }

    /// Returns this baseline with the edits that have turned `before` into `after`. A table that
    /// the change itself has replaced stays as it is.
    #[must_use]
    pub fn with_edits_of(&self, before: &Self, after: &Self, tables: &[&str]) -> Arc<Self> {
        let unchanged = tables.iter().filter(|table| self.tables().is_same(before.tables(), table));
        let edited = unchanged.filter_map(|table| after.tables().parsed(table));
        self.with_tables(self.tables().with(edited)).as_baseline()
    }

    /// Returns the main address of the one person to whom an address has led, or else that address.
    #[must_use]
    pub fn main_address_behind(&self, address: &str) -> String {
        self.routes().mailbox(address).map_or_else(|| address.to_owned(), |mailbox| mailbox.address)
    }

    /// Whether this baseline would have refused a command permanently too, or would not have let
    /// the client get so far. `observed` comes from the decision of the running configuration.
    pub async fn would_refuse(
        &self,
        stage: Stage,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
        observed: &[Observation],
    ) -> bool {
        let eval_context = EvaluationContext {
            dns: Arc::clone(&eval_context.dns),
            facts: Arc::clone(&eval_context.facts),
            callouts: Arc::new(Recorded(observed.to_vec())),
            rates: Arc::default(),
            clients: eval_context.clients.clone(),
        };
        let mut connection = connection.without_effects_of_rules();
        let earlier_stages = STAGES_OF_MAIL.into_iter().filter(|earlier| *earlier < stage);
        for current in earlier_stages.chain([stage]) {
            let facts = facts_in(current, stage, transaction, observed);
            let decision = self.check(current, &mut connection, &facts, &eval_context).await;
            // The last recipient only stands in for the others, which may all be acceptable.
            let is_decisive = current != Stage::Rcpt || stage == Stage::Rcpt;
            if is_decisive && matches!(decision.verdict, Verdict::Deny(_) | Verdict::Drop(_)) {
                return true;
            }
        }
        false
    }
}

/// Returns what the rules of the stage `current` knew of a transaction that has reached `stage`.
fn facts_in(
    current: Stage,
    stage: Stage,
    transaction: &Transaction,
    observed: &[Observation],
) -> Transaction {
    let facts = match current {
        _ if current == stage => transaction.clone(),
        Stage::Mail | Stage::Rcpt | Stage::Predata => Transaction {
            sender: transaction.sender.clone(),
            sender_was_bare: transaction.sender_was_bare,
            size_declared: transaction.size_declared,
            recipient: transaction.last_recipient.clone().filter(|_| current == Stage::Rcpt),
            ..Transaction::default()
        },
        _ => Transaction::default(),
    };
    let rates = EarlierRuns::default();
    for observation in observed.iter().filter(|_| current == stage) {
        if let Observation::RateOver { rate, counter } = observation {
            rates.record_rate_outcome(*rate, counter.clone(), RateOutcome::Over);
        }
    }
    let content_checks = facts.content_checks.clone().map(|it| Arc::new(KnownChecks(it)) as _);
    Transaction {
        content_checks,
        earlier_acl_runs: Some(Arc::new(rates)),
        awaited_table: None,
        ..facts
    }
}

/// Passes questions on to other hosts, and notes the answers that could lead to a refusal.
pub(super) struct Recorder<'a> {
    callouts: &'a dyn Callouts,
    observed: Mutex<Vec<Observation>>,
}

impl<'a> Recorder<'a> {
    pub(super) const fn new(callouts: &'a dyn Callouts) -> Self {
        Self { callouts, observed: Mutex::new(Vec::new()) }
    }

    pub(super) fn take(&self) -> Vec<Observation> {
        std::mem::take(&mut self.observed.locked())
    }
}

#[async_trait]
impl Callouts for Recorder<'_> {
    async fn ask(&self, question: CalloutRequest<'_>) -> Answer {
        let answer = self.callouts.ask(question).await;
        if answer != Answer::Yes {
            self.observed.locked().push(Observation::Callout {
                address: question.address.to_owned(),
                destination: question.destination.fingerprint(),
                answer: answer.clone(),
            });
        }
        answer
    }

    async fn ask_service(&self, service: &PolicyService, request: &str) -> ServiceAnswer {
        let answer = self.callouts.ask_service(service, request).await;
        let server = service.server.clone();
        self.observed.locked().push(Observation::Service { server, answer: answer.clone() });
        answer
    }
}

/// Repeats the answers that a [`Recorder`] has noted.
struct Recorded(Vec<Observation>);

#[async_trait]
impl Callouts for Recorded {
    async fn ask(&self, question: CalloutRequest<'_>) -> Answer {
        let recorded = self.0.iter().find_map(|observation| match observation {
            Observation::Callout { address, destination, answer }
                if address == question.address
                    && *destination == question.destination.fingerprint() =>
            {
                Some(answer.clone())
            }
            _ => None,
        });
        recorded.unwrap_or(Answer::Yes)
    }

    async fn ask_service(&self, service: &PolicyService, _request: &str) -> ServiceAnswer {
        let recorded = self.0.iter().rev().find_map(|observation| match observation {
            Observation::Service { server, answer } if *server == service.server => {
                Some(answer.clone())
            }
            _ => None,
        });
        recorded.unwrap_or(ServiceAnswer::NotAsked)
    }
}

/// The checks of a message, in which a filter accepts it unless it has been asked already.
#[derive(Debug)]
struct KnownChecks(Arc<dyn Checks>);

#[async_trait]
impl Checks for KnownChecks {
    async fn finding(&self, check: Check) -> Finding {
        self.0.finding(check).await
    }

    fn fields(&self, name: &str) -> Vec<String> {
        self.0.fields(name)
    }

    fn is_header_broken(&self) -> bool {
        self.0.is_header_broken()
    }

    fn raw_header(&self) -> (&[u8], &[u8]) {
        self.0.raw_header()
    }

    fn parts(&self) -> &Parts {
        self.0.parts()
    }

    async fn filter_result(&self, filter: &Arc<Filter>, _edits: &[Edit]) -> FilterResult {
        self.0.known_filter_result(filter).await.unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "baseline_tests.rs"]
mod tests;
