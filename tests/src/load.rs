//! A load that remembers which messages were answered with 250, and which may have been accepted.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant, SystemTime},
};

use crate::{client::Client, sink::ID_FIELD, wait_for};

/// Pause after a refused connection or an error.
const BACK_OFF: Duration = Duration::from_millis(100);
/// Time for which a load keeps its pace after a wait, so that the next fault meets the full load.
const FULL_PACE: Duration = Duration::from_secs(2);
/// Pause of each client while the test waits for something other than mail.
const RELAXED_PAUSE: Duration = Duration::from_millis(300);
/// Maximum time for some more messages to be accepted.
const PATIENCE: Duration = Duration::from_secs(300);
/// Number of messages on one connection.
const MESSAGES_PER_CONNECTION: usize = 20;

/// Results of a load.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Messages that were answered with 250, and when.
    pub taken: HashMap<String, SystemTime>,
    /// Messages that were sent in full but not answered, so they may have been accepted.
    pub in_doubt: HashSet<String>,
    /// Refusals, and how often each was received.
    pub refused: HashMap<String, usize>,
}

impl Tally {
    /// Returns all messages that may be in the cluster.
    pub fn sent(&self) -> HashSet<String> {
        self.taken.keys().chain(&self.in_doubt).cloned().collect()
    }
}

/// Clients that send until they are stopped.
pub struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    stop: AtomicBool,
    /// Prefix of the message ids.
    name: String,
    next: AtomicU64,
    pause: Duration,
    /// The time at which the clients slow down.
    relaxes: Mutex<Option<Instant>>,
    recipients: Vec<String>,
    tally: Mutex<Tally>,
}

impl Load {
    /// Like [`Load::start_named`], with the name `load`.
    pub fn start(
        addresses: &[SocketAddr],
        clients: usize,
        pause: Duration,
        recipients: &[&str],
    ) -> Self {
        Self::start_named("load", addresses, clients, pause, recipients)
    }

    /// Starts `clients` threads for each address. Each sends small messages to the `recipients` in
    /// turn, and pauses after each message.
    pub fn start_named(
        name: &str,
        addresses: &[SocketAddr],
        clients: usize,
        pause: Duration,
        recipients: &[&str],
    ) -> Self {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            name: name.to_owned(),
            next: AtomicU64::new(0),
            pause,
            relaxes: Mutex::default(),
            recipients: recipients.iter().map(|&recipient| recipient.to_owned()).collect(),
            tally: Mutex::default(),
        });
        let threads = addresses
            .iter()
            .flat_map(|&address| std::iter::repeat_n(address, clients))
            .map(|address| {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    while !shared.stop.load(Ordering::Relaxed) {
                        if shared.connection(address).is_err() {
                            std::thread::sleep(BACK_OFF);
                        }
                    }
                })
            })
            .collect();
        Self { shared, threads }
    }

    /// Returns the results so far.
    pub fn tally(&self) -> Tally {
        self.shared.tally.lock().unwrap().clone()
    }

    /// Returns the number of messages that have been answered with 250 so far.
    pub fn taken(&self) -> usize {
        self.shared.tally.lock().unwrap().taken.len()
    }

    /// Waits until `count` more messages have been answered with 250. Shortly afterwards, the
    /// clients slow down until the next call: at their full pace, they keep a processor busy.
    #[track_caller]
    pub fn wait_for_more(&self, count: usize) {
        let goal = self.taken() + count;
        wait_for(&format!("{count} more messages to be accepted"), PATIENCE, || {
            self.hurry_for(FULL_PACE);
            (self.taken() >= goal).then_some(())
        });
    }

    /// Lets the clients send at their full pace for this time, and slowly afterwards.
    pub fn hurry_for(&self, time: Duration) {
        *self.shared.relaxes.lock().unwrap() = Some(Instant::now() + time);
    }

    /// Lets each client finish its message, and returns the results.
    pub fn stop(mut self) -> Tally {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
        self.shared.tally.lock().unwrap().clone()
    }
}

impl Drop for Load {
    /// The clients of a failed test must not send to the cluster of the next one.
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn connection(&self, address: SocketAddr) -> std::io::Result<()> {
        let mut client = Client::connect(address)?;
        client.ehlo()?;
        for _ in 0..MESSAGES_PER_CONNECTION {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            self.message(&mut client)?;
            let is_relaxed = self.relaxes.lock().unwrap().is_some_and(|at| at < Instant::now());
            std::thread::sleep(if is_relaxed { RELAXED_PAUSE } else { self.pause });
        }
        client.quit();
        Ok(())
    }

    fn message(&self, client: &mut Client) -> std::io::Result<()> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}-{number}", self.name);
        let recipient = &self.recipients[usize::try_from(number).unwrap() % self.recipients.len()];
        let content = format!(
            "{ID_FIELD}: {id}\r\nFrom: sender@example.org\r\nTo: {recipient}\r\nSubject: {number}\r\n\r\n{}",
            "a line of text that is there for its size\r\n"
                .repeat(usize::try_from(number % 50).unwrap())
        );
        let result = client.send("sender@example.org", &[recipient], content.as_bytes());
        let mut tally = self.tally.lock().unwrap();
        match result {
            Ok(reply) if reply.code == 250 => {
                tally.taken.insert(id, SystemTime::now());
                Ok(())
            }
            Ok(reply) => {
                // Keep only the beginning: some replies contain a queue id, which would make each
                // of them unique.
                let kind =
                    format!("{} {}", reply.code, reply.text.chars().take(40).collect::<String>());
                *tally.refused.entry(kind).or_default() += 1;
                Err(std::io::Error::other("refused"))
            }
            Err(error) => {
                if error.in_doubt {
                    tally.in_doubt.insert(id);
                }
                Err(error.source)
            }
        }
    }
}
