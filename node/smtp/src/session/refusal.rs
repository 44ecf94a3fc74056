//! Logs refusals, and *softens* them where necessary, which means that a permanent one becomes
//! temporary.
//!
//! That happens while the operator has turned on *soft bounce*, and in the *grace period*: the time
//! after a new policy has been pushed, in which a mistake in it must not yet bounce mail.

use ppsw_base::{Owner, Recipient};
use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{
    Connection,
    offline::{Client, Comparison, Envelope},
    transaction::Driver as _,
};

use super::Session;
use crate::events::{RefusedMail, Rejection};

/// Describes a transaction so that a policy can be evaluated on it without a session.
fn offline_envelope(connection: &Connection, sender: &str, recipient: Option<&str>) -> Envelope {
    let certificate = connection
        .certificate
        .as_ref()
        .filter(|certificate| certificate.verification_error.is_none());
    let client = Client {
        name: connection.client_name.clone(),
        server: Some(connection.server.ip()),
        port: Some(connection.server.port()),
        service: Some(connection.service),
        user: connection.authenticated.clone(),
        tls: connection.tls.is_some(),
        certificate: certificate.and_then(|certificate| certificate.names.first().cloned()),
        ..Client::new(connection.client.ip())
    };
    Envelope {
        helo: connection.helo.clone(),
        sender: sender.to_owned(),
        recipients: recipient.into_iter().map(str::to_owned).collect(),
        ..Envelope::new(client)
    }
}

impl Session {
    /// Makes a permanent refusal temporary if soft bounce is on.
    pub(super) fn soften(&self, reply: Reply) -> Reply {
        if self.softens(&reply) { reply.softened() } else { reply }
    }

    /// Whether [`Self::soften`] would change this reply.
    pub(super) fn softens(&self, reply: &Reply) -> bool {
        reply.code() >= 500 && self.front.eval_context.facts.soft_bounces()
    }

    /// Makes the refusal of a sender or a recipient temporary during the grace period of a policy
    /// push, if the version before the push (the baseline) would not have refused. The versions are
    /// compared offline, so that no rate is counted twice and no other host is asked.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    pub(super) async fn soften_during_grace(
        &mut self,
        reply: Reply,
        sender: &str,
        recipient: Option<&str>,
    ) -> Reply {
        let Some((grace, running)) = self.front.rules.grace() else { return reply };
        let Some(baseline) = &grace.baseline else { return reply };
        if reply.code() < 500 {
            return reply;
        }

        let envelope = offline_envelope(&self.dialogue.connection, sender, recipient);
        if Comparison::new(baseline, &running).new_refusal(&envelope).await.is_none() {
            return reply;
        }
        grace.note_refusal(recipient.unwrap_or(sender));
        reply.softened()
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
        self.record_refusal(rejection);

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
        let user = self.dialogue.connection.authenticated.as_ref();
        let mail = RefusedMail {
            recipients,
            message_id,
            accounts,
            sender_owner: rejection.sender.map_or(Owner::Unrecorded, |sender| policy.owner(sender)),
            user_owner: user.map_or(Owner::Unrecorded, |user| policy.owner_of_login(user)),
        };
        self.front.events.rejected_for(&self.peer(), &rejection, mail);
    }
}
