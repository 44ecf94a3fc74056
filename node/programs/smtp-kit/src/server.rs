//! The server's end of a connection, by SMTP or LMTP. What the server replies is up to its users.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::dots::Unstuffer;

/// Maximum length of a command line. A longer one ends the connection.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// Number of bytes to read at a time.
const READ_BYTES: usize = 16 * 1024;

/// A byte stream to a client.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub struct Connection {
    stream: Box<dyn Stream>,
    max_wait: Duration,
    /// Bytes that have been read, but not used yet.
    input: Vec<u8>,
    /// Replies that have not been sent yet. With pipelining, they are sent together (RFC 2920
    /// §3.2).
    output: Vec<u8>,
    unstuffer: Unstuffer,
}

impl Connection {
    /// Connections that are silent for `max_wait` end with an error.
    pub fn new(stream: impl Stream + 'static, max_wait: Duration) -> Self {
        Self {
            stream: Box::new(stream),
            max_wait,
            input: Vec::new(),
            output: Vec::new(),
            unstuffer: Unstuffer::new(),
        }
    }

    /// Returns the stream, for a TLS handshake.
    pub fn into_stream(self) -> Box<dyn Stream> {
        self.stream
    }

    /// Returns the next command line without its end, or `None` at the end of the connection.
    pub async fn command(&mut self) -> io::Result<Option<String>> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.input[searched..].iter().position(|&byte| byte == b'\n') {
                let mut line: Vec<u8> = self.input.drain(..=searched + end).collect();
                while matches!(line.last(), Some(b'\r' | b'\n')) {
                    line.pop();
                }
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
            searched = self.input.len();
            if searched > LINE_BYTES_MAX {
                self.reply("500 5.5.2 line too long");
                self.flush().await?;
                return Ok(None);
            }
            if self.fill().await? == 0 {
                return Ok(None);
            }
        }
    }

    /// Appends content that has arrived to `out`, without transparency dots. Returns whether the
    /// final dot has arrived.
    pub async fn content(&mut self, out: &mut Vec<u8>) -> io::Result<bool> {
        if self.input.is_empty() && self.fill().await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = self.unstuffer.feed(&self.input, out);
        self.input.drain(..end.unwrap_or(self.input.len()));
        if end.is_some() {
            self.unstuffer = Unstuffer::new();
        }
        Ok(end.is_some())
    }

    /// Reads this number of bytes.
    pub async fn bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        while self.input.len() < count {
            if self.fill().await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(self.input.drain(..count).collect())
    }

    /// Adds a reply, which is sent before the next read.
    pub fn reply(&mut self, text: &str) {
        self.output.extend_from_slice(text.as_bytes());
        self.output.extend_from_slice(b"\r\n");
    }

    /// Sends the waiting replies.
    pub async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        self.stream.flush().await
    }

    /// Sends the waiting replies, and then reads more.
    async fn fill(&mut self) -> io::Result<usize> {
        self.flush().await?;
        self.input.reserve(READ_BYTES);
        timeout(self.max_wait, self.stream.read_buf(&mut self.input)).await?
    }
}

/// Returns the address between angle brackets after `keyword`. A quoted local part may contain
/// brackets itself.
pub fn path<'a>(argument: &'a str, keyword: &str) -> Option<&'a str> {
    let argument = argument.trim_start();
    if !argument.get(..keyword.len())?.eq_ignore_ascii_case(keyword) {
        return None;
    }
    let rest = argument[keyword.len()..].trim_start().strip_prefix('<')?;
    let mut quoted = false;
    let mut escaped = false;
    for (index, c) in rest.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            '>' if !quoted => return Some(&rest[..index]),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::path;

    #[test]
    fn addresses_are_found_in_arguments() {
        assert_eq!(path("FROM:<>", "FROM:"), Some(""));
        assert_eq!(path("from: <a@b> SIZE=1", "FROM:"), Some("a@b"));
        assert_eq!(path(r#"TO:<"a>\"b"@c>"#, "TO:"), Some(r#""a>\"b"@c"#));
        assert_eq!(path("TO:a@b", "TO:"), None);
        assert_eq!(path("TO", "TO:"), None);
        assert_eq!(path("é", "TO:"), None);
    }
}
