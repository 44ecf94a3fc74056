//! Passes messages on to one next hop, with as little work as SMTP allows: connections stay open,
//! and each message takes two round trips.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
};

/// As many as a node of ppswitch opens to one host.
const CONNECTIONS: usize = 20;

/// A message as it is sent: the commands up to `DATA`, and then the content with its final dot.
pub(super) struct Message {
    pub(super) bytes: Arc<[u8]>,
    pub(super) envelope_bytes: usize,
}

/// The messages that wait for the next hop.
pub(super) struct Relay {
    connections: Vec<UnboundedSender<Message>>,
    turn: AtomicUsize,
    queued: Arc<AtomicUsize>,
}

impl Relay {
    /// Starts to deliver. Calls `delivered` after each message.
    pub(super) fn start(hop: SocketAddr, delivered: impl Fn() + Clone + Send + 'static) -> Self {
        let queued = Arc::new(AtomicUsize::new(0));
        let connection = |_| {
            let (sender, messages) = unbounded_channel();
            let (queued, delivered) = (Arc::clone(&queued), delivered.clone());
            let done = move || {
                delivered();
                queued.fetch_sub(1, Ordering::Relaxed);
            };
            tokio::spawn(async move {
                if let Err(error) = deliver(hop, messages, done).await {
                    // There are no retries, and a run that has lost mail must not count.
                    eprintln!("cannot deliver to {hop}: {error}");
                    std::process::exit(1);
                }
            });
            sender
        };
        let connections = (0..CONNECTIONS).map(connection).collect();
        Self { connections, turn: AtomicUsize::new(0), queued }
    }

    pub(super) fn add(&self, message: Message) {
        self.queued.fetch_add(1, Ordering::Relaxed);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        self.connections[turn % CONNECTIONS].send(message).unwrap();
    }

    /// Returns the number of messages that the next hop has not accepted yet.
    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }
}

/// Sends messages over one connection.
async fn deliver(
    hop: SocketAddr,
    mut messages: UnboundedReceiver<Message>,
    done: impl Fn(),
) -> io::Result<()> {
    let mut next = messages.recv().await;
    let stream = TcpStream::connect(hop).await?;
    stream.set_nodelay(true)?;
    let (mut stream, mut line) = (BufReader::new(stream), Vec::new());
    reply(&mut stream, &mut line, b"220").await?;
    stream.write_all(b"EHLO bare.example.org\r\n").await?;
    reply(&mut stream, &mut line, b"250").await?;
    while let Some(Message { bytes, envelope_bytes }) = next {
        let (envelope, content) = bytes.split_at(envelope_bytes);
        stream.write_all(envelope).await?;
        for command in envelope.split_inclusive(|byte| *byte == b'\n') {
            let code = if command == b"DATA\r\n" { b"354" } else { b"250" };
            reply(&mut stream, &mut line, code).await?;
        }
        stream.write_all(content).await?;
        reply(&mut stream, &mut line, b"250").await?;
        done();
        next = messages.recv().await;
    }
    Ok(())
}

/// Reads a reply into `line`, line by line. It must have this code.
async fn reply(
    stream: &mut BufReader<TcpStream>,
    line: &mut Vec<u8>,
    code: &[u8; 3],
) -> io::Result<()> {
    loop {
        line.clear();
        stream.read_until(b'\n', line).await?;
        if !line.starts_with(code) {
            let line = String::from_utf8_lossy(line);
            return Err(io::Error::other(format!("unexpected reply {line:?}")));
        }
        if line.get(3) != Some(&b'-') {
            return Ok(());
        }
    }
}
