//! A connection to a filter, with a time limit for each step.

use std::{io, time::Duration};

use ppsw_dial::{Dialer, Stream, dial};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    time::{Instant, timeout_at},
};

use crate::failure::FilterError;

/// Connects to `HOST:PORT` or to the path of a socket.
///
/// The confined dialer of a demo node yields [`FilterError::SwitchedOff`]. Mail then passes all
/// filters and policy services, and logins that need a server fail temporarily.
pub(crate) async fn connect(
    dialer: &dyn Dialer,
    address: &str,
    max_wait: Duration,
) -> Result<Box<dyn Stream>, FilterError> {
    if dialer.is_confined() {
        return Err(FilterError::SwitchedOff);
    }
    dial(dialer, address, max_wait).await.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => FilterError::TimedOut,
        _ => FilterError::Connect(error),
    })
}

/// A buffered connection to a filter that does not use HTTP.
pub(crate) struct Connection {
    socket: BufReader<Box<dyn Stream>>,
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
    pub(crate) async fn open(
        dialer: &dyn Dialer,
        address: &str,
        max_wait: Duration,
    ) -> Result<Self, FilterError> {
        Ok(Self::over(connect(dialer, address, max_wait).await?, max_wait))
    }

    /// Wraps a connected socket. `max_wait` is the time limit for each step.
    pub(crate) fn over(socket: Box<dyn Stream>, max_wait: Duration) -> Self {
        Self { socket: BufReader::new(socket), max_wait, deadline: Instant::now() + max_wait }
    }

    /// Resets the deadline.
    pub(crate) fn renew_deadline(&mut self) {
        self.deadline = Instant::now() + self.max_wait;
    }

    /// Writes bytes. The time for the answer begins now.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), FilterError> {
        self.renew_deadline();
        Ok(timeout_at(self.deadline, self.socket.write_all(bytes)).await??)
    }

    /// Half-closes the connection.
    pub(crate) async fn end_writing(&mut self) -> Result<(), FilterError> {
        Ok(timeout_at(self.deadline, self.socket.shutdown()).await??)
    }

    pub(crate) async fn read_exact(&mut self, length: usize) -> Result<Vec<u8>, FilterError> {
        let mut bytes = vec![0; length];
        timeout_at(self.deadline, self.socket.read_exact(&mut bytes)).await??;
        Ok(bytes)
    }

    /// Reads a line, and returns it without its LF. Returns `None` if the connection ends first.
    pub(crate) async fn read_line(
        &mut self,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, FilterError> {
        let mut bytes = Vec::new();
        let mut limited = (&mut self.socket).take(bytes_max);
        timeout_at(self.deadline, limited.read_until(b'\n', &mut bytes)).await??;
        if bytes.pop_if(|last| *last == b'\n').is_some() {
            return Ok(Some(bytes));
        }
        if bytes.len() as u64 == bytes_max { Err(FilterError::answer(&bytes)) } else { Ok(None) }
    }

    /// Whether more has arrived than was read.
    pub(crate) fn has_unread_input(&self) -> bool {
        !self.socket.buffer().is_empty()
    }

    /// Reads up to `delimiter`, which is not returned, or up to the end of the connection.
    pub(crate) async fn read_until(
        &mut self,
        delimiter: u8,
        bytes_max: u64,
    ) -> Result<Vec<u8>, FilterError> {
        let mut bytes = Vec::new();
        let mut limited = (&mut self.socket).take(bytes_max);
        timeout_at(self.deadline, limited.read_until(delimiter, &mut bytes)).await??;
        if bytes.last() == Some(&delimiter) {
            bytes.pop();
        } else if bytes.len() as u64 == bytes_max {
            return Err(FilterError::answer(&bytes));
        }
        Ok(bytes)
    }
}
