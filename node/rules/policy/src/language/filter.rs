//! Content filters, such as clamd and rspamd, as the policy describes them.

use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The protocol that a filter speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    Clamd,
    Rspamd,
    Spamd,
    Milter,
}

impl Protocol {
    /// Whether the filter looks for viruses. The others judge the text.
    pub(crate) fn finds_malware(self) -> bool {
        self == Self::Clamd
    }
}

/// The fate of a message that a filter did not check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    Accept,
    /// Refuse it temporarily.
    Defer,
    /// Accept it, and hold it in the queue.
    Hold,
}

/// A filter and its limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    pub name: String,
    pub protocol: Protocol,
    /// `HOST:PORT` or the path of a socket, the preferred one first.
    pub servers: Vec<String>,
    /// Time to connect, and for each answer.
    pub timeout: Duration,
    /// Maximum size of a message.
    pub size_max: u64,
    /// Maximum number of messages that each server checks at the same time.
    pub connections_max: usize,
    /// The fate of messages if no server answers.
    pub unavailable: Fallback,
    /// The fate of messages beyond the limits of this filter.
    pub too_large: Fallback,
    /// Further macros that a milter gets with the connection, each with its value if that is fixed.
    pub macros: Vec<(String, Option<String>)>,
}

impl Filter {
    /// A filter with the limits that suit most servers.
    #[must_use]
    pub fn new(name: &str, protocol: Protocol, servers: Vec<String>) -> Self {
        // The limits of the programs as Debian configures them.
        let (size_max, connections_max) = match protocol {
            Protocol::Clamd => (25 << 20, 10),
            Protocol::Rspamd => (50 << 20, 20),
            Protocol::Spamd => (500 << 10, 5),
            Protocol::Milter => (u64::MAX, 50),
        };
        let (unavailable, too_large) = match protocol {
            Protocol::Clamd => (Fallback::Defer, Fallback::Hold),
            Protocol::Milter => (Fallback::Defer, Fallback::Defer),
            Protocol::Rspamd | Protocol::Spamd => (Fallback::Accept, Fallback::Accept),
        };
        Self {
            name: name.to_owned(),
            protocol,
            servers,
            timeout: DEFAULT_TIMEOUT,
            size_max,
            connections_max,
            unavailable,
            too_large,
            macros: Vec::new(),
        }
    }
}

/// Checks the address of a server.
///
/// # Errors
/// It is neither `HOST:PORT` nor the path of a socket.
pub fn check_server(text: &str) -> Result<String, String> {
    if text.starts_with('/') || is_host_and_port(text) {
        return Ok(text.to_owned());
    }
    Err(format!("expected HOST:PORT or the path of a socket, not {text:?}"))
}

fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
}
