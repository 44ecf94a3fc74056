//! The server side of one SMTP or LMTP session with the sink.

use std::{io, sync::Arc, time::Duration};

use ppsw_smtp_kit::server::{Connection, path};
use tokio::net::TcpStream;

use super::maildir::Maildir;

/// Maximum number of recipients in a transaction: more than any node sends at once.
const SINK_RECIPIENTS_MAX: usize = 10_000;

/// Timeout for a silent client: longer than a node keeps an idle connection.
const SINK_IDLE_MAX: Duration = Duration::from_secs(600);

/// Delay of the reply to the final dot if there is a `slow…` recipient.
const SLOW_REPLY_DELAY: Duration = Duration::from_secs(3);

const NEEDS_SMTPUTF8: &str = "553 5.6.7 the address needs SMTPUTF8, which is not offered";

/// Protocol of a connection. The two differ in the greeting and in the replies to the final dot
/// (RFC 2033 §4.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Smtp,
    Lmtp,
}

/// Reaction that a recipient's local part asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reaction {
    Accept,
    Defer,
    Fail,
    Quota,
    Slow,
}

/// A recipient whose RCPT command was accepted.
struct Recipient {
    address: String,
    reaction: Reaction,
}

impl Recipient {
    /// Whether it is also accepted after the content, which is when LMTP reports a full mailbox.
    fn gets_message(&self) -> bool {
        self.reaction != Reaction::Quota
    }
}

/// Next step after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Command,
    Data,
    Quit,
}

pub(super) struct Session {
    protocol: Protocol,
    maildir: Arc<Maildir>,
    /// Whether addresses in UTF-8 are accepted (RFC 6531).
    offers_smtputf8: bool,
    sender: Option<String>,
    recipients: Vec<Recipient>,
    connection: Connection,
}

impl Session {
    pub(super) fn new(
        protocol: Protocol,
        maildir: Arc<Maildir>,
        offers_smtputf8: bool,
        stream: TcpStream,
    ) -> Self {
        Self {
            protocol,
            maildir,
            offers_smtputf8,
            sender: None,
            recipients: Vec::new(),
            connection: Connection::new(stream, SINK_IDLE_MAX),
        }
    }

    pub(super) async fn run(mut self) -> io::Result<()> {
        let name = match self.protocol {
            Protocol::Smtp => "ESMTP",
            Protocol::Lmtp => "LMTP",
        };
        self.reply(&format!("220 sink.example.org {name} ppswitch sink"));
        while let Some(line) = self.connection.command().await? {
            match self.command(&line) {
                Next::Command => {}
                Next::Data => self.data().await?,
                Next::Quit => return self.connection.flush().await,
            }
        }
        Ok(())
    }

    fn command(&mut self, line: &str) -> Next {
        let (verb, argument) = line.split_once(' ').unwrap_or((line, ""));
        match (verb.to_ascii_uppercase().as_str(), self.protocol) {
            ("HELO", Protocol::Smtp) => self.reset_and_reply("250 sink.example.org"),
            ("EHLO", Protocol::Smtp) | ("LHLO", Protocol::Lmtp) => {
                let utf8_line = if self.offers_smtputf8 { "250-SMTPUTF8\r\n" } else { "" };
                self.reset_and_reply(&format!(
                    "250-sink.example.org\r\n250-PIPELINING\r\n250-8BITMIME\r\n{utf8_line}250-SIZE\r\n\
                     250 ENHANCEDSTATUSCODES"
                ));
            }
            ("MAIL", _) => self.mail(argument),
            ("RCPT", _) => self.rcpt(argument),
            ("DATA", _) if self.sender.is_none() || self.recipients.is_empty() => {
                self.reply("503 5.5.1 MAIL and a good RCPT come before DATA");
            }
            ("DATA", _) => {
                self.reply("354 end with <CRLF>.<CRLF>");
                return Next::Data;
            }
            ("RSET", _) => self.reset_and_reply("250 2.0.0 forgotten"),
            ("NOOP", _) => self.reply("250 2.0.0 ok"),
            ("VRFY", _) => self.reply("252 2.0.0 try it"),
            ("QUIT", _) => {
                self.reply("221 2.0.0 bye");
                return Next::Quit;
            }
            _ => self.reply("500 5.5.1 unknown command"),
        }
        Next::Command
    }

    fn mail(&mut self, argument: &str) {
        let parameters = argument.rsplit('>').next().unwrap_or_default();
        let mut parameters = parameters.split_whitespace();
        if !self.offers_smtputf8 && parameters.any(|word| word.eq_ignore_ascii_case("SMTPUTF8")) {
            return self.reply("555 5.5.4 SMTPUTF8 is not offered");
        }
        let Some(sender) = path(argument, "FROM:") else {
            return self.reply("501 5.5.4 expected MAIL FROM:<address>");
        };
        if !self.supports_address(sender) {
            return self.reply(NEEDS_SMTPUTF8);
        }
        if self.sender.is_some() {
            return self.reply("503 5.5.1 one MAIL at a time");
        }
        self.sender = Some(sender.to_owned());
        self.reply("250 2.1.0 ok");
    }

    fn rcpt(&mut self, argument: &str) {
        let Some(recipient) = path(argument, "TO:") else {
            return self.reply("501 5.5.4 expected RCPT TO:<address>");
        };
        if self.sender.is_none() {
            return self.reply("503 5.5.1 MAIL comes before RCPT");
        }
        if !self.supports_address(recipient) {
            return self.reply(NEEDS_SMTPUTF8);
        }
        if self.recipients.len() == SINK_RECIPIENTS_MAX {
            return self.reply("452 4.5.3 too many recipients");
        }
        match (requested_reaction(recipient), self.protocol) {
            (Reaction::Defer, _) => self.reply("451 4.2.0 deferred on request"),
            (Reaction::Fail, _) => self.reply("550 5.1.1 refused on request"),
            (Reaction::Quota, Protocol::Smtp) => self.reply("452 4.2.2 over quota on request"),
            (reaction, _) => {
                self.recipients.push(Recipient { address: recipient.to_owned(), reaction });
                self.reply("250 2.1.5 ok");
            }
        }
    }

    fn supports_address(&self, address: &str) -> bool {
        self.offers_smtputf8 || address.is_ascii()
    }

    /// Receives the content, stores it unless all recipients are over quota, and replies.
    async fn data(&mut self) -> io::Result<()> {
        let any_accepted = self.recipients.iter().any(Recipient::gets_message);
        let mut draft = self.maildir.begin(self.envelope_fields());
        // Each call appends to the buffer, and returns true once it has read the final dot.
        while !self.connection.content(&mut draft.buffer).await? {
            draft.flush_if_full()?;
        }
        let store_result = if any_accepted { draft.finish() } else { Ok(()) };
        self.reply_to_content(store_result).await;
        self.clear_transaction();
        Ok(())
    }

    /// Replies to the final dot: once by SMTP, once for each recipient by LMTP.
    async fn reply_to_content(&mut self, store_result: io::Result<()>) {
        if self.recipients.iter().any(|recipient| recipient.reaction == Reaction::Slow) {
            tokio::time::sleep(SLOW_REPLY_DELAY).await;
        }
        let reply = match store_result {
            Ok(()) => "250 2.0.0 filed".to_owned(),
            Err(error) => format!("452 4.3.1 not filed: {error}"),
        };
        match self.protocol {
            Protocol::Smtp => self.reply(&reply),
            Protocol::Lmtp => {
                for recipient in std::mem::take(&mut self.recipients) {
                    if recipient.gets_message() {
                        self.reply(&reply);
                    } else {
                        self.reply("452 4.2.2 over quota on request");
                    }
                }
            }
        }
    }

    /// Returns the `X-Sink-*` lines that record the envelope at the top of the stored file.
    fn envelope_fields(&self) -> Vec<u8> {
        let sender = self.sender.as_deref().unwrap_or_default();
        let mut head = format!("X-Sink-Envelope: <{sender}>\r\n");
        for recipient in self.recipients.iter().filter(|recipient| recipient.gets_message()) {
            head.push_str(&format!("X-Sink-Recipient: <{}>\r\n", recipient.address));
        }
        head.into_bytes()
    }

    fn reset_and_reply(&mut self, reply: &str) {
        self.clear_transaction();
        self.reply(reply);
    }

    fn clear_transaction(&mut self) {
        self.sender = None;
        self.recipients.clear();
    }

    fn reply(&mut self, text: &str) {
        self.connection.reply(text);
    }
}

fn requested_reaction(recipient: &str) -> Reaction {
    let local = recipient.to_ascii_lowercase();
    [
        ("defer", Reaction::Defer),
        ("fail", Reaction::Fail),
        ("quota", Reaction::Quota),
        ("slow", Reaction::Slow),
    ]
    .into_iter()
    .find(|(prefix, _)| local.starts_with(prefix))
    .map_or(Reaction::Accept, |(_, reaction)| reaction)
}
