//! Asks the server of our own mailboxes whether it refuses only this mail, or other mail too.
//!
//! A store that refuses a stranger's mail for our users may have a filter against that stranger, may
//! have lost these users, or may be broken. Its reply does not tell which, but callouts do. They
//! change nothing for the mail itself, and only the verdict on the flow of mail uses them.

use std::time::Duration;

use ppsw_base::{Blame, MutexExt as _, Status};
use ppsw_client::envelope::{DeliveryAnswer, RecipientResult};
use ppsw_mail::AddrSpec;
use ppsw_mail::smtp::{ServerReply, scope::Step};
use ppsw_policy::{Answer, CalloutOptions, CalloutRequest, route::Destination};
use ppsw_spool::queue::QueuedMessage;

use super::{
    flow::{CAUSED_BY_SIZE, asks_for_patience, is_known_mailbox, next_hop_of},
    hop_memory::Hop,
    plan::Delivery,
};
use crate::{context::DeliveryContext, traits::Routing};

/// The answer about the last accepted recipient is reused for this long.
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
    /// Finds out whom else a hop refuses, after it has refused the sender or recipients of a
    /// transaction: other mailboxes too ([`Blame::Hop`]), other senders to this mailbox
    /// ([`Blame::Mailbox`]), or nobody ([`Blame::Message`]). `None` if that is not known.
    pub(super) async fn inquire(
        &self,
        message: &QueuedMessage,
        routing: &dyn Routing,
        delivery: &Delivery,
        answers: &[DeliveryAnswer],
    ) -> Option<Blame> {
        let destination = &delivery.destination;
        let first = delivery.addresses.first()?;
        // A smarthost is not asked, because it need not accept the postmaster as a sender.
        let is_for_us = |address: &str| routing.is_own_domain(AddrSpec::new(address).domain());
        let is_server = !destination.hosts.is_empty() && !destination.client.is_content_filter;
        if !is_server || message.envelope.sender.is_empty() || !is_for_us(&first.rcpt.address) {
            return None;
        }
        let next_hop = next_hop_of(routing, Some(destination), first);
        let hop = self.hop_memory.hop(next_hop.name);
        let mut pairs =
            delivery.addresses.iter().zip(answers).filter(|(to, _)| is_for_us(&to.rcpt.address));

        let is_delivered =
            |sent: &DeliveryAnswer| matches!(sent.answer, RecipientResult::Delivered(_));
        if let Some((address, _)) = pairs.clone().find(|(_, sent)| is_delivered(sent)) {
            hop.accepted.locked().get_or_insert_default().clone_from(&address.rcpt.address);
            // The hop has nothing against the sender.
            return Some(Blame::Mailbox);
        }

        let (address, reply) =
            pairs.find_map(|(to, sent)| Some((to, refusal_of_envelope(sent)?)))?;
        let is_own = message.is_from_own_sender();
        if asks_for_patience(reply, next_hop.kind, is_own)
            || CAUSED_BY_SIZE.contains(&reply.status.subject_and_detail())
        {
            return None;
        }
        let postmaster = format!("postmaster@{}", routing.options().qualify_domain);
        let inquiry = Inquiry { context: self, destination, reply, postmaster };
        // An address that does not exist would be refused to anybody.
        let doubts_sender =
            !is_own && (reply.code < 500 || is_known_mailbox(message, routing, address));
        // This is boxed, so that the transactions which succeed do not pay for its size.
        Box::pin(inquiry.run(&hop, &address.rcpt.address, doubts_sender)).await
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
        let other = self.ask_about_accepted(hop, recipient).await;
        if other.as_ref().is_some_and(|answer| self.is_same_refusal(answer)) {
            return Some(Blame::Hop);
        }
        if !doubts_sender {
            return (other == Some(Answer::Yes)).then_some(Blame::Mailbox);
        }
        let answer = self.ask(recipient).await;
        Some(if self.is_same_refusal(&answer) { Blame::Mailbox } else { Blame::Message })
    }

    /// Asks about the recipient that the hop has accepted last, unless that was `refused`.
    async fn ask_about_accepted(&self, hop: &Hop, refused: &str) -> Option<Answer> {
        let accepted = hop.accepted.locked().clone();
        let recipient = accepted.filter(|it| !it.eq_ignore_ascii_case(refused))?;
        let clock = &self.context.deps.clock;
        let mut latest = hop.answer.lock().await;
        latest
            .take_if(|(at, _)| clock.now().0.abs_diff(at.0) >= ANSWER_LIFETIME.as_millis() as u64);
        if latest.is_none() {
            let answer = self.ask(&recipient).await;
            *latest = Some((clock.now(), answer));
        }
        latest.as_ref().map(|(_, answer)| answer.clone())
    }

    async fn ask(&self, recipient: &str) -> Answer {
        let options = CalloutOptions {
            no_cache: true,
            command_timeout: CALLOUT_TIMEOUT,
            maxwait: Some(CALLOUT_TIMEOUT),
            ..CalloutOptions::default()
        };
        let request = CalloutRequest {
            address: recipient,
            destination: self.destination,
            reverse_path: &self.postmaster,
            calls_back: false,
            options: &options,
        };
        self.context.deps.callouts.ask(request).await
    }

    /// Whether an answer quotes a reply with the codes that the message has got. A callout can fail
    /// for reasons of its own, such as a timeout or a limit on connections, which prove nothing.
    fn is_same_refusal(&self, answer: &Answer) -> bool {
        let (Answer::No(text) | Answer::Later(text)) = answer else { return false };
        let ServerReply { code, status, step, .. } = *self.reply;
        text.split_whitespace().any(|word| word.parse() == Ok(code))
            && Status::of_reply(code, text, step == Step::Rcpt) == status
    }
}
