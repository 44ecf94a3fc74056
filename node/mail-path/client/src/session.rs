//! One connection to a server, as an SMTP (RFC 5321) or LMTP (RFC 2033) client.
//!
//! [`Session::open`] connects, reads the greeting, sends `EHLO`, starts TLS and logs in, as far as
//! the [`ConnectionKey`] asks for these. Transactions then send mail over the session.
//! Each read and write names its *stage*, usually the command, which appears in errors.
//!
//! The file begins with [`SessionError`] and [`ConnectionKey`]. The methods of [`Session`] follow,
//! first the steps of opening it, and then the reads and writes that transactions use. The calls of
//! `tap` throughout only copy the dialogue to operators who trace it. They take up to two names of
//! the peer, of which a client has just one, hence `[Some(host), None]`.
//!
//! This is our own code because the client crates support neither pipelining nor LMTP, and hold a
//! whole message in memory.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use metrics::counter;
use ppsw_mail::smtp::scope::Step;
use ppsw_observe::trace::{Direction, Tap, Tracer};
use ppsw_policy::{
    retry::Cause,
    route::{Destination, Protocol, Tls},
};
use ppsw_sys::limits::{QUIT_TIMEOUT, REMOTE_REPLY_TIMEOUT};
use rustls::sign::SingleCertAndKey;
use tokio::{io::AsyncWriteExt, time::timeout};
use tracing::info;

use super::{
    connect::{Connector, ExitNode, Stream},
    diagnostic::Diagnostic,
    extensions::{Extensions, extensions},
    hosts::HostAddress,
    identity::{FileError, Identity, Login},
    reply::{Reply, ReplyBuffer, ReplyError},
    sasl::{self, SaslExchange},
    tls::{self, Encryption, Trust},
    tls_fault::TlsFault,
};

/// Time for one write of data (RFC 5321 §4.5.3.2.5).
const DATA_WRITE_TIMEOUT: Duration = Duration::from_secs(180);

/// Ends a message that `DATA` began (RFC 5321 §4.1.1.4).
pub(crate) const FINAL_DOT: &[u8] = b".\r\n";

/// The stage in which a session waits for the greeting.
pub(crate) const GREETING: &str = "initial connection";

/// The stage in which a session waits for the reply to the content. Other stages have the name of
/// their command.
pub(crate) const END_OF_DATA: &str = "end of data";

fn step_of_stage(stage: &str) -> Step {
    match stage {
        "MAIL" => Step::Mail,
        "RCPT" => Step::Rcpt,
        "DATA" | END_OF_DATA => Step::Data,
        _ => Step::Connect,
    }
}

/// Why a session cannot go on. The text names the command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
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
    #[error("AUTH with remote mail server: {text}")]
    Auth { text: String, reply: Option<Reply> },
    #[error(transparent)]
    File(#[from] FileError),
    /// This node cannot read the content of the message.
    #[error("message cannot be read from the spool: {0}")]
    Spool(String),
    /// This node may no longer deliver the message, for example because another node has taken over
    /// its partition of the queue. The server did not get the final dot.
    #[error("the partition moved during the transaction")]
    Fenced,
}

impl SessionError {
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Refused { stage, reply } => Diagnostic::with_reply(
                reply.to_server_reply(step_of_stage(stage)),
                self.to_string(),
            ),
            // The reply is about our login, so nothing may take it for a verdict on the mail or on
            // our address.
            Self::Auth { reply: Some(reply), .. } => Diagnostic {
                status: Some(reply.to_server_reply(Step::Connect).status),
                ..self.to_string().into()
            },
            _ => self.to_string().into(),
        }
    }

    /// Whether the session failed without a greeting, because the connection failed or broke.
    ///
    /// A break before the greeting counts too, because a firewall's proxy may accept a connection
    /// and then close it, without any mail server having been reached.
    pub fn is_unreached(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Broken { stage: GREETING, .. })
    }

    /// Returns the cause in the terms of retry rules.
    pub fn cause(&self) -> Cause {
        match self {
            Self::Connect { cause, .. } => *cause,
            Self::Refused { stage, reply } => reply.cause(step_of_stage(stage)),
            Self::Timeout { .. } => Cause::Timeout,
            Self::Broken { error: ReplyError::Closed | ReplyError::Io(_), .. } => {
                Cause::LostConnection
            }
            Self::Tls(_) => Cause::Tls,
            Self::Broken { .. }
            | Self::Auth { .. }
            | Self::File(_)
            | Self::Spool(_)
            | Self::Fenced => Cause::Other,
        }
    }
}

/// Everything that a session was opened for. Sessions with equal values are interchangeable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionKey {
    /// Source address; `None`: the operating system chooses it.
    pub from: Option<IpAddr>,
    pub to: SocketAddr,
    /// If set, the connection goes to this Unix socket, and `to` only identifies it.
    pub socket: Option<Arc<str>>,
    pub protocol: Protocol,
    pub tls: Tls,
    pub trust: Trust,
    /// TLS begins before the greeting.
    pub(crate) implicit_tls: bool,
    pub identity: Identity,
    /// If set, the node with this name makes the connection, to a server on its own machine.
    pub via: Option<String>,
    /// If set, the connection leaves from another node's address, and `from` does not apply.
    pub exit: Option<Box<ExitNode>>,
}

/// The server that a session is opened to.
#[derive(Clone, Copy, Debug)]
pub struct RemoteServer<'a> {
    pub connection: &'a ConnectionKey,
    /// Its host name, by which it chooses its certificate.
    pub name: &'a str,
    /// The OAuth access token, if the login is a [`Login::Token`].
    pub token: Option<&'a str>,
    /// Shows the session to operators.
    pub tracer: &'a Tracer,
}

/// Time limits for opening a session. The steps that are not named here have the usual ones.
#[derive(Clone, Copy, Debug)]
pub struct OpenLimits {
    pub connect: Duration,
    /// Time from `STARTTLS` to the first reply under TLS, after which opportunistic TLS is given
    /// up. A caller with a deadline needs this to leave time for plaintext.
    pub(crate) optional_tls: Duration,
}

impl From<Duration> for OpenLimits {
    fn from(connect: Duration) -> Self {
        Self { connect, optional_tls: Duration::MAX }
    }
}

impl ConnectionKey {
    /// Whether TLS is opportunistic, so that plaintext may replace it.
    fn may_fall_back(&self) -> bool {
        self.tls == Tls::May && !self.implicit_tls && self.identity.login.is_none()
    }

    /// Describes a session for mail from `sender` to a host of a destination.
    pub fn new(
        connector: &dyn Connector,
        destination: &Destination,
        host: &HostAddress,
        from: Option<IpAddr>,
        sender: &str,
    ) -> Result<Self, FileError> {
        let Destination { protocol, tls, ref client, .. } = *destination;
        if connector.sink(protocol).is_some() {
            // In a demo, one server (the sink) takes the place of all others. The site's keys and
            // passwords may be absent there, and the sink must not get them anyway.
            return Ok(Self { protocol, ..Self::anonymous(host.address, Tls::Never) });
        }
        let trust = Trust::of(destination, host);
        let identity = Identity::new(client, host, sender)?;
        let has_password = matches!(identity.login, Some(Login::Password { .. }));
        // A password must never travel in plaintext, so it makes TLS mandatory. The host's DANE
        // records or MTA-STS policy may raise the level further.
        let tls = host.demands.raise(if has_password { tls.max(Tls::Must) } else { tls });
        let implicit_tls = client.implicit_tls;
        let via = client.via.clone();
        Ok(Self {
            from,
            to: host.address,
            socket: client.socket.clone(),
            protocol,
            tls,
            trust,
            implicit_tls,
            identity,
            via,
            exit: None,
        })
    }

    /// Describes an SMTP session in which neither end proves who it is.
    pub fn anonymous(to: SocketAddr, tls: Tls) -> Self {
        let protocol = Protocol::Smtp;
        let trust = Trust::Anybody;
        let identity = Identity::default();
        Self {
            from: None,
            to,
            socket: None,
            protocol,
            tls,
            trust,
            implicit_tls: false,
            identity,
            via: None,
            exit: None,
        }
    }
}

struct OpenedStream {
    stream: Box<dyn Stream>,
    /// The name with which the exit node introduces itself, if the stream goes through one.
    exit_helo_name: Option<String>,
}

/// Connects by the way that `connection` names.
async fn open_stream(
    connector: &dyn Connector,
    connection: &ConnectionKey,
    limit: Duration,
) -> io::Result<OpenedStream> {
    let stream = if let Some(sink) = connector.sink(connection.protocol) {
        connector.connect(None, sink, limit).await?
    } else if let Some(node) = &connection.via {
        connector.connect_via(node, connection.to, limit).await?
    } else if let Some(exit) = &connection.exit {
        let (stream, exit_helo_name) = connector.connect_from(exit, connection.to).await?;
        return Ok(OpenedStream { stream, exit_helo_name: Some(exit_helo_name) });
    } else if let Some(path) = &connection.socket {
        connector.connect_to_socket(path).await?
    } else {
        connector.connect(connection.from, connection.to, limit).await?
    };
    Ok(OpenedStream { stream, exit_helo_name: None })
}

fn connect_error(connection: &ConnectionKey, error: &io::Error) -> SessionError {
    let cause = match error.kind() {
        io::ErrorKind::ConnectionRefused => Cause::Refused,
        io::ErrorKind::TimedOut => Cause::TimeoutConnect,
        io::ErrorKind::NetworkUnreachable => Cause::NoRoute,
        _ => Cause::Other,
    };
    let peer = match connection.socket.as_deref() {
        Some(path) => path.to_owned(),
        None => connection.to.to_string(),
    };
    SessionError::Connect { text: format!("{peer}: {error}"), cause }
}

fn starttls_timeout(limit: Duration) -> SessionError {
    SessionError::Tls(TlsFault::Handshake(format!("no reply under TLS within {limit:?}")))
}

/// An open session, between transactions.
pub struct Session {
    stream: Box<dyn Stream>,
    buffer: ReplyBuffer,
    /// Copies the dialogue to the operators who trace it.
    tap: Tap,
    /// Host name of the other end, for traces.
    host: String,
    pub protocol: Protocol,
    /// Requirements that it was opened with.
    pub connection: ConnectionKey,
    /// How the connection is encrypted.
    pub encryption: Encryption,
    /// Fault of TLS that does not end the session.
    pub tls_fault: Option<TlsFault>,
    pub extensions: Extensions,
    /// Mechanisms of AUTH that the server offers.
    mechanisms: Vec<String>,
    /// The first line of the greeting.
    pub greeting: String,
    /// Number of transactions begun.
    pub transaction_count: u32,
    /// Counts the session against the limit of its destination.
    pub connection_counter: Option<super::connections::ConnectionCounter>,
}

impl Session {
    /// Connects, and introduces itself as `name`, unless its identity has one. If TLS is not
    /// required, and fails before the first reply under it, connects once more without it.
    pub async fn open(
        connector: &dyn Connector,
        remote: RemoteServer<'_>,
        name: &str,
        limits: impl Into<OpenLimits>,
    ) -> Result<Self, SessionError> {
        let limits = limits.into();
        match Self::connect(connector, remote, name, limits).await {
            Ok(session) => {
                let tls = if session.encryption.is_none() { "no" } else { "yes" };
                counter!("ppsw_delivery_connections_total", "tls" => tls).increment(1);
                Ok(session)
            }
            Err(SessionError::Tls(why)) if remote.connection.may_fall_back() => {
                let opened =
                    Self::reconnect_in_plaintext(connector, remote, name, limits, why).await;
                counter!("ppsw_delivery_connections_total", "tls" => "failed").increment(1);
                opened
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a session without TLS, after opportunistic TLS has failed for the reason `why`.
    async fn reconnect_in_plaintext(
        connector: &dyn Connector,
        remote: RemoteServer<'_>,
        name: &str,
        limits: OpenLimits,
        why: TlsFault,
    ) -> Result<Self, SessionError> {
        info!(peer = %remote.connection.to, %why, "STARTTLS failed, retrying in plaintext");
        let connection = ConnectionKey { tls: Tls::Never, ..remote.connection.clone() };
        let plain = RemoteServer { connection: &connection, ..remote };
        let mut session = Self::connect(connector, plain, name, limits).await?;
        session.tls_fault = Some(why);
        // Restore the requested key, so that the pool can match the session with it.
        session.connection.tls = Tls::May;
        Ok(session)
    }

    /// Makes one attempt to open a session, without the fallback to plaintext.
    async fn connect(
        connector: &dyn Connector,
        remote: RemoteServer<'_>,
        name: &str,
        limits: OpenLimits,
    ) -> Result<Self, SessionError> {
        let connection = remote.connection;
        let client_certificate = connection.identity.load_certificate(connector).await?;
        let mut tap = Tap::new(remote.tracer.clone(), Direction::Out, connection.to.ip());
        if tap.is_on() {
            tap.note([Some(remote.name), None], &format!("connecting to {}", connection.to));
        }

        let OpenedStream { stream, exit_helo_name } =
            match open_stream(connector, connection, limits.connect).await {
                Ok(opened) => opened,
                Err(error) => {
                    if tap.is_on() {
                        tap.note([Some(remote.name), None], &format!("connection failed: {error}"));
                    }
                    return Err(connect_error(connection, &error));
                }
            };
        let name =
            connection.identity.helo_name.as_deref().or(exit_helo_name.as_deref()).unwrap_or(name);

        let mut session = Self::new(stream, tap, remote);
        if connection.implicit_tls {
            session = session.upgrade_to_tls(remote, client_certificate.clone()).await?;
        }
        session.read_greeting().await?;
        session.send_hello(name).await?;

        let wants_starttls = !connection.implicit_tls && connection.tls != Tls::Never;
        if wants_starttls && session.extensions.starttls {
            let limit =
                if connection.may_fall_back() { limits.optional_tls } else { Duration::MAX };
            let started = timeout(limit, session.starttls(remote, name, client_certificate)).await;
            let Ok(started) = started else { return Err(starttls_timeout(limit)) };
            session = started?;
        } else if wants_starttls {
            session.continue_in_plaintext(TlsFault::NotOffered)?;
        }

        if let Some(login) = &connection.identity.login {
            session.authenticate(login, remote.token).await?;
        }
        Ok(session)
    }

    /// Wraps a stream on which nothing has been exchanged yet.
    fn new(stream: Box<dyn Stream>, tap: Tap, remote: RemoteServer<'_>) -> Self {
        Self {
            stream,
            buffer: ReplyBuffer::default(),
            tap,
            host: remote.name.to_owned(),
            protocol: remote.connection.protocol,
            connection: remote.connection.clone(),
            encryption: Encryption::default(),
            tls_fault: None,
            extensions: Extensions::default(),
            mechanisms: Vec::new(),
            greeting: String::new(),
            transaction_count: 0,
            connection_counter: None,
        }
    }

    async fn read_greeting(&mut self) -> Result<(), SessionError> {
        let reply = self.read_reply(GREETING, REMOTE_REPLY_TIMEOUT).await;
        let reply = reply.map_err(|error| self.blame_client_certificate(error))?;
        if !reply.is_positive() {
            return Err(SessionError::Refused { stage: GREETING, reply });
        }
        self.greeting = reply.lines.into_iter().next().unwrap_or_default();
        Ok(())
    }

    /// Authenticates (RFC 4954 §4).
    async fn authenticate(
        &mut self,
        login: &Login,
        token: Option<&str>,
    ) -> Result<(), SessionError> {
        let exchange =
            SaslExchange::new(login, token, &self.mechanisms, !self.encryption.is_none())
                .map_err(|error| SessionError::Auth { text: error.to_string(), reply: None })?;
        let mut reply = self.command("AUTH", &exchange.command).await?;
        for response in &exchange.responses {
            // 334 is a challenge. Any other reply ends the exchange, and 235 means success.
            if reply.code != 334 {
                break;
            }
            if self.tap.is_on() {
                self.tap.said_secret([Some(&self.host), None]);
            }
            self.write("AUTH", response.as_bytes()).await?;
            reply = self.read_reply("AUTH", REMOTE_REPLY_TIMEOUT).await?;
        }

        let (text, reply) = match reply.code {
            235 => return Ok(()),
            // An XOAUTH2 server explains a refusal in a further challenge, and sends its final
            // reply only after an empty response. The error quotes both.
            334 if exchange.has_error_challenge => {
                let final_reply = self.command("AUTH", "\r\n").await?;
                (format!("{} ({})", final_reply.text(), sasl::challenge(&reply)), final_reply)
            }
            // The server wants more than the mechanism has to say. "*" cancels the exchange.
            334 => {
                let final_reply = self.command("AUTH", "*\r\n").await?;
                (format!("unexpected challenge, then {}", final_reply.text()), final_reply)
            }
            _ => (reply.text(), reply),
        };
        Err(SessionError::Auth { text, reply: Some(reply) })
    }

    /// Starts TLS. Nothing that the server said before the handshake counts after it (RFC 3207).
    async fn starttls(
        mut self,
        remote: RemoteServer<'_>,
        name: &str,
        client_certificate: Option<Arc<SingleCertAndKey>>,
    ) -> Result<Self, SessionError> {
        let reply = self.command("STARTTLS", "STARTTLS\r\n").await;
        let reply = reply.map_err(|error| self.blame_starttls(error))?;
        if reply.code != 220 {
            self.continue_in_plaintext(TlsFault::Refused(reply.text()))?;
            return Ok(self);
        }
        // Anything that follows the 220 has arrived in plaintext, where an attacker could have
        // added it. If it stayed in the buffer, it would be taken for a reply under TLS.
        if !self.buffer.is_empty() {
            return Err(SessionError::Tls(TlsFault::Injected));
        }
        let mut session = self.upgrade_to_tls(remote, client_certificate).await?;
        let greeted = session.send_hello(name).await;
        greeted.map_err(|error| session.blame_starttls(error))?;
        Ok(session)
    }

    /// Notes that the server does not offer or accept `STARTTLS`. Fails if TLS is required.
    fn continue_in_plaintext(&mut self, fault: TlsFault) -> Result<(), SessionError> {
        match self.connection.tls {
            Tls::Must | Tls::Verify => Err(SessionError::Tls(fault)),
            Tls::Never | Tls::May => {
                self.tls_fault = Some(fault);
                Ok(())
            }
        }
    }

    /// Turns a failure between `STARTTLS` and the first reply under TLS into a TLS error.
    ///
    /// The kind of error matters, because [`Self::open`] retries in plaintext only after
    /// [`SessionError::Tls`]. With TLS 1.3, a server's objections arrive after our part of the
    /// handshake has succeeded, so they look like a connection that broke during `EHLO`.
    fn blame_starttls(&self, error: SessionError) -> SessionError {
        let may_fall_back = self.connection.may_fall_back();
        let error = if may_fall_back { error } else { self.blame_client_certificate(error) };
        match &error {
            // HELO is sent only after a reply to EHLO, which proves that TLS was working.
            SessionError::Broken { stage, .. } | SessionError::Timeout { stage, .. }
                if *stage != "HELO" =>
            {
                SessionError::Tls(TlsFault::Handshake(error.to_string()))
            }
            // This is a 421, with which the server closes the connection. After any other refusal
            // of `STARTTLS`, `starttls` can go on in plaintext without connecting again.
            SessionError::Refused { stage: "STARTTLS", reply } if may_fall_back => {
                SessionError::Tls(TlsFault::Refused(reply.text()))
            }
            _ => error,
        }
    }

    /// Runs the TLS handshake, and forgets what the server has offered before it.
    async fn upgrade_to_tls(
        self,
        remote: RemoteServer<'_>,
        client_certificate: Option<Arc<SingleCertAndKey>>,
    ) -> Result<Self, SessionError> {
        let to = remote.connection.to.ip();
        let trust = &remote.connection.trust;
        let handshake =
            tls::handshake(self.stream, remote.name, to, trust, client_certificate).await;
        let (stream, encryption, tls_fault) = handshake.map_err(SessionError::Tls)?;
        let extensions = Extensions::default();
        let mechanisms = Vec::new();
        let mut session = Self { stream, encryption, tls_fault, extensions, mechanisms, ..self };
        if session.tap.is_on() {
            let text = format!("TLS: {}", session.encryption.cipher);
            session.tap.note([Some(&session.host), None], &text);
        }
        Ok(session)
    }

    /// Turns an I/O error under TLS into an authentication error if we have a client certificate.
    /// With TLS 1.3, a server refuses that only after the handshake. Such a host is not down: it
    /// may well serve other transports.
    fn blame_client_certificate(&self, error: SessionError) -> SessionError {
        match error {
            SessionError::Broken { error: error @ ReplyError::Io(_), .. }
                if self.connection.identity.certificate.is_some() && !self.encryption.is_none() =>
            {
                let text = format!("{error} after our client certificate");
                SessionError::Auth { text, reply: None }
            }
            error => error,
        }
    }

    /// Sends `EHLO` or `LHLO`, and records the extensions that the server offers.
    async fn send_hello(&mut self, name: &str) -> Result<(), SessionError> {
        let stage = match self.protocol {
            Protocol::Smtp
            | Protocol::Pipe
            | Protocol::List
            | Protocol::Application
            | Protocol::Discard => "EHLO",
            Protocol::Lmtp => "LHLO",
        };
        let reply = self.command(stage, &format!("{stage} {name}\r\n")).await?;
        if reply.is_positive() {
            let (offered, mechanisms) = extensions(&reply);
            self.extensions = offered;
            self.mechanisms = mechanisms;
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
    pub async fn command(
        &mut self,
        stage: &'static str,
        line: &str,
    ) -> Result<Reply, SessionError> {
        self.send_commands(stage, line.as_bytes()).await?;
        self.read_reply(stage, REMOTE_REPLY_TIMEOUT).await
    }

    /// Sends one or more commands.
    pub(crate) async fn send_commands(
        &mut self,
        stage: &'static str,
        commands: &[u8],
    ) -> Result<(), SessionError> {
        if self.tap.is_on() {
            self.tap.said([Some(&self.host), None], commands);
        }
        self.write(stage, commands).await
    }

    /// Sends a piece of a message, which traces do not show. With `uses_bdat`, its `BDAT` command
    /// precedes it in the same write.
    pub(crate) async fn send_content(
        &mut self,
        mut content: Vec<u8>,
        uses_bdat: bool,
    ) -> Result<(), SessionError> {
        if uses_bdat {
            self.prepend_bdat_command(&mut content, "");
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
        uses_bdat: bool,
    ) -> Result<(), SessionError> {
        if uses_bdat {
            self.prepend_bdat_command(&mut content, " LAST");
        } else {
            self.tap.count(content.len());
            self.end_of_content();
            if self.tap.is_on() {
                self.tap.said([Some(&self.host), None], FINAL_DOT);
            }
            content.extend_from_slice(FINAL_DOT);
        }
        self.write(END_OF_DATA, &content).await
    }

    /// Tells the trace that the message was sent or cut off.
    pub fn end_of_content(&mut self) {
        self.tap.end_of_content([Some(&self.host), None]);
    }

    /// Puts the `BDAT` command before a chunk (RFC 3030 §2). `suffix` is empty, or `" LAST"` for
    /// the last chunk.
    fn prepend_bdat_command(&mut self, content: &mut Vec<u8>, suffix: &str) {
        let octets = content.len();
        let command = format!("BDAT {octets}{suffix}\r\n").into_bytes();
        if self.tap.is_on() {
            self.tap.said([Some(&self.host), None], &command);
        }
        self.tap.count(octets);
        self.end_of_content();
        content.splice(..0, command);
    }

    /// Writes and flushes.
    async fn write(&mut self, stage: &'static str, bytes: &[u8]) -> Result<(), SessionError> {
        let write = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        match timeout(DATA_WRITE_TIMEOUT, write).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                Err(SessionError::Broken { stage, error: ReplyError::Io(error.to_string()) })
            }
            Err(_) => Err(SessionError::Timeout { stage, limit: DATA_WRITE_TIMEOUT }),
        }
    }

    /// Reads one reply. 421 ends the session, whatever command it answers (RFC 5321 §3.8).
    pub(crate) async fn read_reply(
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
        // If the server has closed the connection or sent something, the read is ready at once. So
        // the timeout (`Err`) is the good case, unless part of a reply has reached the buffer.
        let reply = timeout(Duration::ZERO, self.buffer.read(&mut self.stream)).await;
        reply.is_err() && self.buffer.is_empty()
    }

    /// Ends the session with QUIT. Nothing depends on its success.
    pub async fn quit(mut self) {
        let goodbye = async {
            self.send_commands("QUIT", b"QUIT\r\n").await?;
            self.read_reply("QUIT", QUIT_TIMEOUT).await
        };
        let _ = timeout(QUIT_TIMEOUT, goodbye).await;
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("peer", &self.connection.to).finish_non_exhaustive()
    }
}

/// Ends sessions with QUIT.
pub async fn quit_all(sessions: Vec<Session>) {
    futures::future::join_all(sessions.into_iter().map(Session::quit)).await;
}
