//! The client's end of a dialogue.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use crate::{client, patient};

/// Timeout for a reply. The mx personality delays some by 5 s.
const PATIENCE: Duration = Duration::from_secs(30);

/// A connection, with everything that was sent and received.
pub(super) struct Connection {
    connection: client::Connection,
    transcript: String,
}

impl Connection {
    /// Connects, optionally from a given address. With `tls`, begins TLS at once.
    pub(super) fn open(to: SocketAddr, from: Option<IpAddr>, tls: bool) -> io::Result<Self> {
        let stream = client::tcp(from.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), to)?;
        let connection = client::Connection::over(stream);
        connection.set_max_wait(patient(PATIENCE))?;
        let mut connection = Self { connection, transcript: format!("!  {to}\n") };
        if tls {
            connection.start_tls()?;
        }
        Ok(connection)
    }

    pub(super) fn start_tls(&mut self) -> io::Result<()> {
        self.connection.start_tls(None)?;
        self.transcript.push_str("!  TLS\n");
        Ok(())
    }

    /// Sends bytes. Ignores errors, because the server may have closed the connection after a reply
    /// that is read next.
    pub(super) fn send(&mut self, bytes: &[u8]) {
        let shown: String = bytes.iter().take(400).map(|b| b.escape_ascii().to_string()).collect();
        self.transcript.push_str(&format!("-> {shown}\n"));
        let _ = self.connection.send(bytes);
    }

    /// Returns the next line, which must end with CRLF.
    pub(super) fn line(&mut self) -> Result<String, String> {
        let line = self.connection.line().map_err(|error| error.to_string())?;
        self.transcript.push_str(&format!("<- {}\n", line.trim_end()));
        line.strip_suffix("\r\n")
            .map(str::to_owned)
            .ok_or_else(|| "the line ends without CR".into())
    }

    /// Checks that nothing more arrives, and that the server closes the connection.
    pub(super) fn expect_closed(&mut self) -> Result<(), String> {
        match self.connection.rest() {
            Ok([]) => Ok(()),
            Ok(more) => Err(format!("more came: {:?}", String::from_utf8_lossy(more))),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                Err(format!("still open after {:?}", patient(PATIENCE)))
            }
            Err(_) => Ok(()),
        }
    }

    /// Returns everything that was sent and received.
    pub(super) fn into_transcript(self) -> String {
        self.transcript
    }
}
