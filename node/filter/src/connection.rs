//! A connection to a filter, with a time limit for each step.
#![allow(clippy::disallowed_methods, reason = "this module owns the sockets of this crate")]

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpStream, UnixStream},
    time::{Instant, timeout, timeout_at},
};

use crate::failure::Failure;

static IS_OFF: AtomicBool = AtomicBool::new(false);

/// Keeps this process from connecting to any server, for a demo. Mail then passes all filters and
/// policy services, and logins that need a server fail temporarily.
pub fn switch_off() {
    IS_OFF.store(true, Ordering::Relaxed);
}

pub(crate) fn is_off() -> bool {
    IS_OFF.load(Ordering::Relaxed)
}

/// A TCP or Unix socket.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for S {}

/// Connects to `HOST:PORT` or to the path of a socket.
pub(crate) async fn connect(address: &str, max_wait: Duration) -> Result<Box<dyn Socket>, Failure> {
    if is_off() {
        return Err(Failure::SwitchedOff);
    }
    let connecting = async {
        if address.starts_with('/') {
            return Ok::<Box<dyn Socket>, io::Error>(Box::new(UnixStream::connect(address).await?));
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    };
    timeout(max_wait, connecting).await?.map_err(Failure::Connect)
}

/// A connection with a plain protocol.
pub(crate) struct Connection {
    socket: BufReader<Box<dyn Socket>>,
    max_wait: Duration,
    /// When the current answer must be complete.
    deadline: Instant,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) async fn open(address: &str, max_wait: Duration) -> Result<Self, Failure> {
        Ok(Self::over(connect(address, max_wait).await?, max_wait))
    }

    pub(crate) fn over(socket: Box<dyn Socket>, max_wait: Duration) -> Self {
        Self { socket: BufReader::new(socket), max_wait, deadline: Instant::now() + max_wait }
    }

    /// Resets the deadline.
    pub(crate) fn renew_deadline(&mut self) {
        self.deadline = Instant::now() + self.max_wait;
    }

    /// Writes bytes. The time for the answer begins now.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.renew_deadline();
        Ok(timeout_at(self.deadline, self.socket.write_all(bytes)).await??)
    }

    /// Half-closes the connection.
    pub(crate) async fn end_writing(&mut self) -> Result<(), Failure> {
        Ok(timeout_at(self.deadline, self.socket.shutdown()).await??)
    }

    pub(crate) async fn read_exact(&mut self, length: usize) -> Result<Vec<u8>, Failure> {
        let mut bytes = vec![0; length];
        timeout_at(self.deadline, self.socket.read_exact(&mut bytes)).await??;
        Ok(bytes)
    }

    /// Reads a line, and returns it without its LF. `None`: the connection ends before that.
    pub(crate) async fn read_line(&mut self, max: u64) -> Result<Option<Vec<u8>>, Failure> {
        let mut bytes = Vec::new();
        let mut limited = (&mut self.socket).take(max);
        timeout_at(self.deadline, limited.read_until(b'\n', &mut bytes)).await??;
        if bytes.pop_if(|last| *last == b'\n').is_some() {
            return Ok(Some(bytes));
        }
        if bytes.len() as u64 == max { Err(Failure::answer(&bytes)) } else { Ok(None) }
    }

    /// Whether more has arrived than was read.
    pub(crate) fn has_unread_input(&self) -> bool {
        !self.socket.buffer().is_empty()
    }

    /// Reads up to `end`, which is not returned, or up to the end of the connection.
    pub(crate) async fn read_until(&mut self, end: u8, max: u64) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        let mut limited = (&mut self.socket).take(max);
        timeout_at(self.deadline, limited.read_until(end, &mut bytes)).await??;
        if bytes.last() == Some(&end) {
            bytes.pop();
        } else if bytes.len() as u64 == max {
            return Err(Failure::answer(&bytes));
        }
        Ok(bytes)
    }
}
