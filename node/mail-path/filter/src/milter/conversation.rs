//! The conversation of one SMTP session with one milter.
//!
//! The commands of a session have positions: the connection, `HELO`, `MAIL`, each recipient, and
//! `DATA`. Before a milter is asked about one, it is told all earlier ones that it has missed. So
//! it can join late, and another server can take over when a connection breaks.
//!
//! With two recipients, for example, the connection is 0, `HELO` is 1, `MAIL` is 2, the recipients
//! are 3 and 4, and `DATA` is 5. The commands are not recorded, but rebuilt from the [`Facts`]. A
//! milter joins late if the policy might accept the message without calling it.
//!
//! Once the milter has decided about the session or the message, that decision is stored, and
//! answers the later events. The refusal of a recipient concerns only that recipient.

use std::sync::Arc;

use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{Filter, FilterResult, Verdict};

use super::{
    link::{Link, Message},
    macros::Macros,
    packet::{encode_client, encode_path, encode_texts},
    step::Step,
};
use crate::{Facts, connection::Connection, failure::FilterError, server::Server};

// The positions of the commands. `DATA` follows the last recipient.
const CONNECT: usize = 0;
const HELO: usize = 1;
const MAIL: usize = 2;
const FIRST_RECIPIENT: usize = 3;

/// An event of an SMTP session that milters are asked about.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Connect,
    Helo,
    Mail,
    /// The client has named a recipient, which is the last one in [`Facts::recipients`].
    Rcpt,
    /// The rules have refused the last recipient in [`Facts::recipients`] with this reply.
    RefusedRcpt(&'a Reply),
    Data,
    Message(Message<'a>),
}

impl Event<'_> {
    /// Returns the position of the last command that belongs to the event.
    fn position(self, facts: &Facts) -> usize {
        let data = FIRST_RECIPIENT + facts.recipients.len();
        match self {
            Self::Connect => CONNECT,
            Self::Helo => HELO,
            Self::Mail => MAIL,
            Self::Rcpt | Self::RefusedRcpt(_) => data - 1,
            Self::Data | Self::Message(_) => data,
        }
    }
}

/// An open connection.
#[derive(Debug)]
struct OpenLink {
    server: Arc<Server<Connection>>,
    link: Link,
    /// The position of the first command that the milter has not been told.
    next_position: usize,
}

/// The consequence of a milter's decision about one command.
enum AfterDecision {
    /// The remaining commands are still sent.
    Continue,
    /// The decision is about the session or the message, and has been stored.
    Stop,
    /// The milter refuses the recipient that the client is asking about.
    RefuseRecipient(FilterResult),
}

/// The connection of a session to one milter, and what the milter has decided so far.
#[derive(Debug)]
pub(super) struct Conversation {
    pub(super) filter: Arc<Filter>,
    servers: Vec<Arc<Server<Connection>>>,
    /// Taken out during each exchange, so that one that is cancelled closes the connection.
    open_link: Option<OpenLink>,
    /// The decision about the connection or `HELO`, which holds for all messages.
    session_decision: Option<FilterResult>,
    /// The decision about the current message, or the filter's fallback if the milter has failed.
    pub(super) message_decision: Option<FilterResult>,
    /// The index and the refusal of each recipient that the milter refused after we had accepted
    /// it.
    ///
    /// This happens when the session is replayed to a milter that has joined late or taken over.
    /// The client has had its reply to `RCPT` by then, so these refusals are passed to the caller
    /// together with the decision about the message.
    pub(super) late_refusals: Vec<(usize, FilterResult)>,
}

impl Conversation {
    pub(super) fn new(filter: Arc<Filter>, servers: Vec<Arc<Server<Connection>>>) -> Self {
        let late_refusals = Vec::new();
        Self {
            filter,
            servers,
            open_link: None,
            session_decision: None,
            message_decision: None,
            late_refusals,
        }
    }

    /// Returns the milter's decision, if it has made one by now. For a message, it always has.
    pub(super) async fn ask(&mut self, event: Event<'_>, facts: &Facts) -> Option<FilterResult> {
        let greets_again = matches!(event, Event::Helo) && self.open_link.is_some();
        if self.stored_decision().is_none() || greets_again {
            match self.ask_servers(event, facts).await {
                Ok(Some(recipient_refusal)) => return Some(recipient_refusal),
                Ok(None) => {}
                Err(failure) => {
                    failure.report(&self.filter, facts);
                    self.message_decision = Some(failure.filter_result(&self.filter));
                }
            }
        }
        self.stored_decision().cloned()
    }

    fn stored_decision(&self) -> Option<&FilterResult> {
        self.session_decision.as_ref().or(self.message_decision.as_ref())
    }

    /// Lets the milter know that the client starts afresh.
    pub(super) async fn abort(&mut self) {
        if let Some(mut open_link) = self.open_link.take()
            && open_link.link.abort().await.is_ok()
        {
            open_link.next_position = open_link.next_position.min(MAIL);
            self.open_link = Some(open_link);
        }
    }

    pub(super) async fn end_message(&mut self) {
        self.message_decision = None;
        self.late_refusals = Vec::new();
        self.abort().await;
    }

    pub(super) async fn quit(&mut self) {
        if let Some(open_link) = self.open_link.take() {
            open_link.link.quit().await;
        }
    }

    /// Asks one server after the other. Returns the refusal of the current recipient, and stores
    /// all other decisions.
    async fn ask_servers(
        &mut self,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, FilterError> {
        let mut untried = self.servers.clone();
        // This error remains only if every server is skipped because of its circuit breaker.
        let mut last_failure = FilterError::CircuitOpen;
        loop {
            let open_link = self.open_link.take();
            let was_open = open_link.is_some();
            let server = match &open_link {
                Some(open_link) => Arc::clone(&open_link.server),
                None if untried.is_empty() => return Err(last_failure),
                None => untried.remove(0),
            };
            // Do not connect to a server whose circuit breaker is open.
            if !was_open && !server.may_ask() {
                continue;
            }

            last_failure = match self.ask_server(&server, open_link, event, facts).await {
                // Milters close connections when they restart, or when the client is idle for long.
                // That does not count against the server, which stays in `untried` and so can be
                // asked again on a new connection.
                Err(failure @ FilterError::Broken(_)) if was_open => failure,
                Err(failure) if failure.is_server_fault() => {
                    // `Busy` only means that our own limit for this server has been reached.
                    if !matches!(failure, FilterError::Busy) {
                        server.failed();
                    }
                    untried.retain(|other| !Arc::ptr_eq(other, &server));
                    failure
                }
                result => {
                    server.succeeded();
                    return result;
                }
            };
        }
    }

    /// Asks one server, on the `open_link` connection or else on a new one.
    async fn ask_server(
        &mut self,
        server: &Arc<Server<Connection>>,
        open_link: Option<OpenLink>,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, FilterError> {
        // Only complete messages need a permit, so that slow clients cannot use up the permits.
        let _permit = match event {
            Event::Message(_) => Some(server.permit(self.filter.timeout).await?),
            _ => None,
        };
        let mut open_link = match open_link {
            Some(open_link) => open_link,
            None => {
                // All recipients are sent again on the new connection, so refusals from the old one
                // would be counted twice.
                self.late_refusals.clear();
                let connection =
                    Connection::open(&*server.dialer, &server.address, self.filter.timeout).await?;
                let link = Link::negotiate(connection, &self.filter).await?;
                OpenLink { server: Arc::clone(server), link, next_position: CONNECT }
            }
        };

        let recipient_refusal = self.send_up_to(&mut open_link, event, facts).await?;
        // libmilter closes the connection after a decision about the session.
        self.open_link = if self.session_decision.is_none() { Some(open_link) } else { None };
        Ok(recipient_refusal)
    }

    /// Sends the commands up to `event` that the milter has not seen, until it makes a decision.
    /// Returns the refusal of the current recipient, and stores all other decisions.
    async fn send_up_to(
        &mut self,
        open_link: &mut OpenLink,
        event: Event<'_>,
        facts: &Facts,
    ) -> Result<Option<FilterResult>, FilterError> {
        let last_position = event.position(facts);
        if !matches!(event, Event::Message(_)) {
            // A position can be used more than once. A refused recipient leaves the list, so the
            // next `RCPT` or `DATA` takes its position, and a client may repeat `HELO`. Stepping
            // back ensures that the new command is sent. The message is exempt because it shares
            // its position with `DATA`, which must not be sent twice.
            open_link.next_position = open_link.next_position.min(last_position);
        }

        for position in open_link.next_position..=last_position {
            let (mut macros, data) = command_at(position, facts);
            if position == last_position
                && let Event::RefusedRcpt(reply) = event
            {
                if !open_link.link.negotiated.wants_refused_recipients() {
                    break;
                }
                macros.refusal = Some(reply);
            }
            // If the milter has refused every recipient, that decides the message without `DATA`.
            if macros.step == Step::Data && !facts.recipients.is_empty() {
                self.message_decision = self.refusal_of_all(facts).cloned();
                if self.message_decision.is_some() {
                    return Ok(None);
                }
            }

            open_link.next_position = position + 1;
            let Some(decision) = open_link.link.ask(macros, &data).await? else { continue };
            match self.record_decision(decision, macros.step, position, last_position) {
                AfterDecision::Continue => {}
                AfterDecision::Stop => return Ok(None),
                AfterDecision::RefuseRecipient(refusal) => return Ok(Some(refusal)),
            }
        }

        if let Event::Message(message) = event {
            let decision = open_link.link.check_content(&self.filter, facts, message).await?;
            self.message_decision = Some(self.with_explanation(decision));
        }
        Ok(None)
    }

    /// Records the decision about the command at `position`. The client has already had its replies
    /// to the commands before `current_position`.
    fn record_decision(
        &mut self,
        decision: FilterResult,
        step: Step,
        position: usize,
        current_position: usize,
    ) -> AfterDecision {
        let decision = self.with_explanation(decision);
        let is_refusal = matches!(decision.verdict, Verdict::Deny(_) | Verdict::Defer(_));
        match step {
            Step::Connect | Step::Helo if decision.verdict == Verdict::Discard => {
                tracing::warn!(filter = self.filter.name, "\"discard\" before MAIL is ignored");
                AfterDecision::Continue
            }
            Step::Connect | Step::Helo => {
                self.session_decision = Some(decision);
                AfterDecision::Stop
            }
            Step::Rcpt if is_refusal => {
                if position == current_position {
                    return AfterDecision::RefuseRecipient(decision);
                }
                self.late_refusals.push((position - FIRST_RECIPIENT, decision));
                AfterDecision::Continue
            }
            _ => {
                self.message_decision = Some(decision);
                AfterDecision::Stop
            }
        }
    }

    /// Returns the first refusal, if the milter has refused every recipient.
    fn refusal_of_all(&self, facts: &Facts) -> Option<&FilterResult> {
        if self.late_refusals.len() < facts.recipients.len() {
            return None;
        }
        self.late_refusals.first().map(|(_, refusal)| refusal)
    }

    /// Gives a decision an explanation that names the filter.
    fn with_explanation(&self, decision: FilterResult) -> FilterResult {
        let result = match &decision.verdict {
            Verdict::Deny(text) | Verdict::Defer(text) | Verdict::Drop(text) => text.as_str(),
            verdict => verdict.name(),
        };
        FilterResult { why: format!("{}: {result}", self.filter.name), ..decision }
    }
}

/// Returns the macros and the data of the command at a position.
fn command_at(position: usize, facts: &Facts) -> (Macros<'_>, Vec<u8>) {
    let mut recipient = None;
    let (step, data) = match position {
        CONNECT => (Step::Connect, encode_client(facts.client_name.as_deref(), facts.client)),
        HELO => (Step::Helo, encode_texts([&*facts.helo])),
        MAIL => (Step::Mail, encode_path(&facts.sender)),
        _ => match facts.recipients.get(position - FIRST_RECIPIENT) {
            Some(current) => {
                recipient = Some(current);
                (Step::Rcpt, encode_path(current))
            }
            None => {
                recipient = facts.recipients.last();
                (Step::Data, Vec::new())
            }
        },
    };
    let recipient = recipient.map(|recipient| recipient.address.as_str());
    (Macros { step, facts, recipient, refusal: None }, data)
}
