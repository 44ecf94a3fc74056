//! The messages of the day. They come from a fixed seed, and are complete before a run begins, so
//! that sending them costs nothing but TLS.

use std::net::Ipv4Addr;

use base64::{Engine, engine::general_purpose::STANDARD};
use rand::{
    RngExt as _, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use super::{
    dkim::{self, Key},
    world::{self, DOMAINS, SITE},
};
use crate::sink::ID_FIELD;

pub(super) const MESSAGES: usize = 1_000;
const SEED: u64 = 1;

/// Sizes in bytes, each with the share of messages that do not exceed it.
const SIZES: &[(f64, f64)] = &[
    (1.5e3, 0.0),
    (4e3, 0.1),
    (8e3, 0.25),
    (20e3, 0.5),
    (55e3, 0.75),
    (150e3, 0.9),
    (450e3, 0.97),
    (1e6, 0.993),
    (2.5e6, 1.0),
];
/// The same for the numbers of recipients.
const RECIPIENTS: &[(f64, f64)] = &[(1.0, 0.0), (1.0, 0.8), (3.0, 0.95), (10.0, 0.99), (50.0, 1.0)];
/// Numbers of the messages of [`LARGE_BYTES`], which come on top of [`SIZES`]. None is near the end,
/// where a run would wait for it alone.
const LARGE: [usize; 3] = [100, 400, 700];
const LARGE_BYTES: usize = 10_000_000;
/// Share of connections that have several messages.
const SEVERAL: f64 = 0.05;
/// Maximum length of the text of a message. The rest is an attachment.
const TEXT_BYTES_MAX: usize = 30_000;
/// Approximate length of a header, and of the MIME structure of a body.
const FRAME_BYTES: usize = 500;
/// Number of different lines of each kind.
const LINES: usize = 4_096;

pub(super) struct Mail {
    pub(super) connections: Vec<Connection>,
}

/// The mail that a client sends over one connection.
pub(super) struct Connection {
    pub(super) client: Ipv4Addr,
    pub(super) name: String,
    pub(super) messages: Vec<Message>,
}

pub(super) struct Message {
    /// Whether it comes from the Internet.
    pub(super) incoming: bool,
    pub(super) recipients: Vec<String>,
    /// The commands up to `DATA`.
    pub(super) envelope: String,
    /// Content with the final dot.
    pub(super) content: Vec<u8>,
    pub(super) body_bytes: usize,
    pub(super) body_hash: String,
}

impl Mail {
    pub(super) fn new(key: &Key) -> Self {
        let mut writer = Writer::new(key);
        let mut sizes = spread(SIZES, &mut writer.random);
        let mut counts = spread(RECIPIENTS, &mut writer.random);
        for number in LARGE {
            sizes.insert(number, LARGE_BYTES);
            counts.insert(number, 1);
        }
        let (mut connections, mut next) = (Vec::new(), 0);
        while next < MESSAGES {
            let random = &mut writer.random;
            let count = if random.random_bool(SEVERAL) { random.random_range(2..=5) } else { 1 };
            let numbers = next..MESSAGES.min(next + count);
            next = numbers.end;
            let (incoming, host) = (connections.len() % 3 != 2, writer.popular());
            let (client, name, domain) = match (incoming, world::domain(host)) {
                (true, domain) => (world::outside(host), format!("out.{domain}"), domain),
                (false, _) => (world::inside(host), format!("host{host}.{SITE}"), SITE.to_owned()),
            };
            let message = |number| writer.message(number, &domain, sizes[number], counts[number]);
            connections.push(Connection { client, name, messages: numbers.map(message).collect() });
        }
        Self { connections }
    }

    /// Returns the messages in the order of the numbers in their [`ID_FIELD`].
    pub(super) fn messages(&self) -> impl Iterator<Item = &Message> {
        self.connections.iter().flat_map(|connection| &connection.messages)
    }

    pub(super) fn bytes(&self) -> usize {
        self.messages().map(|message| message.content.len()).sum()
    }

    pub(super) fn recipients(&self) -> usize {
        self.messages().map(|message| message.recipients.len()).sum()
    }

    pub(super) fn describe(&self) -> String {
        let mut sizes: Vec<usize> = self.messages().map(|message| message.content.len()).collect();
        sizes.sort_unstable();
        let [median, mean, most] =
            [sizes[MESSAGES / 2], self.bytes() / MESSAGES, sizes[MESSAGES - 1]].map(|n| n / 1_000);
        format!(
            "A day has {MESSAGES} messages ({} incoming) on {} connections, for {} recipients (up \
             to {} each). Sizes in KB: median {median}, mean {mean}, at most {most}.",
            self.messages().filter(|message| message.incoming).count(),
            self.connections.len(),
            self.recipients(),
            self.messages().map(|message| message.recipients.len()).max().unwrap(),
        )
    }
}

/// Returns a message that fails SPF because of its client, and DKIM because its body has changed.
pub(super) fn forgery(key: &Key) -> Connection {
    let domain = world::domain(1);
    let mut message = Writer::new(key).message(MESSAGES, &domain, 2_000, 1);
    let dot = message.content.len() - 3;
    message.content.splice(dot..dot, *b"Added later.\r\n");
    Connection { client: world::FORGER, name: format!("out.{domain}"), messages: vec![message] }
}

/// Returns a value for each message that is not large, in random order. The values are taken at even
/// steps from the distribution, because the mean of a random sample depends on a few outliers.
fn spread(points: &[(f64, f64)], random: &mut StdRng) -> Vec<usize> {
    let count = MESSAGES - LARGE.len();
    let value = |number: usize| {
        let share = number as f64 / (count - 1) as f64;
        let pair = points.windows(2).find(|pair| share <= pair[1].1).unwrap();
        let ((low, from), (high, to)) = (pair[0], pair[1]);
        (low * (high / low).powf((share - from) / (to - from))).round() as usize
    };
    let mut values: Vec<usize> = (0..count).map(value).collect();
    values.shuffle(random);
    values
}

/// Composes messages from lines that DKIM's canonicalizations and SMTP leave as they are: none has
/// two spaces in a row, a space at its end, or a dot at its beginning.
struct Writer<'a> {
    key: &'a Key,
    random: StdRng,
    text: Vec<String>,
    attachment: Vec<String>,
}

impl<'a> Writer<'a> {
    fn new(key: &'a Key) -> Self {
        let mut random = StdRng::seed_from_u64(SEED);
        let words =
            "the a of to and we you for is on meeting report tomorrow attached please thanks";
        let words: Vec<&str> = words.split(' ').collect();
        let text = |_| {
            let line: Vec<&str> = (0..12).map(|_| *words.choose(&mut random).unwrap()).collect();
            line.join(" ") + "\r\n"
        };
        let text = (0..LINES).map(text).collect();
        let encoded = |_| STANDARD.encode(random.random::<[u8; 57]>()) + "\r\n";
        let attachment = (0..LINES).map(encoded).collect();
        Self { key, random, text, attachment }
    }

    /// Returns the number of another domain. A few domains have most of the mail.
    fn popular(&mut self) -> u8 {
        f64::from(DOMAINS + 1).powf(self.random.random()) as u8
    }

    fn message(&mut self, number: usize, domain: &str, bytes: usize, count: usize) -> Message {
        let incoming = domain != SITE;
        let recipient = |user| {
            let domain = if incoming { SITE.to_owned() } else { world::domain(self.popular()) };
            format!("user{}@{domain}", number + user)
        };
        let recipients: Vec<String> = (0..count).map(recipient).collect();
        let sender = format!("author{number}@{domain}");
        let mut header = format!(
            "From: Author <{sender}>\r\nTo: {}\r\nSubject: Message {number} of the day\r\n\
             Date: Mon, 7 Dec 2026 09:00:00 +0000\r\nMessage-ID: <{number}@{domain}>\r\n\
             MIME-Version: 1.0\r\nContent-Type: multipart/mixed; boundary=part\r\n\
             {ID_FIELD}: {number}\r\n",
            recipients.join(",\r\n ")
        );
        let body = self.body(bytes - FRAME_BYTES);
        let body_hash = dkim::body_hash(&body);
        if incoming {
            header.insert_str(0, &self.key.sign(domain, &header, &body_hash));
        }
        let commands = recipients.iter().map(|recipient| format!("RCPT TO:<{recipient}>\r\n"));
        let envelope = format!("MAIL FROM:<{sender}>\r\n{}DATA\r\n", commands.collect::<String>());
        let content = [header.as_bytes(), b"\r\n", &body, b".\r\n"].concat();
        Message { incoming, recipients, envelope, content, body_bytes: body.len(), body_hash }
    }

    fn body(&mut self, bytes: usize) -> Vec<u8> {
        let first = self.random.random_range(0..LINES);
        let fill = |body: &mut Vec<u8>, lines: &[String], bytes: usize| {
            let mut lines = lines.iter().cycle().skip(first);
            while body.len() < bytes {
                body.extend_from_slice(lines.next().unwrap().as_bytes());
            }
        };
        let mut body = b"--part\r\nContent-Type: text/plain\r\n\r\n".to_vec();
        fill(&mut body, &self.text, bytes.min(TEXT_BYTES_MAX));
        if body.len() < bytes {
            body.extend_from_slice(
                b"--part\r\nContent-Type: application/pdf\r\nContent-Transfer-Encoding: base64\r\n\r\n",
            );
            fill(&mut body, &self.attachment, bytes);
        }
        body.extend_from_slice(b"--part--\r\n");
        body
    }
}
