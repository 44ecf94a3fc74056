//! Refusals: their replies, their log, and soft bounce, which makes all of them temporary.

use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::Decision;
use ppsw_spool::queue::Recipient;

use super::Session;
use crate::smtp::events::Rejection;

/// Returns the reply of a decision that refuses. `code` is for permanent refusals and `later` for
/// temporary ones, unless the decision has its own code.
pub(super) fn refusal(decision: &Decision, code: u16, later: u16) -> Option<Reply> {
    decision.refusal(code, later)
}

impl Session {
    /// Returns the reply that the client gets instead of this one.
    pub(super) fn soften(&self, reply: Reply) -> Reply {
        if self.softens(&reply) { reply.softened() } else { reply }
    }

    pub(super) fn softens(&self, reply: &Reply) -> bool {
        reply.code() >= 500 && self.front.eval_context.facts.soft_bounces()
    }

    /// Reports a refusal to log and metrics.
    pub(super) fn note_rejection(&self, rejection: &Rejection<'_>) {
        self.note_rejection_for(rejection, &[], "");
    }

    /// Like [`Self::note_rejection`], for a message whose recipients were accepted.
    pub(super) fn note_rejection_for(
        &self,
        rejection: &Rejection<'_>,
        recipients: &[Recipient],
        message_id: &str,
    ) {
        metrics::counter!("ppsw_smtp_rejects_total", "stage" => rejection.stage).increment(1);
        let reply = self.soften(rejection.reply.clone());
        let rejection = Rejection { reply: &reply, ..*rejection };
        self.front.events.rejected_for(&self.peer(), &rejection, recipients, message_id);
    }

    /// Reports the refusal of a command that concerns no message.
    pub(super) fn note_refused_command(&self, stage: &'static str, reply: &Reply) {
        self.note_rejection(&Rejection { stage, sender: None, recipient: None, reply });
    }
}
