//! The mail of the day at a fixed rate. Clients connect on time whether the server keeps up or not.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::{
    Day, check, clients,
    dkim::Fields,
    mail::{Connection, MESSAGES, Message},
    tls,
};
use crate::bench::Latencies;

/// Numbers the messages of a run, in which those of the day repeat.
const SERIAL_FIELD: &str = "X-Serial";
/// The smallest size in each class of messages, in KB. One message in a hundred has about 1 MB or
/// more, so the 99th percentile of all replies says little about the others.
const SIZE_CLASSES: [usize; 4] = [0, 100, 1_000, 5_000];

pub(super) struct Paced {
    pub(super) accepted: usize,
    /// An error for each message that the server did not accept.
    pub(super) refused: Vec<String>,
    /// For each message, the time from when its connection was due until the `250`.
    pub(super) replies: Latencies,
    /// The same times for each of the [`SIZE_CLASSES`] that has occurred.
    pub(super) replies_by_size: BTreeMap<usize, Latencies>,
    /// For each message, the time from the `250` until its last recipient had it.
    pub(super) transits: Latencies,
}

struct Offer {
    serial: usize,
    bytes: usize,
    due: Instant,
    accepted: Result<Instant, String>,
}

impl Day {
    /// Sends `rate` messages a second, and waits for their delivery. Fails unless the server has
    /// done all its work for each message that it accepted.
    pub(super) fn paced(&self, addresses: &[SocketAddr], rate: f64, time: Duration) -> Paced {
        let offers = clients::runtime().block_on(self.offer(addresses, rate, time));
        let mut accepted = BTreeMap::new();
        let mut refused = Vec::new();
        let mut replies = BTreeMap::<usize, Vec<Duration>>::new();
        for offer in offers {
            match offer.accepted {
                Ok(at) => {
                    accepted.insert(offer.serial, at);
                    let class = SIZE_CLASSES.into_iter().rfind(|kb| kb * 1_000 <= offer.bytes);
                    replies.entry(class.unwrap()).or_default().push(at - offer.due);
                }
                Err(error) => refused.push(error),
            }
        }
        let transits = self.transits(&accepted);
        Paced {
            accepted: accepted.len(),
            refused,
            replies: Latencies::of(replies.values().flatten().copied().collect()),
            replies_by_size: replies.into_iter().map(|(kb, it)| (kb, Latencies::of(it))).collect(),
            transits,
        }
    }

    async fn offer(&self, addresses: &[SocketAddr], rate: f64, time: Duration) -> Vec<Offer> {
        let tls = tls::connector();
        let begun = Instant::now();
        let mut sessions = JoinSet::new();
        let mut serial = 0;
        for number in (0..self.mail.connections.len()).cycle() {
            let due = begun + Duration::from_secs_f64(serial as f64 / rate);
            if due >= begun + time {
                break;
            }
            tokio::time::sleep_until(due.into()).await;
            // Every third connection is outgoing, and each node must get its share of those.
            let address = addresses[(number + number / 3) % addresses.len()];
            let mail = Arc::clone(&self.mail);
            let tls = tls.clone();
            sessions.spawn(async move {
                session(address, &tls, &mail.connections[number], serial, due).await
            });
            serial += self.mail.connections[number].messages.len();
        }
        sessions.join_all().await.into_iter().flatten().collect()
    }

    /// Waits until each recipient of the accepted messages has exactly one correct copy.
    fn transits(&self, accepted: &BTreeMap<usize, Instant>) -> Latencies {
        let messages: Vec<&Message> = self.mail.messages().collect();
        let mut missing = BTreeSet::new();
        for serial in accepted.keys() {
            let recipients = &messages[serial % MESSAGES].recipients;
            missing.extend(recipients.iter().map(|to| (*serial, to.clone())));
        }
        let mut transits = BTreeMap::new();
        while let Some(first) = missing.first() {
            self.sink.wait_for(missing.len());
            let deliveries = self.sink.take();
            assert!(!deliveries.is_empty(), "{} copies are missing: {first:?}", missing.len());
            for delivery in deliveries {
                let header = &delivery.header;
                let fields = Fields::parse(header);
                let serial = fields.all(SERIAL_FIELD).first().and_then(|text| text.parse().ok());
                let serial: usize = serial.unwrap_or_else(|| panic!("nobody has sent:\n{header}"));
                check::one(&delivery, &fields, messages[serial % MESSAGES], &self.key)
                    .unwrap_or_else(|fault| panic!("{fault}:\n{header}"));
                // A client may have given up between its final dot and the reply.
                let Some(at) = accepted.get(&serial) else { continue };
                for to in delivery.recipients {
                    assert!(missing.remove(&(serial, to)), "a copy too many:\n{header}");
                }
                transits.insert(serial, delivery.at.saturating_duration_since(*at));
            }
        }
        Latencies::of(transits.into_values().collect())
    }
}

/// Sends the messages of a connection, numbered from `first`. An error also counts for those that
/// would have followed.
async fn session(
    address: SocketAddr,
    tls: &TlsConnector,
    connection: &Connection,
    first: usize,
    due: Instant,
) -> Vec<Offer> {
    let mut answers = Vec::new();
    let talk = async {
        let mut wire = clients::greet(address, tls, connection.client, &connection.name).await?;
        for (message, serial) in connection.messages.iter().zip(first..) {
            clients::begin(&mut wire, &message.envelope, message.recipients.len()).await?;
            wire.send(format!("{SERIAL_FIELD}: {serial}\r\n").as_bytes()).await?;
            wire.send(&message.content).await?;
            wire.hear("250").await?;
            answers.push(Ok(Instant::now()));
        }
        wire.say("QUIT\r\n");
        wire.hear("221").await
    };
    let ended: io::Result<()> = talk.await;
    if let Err(error) = ended {
        answers.resize(connection.messages.len(), Err(error.to_string()));
    }
    let sizes = connection.messages.iter().map(|message| message.content.len());
    let offers = (first..).zip(sizes).zip(answers);
    offers.map(|((serial, bytes), accepted)| Offer { serial, bytes, due, accepted }).collect()
}
