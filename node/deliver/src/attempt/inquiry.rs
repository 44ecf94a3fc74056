//! Asks one of our next hops whether it refuses only this mail, or other mail too.
//!
//! A store that refuses a stranger's mail for our users may have a filter against that stranger, may
//! have lost these users, or may be broken. Its reply does not tell which, but callouts do. They
//! change nothing for the mail itself, and only the verdict on the flow of mail uses them.

use std::time::Duration;

use ppsw_base::{Blame, HopKind, MutexExt as _};
use ppsw_client::envelope::{DeliveryAnswer, RecipientResult};
use ppsw_mail::AddrSpec;
use ppsw_mail::smtp::{
    ServerReply,
    scope::{Scope, Step},
};
use ppsw_policy::{Answer, CalloutOptions, CalloutRequest, route::Destination};
use ppsw_spool::queue::QueuedMessage;

use super::{
    flow::{asks_for_patience, is_known_mailbox, next_hop_of},
    hop_memory::{Accepted, Hop},
    plan::Delivery,
};
use crate::{context::DeliveryContext, traits::Routing};

/// The answer about the last accepted envelope is reused for this long.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

/// The refusal is not recorded before the callouts have ended, so they must be short.
const CALLOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the reply that has refused a sender or a recipient.
fn refusal_of_envelope(sent: &DeliveryAnswer) -> Option<&ServerReply> {
    let (RecipientResult::Deferred { why, .. } | RecipientResult::Failed(why)) = &sent.answer
    else {
        return None;
    };
    why.reply.as_deref().filter(|reply| matches!(reply.step, Step::Mail | Step::Rcpt))
}

impl DeliveryContext {
    /// Finds out who is to blame for the refused senders or recipients of a transaction.
    pub(super) async fn inquire(
        &self,
        message: &QueuedMessage,
        routing: &dyn Routing,
        delivery: &Delivery,
        answers: &[DeliveryAnswer],
    ) -> Option<Blame> {
        let destination = &delivery.destination;
        let next_hop = next_hop_of(routing, Some(destination), delivery.addresses.first()?);
        let is_ours = next_hop.kind != HopKind::ForeignDomain && !destination.hosts.is_empty();
        if !is_ours || destination.client.is_content_filter || message.envelope.sender.is_empty() {
            return None;
        }
        let hop = self.hop_memory.hop(next_hop.name);
        let is_own = message.is_from_own_sender();
        let mut pairs = delivery.addresses.iter().zip(answers);

        let is_delivered =
            |sent: &DeliveryAnswer| matches!(sent.answer, RecipientResult::Delivered(_));
        if let Some((address, _)) = pairs.clone().find(|(_, sent)| is_delivered(sent)) {
            // A smarthost need not accept the postmaster as a sender, but a store does.
            if is_own || routing.is_own_domain(AddrSpec::new(&address.rcpt.address).domain()) {
                let own_sender = is_own.then(|| delivery.sender_without_verp().into_owned());
                let recipient = address.rcpt.address.clone();
                *hop.accepted.locked() = Some(Accepted { own_sender, recipient });
            }
            // The hop has nothing against the sender.
            return Some(Blame::Mailbox);
        }

        let (address, reply) =
            pairs.find_map(|(to, sent)| Some((to, refusal_of_envelope(sent)?)))?;
        if asks_for_patience(reply, next_hop.kind, is_own) {
            return None;
        }
        let inquiry = Inquiry {
            context: self,
            destination,
            reply,
            postmaster: format!("postmaster@{}", routing.options().qualify_domain),
        };
        let recipient = &address.rcpt.address;
        // An address that does not exist would be refused to anybody.
        let doubts_sender =
            !is_own && (reply.code < 500 || is_known_mailbox(message, routing, address));
        let is_for_us = routing.is_own_domain(AddrSpec::new(recipient).domain());
        // This is boxed, so that the transactions which succeed do not pay for its size.
        Box::pin(inquiry.run(&hop, recipient, doubts_sender && is_for_us)).await
    }
}

/// The questions that follow one refusal.
struct Inquiry<'a> {
    context: &'a DeliveryContext,
    destination: &'a Destination,
    reply: &'a ServerReply,
    postmaster: String,
}

impl Inquiry<'_> {
    /// `doubts_sender` says that the hop may have refused `recipient` only because of a stranger.
    async fn run(&self, hop: &Hop, recipient: &str, doubts_sender: bool) -> Option<Blame> {
        if self.ask_about_accepted(hop, recipient).await.is_some_and(|it| self.is_refusal(&it)) {
            return Some(Blame::Hop);
        }
        if !doubts_sender {
            return None;
        }
        let answer = self.ask(&self.postmaster, recipient).await;
        Some(if self.is_refusal(&answer) { Blame::Mailbox } else { Blame::Message })
    }

    /// Asks about the envelope that the hop has accepted last, unless that was for `refused`.
    async fn ask_about_accepted(&self, hop: &Hop, refused: &str) -> Option<Answer> {
        let accepted = hop.accepted.locked().clone();
        let Accepted { own_sender, recipient } =
            accepted.filter(|it| !it.recipient.eq_ignore_ascii_case(refused))?;
        let clock = &self.context.deps.clock;
        let mut latest = hop.answer.lock().await;
        latest
            .take_if(|(at, _)| clock.now().0.abs_diff(at.0) >= ANSWER_LIFETIME.as_millis() as u64);
        if latest.is_none() {
            let answer =
                self.ask(own_sender.as_ref().unwrap_or(&self.postmaster), &recipient).await;
            *latest = Some((clock.now(), answer));
        }
        latest.as_ref().map(|(_, answer)| answer.clone())
    }

    async fn ask(&self, sender: &str, recipient: &str) -> Answer {
        let options = CalloutOptions {
            no_cache: true,
            command_timeout: CALLOUT_TIMEOUT,
            maxwait: Some(CALLOUT_TIMEOUT),
            ..CalloutOptions::default()
        };
        let request = CalloutRequest {
            address: recipient,
            destination: self.destination,
            reverse_path: sender,
            calls_back: false,
            options: &options,
        };
        self.context.deps.callouts.ask(request).await
    }

    /// Whether an answer refuses as firmly as the hop has refused the message.
    fn is_refusal(&self, answer: &Answer) -> bool {
        match answer {
            Answer::Yes => false,
            Answer::No(_) => self.reply.code >= 500,
            // A callout gives this answer to every refusal that is not about the address.
            Answer::Later(_) => {
                self.reply.code < 500 || self.reply.meaning().scope != Scope::Recipient
            }
        }
    }
}
