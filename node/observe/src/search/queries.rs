//! Translates the conditions of a request into queries for the search engine.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use ppsw_control::Pattern;
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;
use ppsw_search::{Event, Kind, Needle, Party, Query, Token};

/// Longest condition. A Message-ID can be a whole line.
const CONDITION_BYTES_MAX: usize = 1_000;

/// Messages and refusals that a search for a web page finds at most.
const HITS_MAX: usize = 1_000;

/// Most refusals that a node sends. A request for candidates of messages has a higher limit.
const REFUSALS_MAX: usize = 10_000;

/// The field of a page that receives the ids which a query has found.
pub(super) enum IdField {
    Arrived,
    Addressed,
}

/// Returns the queries of a request. An operator's conditions can match different events of a
/// message, even on different nodes, so the arrival and the addresses are searched separately.
pub(super) fn of(request: &pb::MailLogQuery) -> Result<Vec<(IdField, Query)>, String> {
    let conditions = Arc::new(Conditions::new(request)?);
    if request.quick {
        return Ok(vec![(IdField::Addressed, for_web_page(request, conditions))]);
    }
    let about_arrival =
        request.user.is_some() || request.client.is_some() || request.message_id.is_some();
    let mut queries = Vec::new();
    if !request.not_accepted && about_arrival {
        queries.push((IdField::Arrived, arrivals(request, Arc::clone(&conditions))));
    }
    if !request.not_accepted && (request.recipient.is_some() || !about_arrival) {
        queries.push((IdField::Addressed, addresses(request, Arc::clone(&conditions))));
    }
    if request.rejected && request.ids.is_empty() && request.message_id.is_none() {
        queries.push((IdField::Addressed, refusals(request, conditions)));
    }
    Ok(queries)
}

/// Returns a query for the messages that have a matching event.
fn messages(
    request: &pb::MailLogQuery,
    needle: Option<Needle>,
    matches: impl Fn(&Event) -> bool + Send + Sync + 'static,
) -> Query {
    // An id has only whole seconds.
    let first = request.since_ms / 1_000 * 1_000;
    let last = if request.until_ms == 0 { u64::MAX } else { request.until_ms };
    Query {
        finds_messages: true,
        finds_refusals: false,
        ids: request.ids.iter().cloned().collect(),
        period: first..=last,
        tokens: Vec::new(),
        needle: needle.unwrap_or_else(|| Needle::new("")),
        matches: Box::new(matches),
        limit: request.limit as usize,
    }
}

fn arrivals(request: &pb::MailLogQuery, all: Arc<Conditions>) -> Query {
    let needle = all.needle_with_client([&all.sender, &all.user, &all.message_id]);
    let needle = needle.unwrap_or_else(|| Needle::new("\"event\":\"arrival\""));
    messages(request, Some(needle), move |event| {
        event.kind == Kind::Arrival && all.match_sender(event) && all.match_origin(event)
    })
}

fn addresses(request: &pb::MailLogQuery, all: Arc<Conditions>) -> Query {
    let needle = match (&all.recipient, &all.sender, request.ids.as_slice()) {
        (Some(pattern), ..) | (None, Some(pattern), _) => Some(needle(pattern)),
        (None, None, [id]) => Some(Needle::new(id)),
        _ => None,
    };
    messages(request, needle, move |event| all.match_addresses(event))
}

fn refusals(request: &pb::MailLogQuery, all: Arc<Conditions>) -> Query {
    // Scanners cause many of these, so they are shown only to those who look for them.
    let below_mail = request.not_accepted || all.client.is_some();
    let needle = all.needle_with_client([&all.sender, &all.recipient, &all.user]);
    let query = messages(request, needle, move |event| {
        let is_wanted = event.kind == Kind::Rejection
            || below_mail && matches!(event.kind, Kind::ProtocolError | Kind::ConnectionRefused);
        is_wanted && all.match_origin(event.peer()) && all.match_addresses(event)
    });
    let period = request.since_ms..=*query.period.end();
    let limit = query.limit.min(REFUSALS_MAX);
    Query { finds_messages: false, finds_refusals: true, period, limit, ..query }
}

/// Returns a query for the messages and refusals of which a single event matches all conditions.
fn for_web_page(request: &pb::MailLogQuery, all: Arc<Conditions>) -> Query {
    let party = request.party.clone().map(|party| {
        let pb::Party { users, addresses, personalities, delimiters } = party;
        Party { users, addresses, personalities, delimiters }
    });
    let (tokens, needle) = match (&party, request.ids.as_slice()) {
        (Some(party), _) => (party.tokens(), None),
        (None, [id]) if !request.read => {
            (Vec::from_iter(Token::of_message(id)), Some(Needle::new(id)))
        }
        (None, _) => {
            let patterns = [&all.message_id, &all.recipient, &all.sender].into_iter().flatten();
            (Vec::from_iter(all.rarest_token()), patterns.map(needle).max_by_key(Needle::len))
        }
    };
    let query = messages(request, needle, move |event| {
        (!event.id.is_empty() || event.kind == Kind::Rejection)
            && all.match_origin(event)
            && all.match_addresses(event)
            && party.as_ref().is_none_or(|party| party.may_concern(event))
    });
    Query { finds_refusals: request.rejected, tokens, limit: query.limit.min(HITS_MAX), ..query }
}

/// The conditions of a query. All must match.
struct Conditions {
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
    user: Option<Pattern>,
    client: Option<Client>,
    message_id: Option<Pattern>,
}

/// A condition for the client.
enum Client {
    Network(IpNet),
    Name(Pattern),
}

impl Conditions {
    fn new(query: &pb::MailLogQuery) -> Result<Self, String> {
        let text = |option: &str, text: &Option<String>| match text {
            Some(text) if text.is_empty() || text.len() > CONDITION_BYTES_MAX => Err(format!(
                "expected --{option} with a text of at most {CONDITION_BYTES_MAX} bytes"
            )),
            text => Ok(text.clone()),
        };
        let pattern = |option: &str, given: &Option<String>| {
            Ok::<_, String>(text(option, given)?.map(|t| Pattern::new(&t)))
        };
        let message_id = text("message-id", &query.message_id)?;
        Ok(Self {
            sender: pattern("sender", &query.sender)?,
            recipient: pattern("recipient", &query.recipient)?,
            user: pattern("user", &query.user)?,
            client: text("client", &query.client)?.map(|text| Client::new(&text)),
            message_id: message_id.map(|text| Pattern::new(bare(&text))),
        })
    }

    /// Returns the longest text that a line must have to match the client and these patterns.
    fn needle_with_client(&self, patterns: [&Option<Pattern>; 3]) -> Option<Needle> {
        let of_client = self.client.as_ref().and_then(Client::needle);
        let all = patterns.into_iter().flatten().map(needle).chain(of_client);
        all.max_by_key(Needle::len).filter(|needle| !needle.is_empty())
    }

    /// Returns a token that every matching line has, if the patterns are specific enough.
    fn rarest_token(&self) -> Option<Token> {
        let is_exact = |text: &&str| !text.contains('*');
        let addresses = || [&self.recipient, &self.sender].into_iter().flatten().map(Pattern::text);
        let domains = addresses().filter_map(|address| Some(AddrSpec::new(address).parts()?.1));
        let message_id = self.message_id.as_ref().map(Pattern::text).filter(is_exact);
        message_id
            .map(Token::message_id)
            .or_else(|| addresses().filter(is_exact).find_map(Token::address))
            .or_else(|| domains.filter(is_exact).map(Token::domain).next())
    }

    fn match_origin(&self, event: &Event) -> bool {
        let fits = |pattern: &Option<Pattern>, text: &str| {
            pattern.as_ref().is_none_or(|pattern| pattern.matches(text))
        };
        fits(&self.user, &event.authenticated)
            && fits(&self.message_id, bare(&event.message_id))
            && self.client.as_ref().is_none_or(|client| client.matches(event))
    }

    fn match_addresses(&self, event: &Event) -> bool {
        let Some(pattern) = &self.recipient else { return self.match_sender(event) };
        self.match_sender(event) && event.all_addresses().any(|found| pattern.matches(found))
    }

    fn match_sender(&self, event: &Event) -> bool {
        self.sender.as_ref().is_none_or(|pattern| {
            event.sender.as_ref().is_some_and(|sender| pattern.matches(sender))
        })
    }
}

impl Client {
    fn new(text: &str) -> Self {
        let address = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
        match address.or_else(|_| text.parse()) {
            Ok(net) => Self::Network(net),
            Err(_) => Self::Name(Pattern::new(text)),
        }
    }

    /// Returns a text that the lines about such a client have, if there is one.
    fn needle(&self) -> Option<Needle> {
        match self {
            Self::Name(name) => Some(Needle::of_pattern(name.text())),
            // Addresses are logged in this form, too.
            Self::Network(net) => (net.prefix_len() == net.max_prefix_len())
                .then(|| Needle::new(&net.addr().to_string())),
        }
    }

    fn matches(&self, event: &Event) -> bool {
        match self {
            Self::Network(net) => {
                let address = event.client.parse::<SocketAddr>();
                address.is_ok_and(|address| net.contains(&address.ip().to_canonical()))
            }
            Self::Name(name) => name.matches(event.client_name.trim_end_matches('.')),
        }
    }
}

fn needle(pattern: &Pattern) -> Needle {
    match pattern.text() {
        // The empty address has no text of its own.
        "<>" => Needle::new("\"sender\":\"\""),
        text => Needle::of_pattern(text),
    }
}

/// Removes the brackets of a Message-ID.
fn bare(message_id: &str) -> &str {
    message_id.trim().trim_start_matches('<').trim_end_matches('>')
}
