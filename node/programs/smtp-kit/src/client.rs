//! A blocking SMTP client that sends exactly what a test tells it to.

use std::{
    io,
    net::{IpAddr, SocketAddr, TcpStream},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::pki_types::CertificateDer;

use crate::{ClientIdentity, Connection, stuff, tcp};

/// A reply with all its lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub code: u16,
    /// Texts of the lines without their codes, separated by newlines.
    pub text: String,
}

impl Reply {
    /// Returns the reply if it has this code, and otherwise an error.
    pub fn want(self, code: u16) -> io::Result<Self> {
        if self.code == code {
            return Ok(self);
        }
        Err(io::Error::other(format!("expected {code}, got {} {}", self.code, self.text)))
    }
}

/// Reason why there was no reply to the final dot.
#[derive(Debug)]
pub struct SendError {
    /// Whether the content was sent in full, so that the server may have the message.
    pub in_doubt: bool,
    pub source: io::Error,
}

impl SendError {
    fn before_final_dot(source: io::Error) -> Self {
        Self { in_doubt: false, source }
    }
}

/// A session with a server.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
}

impl Client {
    /// Connects and reads the banner.
    pub fn connect(address: SocketAddr) -> io::Result<Self> {
        Self::connect_from(IpAddr::from([127, 0, 0, 1]), address)
    }

    /// Connects from one of our own addresses, and reads the banner. `127.200.x.x` are outside
    /// clients.
    pub fn connect_from(source: IpAddr, address: SocketAddr) -> io::Result<Self> {
        Self::over(tcp(source, address)?)
    }

    /// Uses a connection from which nothing has been read yet, and reads the banner.
    pub fn over(stream: TcpStream) -> io::Result<Self> {
        Self::greeted(Connection::over(stream))
    }

    /// Connects with TLS from the start (port 465), and reads the banner.
    pub fn connect_tls(address: SocketAddr) -> io::Result<Self> {
        let mut connection = Connection::over(tcp(IpAddr::from([127, 0, 0, 1]), address)?);
        connection.start_tls(None)?;
        Self::greeted(connection)
    }

    fn greeted(connection: Connection) -> io::Result<Self> {
        let mut client = Self { connection };
        client.reply()?.want(220)?;
        Ok(client)
    }

    /// Begins TLS with STARTTLS, and sends EHLO again.
    pub fn start_tls(&mut self) -> io::Result<()> {
        self.start_tls_showing(None)
    }

    /// Like [`Self::start_tls`]. Shows this certificate if the server asks for one.
    pub fn start_tls_showing(&mut self, own: Option<ClientIdentity>) -> io::Result<()> {
        self.command("STARTTLS")?.want(220)?;
        self.connection.start_tls(own)?;
        self.ehlo().map(drop)
    }

    /// Returns the certificate that the server showed.
    pub fn server_certificate(&self) -> Option<CertificateDer<'static>> {
        self.connection.server_certificate()
    }

    pub fn ehlo(&mut self) -> io::Result<Reply> {
        self.command("EHLO client.example.org")?.want(250)
    }

    pub fn auth_plain(&mut self, user: &str, password: &str) -> io::Result<()> {
        let secret = STANDARD.encode(format!("\0{user}\0{password}"));
        self.command(&format!("AUTH PLAIN {secret}"))?.want(235).map(drop)
    }

    /// Authenticates as a user without a password, which only trusted hosts may do.
    pub fn auth_external(&mut self, user: &str) -> io::Result<()> {
        self.command(&format!("AUTH EXTERNAL {}", STANDARD.encode(user)))?.want(235).map(drop)
    }

    /// Sends a line, and reads one reply.
    pub fn command(&mut self, line: &str) -> io::Result<Reply> {
        self.send_raw(format!("{line}\r\n").as_bytes())?;
        self.reply()
    }

    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.connection.send(bytes)
    }

    /// Sends the commands up to `DATA`, and waits for the reply to each. Returns the first refusal,
    /// or the reply `354`.
    pub fn envelope(&mut self, sender: &str, recipients: &[impl AsRef<str>]) -> io::Result<Reply> {
        let mut replies = vec![self.command(&format!("MAIL FROM:<{sender}>"))?];
        for recipient in recipients {
            replies.push(self.command(&format!("RCPT TO:<{}>", recipient.as_ref()))?);
        }
        if let Some(refusal) = replies.into_iter().find(|reply| reply.code != 250) {
            self.command("RSET")?;
            return Ok(refusal);
        }
        self.command("DATA")
    }

    /// Sends a message. Returns the first refusal, or the reply to the final dot. The lines of
    /// `content` must end with CRLF, including the last one.
    pub fn send(
        &mut self,
        sender: &str,
        recipients: &[impl AsRef<str>],
        content: &[u8],
    ) -> Result<Reply, SendError> {
        let reply = self.envelope(sender, recipients).map_err(SendError::before_final_dot)?;
        if reply.code != 354 {
            return Ok(reply);
        }

        let mut stuffed = stuff(content);
        stuffed.extend_from_slice(b".\r\n");
        self.send_raw(&stuffed).map_err(SendError::before_final_dot)?;
        self.reply().map_err(|source| SendError { in_doubt: true, source })
    }

    /// Reads one reply.
    pub fn reply(&mut self) -> io::Result<Reply> {
        let mut text = String::new();
        loop {
            let line = self.connection.line()?;
            let line = line.trim_end();
            let Some(code) = line.get(..3).and_then(|code| code.parse().ok()) else {
                let message = format!("no reply line: {line:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            };
            text.push_str(line.get(4..).unwrap_or_default());
            if line.as_bytes().get(3) != Some(&b'-') {
                return Ok(Reply { code, text });
            }
            text.push('\n');
        }
    }

    /// Sends QUIT, and waits only for its reply.
    pub fn quit(mut self) {
        let _ = self.command("QUIT");
    }
}

/// Sends a message over a connection of its own. The server must accept it.
pub fn send_message(
    address: SocketAddr,
    sender: &str,
    recipients: &[impl AsRef<str>],
    content: &[u8],
) -> io::Result<()> {
    let mut client = Client::connect(address)?;
    client.ehlo()?;
    client.send(sender, recipients, content).map_err(|error| error.source)?.want(250)?;
    client.quit();
    Ok(())
}
