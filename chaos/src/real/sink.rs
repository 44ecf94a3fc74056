//! The destination of the mail: SMTP servers that refuse, stall and close connections, and record
//! each final dot.

use std::{
    borrow::Cow,
    collections::HashSet,
    fmt::Write as _,
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use ppsw_smtp_kit::server::{Connection, path};
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

use super::{HarnessError, network};
use crate::{
    checker::{Delivery, History, Item, body_hash},
    traffic::{DOMAINS, cases::Tag, domain, lists::MODERATOR, recipient},
};

/// The header field that contains `ROUND-NUMBER`.
pub(super) const ID_FIELD: &str = "X-Chaos-Id";
/// Envelope sender of ordinary mail. Bounces go to a sink, too.
pub(super) const SENDER: &str = "sender@d1.example";
/// The address from which the moderator answers.
pub(super) const ANSWERER: &str = "answers@d1.example";
/// Connections that are silent for this long are closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The longest content. The load generator makes much shorter messages.
const CONTENT_BYTES_MAX: usize = 64 << 20;
/// Sinks look for ids and reports in this much of a message.
const START_BYTES: usize = 16 << 10;
/// The reply to a final dot. `ROUND-NUMBER` follows, so that the nodes log it beside the queue id.
pub(super) const TAKEN: &str = "250 2.0.0 taken ";
const FIRST_PORT: u16 = 2600;
/// The port of the sink that accepts everything.
pub(super) const GOOD_PORT: u16 = FIRST_PORT + 1;

/// Something that the servers of the harness refuse to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Refusal {
    /// The name server denies every name.
    Names,
    /// The sinks find the node on a blocklist. They still take its bounces, so that these are seen.
    Address,
    /// The sinks defer every recipient.
    Mailboxes,
}

/// The behaviour of a sink during the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Temper {
    /// Accepts everything.
    Good,
    /// Sends `4xx` for a recipient, or after the final dot.
    Refusing,
    /// Answers the final dot late.
    Stalling,
    /// Closes the connection before the final dot, or between the dot and the answer.
    Cutting,
    /// Sends `550` for some recipients, whose senders then get bounces.
    Unknowing,
}

const TEMPERS: [Temper; DOMAINS as usize] =
    [Temper::Good, Temper::Refusing, Temper::Stalling, Temper::Cutting, Temper::Unknowing];

/// The table that routes each domain to its sink.
pub(super) fn routes() -> String {
    let mut text = String::new();
    for number in 1..=DOMAINS {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{} {}", domain(number), network::harness(FIRST_PORT + number));
    }
    text
}

/// A delivery by a node that did not accept the message itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Takeover {
    /// The node that accepted the message.
    pub(super) accepted_by: u16,
    /// When the final dot arrived.
    pub(super) at: Duration,
}

/// A letter that asks the moderator about a post.
#[derive(Clone, Debug)]
pub(super) struct Question {
    pub(super) tag: Tag,
    pub(super) answer_to: String,
}

impl Question {
    fn read(letter: &str) -> Option<Self> {
        let field = letter.lines().find_map(|line| line.strip_prefix("Reply-To:"))?;
        let answer_to = field.trim().trim_matches(['<', '>']).to_owned();
        Some(Self { tag: Tag::find(letter)?, answer_to })
    }
}

/// The state that the sinks share with the rest of the harness.
#[derive(Debug)]
pub(super) struct Shared {
    begin: Instant,
    seed: u64,
    calm: AtomicBool,
    connections: AtomicU64,
    /// Histories by round, starting with round 1. A late delivery counts for the round of its
    /// message.
    histories: Mutex<Vec<History>>,
    takeovers: Mutex<Vec<Takeover>>,
    questions: Mutex<Vec<Question>>,
    refusals: Mutex<HashSet<(Refusal, u16)>>,
}

impl Shared {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            begin: Instant::now(),
            seed,
            calm: AtomicBool::new(true),
            connections: AtomicU64::new(0),
            histories: Mutex::default(),
            takeovers: Mutex::default(),
            questions: Mutex::default(),
            refusals: Mutex::default(),
        })
    }

    /// The current time in the histories.
    pub(super) fn now(&self) -> Duration {
        self.begin.elapsed()
    }

    /// Makes the sinks calm, so that they accept everything, or ends this.
    pub(super) fn set_calm(&self, calm: bool) {
        self.calm.store(calm, Ordering::Relaxed);
    }

    /// Begins or ends a refusal.
    pub(super) fn refuse(&self, what: Refusal, node: u16, refuses: bool) {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if refuses {
            refusals.insert((what, node));
        } else {
            refusals.remove(&(what, node));
        }
    }

    pub(super) fn refuses(&self, what: Refusal, node: Option<u16>) -> bool {
        let refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        node.is_some_and(|node| refusals.contains(&(what, node)))
    }

    /// Calls a function with the history of a round. Rounds start at 1.
    pub(super) fn with<T>(&self, round: u64, work: impl FnOnce(&mut History) -> T) -> T {
        let mut histories = self.histories.lock().unwrap_or_else(PoisonError::into_inner);
        let index = usize::try_from(round).unwrap_or(usize::MAX).saturating_sub(1);
        if histories.len() <= index {
            histories.resize_with(index + 1, History::default);
        }
        work(&mut histories[index])
    }

    /// Deliveries since the last call by nodes that did not accept the message themselves.
    pub(super) fn takeovers(&self) -> Vec<Takeover> {
        std::mem::take(&mut *self.takeovers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The letters to the moderator that have come since the last call.
    pub(super) fn questions(&self) -> Vec<Question> {
        std::mem::take(&mut *self.questions.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn record(&self, from: Option<u16>, mail: &Mail, answered: Option<Duration>) {
        // A moderator who answers twice is told so.
        if mail.recipients == [ANSWERER] && mail.start().contains("no longer held") {
            return;
        }
        let content = mail.start();
        let Some((round, message)) = mail.about() else {
            // Without an id, the round is unknown. Report it in the first one.
            self.with(1, |history| {
                let sender = &mail.sender;
                let recipients = &mail.recipients;
                history.stranger(format!("mail without id from <{sender}> to {recipients:?}"));
            });
            return;
        };
        if mail.is_letter() {
            let question = Question::read(&content).filter(|_| mail.recipients == [MODERATOR]);
            self.questions.lock().unwrap_or_else(PoisonError::into_inner).extend(question);
        } else if mail.is_bounce() {
            // A bounce reports each failed recipient in its machine-readable part.
            let failed = content.lines().filter_map(|line| {
                line.strip_prefix("Final-Recipient:")?
                    .split_once(';')
                    .map(|(_, address)| address.trim())
            });
            let items: Vec<Item> = failed
                .filter_map(|address| Some(Item { message, recipient: recipient(address)? }))
                .collect();
            self.with(round, |history| items.iter().for_each(|item| history.bounce(*item)));
            return;
        }
        let body = mail.content.windows(4).position(|end| end == b"\r\n\r\n");
        let body = body_hash(body.map_or(&[], |end| &mail.content[end + 4..]));
        self.with(round, |history| {
            for address in &mail.recipients {
                let Some(recipient) = recipient(address) else {
                    history.stranger(format!("a recipient {address}"));
                    continue;
                };
                let delivery = Delivery { body, dot: mail.dot, answered };
                let item = Item { message, recipient };
                match from {
                    Some(node) => history.deliver_from(node, item, delivery),
                    None => history.deliver(item, delivery),
                }
            }
        });
        let by = accepted_by(&content);
        if let Some(accepted_by) = by.filter(|by| Some(*by) != from) {
            let takeover = Takeover { accepted_by, at: mail.dot };
            self.takeovers.lock().unwrap_or_else(PoisonError::into_inner).push(takeover);
        }
    }
}

/// Opens the sinks. They end with the runtime, on which other servers can run too.
pub(super) fn start(shared: &Arc<Shared>) -> Result<Runtime, HarnessError> {
    let runtime = Runtime::new().map_err(|error| HarnessError::Program {
        command: "a runtime for the sinks".to_owned(),
        reason: error.to_string(),
    })?;
    for (number, temper) in (1..).zip(TEMPERS) {
        let address = network::harness(FIRST_PORT + number);
        let listener = runtime
            .block_on(TcpListener::bind(address))
            .map_err(|error| HarnessError::Listen { address, error })?;
        let shared = Arc::clone(shared);
        runtime.spawn(async move {
            loop {
                if let Ok((stream, _)) = listener.accept().await {
                    // An error only ends the connection, which happens often here.
                    tokio::spawn(Session::new(&shared, temper, stream).run());
                }
            }
        });
    }
    Ok(runtime)
}

/// A mail transaction.
#[derive(Debug, Default)]
struct Mail {
    sender: String,
    recipients: Vec<String>,
    content: Vec<u8>,
    dot: Duration,
}

impl Mail {
    fn start(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.content[..self.content.len().min(START_BYTES)])
    }

    /// Whether a list has written this. Unlike a bounce, it does not quote the header of the post.
    fn is_letter(&self) -> bool {
        self.sender.is_empty() && id(&self.start()).is_none()
    }

    fn is_bounce(&self) -> bool {
        self.sender.is_empty() && !self.is_letter()
    }

    /// Round and number of the message that this is, or is about. Letters quote only the subject.
    fn about(&self) -> Option<(u64, u64)> {
        match self.is_letter() {
            true => Tag::find(&self.start()).map(|tag| (tag.round, tag.number)),
            false => id(&self.start()),
        }
    }
}

struct Session {
    shared: Arc<Shared>,
    temper: Temper,
    /// The node that has connected.
    from: Option<u16>,
    rng: StdRng,
    connection: Connection,
}

impl Session {
    fn new(shared: &Arc<Shared>, temper: Temper, stream: TcpStream) -> Self {
        // Ignore errors: it only makes replies faster.
        let _ = stream.set_nodelay(true);
        let from = stream.peer_addr().ok().and_then(network::node_of);
        let number = shared.connections.fetch_add(1, Ordering::Relaxed);
        let rng = StdRng::seed_from_u64(shared.seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let connection = Connection::new(stream, IDLE_MAX);
        Self { shared: Arc::clone(shared), temper, from, rng, connection }
    }

    async fn run(mut self) -> io::Result<()> {
        self.connection.reply("220 sink");
        let mut mail = Mail::default();
        while let Some(line) = self.connection.command().await? {
            let verb = line.get(..4).unwrap_or_default().to_ascii_uppercase();
            let reply = match verb.as_str() {
                "EHLO" => "250-sink\r\n250-PIPELINING\r\n250-8BITMIME\r\n250 SIZE",
                "MAIL" => {
                    let sender = path(&line, "MAIL FROM:").unwrap_or_default().to_owned();
                    mail = Mail { sender, ..Mail::default() };
                    "250 sender"
                }
                "RCPT"
                    if !mail.sender.is_empty()
                        && self.shared.refuses(Refusal::Address, self.from) =>
                {
                    let client = network::node(self.from.unwrap_or_default(), 0).ip();
                    &format!("554 5.7.1 Client host [{client}] blocked using bl.example")
                }
                "RCPT" if self.shared.refuses(Refusal::Mailboxes, self.from) => {
                    "450 4.2.0 being moved"
                }
                "RCPT" => {
                    let recipient = path(&line, "RCPT TO:").unwrap_or_default();
                    if self.refuses(Temper::Refusing, 0.1) {
                        "451 4.2.0 not now"
                    } else if self.temper == Temper::Unknowing && unknown_mailbox(recipient) {
                        "550 5.1.1 nobody here by that name"
                    } else {
                        mail.recipients.push(recipient.to_owned());
                        "250 recipient"
                    }
                }
                "DATA" if mail.recipients.is_empty() => "503 5.5.1 no recipient",
                "DATA" => {
                    self.connection.reply("354 go on");
                    self.data(std::mem::take(&mut mail)).await?;
                    continue;
                }
                "QUIT" => {
                    self.connection.reply("221 bye");
                    return self.connection.flush().await;
                }
                _ => "250 fine",
            };
            self.connection.reply(reply);
        }
        Ok(())
    }

    /// Receives the content and the final dot, and answers.
    async fn data(&mut self, mut mail: Mail) -> io::Result<()> {
        if self.refuses(Temper::Cutting, 0.08) {
            self.connection.bytes(1).await?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        while !self.connection.content(&mut mail.content).await? {
            if mail.content.len() > CONTENT_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        mail.dot = self.shared.now();
        if self.refuses(Temper::Refusing, 0.1) {
            self.connection.reply("451 4.3.0 not this one");
            return Ok(());
        }
        if self.refuses(Temper::Stalling, 0.2) {
            let time = Duration::from_millis(self.rng.random_range(100..2_500));
            tokio::time::sleep(time).await;
        }
        if self.refuses(Temper::Cutting, 0.08) {
            self.shared.record(self.from, &mail, None);
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let (round, number) = mail.about().filter(|_| !mail.is_bounce()).unwrap_or_default();
        self.connection.reply(&format!("{TAKEN}{round}-{number}"));
        let said = self.connection.flush().await;
        let answered = said.is_ok().then(|| self.shared.now());
        self.shared.record(self.from, &mail, answered);
        said
    }

    /// Decides whether a sink with this behaviour shows it now.
    fn refuses(&mut self, temper: Temper, chance: f64) -> bool {
        self.temper == temper
            && !self.shared.calm.load(Ordering::Relaxed)
            && self.rng.random_bool(chance)
    }
}

/// Whether a mailbox does not exist. This is always the same seventh of them: local parts are
/// `rRECIPIENT.MESSAGE`.
pub(super) fn unknown_mailbox(address: &str) -> bool {
    let local = address.split('@').next().unwrap_or_default();
    let message = local.split('.').nth(1).and_then(|number| number.parse::<u64>().ok());
    message.is_some_and(|message| message % 7 == 0)
}

/// Round and number of a message, or of the message that a bounce quotes.
fn id(content: &str) -> Option<(u64, u64)> {
    let line = content.lines().find_map(|line| line.strip_prefix(ID_FIELD)?.strip_prefix(": "))?;
    round_and_number(line)
}

/// Reads `ROUND-NUMBER`.
pub(super) fn round_and_number(text: &str) -> Option<(u64, u64)> {
    let (round, number) = text.trim().split_once('-')?;
    Some((round.parse().ok()?, number.parse().ok()?))
}

/// The node that accepted the message, from `by node-N` in its newest trace field.
fn accepted_by(content: &str) -> Option<u16> {
    let (_, rest) = content.split_once("by node-")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_addresses_and_trace_fields_are_read() {
        let content =
            "Received: from x\r\n\tby node-3 with esmtp\r\nX-Chaos-Id: 2-17\r\n\r\ntext\r\n";
        assert_eq!(id(content), Some((2, 17)));
        assert_eq!(accepted_by(content), Some(3));
        assert_eq!(recipient("r4.17@d1.example"), Some(4));
        assert_eq!(recipient("other@d1.example"), None);
        assert!(unknown_mailbox("r0.14@d5.example") && !unknown_mailbox("r0.15@d5.example"));
    }
}
