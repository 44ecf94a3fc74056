//! The load generator: clients that send mail to all nodes until they are stopped, and record the
//! answers. Each node has clients with ordinary mail, and two with the [`cases`].

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use ppsw_smtp_kit::{Client, stuff};
use rand::{RngExt as _, SeedableRng, rngs::StdRng};

use super::{
    cluster::{self, Node},
    names,
    sink::{self, Shared},
};
use crate::{
    checker::{Answer, Fate, Item, body_hash},
    traffic::{
        self,
        cases::{self, Case, Gate, Tag},
        lists::AUTHOR,
        sizes,
    },
};

/// Number of clients of each node that send ordinary mail.
const CLIENTS: u16 = 3;
/// The client that posts to lists, and the one whose mail the node checks.
const POSTER: u16 = CLIENTS;
const CHECKED: u16 = CLIENTS + 1;
/// Their pause between two messages, each of which makes several others.
const CASE_PAUSE: Duration = Duration::from_millis(200);
/// One in so many of their messages has megabytes.
const LARGE_ONE_IN: u32 = 40;
/// The scanner fails only at the beginning of a round. Nodes ask it again every 15 s, which then
/// happens during the faults, and does not prolong the round.
const OUTAGE: Duration = Duration::from_secs(3);
/// Pause after a refused connection or an error.
const BACK_OFF: Duration = Duration::from_millis(50);
/// Pause between two messages.
const PAUSE: Duration = Duration::from_millis(25);
const LIGHT_PAUSE: Duration = Duration::from_secs(1);
/// How long a client waits for an answer. The first client of each node is patient, the others are
/// not.
const PATIENCE: [Duration; 2] = [Duration::from_secs(65), Duration::from_secs(5)];
const TEXT_BYTES: usize = 16 * 1024;
/// The longest line of a body.
const LINE_MAX: usize = 500;
const MESSAGES_PER_CONNECTION: u32 = 30;

/// The mail that the clients send.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mix {
    Ordinary,
    WithCases,
    /// One ordinary message a second for each node that is ready, as behind a load balancer. The
    /// domains are in the DNS, and a share of them is dead.
    Light {
        dead_share: f64,
    },
}

/// A `250` that a client received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taken {
    pub(super) node: u16,
    pub(super) client: u16,
    pub(super) at: Duration,
}

/// The clients of one round.
pub(super) struct Load {
    shared: Arc<LoadShared>,
    threads: Vec<JoinHandle<()>>,
    nodes: u16,
}

struct LoadShared {
    sink: Arc<Shared>,
    round: u64,
    seed: u64,
    begin: Duration,
    mix: Mix,
    rejected: AtomicUsize,
    /// The node that gets only large messages.
    enlarged: Mutex<Option<u16>>,
    stop: AtomicBool,
    next: AtomicU64,
    taken: Mutex<Vec<Taken>>,
}

/// A message that is sent until the client sees an answer or gives up.
struct Message {
    case: Option<&'static Case>,
    sender: String,
    recipients: Vec<String>,
    content: Vec<u8>,
    items: Vec<Item>,
}

/// The reason why a connection cannot be used any longer, as the answer to the current message.
struct SendFailure {
    answer: Answer,
    /// Whether the node has answered `5xx`.
    is_permanent: bool,
}

impl Load {
    /// Starts the clients of all nodes.
    pub(super) fn start(sink: &Arc<Shared>, round: u64, seed: u64, nodes: u16, mix: Mix) -> Self {
        let last = match mix {
            Mix::Ordinary => CLIENTS - 1,
            Mix::WithCases => CHECKED,
            Mix::Light { .. } => 0,
        };
        let shared = Arc::new(LoadShared {
            sink: Arc::clone(sink),
            round,
            seed,
            begin: sink.now(),
            mix,
            rejected: AtomicUsize::new(0),
            enlarged: Mutex::default(),
            stop: AtomicBool::new(false),
            next: AtomicU64::new(1),
            taken: Mutex::default(),
        });
        let clients: Vec<_> =
            (1..=nodes).flat_map(|node| (0..=last).map(move |client| (node, client))).collect();
        let threads = clients.iter().map(|&(node, client)| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                let sender = Sender::new(&shared, node, client);
                match mix {
                    Mix::Light { .. } => sender.run_lightly(),
                    _ => sender.run(),
                }
            })
        });
        let threads = threads.collect();
        Self { threads, nodes, shared }
    }

    /// The number of messages that a node has answered with `250`.
    pub(super) fn accepted(&self, node: u16) -> usize {
        let taken = self.shared.taken.lock().unwrap_or_else(PoisonError::into_inner);
        taken.iter().filter(|taken| taken.node == node).count()
    }

    /// Makes all messages for one node large, or those for none.
    pub(super) fn enlarge(&self, node: Option<u16>) {
        *self.shared.enlarged.lock().unwrap_or_else(PoisonError::into_inner) = node;
    }

    /// The number of messages of a light load that were answered with `5xx`.
    pub(super) fn rejected(&self) -> usize {
        self.shared.rejected.load(Ordering::Relaxed)
    }

    /// Lets every client finish its message. Returns the longest time for which each node accepted no
    /// ordinary mail. A single client would also pause while it sends megabytes.
    pub(super) fn stop(self) -> Pauses {
        let end = self.shared.sink.now();
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            // A client does not panic. If it did, its messages would be missing in the history.
            let _ = thread.join();
        }
        let taken = self.shared.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let pauses = (1..=self.nodes).map(|node| {
            let mut last = self.shared.begin;
            let mut longest = Duration::ZERO;
            let own = taken.iter().filter(|taken| taken.node == node && taken.client < CLIENTS);
            for at in own.map(|taken| taken.at.min(end)).chain([end]) {
                longest = longest.max(at.saturating_sub(last));
                last = at;
            }
            (node, longest)
        });
        Pauses(pauses.collect())
    }
}

/// The longest time without a `250` of each client, with the node that it belongs to.
#[derive(Clone, Debug, Default)]
pub(super) struct Pauses(Vec<(u16, Duration)>);

impl Pauses {
    pub(super) fn longest(&self) -> Option<Duration> {
        self.0.iter().map(|(_, pause)| *pause).max()
    }

    /// The longest pause of a node that is not in the list.
    pub(super) fn longest_elsewhere(&self, faulty: &[u16]) -> Option<Duration> {
        self.0.iter().filter(|(node, _)| !faulty.contains(node)).map(|(_, pause)| *pause).max()
    }
}

struct Sender<'a> {
    shared: &'a LoadShared,
    node: u16,
    client: u16,
    rng: StdRng,
    text: Vec<u8>,
}

impl<'a> Sender<'a> {
    fn new(shared: &'a LoadShared, node: u16, client: u16) -> Self {
        let mixed = shared.seed ^ (shared.round << 32) ^ (u64::from(node) << 8) ^ u64::from(client);
        let mut rng = StdRng::seed_from_u64(mixed);
        Self { shared, node, client, text: text(&mut rng), rng }
    }

    fn run(mut self) {
        let mut again: Option<Message> = None;
        while !self.stopped() {
            let Ok(mut connection) = connect(self.address(), self.max_wait()) else {
                std::thread::sleep(BACK_OFF);
                continue;
            };
            for _ in 0..MESSAGES_PER_CONNECTION {
                if self.stopped() {
                    break;
                }
                let letter = again.take().unwrap_or_else(|| self.letter());
                if self.rng.random_bool(0.01) {
                    vanish(connection, &letter);
                    self.note(&letter, Answer::NotOffered);
                    break;
                }
                let sent = send(&mut connection, &letter);
                let answer = sent.as_ref().map_or_else(|fault| fault.answer, |answer| *answer);
                self.note(&letter, answer);
                if answer == Answer::Unknown && self.rng.random_bool(0.5) {
                    again = Some(letter);
                }
                if sent.is_err() {
                    std::thread::sleep(BACK_OFF);
                    break;
                }
                std::thread::sleep(if self.client < CLIENTS { PAUSE } else { CASE_PAUSE });
            }
        }
    }

    fn run_lightly(mut self) {
        while !self.stopped() {
            if Node::is_ready(self.node)
                && let Ok(mut connection) = connect(self.address(), PATIENCE[1])
            {
                let letter = self.letter();
                let sent = send(&mut connection, &letter);
                if sent.as_ref().is_err_and(|fault| fault.is_permanent) {
                    self.shared.rejected.fetch_add(1, Ordering::Relaxed);
                }
                self.note(&letter, sent.unwrap_or_else(|fault| fault.answer));
            }
            std::thread::sleep(LIGHT_PAUSE);
        }
    }

    fn stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    fn address(&self) -> SocketAddr {
        match self.client {
            CHECKED => cluster::checking(self.node),
            _ => cluster::smtp(self.node),
        }
    }

    fn max_wait(&self) -> Duration {
        PATIENCE[usize::from(self.client.min(1))]
    }

    fn note(&self, letter: &Message, answer: Answer) {
        let shared = self.shared;
        shared.sink.with(shared.round, |history| {
            letter.items.iter().for_each(|item| history.answer(*item, answer));
            if let Some(case) = letter.case.filter(|_| answer == Answer::Acknowledged) {
                history.count(case.name);
            }
        });
        if answer == Answer::Acknowledged {
            let taken = Taken { node: self.node, client: self.client, at: shared.sink.now() };
            shared.taken.lock().unwrap_or_else(PoisonError::into_inner).push(taken);
        }
    }

    /// Makes a new message, and adds it to the history before its first byte is sent.
    fn letter(&mut self) -> Message {
        let number = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let outage = self.shared.sink.now() < self.shared.begin + OUTAGE;
        let case = match self.client {
            POSTER => cases::choose(&mut self.rng, |case| !case.is_checked()),
            CHECKED => cases::choose(&mut self.rng, |case| {
                case.is_checked() && (outage || !case.needs_outage())
            }),
            _ => None,
        };
        match case {
            Some(case) => self.special(Tag { round: self.shared.round, number, case }),
            None => self.ordinary(number),
        }
    }

    fn special(&mut self, tag: Tag) -> Message {
        let bytes = sizes::choose(&mut self.rng, LARGE_ONE_IN);
        let plan = tag.plan(&mut self.rng);
        let head = header(tag, &plan.recipients);
        let body = body(&mut self.rng, &self.text, bytes.saturating_sub(head.len()));
        let items =
            self.shared.sink.with(tag.round, |history| plan.offer(history, tag.number, &body));
        Message {
            case: Some(tag.case),
            sender: tag.sender(),
            recipients: plan.recipients,
            content: [head.into_bytes(), body].concat(),
            items,
        }
    }

    fn domain(&mut self, is_dead: bool) -> String {
        let number = self.rng.random_range(1..=traffic::DOMAINS);
        match self.shared.mix {
            _ if is_dead => {
                let death = names::DEATHS[self.rng.random_range(0..names::DEATHS.len())];
                format!("d{number}.{death}.{}", names::DEAD)
            }
            Mix::Light { .. } => format!("d{number}.{}", names::LIVE),
            _ => traffic::domain(number),
        }
    }

    fn ordinary(&mut self, number: u64) -> Message {
        let is_dead = match self.shared.mix {
            Mix::Light { dead_share } => self.rng.random_bool(dead_share),
            _ => false,
        };
        let fate = if is_dead { Fate::Returned } else { Fate::Delivered };
        let count = if self.rng.random_bool(0.2) { self.rng.random_range(2..=4) } else { 1 };
        let recipients: Vec<String> = (0..count)
            .map(|recipient| {
                let domain = self.domain(is_dead);
                format!("r{recipient}.{number}@{domain}")
            })
            .collect();
        let enlarged = *self.shared.enlarged.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = match self.rng.random_range(0..60) {
            _ if enlarged == Some(self.node) => 1_500_000,
            // Large enough for several chunks.
            0 => self.rng.random_range(300_000..1_500_000),
            // Too large to travel inside its `Accept` entry.
            1..=3 => self.rng.random_range(65_000..200_000),
            _ => self.rng.random_range(100..8_000),
        };
        let body = body(&mut self.rng, &self.text, bytes);
        let hash = body_hash(&body);
        let head = format!(
            "{}: {}-{number}\r\nFrom: {from}\r\nTo: {}\r\nSubject: {number}\r\n\r\n",
            sink::ID_FIELD,
            self.shared.round,
            recipients.join(", "),
            from = sink::SENDER,
        );
        let content = [head.into_bytes(), body].concat();
        let items: Vec<_> =
            (0..count).map(|recipient| Item { message: number, recipient }).collect();
        self.shared.sink.with(self.shared.round, |history| {
            items.iter().for_each(|item| history.expect(*item, Some(hash), fate));
        });
        Message { case: None, sender: self.envelope_sender(number), recipients, content, items }
    }

    /// The verdict takes refusals for an outage only if they concern three senders.
    fn envelope_sender(&self, number: u64) -> String {
        match self.shared.mix {
            Mix::Light { .. } => format!("s{}.{}", number % 3, sink::SENDER),
            _ => sink::SENDER.to_owned(),
        }
    }
}

/// The header of a message with a case, and the empty line after it.
fn header(tag: Tag, recipients: &[String]) -> String {
    let hold = match tag.case.gate {
        Gate::Policy => format!("{}: yes\r\n", cluster::HOLD_FIELD),
        _ => String::new(),
    };
    format!(
        "{}: {}-{}\r\nFrom: {AUTHOR}\r\nTo: {}\r\nSubject: {tag}\r\n{hold}\r\n",
        sink::ID_FIELD,
        tag.round,
        tag.number,
        recipients.join(", "),
    )
}

/// Random text from which bodies are made. Making each body anew would cost more than sending it.
fn text(rng: &mut StdRng) -> Vec<u8> {
    (0..TEXT_BYTES).map(|_| rng.random_range(b' '..=b'~')).collect()
}

/// Makes lines from random pieces of the text. Some begin with a dot.
fn body(rng: &mut StdRng, text: &[u8], bytes: usize) -> Vec<u8> {
    let mut body = Vec::with_capacity(bytes + LINE_MAX);
    while body.len() < bytes {
        if rng.random_bool(0.05) {
            body.push(b'.');
        }
        let begin = rng.random_range(0..text.len() - LINE_MAX);
        body.extend_from_slice(&text[begin..begin + rng.random_range(0..LINE_MAX)]);
        body.extend_from_slice(b"\r\n");
    }
    body
}

/// Connects to a node.
pub(super) fn connect(address: SocketAddr, max_wait: Duration) -> io::Result<Client> {
    let stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
    stream.set_read_timeout(Some(max_wait))?;
    stream.set_write_timeout(Some(max_wait))?;
    stream.set_nodelay(true)?;
    let mut client = Client::over(stream)?;
    client.ehlo()?;
    Ok(client)
}

/// Sends one message. After an `Err`, the connection cannot be used any longer.
fn send(client: &mut Client, letter: &Message) -> Result<Answer, SendFailure> {
    const NOT_OFFERED: SendFailure =
        SendFailure { answer: Answer::NotOffered, is_permanent: false };
    const UNANSWERED: SendFailure = SendFailure { answer: Answer::Unknown, is_permanent: false };

    let envelope = client.envelope(&letter.sender, &letter.recipients);
    let code = envelope.map_err(|_| NOT_OFFERED)?.code;
    if code != 354 {
        return Err(SendFailure { answer: Answer::NotOffered, is_permanent: code >= 500 });
    }
    client.send_raw(&stuff(&letter.content)).map_err(|_| NOT_OFFERED)?;

    // From here on, the result is unknown until there is an answer.
    client.send_raw(b".\r\n").map_err(|_| UNANSWERED)?;
    match client.reply().map_err(|_| UNANSWERED)?.code {
        250 => Ok(Answer::Acknowledged),
        code => Err(SendFailure { answer: Answer::Refused, is_permanent: code >= 500 }),
    }
}

/// Disappears in the middle of the content.
fn vanish(mut client: Client, letter: &Message) {
    let envelope = client.envelope(&letter.sender, &letter.recipients);
    if envelope.is_ok_and(|reply| reply.code == 354) {
        let half = &letter.content[..letter.content.len() / 2];
        let _ = client.send_raw(&stuff(half));
    }
}
