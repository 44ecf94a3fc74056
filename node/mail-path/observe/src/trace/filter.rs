//! Decides which sessions a trace shows.

use std::net::IpAddr;

use ipnet::IpNet;
use ppsw_interface::{Pattern, filter::network};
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
pub(super) struct SessionFacts<'a> {
    pub(super) direction: Direction,
    pub(super) peer: IpAddr,
    /// Names of the peer.
    pub(super) names: [Option<&'a str>; 2],
    /// Sender of the current transaction.
    pub(super) sender: Option<&'a str>,
    /// Recipient in this line.
    pub(super) recipient: Option<&'a str>,
}

/// Why the options of a trace do not make a filter.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("{0}")]
    InvalidClient(String),
    #[error("expected --{option} of at most {TRACE_PATTERN_BYTES_MAX} bytes")]
    PatternTooLong { option: &'static str },
    #[error("--client selects incoming sessions, so it cannot be combined with --out")]
    ClientWithOutgoing,
}

impl Filter {
    pub(super) fn new(request: &pb::TraceRequest) -> Result<Self, FilterError> {
        let client = match request.client.as_str() {
            "" => None,
            text => Some(network("--client", text).map_err(FilterError::InvalidClient)?),
        };
        // A request that names neither direction selects both.
        let selects_both = request.incoming == request.outgoing;
        let outgoing = selects_both || request.outgoing;
        if client.is_some() && request.outgoing && !request.incoming {
            return Err(FilterError::ClientWithOutgoing);
        }

        Ok(Self {
            incoming: selects_both || request.incoming,
            // A session with a next hop has no client.
            outgoing: outgoing && client.is_none(),
            client,
            host: parse_pattern("host", &request.host)?,
            sender: parse_pattern("sender", &request.sender)?,
            recipient: parse_pattern("recipient", &request.recipient)?,
        })
    }

    /// Whether each transaction of a session must match anew.
    pub(super) fn is_per_transaction(&self) -> bool {
        self.sender.is_some() || self.recipient.is_some()
    }

    pub(super) fn matches(&self, facts: &SessionFacts<'_>) -> bool {
        let is_direction_selected = match facts.direction {
            Direction::In => self.incoming,
            Direction::Out => self.outgoing,
        };
        is_direction_selected
            && self.client.is_none_or(|net| net.contains(&facts.peer))
            && self.host.as_ref().is_none_or(|host| matches_peer(host, facts))
            && matches_address(self.sender.as_ref(), facts.sender)
            && matches_address(self.recipient.as_ref(), facts.recipient)
    }
}

/// Whether a pattern matches one of the peer's names, or its IP address.
fn matches_peer(host: &Pattern, facts: &SessionFacts<'_>) -> bool {
    let mut names = facts.names.iter().flatten();
    names.any(|name| host.matches(name.trim_end_matches('.')))
        || host.matches(&facts.peer.to_string())
}

/// Whether an optional condition is met. An address that is not known yet matches no pattern.
fn matches_address(pattern: Option<&Pattern>, address: Option<&str>) -> bool {
    let Some(pattern) = pattern else { return true };
    address.is_some_and(|address| pattern.matches(address))
}

/// Reads the pattern of an option. An empty text means that the option is not set.
fn parse_pattern(option: &'static str, text: &str) -> Result<Option<Pattern>, FilterError> {
    if text.len() > TRACE_PATTERN_BYTES_MAX {
        return Err(FilterError::PatternTooLong { option });
    }
    Ok(if text.is_empty() { None } else { Some(Pattern::new(text)) })
}
