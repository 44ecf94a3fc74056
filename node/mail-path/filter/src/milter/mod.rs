//! Milters, as Sendmail and Postfix use them: the MTA's side of version 6 of the protocol.
//!
//! This file has the *chain* of one SMTP session: the milters that are asked, in order, about each
//! command as it arrives. Each has its own [`Conversation`]. A milter outside the chain can still
//! check a message, for which the session so far is replayed to it.

mod conversation;
mod link;
mod macros;
mod packet;
mod response;
mod step;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use ppsw_policy::{Filter, FilterResult, Verdict};
use tokio::time::Instant;

use self::conversation::Conversation;
pub(crate) use self::link::Link;
pub use self::{conversation::Event, link::Message};
use crate::{
    Facts,
    scan::{Filters, record_metrics},
};

/// The milters of one SMTP session.
#[derive(Debug)]
pub struct Milters {
    filters: Filters,
    /// Those that are asked about each command, in this order.
    chain: Vec<Conversation>,
    /// `MAIL` was given, and the milters have not been told to forget it.
    in_message: bool,
}

/// A milter's opinion of a message.
#[derive(Clone, Debug)]
pub struct MilterResult {
    /// The result for all recipients that are not refused.
    pub result: FilterResult,
    /// Refusals of single recipients, by their number, that came too late for the reply to `RCPT`.
    pub refused: Vec<(usize, FilterResult)>,
}

impl Milters {
    #[must_use]
    pub const fn new(filters: Filters) -> Self {
        Self { filters, chain: Vec::new(), in_message: false }
    }

    /// Chooses the milters that are asked about commands. Call it only between messages.
    /// Those that stay in the chain keep their conversations, and the others are told to quit.
    pub async fn choose(&mut self, chain: &[Arc<Filter>]) {
        let mut former_chain = std::mem::take(&mut self.chain);
        for filter in chain {
            let milter = match former_chain.iter().position(|milter| milter.filter == *filter) {
                Some(index) => former_chain.remove(index),
                None => self.new_conversation(filter),
            };
            self.chain.push(milter);
        }
        for milter in &mut former_chain {
            milter.quit().await;
        }
    }

    /// Asks the chain about a command. Returns the first refusal; later milters are not asked then.
    pub async fn refusal(&mut self, event: Event<'_>, facts: &Facts) -> Option<FilterResult> {
        self.in_message |= matches!(event, Event::Mail);
        for milter in &mut self.chain {
            let begun = Instant::now();
            let Some(decision) = milter.ask(event, facts).await else { continue };
            match decision.verdict {
                Verdict::Accept => {}
                // The client must not notice a discard, so it is not a refusal.
                Verdict::Discard => break,
                // The rules have already refused this recipient, and their reply stands.
                _ if matches!(event, Event::RefusedRcpt(_)) => break,
                _ => {
                    if matches!(event, Event::Mail | Event::Data) {
                        record_metrics(&milter.filter, &decision, begun);
                    }
                    return Some(decision);
                }
            }
        }
        None
    }

    /// Lets a milter check the message. If it is not in the chain, it is first told the session.
    pub async fn check(
        &mut self,
        filter: &Arc<Filter>,
        facts: &Facts,
        message: Message<'_>,
    ) -> MilterResult {
        if let Some(discard) = self.discard_before(filter) {
            return MilterResult { result: discard.clone(), refused: Vec::new() };
        }

        // This temporary conversation is used only if the milter is not in the chain.
        let mut outside_chain = self.new_conversation(filter);
        let in_chain = self.chain.iter_mut().find(|milter| milter.filter == *filter);
        let milter = in_chain.unwrap_or(&mut outside_chain);
        let begun = Instant::now();
        let result = milter.ask(Event::Message(message), facts).await.unwrap_or_default();
        record_metrics(filter, &result, begun);
        let refused = milter.late_refusals.clone();
        outside_chain.quit().await;
        MilterResult { result, refused }
    }

    /// Ends the current message, if there is one, whatever has become of it.
    pub async fn end_message(&mut self) {
        if std::mem::take(&mut self.in_message) {
            for milter in &mut self.chain {
                milter.end_message().await;
            }
        }
    }

    /// Tells the milters that a greeting does not count any more.
    pub async fn end_greeting(&mut self) {
        for milter in &mut self.chain {
            milter.abort().await;
        }
    }

    /// Ends the session.
    pub async fn quit(&mut self) {
        self.end_message().await;
        self.choose(&[]).await;
    }

    /// Returns the decision of an earlier milter to discard the message, which ends the chain.
    fn discard_before(&self, filter: &Arc<Filter>) -> Option<&FilterResult> {
        let earlier = self.chain.iter().take_while(|milter| milter.filter != *filter);
        let mut decisions = earlier.filter_map(|milter| milter.message_decision.as_ref());
        decisions.find(|decision| decision.verdict == Verdict::Discard)
    }

    fn new_conversation(&self, filter: &Arc<Filter>) -> Conversation {
        Conversation::new(Arc::clone(filter), self.filters.milter_servers(filter))
    }
}
