//! The questions that both programs are asked about a policy.

use std::collections::BTreeSet;

use super::{
    addresses::{self, Shape},
    grammar,
    policy::Policy,
};
use crate::work::Dice;

/// Each sender needs a process of its own for `route`, which makes senders expensive.
const ROUTED_SENDERS: usize = 4;
const RECIPIENTS_PER_SENDER: usize = 3;

pub(super) struct Trial {
    pub(super) policy: Policy,
    /// The envelopes of each of these have the same sender.
    pub(super) routes: Vec<Batch>,
    pub(super) sessions: Vec<Batch>,
}

/// The envelopes that one process answers.
pub(super) struct Batch {
    pub(super) client: Client,
    pub(super) envelopes: Vec<Envelope>,
}

pub(super) struct Envelope {
    pub(super) sender: String,
    pub(super) recipient: String,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Client {
    Stranger,
    Machine,
    User,
}

const CLIENTS: [Client; 3] = [Client::Stranger, Client::Machine, Client::User];

impl Client {
    fn usual_sender(self) -> &'static str {
        match self {
            Self::Stranger => "anna@far.example",
            Self::Machine | Self::User => "anna@example.edu",
        }
    }
}

/// A larger count only adds trials, so a long run includes the short one.
pub(super) fn generate(seed: u64, count: usize) -> Vec<Trial> {
    let mut dice = Dice::new(seed, "offline");
    (0..count).map(|_| Trial::new(&mut dice)).collect()
}

impl Trial {
    fn new(dice: &mut Dice) -> Self {
        let text = grammar::policy(dice);
        let policy = Policy::parse(&text);
        let mut shapes = addresses::shapes(&policy);
        let recipients = addresses_of(&shapes, dice);
        // Rewriting rules see the sender too, but `route` does not apply them to it.
        let routes_by_sender = text.contains("sender") && text.contains("router:");
        let senders = if text.contains("sender") {
            shapes.push(Shape::new("*@far.example"));
            addresses_of(&shapes, dice)
        } else {
            recipients.clone()
        };

        let client = dice.deal("client of a route", &CLIENTS);
        let mut routes = vec![Batch::new(client, client.usual_sender(), &recipients)];
        if routes_by_sender {
            routes.push(Batch::new(Client::Stranger, "", &recipients));
            for _ in 0..ROUTED_SENDERS {
                let client = dice.deal("client of a route", &CLIENTS);
                let some = (0..RECIPIENTS_PER_SENDER).map(|_| dice.pick(&recipients));
                let some = Vec::from_iter(some);
                routes.push(Batch::new(client, &dice.pick(&senders), &some));
            }
        }

        let mut sessions = Vec::new();
        let own_client = dice.deal("own client", &[Client::Machine, Client::User]);
        for client in [Client::Stranger, own_client] {
            sessions.push(Batch::session(client, &senders, &recipients, dice));
        }
        Self { policy, routes, sessions }
    }

    /// Describes the check, and then each envelope of the routes and the sessions.
    pub(super) fn descriptions(&self) -> Vec<String> {
        let policy = self.policy.description();
        let mut descriptions = vec![format!("{policy}policy check")];
        for (command, batches) in [("route", &self.routes), ("session", &self.sessions)] {
            for Batch { client, envelopes } in batches {
                let client = format!("{client:?}").to_lowercase();
                descriptions.extend(envelopes.iter().map(|Envelope { sender, recipient }| {
                    format!(
                        "{policy}{command} of a {client}\n\
                         MAIL FROM:<{sender}>\nRCPT TO:<{recipient}>"
                    )
                }));
            }
        }
        descriptions
    }
}

impl Batch {
    fn new(client: Client, sender: &str, recipients: &[String]) -> Self {
        let envelopes = recipients.iter().map(|recipient| Envelope::new(sender, recipient));
        Self { client, envelopes: envelopes.collect() }
    }

    /// Tries a share of the recipients and of the senders, each with a usual counterpart.
    fn session(client: Client, senders: &[String], recipients: &[String], dice: &mut Dice) -> Self {
        let mut batch = Self::new(client, "", &[dice.pick(recipients)]);
        batch.envelopes.push(Envelope::new(client.usual_sender(), "anna@example.edu"));
        for recipient in recipients.iter().filter(|_| dice.one_in(2)) {
            batch.envelopes.push(Envelope::new(client.usual_sender(), recipient));
        }
        for sender in senders.iter().filter(|_| dice.one_in(4)) {
            batch.envelopes.push(Envelope::new(sender, "anna@example.edu"));
        }
        batch
    }
}

impl Envelope {
    fn new(sender: &str, recipient: &str) -> Self {
        Self { sender: sender.to_owned(), recipient: recipient.to_owned() }
    }
}

fn addresses_of(shapes: &[Shape], dice: &mut Dice) -> Vec<String> {
    let addresses = shapes.iter().flat_map(|shape| shape.addresses(dice));
    Vec::from_iter(BTreeSet::from_iter(addresses))
}
