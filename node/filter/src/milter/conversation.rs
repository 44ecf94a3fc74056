//! The conversation of one SMTP session with one milter.
//!
//! The commands of a session have positions: the connection, `HELO`, `MAIL`, each recipient, and
//! `DATA`. Before a milter is asked about one, it is told all earlier ones that it has missed. So it
//! can join late, and another server can take over when a connection breaks.

use std::sync::Arc;

use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{EnvelopeAddress, Filter, FilterResult, Verdict};

use super::{
    link::{Link, Message},
    macros::Macros,
    packet::{client, path, texts},
    step::Step,
};
use crate::{Facts, connection::Connection, failure::Failure, server::Server};

const HELO: usize = 1;
const MAIL: usize = 2;
const FIRST_RECIPIENT: usize = 3;

/// An event of an SMTP session that milters are asked about.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Connect,
    Helo,
    Mail,
    /// The last recipient of the facts.
    Rcpt,
    /// The last recipient of the facts, which the rules have refused with this reply.
    RefusedRcpt(&'a Reply),
    Data,
    Message(Message<'a>),
}

impl Event<'_> {
    /// Returns the position of the last command that belongs to the event.
    fn position(self, facts: &Facts) -> usize {
        let data = FIRST_RECIPIENT + facts.recipients.len();
        match self {
            Self::Connect => 0,
            Self::Helo => HELO,
            Self::Mail => MAIL,
            Self::Rcpt | Self::RefusedRcpt(_) => data - 1,
            Self::Data | Self::Message(_) => data,
        }
    }
}

/// An open connection.
#[derive(Debug)]
struct Open {
    server: Arc<Server<Connection>>,
    link: Link,
    /// The position of the first command that the milter has not been told.
    told: usize,
}

#[derive(Debug)]
pub(super) struct Conversation {
    pub(super) filter: Arc<Filter>,
    servers: Vec<Arc<Server<Connection>>>,
    /// Taken out during each exchange, so that one that is cancelled closes the connection.
    open: Option<Open>,
    /// The decision about the connection or `HELO`, which holds for all messages.
    of_session: Option<FilterResult>,
    /// The decision about the current message, or the fallback.
    pub(super) of_message: Option<FilterResult>,
    /// Recipients, by number, that the milter has refused after the client was told otherwise.
    pub(super) refused: Vec<(usize, FilterResult)>,
}

impl Conversation {
    pub(super) fn new(filter: Arc<Filter>, servers: Vec<Arc<Server<Connection>>>) -> Self {
        let refused = Vec::new();
        Self { filter, servers, open: None, of_session: None, of_message: None, refused }
    }

    /// Returns the milter's decision, if it has made one by now. For a message, it always has.
    pub(super) async fn ask(&mut self, event: Event<'_>, facts: &Facts) -> Option<FilterResult> {
        let greets_again = matches!(event, Event::Helo) && self.open.is_some();
        if self.decided().is_none() || greets_again {
            match self.ask_servers(event, facts).await {
                Ok(Some(of_recipient)) => return Some(of_recipient),
                Ok(None) => {}
                Err(failure) => {
                    failure.report(&self.filter, facts);
                    self.of_message = Some(failure.filter_result(&self.filter));
                }
            }
        }
        self.decided().cloned()
    }

    fn decided(&self) -> Option<&FilterResult> {
        self.of_session.as_ref().or(self.of_message.as_ref())
    }

    /// Lets the milter know that the client starts afresh.
    pub(super) async fn abort(&mut self) {
        if let Some(mut open) = self.open.take()
            && open.link.abort().await.is_ok()
        {
            open.told = open.told.min(MAIL);
            self.open = Some(open);
        }
    }

    pub(super) async fn end_message(&mut self) {
        (self.of_message, self.refused) = (None, Vec::new());
        self.abort().await;
    }

    pub(super) async fn quit(&mut self) {
        if let Some(open) = self.open.take() {
            open.link.quit().await;
        }
    }

    /// Asks one server after the other. Returns the refusal of the current recipient, and stores all
    /// other decisions.
    async fn ask_servers(
        &mut self,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, Failure> {
        let mut waiting = self.servers.clone();
        let mut last = Failure::Resting;
        loop {
            let open = self.open.take();
            let was_open = open.is_some();
            let server = match &open {
                Some(open) => Arc::clone(&open.server),
                None if waiting.is_empty() => return Err(last),
                None => waiting.remove(0),
            };
            if !was_open && !server.may_ask() {
                continue;
            }
            last = match self.ask_server(&server, open, event, facts).await {
                // Milters close connections when they restart, or when the client is idle for long.
                Err(failure @ Failure::Broken(_)) if was_open => failure,
                Err(failure) if failure.is_of_server() => {
                    if !matches!(failure, Failure::Busy) {
                        server.failed();
                    }
                    waiting.retain(|other| !Arc::ptr_eq(other, &server));
                    failure
                }
                result => {
                    server.succeeded();
                    return result;
                }
            };
        }
    }

    async fn ask_server(
        &mut self,
        server: &Arc<Server<Connection>>,
        open: Option<Open>,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, Failure> {
        // Only complete messages take a place, so that slow clients cannot use up the places.
        let _place = match event {
            Event::Message(_) => Some(server.place(self.filter.timeout).await?),
            _ => None,
        };
        let mut open = match open {
            Some(open) => open,
            None => {
                self.refused.clear();
                let connection =
                    Connection::open(&*server.dialler, &server.address, self.filter.timeout)
                        .await?;
                let link = Link::negotiate(connection, &self.filter).await?;
                Open { server: Arc::clone(server), link, told: 0 }
            }
        };
        let of_recipient = self.tell(&mut open, event, facts).await?;
        // libmilter closes the connection after a decision about the session.
        self.open = self.of_session.is_none().then_some(open);
        Ok(of_recipient)
    }

    async fn tell(
        &mut self,
        open: &mut Open,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, Failure> {
        let last = event.position(facts);
        if !matches!(event, Event::Message(_)) {
            // A refused recipient or an earlier greeting may have had this position.
            open.told = open.told.min(last);
        }
        for position in open.told..=last {
            let (mut macros, data) = command(position, facts);
            if let (Event::RefusedRcpt(reply), true) = (event, position == last) {
                if !open.link.negotiated.wants_refused_recipients() {
                    break;
                }
                macros.refusal = Some(reply);
            }
            if macros.step == Step::Data && !facts.recipients.is_empty() {
                let all = self.refused.len() >= facts.recipients.len();
                self.of_message = self.refused.first().filter(|_| all).map(|first| first.1.clone());
                if all {
                    return Ok(None);
                }
            }
            open.told = position + 1;
            let Some(decided) = open.link.ask(macros, &data).await? else { continue };
            let decided = self.named(decided);
            match (macros.step, &decided.verdict) {
                (Step::Connect | Step::Helo, Verdict::Discard) => {
                    tracing::warn!(filter = self.filter.name, "\"discard\" before MAIL is ignored");
                    continue;
                }
                (Step::Connect | Step::Helo, _) => self.of_session = Some(decided),
                (Step::Rcpt, Verdict::Deny(_) | Verdict::Defer(_)) => {
                    if position == last {
                        return Ok(Some(decided));
                    }
                    self.refused.push((position - FIRST_RECIPIENT, decided));
                    continue;
                }
                _ => self.of_message = Some(decided),
            }
            return Ok(None);
        }
        if let Event::Message(message) = event {
            let decided = open.link.content(&self.filter, facts, message).await?;
            self.of_message = Some(self.named(decided));
        }
        Ok(None)
    }

    /// Adds the name of the filter to what people see.
    fn named(&self, decided: FilterResult) -> FilterResult {
        let result = match &decided.verdict {
            Verdict::Deny(text) | Verdict::Defer(text) | Verdict::Drop(text) => text.as_str(),
            verdict => verdict.name(),
        };
        FilterResult { why: format!("{}: {result}", self.filter.name), ..decided }
    }
}

/// Returns the macros and the data of the command at a position.
fn command(position: usize, facts: &Facts) -> (Macros<'_>, Vec<u8>) {
    let (step, data, recipient): (_, _, Option<&EnvelopeAddress>) = match position {
        0 => (Step::Connect, client(facts.client_name.as_deref(), facts.client), None),
        HELO => (Step::Helo, texts([&*facts.helo]), None),
        MAIL => (Step::Mail, path(&facts.sender), None),
        _ => match facts.recipients.get(position - FIRST_RECIPIENT) {
            Some(recipient) => (Step::Rcpt, path(recipient), Some(recipient)),
            None => (Step::Data, Vec::new(), facts.recipients.last()),
        },
    };
    let recipient = recipient.map(|recipient| recipient.address.as_str());
    (Macros { step, facts, recipient, refusal: None }, data)
}
