//! Hands a message to the first node that accepts it.
//!
//! All recipients start as *waiting*. The nodes race for a session, in which the earlier ones have
//! a head start. The winner gets an SMTP transaction, and accepts, refuses or defers each recipient.
//! While recipients still wait, the other nodes race again, so only one at a time has the message.
//! A refusal counts only if no earlier node is still untried.
//!
//! The first round has short time limits, so that *silent* nodes do not hold up the caller. With
//! [`Patience::Long`], they then get a second round with long limits.

use std::{net::SocketAddr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::Status;
use ppsw_client::{
    connect::TcpConnector,
    diagnostic::Diagnostic,
    envelope::{Mail, Rcpt, RecipientResult},
    session::{ConnectionKey, RemoteServer, Session},
    traits::{Fence, InMemoryBody},
    transaction::{self, SessionState},
};
use ppsw_dial::race;
use ppsw_mail::smtp::address::mailbox_fault;
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    retry::Cause,
    route::{ClientOptions, Tls},
};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{compose::Message, report::Refusal};

/// The time for a node's greeting, and again for its replies to the envelope. It is short, because
/// the nodes are nearby.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for the greeting and for the envelope in the second round. A node may be busy, or need
/// minutes to verify addresses.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// The slowest upload that is tolerated. The time limit grows with the size of the message.
const BYTES_PER_SECOND: u64 = 100_000;

/// How much longer a caller waits for the reply to the content. The node may have the message by
/// then, so giving up can cause a duplicate.
const CALLER_REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The extra time for the reply to the content with [`Patience::Long`] (RFC 5321 §4.5.3.2.6).
const RUNNER_REPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a slow node is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// A program waits, and the message can be retried later.
    Brief,
    /// Nodes that were too slow get a second, long attempt.
    Long,
}

/// The recipients that no node has accepted so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RecipientResults {
    /// The recipients that have been deferred, or not tried yet.
    pub(super) waiting: Vec<String>,
    /// The reason for the last deferral.
    pub(super) why: String,
    pub(super) refused: Vec<Refusal>,
}

impl RecipientResults {
    /// Refuses a recipient without asking a node.
    fn refuse_locally(&mut self, address: String, status: Status, text: &str) {
        self.refused.push(Refusal { address, why: Diagnostic::local(status, text) });
    }

    /// Records a node's answer for a recipient that has been taken out of `waiting`.
    fn record(&mut self, address: String, answer: RecipientResult) {
        match answer {
            RecipientResult::Delivered(_) => {}
            RecipientResult::Failed(why) => self.refused.push(Refusal { address, why }),
            RecipientResult::Deferred { why: Diagnostic { text, .. }, .. }
            | RecipientResult::Unread(text)
            | RecipientResult::Suspended { text, .. } => {
                self.why = text;
                self.waiting.push(address);
            }
            // Our `Deadline` has stopped the transaction. `try_nodes` supplies the reason.
            RecipientResult::Fenced => self.waiting.push(address),
        }
    }
}

/// The nodes, in the order in which they are asked.
pub(super) struct Nodes<'a> {
    pub(super) addresses: Vec<String>,
    /// Our name in EHLO.
    pub(super) name: &'a str,
}

/// The reason why a node has not decided about a message.
enum NodeError {
    /// It has not answered in time.
    Silent,
    Other(String),
}

/// Whether an IP address has completed its transaction. This is `None` until it has done so or has
/// failed, so an address that has only lost a race takes part in the next one.
type AddressResult = Option<Result<(), NodeError>>;

/// A node during one round.
struct Candidate {
    node: String,
    /// This is `None` until the name has been looked up.
    addresses: Option<Result<Vec<(SocketAddr, AddressResult)>, NodeError>>,
}

impl Candidate {
    const fn new(node: String) -> Self {
        Self { node, addresses: None }
    }

    fn results(&self) -> impl Iterator<Item = &AddressResult> {
        self.addresses.iter().flatten().flatten().map(|(_, result)| result)
    }

    fn failures(&self) -> impl Iterator<Item = &NodeError> {
        let of_lookup = self.addresses.iter().filter_map(|found| found.as_ref().err());
        of_lookup.chain(self.results().flatten().filter_map(|result| result.as_ref().err()))
    }

    fn is_untried(&self) -> bool {
        self.addresses.is_none() || self.results().any(Option::is_none)
    }

    fn has_answered(&self) -> bool {
        self.results().flatten().any(Result::is_ok)
    }

    fn is_silent(&self) -> bool {
        self.failures().any(|failure| matches!(failure, NodeError::Silent))
    }
}

impl Nodes<'_> {
    /// Offers the message to one node after the other, until no recipient is deferred.
    pub(super) fn submit(&mut self, message: &Message, patience: Patience) -> RecipientResults {
        let mut results = refuse_malformed(message);
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                runtime.block_on(self.run_rounds(message, patience, &mut results));
                // A name lookup that has timed out may still be running.
                runtime.shutdown_background();
            }
            Err(error) => results.why = error.to_string(),
        }
        results
    }

    async fn run_rounds(
        &mut self,
        message: &Message,
        patience: Patience,
        results: &mut RecipientResults,
    ) {
        let final_reply_timeout =
            if patience == Patience::Brief { CALLER_REPLY_TIMEOUT } else { RUNNER_REPLY_TIMEOUT };
        let content = Bytes::copy_from_slice(&message.content);
        let first_round = Handover {
            name: self.name,
            message,
            content,
            step_timeout: BRIEF_TIMEOUT,
            final_reply_timeout,
        };
        let mut candidates = first_round.try_nodes(&self.addresses, results).await;
        // Move the nodes that have answered to the front, so that further messages need not wait
        // for the head starts of the others.
        candidates.sort_by_key(|candidate| !candidate.has_answered());
        self.addresses = candidates.iter().map(|candidate| candidate.node.clone()).collect();

        let silent = candidates.into_iter().filter(Candidate::is_silent);
        let silent = Vec::from_iter(silent.map(|candidate| candidate.node));
        if patience == Patience::Long {
            Handover { step_timeout: LONG_TIMEOUT, ..first_round }
                .try_nodes(&silent, results)
                .await;
        }
    }
}

/// Returns the initial results, in which all well-formed recipients are waiting.
///
/// The others are refused here, because a node would take an address with a line break for further
/// SMTP commands. A malformed sender fails all recipients. An empty sender is valid: it is the null
/// return path of a bounce.
fn refuse_malformed(message: &Message) -> RecipientResults {
    let sender_fault =
        if message.sender.is_empty() { None } else { mailbox_fault(&message.sender) };
    let mut results = RecipientResults {
        // Every failed attempt replaces this text, so it remains only if there was nothing to try.
        why: "no node has an address".to_owned(),
        ..RecipientResults::default()
    };
    for address in message.recipients.iter().cloned() {
        if let Some(fault) = &sender_fault {
            let text = format!("The sender is not a mail address: {fault}");
            results.refuse_locally(address, Status::BAD_SENDER, &text);
        } else if let Some(fault) = mailbox_fault(&address) {
            let text = format!("This is not a mail address: {fault}");
            results.refuse_locally(address, Status::BAD_SYNTAX, &text);
        } else {
            results.waiting.push(address);
        }
    }
    results
}

/// An attempt to hand over a message.
struct Handover<'a> {
    /// Our name in EHLO.
    name: &'a str,
    message: &'a Message,
    content: Bytes,
    /// Time for each step before the end of the content.
    step_timeout: Duration,
    /// Additional time for the reply to the content.
    final_reply_timeout: Duration,
}

impl Handover<'_> {
    /// Tries the nodes while recipients wait, and returns what has become of each.
    async fn try_nodes(&self, nodes: &[String], results: &mut RecipientResults) -> Vec<Candidate> {
        let mut candidates = Vec::from_iter(nodes.iter().cloned().map(Candidate::new));
        let mut racers_max = usize::MAX;
        while !results.waiting.is_empty() && candidates.iter().any(Candidate::is_untried) {
            let untried = candidates.iter_mut().enumerate().filter(|(_, it)| it.is_untried());
            let attempts = untried.take(racers_max).map(|(index, candidate)| async move {
                self.open_node(candidate).await.map(|opened| (index, opened))
            });
            let Ok((index, (session, result))) = race(attempts).await else { continue };
            let refused_count = results.refused.len();
            *result = Some(self.transact(session, results).await);

            // A node that has only been overtaken may accept what this one refuses, as a fallback
            // with another policy may. So the nodes are now asked in their order.
            let has_overtaken = candidates[..index].iter().any(Candidate::is_untried);
            if has_overtaken && results.refused.len() > refused_count {
                let refused = results.refused.drain(refused_count..);
                results.waiting.extend(refused.map(|refusal| refusal.address));
                candidates[index].addresses = None;
                racers_max = 1;
            }
        }

        // The reason that a node has given says more than the failures of the others.
        if !candidates.iter().any(Candidate::has_answered) {
            for candidate in &candidates {
                let node = &candidate.node;
                if candidate.is_silent() {
                    let seconds = self.step_timeout.as_secs();
                    results.why = format!("{node}: no answer within {seconds} s");
                } else if let Some(NodeError::Other(why)) = candidate.failures().last() {
                    results.why = format!("{node}: {why}");
                }
            }
        }
        candidates
    }

    /// Opens a session with one of a node's untried addresses, and returns it with the place for its
    /// result. Failures are recorded at once, because the race may drop this future at any time.
    async fn open_node<'c>(
        &self,
        candidate: &'c mut Candidate,
    ) -> Result<(Session, &'c mut AddressResult), ()> {
        if candidate.addresses.is_none() {
            candidate.addresses = Some(self.look_up(&candidate.node).await);
        }
        let Some(Ok(addresses)) = &mut candidate.addresses else { return Err(()) };
        let untried = addresses.iter_mut().filter(|(_, result)| result.is_none());
        let attempts = untried.map(|(address, result)| async move {
            match self.open(*address).await {
                Ok(session) => Ok((session, result)),
                Err(failure) => {
                    *result = Some(Err(failure));
                    Err(())
                }
            }
        });
        race(attempts).await.map_err(drop)
    }

    async fn look_up(&self, node: &str) -> Result<Vec<(SocketAddr, AddressResult)>, NodeError> {
        match timeout(self.step_timeout, tokio::net::lookup_host(node)).await {
            Ok(Ok(addresses)) => Ok(addresses.map(|address| (address, None)).collect()),
            Ok(Err(error)) => Err(NodeError::Other(error.to_string())),
            Err(_) => Err(NodeError::Silent),
        }
    }

    /// Runs one transaction for the waiting recipients, and records its results in `results`.
    async fn transact(
        &self,
        mut session: Session,
        results: &mut RecipientResults,
    ) -> Result<(), NodeError> {
        let mail = self.mail_command();
        let recipients: Vec<Rcpt> =
            results.waiting.iter().map(|address| self.rcpt_command(address)).collect();

        let mut body = InMemoryBody(Some(self.content.clone()));
        let client = ClientOptions::default();
        // There are two time limits. Before the final dot, giving up is harmless, so the fence does
        // that as soon as `deadline` has passed. After the dot, the node may have accepted the
        // message, and asking another could duplicate it. So the outer timeout waits much longer.
        let upload_time = Duration::from_secs(mail.size / BYTES_PER_SECOND);
        let deadline = Instant::now() + self.step_timeout + upload_time;
        let fence = Deadline(deadline);
        let sending =
            transaction::send(&mut session, &client, &mail, &recipients, &mut body, &fence);
        let outcome = timeout_at(deadline + self.final_reply_timeout, sending)
            .await
            .map_err(|_| NodeError::Silent)?;
        if outcome.session_state == SessionState::Reusable {
            // The results count even if the node says nothing more.
            _ = timeout(Duration::from_secs(1), session.quit()).await;
        }

        // `Fenced` means that the `Deadline` has ended the transaction.
        let is_late = outcome.answers.contains(&RecipientResult::Fenced);
        results.waiting.clear();
        for (Rcpt { address, .. }, answer) in recipients.into_iter().zip(outcome.answers) {
            results.record(address, answer);
        }
        if is_late { Err(NodeError::Silent) } else { Ok(()) }
    }

    fn mail_command(&self) -> Mail {
        let notifications = &self.message.notifications;
        Mail {
            sender: self.message.sender.clone(),
            size: self.content.len() as u64,
            eight_bit: !self.content.is_ascii(),
            // This only permits SMTPUTF8. The SMTP client uses it if the message needs it.
            smtputf8: true,
            ret: notifications.ret,
            envelope_id: notifications.envelope_id.clone(),
            ..Mail::default()
        }
    }

    fn rcpt_command(&self, address: &str) -> Rcpt {
        Rcpt {
            address: address.to_owned(),
            notify: self.message.notifications.notify.clone(),
            original: String::new(),
        }
    }

    async fn open(&self, to: SocketAddr) -> Result<Session, NodeError> {
        let key = ConnectionKey::anonymous(to, Tls::May);
        let tracer = Tracer::default();
        let connector = TcpConnector::default();
        let remote =
            RemoteServer { connection: &key, name: self.name, token: None, tracer: &tracer };
        // The TCP connection gets the brief timeout in both rounds. The long one is meant for a
        // node that is slow to reply, and must not be spent on one that is down.
        let opened = Session::open(&connector, remote, self.name, BRIEF_TIMEOUT);
        let opened = timeout(self.step_timeout, opened).await.map_err(|_| NodeError::Silent)?;
        opened.map_err(|error| match error.cause() {
            Cause::TimeoutConnect => NodeError::Silent,
            _ => NodeError::Other(error.to_string()),
        })
    }
}

/// Ends a transaction that has not reached the end of its content in time. The node cannot have
/// accepted the message then, so the next one may be asked without a duplicate.
///
/// A [`Fence`] is how the SMTP client learns that it must stop before the final dot. Only the time
/// matters here, so the other checks always pass.
struct Deadline(Instant);

#[async_trait]
impl Fence for Deadline {
    fn holds(&self) -> bool {
        true
    }
    async fn begun(&self) -> bool {
        true
    }
    fn is_open(&self) -> bool {
        true
    }
    async fn broken(&self) {
        sleep_until(self.0).await;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test plays the nodes")]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn nodes_that_fall_silent_are_left_behind() {
        let mut nodes = Vec::new();
        for said in ["", "220 node\r\n"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            nodes.push(listener.local_addr().unwrap().to_string());
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(said.as_bytes()).await.unwrap();
                if !said.is_empty() {
                    stream.readable().await.unwrap();
                    stream.write_all(b"250 node\r\n").await.unwrap();
                }
                std::future::pending::<()>().await;
            });
        }
        let recipients = ["a@x.example", "a@x.example>\r\nQUIT"].map(str::to_owned).to_vec();
        let message = Message { recipients, ..Message::default() };
        let (content, step_timeout) = (Bytes::from_static(b"x\r\n"), Duration::from_millis(200));
        let attempt = Handover {
            name: "here",
            message: &message,
            content,
            step_timeout,
            final_reply_timeout: LONG_TIMEOUT,
        };
        let mut results = refuse_malformed(&message);
        let candidates = attempt.try_nodes(&nodes, &mut results).await;
        assert_eq!(Vec::from_iter(candidates.iter().map(Candidate::is_silent)), [true, true]);
        assert_eq!((results.waiting, results.refused.len()), (vec!["a@x.example".to_owned()], 1));
    }
}
