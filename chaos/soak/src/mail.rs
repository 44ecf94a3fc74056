//! Sends a university's mail, and checks that none is lost. New clients, senders and destinations
//! keep appearing, so that any state that the relay keeps about them for ever shows up as growth.

use std::{
    collections::HashSet,
    fmt, fs, io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE},
    sink::{self, ID_FIELD},
    wait_for,
};
use rand::{RngExt as _, SeedableRng, rngs::StdRng};

use crate::university::{self, DOMAIN, LISTS, NEGLECTED};

/// The largest number of SMTP sessions that run at once.
const SESSIONS: usize = 8;
/// This many people join a list in each half of a day, and as many leave one.
const JOINERS: u32 = 5;
/// They leave after this many halves of a day.
const STAY: u32 = 20;
/// How long the mail of one round may take to arrive.
const ARRIVAL: Duration = Duration::from_secs(600);

struct Message {
    client: Ipv4Addr,
    server: SocketAddr,
    sender: String,
    recipient: String,
    subject: String,
    bytes: usize,
    expectation: Expectation,
}

/// What the relay must do with a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expectation {
    Arrives,
    Refused,
    /// It is accepted, and then bounces, expires or is answered by a list.
    Accepted,
}

/// Sends mail in rounds, one for each half of a day, and keeps the totals of the run.
#[derive(Default)]
pub(crate) struct Traffic {
    rounds: u32,
    sent: u64,
    deliveries: u64,
    signed: u64,
    confirmations: u64,
}

impl Traffic {
    /// Sends `count` messages, and waits for those that can be delivered.
    pub(crate) fn send(&mut self, cluster: &Cluster, day: u32, count: u32) {
        self.rounds += 1;
        let mut rng = StdRng::seed_from_u64(self.rounds.into());
        let mut messages = self.subscriptions(cluster, &mut rng);
        messages.extend((0..count).map(|_| ordinary(cluster, day, &mut rng)));
        let mut missing = self.submit(&messages);
        let mut replies = Vec::new();
        wait_for("all mail to arrive", ARRIVAL, || {
            self.collect(cluster, &mut missing, &mut replies, &mut rng);
            missing.is_empty().then_some(())
        });
        self.confirmations += replies.len() as u64;
        self.submit(&replies);
    }

    /// Returns this round's requests to join and leave lists.
    fn subscriptions(&self, cluster: &Cluster, rng: &mut StdRng) -> Vec<Message> {
        let mut messages = Vec::new();
        let rounds = [(Some(self.rounds), "join"), (self.rounds.checked_sub(STAY), "leave")];
        for (round, command) in rounds {
            for number in round.iter().flat_map(|round| round * JOINERS..(round + 1) * JOINERS) {
                let person = format!("joiner{number}@people.example.net");
                let address = format!("list{}-{command}@lists.{DOMAIN}", number % LISTS);
                messages.push(incoming(cluster, rng, person, address, Expectation::Accepted));
            }
        }
        messages
    }

    /// Submits the messages in parallel, and returns the ids of those that must arrive.
    fn submit(&mut self, messages: &[Message]) -> HashSet<String> {
        let numbered: Vec<_> = (self.sent..).map(|id| id.to_string()).zip(messages).collect();
        self.sent += messages.len() as u64;
        std::thread::scope(|scope| {
            for share in numbered.chunks(numbered.len() / SESSIONS + 1) {
                scope.spawn(move || share.iter().for_each(|(id, message)| message.submit(id)));
            }
        });
        let due =
            numbered.into_iter().filter(|(_, message)| message.expectation == Expectation::Arrives);
        due.map(|(id, _)| id).collect()
    }

    /// Empties the sink, and prepares a reply to each request for confirmation.
    fn collect(
        &mut self,
        cluster: &Cluster,
        missing: &mut HashSet<String>,
        replies: &mut Vec<Message>,
        rng: &mut StdRng,
    ) {
        for file in fs::read_dir(cluster.file.sink.maildir.join("new")).unwrap().flatten() {
            let content = fs::read(file.path()).unwrap();
            fs::remove_file(file.path()).unwrap();

            missing.remove(&field(&content, ID_FIELD));
            self.deliveries += 1;
            self.signed += u64::from(!field(&content, "DKIM-Signature").is_empty());

            let senders = format!("{} {}", field(&content, "Reply-To"), field(&content, "From"));
            if let Some(to) = senders.split(['<', '>', ' ']).find(|to| to.contains("-confirm+")) {
                let person = field(&content, "X-Sink-Recipient").replace(['<', '>'], "");
                let reply = incoming(cluster, rng, person, to.to_owned(), Expectation::Accepted);
                let subject = format!("Re: {}", field(&content, "Subject"));
                replies.push(Message { subject, ..reply });
            }
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, deliveries, signed, confirmations, .. } = self;
        write!(
            out,
            "{sent} messages were sent, and none was lost. Of {deliveries} deliveries, {signed} \
             were signed. Lists received {confirmations} confirmations."
        )
    }
}

/// Returns the value of a header field, or an empty string if the message lacks it.
fn field(content: &[u8], name: &str) -> String {
    sink::field(content, name).unwrap_or_default()
}

/// Draws a message from the everyday mix of incoming mail, list posts and outgoing mail.
fn ordinary(cluster: &Cluster, day: u32, rng: &mut StdRng) -> Message {
    let user = format!(
        "u{}@{DOMAIN}",
        rng.random_range(university::users(day + 1).start..university::users(day).end)
    );
    // Half of the correspondents are in a hundred domains, and the others in new ones.
    let domain = if rng.random() { rng.random_range(0..100) } else { rng.random::<u32>() };
    let stranger = format!("p{}@d{domain}.example.net", rng.random::<u16>());
    let list = format!("list{}@lists.{DOMAIN}", rng.random_range(0..LISTS));
    let mut message = match rng.random_range(0..1_000) {
        0..550 => incoming(cluster, rng, stranger, user, Expectation::Arrives),
        550..650 => incoming(cluster, rng, stranger, format!("no{user}"), Expectation::Refused),
        650..660 => incoming(cluster, rng, stranger, list, Expectation::Arrives),
        660..662 => incoming(
            cluster,
            rng,
            stranger,
            format!("{NEGLECTED}@lists.{DOMAIN}"),
            Expectation::Accepted,
        ),
        662..667 => {
            outgoing(cluster, rng, user, format!("defer.{stranger}"), Expectation::Accepted)
        }
        667..680 => outgoing(cluster, rng, user, format!("fail.{stranger}"), Expectation::Accepted),
        _ => outgoing(cluster, rng, user, stranger, Expectation::Arrives),
    };
    message.bytes = match rng.random_range(0..1_000) {
        0 => 2 << 20,
        1..50 => rng.random_range(20_000..200_000),
        _ => rng.random_range(500..8_000),
    };
    message
}

/// Returns a message from an outside client to the MX service of a random node.
fn incoming(
    cluster: &Cluster,
    rng: &mut StdRng,
    sender: String,
    recipient: String,
    expectation: Expectation,
) -> Message {
    let client = Ipv4Addr::new(127, rng.random_range(128..200), rng.random(), rng.random());
    let server = cluster.node(rng.random_range(1..=3)).mx;
    Message { client, server, sender, recipient, subject: "News".to_owned(), bytes: 0, expectation }
}

/// Returns a message from a client on campus to the smarthost service of a random node.
fn outgoing(
    cluster: &Cluster,
    rng: &mut StdRng,
    sender: String,
    recipient: String,
    expectation: Expectation,
) -> Message {
    let client = Ipv4Addr::new(127, 100, rng.random(), rng.random());
    let server = cluster.node(rng.random_range(1..=3)).smart;
    Message { client, server, ..incoming(cluster, rng, sender, recipient, expectation) }
}

impl Message {
    /// Submits the message and checks the reply. Retries temporary errors, as a mail server would.
    fn submit(&self, id: &str) {
        let Self { sender, recipient, subject, .. } = self;
        let body = "Nothing but words, to give this message its size.\r\n";
        let content = format!(
            "From: {sender}\r\nTo: {recipient}\r\nSubject: {subject}\r\n\
             Message-ID: <{id}@example.net>\r\n{ID_FIELD}: {id}\r\n\r\n{}",
            body.repeat(self.bytes / body.len() + 1)
        );

        let reply = wait_for(&format!("a final reply for {recipient}"), PATIENCE, || {
            self.send_once(&content).ok().filter(|reply| reply.code / 100 != 4)
        });
        let expected = if self.expectation == Expectation::Refused { 550 } else { 250 };
        assert_eq!(reply.code, expected, "from {sender} to {recipient}: {}", reply.text);
    }

    /// Sends the message in a session of its own. About a quarter of the sessions use TLS.
    fn send_once(&self, content: &str) -> io::Result<Reply> {
        let mut client = Client::connect_from(self.client.into(), self.server)?;
        client.ehlo()?;
        if self.bytes % 4 == 1 {
            client.start_tls()?;
        }

        let reply = client.send(&self.sender, &[&self.recipient], content.as_bytes());
        client.quit();
        reply.map_err(|error| error.source)
    }
}
