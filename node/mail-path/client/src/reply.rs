//! Replies of SMTP and LMTP servers.
//!
//! Lines and bytes of a reply are limited. The text stays as the server wrote it, for log and
//! bounces.

use bytes::BufMut as _;
use ppsw_base::ascii;
use ppsw_mail::smtp::{
    ServerReply,
    scope::{Limit, Meaning, Step},
};
use ppsw_policy::retry::{Cause, Stage};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Longest reply line that is accepted. RFC 5321 §4.5.3.1.5 allows 512 bytes, but some servers send
/// more.
const REMOTE_REPLY_LINE_BYTES_MAX: usize = 4_096;

/// Bytes that are read at once.
const READ_BYTES: usize = 2_048;

/// Lines of one reply (an EHLO reply has some 20).
const REMOTE_REPLY_LINES_MAX: usize = 128;

/// Longest text of a reply or a reason that is kept and logged (the queue keeps no more).
const REASON_BYTES_MAX: usize = 1_024;

/// A complete reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub code: u16,
    /// The lines without the code, printable.
    pub lines: Vec<String>,
}

impl Reply {
    pub(crate) fn is_positive(&self) -> bool {
        (200..300).contains(&self.code)
    }

    pub fn is_permanent(&self) -> bool {
        self.code >= 500
    }

    /// Whether the server refuses because the session is not encrypted: 530 (RFC 3207 §4), 538 (RFC
    /// 4954 §6), or 523, X.7.10 or X.7.11 (RFC 5248 §2.4).
    pub(crate) fn demands_tls(&self) -> bool {
        let status = self.lines.first().and_then(|line| line.split(' ').next());
        matches!(self.code, 523 | 530 | 538)
            || self.is_permanent() && matches!(status, Some("5.7.10" | "5.7.11"))
    }

    /// Returns the cause in the terms of retry rules.
    pub fn cause(&self, step: Step) -> Cause {
        // The command that this is a reply to. There is none while the session is being opened.
        let to = match step {
            Step::Connect => None,
            Step::Mail => Some(Stage::Mail),
            Step::Rcpt => Some(Stage::Rcpt),
            Step::Data => Some(Stage::Data),
        };

        let limit = self.meaning(step).limit;
        let is_busy = self.code == 421 || to.is_none() && self.code / 100 == 4;
        if is_busy || matches!(limit, Some(Limit::Rate | Limit::Connections)) {
            return Cause::Throttled {
                to,
                code: self.code,
                is_of_rate: limit == Some(Limit::Rate),
            };
        }

        let Some(to) = to else { return Cause::Other };
        // RFC 3463 §3.3: "Mailbox full".
        let full = self.lines.first().is_some_and(|line| line.starts_with("4.2.2"));
        Cause::Reply { to, code: self.code, full }
    }

    pub fn meaning(&self, step: Step) -> Meaning {
        self.to_server_reply(step).meaning()
    }

    /// Returns the whole reply as the answer to a step.
    pub(crate) fn to_server_reply(&self, step: Step) -> ServerReply {
        ServerReply::new(step, self.code, self.lines.join(" "))
    }

    /// Code and text in one line, at most 1 KiB.
    pub fn text(&self) -> String {
        printable(&format!("{} {}", self.code, self.lines.join(" ")))
    }
}

/// Why there was no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    #[error("remote host closed the connection")]
    Closed,
    #[error("connection failed: {0}")]
    Io(String),
    #[error("remote host sent an invalid SMTP reply: {0}")]
    Malformed(String),
}

/// Reads replies from a stream, and buffers any bytes that follow the current reply.
#[derive(Debug, Default)]
pub(crate) struct ReplyBuffer {
    bytes: Vec<u8>,
}

impl ReplyBuffer {
    /// Whether all received bytes have been consumed. If some remain after the last expected reply,
    /// the connection must not be used again.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Reads one reply (RFC 5321 §4.2). The caller limits the time.
    pub(crate) async fn read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin + ?Sized),
    ) -> Result<Reply, ReplyError> {
        let mut lines = Vec::new();
        loop {
            let end = self.read_to_line_end(stream).await?;
            let mut line = &self.bytes[..end];
            while let [rest @ .., b'\r'] = line {
                line = rest;
            }
            // The line is consumed even if it is malformed.
            let parsed = parse_line(line);
            self.bytes.drain(..=end);
            let (code, is_last, text) = parsed?;
            lines.push(text);
            if is_last {
                return Ok(Reply { code, lines });
            }
            if lines.len() == REMOTE_REPLY_LINES_MAX {
                return Err(ReplyError::Malformed("too many lines".to_owned()));
            }
        }
    }

    /// Reads until a line is complete, and returns the position of its LF.
    async fn read_to_line_end(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin + ?Sized),
    ) -> Result<usize, ReplyError> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.bytes) {
                return Ok(end);
            }
            if self.bytes.len() > REMOTE_REPLY_LINE_BYTES_MAX {
                return Err(ReplyError::Malformed("line too long".to_owned()));
            }
            // This reads straight into the vector. A local array would live across the `await`, and
            // so enlarge the future of every transaction.
            self.bytes.reserve(READ_BYTES);
            match (*stream).read_buf(&mut (&mut self.bytes).limit(READ_BYTES)).await {
                Ok(0) => return Err(ReplyError::Closed),
                Ok(_) => {}
                Err(error) => return Err(ReplyError::Io(error.to_string())),
            }
        }
    }
}

/// Returns the code, whether this is the last line, and the text. The separator may be missing (RFC
/// 5321 §4.2 asks for tolerance).
fn parse_line(line: &[u8]) -> Result<(u16, bool, String), ReplyError> {
    let Some(digits) = line.get(..3) else { return Err(malformed(line)) };
    let mut code = 0_u16;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return Err(malformed(line));
        }
        code = code * 10 + u16::from(digit - b'0');
    }
    if !(200..600).contains(&code) {
        return Err(malformed(line));
    }

    let (is_last, text) = match line.get(3) {
        None => (true, &[][..]),
        Some(b'-') => (false, &line[4..]),
        Some(b' ') => (true, &line[4..]),
        Some(_) => return Err(malformed(line)),
    };
    Ok((code, is_last, printable(&String::from_utf8_lossy(text))))
}

fn malformed(line: &[u8]) -> ReplyError {
    ReplyError::Malformed(printable(&String::from_utf8_lossy(line)))
}

/// Returns one line of at most 1 KiB without control characters, for queue, log and bounces.
pub fn printable(text: &str) -> String {
    if text.len() <= REASON_BYTES_MAX && ascii::is_printable(text) {
        return text.to_owned();
    }
    let mut out = String::new();
    for character in text.chars() {
        let character = if character.is_control() { ' ' } else { character };
        if out.len() + character.len_utf8() > REASON_BYTES_MAX {
            break;
        }
        out.push(character);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(bytes: &[u8]) -> Result<Reply, ReplyError> {
        ReplyBuffer::default().read(&mut &bytes[..]).await
    }

    #[tokio::test]
    async fn replies_are_read_whole() {
        let reply = read(b"250-first\r\n250 second\r\nrest").await.unwrap();
        assert_eq!(reply.text(), "250 first second");
        assert_eq!(read(b"220\n").await.unwrap().text(), "220 ");
        assert_eq!(read(b"250-first\r\n").await, Err(ReplyError::Closed));
        assert!(matches!(read(b"hello there\r\n").await, Err(ReplyError::Malformed(_))));
        assert!(matches!(read(b"999 odd\r\n").await, Err(ReplyError::Malformed(_))));
        assert!(matches!(read(&b"250-x\r\n".repeat(1000)).await, Err(ReplyError::Malformed(_))));
        assert!(matches!(read(&b"2".repeat(10_000)).await, Err(ReplyError::Malformed(_))));
        assert_eq!(read(b"550 \x1b[2J\0bad\r\n").await.unwrap().text(), "550  [2J bad");
    }
}
