//! One session: a state machine over a [`Wire`], which drives [`ppsw_policy::transaction`].
//!
//! [`Session::run`] loops over [`State`]s. Each handler takes the current state and returns the
//! next, usually through [`Session::say`], which sends the reply. A refusal is an ordinary reply;
//! the only error is [`Lost`], which means that no more input will come.
//!
//! `greeting` handles the steps outside transactions (banner, HELO, STARTTLS, AUTH), `envelope`
//! MAIL and RCPT, and `receive` DATA and BDAT. `decide` carries out the decision about a whole
//! message, for which `inspection` prepares the checks, and `commit` passes the message on to the
//! spool, or `keyed` if it has an idempotency key. `direct` gives the commands for an application that
//! uses HTTP. `milters` asks milters about the commands. `refusal` can soften a reply. This file has
//! the states, the loop, and the methods that these modules share.

mod acts;
mod checks;
mod commit;
mod decide;
pub mod direct;
mod envelope;
mod extensions;
mod facts;
pub(crate) mod flow;
mod grace;
mod greeting;
mod inspection;
mod keyed;
mod milters;
mod owners;
mod receive;
mod refresh;
mod refusal;
mod reinjection;
mod returned;
mod srs_reply;
#[cfg(test)]
pub(super) mod testing;
#[cfg(test)]
mod tests;
mod tolerance;

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use ppsw_mail::smtp::{
    codes::Codes,
    command::{self, Command},
    line::Line,
    reply::{self, Reply},
};
use ppsw_observe::trace::{Direction, Names, Tap};
use ppsw_policy::{
    Connection, Decision, Service, Stage, Transaction, Verdict,
    rate::Charge,
    transaction::{Dialogue, Driver as _, MailTransaction, Refusal},
};
use ppsw_sign_and_verify::verify::SpfCheck;
use ppsw_sys::contain::{Panicked, Scope, Task, faults};
use tokio::time::{sleep, timeout};
use zeroize::Zeroize;

use self::receive::Receiving;
use super::{
    auth::Exchange,
    events::Peer,
    filtering::SharedMilters,
    front_end::{FrontEnd, OpenTransaction, logins::Login},
    wire::{Lost, Transport, Wire},
};

/// Longest session: enough for every message of a queue, but nobody keeps a slot for days.
const SESSION_TIME_MAX: Duration = Duration::from_secs(4 * 3600);

/// Time that rules may take for one command, callouts included: a client waits 5 minutes.
const RULES_DEADLINE: Duration = Duration::from_secs(285);

/// Longest delay that rules may ask for. After a longer one the client gives up (RFC 5321
/// §4.5.3.2).
const RULES_DELAY_MAX: Duration = Duration::from_secs(180);

/// Both ends of a connection, and the kind of its port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
    pub(super) service: Service,
    /// The listener is the one for the node's own programs.
    pub(super) is_at_local_smtp: bool,
    /// The client is a balancer that connects for itself, most likely for a health check.
    pub(super) is_health_check: bool,
}

/// State of a session.
enum State {
    /// There is no transaction.
    Ready,
    /// AUTH waits for a response, which is the next line.
    Auth(Exchange),
    /// MAIL was accepted, and recipients are collected.
    Envelope(Box<MailTransaction>),
    /// `354` was sent, and content arrives until the final dot.
    Data(Box<Receiving>),
    /// BDAT brought content, but not the last chunk yet.
    Chunks(Box<Receiving>),
    /// The last reply was sent.
    Closed,
}

impl State {
    fn in_transaction(&self) -> bool {
        matches!(self, Self::Envelope(_) | Self::Data(_) | Self::Chunks(_))
    }
}

/// Tracks whether the client waits for replies where SMTP requires it (RFC 2920 §3.1).
#[derive(Default)]
struct Synchronization {
    /// A rule has disabled PIPELINING.
    is_pipelining_off: bool,
    /// A rule has disabled the check that the client waits.
    is_check_off: bool,
    /// The client must wait for the reply to the command that is being executed.
    /// [`Session::handle_line`] sets this, and [`Session::say`] enforces it.
    client_must_wait: bool,
    /// The client has sent something without waiting for a reply.
    sent_early_input: bool,
}

/// One session.
struct Session {
    /// The state that all sessions of this node share.
    front: Arc<FrontEnd>,
    wire: Wire,
    /// Copies the dialogue to operators who trace this client.
    tap: Tap,
    /// The state of the protocol and the facts about the client, as the policy sees them.
    dialogue: Dialogue,
    /// Held during a transaction. A node that is draining (going out of service) waits for it.
    open_transaction: Option<OpenTransaction>,
    /// Started at the first accepted recipient, if rules may need its result.
    spf: Option<SpfCheck>,
    /// The client is a balancer that has sent no more than a greeting.
    is_health_check: bool,
    sync: Synchronization,
    /// The amounts that the current message has added to rate limits, kept for a possible refund.
    charges: Vec<Charge>,
    has_sent_banner: bool,
    has_received_quit: bool,
    login: Option<Login>,
    /// Set once a milter takes part in the session.
    milters: Option<SharedMilters>,
    /// A milter's last refusal of a sender or recipient, for the commands that follow it.
    milter_refusal: Option<Reply>,
    auth_failures: u32,
    refreshes: refresh::Refreshes,
    /// Verb of the current command: a metric label.
    verb: &'static str,
    /// While this is set, accepted messages wait here to be committed together.
    staged: Option<Vec<commit::Judged>>,
    /// Set if the node itself gives the commands, and takes the replies.
    direct: Option<Box<direct::LastAnswer>>,
}

/// Serves one client until its session ends.
pub(super) async fn serve(front: Arc<FrontEnd>, stream: Box<dyn Transport>, ends: Ends) {
    let server = SocketAddr::new(ends.server.ip().to_canonical(), ends.server.port());
    let client = SocketAddr::new(ends.client.ip().to_canonical(), ends.client.port());
    let mut connection = Connection::new(client, server, ends.service);
    connection.is_at_local_smtp = ends.is_at_local_smtp;
    serve_connection(front, stream, connection, ends.is_health_check).await;
}

/// Serves a client about which something is already known: it may have authenticated, or use TLS.
pub async fn serve_from(front: Arc<FrontEnd>, stream: Box<dyn Transport>, connection: Connection) {
    serve_connection(front, stream, connection, /* is_health_check */ false).await;
}

/// Runs a session within its time limit, and closes it properly even after a panic.
async fn serve_connection(
    front: Arc<FrontEnd>,
    stream: Box<dyn Transport>,
    connection: Connection,
    is_health_check: bool,
) {
    let mut session = Session::new(front, stream, connection, is_health_check);

    let outcome = {
        let run = pin!(timeout(SESSION_TIME_MAX, session.run()));
        Scope::of(Task::Session).catch(run).await
    };
    session.open_transaction = None;
    let last_reply = match outcome {
        Ok(Ok(())) => None,
        Ok(Err(_)) => Some(Reply::new(421, reply::TIMED_OUT, "Session has lasted too long")),
        Err(Panicked) => {
            Some(Reply::new(421, reply::SYSTEM_LATER, "Internal error, try again later"))
        }
    };
    if let Some(reply) = last_reply {
        // The session ends anyway, so a failure to send this reply does not matter.
        let _ = session.say(reply.closing(), State::Closed).await;
    }

    session.note("closed");
    if session.wire.flush().await.is_ok() {
        session.wire.close().await;
    }
    session.quit_milters().await;
}

impl Session {
    fn new(
        front: Arc<FrontEnd>,
        stream: Box<dyn Transport>,
        connection: Connection,
        is_health_check: bool,
    ) -> Self {
        Self {
            tap: Tap::new(front.tracer.clone(), Direction::In, connection.client.ip()),
            front,
            wire: Wire::new(stream),
            dialogue: Dialogue::new(connection),
            open_transaction: None,
            spf: None,
            is_health_check,
            sync: Synchronization::default(),
            charges: Vec::new(),
            has_sent_banner: false,
            has_received_quit: false,
            login: None,
            milters: None,
            milter_refusal: None,
            auth_failures: 0,
            refreshes: <_>::default(),
            verb: "connect",
            staged: None,
            direct: None,
        }
    }

    /// Greets the client, and handles its commands until the session ends.
    async fn run(&mut self) {
        Dialogue::look_up_ends(self);
        let mut state = match self.greet().await {
            Ok(state) => state,
            Err(lost) => return self.handle_lost_input(&lost, /* in_transaction */ false).await,
        };

        while !matches!(state, State::Closed) {
            let was_in_transaction = state.in_transaction();
            let next = self.step(state).await;

            // A transaction's resources are released however it ends, even by a lost connection.
            let is_in_transaction = next.as_ref().is_ok_and(State::in_transaction);
            if !is_in_transaction {
                self.close_transaction();
                // Accepting a message clears its charges, so these are for one that has failed.
                if !self.charges.is_empty() {
                    // The 0 is the index of the first charge to take back. Strangers get no refund,
                    // because their rate limits must also slow down the guessing of addresses.
                    self.refund(0).await;
                }
            }

            state = match next {
                Ok(state) => state,
                Err(lost) => return self.handle_lost_input(&lost, was_in_transaction).await,
            };

            // The session goes on, so rules and milters must be ready for another message.
            if matches!(state, State::Ready) {
                if was_in_transaction {
                    self.dialogue.connection.forget_message();
                }
                // Milters may have seen a MAIL that was refused, and so began no transaction.
                self.end_message_of_milters().await;
            }
        }
        // We have ended the session ourselves, for example after too many errors. The policy's
        // `notquit` rules run for their side effects, as there is nothing left to refuse.
        if self.has_sent_banner && !self.has_received_quit {
            self.check(Stage::NotQuit, &Transaction::default()).await;
        }
    }

    /// Ends the open transaction, if any, so that a drain no longer waits for it.
    fn close_transaction(&mut self) {
        if self.open_transaction.is_some() {
            self.open_transaction = None;
            self.spf = None;
        }
    }

    /// Reads and handles the input that `state` expects, and returns the next state.
    async fn step(&mut self, state: State) -> Result<State, Lost> {
        match state {
            // The work on content needs by far the largest future. Boxed, it is not copied for each
            // command.
            State::Data(receiving) => Box::pin(self.read_data(receiving)).await,
            State::Auth(exchange) => self.read_auth_response(exchange).await,
            State::Ready => self.read_command_unless_draining().await,
            State::Envelope(_) | State::Chunks(_) => {
                let strict = self.is_strict();
                let line = self.wire.line(strict).await?;
                self.handle_line(line, state).await
            }
            State::Closed => Ok(State::Closed),
        }
    }

    /// Reads and handles a command outside a transaction. A drain ends the session instead.
    async fn read_command_unless_draining(&mut self) -> Result<State, Lost> {
        let strict = self.is_strict();
        let mut draining = self.front.activity.draining.subscribe();
        let drain_started =
            async move { draining.wait_for(|is_draining| *is_draining).await.is_ok() };
        let line = tokio::select! {
            biased;
            _ = drain_started => {
                let text = "This host is no longer accepting mail, try another";
                let reply = Reply::new(421, reply::NOT_ACCEPTING, text).closing();
                return self.say(reply, State::Closed).await;
            }
            line = self.wire.line(strict) => line?,
        };
        self.handle_line(line, State::Ready).await
    }

    /// Reads and handles the next line of an AUTH exchange, which is kept out of traces.
    async fn read_auth_response(&mut self, exchange: Exchange) -> Result<State, Lost> {
        let strict = self.is_strict();
        let mut line = match self.wire.line(strict).await? {
            Line::Whole(line) => line,
            Line::TooLong => {
                let reply = Reply::new(500, reply::AUTH_LINE, "Response is too long");
                return self.protocol_error(reply, State::Ready).await;
            }
            other => return self.refuse_bad_line(&other, State::Ready).await,
        };
        if self.tap.is_on() {
            self.tap.heard_secret(names(&self.dialogue.connection));
        }
        let next = self.auth_step(exchange.respond(&line)).await;
        line.zeroize();
        next
    }

    /// Parses a command line and executes it.
    async fn handle_line(&mut self, line: Line, state: State) -> Result<State, Lost> {
        if self.login.as_ref().is_some_and(Login::has_expired) {
            return Err(Lost::Revoked);
        }
        // The line reader has refused this command for its line end. Some clients are allowed to
        // end commands with a bare LF, and for them we fetch the line back from the reader.
        let line = if matches!(line, Line::BareLineEnd) {
            self.recover_bare_lf_line().await
        } else {
            line
        };
        let Line::Whole(mut line) = line else { return self.refuse_bad_line(&line, state).await };
        if self.tap.is_on() {
            self.tap.heard(names(&self.dialogue.connection), &line);
        }
        // Tests can inject a panic here.
        faults::provoke("session", &line);

        self.verb = command::verb(&line);
        // A health check may greet us and then hang up without being logged. Any other command
        // shows that this is a real session.
        self.is_health_check &= matches!(self.verb, "EHLO" | "HELO" | "QUIT");
        let verb = self.verb;
        let next = match Dialogue::parse(self, verb, &line).await {
            Ok(command) => {
                self.sync.client_must_wait = self.must_wait(&command);
                let next = self.execute(command, state).await;
                self.sync.client_must_wait = false;
                next
            }
            Err(refusal) => self.refuse(refusal, state).await,
        };
        if self.verb == "AUTH" {
            line.zeroize();
        }
        next
    }

    async fn execute(&mut self, command: Command<'_>, state: State) -> Result<State, Lost> {
        match command {
            Command::Ehlo(name) => self.hello(name, /* is_esmtp */ true).await,
            Command::Helo(name) => self.hello(name, /* is_esmtp */ false).await,
            Command::StartTls => self.starttls(state).await,
            Command::Auth { mechanism, initial } => self.auth(mechanism, initial, state).await,
            Command::Mail { sender, parameters } => self.mail(sender, parameters, state).await,
            Command::Rcpt { recipient, parameters } => {
                self.rcpt(recipient, parameters, state).await
            }
            Command::Data => self.begin_data(state).await,
            Command::Bdat { size, last } => Box::pin(self.bdat(size, last, state)).await,
            Command::Rset => {
                if let State::Chunks(mut receiving) = state {
                    receiving.abort().await;
                }
                self.milter_refusal = None;
                let reply = self.dialogue.reset();
                self.say(reply, State::Ready).await
            }
            Command::Noop | Command::Vrfy | Command::Help | Command::Xforward => {
                self.say(Dialogue::inform(&command), state).await
            }
            Command::Quit => {
                self.has_received_quit = true;
                self.check(Stage::Quit, &Transaction::default()).await;
                let text = format!("{} closing connection", self.front.host_name);
                self.say(Reply::new(221, reply::OK, text).closing(), State::Closed).await
            }
        }
    }

    /// Handles a line that does not have the form of a command.
    async fn refuse_bad_line(&mut self, line: &Line, state: State) -> Result<State, Lost> {
        self.verb = "other";
        self.is_health_check = false;
        let reply = match line {
            Line::BareLineEnd => {
                let text = "Command has a bare CR or LF; lines must end with CRLF";
                Reply::new(550, reply::BARE_LINE_END, text)
            }
            Line::Tls => {
                let text = "This port does not begin with TLS; use STARTTLS";
                Reply::new(500, reply::BAD_COMMAND, text).closing()
            }
            Line::TooLong | Line::Whole(_) => Reply::new(500, reply::SYNTAX, "Line is too long"),
        };
        self.protocol_error(reply, state).await
    }

    /// Sends a refusal, and ends the session if the client has had too many.
    async fn refuse(&mut self, refusal: Refusal, state: State) -> Result<State, Lost> {
        let next = match refusal {
            Refusal::Protocol(reply) => return self.protocol_error(reply, state).await,
            Refusal::Policy(reply) => self.say(reply, state).await?,
        };
        match self.dialogue.too_many_refusals() {
            Some(closing_reply) => self.say(closing_reply, State::Closed).await,
            None => Ok(next),
        }
    }

    /// Tells the client that it violated the protocol. After too many such errors, the session
    /// ends.
    async fn protocol_error(&mut self, reply: Reply, state: State) -> Result<State, Lost> {
        let reply = Dialogue::reply_to_mistake(self, reply).await;
        let reply = self.soften(reply);
        self.front.events.protocol_error(&self.peer(), &reply);
        let next = self.say(reply, state).await?;
        match self.dialogue.count_error() {
            Some(closing_reply) if !matches!(next, State::Closed) => {
                self.say(closing_reply, State::Closed).await
            }
            _ => Ok(next),
        }
    }

    /// Refuses a command at the wrong time (RFC 5321 §4.1.4).
    async fn out_of_sequence(&mut self, text: &'static str, state: State) -> Result<State, Lost> {
        self.protocol_error(Reply::new(503, reply::BAD_COMMAND, text), state).await
    }

    /// Sends a reply, and continues with `next`, or ends if the reply closes the session.
    /// A client that should have waited for it may get a refusal instead: see [`Synchronization`].
    async fn say(&mut self, reply: Reply, next: State) -> Result<State, Lost> {
        // Checked after the rules, so that this also catches clients that talk during a delay.
        let has_early_input =
            self.sync.client_must_wait && !reply.closes() && self.wire.has_early_input();
        // Boxed, so that the future of every reply does not grow.
        let reply =
            if has_early_input { Box::pin(self.reply_to_early_input(reply)).await } else { reply };
        let mut reply = self.soften(reply);
        if let Some(last) = &mut self.direct {
            last.reply = Some(reply);
            return Ok(next);
        }
        if self.is_data_of_impatient_client() && reply.is_error() {
            // The content follows anyway, and its lines must not be executed as commands.
            reply = reply.closing();
        }
        self.front.activity.replies.count(self.verb, reply.class());
        self.trace_reply(&reply);
        self.wire.send(&reply).await?;
        Ok(if reply.closes() { State::Closed } else { next })
    }

    /// Whether the current command is DATA, from a client that does not wait for replies.
    ///
    /// Such a client sends its message without waiting for 354. If we refuse DATA, [`Self::say`]
    /// has to close the session, or a line such as `MAIL FROM:<…>` in the body would be executed.
    fn is_data_of_impatient_client(&self) -> bool {
        self.sync.sent_early_input && self.sync.client_must_wait && self.verb == "DATA"
    }

    /// Sends a reply that is not the last one to its command, as PRDR does for each recipient.
    async fn send_intermediate(&mut self, reply: Reply) -> Result<(), Lost> {
        let reply = self.soften(reply);
        self.trace_reply(&reply);
        self.wire.send(&reply).await
    }

    /// Runs the rules of a stage once, within their time limit.
    async fn check_in_time(&mut self, stage: Stage, transaction: &Transaction) -> Decision {
        let front = &self.front;
        let check = front.rules.check(
            stage,
            &mut self.dialogue.connection,
            transaction,
            &front.eval_context,
        );
        timeout(RULES_DEADLINE, check).await.unwrap_or_else(|_| Decision {
            verdict: Verdict::Defer("Checks timed out, try again later".into()),
            codes: Codes { reply: None, enhanced: Some(reply::SYSTEM_LATER) },
            log: vec![format!("rules of {stage:?} took too long")],
            ..Decision::default()
        })
    }

    /// Runs the rules of a stage, and applies their effects besides the verdict.
    async fn run_rules(&mut self, stage: Stage, transaction: &Transaction) -> Decision {
        let grace_revision = self.front.rules.grace().map(|grace| grace.revision);
        let mut decision = self.check_with_fresh_tables(stage, transaction).await;

        if matches!(decision.verdict, Verdict::Deny(_) | Verdict::Drop(_)) && stage < Stage::Quit {
            // Boxed, so that the future of every session does not grow.
            let reprieve = Box::pin(self.reprieve(stage, transaction, &decision, grace_revision));
            decision.reprieve = reprieve.await;
        }

        self.apply_side_effects(&decision);
        // A delay holds back our reply to slow the client down. At `notquit`, the session is
        // already ending, so there is nobody to slow down.
        if !decision.delay.is_zero() && stage != Stage::NotQuit {
            // Earlier replies must not wait for this one.
            if self.wire.flush().await.is_ok() {
                sleep(decision.delay.min(RULES_DELAY_MAX)).await;
            }
        }
        decision
    }

    /// Applies the switches, rate charges, log lines and user lock that rules have asked for.
    fn apply_side_effects(&mut self, decision: &Decision) {
        self.sync.is_pipelining_off |= decision.pipelining_off;
        self.sync.is_check_off |= decision.enforce_sync_off;
        self.charges.extend_from_slice(&decision.rate_charges);
        if let Some(last) = &mut self.direct {
            last.is_over_rate = decision.is_over_rate();
        }
        for line in &decision.log {
            self.front.events.note(&self.peer(), line);
        }
        if let Some(user) = &self.dialogue.connection.authenticated
            && let Some(reason) = &decision.lock_user
        {
            (self.front.lock_user)(user, reason);
        }
    }

    /// Prefetches quota from other nodes for the cluster-wide rate limits that rules may apply to
    /// this client, so that it is here before a message arrives.
    fn prefetch_rates(&self, transaction: &Transaction) {
        self.policy().prefetch_rates(
            &self.dialogue.connection,
            transaction,
            &self.front.eval_context,
        );
    }

    /// Handles an unexpected end of the input.
    async fn handle_lost_input(&mut self, lost: &Lost, in_transaction: bool) {
        if self.has_sent_banner {
            self.check(Stage::NotQuit, &Transaction::default()).await;
        }
        if !self.is_health_check {
            self.front.events.connection_lost(&self.peer(), &lost.to_string(), in_transaction);
        }
        self.tap.end_of_content(names(&self.dialogue.connection));
        self.note(&lost.to_string());
        let (status, text) = match lost {
            Lost::TimedOut => (reply::TIMED_OUT, "Idle timeout, closing connection"),
            Lost::Revoked => {
                (reply::POLICY_LATER, "Your login is no longer valid, authenticate again")
            }
            Lost::Closed | Lost::Io(_) | Lost::Tls(_) => return,
        };
        let reply = Reply::new(421, status, text);
        self.trace_reply(&reply);
        let _ = self.wire.send(&reply).await;
    }

    /// Shows a reply in traces.
    fn trace_reply(&mut self, reply: &Reply) {
        if self.tap.is_on() {
            let mut bytes = Vec::new();
            reply.write(&mut bytes);
            self.tap.replied(names(&self.dialogue.connection), &bytes);
        }
    }

    /// Adds a note to traces, for events other than commands and replies.
    fn note(&mut self, text: &str) {
        if self.tap.is_on() {
            self.tap.note(names(&self.dialogue.connection), text);
        }
    }

    fn peer(&self) -> Peer<'_> {
        Peer { connection: &self.dialogue.connection, personality: &self.dialogue.personality.acl }
    }

    /// Whether the client must not send anything before the reply to this command (RFC 2920 §3.1).
    /// Without PIPELINING, this applies to more commands. As in Exim, BDAT, AUTH, QUIT and HELP are
    /// exempt. STARTTLS has its own check.
    fn must_wait(&self, command: &Command<'_>) -> bool {
        match command {
            Command::Ehlo(_) | Command::Helo(_) | Command::Data | Command::Vrfy | Command::Noop => {
                true
            }
            Command::Mail { .. } | Command::Rcpt { .. } | Command::Rset => {
                !self.dialogue.connection.is_esmtp || !self.offers_pipelining()
            }
            Command::Bdat { .. }
            | Command::Auth { .. }
            | Command::Quit
            | Command::Help
            | Command::Xforward
            | Command::StartTls => false,
        }
    }
}

/// Names of the client, for traces.
fn names(connection: &Connection) -> Names<'_> {
    [connection.client_name.as_deref(), connection.helo.as_deref()]
}
