//! Asks milters about the commands of a session, after the rules have accepted them. The message
//! itself reaches a milter when a rule of the stage `data` calls it.
#![allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]

use std::sync::Arc;

use ppsw_base::{MessageId, Recipient};
use ppsw_filter::{Event, Facts, Milters};
use ppsw_mail::smtp::{
    command::MailParameters,
    reply::{self, Reply},
};
use ppsw_policy::{
    Decision, Stage,
    transaction::{Driver as _, MailTransaction},
};
use tokio::{sync::Mutex, time::timeout};

use super::{
    RULES_DEADLINE, Session,
    facts::{recipient_for_filters, sender_for_filters},
};
use crate::Rejection;

impl Session {
    /// Finds the milters that apply to this client, as far as it is known in this stage.
    pub(super) async fn choose_milters(&mut self, stage: Stage) {
        let front = &self.front;
        let chain =
            self.policy().session_milters(stage, &self.dialogue.connection, &front.eval_context);
        if self.milters.is_none() && !chain.is_empty() {
            self.milters = Some(Arc::new(Mutex::new(Milters::new(front.filters.clone()))));
        }
        if let Some(milters) = &self.milters {
            Box::pin(milters.lock().await.choose(&chain)).await;
        }
    }

    fn has_milters(&self) -> bool {
        self.milters.is_some()
    }

    /// Asks the milters about the connection or a greeting, and returns the reply that replaces
    /// the usual one, if any.
    ///
    /// A refusal is sent at once only if it closes the connection, or refuses the connection
    /// permanently. As in Postfix, the client gets any other refusal in reply to MAIL.
    pub(super) async fn greet_milters(&mut self, event: Event<'_>) -> Option<Reply> {
        self.milter_refusal = None;
        if !self.has_milters() {
            return None;
        }
        let facts = self.facts();
        let refusal = self.ask_milters(event, &facts).await?;
        let (stage, reply) = match event {
            Event::Connect if refusal.closes() => ("connect", refusal),
            Event::Connect if refusal.code() >= 500 => {
                let text = format!("{} accepts no mail from this client", self.front.host_name);
                ("connect", Reply::new(554, reply::REFUSED, text))
            }
            _ if refusal.closes() => ("helo", refusal),
            _ => return None,
        };
        self.note_rejection(&Rejection { stage, sender: None, recipient: None, reply: &reply });
        Some(reply)
    }

    /// Returns the reply to MAIL if a milter refuses the sender.
    pub(super) async fn ask_milters_about_sender(
        &mut self,
        sender: &str,
        parameters: &MailParameters,
    ) -> Option<Reply> {
        self.choose_milters(Stage::Mail).await;
        if !self.has_milters() {
            return None;
        }
        let mut facts = self.facts();
        facts.sender = sender_for_filters(sender, parameters);
        self.milter_refusal = self.ask_milters(Event::Mail, &facts).await;
        self.milter_refusal.clone()
    }

    /// Returns the reply to RCPT if a milter refuses the recipient. `policy_refusal` is set if the
    /// rules have already refused it, which some milters want to be told.
    pub(super) async fn ask_milters_about_recipient(
        &mut self,
        mail: &MailTransaction,
        recipient: &Recipient,
        policy_refusal: Option<&Reply>,
    ) -> Option<Reply> {
        if !self.has_milters() {
            return None;
        }
        let mut facts = self.facts_of_message(mail, None);
        facts.recipients.push(recipient_for_filters(recipient));
        let event = policy_refusal.map_or(Event::Rcpt, Event::RefusedRcpt);
        let reply = self.ask_milters(event, &facts).await?;
        self.milter_refusal = Some(reply.clone());
        Some(reply)
    }

    /// Returns the reply to DATA if a milter refuses the message before its content.
    pub(super) async fn ask_milters_about_data(
        &mut self,
        mail: &MailTransaction,
        id: MessageId,
    ) -> Option<Reply> {
        if !self.has_milters() {
            return None;
        }
        let facts = self.facts_of_message(mail, Some(id));
        self.ask_milters(Event::Data, &facts).await
    }

    /// Tells the milters that the current transaction, if any, is over.
    pub(super) async fn end_message_of_milters(&mut self) {
        if let Some(milters) = &self.milters {
            Box::pin(milters.lock().await.end_message()).await;
        }
    }

    /// Tells the milters that the client's HELO or EHLO no longer applies.
    pub(super) async fn end_greeting_of_milters(&mut self) {
        if let Some(milters) = &self.milters {
            Box::pin(milters.lock().await.end_greeting()).await;
        }
    }

    /// Ends the conversation with all milters, at the end of the session.
    pub(super) async fn quit_milters(&mut self) {
        if self.dialogue.connection.helo.is_some() {
            self.end_greeting_of_milters().await;
        }
        if let Some(milters) = self.milters.take() {
            Box::pin(milters.lock().await.quit()).await;
        }
    }

    /// Returns the reply of the first milter that refuses.
    async fn ask_milters(&mut self, event: Event<'_>, facts: &Facts) -> Option<Reply> {
        let milters = self.milters.clone()?;
        let is_greeting = matches!(event, Event::Connect | Event::Helo);
        let chosen_in = if is_greeting { Stage::Connect } else { Stage::Mail };
        // Boxed, so that sessions without milters do not pay for the size of this future.
        let query = Box::pin(async { milters.lock().await.refusal(event, facts).await });
        let Ok(answer) = timeout(RULES_DEADLINE, query).await else {
            // The milters may disagree about the state of the session now.
            let reply = Reply::new(421, reply::SYSTEM_LATER, "Checks timed out, try again later");
            return Some(reply.closing());
        };
        let refused = answer?;
        self.front.events.note(&self.peer(), &refused.why);
        let verdict = refused.verdict;
        let codes = refused.codes;
        let reply = Decision { verdict, codes, ..Decision::default() }.refusal(550, 451)?;
        Some(self.reprieve_milter(reply, chosen_in))
    }
}
