//! All next hops of the day, on one thread. `smtp-sink` has no TLS, and cannot tell what arrived.
//!
//! This sink keeps the envelope and the header of each message, and only counts the bytes of its
//! body. They are checked after the run, when that takes no CPU time from the server.

use std::{
    collections::{HashMap, VecDeque},
    io,
    net::Ipv4Addr,
    sync::{Arc, Condvar, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;

use super::{
    bulk::Tally,
    tls,
    wire::Wire,
    world::{DOMAINS, PORT, next_hop},
};
use crate::client::server::path;

/// If no mail arrives for this long, the rest is missing.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// One transaction.
pub(super) struct Delivery {
    pub(super) at: Instant,
    pub(super) hop: Ipv4Addr,
    pub(super) tls: bool,
    pub(super) recipients: Vec<String>,
    pub(super) header: String,
    pub(super) body_bytes: usize,
}

/// A rate limit for the recipients whose addresses end with a suffix.
pub(super) struct Throttle {
    suffix: &'static str,
    per_second: usize,
    refusal: &'static str,
    accepted: VecDeque<Instant>,
}

impl Throttle {
    pub(super) const fn new(
        suffix: &'static str,
        per_second: usize,
        refusal: &'static str,
    ) -> Self {
        Self { suffix, per_second, refusal, accepted: VecDeque::new() }
    }
}

/// Listens until it is dropped.
pub(super) struct Sink {
    shared: Arc<Shared>,
    tls: TlsAcceptor,
    listeners: Mutex<HashMap<Ipv4Addr, JoinHandle<()>>>,
    runtime: Runtime,
}

#[derive(Default)]
struct Shared {
    arrived: Mutex<Arrived>,
    complete: Condvar,
    bulk: Mutex<Tally>,
    throttles: Mutex<Vec<Throttle>>,
}

#[derive(Default)]
struct Arrived {
    deliveries: Vec<Delivery>,
    recipients: usize,
    /// Number of recipients that somebody waits for.
    awaited: usize,
}

impl Sink {
    pub(super) fn start() -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let sink = Self {
            shared: Arc::default(),
            tls: tls::acceptor(),
            listeners: Mutex::default(),
            runtime,
        };
        (0..=DOMAINS).map(next_hop).for_each(|hop| sink.open(hop));
        sink
    }

    /// Lets a host accept connections.
    pub(super) fn open(&self, hop: Ipv4Addr) {
        let listener = self.runtime.block_on(TcpListener::bind((hop, PORT)));
        let listener = listener.unwrap_or_else(|error| panic!("{hop}:{PORT}: {error}"));
        let shared = Arc::clone(&self.shared);
        let tls = self.tls.clone();
        let task = self.runtime.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // Errors are ignored, because any mail that they cost is found missing.
                tokio::spawn(serve(stream, hop, tls.clone(), Arc::clone(&shared)));
            }
        });
        self.listeners.lock().unwrap().insert(hop, task);
    }

    /// Lets a host refuse new connections.
    pub(super) fn close(&self, hop: Ipv4Addr) {
        let task = self.listeners.lock().unwrap().remove(&hop).unwrap();
        task.abort();
        assert!(self.runtime.block_on(task).unwrap_err().is_cancelled());
    }

    /// Replaces the rate limits.
    pub(super) fn throttle(&self, throttles: Vec<Throttle>) {
        *self.shared.throttles.lock().unwrap() = throttles;
    }

    /// Returns the count of bulk mail, which the other methods leave out.
    pub(super) fn bulk(&self) -> MutexGuard<'_, Tally> {
        self.shared.bulk.lock().unwrap()
    }

    /// Waits until mail has arrived for this many recipients, or until no more arrives.
    pub(super) fn wait_for(&self, recipients: usize) {
        let mut arrived = self.shared.arrived.lock().unwrap();
        arrived.awaited = recipients;
        let mut before = None;
        while arrived.recipients < recipients && before != Some(arrived.recipients) {
            before = Some(arrived.recipients);
            let waits = |arrived: &mut Arrived| arrived.recipients < recipients;
            arrived =
                self.shared.complete.wait_timeout_while(arrived, SILENCE_MAX, waits).unwrap().0;
        }
    }

    /// Returns what has arrived since the last call.
    pub(super) fn take(&self) -> Vec<Delivery> {
        std::mem::take(&mut *self.shared.arrived.lock().unwrap()).deliveries
    }
}

impl Shared {
    /// Counts a recipient against its rate limit. Returns the reply if it is over the limit.
    fn refusal(&self, recipient: &str) -> Option<&'static str> {
        let mut throttles = self.throttles.lock().unwrap();
        let throttle = throttles.iter_mut().find(|it| recipient.ends_with(it.suffix))?;
        let now = Instant::now();
        throttle.accepted.retain(|at| now - *at < Duration::from_secs(1));
        if throttle.accepted.len() >= throttle.per_second {
            return Some(throttle.refusal);
        }
        throttle.accepted.push_back(now);
        None
    }

    fn add(&self, delivery: Delivery) {
        if self.bulk.lock().unwrap().add(&delivery) {
            return;
        }
        let mut arrived = self.arrived.lock().unwrap();
        arrived.recipients += delivery.recipients.len();
        arrived.deliveries.push(delivery);
        if (1..=arrived.recipients).contains(&arrived.awaited) {
            self.complete.notify_one();
        }
    }
}

async fn serve(
    stream: TcpStream,
    hop: Ipv4Addr,
    tls: TlsAcceptor,
    shared: Arc<Shared>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut plain = Wire::new(stream);
    plain.say("220 sink.example ESMTP\r\n");
    if talk(&mut plain, hop, false, &shared).await? {
        let mut wire = Wire::new(tls.accept(plain.into_stream()).await?);
        talk(&mut wire, hop, true, &shared).await?;
    }
    Ok(())
}

/// Answers commands. Returns whether the client wants to begin TLS.
async fn talk(
    wire: &mut Wire<impl AsyncRead + AsyncWrite + Unpin>,
    hop: Ipv4Addr,
    tls: bool,
    shared: &Shared,
) -> io::Result<bool> {
    let mut recipients = Vec::new();
    loop {
        let line = wire.until(b"\n").await?;
        let mut verb = line.first_chunk::<4>().copied().unwrap_or_default();
        verb.make_ascii_uppercase();
        match &verb {
            b"EHLO" => {
                wire.say("250-sink.example\r\n250-PIPELINING\r\n250-8BITMIME\r\n");
                wire.say(if tls { "250 SIZE\r\n" } else { "250-SIZE\r\n250 STARTTLS\r\n" });
            }
            b"STAR" if !tls => {
                wire.say("220 2.0.0 go on\r\n");
                return wire.flush().await.map(|()| true);
            }
            b"MAIL" | b"RSET" => {
                recipients.clear();
                wire.say("250 2.0.0 OK\r\n");
            }
            b"RCPT" => {
                let argument = String::from_utf8_lossy(&line[4..]);
                let recipient = path(&argument, "TO:").unwrap_or_default().to_owned();
                let refusal = shared.refusal(&recipient);
                recipients.extend(refusal.is_none().then_some(recipient));
                wire.say(refusal.unwrap_or("250 2.1.5 OK\r\n"));
            }
            b"DATA" if recipients.is_empty() => wire.say("554 5.5.1 no valid recipients\r\n"),
            b"DATA" => {
                wire.say("354 go on\r\n");
                let header = String::from_utf8_lossy(wire.until(b"\r\n\r\n").await?).into_owned();
                let body_bytes = wire.skip(b"\r\n.\r\n").await? - b".\r\n".len();
                let recipients = std::mem::take(&mut recipients);
                let at = Instant::now();
                shared.add(Delivery { at, hop, tls, recipients, header, body_bytes });
                wire.say("250 2.0.0 OK\r\n");
            }
            b"NOOP" => wire.say("250 2.0.0 OK\r\n"),
            b"QUIT" => {
                wire.say("221 2.0.0 bye\r\n");
                return wire.flush().await.map(|()| false);
            }
            _ => wire.say("502 5.5.1 unknown command\r\n"),
        }
    }
}
