//! MAIL and RCPT, and the checks that a node adds to a transaction.
//!
//! [`MailTransaction`] runs the steps of a transaction. It calls back into the session through the
//! [`Driver`] trait for everything that needs the node, such as the spool, milters and the log.

use std::sync::Arc;

use ppsw_base::{Recipient, levels::TLS_DEMAND_LEVEL};
use ppsw_mail::smtp::{
    address::Path,
    command::{MailParameters, RcptParameters},
    reply::Reply,
};
use ppsw_policy::{
    Configuration, Decision, EvaluationContext, Stage, Transaction,
    transaction::{Dialogue, Driver, MailTransaction},
};

use super::{Session, State};
use crate::{Rejection, content::Failure, front_end::OpenTransaction, wire::Lost};

impl Session {
    /// Handles MAIL FROM, which begins a transaction.
    pub(super) async fn mail(
        &mut self,
        sender: Path,
        parameters: MailParameters,
        state: State,
    ) -> Result<State, Lost> {
        if matches!(state, State::Ready) {
            self.milter_refusal = None;
        }
        let begun = MailTransaction::begin(self, state.in_transaction(), sender, parameters).await;
        let (mail, reply) = match begun {
            Ok(begun) => begun,
            Err(refusal) => return self.refuse(refusal, state).await,
        };
        self.open_transaction = Some(OpenTransaction::new(&self.front));
        self.say(reply, State::Envelope(mail)).await
    }

    /// Handles RCPT TO.
    pub(super) async fn rcpt(
        &mut self,
        recipient: Path,
        parameters: RcptParameters,
        state: State,
    ) -> Result<State, Lost> {
        let mut mail = match state {
            State::Envelope(mail) => mail,
            State::Ready => {
                // If a milter has refused MAIL, the recipients that follow get the same reply.
                if let Some(reply) = self.milter_refusal.clone() {
                    return self.say(reply, state).await;
                }
                return self.protocol_error(MailTransaction::missing(), state).await;
            }
            _ => return self.out_of_sequence("Recipients must come before content", state).await,
        };

        // If the recipient is refused, the charges to rate limits from here on are refunded.
        let earlier_charge_count = self.charges.len();
        match mail.add_recipient(self, recipient, parameters).await {
            Ok(reply) => {
                // SPF starts only now, because most junk never gets a recipient accepted.
                let acl = &self.dialogue.personality.acl;
                if self.spf.is_none() && self.policy().authenticates_senders(acl) {
                    self.spf = Some(self.start_spf(&mail.facts.sender));
                }
                self.say(reply, State::Envelope(mail)).await
            }
            Err(refusal) => {
                self.refund(earlier_charge_count).await;
                self.refuse(refusal, State::Envelope(mail)).await
            }
        }
    }
}

impl Driver for Session {
    type Policy = Arc<Configuration>;

    fn policy(&self) -> Self::Policy {
        self.front.rules.current()
    }

    fn dialogue(&mut self) -> &mut Dialogue {
        &mut self.dialogue
    }

    fn dialogue_and_context(&mut self) -> (&mut Dialogue, &EvaluationContext) {
        (&mut self.dialogue, &self.front.eval_context)
    }

    fn check(
        &mut self,
        stage: Stage,
        facts: &Transaction,
    ) -> impl Future<Output = Decision> + Send {
        self.run_rules(stage, facts)
    }

    fn supports_requiretls(&self) -> bool {
        (self.front.supports)(TLS_DEMAND_LEVEL)
    }

    fn admit(&self, facts: &Transaction) -> Result<(), Reply> {
        // The client should not send a message that cannot be stored (RFC 1870 §6.1).
        let size = facts.size_declared.unwrap_or(0);
        self.front.intake.check(size).map_err(|error| Failure::from(error).reply())?;
        self.prefetch_rates(facts);
        Ok(())
    }

    fn oversized(&self, reply: Reply, sender: &str, size: u64) -> Reply {
        self.reprieve_size(reply, sender, size)
    }

    /// Has the last word on RCPT, or on MAIL if `recipient` is `None`. `refusal` is the outcome of
    /// the checks so far. Returns the refusal to send, or `None` to accept the command.
    async fn review(
        &mut self,
        mail: &MailTransaction,
        recipient: Option<&Recipient>,
        refusal: Option<Reply>,
    ) -> Option<Reply> {
        // A content filter that hands mail back may name only certain recipients.
        let refusal = refusal.or_else(|| self.refusal_of_reinjected(&recipient?.address));
        let Some(reply) = refusal else {
            return match recipient {
                Some(recipient) => self.ask_milters_about_recipient(mail, recipient, None).await,
                None => self.ask_milters_about_sender(&mail.facts.sender, &mail.parameters).await,
            };
        };

        // The command is refused. Milters are told about the recipient, but cannot change that.
        if let Some(recipient) = recipient {
            self.ask_milters_about_recipient(mail, recipient, Some(&reply)).await;
        }
        Some(reply)
    }

    fn rejected(&self, stage: Stage, sender: Option<&str>, recipient: Option<&str>, reply: &Reply) {
        self.note_rejection(&Rejection { stage: stage.name(), sender, recipient, reply });
        if let Some(sender) = sender {
            self.count_for_reputation(sender, reply, None);
        }
    }
}
