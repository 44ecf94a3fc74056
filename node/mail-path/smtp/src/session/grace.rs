//! Makes a permanent refusal temporary if a recent change of the configuration has caused it.
//!
//! During the grace period of a change, its baseline is asked about each such refusal. If that
//! would have let the mail pass, the client is told to try again, so that an operator can still
//! undo a mistake. Nothing is ever accepted on the word of a baseline.

use std::time::Duration;

use ppsw_mail::{AddrSpec, message::date::rfc3339, smtp::reply::Reply};
use ppsw_policy::{
    Configuration, Connection, Decision, Stage, Transaction,
    offline::changed_targets,
    route::{MessageContext, QueuedRecipient},
    transaction::Driver as _,
};
use ppsw_soft_state::grace::{Grace, Party, Period};
use tokio::time::{Instant, timeout_at};

use super::Session;

/// The time for asking all baselines. Only a failing DNS makes them slow.
const BASELINES_DEADLINE: Duration = Duration::from_secs(10);

/// Returns the last line of a reply that `period` has made temporary.
fn explanation(period: &Period) -> String {
    let until = rfc3339(period.until);
    format!(
        "(A recent change of our configuration may be the cause. This refusal is temporary until {until}.)"
    )
}

/// Returns a period whose baseline is still being compiled. A policy without `grace_period` has
/// never deferred commands for lack of a baseline.
fn unknown_period(grace: &Grace) -> Option<&Period> {
    grace.unknown().find(|period| period.rule.is_none()).map(|period| &**period)
}

/// A command that the running configuration has refused.
struct Refused<'a> {
    stage: Stage,
    connection: &'a Connection,
    transaction: &'a Transaction,
    reply: &'a Reply,
}

impl Refused<'_> {
    /// Notes whom the refusal concerns, so that an alarm is raised if it does not look intended.
    async fn note(&self, period: &Period, baseline: &Configuration, running: &Configuration) {
        if let Some(address) = &self.transaction.recipient {
            let personality = running.personality_of(self.connection.ends()).acl;
            let sender = &self.transaction.sender;
            let context = MessageContext { sender, personality: &personality, ..<_>::default() };
            let recipients = [QueuedRecipient::new(address)];
            if self.reply.says_unknown_user()
                || !changed_targets(baseline, running, &context, &recipients).await.is_empty()
            {
                return period.deferrals.note_recipient(&baseline.main_address_behind(address));
            }
        }
        period.deferrals.note_rule(&self.parties(baseline));
    }

    /// Returns those against whom the refusing rule may be directed.
    fn parties(&self, baseline: &Configuration) -> Vec<Party> {
        let Transaction { sender, recipient, last_recipient, .. } = self.transaction;
        let recipient = recipient.as_deref().or(last_recipient.as_deref());
        let user = self.connection.authenticated.as_deref();
        let relays = recipient.is_some_and(|to| !baseline.knows_domain(AddrSpec::new(to).domain()));

        let mut parties = Vec::from_iter(recipient.map(Party::recipient));
        // Our own senders share their domain and their network, and a rule about the content
        // concerns neither. But a stranger is usually blocked by one of the two.
        if user.is_some() || relays || self.stage == Stage::Data {
            parties.push(Party::sender(user.unwrap_or(sender)));
        } else {
            parties.push(Party::network(self.connection.client.ip()));
            if self.stage >= Stage::Mail {
                parties.push(Party::sender_domain(sender));
            }
        }
        parties
    }
}

impl Session {
    /// Returns why a refusal by the rules must be temporary, if it must. `revision` is that of the
    /// grace periods before the rules ran.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    pub(super) async fn reprieve(
        &mut self,
        stage: Stage,
        transaction: &Transaction,
        decision: &Decision,
        revision: Option<u64>,
    ) -> Option<String> {
        let grace = self.front.rules.grace()?;
        let reply = decision.refusal(550, 451).filter(|reply| reply.code() >= 500)?;
        let running = self.policy();
        let connection = &self.dialogue.connection;
        let context = &self.front.eval_context;
        let deadline = Instant::now() + BASELINES_DEADLINE;
        for (period, baseline) in grace.baselines() {
            let answer =
                baseline.would_refuse(stage, connection, transaction, context, &decision.observed);
            match timeout_at(deadline, answer).await {
                Ok(true) => continue,
                // If there has been another change meanwhile, it may have undone the mistake.
                Ok(false) if revision == Some(grace.revision) => {
                    let refused = Refused { stage, connection, transaction, reply: &reply };
                    refused.note(period, baseline, &running).await;
                }
                Ok(false) | Err(_) => {}
            }
            return Some(explanation(period));
        }
        unknown_period(&grace).map(explanation)
    }

    /// Returns the size limit to announce. Clients bounce a larger message without sending it, so a
    /// lower limit is announced only after its grace period.
    pub(super) fn announced_size_limit(&self) -> u64 {
        let limit = self.dialogue.personality.size_limit;
        let Some(grace) = self.front.rules.grace() else { return limit };
        grace.baselines().map(|(_, baseline)| self.size_limit_of(baseline)).fold(limit, u64::max)
    }

    fn size_limit_of(&self, baseline: &Configuration) -> u64 {
        baseline.personality_of(self.dialogue.connection.ends()).size_limit
    }

    /// Makes the refusal of a large message temporary if a baseline has room for it.
    pub(super) fn reprieve_size(&self, reply: Reply, sender: &str, size: u64) -> Reply {
        self.reprieve_if(reply, Party::sender(sender), |old| size <= self.size_limit_of(old))
    }

    /// Makes a milter's refusal of a command temporary if a baseline would not have given this
    /// client one of the milters that were chosen in `stage`.
    pub(super) fn reprieve_milter(&self, reply: Reply, stage: Stage) -> Reply {
        let connection = &self.dialogue.connection;
        let milters_of = |configuration: &Configuration| {
            configuration.session_milters(stage, connection, &self.front.eval_context)
        };
        self.reprieve_if(reply, Party::network(connection.client.ip()), |baseline| {
            let known = milters_of(baseline);
            milters_of(&self.policy()).iter().any(|milter| !known.contains(milter))
        })
    }

    fn reprieve_if(
        &self,
        reply: Reply,
        party: Party,
        would_pass: impl Fn(&Configuration) -> bool,
    ) -> Reply {
        let Some(grace) = self.front.rules.grace().filter(|_| reply.code() >= 500) else {
            return reply;
        };
        let period = grace.baselines().find(|(_, baseline)| would_pass(baseline));
        let period = period.map(|(period, _)| &**period);
        if let Some(period) = period {
            period.deferrals.note_rule(&[party]);
        }
        match period.or_else(|| unknown_period(&grace)) {
            Some(period) => reply.softened_because(&explanation(period)),
            None => reply,
        }
    }
}
