//! A next hop, by SMTP or LMTP. The address on which it is reached decides which host it plays.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use ppsw_tests::{
    client::server::{Connection, path},
    cluster::PATIENCE,
    patient,
};
use tokio::net::TcpStream;

use super::{
    Arrival, State,
    hosts::{FULL, HANG_UP, LIMITED, MAILBOXES, MODERN, STORE, TROUBLED},
    machine, tls,
};
use crate::transcript::Place;

struct Hop {
    state: Arc<State>,
    name: String,
    port: u16,
    /// The address from which the node seems to come.
    source: String,
    is_lmtp: bool,
    has_tls: bool,
    /// The commands that apply to the whole session.
    opening: Vec<String>,
    /// The command `MAIL`, and each `RCPT` that has been accepted.
    mail: String,
    recipients: Vec<String>,
    content: Vec<u8>,
}

pub(super) async fn serve(stream: TcpStream, state: Arc<State>) -> io::Result<()> {
    let address = stream.local_addr()?;
    let mut hop = Hop {
        name: state.zone.host_name(address.ip().to_canonical()),
        state,
        port: address.port(),
        source: machine::translated(stream.peer_addr()?.ip()),
        is_lmtp: false,
        has_tls: false,
        opening: Vec::new(),
        mail: String::new(),
        recipients: Vec::new(),
        content: Vec::new(),
    };
    let mut connection = Connection::new(stream, patient(PATIENCE));
    let mut reply = hop.fault("greeting").unwrap_or("220 hop.example").to_owned();
    while reply != HANG_UP {
        connection.reply(&reply);
        if reply.starts_with("221") || reply.starts_with("421") {
            break;
        }
        if reply.starts_with("220 2.0.0") {
            connection.flush().await?;
            let server = format!("SMTP at {}", hop.name);
            connection = tls::accept(connection.into_stream(), server, &hop.state).await?;
            hop.has_tls = true;
        }
        let Some(line) = connection.command().await? else { break };
        reply = hop.answer(line, &mut connection).await?;
    }
    connection.flush().await
}

impl Hop {
    async fn answer(&mut self, line: String, connection: &mut Connection) -> io::Result<String> {
        let verb = line.split(' ').next().unwrap_or_default();
        if let Some(fault) = self.fault(verb) {
            return Ok(fault.to_owned());
        }
        let reply = match verb {
            "EHLO" | "LHLO" | "HELO" => return Ok(self.greet(line)),
            "STARTTLS" => {
                self.opening.push(line);
                "220 2.0.0 Go ahead"
            }
            "AUTH" => {
                self.opening.push(line);
                "235 2.7.0 Welcome"
            }
            "MAIL" => {
                self.mail = line;
                self.recipients.clear();
                "250 2.1.0 OK"
            }
            "RCPT" if self.mail.is_empty() => "503 5.5.1 MAIL first",
            "RCPT" => self.answer_recipient(line),
            "DATA" if self.recipients.is_empty() => "554 5.5.1 No valid recipients",
            "DATA" => {
                connection.reply("354 Go ahead");
                while !connection.content(&mut self.content).await? {}
                return Ok(self.answer_content("DATA"));
            }
            "BDAT" => {
                let length = line.split(' ').nth(1).unwrap().parse().unwrap();
                self.content.extend(connection.bytes(length).await?);
                if line.ends_with("LAST") {
                    return Ok(self.answer_content("BDAT"));
                }
                "250 2.0.0 OK"
            }
            "QUIT" => "221 2.0.0 Bye",
            _ => "250 2.0.0 OK",
        };
        Ok(reply.to_owned())
    }

    fn fault(&self, moment: &str) -> Option<&'static str> {
        let found = TROUBLED.iter().find(|(name, at, _)| *name == self.name && *at == moment);
        found.map(|(.., answer)| *answer)
    }

    fn greet(&mut self, line: String) -> String {
        self.is_lmtp = line.starts_with("LHLO");
        let limited = LIMITED.iter().find(|(name, _)| *name == self.name);
        let usual = if self.is_lmtp { STORE } else { MODERN };
        let extensions = limited.map_or(usual, |(_, extensions)| extensions);
        let mut reply = String::new();
        if line.starts_with("HELO") {
            reply += "250 hop.example";
        } else if extensions.is_empty() {
            reply += "502 Unknown command";
        } else {
            reply += "250-hop.example\r\n";
            for extension in extensions.split(',') {
                if extension != "STARTTLS" || !self.has_tls {
                    reply += &format!("250-{extension}\r\n");
                }
            }
            reply += "250 HELP";
        }
        self.opening.push(line);
        reply
    }

    fn answer_recipient(&mut self, line: String) -> &'static str {
        self.state.envelopes.lock().unwrap().push(self.envelope(&line));
        let can_fill_up = self.is_lmtp || self.name.starts_with("mx.branch");
        if can_fill_up && self.state.mailboxes_are_full.load(Ordering::SeqCst) {
            return FULL;
        }
        mailbox_fault(&line, "RCPT").unwrap_or_else(|| {
            self.recipients.push(line);
            "250 2.1.5 OK"
        })
    }

    fn envelope(&self, rcpt: &str) -> String {
        let words = self.mail.split(' ');
        let mail = words.map(|word| if word.starts_with("SIZE=") { "SIZE={length}" } else { word });
        format!("{}:{} {} {rcpt}", self.name, self.port, mail.collect::<Vec<_>>().join(" "))
    }

    /// Records a copy for each recipient, because time decides which of them share a transaction.
    fn answer_content(&mut self, verb: &str) -> String {
        let content = std::mem::take(&mut self.content);
        let recipients = std::mem::take(&mut self.recipients);
        if recipients.is_empty() {
            return "554 5.5.1 No valid recipients".to_owned();
        }
        let refusal = recipients.iter().find_map(|line| mailbox_fault(line, "content"));
        let refusal = self.fault("content").or(refusal);
        let sender = path(&self.mail[4..], "FROM:").unwrap();
        let opening = self.opening.join("\r\n");
        let mail = with_relative_size(&self.mail, content.len());
        // A timer sends this summary, so it belongs to no step.
        let is_summary = ppsw_tests::sink::field(&content, "Subject")
            .is_some_and(|it| it == "Bounces that could not be delivered");
        for line in &recipients {
            self.state.withdraw_envelope(&self.envelope(line));
            if is_summary {
                continue;
            }
            let recipient = path(&line[4..], "TO:").unwrap();
            let outcome = if refusal.is_some() { "offered" } else { "delivered" };
            let mut host = format!("{}:{}", self.name, self.port);
            if self.state.machine.is_some() {
                host += &format!(", coming from {}", self.source);
            }
            let commands = format!("{opening}\r\n{mail}\r\n{line}\r\n{verb}\r\n");
            self.state.record(Arrival {
                place: Place::Copy,
                receiver: format!("<{recipient}> from <{sender}>"),
                fate: Some(format!("{outcome} to <{recipient}> from <{sender}> at {host}")),
                is_accepted: refusal.is_none(),
                bytes: [commands.as_bytes(), &content].concat(),
            });
        }
        let replies = if self.is_lmtp { recipients.len() } else { 1 };
        vec![refusal.unwrap_or("250 2.0.0 OK"); replies].join("\r\n")
    }
}

fn mailbox_fault(rcpt: &str, moment: &str) -> Option<&'static str> {
    let local_part = path(&rcpt[4..], "TO:")?.split('@').next()?;
    let found = MAILBOXES.iter().find(|(name, at, _)| *name == local_part && *at == moment);
    found.map(|(.., answer)| *answer)
}

/// Compares `SIZE` with the content, whose length depends on ids and dates.
fn with_relative_size(mail: &str, length: usize) -> String {
    let words = mail.split(' ').map(|word| match word.strip_prefix("SIZE=") {
        Some(size) => format!("SIZE={{length}}{:+}", size.parse::<i64>().unwrap() - length as i64),
        None => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}
