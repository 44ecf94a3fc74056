//! A node that does nothing with mail except storing it on the disks of a majority before it
//! replies. This shows what the machine allows a cluster of this shape. `bench --peers bare` runs
//! it beside ppswitch. It is not a mail server, because it has no consensus, TLS, rules, routes or
//! retries.
//!
//! Each node accepts mail, and sends it to all others. It has one log for its own messages and
//! those of the others, and writes all waiting messages in one flush.
//!
//! With `--relay`, a node also passes its messages on, and records each delivery in all logs, as a
//! cluster must if another node is to take over. The command `XQUEUE` asks how many still wait.

mod relay;

use std::{
    collections::VecDeque,
    fs::File,
    net::SocketAddr,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use clap::Args;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        oneshot,
    },
};

use self::relay::{Message, Relay};

/// The same as in ppswitch.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Maximum size of one flush.
const FLUSH_BYTES_MAX: usize = 8 << 20;
/// Maximum number of messages that are sent to another node together.
const SENT_AT_ONCE_MAX: usize = 1_024;
/// Maximum size of a message. A longer one ends the connection.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const LINE_BYTES_MAX: usize = 2_048;
const READ_BYTES: usize = 32 * 1024;
const RETRY: Duration = Duration::from_millis(20);
/// The log entry for a delivery, which has room for the number of a message.
const DELIVERED: [u8; 8] = [0; 8];

#[derive(Args)]
pub struct Arguments {
    /// Number of this node, from 0
    #[arg(long)]
    number: usize,
    /// Where its log is
    #[arg(long)]
    dir: PathBuf,
    /// Where it takes mail
    #[arg(long)]
    smtp: SocketAddr,
    /// Where each node hears the others, its own among them
    #[arg(long, value_delimiter = ',')]
    links: Vec<SocketAddr>,
    /// The next hop for all mail; without it, mail is only stored
    #[arg(long)]
    relay: Option<SocketAddr>,
}

/// A message for the log, and whom to notify when it is synced.
struct Entry {
    body: Arc<[u8]>,
    of: Of,
}

enum Of {
    /// This node's message with that number.
    Own(u64),
    /// The message with that number of another node, which is notified.
    Other(u64, UnboundedSender<u64>),
}

/// The messages that this node has accepted.
struct Taken {
    state: Mutex<State>,
    log: UnboundedSender<Entry>,
    links: Vec<UnboundedSender<Arc<[u8]>>>,
}

struct State {
    /// Number of messages so far.
    count: u64,
    /// Number of the last message that each node has synced.
    synced: Vec<u64>,
    waiting: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Taken {
    /// Stores a message. Returns when a majority has synced it.
    async fn take(&self, body: Arc<[u8]>) {
        let (tell, told) = oneshot::channel();
        self.append(body, Some(tell));
        told.await.unwrap();
    }

    /// Sends an entry to all logs. `tell` is notified when a majority has synced it.
    fn append(&self, body: Arc<[u8]>, tell: Option<oneshot::Sender<()>>) {
        let mut state = self.state.lock().unwrap();
        state.count += 1;
        let number = state.count;
        state.waiting.extend(tell.map(|tell| (number, tell)));
        for link in &self.links {
            // Ignore errors, because a node that has gone gets nothing more.
            let _ = link.send(Arc::clone(&body));
        }
        self.log.send(Entry { body, of: Of::Own(number) }).unwrap();
    }

    /// Records that a node has synced all messages up to `number`.
    fn synced(&self, node: usize, number: u64) {
        let mut state = self.state.lock().unwrap();
        state.synced[node] = number;
        let mut by_node = state.synced.clone();
        by_node.sort_unstable_by(|one, other| other.cmp(one));
        let majority = by_node[by_node.len() / 2];
        while state.waiting.front().is_some_and(|(number, _)| *number <= majority) {
            let (_, tell) = state.waiting.pop_front().unwrap();
            // Ignore errors, because a client that has gone does not wait.
            let _ = tell.send(());
        }
    }
}

pub(super) fn main(arguments: Arguments) {
    let processors = std::thread::available_parallelism().unwrap().get();
    // The same share as in `ppswd dev`.
    let threads = (processors / arguments.links.len()).max(1);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(threads).enable_all().build().unwrap().block_on(run(arguments));
}

async fn run(arguments: Arguments) {
    let Arguments { number, dir, smtp, links, relay } = arguments;
    let (log, entries) = unbounded_channel();
    let state = State { count: 0, synced: vec![0; links.len()], waiting: VecDeque::new() };
    let (mut senders, mut receivers) = (Vec::new(), Vec::new());
    for (node, address) in links.iter().enumerate().filter(|(node, _)| *node != number) {
        let (sender, receiver) = unbounded_channel();
        senders.push(sender);
        receivers.push((node, *address, receiver));
    }
    let taken = Arc::new(Taken { state: Mutex::new(state), log: log.clone(), links: senders });
    let writer = Arc::clone(&taken);
    std::thread::spawn(move || write(&dir, entries, |last| writer.synced(number, last)));
    for (node, address, receiver) in receivers {
        tokio::spawn(send(Arc::clone(&taken), node, address, receiver));
    }
    let others = TcpListener::bind(links[number]).await.unwrap();
    tokio::spawn(async move {
        loop {
            tokio::spawn(hear(others.accept().await.unwrap().0, log.clone()));
        }
    });
    let relay = relay.map(|hop| {
        let taken = Arc::clone(&taken);
        Arc::new(Relay::start(hop, move || taken.append(DELIVERED.into(), None)))
    });
    let clients = TcpListener::bind(smtp).await.unwrap();
    loop {
        let (stream, _) = clients.accept().await.unwrap();
        let (taken, relay) = (Arc::clone(&taken), relay.clone());
        tokio::spawn(async move {
            // It does not matter how the session ends.
            let _ = talk(stream, &taken, relay.as_deref()).await;
        });
    }
}

/// Writes the log. All waiting messages are written and synced together.
fn write(dir: &Path, mut entries: UnboundedReceiver<Entry>, synced: impl Fn(u64)) {
    let segment = |number: u64| {
        let file = File::create_new(dir.join(format!("{number}.seg"))).unwrap();
        fallocate(&file, FallocateFlags::empty(), 0, SEGMENT_BYTES).unwrap();
        let _ = std::fs::remove_file(dir.join(format!("{}.seg", number.saturating_sub(2))));
        file
    };
    let (mut number, mut offset) = (2, 0);
    let mut file = segment(number);
    while let Some(entry) = entries.blocking_recv() {
        let (mut flush, mut own, mut told) = (Vec::new(), 0, Vec::new());
        let mut next = Some(entry);
        while let Some(Entry { body, of }) = next {
            flush.extend_from_slice(&(body.len() as u64).to_le_bytes());
            flush.extend_from_slice(&body);
            match of {
                Of::Own(number) => own = number,
                Of::Other(number, who) => told.push((number, who)),
            }
            next = (flush.len() < FLUSH_BYTES_MAX).then(|| entries.try_recv().ok()).flatten();
        }
        if offset + flush.len() as u64 > SEGMENT_BYTES {
            number += 1;
            (file, offset) = (segment(number), 0);
        }
        file.write_all_at(&flush, offset).unwrap();
        file.sync_data().unwrap();
        offset += flush.len() as u64;
        if own > 0 {
            synced(own);
        }
        for (number, who) in told {
            // Ignore errors, because a node that has gone need not know.
            let _ = who.send(number);
        }
    }
}

/// Sends this node's messages to another node, and receives which of them it has synced.
async fn send(
    taken: Arc<Taken>,
    node: usize,
    address: SocketAddr,
    mut bodies: UnboundedReceiver<Arc<[u8]>>,
) {
    let stream = loop {
        match TcpStream::connect(address).await {
            Ok(stream) => break stream,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    };
    stream.set_nodelay(true).unwrap();
    let (mut answers, mut link) = stream.into_split();
    tokio::spawn(async move {
        while let Ok(number) = answers.read_u64_le().await {
            taken.synced(node, number);
        }
    });
    let mut next = Vec::new();
    while bodies.recv_many(&mut next, SENT_AT_ONCE_MAX).await > 0 {
        let mut wire = Vec::new();
        for body in next.drain(..) {
            wire.extend_from_slice(&(body.len() as u64).to_le_bytes());
            wire.extend_from_slice(&body);
        }
        if link.write_all(&wire).await.is_err() {
            return;
        }
    }
}

/// Receives the messages of another node, and tells it which of them are synced here.
async fn hear(stream: TcpStream, log: UnboundedSender<Entry>) {
    stream.set_nodelay(true).unwrap();
    let (link, mut answers) = stream.into_split();
    let mut link = BufReader::with_capacity(READ_BYTES, link);
    let (tell, mut told) = unbounded_channel();
    tokio::spawn(async move {
        let mut synced = Vec::new();
        while told.recv_many(&mut synced, SENT_AT_ONCE_MAX).await > 0 {
            let last: u64 = *synced.last().unwrap();
            synced.clear();
            if answers.write_all(&last.to_le_bytes()).await.is_err() {
                return;
            }
        }
    });
    for number in 1.. {
        let Ok(octets) = link.read_u64_le().await else { return };
        assert!(octets <= MESSAGE_BYTES_MAX as u64, "another node sends {octets} octets");
        let mut body = vec![0; octets as usize];
        if link.read_exact(&mut body).await.is_err() {
            return;
        }
        let of = Of::Other(number, tell.clone());
        log.send(Entry { body: body.into(), of }).unwrap();
    }
}

/// Runs an SMTP session that accepts everything.
async fn talk(stream: TcpStream, taken: &Taken, relay: Option<&Relay>) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let (client, mut replies) = stream.into_split();
    let mut client = BufReader::with_capacity(READ_BYTES, client);
    replies.write_all(b"220 bare ESMTP\r\n").await?;
    let (mut line, mut envelope) = (Vec::new(), Vec::new());
    loop {
        line.clear();
        (&mut client).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
        let Some(mut verb) = line.first_chunk::<4>().copied() else { return Ok(()) };
        verb.make_ascii_uppercase();
        match &verb {
            b"MAIL" | b"RCPT" if relay.is_some() => {
                if &verb == b"MAIL" {
                    envelope.clear();
                }
                if envelope.len() > MESSAGE_BYTES_MAX {
                    return Ok(());
                }
                envelope.extend_from_slice(&line);
                replies.write_all(b"250 bare\r\n").await?;
            }
            b"DATA" => {
                if relay.is_some() {
                    envelope.extend_from_slice(b"DATA\r\n");
                }
                let envelope_bytes = envelope.len();
                let message = content(&mut client, &mut replies, std::mem::take(&mut envelope));
                let Some(bytes) = message.await? else { return Ok(()) };
                taken.take(Arc::clone(&bytes)).await;
                if let Some(relay) = relay {
                    relay.add(Message { bytes, envelope_bytes });
                }
                replies.write_all(b"250 2.0.0 OK\r\n").await?;
            }
            b"XQUE" => {
                let queued = relay.map_or(0, Relay::queued);
                replies.write_all(format!("250 {queued}\r\n").as_bytes()).await?;
            }
            b"QUIT" => return replies.write_all(b"221 2.0.0 bye\r\n").await,
            _ => replies.write_all(b"250 bare\r\n").await?,
        }
    }
}

/// Appends a message to `body`, up to the final dot. Returns `None` if the dot does not arrive.
/// Nothing follows it, because the client waits for the reply.
async fn content(
    client: &mut BufReader<OwnedReadHalf>,
    replies: &mut OwnedWriteHalf,
    mut body: Vec<u8>,
) -> std::io::Result<Option<Arc<[u8]>>> {
    replies.write_all(b"354 go on\r\n").await?;
    while !body.ends_with(b"\r\n.\r\n") {
        let chunk = client.fill_buf().await?;
        let length = chunk.len();
        if length == 0 || body.len() > MESSAGE_BYTES_MAX {
            return Ok(None);
        }
        body.extend_from_slice(chunk);
        client.consume(length);
    }
    Ok(Some(body.into()))
}
