//! Refreshes the tables with `refresh_on_miss` before a key that they lack makes the rules refuse
//! mail for good, and then runs the rules again.

use std::{sync::Arc, time::Duration};

use ppsw_mail::smtp::codes::{Codes, Enhanced};
use ppsw_policy::{Connection, Decision, Stage, Transaction, Verdict, transaction::Driver as _};
use ppsw_soft_state::refresh::{Inquiry, Refresher, Unconfirmed, WAIT_MAX};
use tokio::time::Instant;

use super::Session;

/// The time for which one session may wait for sources in all. After that, it only asks whether they
/// have already run.
const SESSION_WAIT_MAX: Duration = Duration::from_secs(15);

/// After this time in all, a session no longer asks either. Only a slow leader takes it so far.
const SESSION_ASKING_MAX: Duration = Duration::from_secs(25);

/// The recipients of a transaction share one run of a source, unless the client pauses for this long.
const BURST_GAP_MAX: Duration = Duration::from_secs(1);

/// A directory server has failed (X.4.3).
const DIRECTORY: Enhanced = Enhanced::new("4.4.3");

/// What a session has asked about table sources so far.
#[derive(Default)]
pub(super) struct Refreshes {
    /// The last inquiry of this transaction, and the time at which it was last used.
    last: Option<Box<(Inquiry, Instant)>>,
    time_spent: Duration,
}

impl Refreshes {
    /// Returns the inquiry for a command.
    fn inquiry(&mut self, stage: Stage, transaction: &Transaction) -> Inquiry {
        let recipient = transaction.recipient.as_ref().or(transaction.last_recipient.as_ref());
        // A retry may come from another host, so the client is no part of this.
        let mail = format!("{stage:?} {:?} {recipient:?}", transaction.sender);
        match self.last.take().map(|last| *last) {
            Some((inquiry, used)) if used.elapsed() < BURST_GAP_MAX => inquiry.for_mail(mail),
            _ => Inquiry::new(mail, WAIT_MAX.min(SESSION_WAIT_MAX.saturating_sub(self.time_spent))),
        }
    }
}

/// Whether a decision must not stand unless its missed tables are fresher than `inquiry` has shown.
fn is_doubtful(decision: &Decision, inquiry: &Inquiry) -> bool {
    decision.is_irrevocable() && !inquiry.settles(&decision.missed_tables)
}

impl Session {
    /// Runs the rules of a stage. They refuse for good only if the tables that they miss are fresh.
    pub(super) async fn check_with_fresh_tables(
        &mut self,
        stage: Stage,
        transaction: &Transaction,
    ) -> Decision {
        if (Stage::Mail..=Stage::Data).contains(&stage)
            && self.policy().tables().refreshes_any()
            && let Some(refresher) = self.front.rules.refresher()
        {
            // Boxed, so that the future of every command does not grow.
            return Box::pin(self.check_and_refresh(&refresher, stage, transaction)).await;
        }
        self.check_in_time(stage, transaction).await
    }

    async fn check_and_refresh(
        &mut self,
        refresher: &Refresher,
        stage: Stage,
        transaction: &Transaction,
    ) -> Decision {
        if stage == Stage::Mail {
            self.refreshes.last = None;
        }
        // The runs share this record, so that the command counts only once towards each rate.
        let mut transaction = transaction.clone();
        transaction.earlier_acl_runs.get_or_insert_default();
        let before = self.dialogue.connection.clone();
        let mut used = self.policy();
        let mut decision = self.check_in_time(stage, &transaction).await;
        if !decision.is_irrevocable() || decision.missed_tables.is_empty() {
            return decision;
        }

        // A new domain may lead to a miss among the users. Each round settles a further table.
        let mut inquiry = self.refreshes.inquiry(stage, &transaction);
        while is_doubtful(&decision, &inquiry) {
            let refreshed = self.refresh(refresher, &mut inquiry, &decision.missed_tables).await;
            let current = self.policy();
            if !Arc::ptr_eq(&used, &current) {
                used = current;
                decision = self.check_again(decision, &before, stage, &transaction).await;
            }
            if let Err(why) = refreshed
                && is_doubtful(&decision, &inquiry)
            {
                // An order to discard the message must not outlast this command.
                self.dialogue.connection.pending_actions.clone_from(&before.pending_actions);
                decision.verdict = Verdict::Defer(format!("Please try later: {why}"));
                decision.codes = Codes::of(DIRECTORY);
                decision.lock_user = None;
            }
        }
        self.refreshes.last = Some(Box::new((inquiry, Instant::now())));
        decision
    }

    async fn refresh(
        &mut self,
        refresher: &Refresher,
        inquiry: &mut Inquiry,
        tables: &[Arc<str>],
    ) -> Result<(), Unconfirmed> {
        // Earlier replies must not wait for this one.
        if self.refreshes.time_spent >= SESSION_ASKING_MAX || self.wire.flush().await.is_err() {
            return Err(Unconfirmed::Late);
        }
        let began = Instant::now();
        let client = self.dialogue.connection.client.ip();
        let refreshed = refresher.refresh(inquiry, tables, Some(client)).await;
        self.refreshes.time_spent += began.elapsed();
        refreshed
    }

    /// Runs the rules again in the place of `first`, on the connection as it was before that.
    async fn check_again(
        &mut self,
        first: Decision,
        before: &Connection,
        stage: Stage,
        transaction: &Transaction,
    ) -> Decision {
        self.dialogue.connection.clone_from(before);
        let mut decision = self.check_in_time(stage, transaction).await;
        // The new run reports only the charges and the delay that it has added.
        decision.rate_charges.extend(first.rate_charges);
        decision.delay += first.delay;
        decision
    }
}
