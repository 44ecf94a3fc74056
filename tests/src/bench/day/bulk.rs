//! Small messages in large numbers. The sink only counts them.

use std::{
    collections::{HashSet, VecDeque},
    io,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use tokio::task::JoinSet;

use super::{clients, sink::Delivery, tls, world::UNFILTERED};
use crate::{
    bench::{
        Relay,
        load::{ERRORS_MAX, MANY},
        time_for,
    },
    wait_for,
};

/// Identifies a message by its number, sender and recipient.
const FIELD: &str = "\r\nX-Bulk: ";
const LINE: &str = "This line and its copies give a bulk message a body of 4 KiB..\r\n";
const LINES: usize = 64;
/// Sessions that fill a queue.
const FILLING_SESSIONS: usize = 60;

/// Messages from one sender, with one recipient each.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) client: Ipv4Addr,
    pub(super) sender: &'static str,
    /// Returns the recipient of the message with this number.
    pub(super) recipient: fn(usize) -> String,
    pub(super) messages: usize,
    pub(super) sessions: usize,
}

impl Batch {
    /// Spreads the messages evenly over `time`, or takes longer if the server is too slow.
    pub(super) async fn send(self, addresses: Vec<SocketAddr>, time: Duration) {
        let begun = Instant::now();
        let session = |first| self.session(addresses[first % addresses.len()], first, begun, time);
        let mut sessions: JoinSet<_> = (0..self.sessions).map(session).collect();
        while let Some(ended) = sessions.join_next().await {
            ended.unwrap().unwrap_or_else(|error| panic!("mail from {}: {error}", self.sender));
        }
    }

    async fn session(
        self,
        address: SocketAddr,
        first: usize,
        begun: Instant,
        time: Duration,
    ) -> io::Result<()> {
        let mut numbers: VecDeque<usize> = (first..self.messages).step_by(self.sessions).collect();
        let mut errors = 0;
        while !numbers.is_empty() {
            match self.connection(address, &mut numbers, begun, time).await {
                Ok(()) => errors = 0,
                Err(error) if errors == ERRORS_MAX => return Err(error),
                Err(error) => {
                    errors += 1;
                    eprintln!("mail from {} is sent again: {error}", self.sender);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
        Ok(())
    }

    /// Sends the first messages, and removes the numbers of those that are accepted.
    async fn connection(
        self,
        address: SocketAddr,
        numbers: &mut VecDeque<usize>,
        begun: Instant,
        time: Duration,
    ) -> io::Result<()> {
        let tls = tls::connector();
        let body = LINE.repeat(LINES);
        let from = self.sender;
        let mut wire = clients::greet(address, &tls, self.client, "bulk.site.example").await?;
        for _ in 0..MANY {
            let Some(&number) = numbers.front() else { break };
            let due = begun + time.mul_f64(number as f64 / self.messages as f64);
            tokio::time::sleep_until(due.into()).await;
            let to = (self.recipient)(number);
            let envelope = format!("MAIL FROM:<{from}>\r\nRCPT TO:<{to}>\r\nDATA\r\n");
            clients::begin(&mut wire, &envelope, 1).await?;
            wire.say(&format!(
                "From: {from}\r\nTo: {to}\r\nSubject: Notice {number}\r\n\
                 Date: Mon, 7 Dec 2026 09:00:00 +0000\r\nMessage-ID: <{number}.{from}>\
                 {FIELD}{number} {from} {to}\r\n\r\n{body}.\r\n"
            ));
            wire.hear("250").await?;
            numbers.pop_front();
        }
        wire.say("QUIT\r\n");
        wire.hear("221").await
    }
}

/// Fills a queue with mail for hosts that are down, and waits until all of it is deferred. To save
/// time, this mail is neither checked nor signed.
pub(super) fn fill(relay: &dyn Relay, messages: usize, recipient: fn(usize) -> String) {
    let begun = Instant::now();
    let sender = "earlier@domain1.example";
    let batch =
        Batch { client: UNFILTERED, sender, recipient, messages, sessions: FILLING_SESSIONS };
    clients::runtime().block_on(batch.send(relay.addresses(), Duration::ZERO));
    wait_for("the mail to be deferred", time_for(messages), || {
        (relay.deferred() >= messages && relay.queued() >= messages).then_some(())
    });
    rustix::fs::sync();
    eprintln!("{messages} messages were accepted and deferred in {:.0?}", begun.elapsed());
}

/// The bulk messages that have reached the sink.
#[derive(Default)]
pub(super) struct Tally {
    seen: HashSet<String>,
    pub(super) first: Option<Instant>,
    fault: Option<String>,
}

impl Tally {
    /// Counts a delivery. Returns false if it is not bulk mail.
    pub(super) fn add(&mut self, delivery: &Delivery) -> bool {
        let Some((_, rest)) = delivery.header.split_once(FIELD) else { return false };
        let name = rest.lines().next().unwrap_or_default();
        self.first.get_or_insert(delivery.at);
        let fault = if !self.seen.insert(name.to_owned()) {
            "twice"
        } else if !delivery.tls {
            "without TLS"
        } else if delivery.body_bytes != LINE.len() * LINES {
            "with a body of another length"
        } else if delivery.recipients != [name.rsplit(' ').next().unwrap_or_default()] {
            "for other recipients"
        } else {
            return true;
        };
        self.fault.get_or_insert_with(|| format!("message {name} arrived {fault}"));
        true
    }

    /// Returns the number of messages. Fails if one was damaged or duplicated.
    pub(super) fn count(&self) -> usize {
        assert_eq!(self.fault, None);
        self.seen.len()
    }
}
