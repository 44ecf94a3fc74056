//! Sends the same envelopes to another mail server and to a node, and records what becomes of them.

pub(crate) mod node;
mod secure;
pub(crate) mod world;

use std::{collections::BTreeSet, net::SocketAddr};

use ppsw_tests::{client::Client, envelopes::Envelope};

use self::world::{Delivery, World};

/// The number of clients at a time.
const CLIENTS: usize = 4;

/// The fate of a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The first digit of the reply that decided about each recipient.
    pub(crate) classes: Vec<u16>,
    pub(crate) deliveries: BTreeSet<Delivery>,
    /// Whether it is held or deferred.
    pub(crate) waits: bool,
}

pub(crate) trait Server {
    fn address(&self, submission: bool) -> SocketAddr;

    /// Waits until every message has been tried, and returns the ids of those that are still queued.
    fn settle(&self) -> BTreeSet<String>;
}

/// Writes the message for an envelope and an id, with its final dot.
pub(crate) type Content = fn(&Envelope, &str) -> String;

/// Sends all envelopes to a server. Returns the outcome of each, and the replies that led to it.
pub(crate) fn run(
    server: &dyn Server,
    name: &str,
    envelopes: &[Envelope],
    content: Content,
    world: &World,
) -> Vec<(Outcome, Vec<String>)> {
    let id = |index: usize| format!("{name}-{index}");
    let addresses = [server.address(false), server.address(true)];
    let mut replies: Vec<(usize, Vec<(u16, String)>)> = std::thread::scope(|scope| {
        let client = |first: usize| {
            let share = envelopes.iter().enumerate().skip(first).step_by(CLIENTS);
            let send = move |(index, envelope): (usize, &Envelope)| {
                (
                    index,
                    session(
                        addresses[usize::from(envelope.submission)],
                        envelope,
                        &content(envelope, &id(index)),
                    ),
                )
            };
            scope.spawn(move || share.map(send).collect::<Vec<_>>())
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    replies.sort();
    let waiting = server.settle();
    let outcome = |(index, replies): (usize, Vec<(u16, String)>)| {
        let classes = replies.iter().map(|(code, _)| code / 100).collect();
        let id = id(index);
        let outcome =
            Outcome { classes, deliveries: world.deliveries(&id), waits: waiting.contains(&id) };
        (outcome, replies.into_iter().map(|(code, text)| format!("{code} {text}")).collect())
    };
    replies.into_iter().map(outcome).collect()
}

/// Sends a message, and returns the reply that decided about each recipient.
fn session(server: SocketAddr, envelope: &Envelope, content: &str) -> Vec<(u16, String)> {
    let mut client = Client::connect_from(envelope.client, server).unwrap();
    let mut say = |text: &str| {
        let reply = client.command(text).unwrap_or_else(|error| panic!("{envelope:?}: {error}"));
        (reply.code, reply.text)
    };
    for command in [format!("EHLO {}", envelope.helo), format!("MAIL FROM:<{}>", envelope.sender)] {
        let reply = say(&command);
        if reply.0 != 250 {
            return vec![reply; envelope.recipients.len()];
        }
    }
    let mut replies: Vec<_> =
        envelope.recipients.iter().map(|to| say(&format!("RCPT TO:<{to}>"))).collect();
    if replies.iter().any(|reply| reply.0 == 250) {
        let mut last = say("DATA");
        if last.0 == 354 {
            last = say(content);
        }
        replies.iter_mut().filter(|reply| reply.0 == 250).for_each(|reply| reply.clone_from(&last));
    }
    client.quit();
    replies
}
