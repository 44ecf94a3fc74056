//! One connection to a server, as an SMTP (RFC 5321) or LMTP (RFC 2033) client.
//!
//! This is our own code because the client crates support neither pipelining nor LMTP, and hold a
//! whole message in memory.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use metrics::counter;
use ppsw_policy::{
    retry::Cause,
    route::{Auth, Destination, Protocol, Tls},
};
use tokio::{io::AsyncWriteExt, time::timeout};
use tracing::info;
use zeroize::Zeroizing;

use super::{
    connect::{Connector, Stream},
    hosts::Candidate,
    reply::{Reply, ReplyBuffer, ReplyError},
    tls::{self, Encryption, Trust},
    tls_fault::TlsFault,
};
use crate::{
    observe::trace::{Direction, Tap, Tracer},
    sys::{
        files,
        limits::{QUIT_TIMEOUT, REMOTE_REPLY_TIMEOUT},
    },
};

/// Time for one write of data (RFC 5321 §4.5.3.2.5).
const DATA_WRITE_TIMEOUT: Duration = Duration::from_secs(180);

/// AUTH mechanisms that are kept of a server's offer. In practice there are fewer.
const AUTH_MECHANISMS_MAX: usize = 30;

/// Largest password file.
const PASSWORD_FILE_BYTES_MAX: u64 = 4_096;

/// Ends a message that `DATA` began (RFC 5321 §4.1.1.4).
pub(crate) const FINAL_DOT: &[u8] = b".\r\n";

/// Extensions that the server offers (RFC 5321 §4.1.1.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    pub(crate) starttls: bool,
    pub(crate) pipelining: bool,
    pub(crate) size: bool,
    pub(crate) eight_bit: bool,
    pub(crate) smtputf8: bool,
    pub(crate) dsn: bool,
    pub(crate) chunking: bool,
    pub(crate) requiretls: bool,
    pub(crate) limits: Limits,
}

/// Limits that the server announces (RFC 9422). `None`: it does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Transactions of a session.
    pub(crate) messages: Option<u32>,
    /// Recipients of a transaction.
    pub(crate) recipients: Option<u32>,
    /// Domains of the recipients of a transaction.
    pub(crate) domains: Option<u32>,
}

impl Limits {
    /// Reads the parameters of the keyword. Invalid ones are ignored (RFC 9422 §3).
    fn parse(text: &str) -> Self {
        let mut limits = Self::default();
        for (name, value) in text.split(' ').filter_map(|word| word.split_once('=')) {
            let slot = match name.to_ascii_uppercase().as_str() {
                "MAILMAX" => &mut limits.messages,
                "RCPTMAX" => &mut limits.recipients,
                "RCPTDOMAINMAX" => &mut limits.domains,
                _ => continue,
            };
            *slot = value.parse().ok().filter(|limit| *limit > 0);
        }
        limits
    }
}

/// Why a session cannot go on. The text names the command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    /// The connection failed.
    #[error("{text}")]
    Connect { text: String, cause: Cause },
    /// The server refused the session as a whole: greeting, EHLO, or 421 at any time.
    #[error("SMTP error from remote mail server after {stage}: {}", .reply.text())]
    Refused { stage: &'static str, reply: Reply },
    #[error("no answer from remote mail server after {stage} within {limit:?}")]
    Timeout { stage: &'static str, limit: Duration },
    #[error("{error} after {stage}")]
    Broken { stage: &'static str, error: ReplyError },
    /// TLS was begun or is required, and failed.
    #[error("TLS with remote mail server: {0}")]
    Tls(TlsFault),
    /// The server refused our authentication, or we cannot authenticate.
    #[error("AUTH with remote mail server: {0}")]
    Auth(String),
    /// This node cannot read the content of the message.
    #[error("message cannot be read from the spool: {0}")]
    Spool(String),
    /// This node may no longer deliver from the partition. The server did not get the final dot.
    #[error("the partition moved during the transaction")]
    Fenced,
}

impl SessionError {
    /// Returns the cause in the terms of retry rules.
    pub(crate) fn cause(&self) -> Cause {
        match self {
            Self::Connect { cause, .. } => *cause,
            Self::Refused { stage, reply } => reply.cause(stage),
            Self::Timeout { .. } => Cause::Timeout,
            Self::Broken { error: ReplyError::Closed | ReplyError::Io(_), .. } => {
                Cause::LostConnection
            }
            Self::Tls(_) => Cause::Tls,
            Self::Broken { .. } | Self::Auth(_) | Self::Spool(_) | Self::Fenced => Cause::Other,
        }
    }
}

/// Everything that a session was opened for. Sessions with equal values are interchangeable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionKey {
    /// Source address; `None`: the operating system chooses it.
    pub(crate) from: Option<IpAddr>,
    pub(crate) to: SocketAddr,
    pub(crate) protocol: Protocol,
    pub(crate) tls: Tls,
    pub(crate) trust: Trust,
    pub(crate) auth: Option<Auth>,
    /// See [`ppsw_policy::route::ClientOptions::via`].
    pub(crate) via: Option<String>,
}

/// The server that a session is opened to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote<'a> {
    pub(crate) line: &'a ConnectionKey,
    /// Its host name, by which it chooses its certificate.
    pub(crate) name: &'a str,
    /// For [`Auth::Token`].
    pub(crate) token: Option<&'a str>,
    /// Shows the session to operators.
    pub(crate) tracer: &'a Tracer,
}

impl ConnectionKey {
    /// Describes a session with a host of a destination.
    pub(crate) fn new(destination: &Destination, host: &Candidate, from: Option<IpAddr>) -> Self {
        let Destination { protocol, tls, ref client, .. } = *destination;
        let tls = host.demands.raise(tls);
        let (trust, auth) = (Trust::of(destination, host), client.auth.clone());
        let via = client.via.clone();
        Self { from, to: host.address, protocol, tls, trust, auth, via }
    }
}

/// An open session, between transactions.
pub(crate) struct Session {
    stream: Box<dyn Stream>,
    buffer: ReplyBuffer,
    tap: Tap,
    /// Host name of the other end, for traces.
    host: String,
    pub(crate) protocol: Protocol,
    /// Requirements that it was opened with.
    pub(crate) line: ConnectionKey,
    /// How the connection is encrypted.
    pub(crate) encryption: Encryption,
    /// Fault of TLS that does not end the session.
    pub(crate) tls_fault: Option<TlsFault>,
    pub(crate) extensions: Extensions,
    /// Mechanisms of AUTH that the server offers.
    mechanisms: Vec<String>,
    /// Number of transactions begun.
    pub(crate) transactions: u32,
    /// Counts the session against the limit of its destination.
    pub(crate) counted: Option<super::connections::Connections>,
}

impl Session {
    /// Connects within `limit`, and introduces itself as `name`. If the server offers TLS, but it
    /// fails and is not required, connects once more without it.
    pub(crate) async fn open(
        connector: &dyn Connector,
        remote: Remote<'_>,
        name: &str,
        limit: Duration,
    ) -> Result<Self, SessionError> {
        let result = match Self::connect(connector, remote, name, limit).await {
            Err(SessionError::Tls(why)) if remote.line.tls == Tls::May => {
                info!(peer = %remote.line.to, %why, "STARTTLS failed, retrying in plaintext");
                let line = ConnectionKey { tls: Tls::Never, ..remote.line.clone() };
                let plain = Remote { line: &line, ..remote };
                let mut opened = Self::connect(connector, plain, name, limit).await;
                if let Ok(session) = &mut opened {
                    session.tls_fault = Some(why);
                    session.line.tls = Tls::May;
                }
                counter!("ppsw_delivery_connections_total", "tls" => "failed").increment(1);
                return opened;
            }
            result => result,
        };
        if let Ok(session) = &result {
            let tls = if session.encryption.is_none() { "no" } else { "yes" };
            counter!("ppsw_delivery_connections_total", "tls" => tls).increment(1);
        }
        result
    }

    async fn connect(
        connector: &dyn Connector,
        remote: Remote<'_>,
        name: &str,
        limit: Duration,
    ) -> Result<Self, SessionError> {
        let line = remote.line;
        let mut tap = Tap::new(remote.tracer.clone(), Direction::Out, line.to.ip());
        if tap.is_on() {
            tap.note([Some(remote.name), None], &format!("connecting to {}", line.to));
        }
        let opened = match &line.via {
            Some(node) => connector.connect_via(node, line.to, limit).await,
            None => connector.connect(line.from, line.to, limit).await,
        };
        let stream = opened.map_err(|error| {
            if tap.is_on() {
                tap.note([Some(remote.name), None], &format!("connection failed: {error}"));
            }
            let cause = match error.kind() {
                io::ErrorKind::ConnectionRefused => Cause::Refused,
                io::ErrorKind::TimedOut => Cause::TimeoutConnect,
                io::ErrorKind::NetworkUnreachable => Cause::NoRoute,
                _ => Cause::Other,
            };
            SessionError::Connect { text: format!("{}: {error}", line.to), cause }
        })?;
        let mut session = Self {
            stream,
            buffer: ReplyBuffer::default(),
            tap,
            host: remote.name.to_owned(),
            protocol: line.protocol,
            line: line.clone(),
            encryption: Encryption::default(),
            tls_fault: None,
            extensions: Extensions::default(),
            mechanisms: Vec::new(),
            transactions: 0,
            counted: None,
        };
        let stage = "initial connection";
        let greeting = session.reply(stage, REMOTE_REPLY_TIMEOUT).await?;
        if !greeting.is_positive() {
            return Err(SessionError::Refused { stage, reply: greeting });
        }
        session.greet(name).await?;
        let mut session = match (line.tls, session.extensions.starttls) {
            (Tls::Never, _) => session,
            (Tls::May, false) => Self { tls_fault: Some(TlsFault::NotOffered), ..session },
            (Tls::Must | Tls::Verify, false) => {
                return Err(SessionError::Tls(TlsFault::NotOffered));
            }
            (Tls::May | Tls::Must | Tls::Verify, true) => session.encrypted(remote, name).await?,
        };
        if let Some(auth) = &line.auth {
            session.authenticate(auth, remote.token).await?;
        }
        Ok(session)
    }

    /// Authenticates (RFC 4954 §4), with the initial response in the command.
    async fn authenticate(&mut self, auth: &Auth, token: Option<&str>) -> Result<(), SessionError> {
        let refused = |why: String| SessionError::Auth(why);
        let (mechanism, response) = match auth {
            // RFC 4422 §A.2; RFC 4954 §4 writes an empty response as "=".
            Auth::External { identity } if identity.is_empty() => {
                ("EXTERNAL", Zeroizing::new("=".to_owned()))
            }
            Auth::External { identity } => {
                ("EXTERNAL", Zeroizing::new(BASE64_STANDARD.encode(identity)))
            }
            Auth::Plain { .. } | Auth::Token { .. } if self.encryption.is_none() => {
                return Err(refused("refusing to send the password without TLS".to_owned()));
            }
            Auth::Token { user, .. } => {
                let token = token.ok_or_else(|| refused("there is no access token".to_owned()))?;
                let bearer = Zeroizing::new(format!("user={user}\x01auth=Bearer {token}\x01\x01"));
                ("XOAUTH2", Zeroizing::new(BASE64_STANDARD.encode(bearer.as_bytes())))
            }
            Auth::Plain { user, password_file } => {
                let password = password(password_file).map_err(refused)?;
                let plain = Zeroizing::new(format!("\0{user}\0{}", *password));
                ("PLAIN", Zeroizing::new(BASE64_STANDARD.encode(plain.as_bytes())))
            }
        };
        if !self.mechanisms.iter().any(|offered| offered == mechanism) {
            return Err(refused(format!("{mechanism} is not offered")));
        }
        let command = Zeroizing::new(format!("AUTH {mechanism} {}\r\n", *response));
        let reply = self.command("AUTH", &command).await?;
        if reply.code == 334 {
            // The server wants more than the mechanism has to say. "*" cancels the exchange (RFC
            // 4954 §4).
            let reply = self.command("AUTH", "*\r\n").await?;
            let why = format!("unexpected challenge, then {}", reply.text());
            return Err(refused(why));
        }
        if reply.code == 235 { Ok(()) } else { Err(refused(reply.text())) }
    }

    /// Starts TLS. Nothing that the server said before the handshake counts after it (RFC 3207).
    async fn encrypted(mut self, remote: Remote<'_>, name: &str) -> Result<Self, SessionError> {
        let reply = self.command("STARTTLS", "STARTTLS\r\n").await?;
        if reply.code != 220 {
            // The server refuses TLS, but the session can go on in plaintext.
            let fault = TlsFault::Refused(reply.text());
            return match remote.line.tls {
                Tls::Must | Tls::Verify => Err(SessionError::Tls(fault)),
                Tls::Never | Tls::May => Ok(Self { tls_fault: Some(fault), ..self }),
            };
        }
        if !self.buffer.is_empty() {
            return Err(SessionError::Tls(TlsFault::Injected));
        }
        let (to, trust) = (remote.line.to.ip(), &remote.line.trust);
        let (stream, encryption, tls_fault) =
            tls::handshake(self.stream, remote.name, to, trust).await.map_err(SessionError::Tls)?;
        let (extensions, mechanisms) = (Extensions::default(), Vec::new());
        let mut session = Self { stream, encryption, tls_fault, extensions, mechanisms, ..self };
        if session.tap.is_on() {
            session
                .tap
                .note([Some(&session.host), None], &format!("TLS: {}", session.encryption.cipher));
        }
        session.greet(name).await?;
        Ok(session)
    }

    async fn greet(&mut self, name: &str) -> Result<(), SessionError> {
        let (stage, verb) = match self.protocol {
            Protocol::Smtp | Protocol::Pipe | Protocol::List | Protocol::Discard => {
                ("EHLO", "EHLO")
            }
            Protocol::Lmtp => ("LHLO", "LHLO"),
        };
        let reply = self.command(stage, &format!("{verb} {name}\r\n")).await?;
        if reply.is_positive() {
            (self.extensions, self.mechanisms) = extensions(&reply);
            // The promise counts only over TLS (RFC 8689 §2).
            self.extensions.requiretls &= !self.encryption.is_none();
            return Ok(());
        }
        // RFC 5321 §3.2: a server that does not know EHLO gets HELO. LMTP has no older form.
        if self.protocol == Protocol::Lmtp || !reply.is_permanent() {
            return Err(SessionError::Refused { stage, reply });
        }
        let stage = "HELO";
        let reply = self.command(stage, &format!("HELO {name}\r\n")).await?;
        if reply.is_positive() { Ok(()) } else { Err(SessionError::Refused { stage, reply }) }
    }

    /// Sends one command and reads its reply.
    pub(crate) async fn command(
        &mut self,
        stage: &'static str,
        line: &str,
    ) -> Result<Reply, SessionError> {
        self.say(stage, line.as_bytes()).await?;
        self.reply(stage, REMOTE_REPLY_TIMEOUT).await
    }

    /// Sends one or more commands.
    pub(crate) async fn say(
        &mut self,
        stage: &'static str,
        commands: &[u8],
    ) -> Result<(), SessionError> {
        if self.tap.is_on() {
            self.tap.said([Some(&self.host), None], commands);
        }
        self.write(stage, commands).await
    }

    /// Sends a piece of a message, which traces do not show. With `chunk`, its `BDAT` command
    /// precedes it in the same write.
    pub(crate) async fn send_content(
        &mut self,
        mut content: Vec<u8>,
        chunk: bool,
    ) -> Result<(), SessionError> {
        if chunk {
            self.announce_chunk(&mut content, "");
        } else {
            self.tap.count(content.len());
        }
        self.write("DATA", &content).await
    }

    /// Sends the rest of a message, which may be empty, and its end in one write. So a small
    /// message fits into one packet.
    pub(crate) async fn send_end(
        &mut self,
        mut content: Vec<u8>,
        chunk: bool,
    ) -> Result<(), SessionError> {
        if chunk {
            self.announce_chunk(&mut content, " LAST");
        } else {
            self.tap.count(content.len());
            self.end_of_content();
            if self.tap.is_on() {
                self.tap.said([Some(&self.host), None], FINAL_DOT);
            }
            content.extend_from_slice(FINAL_DOT);
        }
        self.write("end of data", &content).await
    }

    /// Tells the trace that the message was sent or cut off.
    pub(crate) fn end_of_content(&mut self) {
        self.tap.end_of_content([Some(&self.host), None]);
    }

    /// Puts the `BDAT` command before a chunk (RFC 3030 §2).
    fn announce_chunk(&mut self, content: &mut Vec<u8>, last: &str) {
        let octets = content.len();
        let command = format!("BDAT {octets}{last}\r\n").into_bytes();
        if self.tap.is_on() {
            self.tap.said([Some(&self.host), None], &command);
        }
        self.tap.count(octets);
        self.end_of_content();
        content.splice(..0, command);
    }

    /// Writes and flushes.
    async fn write(&mut self, stage: &'static str, bytes: &[u8]) -> Result<(), SessionError> {
        let broken = |error: io::Error| SessionError::Broken {
            stage,
            error: ReplyError::Io(error.to_string()),
        };
        let write = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        match timeout(DATA_WRITE_TIMEOUT, write).await {
            Ok(result) => result.map_err(broken),
            Err(_) => Err(SessionError::Timeout { stage, limit: DATA_WRITE_TIMEOUT }),
        }
    }

    /// Reads one reply. 421 ends the session, whatever command it answers (RFC 5321 §3.8).
    pub(crate) async fn reply(
        &mut self,
        stage: &'static str,
        limit: Duration,
    ) -> Result<Reply, SessionError> {
        let read = timeout(limit, self.buffer.read(&mut self.stream)).await;
        if self.tap.is_on() {
            let host = [Some(self.host.as_str()), None];
            match &read {
                Ok(Ok(reply)) => self.tap.answered(host, reply.code, &reply.lines),
                Ok(Err(error)) => self.tap.note(host, &error.to_string()),
                Err(_) => self.tap.note(host, &format!("no answer within {limit:?}")),
            }
        }
        match read {
            Ok(Ok(reply)) if reply.code == 421 => Err(SessionError::Refused { stage, reply }),
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) => Err(SessionError::Broken { stage, error }),
            Err(_) => Err(SessionError::Timeout { stage, limit }),
        }
    }

    /// Whether the session can carry another transaction: the server has sent nothing since the
    /// last one.
    pub(crate) async fn is_quiet(&mut self) -> bool {
        if !self.buffer.is_empty() {
            return false;
        }
        // If the server has closed the connection or sent something, the read is ready at once.
        let reply = timeout(Duration::ZERO, self.buffer.read(&mut self.stream)).await;
        reply.is_err() && self.buffer.is_empty()
    }

    /// Ends the session with QUIT. Nothing depends on its success.
    pub(crate) async fn quit(mut self) {
        let goodbye = async {
            self.say("QUIT", b"QUIT\r\n").await?;
            self.reply("QUIT", QUIT_TIMEOUT).await
        };
        let _ = timeout(QUIT_TIMEOUT, goodbye).await;
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("peer", &self.line.to).finish_non_exhaustive()
    }
}

/// Ends sessions with QUIT.
pub(crate) async fn quit_all(sessions: Vec<Session>) {
    futures::future::join_all(sessions.into_iter().map(Session::quit)).await;
}

/// Reads the password from the first line of a file. Each node has its own copy.
fn password(file: &Path) -> Result<Zeroizing<String>, String> {
    let error = |what: String| format!("cannot read the password file {}: {what}", file.display());
    let bytes = files::read(file, PASSWORD_FILE_BYTES_MAX).map_err(|e| error(e.to_string()))?;
    let bytes = Zeroizing::new(bytes);
    let text = std::str::from_utf8(&bytes).map_err(|e| error(e.to_string()))?;
    let line = text.lines().next().unwrap_or_default();
    if line.is_empty() || line.contains('\0') {
        return Err(error("expected the password in the first line".to_owned()));
    }
    Ok(Zeroizing::new(line.to_owned()))
}

/// Returns the extensions and the mechanisms of AUTH that the server offers.
fn extensions(reply: &Reply) -> (Extensions, Vec<String>) {
    let (mut out, mut mechanisms) = (Extensions::default(), Vec::new());
    for line in reply.lines.iter().skip(1) {
        let keyword = line.split([' ', '=']).next().unwrap_or_default();
        match keyword.to_ascii_uppercase().as_str() {
            "STARTTLS" => out.starttls = true,
            "PIPELINING" => out.pipelining = true,
            "SIZE" => out.size = true,
            "8BITMIME" => out.eight_bit = true,
            "SMTPUTF8" => out.smtputf8 = true,
            "DSN" => out.dsn = true,
            "CHUNKING" => out.chunking = true,
            "REQUIRETLS" => out.requiretls = true,
            "LIMITS" => out.limits = Limits::parse(line),
            // Servers wrote "AUTH=PLAIN" before there was a standard.
            "AUTH" => {
                let names = line.split([' ', '=']).skip(1).take(AUTH_MECHANISMS_MAX);
                mechanisms = names.map(str::to_ascii_uppercase).collect();
            }
            _ => {}
        }
    }
    (out, mechanisms)
}
