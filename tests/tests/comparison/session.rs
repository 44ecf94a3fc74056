//! Sends a message as its client would, and keeps the dialogue.

use std::io;

use base64::{Engine, engine::general_purpose::STANDARD};
use ppsw_tests::client::{ClientIdentity, Connection, stuff, tcp};

use crate::{node::PORT_OFFSET, work::Mail};

struct Session {
    connection: Connection,
    dialogue: Vec<String>,
}

/// Returns the commands, and the lines of the replies. A client with a certificate shows `own`.
pub(crate) fn send(mail: &Mail, own: ClientIdentity) -> Vec<String> {
    let listener = ([127, 0, 0, 1], mail.client.port + PORT_OFFSET).into();
    let stream = tcp([127, 0, 0, 1].into(), listener).unwrap();
    let mut session = Session { connection: Connection::over(stream), dialogue: Vec::new() };
    if let Err(error) = session.converse(mail, own) {
        assert_ne!(error.kind(), io::ErrorKind::TimedOut, "no reply after {:?}", session.dialogue);
        session.dialogue.push("The node has closed the connection.".to_owned());
    }
    session.dialogue
}

impl Session {
    fn converse(&mut self, mail: &Mail, own: ClientIdentity) -> io::Result<()> {
        let client = &mail.client;
        let ends = format!("{} {} 40000 {}", client.address, client.server, client.port);
        let family = if client.address.contains(':') { "TCP6" } else { "TCP4" };
        self.connection.send(format!("PROXY {family} {ends}\r\n").as_bytes())?;
        if client.port == 465 {
            self.connection.start_tls(None)?;
        }
        let mut is_welcome = self.reply()? && self.command(&client.greeting)?;
        if is_welcome && client.starts_tls && self.command("STARTTLS")? {
            self.connection.start_tls(client.has_certificate.then_some(own))?;
            is_welcome = self.command(&client.greeting)?;
        }
        if is_welcome && let Some((user, password)) = &client.login {
            let secret = STANDARD.encode(format!("\0{user}\0{password}"));
            is_welcome = self.command(&format!("AUTH PLAIN {secret}"))?;
        }
        if is_welcome && self.command(&format!("MAIL FROM:{}", mail.sender))? {
            let mut has_recipient = false;
            for recipient in &mail.recipients {
                has_recipient |= self.command(&format!("RCPT TO:{recipient}"))?;
            }
            if has_recipient {
                self.transfer(mail)?;
            }
        }
        self.command("QUIT").map(drop)
    }

    fn transfer(&mut self, mail: &Mail) -> io::Result<()> {
        let is_offered = self.dialogue.iter().any(|line| line.ends_with("CHUNKING"));
        if mail.prefers_chunks && is_offered {
            let command = format!("BDAT {} LAST", mail.content.len());
            self.connection.send(&[command.as_bytes(), b"\r\n", &mail.content].concat())?;
            self.dialogue.push(command);
            self.reply()?;
        } else if self.command("DATA")? {
            self.connection.send(&[stuff(&mail.content).as_slice(), b".\r\n"].concat())?;
            self.reply()?;
        }
        Ok(())
    }

    /// Returns whether the reply is positive.
    fn command(&mut self, line: &str) -> io::Result<bool> {
        self.dialogue.push(line.to_owned());
        self.connection.send(format!("{line}\r\n").as_bytes())?;
        self.reply()
    }

    fn reply(&mut self) -> io::Result<bool> {
        loop {
            let line = self.connection.line()?;
            self.dialogue.push(line.strip_suffix("\r\n").unwrap_or(&line).to_owned());
            if line.as_bytes().get(3) != Some(&b'-') {
                return Ok(line.starts_with(['2', '3']));
            }
        }
    }
}
