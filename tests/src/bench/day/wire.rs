//! One end of an SMTP connection, for the clients and the sink. Unlike the connections of the other
//! tests, it does not look at each byte of a message.

use std::{io, time::Duration};

use memchr::memmem;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

/// Timeout for reading and writing: longer than any server here needs.
const WAIT_MAX: Duration = Duration::from_secs(90);
/// Number of bytes to read at a time: one TLS record.
const READ_BYTES: usize = 16 << 10;
/// Maximum length of a line, or of a header.
const TEXT_BYTES_MAX: usize = 64 << 10;

pub(super) struct Wire<S> {
    stream: S,
    input: Vec<u8>,
    /// Number of bytes at the beginning of `input` that have been used.
    used: usize,
    /// Text that is sent before the next read, so that pipelined commands get one packet of replies.
    output: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) const fn new(stream: S) -> Self {
        Self { stream, input: Vec::new(), used: 0, output: Vec::new() }
    }

    /// Returns the stream, for a TLS handshake.
    pub(super) fn into_stream(self) -> S {
        self.stream
    }

    /// Adds text that is sent before the next read.
    pub(super) fn say(&mut self, text: &str) {
        self.output.extend_from_slice(text.as_bytes());
    }

    /// Sends the waiting text.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        if !self.output.is_empty() {
            write(&mut self.stream, &self.output).await?;
            self.output.clear();
        }
        Ok(())
    }

    /// Sends bytes at once, without copying them. No text may be waiting.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        write(&mut self.stream, bytes).await
    }

    /// Returns the input up to and including `end`.
    pub(super) async fn until(&mut self, end: &[u8]) -> io::Result<&[u8]> {
        loop {
            let start = self.used;
            if let Some(found) = memmem::find(&self.input[start..], end) {
                self.used += found + end.len();
                return Ok(&self.input[start..self.used]);
            }
            if self.input.len() - start > TEXT_BYTES_MAX {
                return Err(io::Error::other("a line or a header is too long"));
            }
            self.fill().await?;
        }
    }

    /// Discards the input up to and including `end`. Returns the number of bytes.
    pub(super) async fn skip(&mut self, end: &[u8]) -> io::Result<usize> {
        let (finder, mut skipped) = (memmem::Finder::new(end), 0);
        loop {
            let rest = &self.input[self.used..];
            if let Some(found) = finder.find(rest) {
                self.used += found + end.len();
                return Ok(skipped + found + end.len());
            }
            // The last bytes may be the beginning of `end`.
            let length = rest.len().saturating_sub(end.len() - 1);
            self.used += length;
            skipped += length;
            self.fill().await?;
        }
    }

    /// Reads a reply, which must have this code.
    pub(super) async fn hear(&mut self, code: &str) -> io::Result<()> {
        loop {
            let line = self.until(b"\n").await?;
            if !line.starts_with(code.as_bytes()) {
                let line = String::from_utf8_lossy(line);
                return Err(io::Error::other(format!("expected {code}, got {}", line.trim_end())));
            }
            if line.get(3) != Some(&b'-') {
                return Ok(());
            }
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.flush().await?;
        self.input.drain(..self.used);
        self.used = 0;
        self.input.reserve(READ_BYTES);
        match timeout(WAIT_MAX, self.stream.read_buf(&mut self.input)).await?? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let write = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    timeout(WAIT_MAX, write).await?
}
