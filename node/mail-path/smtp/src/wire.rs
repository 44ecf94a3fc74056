//! The byte stream of a session: reads lines and writes replies. Both are buffered, and every wait
//! has a limit.
//!
//! Replies are sent when the session has to wait for input, so a pipelined group of commands is
//! answered with one write. The read buffer is small for commands. It doubles while content keeps
//! filling it, and is freed after the message or when the client pauses.

use std::{future::Future, io, time::Duration};

use bytes::{Buf, BytesMut};
use ppsw_mail::smtp::{
    line::{Line, LineReader},
    reply::Reply,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::tls::{Acceptor, Negotiated};

/// Time for a client to send its next command (RFC 5321 §4.5.3.2.7).
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// Time for the next bytes of a message after `354` (RFC 5321 §4.5.3.2.5), and of a BDAT chunk.
pub(crate) const DATA_BLOCK_TIMEOUT: Duration = Duration::from_secs(180);

/// Time without content after which a session frees its buffers.
const DATA_PAUSE: Duration = Duration::from_secs(1);

/// The most room that is reserved for one read of content. A read may still return up to twice as
/// much, because the buffer can grow by more than was reserved.
pub(crate) const SESSION_READ_BYTES_MAX: usize = 64 * 1024;

/// Time for a client to read a reply. RFC 5321 §4.5.3.2 has no value for servers, so this is the
/// same as for a command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);

/// Time for a client to see our last reply and close. `CLOSE_LINGER_BYTES_MAX` limits what it may
/// still send meanwhile.
const CLOSE_LINGER: Duration = Duration::from_secs(2);

/// The most input that is read and discarded during [`CLOSE_LINGER`].
const CLOSE_LINGER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Time for a TLS handshake: some round trips, even with a slow phone.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// First size of a session's read buffer: 10,000 idle sessions take 20 MB.
const SESSION_READ_BYTES_MIN: usize = 2 * 1024;

/// Size of the first read while content arrives: most messages are not longer, and a buffer of this
/// size is cheap to allocate and free.
const SESSION_READ_BYTES_FIRST: usize = 8 * 1024;

/// First size of the buffer for replies. The reply to EHLO fits.
const SESSION_REPLY_BYTES_FIRST: usize = 512;

/// Replies held back for pipelining before they are sent anyway.
const SESSION_REPLY_BYTES_MAX: usize = 16 * 1024;

/// A connection to a client: TCP, TLS over it, or a pipe in tests.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {
    /// Whether bytes have arrived that nobody has read.
    ///
    /// This helps to detect clients that talk before our reply. Only plain TCP asks the socket; on
    /// other transports, early input is noticed only if it is already in the session's buffer.
    fn has_input(&self) -> bool {
        false
    }

    /// Whether those bytes are the beginning of a PROXY header.
    fn has_proxy_header(&self) -> bool {
        false
    }

    /// Whether the client has reset the connection, without sending anything else first.
    fn is_reset(&self) -> bool {
        false
    }

    /// Whether TLS begins without a handshake, because the connection and its client are simulated.
    fn assumes_tls(&self) -> bool {
        false
    }
}

impl Transport for tokio::net::TcpStream {
    fn has_input(&self) -> bool {
        ppsw_sys::net::has_input(self)
    }

    fn has_proxy_header(&self) -> bool {
        ppsw_sys::proxy::is_next(self)
    }

    fn is_reset(&self) -> bool {
        ppsw_sys::net::is_reset(self)
    }
}

impl Transport for tokio_rustls::server::TlsStream<Box<dyn Transport>> {
    fn is_reset(&self) -> bool {
        self.get_ref().0.is_reset()
    }
}

impl Transport for tokio::io::DuplexStream {}

/// A placeholder for the stream, which the TLS handshake takes by value. It stays in place if the
/// handshake fails, so that later replies are discarded.
impl Transport for tokio::io::Empty {}

/// Why there is no more input.
#[derive(Debug, thiserror::Error)]
pub(super) enum Lost {
    #[error("connection closed by client")]
    Closed,
    #[error("timed out")]
    TimedOut,
    #[error("user was locked or has another password")]
    Revoked,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
}

/// Reads and writes for one session.
pub(super) struct Wire {
    stream: Box<dyn Transport>,
    input: BytesMut,
    output: BytesMut,
    pub(super) lines: LineReader,
    /// Number of bytes that the next read of content asks for.
    read_size: usize,
    /// Once this is cancelled, waiting for input fails with [`Lost::Revoked`].
    revoked: Option<CancellationToken>,
}

impl Wire {
    pub(super) fn new(stream: Box<dyn Transport>) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::with_capacity(SESSION_REPLY_BYTES_FIRST),
            lines: LineReader::default(),
            read_size: SESSION_READ_BYTES_FIRST,
            revoked: None,
        }
    }

    /// Ends the input when this token is cancelled. `None` means that nobody is logged in.
    ///
    /// The token belongs to the client's login, and is cancelled when the user is locked or gets
    /// another password. A stolen password thus stops working even in sessions that are open.
    pub(super) fn set_revocation(&mut self, revoked: Option<CancellationToken>) {
        self.revoked = revoked;
    }

    /// Whether unhandled input waits in the buffer or the socket. Before a reply is sent, this
    /// means that the client has not waited for it.
    pub(super) fn has_early_input(&self) -> bool {
        !self.input.is_empty() || self.stream.has_input()
    }

    /// Whether the client has begun with a PROXY header. Call this before anything is read.
    pub(super) fn has_proxy_header(&self) -> bool {
        self.stream.has_proxy_header()
    }

    /// Puts a reply into the buffer. It is sent when no further command waits (RFC 2920 §3.2), or
    /// when the buffer is full.
    pub(super) async fn send(&mut self, reply: &Reply) -> Result<(), Lost> {
        reply.write(&mut self.output);
        if self.output.len() > SESSION_REPLY_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    /// Sends what is in the buffer.
    pub(super) async fn flush(&mut self) -> Result<(), Lost> {
        let write_all = async {
            while !self.output.is_empty() {
                if self.stream.write_buf(&mut self.output).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::WriteZero));
                }
            }
            self.stream.flush().await
        };
        timeout(REPLY_TIMEOUT, write_all).await.map_err(|_| Lost::TimedOut)??;
        if self.output.capacity() > SESSION_REPLY_BYTES_MAX {
            self.output = BytesMut::new();
        }
        Ok(())
    }

    /// Reads the next line, which must end with CRLF if `strict` is set. It must arrive completely
    /// within [`COMMAND_TIMEOUT`]. Cancelling this loses nothing.
    pub(super) async fn line(&mut self, strict: bool) -> Result<Line, Lost> {
        let revoked = self.revoked.clone();
        let read_line = async {
            loop {
                if let Some(line) = self.lines.next(&mut self.input, strict) {
                    return Ok(line);
                }
                self.flush().await?;
                self.fill(SESSION_READ_BYTES_MIN).await?;
            }
        };
        unless_revoked(revoked, timeout(COMMAND_TIMEOUT, read_line))
            .await?
            .map_err(|_| Lost::TimedOut)?
    }

    /// Returns content that has arrived. If there is none, waits for it, at most
    /// [`DATA_BLOCK_TIMEOUT`]. The caller must [`Self::consume`] the bytes that it used.
    /// `on_pause` lets it free its own buffers if the client is slow.
    pub(super) async fn content(&mut self, on_pause: impl FnOnce()) -> Result<&[u8], Lost> {
        if self.input.is_empty() {
            self.flush().await?;
            let read_size = self.read_size;
            if read_size > SESSION_READ_BYTES_FIRST {
                // Usually more of a long message is already waiting: let other sessions go first.
                tokio::task::yield_now().await;
            }

            // The wait has two phases, so that stalled clients do not tie up large buffers. The
            // first uses the full buffer, but lasts only for `DATA_PAUSE`. The outer error of
            // `timed_read` is the timeout, and the inner one is a lost connection.
            let mut timed_read =
                unless_revoked(self.revoked.clone(), timeout(DATA_PAUSE, self.fill(read_size)))
                    .await?;
            if timed_read.is_err() {
                // The client has paused, so wait for the rest of the time with small buffers.
                self.shrink();
                on_pause();
                let time_left = DATA_BLOCK_TIMEOUT.saturating_sub(DATA_PAUSE);
                timed_read = unless_revoked(
                    self.revoked.clone(),
                    timeout(time_left, self.fill(SESSION_READ_BYTES_MIN)),
                )
                .await?;
            }
            timed_read.map_err(|_| Lost::TimedOut)??;

            // A full buffer suggests that more is waiting, so the next read asks for twice as much.
            if self.input.len() >= read_size {
                self.read_size = (2 * read_size).min(SESSION_READ_BYTES_MAX);
            }
        }
        Ok(&self.input)
    }

    /// Removes bytes from the input.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.input.advance(bytes);
    }

    /// Frees the memory that a message needed, if the input is empty.
    pub(super) fn shrink(&mut self) {
        self.read_size = SESSION_READ_BYTES_FIRST;
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
    }

    /// Whether input was read that is not handled yet.
    pub(super) fn has_buffered_input(&self) -> bool {
        !self.input.is_empty()
    }

    pub(super) fn is_reset(&self) -> bool {
        self.stream.is_reset()
    }

    /// Starts TLS. Nothing that came in plaintext may ever count as sent over TLS (RFC 3207 §6;
    /// CVE-2011-0411): the caller has refused it, and it is dropped here.
    pub(super) async fn start_tls(&mut self, acceptor: &Acceptor) -> Result<Negotiated, Lost> {
        self.flush().await?;
        self.input = BytesMut::new();
        self.lines = LineReader::default();
        if self.stream.assumes_tls() {
            return Ok(Negotiated { description: "assumed".to_owned(), certificate: None });
        }

        let stream = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        let tls = acceptor.tls();
        let accepted = timeout(TLS_HANDSHAKE_TIMEOUT, super::handshake::accept(&tls, stream)).await;
        let stream = match accepted {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                count_handshake("failed", "none");
                return Err(Lost::Tls(error));
            }
            Err(_) => {
                count_handshake("timed_out", "none");
                return Err(Lost::TimedOut);
            }
        };
        count_handshake("done", ppsw_sys::tls::version(stream.get_ref().1));

        let negotiated = acceptor.negotiated(stream.get_ref().1);
        self.stream = Box::new(stream);
        Ok(negotiated)
    }

    /// Tells the client that nothing follows. Then reads on for a moment, because unread input
    /// makes the kernel reset the connection, and the client would not see our last reply.
    pub(super) async fn close(&mut self) {
        self.input = BytesMut::new();
        let linger = async {
            self.stream.shutdown().await?;
            let mut left = CLOSE_LINGER_BYTES_MAX;
            while left > 0 {
                self.input.clear();
                self.input.reserve(SESSION_READ_BYTES_MIN);
                match self.stream.read_buf(&mut self.input).await? {
                    0 => break,
                    bytes => left = left.saturating_sub(bytes),
                }
            }
            Ok::<_, io::Error>(())
        };
        // A failure means that the client has gone, which is all we wait for.
        let _ = timeout(CLOSE_LINGER, linger).await;
    }

    /// Reads once, after making room for at least `bytes` in the input buffer.
    async fn fill(&mut self, bytes: usize) -> Result<(), Lost> {
        self.input.reserve(bytes);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(Lost::Closed),
            _ => Ok(()),
        }
    }
}

fn count_handshake(result: &'static str, version: &'static str) {
    metrics::counter!("ppsw_smtp_tls_handshakes_total", "result" => result, "version" => version)
        .increment(1);
}

/// Waits for `input`, but gives up as soon as the client's login is revoked.
async fn unless_revoked<T>(
    revoked: Option<CancellationToken>,
    input: impl Future<Output = T>,
) -> Result<T, Lost> {
    let Some(revoked) = revoked else { return Ok(input.await) };
    revoked.run_until_cancelled(input).await.ok_or(Lost::Revoked)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn buffers_are_freed_while_a_client_pauses() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut wire = Wire::new(Box::new(server));
        let mut has_paused = false;
        let late = async {
            tokio::time::sleep(2 * DATA_PAUSE).await;
            client.write_all(b"late").await.unwrap();
        };
        let (content, ()) = tokio::join!(wire.content(|| has_paused = true), late);
        assert_eq!(content.unwrap(), b"late");
        assert!(has_paused);
        assert_eq!(wire.input.capacity(), SESSION_READ_BYTES_MIN);
        wire.consume(4);
        assert!(matches!(wire.content(|| ()).await, Err(Lost::TimedOut)));
    }

    #[tokio::test]
    async fn other_sessions_get_their_turn_while_much_content_waits() {
        let all = 16 * SESSION_READ_BYTES_MAX;
        let (mut client, server) = tokio::io::duplex(all);
        client.write_all(&vec![b'x'; all]).await.unwrap();
        let mut wire = Wire::new(Box::new(server));
        let turns = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&turns);
        let other = tokio::spawn(async move {
            loop {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
        let (mut left, mut reads) = (all, 0);
        while left > 0 {
            let bytes = wire.content(|| ()).await.unwrap().len();
            wire.consume(bytes);
            left -= bytes;
            // The first read does not yield, because a short message needs no more.
            assert!(turns.load(Ordering::Relaxed) >= reads, "before read {reads}");
            reads += 1;
        }
        other.abort();
        assert!(reads > 4, "{reads} reads");
    }
}
