//! Logs refusals, and *softens* them while soft bounce is on: a permanent one becomes temporary.

use ppsw_base::Owner;
use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::transaction::{Driver as _, MailTransaction};

use super::Session;
use crate::events::{RefusedMail, Rejection};

impl Session {
    /// Makes a permanent refusal temporary if soft bounce is on.
    pub(super) fn soften(&self, reply: Reply) -> Reply {
        if self.softens(&reply) { reply.softened() } else { reply }
    }

    /// Whether [`Self::soften`] would change this reply.
    pub(super) fn softens(&self, reply: &Reply) -> bool {
        reply.code() >= 500 && self.front.eval_context.facts.soft_bounces()
    }

    /// Reports a refusal to log and metrics.
    pub(super) fn note_rejection(&self, rejection: &Rejection<'_>) {
        self.note_rejection_for(rejection, None, "");
    }

    /// Like [`Self::note_rejection`], for a message whose recipients were accepted.
    pub(super) fn note_rejection_for(
        &self,
        rejection: &Rejection<'_>,
        mail: Option<&MailTransaction>,
        message_id: &str,
    ) {
        metrics::counter!("ppsw_smtp_rejects_total", "stage" => rejection.stage).increment(1);
        self.record_refusal(rejection, mail);
        let recipients = mail.map_or(&[][..], |mail| &mail.recipients);

        let reply = self.soften(rejection.reply.clone());
        let rejection = Rejection { reply: &reply, ..*rejection };
        let policy = self.policy();
        // The log names the account of each recipient. Accepted recipients carry their owner, but
        // the owner of one that is refused at RCPT has to be looked up.
        let accounts = match rejection.recipient {
            Some(address) if recipients.is_empty() => {
                Vec::from_iter(policy.owner(address).logged())
            }
            _ => recipients
                .iter()
                .map(|recipient| recipient.owner.logged().unwrap_or_default())
                .collect(),
        };
        let mail = RefusedMail {
            recipients,
            message_id,
            accounts,
            sender_owner: rejection.sender.map_or(Owner::Unrecorded, |sender| policy.owner(sender)),
            user_owner: self.owner_of_login(&policy),
        };
        self.front.events.rejected_for(&self.peer(), &rejection, mail);
    }
}
