//! Translates the conditions of a request into queries for the search engine.
//!
//! A [`Query`] narrows the log down in three steps. Its *tokens* select blocks of the index, its
//! *needle* is a text that a line must contain, and its predicate tests the parsed event. The first
//! two only save time, so they must never exclude a line that the predicate would accept.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use ppsw_interface::Pattern;
use ppsw_log_search::{Event, Kind, Needle, Party, Query, Token};
use ppsw_mail::AddrSpec;
use ppsw_proto::control as pb;

/// Longest condition. A Message-ID can be a whole line.
const CONDITION_BYTES_MAX: usize = 1_000;

/// The most messages and refusals that a search for a web page finds.
const HITS_MAX: usize = 1_000;

/// The most refusals that a node sends, even if the request allows more messages than that.
const REFUSALS_MAX: usize = 10_000;

/// The text of a condition is empty or too long.
#[derive(Debug, thiserror::Error)]
#[error("expected --{option} with a text of at most {CONDITION_BYTES_MAX} bytes")]
pub(super) struct InvalidCondition {
    option: &'static str,
}

/// The field of a page that receives the ids which a query has found.
pub(super) enum IdField {
    /// For the messages whose arrival matches.
    Arrived,
    /// For the messages of which any event has matching addresses.
    Addressed,
}

/// Returns the queries of a request. An operator's conditions can match different events of a
/// message, even on different nodes, so the arrival and the addresses are searched separately.
pub(super) fn for_request(
    request: &pb::MailLogQuery,
) -> Result<Vec<(IdField, Query)>, InvalidCondition> {
    let conditions = Arc::new(Conditions::new(request)?);
    if request.quick {
        return Ok(vec![(IdField::Addressed, web_page_query(request, conditions))]);
    }

    // Take a search for the mail from the user `anna` to `bob@example.org`. Only the arrival names
    // the user, and if Bob was reached through an alias, only a delivery attempt names him. Each
    // condition gets its own query, and the caller intersects the ids from all nodes.
    let has_arrival_condition =
        request.user.is_some() || request.client.is_some() || request.message_id.is_some();
    let wants_messages = !request.not_accepted;
    let mut queries = Vec::new();
    if wants_messages && has_arrival_condition {
        queries.push((IdField::Arrived, arrival_query(request, Arc::clone(&conditions))));
    }
    // The arrival query tests the sender too, so after it only a recipient needs a second query.
    // Without an arrival query, this one finds the messages, even if there are no conditions.
    if wants_messages && (request.recipient.is_some() || !has_arrival_condition) {
        queries.push((IdField::Addressed, address_query(request, Arc::clone(&conditions))));
    }
    // `rejected` asks for refusals as well, unless the request is for particular messages. Refusals
    // are returned as lines rather than ids, so their `IdField` has no effect.
    if request.rejected && request.ids.is_empty() && request.message_id.is_none() {
        queries.push((IdField::Addressed, refusal_query(request, conditions)));
    }
    Ok(queries)
}

/// Returns a query for the messages that have a matching event.
///
/// Without a `needle`, the query gets the empty one, which excludes no line.
fn message_query(
    request: &pb::MailLogQuery,
    needle: Option<Needle>,
    matches: impl Fn(&Event) -> bool + Send + Sync + 'static,
) -> Query {
    // A message id records its time in whole seconds, so the start of the period is rounded down.
    let first_ms = request.since_ms / 1_000 * 1_000;
    let last_ms = if request.until_ms == 0 { u64::MAX } else { request.until_ms };
    Query {
        finds_messages: true,
        finds_refusals: false,
        ids: request.ids.iter().cloned().collect(),
        period: first_ms..=last_ms,
        tokens: Vec::new(),
        needle: needle.unwrap_or_else(|| Needle::new("")),
        matches: Box::new(matches),
        limit: request.limit as usize,
    }
}

/// Finds messages by what only their arrival records: the user, the client and the Message-ID.
fn arrival_query(request: &pb::MailLogQuery, conditions: Arc<Conditions>) -> Query {
    let needle = conditions.needle_with_client([
        &conditions.sender,
        &conditions.user,
        &conditions.message_id,
    ]);
    let needle = needle.unwrap_or_else(|| Needle::new("\"event\":\"arrival\""));
    message_query(request, Some(needle), move |event| {
        event.kind == Kind::Arrival
            && conditions.match_sender(event)
            && conditions.match_origin(event)
    })
}

/// Finds messages by their sender and recipient, including the addresses behind aliases.
fn address_query(request: &pb::MailLogQuery, conditions: Arc<Conditions>) -> Query {
    let needle = if let Some(pattern) = conditions.recipient.as_ref().or(conditions.sender.as_ref())
    {
        Some(pattern_needle(pattern))
    } else if let [id] = request.ids.as_slice() {
        Some(Needle::new(id))
    } else {
        None
    };
    message_query(request, needle, move |event| conditions.match_addresses(event))
}

/// Finds refusals. They have no message id, so their period is not rounded to seconds.
fn refusal_query(request: &pb::MailLogQuery, conditions: Arc<Conditions>) -> Query {
    // Scanners cause many protocol errors and refused connections, so these are shown only to
    // those who look for them.
    let includes_connections = request.not_accepted || conditions.client.is_some();
    let needle = conditions.needle_with_client([
        &conditions.sender,
        &conditions.recipient,
        &conditions.user,
    ]);
    let query = message_query(request, needle, move |event| {
        let is_about_connection =
            matches!(event.kind, Kind::ProtocolError | Kind::ConnectionRefused);
        let is_wanted =
            event.kind == Kind::Rejection || (includes_connections && is_about_connection);
        is_wanted && conditions.match_origin(event.peer()) && conditions.match_addresses(event)
    });
    let period = request.since_ms..=*query.period.end();
    let limit = query.limit.min(REFUSALS_MAX);
    Query { finds_messages: false, finds_refusals: true, period, limit, ..query }
}

/// Returns a query for the messages and refusals of which a single event matches all conditions.
fn web_page_query(request: &pb::MailLogQuery, conditions: Arc<Conditions>) -> Query {
    // A party is one person, whose sent and received mail the page shows.
    let party = request.party.clone().map(|party| {
        let pb::Party { users, addresses, personalities, delimiters } = party;
        Party { users, addresses, personalities, delimiters }
    });
    let Prefilter { tokens, needle } = web_page_prefilter(request, party.as_ref(), &conditions);

    let query = message_query(request, needle, move |event| {
        // Web pages show only messages and rejections. Other events without a message id, such as
        // protocol errors, are left out.
        (!event.id.is_empty() || event.kind == Kind::Rejection)
            && conditions.match_origin(event)
            && conditions.match_addresses(event)
            && party.as_ref().is_none_or(|party| party.may_concern(event))
    });
    Query { finds_refusals: request.rejected, tokens, limit: query.limit.min(HITS_MAX), ..query }
}

/// The parts of a query that exclude lines before they are parsed.
struct Prefilter {
    tokens: Vec<Token>,
    needle: Option<Needle>,
}

/// Narrows a search down by its party, or else by a single message id, or else by its patterns.
fn web_page_prefilter(
    request: &pb::MailLogQuery,
    party: Option<&Party>,
    conditions: &Conditions,
) -> Prefilter {
    if let Some(party) = party {
        return Prefilter { tokens: party.tokens(), needle: None };
    }
    // In the second pass (`read`), the tokens have another job: they select the delivery attempts
    // to keep in the excerpt of a message with many recipients. The token of the message id does
    // not cover those attempts, so that pass takes its token from the patterns.
    if let [id] = request.ids.as_slice()
        && !request.read
    {
        let tokens = Vec::from_iter(Token::of_message(id));
        return Prefilter { tokens, needle: Some(Needle::new(id)) };
    }

    let patterns = [&conditions.message_id, &conditions.recipient, &conditions.sender];
    Prefilter {
        tokens: Vec::from_iter(conditions.rarest_token()),
        needle: patterns.into_iter().flatten().map(pattern_needle).max_by_key(Needle::len),
    }
}

/// The conditions of a query. All must match.
struct Conditions {
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
    user: Option<Pattern>,
    client: Option<ClientCondition>,
    message_id: Option<Pattern>,
}

/// A condition for the client.
enum ClientCondition {
    Network(IpNet),
    Name(Pattern),
}

impl Conditions {
    fn new(query: &pb::MailLogQuery) -> Result<Self, InvalidCondition> {
        let message_id = check_length("message-id", query.message_id.as_deref())?;
        Ok(Self {
            sender: check_length("sender", query.sender.as_deref())?.map(Pattern::new),
            recipient: check_length("recipient", query.recipient.as_deref())?.map(Pattern::new),
            user: check_length("user", query.user.as_deref())?.map(Pattern::new),
            client: check_length("client", query.client.as_deref())?.map(ClientCondition::new),
            message_id: message_id.map(|text| Pattern::new(without_brackets(text))),
        })
    }

    /// Returns the longest text that a line must have to match the client and these patterns.
    fn needle_with_client(&self, patterns: [&Option<Pattern>; 3]) -> Option<Needle> {
        let client_needle = self.client.as_ref().and_then(ClientCondition::needle);
        let needles = patterns.into_iter().flatten().map(pattern_needle).chain(client_needle);
        needles.max_by_key(Needle::len).filter(|needle| !needle.is_empty())
    }

    /// Returns a token that every matching line has, if the patterns are specific enough.
    ///
    /// Nothing is counted: we assume that a Message-ID is rarer than an address, and an address
    /// rarer than a domain. A token is a hash, so it cannot stand for text with a wildcard. Thus
    /// `*@example.org` gives the token of its domain, and `anna@*` gives `None`.
    fn rarest_token(&self) -> Option<Token> {
        if let Some(message_id) = &self.message_id
            && is_exact(message_id.text())
        {
            return Some(Token::message_id(message_id.text()));
        }

        let addresses = self.recipient.iter().chain(&self.sender).map(Pattern::text);
        for address in addresses.clone() {
            if is_exact(address)
                && let Some(token) = Token::address(address)
            {
                return Some(token);
            }
        }
        for address in addresses {
            if let Some((_, domain)) = AddrSpec::new(address).parts()
                && is_exact(domain)
            {
                return Some(Token::domain(domain));
            }
        }
        None
    }

    /// Whether an event meets the conditions on the user, the Message-ID and the client.
    fn match_origin(&self, event: &Event) -> bool {
        self.user.as_ref().is_none_or(|user| user.matches(&event.authenticated))
            && self
                .message_id
                .as_ref()
                .is_none_or(|id| id.matches(without_brackets(&event.message_id)))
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

impl ClientCondition {
    fn new(text: &str) -> Self {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Self::Network(IpNet::from(address.to_canonical()));
        }
        match text.parse() {
            Ok(net) => Self::Network(net),
            Err(_) => Self::Name(Pattern::new(text)),
        }
    }

    /// Returns a text that the lines about such a client have, if there is one.
    fn needle(&self) -> Option<Needle> {
        match self {
            Self::Name(name) => Some(Needle::of_pattern(name.text())),
            // A single address is logged in the same form in which it is formatted here.
            Self::Network(net) if net.prefix_len() == net.max_prefix_len() => {
                Some(Needle::new(&net.addr().to_string()))
            }
            Self::Network(_) => None,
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

/// Checks the length of the text that was given for an option, if any.
fn check_length<'a>(
    option: &'static str,
    text: Option<&'a str>,
) -> Result<Option<&'a str>, InvalidCondition> {
    if text.is_some_and(|text| text.is_empty() || text.len() > CONDITION_BYTES_MAX) {
        return Err(InvalidCondition { option });
    }
    Ok(text)
}

fn is_exact(pattern: &str) -> bool {
    !pattern.contains('*')
}

/// Returns a text that every line has whose field matches the pattern.
fn pattern_needle(pattern: &Pattern) -> Needle {
    match pattern.text() {
        // The pattern `<>` means the null sender of bounces, which the JSON log records as an empty
        // string. We therefore look for the empty value together with the name of its field.
        "<>" => Needle::new("\"sender\":\"\""),
        text => Needle::of_pattern(text),
    }
}

/// Removes the brackets of a Message-ID.
fn without_brackets(message_id: &str) -> &str {
    message_id.trim().trim_start_matches('<').trim_end_matches('>')
}
