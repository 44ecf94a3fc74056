//! Steady mail. Unlike `Load`, these clients open a connection for each message, so that the
//! balancer keeps choosing, and they report every failure, including that of a connection.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::PATIENCE,
    patient,
    sink::ID_FIELD,
    wait_for,
};

const CLIENTS: usize = 3;
const PAUSE: Duration = Duration::from_millis(600);
const LAST_LINE: &str = "The end.";

/// Opens a session, whose every step may take as long as `limit`.
pub(super) fn connect(address: SocketAddr, limit: Duration) -> io::Result<Client> {
    greet(TcpStream::connect_timeout(&address, patient(limit))?, limit)
}

/// Like [`connect`], from a port that may have been used a moment ago.
#[cfg(target_arch = "x86_64")]
pub(super) fn connect_from(source: SocketAddr, address: SocketAddr) -> io::Result<Client> {
    use rustix::net::{self, AddressFamily, SocketType};

    let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &source)?;
    net::connect(&socket, &address)?;
    greet(socket.into(), PATIENCE / 4)
}

fn greet(stream: TcpStream, limit: Duration) -> io::Result<Client> {
    stream.set_read_timeout(Some(patient(limit)))?;
    stream.set_nodelay(true)?;
    let mut client = Client::over(stream)?;
    client.ehlo()?;
    Ok(client)
}

/// Sends a message up to the end of its header.
pub(super) fn begin(client: &mut Client, id: &str) -> io::Result<()> {
    client.envelope("postmaster@example.edu", &["you@example.net"])?.want(354)?;
    client.send_raw(format!("{ID_FIELD}: {id}\r\n\r\n").as_bytes())
}

pub(super) fn finish(client: &mut Client) -> io::Result<Reply> {
    client.command(&format!("{LAST_LINE}\r\n."))?.want(250)
}

pub(super) fn send(client: &mut Client, id: &str) -> io::Result<Reply> {
    begin(client, id)?;
    finish(client)
}

/// Returns the id of a message that has arrived completely.
pub(super) fn id_of(message: &str) -> Option<&str> {
    let id = message.lines().find_map(|line| line.strip_prefix(ID_FIELD)?.strip_prefix(": "));
    id.filter(|_| message.contains(LAST_LINE))
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The ids of the messages that were answered with 250.
    pub(super) taken: Vec<String>,
    pub(super) failures: Vec<String>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    outcome: Mutex<Outcome>,
}

pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(super) fn start(name: &str, address: SocketAddr, limit: Duration) -> Self {
        let shared = Arc::new(Shared::default());
        let threads = (0..CLIENTS).map(|number| {
            let shared = Arc::clone(&shared);
            let name = format!("{name}-{number}");
            thread::spawn(move || shared.keep_sending(&name, address, limit))
        });
        Self { threads: threads.collect(), shared }
    }

    /// Waits for enough messages that each node would have had some.
    pub(super) fn wait_for_more(&self) {
        let goal = self.taken() + 12;
        wait_for("more messages to be accepted", PATIENCE, || (self.taken() >= goal).then_some(()));
    }

    fn taken(&self) -> usize {
        self.shared.outcome.lock().unwrap().taken.len()
    }

    pub(super) fn stop(mut self) -> Outcome {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
        let outcome = std::mem::take(&mut *self.shared.outcome.lock().unwrap());
        println!("{} messages accepted, {} failures", outcome.taken.len(), outcome.failures.len());
        outcome
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn keep_sending(&self, name: &str, address: SocketAddr, limit: Duration) {
        for number in (0_u64..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let id = format!("{name}-{number}");
            match send_in_a_session(address, limit, &id) {
                Ok(()) => self.outcome.lock().unwrap().taken.push(id),
                Err(error) => self.outcome.lock().unwrap().failures.push(format!("{id}: {error}")),
            }
            thread::sleep(PAUSE);
        }
    }
}

fn send_in_a_session(address: SocketAddr, limit: Duration, id: &str) -> io::Result<()> {
    let mut client = connect(address, limit)?;
    send(&mut client, id)?;
    client.quit();
    Ok(())
}
