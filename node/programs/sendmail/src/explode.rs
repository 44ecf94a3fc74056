//! Minimal mailing list program: `ppswd explode-list`.
//!
//! It hands each message back to the local node, addressed to the list's `-outgoing` address, which
//! accepts mail only from this machine. A full list program would also check who may post,
//! moderate, and add footers before it hands the message back.

use std::{io, net::SocketAddr, os::fd::AsFd};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_client::{
    connect::TcpConnector,
    diagnostic::Diagnostic,
    envelope::{Mail, Rcpt, RecipientResult},
    session::{ConnectionKey, RemoteServer, Session},
    traits::NoFence,
    transaction,
};
use ppsw_mail::{
    AddrSpec,
    message::{HeaderScan, field_values, header_and_body},
};
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    route::{ClientOptions, Tls},
    transaction::HEADER_BYTES_MAX,
};
use ppsw_spool::{log::LogError, queue::BodySource};
use ppsw_sys::limits::CONNECT_TIMEOUT;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Header field by which a list recognizes its own messages, so that mail does not loop.
const LOOP_FIELD: &str = "X-Loop";

/// Number of bytes to read at a time.
const CHUNK_BYTES: usize = 64 * 1024;

/// Exit codes of `sysexits.h`.
const EX_USAGE: u8 = 64;
const EX_DATAERR: u8 = 65;
const EX_UNAVAILABLE: u8 = 69;
/// Temporary failure: the transport tries again later.
pub const EX_TEMPFAIL: u8 = 75;

/// Context of a message, from the environment that the pipe transport sets.
#[derive(Clone, Debug, Default)]
pub struct Posting {
    /// `LOCAL_PART`, the local part of the list's address. `DOMAIN` is its domain.
    pub list: String,
    pub domain: String,
    /// `SENDER`, the envelope sender. Empty for a bounce.
    pub sender: String,
    /// `PPSW_SMTP`, where the local node accepts mail from this machine.
    pub smtp: Option<SocketAddr>,
}

/// Result of the program, for the transport that started it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The exit code.
    pub code: u8,
    /// The error message, which is empty on success.
    pub text: String,
}

impl Ended {
    fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }
}

fn env_or_empty(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

impl Posting {
    /// Reads the environment.
    pub fn from_environment() -> Result<Self, Ended> {
        let smtp = match env_or_empty("PPSW_SMTP").as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| {
                Ended::new(EX_USAGE, format!("PPSW_SMTP={text}: expected ADDRESS:PORT"))
            })?),
        };
        let posting = Self {
            list: env_or_empty("LOCAL_PART"),
            domain: env_or_empty("DOMAIN"),
            sender: env_or_empty("SENDER"),
            smtp,
        };
        if posting.list.is_empty() || posting.domain.is_empty() {
            let text =
                "expected LOCAL_PART and DOMAIN in the environment: run it from a pipe transport";
            return Err(Ended::new(EX_USAGE, text));
        }
        Ok(posting)
    }

    fn address(&self) -> String {
        format!("{}@{}", self.list, self.domain)
    }

    /// Hands the message in `input` back to the node.
    pub async fn resubmit<R: AsyncRead + Send + Unpin>(&self, mut input: R) -> Ended {
        let Some(smtp) = self.smtp else {
            let text = "no server to submit it to: set local_smtp in ppswd.toml, or use --smtp";
            return Ended::new(EX_TEMPFAIL, text);
        };

        // Read the header first, and refuse a message that this list has already distributed.
        let head = match read_head(&mut input).await {
            Ok(head) => head,
            Err(ended) => return ended,
        };
        if has_field(&head, LOOP_FIELD, &self.address()) {
            let list = self.address();
            let text = format!("this message has been through the list {list} already");
            return Ended::new(EX_UNAVAILABLE, text);
        }

        let field = format!("{LOOP_FIELD}: {}\n", self.address());
        let prefix = [field.as_bytes(), &head].concat();
        let eight_bit = !prefix.is_ascii();
        let mut body = CrlfBody { input, prefix: Some(prefix), after_cr: false };
        self.submit(smtp, &mut body, eight_bit).await
    }

    /// Sends `body` to the list's `-outgoing` address, and turns the reply into an exit code.
    async fn submit<R: AsyncRead + Send + Unpin>(
        &self,
        smtp: SocketAddr,
        body: &mut CrlfBody<R>,
        eight_bit: bool,
    ) -> Ended {
        // The node accepts mail for `-outgoing` only from itself, so connect from the address that
        // it listens on.
        let connector = TcpConnector::from(smtp.ip());
        let key = ConnectionKey::anonymous(smtp, Tls::Never);
        let tracer = Tracer::default();
        let remote =
            RemoteServer { connection: &key, name: "localhost", token: None, tracer: &tracer };
        let opened = Session::open(&connector, remote, "localhost", CONNECT_TIMEOUT).await;
        let mut session = match opened {
            Ok(session) => session,
            Err(error) => return Ended::new(EX_TEMPFAIL, error.to_string()),
        };

        let mail = Mail { sender: self.sender.clone(), eight_bit, ..Mail::default() };
        let outgoing = format!("{}-outgoing@{}", self.list, self.domain);
        let recipient = Rcpt { address: outgoing, ..Rcpt::default() };
        let client = ClientOptions::default();
        let outcome =
            transaction::send(&mut session, &client, &mail, &[recipient], body, &NoFence).await;
        session.quit().await;

        match outcome.answers.into_iter().next() {
            Some(RecipientResult::Delivered(_)) => Ended::new(0, ""),
            Some(RecipientResult::Failed(why)) => Ended::new(EX_UNAVAILABLE, &why.text),
            Some(
                RecipientResult::Deferred { why: Diagnostic { text, .. }, .. }
                | RecipientResult::Unread(text)
                | RecipientResult::Suspended { text, .. },
            ) => Ended::new(EX_TEMPFAIL, text),
            Some(RecipientResult::Fenced) | None => Ended::new(EX_TEMPFAIL, "no answer"),
        }
    }
}

/// Opens standard input, which contains the message.
///
/// # Errors
/// Fails if standard input is closed.
pub fn standard_input() -> io::Result<tokio::fs::File> {
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    Ok(tokio::fs::File::from_std(input.into()))
}

/// Reads the header, up to and including the empty line, and perhaps a part of the body.
async fn read_head<R: AsyncRead + Send + Unpin>(input: &mut R) -> Result<Vec<u8>, Ended> {
    let mut head = Vec::new();
    let mut scan = HeaderScan::default();
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let length = input.read(&mut chunk).await;
        let length = length.map_err(|error| {
            Ended::new(EX_TEMPFAIL, format!("standard input cannot be read: {error}"))
        })?;
        head.extend_from_slice(chunk.get(..length).unwrap_or_default());
        if length == 0 || scan.end(&head).is_some() {
            return Ok(head);
        }
        if head.len() > HEADER_BYTES_MAX {
            let text = format!("its header is longer than {HEADER_BYTES_MAX} bytes");
            return Err(Ended::new(EX_DATAERR, text));
        }
    }
}

/// Whether the header of a message has a field with this value.
fn has_field(head: &[u8], name: &str, value: &str) -> bool {
    let mut values = field_values(header_and_body(head).0, name).map(String::from_utf8_lossy);
    values.any(|found| AddrSpec::new(&found).is_same(value))
}

/// Streams a message, and converts its line ends from LF to CRLF, as SMTP requires.
struct CrlfBody<R> {
    input: R,
    /// Bytes to send first: the new header field, and the part that has been read already.
    prefix: Option<Vec<u8>>,
    /// Whether the previous byte was a CR. A CRLF may be split between two chunks.
    after_cr: bool,
}

#[async_trait]
impl<R: AsyncRead + Send + Unpin> BodySource for CrlfBody<R> {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        let chunk = match self.prefix.take() {
            Some(prefix) => prefix,
            None => {
                let mut chunk = vec![0; CHUNK_BYTES];
                let length = self.input.read(&mut chunk).await;
                let length = length.map_err(|error| LogError::Misuse(error.to_string()))?;
                chunk.truncate(length);
                chunk
            }
        };
        if chunk.is_empty() {
            return Ok(None);
        }
        // Leave room for one added CR in every 32 bytes.
        let mut out = Vec::with_capacity(chunk.len() + chunk.len() / 32);
        for byte in chunk {
            if byte == b'\n' && !self.after_cr {
                out.push(b'\r');
            }
            self.after_cr = byte == b'\r';
            out.push(byte);
        }
        Ok(Some(out.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_recognizes_its_own_messages() {
        let list = "punting@lists.cam.ac.uk";
        for (head, is) in [
            (&b"X-Loop: punting@lists.cam.ac.uk\n\nbody"[..], true),
            (b"Subject: x\r\nx-loop:PUNTING@lists.cam.ac.uk \r\n\r\n", true),
            (b"Subject: x\n\nX-Loop: punting@lists.cam.ac.uk\n", false),
            (b"X-Loop: other@lists.cam.ac.uk\n\n", false),
            (b"\nX-Loop: punting@lists.cam.ac.uk\n", false),
            (b"X-Loop: punting@lists.cam.ac.uk", true),
            (b"X-Loop: punting@lists.cam.ac.uk.\n\n", true),
            (b"", false),
        ] {
            let head =
                if head.starts_with(b"\n") { [b"A: b\n", head].concat() } else { head.to_vec() };
            assert_eq!(
                has_field(&head, LOOP_FIELD, list),
                is,
                "{}",
                String::from_utf8_lossy(&head)
            );
        }
    }

    #[tokio::test]
    async fn line_ends_are_converted_to_crlf() {
        let (mut body, mut out) = (
            CrlfBody { input: &b"c\r"[..], prefix: Some(b"a\nb\r".to_vec()), after_cr: false },
            vec![],
        );
        while let Some(chunk) = body.next().await.unwrap() {
            out.extend_from_slice(&chunk);
        }
        assert_eq!(out, b"a\r\nb\rc\r");
    }

    #[tokio::test]
    async fn missing_node_is_a_temporary_failure() {
        let posting = Posting { list: "x".into(), domain: "y".into(), ..Posting::default() };
        assert_eq!(posting.resubmit(&b"A: b\n\n"[..]).await.code, EX_TEMPFAIL);
    }
}
