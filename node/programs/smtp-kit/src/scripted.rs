//! A scripted SMTP and LMTP server, for the unit tests of the client and of delivery.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "a test server on loopback")]

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustls::ServerConfig;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    sync::Notify,
    task::AbortHandle,
};
use tokio_rustls::TlsAcceptor;

use crate::server::Connection;

/// Timeout for a silent client: longer than any test.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// Where the server closes the connection instead of answering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseAt {
    Greeting,
    Ehlo,
    Mail,
    Rcpt,
    Data,
    /// After some bytes of data.
    InData,
    /// After the final dot, without a reply.
    Dot,
}

/// Reaction to STARTTLS.
#[derive(Clone)]
pub enum StartTls {
    /// Replies with 220, and completes the handshake.
    Works(Arc<ServerConfig>),
    /// Replies with 454.
    Refused,
    /// Replies with 220, and closes the connection.
    Breaks,
    /// Replies with 220, and sends a further reply in plaintext before the handshake.
    Injects(Arc<ServerConfig>),
    /// Sends this reply, if any, and closes the connection.
    HangsUp(Option<&'static str>),
    /// Replies with 220, and then stays silent.
    Stalls,
    /// Completes the handshake, and then behaves like `HangsUp`.
    HangsUpAfter(Arc<ServerConfig>, Option<&'static str>),
}

type Hook = Arc<dyn Fn() + Send + Sync>;

/// Replies of the server.
#[derive(Clone)]
pub struct Script {
    pub greeting: &'static str,
    pub ehlo: &'static str,
    pub helo: &'static str,
    pub mail: &'static str,
    /// Reply to RCPT: the first entry whose word the command contains, else 250.
    pub rcpt: Vec<(&'static str, &'static str)>,
    pub data: &'static str,
    /// Replies to the final dot; for LMTP by recipient, like `rcpt`.
    pub dot: Vec<(&'static str, &'static str)>,
    pub lmtp: bool,
    pub close: Option<CloseAt>,
    /// Called when DATA has been answered.
    pub in_data: Option<Hook>,
    /// Called when RCPT arrives.
    pub at_rcpt: Option<Hook>,
    /// Delays the greeting until it is notified.
    pub greets: Option<Arc<Notify>>,
    /// Reaction to STARTTLS. While it is set, the first EHLO offers only STARTTLS.
    pub starttls: Option<StartTls>,
    pub auth: &'static str,
    /// Reply to a chunk that is not the last. If it is a refusal, it also answers a first chunk
    /// that is the last.
    pub chunk: &'static str,
    /// Largest number of transactions over one connection, and the reply to the next `MAIL`.
    pub mails_max: Option<(usize, &'static str)>,
    /// Largest number of recipients in one transaction, and the reply to the others.
    pub rcpts_max: Option<(usize, &'static str)>,
    /// Reply to `DATA` in a transaction with more recipients than that.
    pub data_after_surplus: &'static str,
}

impl Default for Script {
    fn default() -> Self {
        Self {
            greeting: "220 here ESMTP",
            ehlo: "250-here\r\n250-PIPELINING\r\n250-8BITMIME\r\n250 SIZE 1000000",
            helo: "250 here",
            mail: "250 ok",
            rcpt: vec![],
            data: "354 go on",
            dot: vec![("", "250 2.0.0 taken")],
            lmtp: false,
            close: None,
            in_data: None,
            at_rcpt: None,
            greets: None,
            starttls: None,
            auth: "235 2.7.0 welcome",
            chunk: "250 2.0.0 go on",
            mails_max: None,
            rcpts_max: None,
            data_after_surplus: "354 go on",
        }
    }
}

/// A message as the server received it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    pub mail: String,
    pub rcpts: Vec<String>,
    /// The content, without dot-stuffing.
    pub data: Vec<u8>,
    /// Whether the final dot or the last chunk has arrived.
    pub complete: bool,
    /// Whether the content came in chunks.
    pub chunks: bool,
}

/// Everything that a server has received, over all its connections.
#[derive(Default)]
pub struct Seen {
    pub taken: Mutex<Vec<Taken>>,
    pub commands: Mutex<Vec<String>>,
    pub connections: AtomicUsize,
    /// Source addresses of the connections.
    pub peers: Mutex<Vec<IpAddr>>,
}

/// A running server. Dropping it closes the listener.
pub struct Server {
    pub address: SocketAddr,
    pub seen: Arc<Seen>,
    task: AbortHandle,
}

impl Server {
    pub async fn start(script: Script) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), script).await
    }

    pub async fn start_at(address: SocketAddr, script: Script) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let seen = Arc::new(Seen::default());
        let task = tokio::spawn(accept_connections(listener, script, Arc::clone(&seen)));
        Self { address, seen, task: task.abort_handle() }
    }

    /// Messages that arrived completely.
    pub fn complete(&self) -> Vec<Taken> {
        let taken = self.seen.taken.lock().unwrap();
        taken.iter().filter(|taken| taken.complete && !taken.rcpts.is_empty()).cloned().collect()
    }

    pub fn commands(&self) -> Vec<String> {
        self.seen.commands.lock().unwrap().clone()
    }

    pub fn connections(&self) -> usize {
        self.seen.connections.load(Ordering::SeqCst)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept_connections(listener: TcpListener, script: Script, seen: Arc<Seen>) {
    loop {
        let (stream, peer) = listener.accept().await.unwrap();
        seen.peers.lock().unwrap().push(peer.ip());
        seen.connections.fetch_add(1, Ordering::SeqCst);
        let script = script.clone();
        let seen = Arc::clone(&seen);
        tokio::spawn(async move { serve(stream, &script, &seen).await });
    }
}

/// Returns the first reply whose word occurs in a command, or else a success.
fn reply_for(replies: &[(&'static str, &'static str)], command: &str) -> &'static str {
    replies.iter().find(|(word, _)| command.contains(word)).map_or("250 ok", |(_, reply)| reply)
}

/// Serves one connection. Here and in the functions below, `None` means that it has ended.
async fn serve(stream: TcpStream, script: &Script, seen: &Seen) -> Option<()> {
    let mut client = Connection::new(stream, IDLE_MAX);
    let mut starttls = script.starttls.as_ref();
    if script.close == Some(CloseAt::Greeting) {
        return None;
    }
    if let Some(greets) = &script.greets {
        greets.notified().await;
    }
    send_reply(&mut client, script.greeting).await?;

    let mut taken = Taken::default();
    let mut mails = 0;
    let mut surplus = false;
    loop {
        let line = client.command().await.ok()??;
        seen.commands.lock().unwrap().push(line.clone());
        let verb = line.split(' ').next().unwrap().to_uppercase();
        let (at, reply) = match verb.as_str() {
            "EHLO" | "LHLO" if starttls.is_some() => {
                (Some(CloseAt::Ehlo), "250-here\r\n250 STARTTLS")
            }
            "EHLO" | "LHLO" => (Some(CloseAt::Ehlo), script.ehlo),
            "STARTTLS" => {
                client = start_tls(client, starttls.take()?).await?;
                continue;
            }
            "HELO" => (Some(CloseAt::Ehlo), script.helo),
            "MAIL" => {
                taken = Taken { mail: line.clone(), ..Taken::default() };
                surplus = false;
                mails += 1;
                match script.mails_max {
                    Some((limit, reply)) if mails > limit => (Some(CloseAt::Mail), reply),
                    _ => (Some(CloseAt::Mail), script.mail),
                }
            }
            "RCPT" | "DATA" if script.mails_max.is_some_and(|(limit, _)| mails > limit) => {
                (None, "503 5.5.1 MAIL first")
            }
            "RCPT" => {
                if let Some(hook) = &script.at_rcpt {
                    hook();
                }
                let mut reply = reply_for(&script.rcpt, &line);
                if let Some((limit, too_many)) = script.rcpts_max
                    && taken.rcpts.len() >= limit
                {
                    reply = too_many;
                    surplus = true;
                }
                if reply.starts_with('2') && script.mail.starts_with('2') {
                    taken.rcpts.push(line.clone());
                }
                (Some(CloseAt::Rcpt), reply)
            }
            "DATA" => {
                if script.close == Some(CloseAt::Data) {
                    return None;
                }
                let reply = if surplus { script.data_after_surplus } else { script.data };
                send_reply(&mut client, reply).await?;
                if reply.starts_with("354") {
                    receive_data(&mut client, script, seen, std::mem::take(&mut taken)).await?;
                }
                continue;
            }
            "AUTH" => (None, script.auth),
            "BDAT" => {
                receive_chunk(&mut client, script, seen, &mut taken, &line).await?;
                continue;
            }
            "QUIT" => (None, "221 bye"),
            _ => (None, "250 ok"),
        };

        if at.is_some() && at == script.close {
            return None;
        }
        send_reply(&mut client, reply).await?;
        if verb == "QUIT" || reply.starts_with("421") {
            return None;
        }
    }
}

/// Reacts to STARTTLS, and returns the connection on which the session goes on.
async fn start_tls(mut client: Connection, reaction: &StartTls) -> Option<Connection> {
    let reply = match reaction {
        StartTls::Refused => "454 4.7.0 not now",
        StartTls::HangsUp(last_reply) => (*last_reply)?,
        StartTls::Injects(_) => "220 go on\r\n250 done",
        _ => "220 go on",
    };
    send_reply(&mut client, reply).await?;

    let config = match reaction {
        StartTls::Refused => return Some(client),
        StartTls::Breaks | StartTls::HangsUp(_) => return None,
        StartTls::Stalls => return std::future::pending().await,
        StartTls::Works(config) | StartTls::Injects(config) | StartTls::HangsUpAfter(config, _) => {
            config
        }
    };
    let acceptor = TlsAcceptor::from(Arc::clone(config));
    let mut stream = acceptor.accept(client.into_stream()).await.ok()?;

    if let StartTls::HangsUpAfter(_, last_reply) = reaction {
        // Closing a socket with unread input resets it, and the client might miss the reply.
        stream.read_buf(&mut Vec::with_capacity(512)).await.ok()?;
        send_reply(&mut Connection::new(stream, IDLE_MAX), (*last_reply)?).await?;
        return None;
    }
    Some(Connection::new(stream, IDLE_MAX))
}

/// Reads the chunk that a `BDAT` command announces, and answers.
async fn receive_chunk(
    client: &mut Connection,
    script: &Script,
    seen: &Seen,
    taken: &mut Taken,
    command: &str,
) -> Option<()> {
    let mut words = command.split(' ').skip(1);
    let length = words.next()?.parse().ok()?;
    taken.data.extend(client.bytes(length).await.ok()?);
    let is_first = !taken.chunks;
    let is_last = words.next() == Some("LAST");
    taken.chunks = true;

    if is_last && script.chunk.starts_with('2') {
        taken.complete = true;
        answer_dot(client, script, seen, std::mem::take(taken)).await
    } else if is_last && !is_first {
        send_reply(client, "503 5.5.1 no transaction").await
    } else {
        send_reply(client, script.chunk).await
    }
}

/// Reads the content after `DATA`, and answers.
async fn receive_data(
    client: &mut Connection,
    script: &Script,
    seen: &Seen,
    mut taken: Taken,
) -> Option<()> {
    if let Some(hook) = &script.in_data {
        hook();
    }
    if script.close == Some(CloseAt::InData) {
        client.bytes(4).await.ok()?;
        return None;
    }
    loop {
        match client.content(&mut taken.data).await {
            Ok(true) => break,
            Ok(false) => {}
            Err(_) => {
                seen.taken.lock().unwrap().push(taken);
                return None;
            }
        }
    }
    taken.complete = true;
    answer_dot(client, script, seen, taken).await
}

/// Stores a complete message, and answers.
async fn answer_dot(
    client: &mut Connection,
    script: &Script,
    seen: &Seen,
    taken: Taken,
) -> Option<()> {
    seen.taken.lock().unwrap().push(taken.clone());
    if script.close == Some(CloseAt::Dot) {
        return None;
    }
    if script.lmtp {
        for rcpt in &taken.rcpts {
            send_reply(client, reply_for(&script.dot, rcpt)).await?;
        }
    } else {
        send_reply(client, reply_for(&script.dot, "")).await?;
    }
    Some(())
}

async fn send_reply(client: &mut Connection, reply: &str) -> Option<()> {
    client.reply(reply);
    client.flush().await.ok()
}
