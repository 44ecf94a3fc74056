//! Decides which sessions a trace shows.

use std::net::IpAddr;

use ipnet::IpNet;
use ppsw_control::Pattern;
use ppsw_proto::control as pb;

/// Maximum length of a pattern: the longest address fits.
pub(crate) const TRACE_PATTERN_BYTES_MAX: usize = 320;

/// Direction of a session: a client connected to us, or we connected to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    In,
    Out,
}

/// Names of the peer, as far as they are known.
pub type Names<'a> = [Option<&'a str>; 2];

/// A validated filter. Sessions must match all conditions that are set.
#[derive(Debug)]
pub(super) struct Filter {
    incoming: bool,
    outgoing: bool,
    client: Option<IpNet>,
    host: Option<Pattern>,
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
}

/// Known facts about a session at one of its lines.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub(super) direction: Direction,
    pub(super) peer: IpAddr,
    /// Names of the peer.
    pub(super) names: [Option<&'a str>; 2],
    /// Sender of the current transaction.
    pub(super) sender: Option<&'a str>,
    /// Recipient in this line.
    pub(super) recipient: Option<&'a str>,
}

impl Filter {
    /// # Errors
    /// An option is invalid. The text says what was expected.
    pub(super) fn new(request: &pb::TraceRequest) -> Result<Self, String> {
        let client = (!request.client.is_empty())
            .then(|| network("--client", &request.client))
            .transpose()?;
        let pattern = |option: &str, text: &str| {
            if text.len() > TRACE_PATTERN_BYTES_MAX {
                return Err(format!(
                    "expected --{option} of at most {TRACE_PATTERN_BYTES_MAX} bytes"
                ));
            }
            Ok((!text.is_empty()).then(|| Pattern::new(text)))
        };
        let both = request.incoming == request.outgoing;
        let outgoing = both || request.outgoing;
        if client.is_some() && request.outgoing && !request.incoming {
            return Err("--client selects incoming sessions, so it cannot be combined with --out"
                .to_owned());
        }
        Ok(Self {
            incoming: both || request.incoming,
            // A session with a next hop has no client.
            outgoing: outgoing && client.is_none(),
            client,
            host: pattern("host", &request.host)?,
            sender: pattern("sender", &request.sender)?,
            recipient: pattern("recipient", &request.recipient)?,
        })
    }

    /// Whether each transaction of a session must match anew.
    pub(super) fn is_of_transactions(&self) -> bool {
        self.sender.is_some() || self.recipient.is_some()
    }

    pub(super) fn fits(&self, facts: &Facts<'_>) -> bool {
        let wanted = match facts.direction {
            Direction::In => self.incoming,
            Direction::Out => self.outgoing,
        };
        let fits = |pattern: &Option<Pattern>, text: Option<&str>| {
            pattern.as_ref().is_none_or(|p| text.is_some_and(|text| p.matches(text)))
        };
        wanted
            && self.client.is_none_or(|net| net.contains(&facts.peer))
            && self.host.as_ref().is_none_or(|host| {
                let named = |name: &&str| host.matches(name.trim_end_matches('.'));
                facts.names.iter().flatten().any(named) || host.matches(&facts.peer.to_string())
            })
            && fits(&self.sender, facts.sender)
            && fits(&self.recipient, facts.recipient)
    }
}

/// Parses an address or a network.
///
/// # Errors
/// It is neither. `option` is what the operator typed it for.
pub fn network(option: &str, text: &str) -> Result<IpNet, String> {
    let address = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
    address.or_else(|_| text.parse::<IpNet>()).map_err(|_| {
        format!("expected {option} with an address or a network like 192.0.2.0/24, not `{text}`")
    })
}
