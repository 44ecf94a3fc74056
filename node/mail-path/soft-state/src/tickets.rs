//! The messages that this node has at a content filter right now.
//!
//! Each carries a random ticket in its header, by which it gets its provenance back when it
//! returns. A ticket ends with the transaction that has taken it to the filter, so a copy in a
//! bounce or a quarantine is worthless. A crash loses nothing: the original is still in the queue.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use ppsw_base::{Envelope, MutexExt as _, Origin, Owner, Provenance, Recipient, TlsDemand};
use ppsw_mail::{AddrSpec, message::TICKET_FIELD};

/// The facts about a message that SMTP cannot carry through a filter.
#[derive(Debug)]
pub struct Original {
    pub origin: Origin,
    pub provenance: Provenance,
    pub tls: TlsDemand,
    pub user_owner: Owner,
    pub sender_owner: Owner,
    pub label: String,
    pub application: Option<Box<ppsw_base::ApplicationMail>>,
    sender: String,
    /// The recipients that go to the filter, each with the address that the sender has used.
    recipients: Vec<Recipient>,
}

impl Original {
    /// Describes a message for those recipients that go to the filter together.
    pub fn new(envelope: &Envelope, recipients: Vec<Recipient>) -> Self {
        Self {
            origin: envelope.origin.clone(),
            provenance: envelope.provenance.clone().unwrap_or_default(),
            tls: envelope.tls,
            user_owner: envelope.user_owner.clone(),
            sender_owner: envelope.sender_owner.clone(),
            label: envelope.label.clone(),
            application: envelope.application.clone(),
            sender: envelope.sender.clone(),
            recipients,
        }
    }

    pub fn is_for(&self, address: &str) -> bool {
        self.recipient(address).is_some()
    }

    pub fn recipient(&self, address: &str) -> Option<&Recipient> {
        self.recipients.iter().find(|known| AddrSpec::new(&known.address).is_same(address))
    }

    pub fn is_from(&self, address: &str) -> bool {
        AddrSpec::new(&self.sender).is_same(address)
    }
}

/// The valid tickets. There is at most one for each running transaction.
#[derive(Clone, Debug, Default)]
pub struct Tickets(Arc<Mutex<HashMap<u128, Arc<Original>>>>);

/// The ticket comes from another node, which alone knows the message.
#[derive(Debug)]
pub struct OtherNode;

impl Tickets {
    /// Registers a message that is about to go to a filter, under a new random number.
    pub fn issue(&self, original: Original) -> Ticket<'_> {
        let number = rand::random();
        self.0.locked().insert(number, Arc::new(original));
        Ticket { tickets: self, number }
    }

    /// Returns the message for the `value` of a ticket's header field, or `None` if the ticket is
    /// not valid now. Fails if its issuer is not `node`, which is the name of this node.
    pub fn find(&self, value: &str, node: &str) -> Result<Option<Arc<Original>>, OtherNode> {
        let mut words = value.split_whitespace();
        let number = words.next().and_then(|word| u128::from_str_radix(word, 16).ok());
        if words.next().is_some_and(|issuer| issuer != node) {
            return Err(OtherNode);
        }
        Ok(number.and_then(|number| self.0.locked().get(&number).cloned()))
    }

    /// Whether any message that is at a filter now satisfies `test`.
    pub fn any(&self, test: impl Fn(&Original) -> bool) -> bool {
        self.0.locked().values().any(|original| test(original))
    }
}

/// A ticket that is valid until it is dropped. A filter may return several copies with it.
pub struct Ticket<'a> {
    tickets: &'a Tickets,
    number: u128,
}

impl Ticket<'_> {
    /// Returns the header field that carries the ticket: its number in hex, and the issuing node.
    pub fn field(&self, node: &str) -> String {
        format!("{TICKET_FIELD}: {:032x} {node}\r\n", self.number)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.tickets.0.locked().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_may_change_the_quoting() {
        let envelope = Envelope { sender: "\"anna\"@x".into(), ..Envelope::default() };
        let recipient = Recipient { address: "taro..yamada@x".to_owned(), ..Recipient::default() };
        let original = Original::new(&envelope, vec![recipient]);
        assert!(original.is_for("\"taro..yamada\"@x") && original.is_from("anna@x"));
    }

    #[test]
    fn ticket_is_valid_on_one_node_during_one_transaction() {
        let tickets = Tickets::default();
        let recipient = Recipient { address: "a@x".to_owned(), ..Recipient::default() };
        let ticket = tickets.issue(Original::new(&Envelope::default(), vec![recipient]));
        let field = ticket.field("one");
        let value = &field[TICKET_FIELD.len() + 1..];
        let original = tickets.find(value, "one").unwrap().unwrap();
        assert!(original.is_for("a@x") && !original.is_for("b@x"));
        assert!(tickets.find(value, "two").is_err());
        assert!(tickets.find("0 one", "one").unwrap().is_none());
        drop(ticket);
        assert!(tickets.find(value, "one").unwrap().is_none());
    }
}
