//! The facts about a connection that are known before the first byte of SMTP.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The kind of port that the client connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Service {
    /// Port 25.
    Smtp,
    /// Port 587.
    Submission,
    /// Port 465, with TLS from the start.
    Submissions,
}

impl Service {
    /// Each service with its keyword.
    pub(crate) const WORDS: [(&str, Self); 3] = [
        ("smtp", Self::Smtp),
        ("submission", Self::Submission),
        ("submissions", Self::Submissions),
    ];
}

/// Both ends of a connection. They select its personality.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub client: IpAddr,
    pub server: SocketAddr,
    pub service: Service,
    /// The listener is the one that the node's own programs use (`local_smtp`).
    pub is_at_local_smtp: bool,
}

impl Endpoints {
    /// Whether a program on the node hands mail back, such as the posts of a mailing list. That is
    /// the mail of strangers, so it must not count as mail of the site's own hosts.
    pub(crate) fn is_from_program(self) -> bool {
        let machine = [self.server.ip(), Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        self.is_at_local_smtp && machine.contains(&self.client.to_canonical())
    }
}
