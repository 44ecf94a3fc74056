//! A server under load that somebody else has set up and started.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use super::{CountingSink, DOMAIN, Server};
use crate::client::Client;

/// A running server, of which only the address is known.
pub struct External {
    address: SocketAddr,
    sink: CountingSink,
    /// The count that the sink will have when the server has relayed everything.
    expected: usize,
    /// The count of the sink when the run began.
    before: usize,
    holds: bool,
}

impl External {
    /// The address to which such a server has to relay all mail.
    pub const NEXT_HOP: SocketAddr =
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 12, 2, 1)), 2_525);

    pub const fn new(address: SocketAddr, sink: CountingSink) -> Self {
        Self { address, sink, expected: 0, before: 0, holds: false }
    }

    /// Checks that a server accepts the envelope of the load. This sends no message.
    ///
    /// # Errors
    /// The text says what the server lacks, and what to do.
    pub fn check(address: SocketAddr, needs_tls: bool) -> Result<(), String> {
        let explain = |what: &str, error: io::Error| format!("{address} must {what}: {error}");
        let mut client = Client::connect(address)
            .and_then(|mut client| client.ehlo().map(|_| client))
            .map_err(|error| explain("speak ESMTP", error))?;
        if needs_tls {
            let what = "offer STARTTLS, unless you leave out the cases `tls`";
            client.start_tls().map_err(|error| explain(what, error))?;
        }
        for command in ["MAIL FROM:<from@example.org>", &format!("RCPT TO:<to@{DOMAIN}>")] {
            let reply = client.command(command).and_then(|reply| reply.want(250));
            reply
                .map_err(|error| explain(&format!("accept {command} from this machine"), error))?;
        }
        client.quit();
        Ok(())
    }
}

impl Server for External {
    fn name(&self) -> String {
        self.address.to_string()
    }

    fn begin(&mut self, hold: bool) {
        self.before = self.sink.messages();
        self.holds = hold;
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.address]
    }

    fn note_sent(&mut self, messages: usize) {
        self.expected = self.before + messages;
        if !self.holds && self.sink.messages() == self.before {
            eprintln!(
                "{} has accepted {messages} messages, but none has reached {} yet. It must relay all mail there.",
                self.address,
                Self::NEXT_HOP
            );
        }
    }

    fn is_empty(&self) -> bool {
        self.sink.messages() >= self.expected
    }

    fn processes(&self) -> Vec<u32> {
        Vec::new()
    }

    fn logs(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    fn end(&mut self) {
        if self.holds && self.sink.messages() > self.before {
            eprintln!(
                "{} relays mail, which makes this case unfair to it. Let it hold all mail.",
                self.address
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, net::TcpListener};

    use super::*;

    /// Checks a server that gives these replies after that to EHLO.
    fn check(replies: &'static str, needs_tls: bool) -> Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(format!("220 here\r\n250 here\r\n{replies}").as_bytes()).unwrap();
            io::copy(&mut stream, &mut io::sink())
        });
        External::check(address, needs_tls)
    }

    #[test]
    fn unsuitable_server_is_explained() {
        assert_eq!(check("250 ok\r\n250 ok\r\n221 bye\r\n", false), Ok(()));
        let error = check("250 ok\r\n554 no relay\r\n", false).unwrap_err();
        assert!(error.contains("must accept RCPT") && error.contains("554 no relay"), "{error}");
        let error = check("502 unknown\r\n", true).unwrap_err();
        assert!(error.contains("must offer STARTTLS"), "{error}");
    }
}
