//! Remembers the relay hosts that simulations have found, because printers and applications open a new
//! connection for each message.
//!
//! Rules may trust a host only for some senders, with TLS, or after some greeting. So an answer is
//! reused only for exactly the same question. Strangers are not remembered: they seldom repeat one.

use std::net::SocketAddr;

use ppsw_base::{Clock as _, SystemClock};
use ppsw_mail::AddrSpec;

use super::{Configuration, EvaluationContext};
use crate::{acl::connection::Connection, clients::Reputation, memo::Memo};

const QUESTIONS_MAX: usize = 256;

/// The questions to which the answer was that the client is a relay host.
#[derive(Debug, Default)]
pub(super) struct RelayHosts(Memo<Option<Box<Question>>, QUESTIONS_MAX>);

/// All that a simulation can read, apart from the configuration.
#[derive(PartialEq)]
pub(super) struct Question {
    connection: Connection,
    sender: String,
    reputation: Reputation,
    is_guard_on: bool,
}

impl Question {
    pub(super) fn new(
        policy: &Configuration,
        connection: &Connection,
        sender: &str,
        eval_context: &EvaluationContext,
    ) -> Self {
        let client = connection.client.ip();
        let domain = AddrSpec::new(sender).domain();
        Self {
            // Only policy services get the port, and a simulation asks neither them nor the queue.
            connection: Connection {
                client: SocketAddr::new(client, 0),
                queue_length: None,
                was_relay_host: false,
                ..connection.clone()
            },
            sender: sender.to_owned(),
            reputation: eval_context.clients.unexplained_reputation(
                client,
                domain,
                SystemClock.now(),
            ),
            is_guard_on: policy.definitions.guard.is_on(),
        }
    }

    fn key(&self) -> (SocketAddr, &str) {
        (self.connection.client, &self.sender)
    }
}

impl RelayHosts {
    /// Whether an earlier question has the same client and sender. Unlike [`Question::new`], this
    /// copies nothing.
    pub(super) fn may_contain(&self, connection: &Connection, sender: &str) -> bool {
        let key = (SocketAddr::new(connection.client.ip(), 0), sender);
        self.0.slot(key).is_some_and(|slot| slot.as_ref().is_some_and(|known| known.key() == key))
    }

    pub(super) fn contains(&self, question: &Question) -> bool {
        self.0.slot(question.key()).is_some_and(|slot| slot.as_deref() == Some(question))
    }

    pub(super) fn insert(&self, question: Question) {
        if let Some(mut slot) = self.0.slot(question.key()) {
            *slot = Some(Box::new(question));
        }
    }
}

#[cfg(test)]
mod tests;
