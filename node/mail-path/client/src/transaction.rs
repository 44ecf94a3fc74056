//! One mail transaction: MAIL, RCPT, DATA, the content, the final dot, and the answer for each
//! recipient.
//!
//! [`send`] first leaves out what the server cannot take, and then sends the envelope and all but
//! the end of the content. Up to there, the server does not have the message, so a failure lets
//! another host be tried. The final dot, or the last `BDAT` chunk, is sent only if the [`Fence`]
//! confirms that this node may still deliver the message.
//!
//! The fence guards against duplicates. During a slow transaction, another node may take over the
//! message's partition and deliver it too, or an operator may stop the message. The fence then
//! *breaks*, and the transaction is abandoned. Its open recipients are *fenced*: no result is
//! recorded for them, so they stay in the queue.
//!
//! A *reply* is what the server sends, and an *answer* is our result for one recipient. The free
//! functions fit the mail to the server's limits and extensions, and `Transaction` then conducts
//! the dialogue.

use std::time::Duration;

use ppsw_mail::{
    message::{LineFolder, Status},
    smtp::{dot::DotStuffer, scope::Step},
};
use ppsw_policy::{
    retry::Cause,
    route::{ClientOptions, Protocol},
};
use ppsw_spool::queue::BodySource;
use ppsw_sys::limits::{QUIT_TIMEOUT, REMOTE_REPLY_TIMEOUT};

use super::{
    answer::{result_of_refusal, result_of_reply},
    commands,
    diagnostic::Diagnostic,
    envelope::{Mail, Rcpt, RecipientResult, RequireTls},
    reply::Reply,
    session::{END_OF_DATA, FINAL_DOT, Session, SessionError},
    surplus::{self, NextTransaction, RcptReplies},
    traits::Fence,
    utf8::{self, FittedEnvelope, PeekableBody, Utf8Support},
};

/// Content is buffered up to this size, so that most messages go out in one write with their final
/// dot. Each write costs a system call here and a wake-up at the other end. A full buffer is sent
/// without waiting for [`Fence::begun`].
pub const CONTENT_HELD_BYTES: usize = 32 * 1024;

/// Time for the reply to DATA (RFC 5321 §4.5.3.2.4).
const DATA_REPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for the reply to the final dot. A shorter one causes duplicates (RFC 5321 §4.5.3.2.6).
const FINAL_REPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// Result of a transaction.
#[derive(Debug)]
pub struct TransactionOutcome {
    /// One for each recipient, in their order.
    pub answers: Vec<RecipientResult>,
    pub session_state: SessionState,
    /// A further transaction for which the same host may be asked now; `None`: it would not help.
    pub next_transaction: Option<NextTransaction>,
}

impl TransactionOutcome {
    /// Returns the outcome of a transaction that has sent no command.
    const fn unsent(answers: Vec<RecipientResult>) -> Self {
        Self { answers, session_state: SessionState::Reusable, next_transaction: None }
    }
}

/// State of the connection after a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// It can carry another transaction.
    Reusable,
    /// It must not be used again.
    Over,
    /// It ended before any content was sent. If it had been used before, a new one may work.
    Stale,
    /// `MAIL` was refused temporarily. If the connection had been used before, it may have reached
    /// the server's limit, and a new one may work.
    Spent,
}

/// Runs one transaction. In the end every recipient has an answer, whatever happened. Recipients
/// beyond the announced limits of the server are left for a further one.
pub async fn send(
    session: &mut Session,
    client: &ClientOptions,
    mail: &Mail,
    recipients: &[Rcpt],
    body: &mut dyn BodySource,
    fence: &dyn Fence,
) -> TransactionOutcome {
    let recipient_limit = surplus::announced_recipient_limit(session.extensions.limits, recipients);
    let (within_limit, beyond_limit) = recipients.split_at(recipient_limit);
    let mut body = PeekableBody::new(body);
    let mut outcome = match fit(session, client, mail, within_limit, &mut body, fence).await {
        Ok(FittedEnvelope { mail, recipients, sendable_recipients }) => {
            let sent = converse(session, client, &mail, &recipients, &mut body, fence).await;
            // `None` is the usual case, in which no recipient was left out for lack of `SMTPUTF8`.
            match sendable_recipients {
                None => sent,
                Some(sendable) => with_original_indexes(sent, &sendable, recipient_limit),
            }
        }
        Err(answer) => TransactionOutcome::unsent(vec![answer; recipient_limit]),
    };
    if beyond_limit.is_empty() {
        return outcome;
    }
    let why = "the server accepts fewer recipients at once".into();
    let answer = RecipientResult::Deferred { why, elsewhere: true, cause: Cause::Other };
    outcome.answers.resize(recipients.len(), answer);
    if outcome.session_state == SessionState::Reusable {
        let next_transaction = outcome
            .next_transaction
            .get_or_insert_with(|| NextTransaction::with_recipient_limit(recipient_limit));
        next_transaction.recipients.extend(recipient_limit..recipients.len());
    }
    outcome
}

/// Fits the envelope to the server's `REQUIRETLS`, `SIZE` and `SMTPUTF8`. If nothing can be sent, the
/// error is the answer for all recipients.
async fn fit<'a>(
    session: &Session,
    client: &ClientOptions,
    mail: &'a Mail,
    recipients: &'a [Rcpt],
    body: &mut PeekableBody<'_>,
    fence: &dyn Fence,
) -> Result<FittedEnvelope<'a>, RecipientResult> {
    if let Some(answer) = unmet_requirement(session, mail) {
        return Err(answer);
    }
    let mut has_utf8_header = false;
    if mail.smtputf8 {
        let found = tokio::select! {
            found = body.has_utf8_header() => found.map_err(|e| SessionError::Spool(e.to_string())),
            () = fence.broken() => Err(SessionError::Fenced),
        };
        has_utf8_header = found.map_err(|error| result_of_error(&error, fence))?;
    }
    let support = Utf8Support::new(session.extensions.smtputf8, session.protocol, client);
    let fitted = FittedEnvelope::new(mail, recipients, has_utf8_header, support);
    if fitted.sendable_recipients.as_ref().is_some_and(Vec::is_empty) {
        return Err(utf8::smtputf8_refusal());
    }
    Ok(fitted)
}

/// Turns the outcome for the recipients at the indexes `sendable` into one for all recipients. The
/// others have failed for lack of `SMTPUTF8`.
fn with_original_indexes(
    sent: TransactionOutcome,
    sendable: &[usize],
    recipient_count: usize,
) -> TransactionOutcome {
    let mut answers = vec![utf8::smtputf8_refusal(); recipient_count];
    for (index, answer) in sendable.iter().zip(sent.answers) {
        answers[*index] = answer;
    }
    let mut next_transaction = sent.next_transaction;
    if let Some(next) = &mut next_transaction {
        next.recipients =
            next.recipients.iter().filter_map(|index| sendable.get(*index).copied()).collect();
    }
    TransactionOutcome { answers, session_state: sent.session_state, next_transaction }
}

/// Returns the answer for all recipients if the server's `REQUIRETLS` or `SIZE` rules the mail out.
///
/// Waiting would not help with this server, but another host of the destination may take the mail.
/// So the answer is a deferral with `elsewhere`, which lets the caller try the next host at once.
fn unmet_requirement(session: &Session, mail: &Mail) -> Option<RecipientResult> {
    if mail.require_tls == RequireTls::Always && !session.extensions.requiretls {
        let text = "the sender requires TLS on every hop, and the remote mail server does not offer REQUIRETLS";
        let why = Diagnostic::local(Status::NO_REQUIRETLS, text);
        return Some(RecipientResult::Deferred { why, elsewhere: true, cause: Cause::RequireTls });
    }
    if let Some(limit) = session.extensions.size_max
        && mail.size > limit
    {
        // Some servers hang up at their limit, which would look like a temporary fault.
        let text = format!(
            "the message is too large: it has {} bytes, and the remote mail server accepts at most {limit}",
            mail.size
        );
        let why = Diagnostic::local(Status::TOO_LARGE, &text);
        return Some(RecipientResult::Deferred { why, elsewhere: true, cause: Cause::Size });
    }
    None
}

/// Runs the transaction for everything that the server can accept.
async fn converse(
    session: &mut Session,
    client: &ClientOptions,
    mail: &Mail,
    recipients: &[Rcpt],
    body: &mut dyn BodySource,
    fence: &dyn Fence,
) -> TransactionOutcome {
    session.transaction_count += 1;
    let offered = session.extensions;
    let mut transaction = Transaction {
        session,
        mail,
        recipients,
        answers: vec![None; recipients.len()],
        rcpt_replies: RcptReplies::default(),
        has_replied: false,
        was_mail_deferred: false,
        chunking: client.chunking && offered.chunking && offered.pipelining,
        pending_chunk_replies: 0,
        unsent_content: Vec::new(),
        has_sent_content: false,
        line_folder: if mail.fold_long_lines { Some(LineFolder::default()) } else { None },
    };
    if mail.eight_bit && client.eight_bit_strict && !offered.eight_bit {
        // RFC 6152 §3. It also allows a conversion, which would break signatures.
        let text = "the message has 8-bit content, which the remote mail server does not accept";
        transaction.answer_remaining(&RecipientResult::Failed(Diagnostic::local(
            Status::NO_CONVERSION,
            text,
        )));
        return transaction.outcome(SessionState::Reusable);
    }

    let prepared = tokio::select! {
        prepared = transaction.send_until_final_dot(body) => prepared,
        () = fence.broken() => Err(SessionError::Fenced),
    };
    match prepared {
        Ok(NextStep::SendMessage) => {}
        Ok(NextStep::Reset) => return transaction.reset().await,
        Err(error) => return transaction.abort(&error, fence),
    }

    // The final dot cannot be taken back, so three things must be true first. The replicated log
    // has a mark that tells a later leader that the message may have been delivered (`begun`). No
    // late result from a former leader has finished the addresses (`is_open`). And this node still
    // has the right to deliver them (`holds`).
    let begun = tokio::select! {
        begun = fence.begun() => begun,
        () = fence.broken() => false,
    };
    if !begun || !fence.is_open() || !fence.holds() {
        return transaction.abort(&SessionError::Fenced, fence);
    }
    transaction.send_final_dot(fence).await
}

/// Returns the answer for all recipients after an error before the final dot.
fn result_of_error(error: &SessionError, fence: &dyn Fence) -> RecipientResult {
    match error {
        SessionError::Fenced => RecipientResult::Fenced,
        // The log was closed, because the lease has ended: the new leader has a whole copy and
        // delivers it.
        SessionError::Spool(_) if !fence.holds() => RecipientResult::Fenced,
        SessionError::Spool(_) => RecipientResult::Unread(error.to_string()),
        // During the data, a permanent refusal is about the message, not about the session.
        SessionError::Refused { stage: stage @ "DATA", reply } if reply.is_permanent() => {
            result_of_reply(Step::Data, stage, reply)
        }
        _ => RecipientResult::Deferred {
            why: error.diagnostic(),
            elsewhere: true,
            cause: error.cause(),
        },
    }
}

fn no_answer() -> RecipientResult {
    RecipientResult::deferred("no answer from remote mail server")
}

/// How a transaction goes on after its envelope.
enum NextStep {
    /// The server waits for the message, up to its final dot or last chunk.
    SendMessage,
    /// All recipients have their answers, and nothing more must be sent.
    Reset,
}

/// A transaction in progress.
struct Transaction<'a> {
    session: &'a mut Session,
    mail: &'a Mail,
    recipients: &'a [Rcpt],
    /// One for each recipient. That of an accepted one is `None` until the message is answered.
    answers: Vec<Option<RecipientResult>>,
    rcpt_replies: RcptReplies,
    /// The server has sent a reply.
    has_replied: bool,
    /// `MAIL` was refused temporarily.
    was_mail_deferred: bool,
    /// Uses `BDAT` instead of `DATA`.
    chunking: bool,
    /// Number of chunks whose replies are still to come.
    pending_chunk_replies: usize,
    /// Encoded content that is not sent yet.
    unsent_content: Vec<u8>,
    /// Some of the content was sent.
    has_sent_content: bool,
    /// For transports that fold long lines.
    line_folder: Option<LineFolder>,
}

impl Transaction<'_> {
    /// Does everything before the final dot.
    async fn send_until_final_dot(
        &mut self,
        body: &mut dyn BodySource,
    ) -> Result<NextStep, SessionError> {
        self.send_xforward().await?;
        let next_step = if self.chunking {
            self.send_envelope_for_bdat().await?
        } else {
            self.send_envelope_for_data().await?
        };
        if matches!(next_step, NextStep::SendMessage) {
            self.send_content(body).await?;
        }
        Ok(next_step)
    }

    /// Tells a content filter about the original client, if the mail has these details.
    async fn send_xforward(&mut self) -> Result<(), SessionError> {
        let Some(client) = &self.mail.xforward else { return Ok(()) };
        let stage = "XFORWARD";
        for command in client.commands(self.session.extensions.xforward) {
            let reply = self.session.command(stage, &command).await?;
            // The filter would take this node for the client, and might trust the message.
            if !reply.is_positive() {
                return Err(SessionError::Refused { stage, reply });
            }
        }
        Ok(())
    }

    /// Sends `MAIL` and `RCPT`, and reads all their replies, because no command announces the data
    /// with `BDAT` (RFC 3030). Servers with `CHUNKING` but without pipelining get `DATA` instead.
    async fn send_envelope_for_bdat(&mut self) -> Result<NextStep, SessionError> {
        self.pipeline_envelope("").await?;
        Ok(if self.are_all_answered() { NextStep::Reset } else { NextStep::SendMessage })
    }

    /// Sends `MAIL`, `RCPT` and `DATA`. The reply 354 asks for the message.
    async fn send_envelope_for_data(&mut self) -> Result<NextStep, SessionError> {
        let data_reply = if self.session.extensions.pipelining {
            self.send_envelope_pipelined().await?
        } else {
            self.send_envelope_unpipelined().await?
        };
        let Some(data_reply) = data_reply else { return Ok(NextStep::Reset) };
        if data_reply.code != 354 {
            self.note_data_refusal(&data_reply);
            return Ok(NextStep::Reset);
        }
        if self.are_all_answered() {
            // The server waits for data although it accepted no recipient (RFC 2920 §3.1). It gets
            // an empty message.
            self.session.send_commands(END_OF_DATA, FINAL_DOT).await?;
            self.session.read_reply(END_OF_DATA, REMOTE_REPLY_TIMEOUT).await?;
            return Ok(NextStep::Reset);
        }
        Ok(NextStep::SendMessage)
    }

    /// Returns the reply to `DATA`, or `None` if that and all recipients were refused.
    async fn send_envelope_pipelined(&mut self) -> Result<Option<Reply>, SessionError> {
        self.pipeline_envelope("DATA\r\n").await?;
        let reply = self.read_reply("DATA", DATA_REPLY_TIMEOUT).await?;
        // If everything else was refused, a refusal of DATA says nothing new.
        if self.are_all_answered() && reply.code != 354 {
            return Ok(None);
        }
        Ok(Some(reply))
    }

    /// Sends the commands in one write, and reads the replies to all but `last_command` (RFC 2920).
    async fn pipeline_envelope(&mut self, last_command: &str) -> Result<(), SessionError> {
        let mut lines = commands::mail_command(self.mail, self.session.extensions);
        for recipient in self.recipients {
            lines.push_str(&commands::rcpt_command(recipient, self.session.extensions));
        }
        lines.push_str(last_command);
        self.session.send_commands("MAIL", lines.as_bytes()).await?;
        let reply = self.read_reply("MAIL", REMOTE_REPLY_TIMEOUT).await?;
        self.note_mail_reply(&reply);
        for index in 0..self.recipients.len() {
            let reply = self.read_reply("RCPT", REMOTE_REPLY_TIMEOUT).await?;
            self.note_rcpt_reply(index, &reply);
        }
        Ok(())
    }

    /// Returns the reply to `DATA`, or `None` if no recipient was accepted.
    async fn send_envelope_unpipelined(&mut self) -> Result<Option<Reply>, SessionError> {
        let command = commands::mail_command(self.mail, self.session.extensions);
        self.session.send_commands("MAIL", command.as_bytes()).await?;
        let reply = self.read_reply("MAIL", REMOTE_REPLY_TIMEOUT).await?;
        self.note_mail_reply(&reply);
        if !reply.is_positive() {
            return Ok(None);
        }
        for (index, recipient) in self.recipients.iter().enumerate() {
            let command = commands::rcpt_command(recipient, self.session.extensions);
            self.session.send_commands("RCPT", command.as_bytes()).await?;
            let reply = self.read_reply("RCPT", REMOTE_REPLY_TIMEOUT).await?;
            self.note_rcpt_reply(index, &reply);
        }
        if self.are_all_answered() {
            return Ok(None);
        }
        self.session.send_commands("DATA", b"DATA\r\n").await?;
        self.read_reply("DATA", DATA_REPLY_TIMEOUT).await.map(Some)
    }

    /// Sends the content except for its end: the rest in `unsent_content` goes with the final dot
    /// or in the last chunk.
    async fn send_content(&mut self, body: &mut dyn BodySource) -> Result<(), SessionError> {
        let strip_nul = self.mail.strip_nul;
        let mut stuffer = if self.chunking {
            DotStuffer::for_bdat(strip_nul)
        } else {
            DotStuffer::new(strip_nul)
        };
        loop {
            let chunk = body.next().await.map_err(|e| SessionError::Spool(e.to_string()))?;
            let Some(chunk) = chunk else {
                if let Some(folder) = &mut self.line_folder {
                    stuffer.encode(&folder.finish(), &mut self.unsent_content);
                }
                stuffer.finish(&mut self.unsent_content);
                return Ok(());
            };
            if let Some(folder) = &mut self.line_folder {
                let (folded, unchanged) = folder.feed(&chunk);
                stuffer.encode(&folded, &mut self.unsent_content);
                stuffer.encode(unchanged, &mut self.unsent_content);
            } else {
                stuffer.encode(&chunk, &mut self.unsent_content);
            }
            if self.unsent_content.len() >= CONTENT_HELD_BYTES {
                self.flush_content().await?;
            }
        }
    }

    /// Sends the buffered content, which is one chunk with `BDAT`.
    async fn flush_content(&mut self) -> Result<(), SessionError> {
        if self.chunking {
            self.pending_chunk_replies += 1;
        }
        self.has_sent_content = true;
        let content = std::mem::take(&mut self.unsent_content);
        if let Err(error) = self.session.send_content(content, self.chunking).await {
            self.session.end_of_content();
            return Err(self.refusal_or_write_error(error).await);
        }
        Ok(())
    }

    /// Prefers a reply to the error of a write: a server that refuses during the data may have said
    /// why before it closed the connection.
    async fn refusal_or_write_error(&mut self, error: SessionError) -> SessionError {
        match self.session.read_reply("DATA", QUIT_TIMEOUT).await {
            Ok(reply) if !reply.is_positive() => SessionError::Refused { stage: "DATA", reply },
            Err(refusal @ SessionError::Refused { .. }) => refusal,
            Ok(_) | Err(_) => error,
        }
    }

    /// Sends the final dot, and reads the replies. From here on, a lost connection leaves the
    /// result unknown.
    async fn send_final_dot(mut self, fence: &dyn Fence) -> TransactionOutcome {
        let stage = END_OF_DATA;
        let rest = std::mem::take(&mut self.unsent_content);
        self.has_sent_content = true;
        // If the server reads slowly, the data and the dot behind them may wait here for longer
        // than any lease. A dot that is not completely written when the fence breaks does not end
        // the message.
        let end = tokio::select! {
            biased;
            written = self.session.send_end(rest, self.chunking) => written,
            () = fence.broken() => return self.abort(&SessionError::Fenced, fence),
        };
        if let Err(error) = end {
            // The server does not have the whole message.
            let why = self.refusal_or_write_error(error).await;
            return self.abort(&why, fence);
        }
        if let Err(error) = self.read_final_replies(stage).await {
            // Without a reply, no other host may be asked, because this one may have the message
            // (RFC 5321 §4.5.3.2.6, RFC 1047). `Refused` is the exception, because the server has
            // said, for example with 421, that it has not taken the message.
            self.answer_remaining(&RecipientResult::Deferred {
                why: error.diagnostic(),
                elsewhere: matches!(error, SessionError::Refused { .. }),
                cause: error.cause(),
            });
            return self.outcome(SessionState::Over);
        }
        self.outcome(SessionState::Reusable)
    }

    async fn read_final_replies(&mut self, stage: &'static str) -> Result<(), SessionError> {
        if let Some(reply) = self.read_chunk_replies(stage).await? {
            self.answer_remaining(&result_of_reply(Step::Data, stage, &reply));
            // LMTP servers may send one reply for each recipient here, or one for all, so the
            // session cannot be used again.
            if self.session.protocol == Protocol::Lmtp {
                return Err(SessionError::Refused { stage, reply });
            }
            // Consume the reply to the last chunk, so that the session can be used again.
            self.read_reply(stage, FINAL_REPLY_TIMEOUT).await?;
            return Ok(());
        }
        match self.session.protocol {
            Protocol::Smtp
            | Protocol::Pipe
            | Protocol::List
            | Protocol::Application
            | Protocol::Discard => {
                let reply = self.read_reply(stage, FINAL_REPLY_TIMEOUT).await?;
                self.answer_remaining(&result_of_reply(Step::Data, stage, &reply));
            }
            Protocol::Lmtp => {
                // RFC 2033 §4.2: one reply for each recipient that was accepted, in their order.
                let accepted: Vec<usize> =
                    (0..self.answers.len()).filter(|i| self.answers[*i].is_none()).collect();
                for index in accepted {
                    let reply = self.read_reply(stage, FINAL_REPLY_TIMEOUT).await?;
                    self.answers[index] = Some(result_of_reply(Step::Data, stage, &reply));
                }
            }
        }
        Ok(())
    }

    /// Reads the replies to all chunks but the last. Returns the first refusal, which says why.
    async fn read_chunk_replies(
        &mut self,
        stage: &'static str,
    ) -> Result<Option<Reply>, SessionError> {
        let mut refusal = None;
        for _ in 0..std::mem::take(&mut self.pending_chunk_replies) {
            let reply = self.read_reply(stage, FINAL_REPLY_TIMEOUT).await?;
            if refusal.is_none() && !reply.is_positive() {
                refusal = Some(reply);
            }
        }
        Ok(refusal)
    }

    /// Resets a transaction that sent nothing, so that the session can be used again.
    async fn reset(self) -> TransactionOutcome {
        if self.was_mail_deferred {
            return self.outcome(SessionState::Spent);
        }
        let reset = self.session.command("RSET", "RSET\r\n").await;
        let reusable = reset.is_ok_and(|reply| reply.is_positive());
        self.outcome(if reusable { SessionState::Reusable } else { SessionState::Over })
    }

    /// Ends a transaction whose session failed before the final dot.
    fn abort(mut self, error: &SessionError, fence: &dyn Fence) -> TransactionOutcome {
        self.answer_remaining(&result_of_error(error, fence));
        let session_state = match error {
            SessionError::Fenced | SessionError::Spool(_) => SessionState::Over,
            // This is a 421, which may only mean that the connection has carried too many messages.
            SessionError::Refused { stage: "MAIL", .. } => SessionState::Spent,
            _ if self.has_sent_content => SessionState::Over,
            // `Stale` lets the caller repeat the transaction on a new connection. That is
            // worthwhile if there was no reply at all, as the connection may have died while it was
            // idle. A server that has replied and then fallen silent for minutes is not asked again
            // at once.
            SessionError::Timeout { .. } if self.has_replied => SessionState::Over,
            _ => SessionState::Stale,
        };
        self.outcome(session_state)
    }

    async fn read_reply(
        &mut self,
        stage: &'static str,
        timeout: Duration,
    ) -> Result<Reply, SessionError> {
        let reply = self.session.read_reply(stage, timeout).await?;
        self.has_replied = true;
        Ok(reply)
    }

    fn note_mail_reply(&mut self, reply: &Reply) {
        if !reply.is_positive() {
            self.answer_remaining(&result_of_refusal(self.session, Step::Mail, "MAIL", reply));
            self.was_mail_deferred = !reply.is_permanent();
        }
    }

    fn note_rcpt_reply(&mut self, index: usize, reply: &Reply) {
        // After a refusal of `MAIL`, the replies to pipelined `RCPT` commands mean nothing.
        if self.answers[index].is_some() {
            return;
        }
        self.rcpt_replies.note_reply(index, reply);
        if !reply.is_positive() {
            let stage = format!("RCPT TO:<{}>", self.recipients[index].address);
            self.answers[index] = Some(result_of_refusal(self.session, Step::Rcpt, &stage, reply));
        }
    }

    fn note_data_refusal(&mut self, reply: &Reply) {
        self.answer_remaining(&result_of_refusal(self.session, Step::Data, "DATA", reply));
        if reply.is_permanent() {
            // Some servers refuse `DATA` because there were too many recipients. If the replies to
            // `RCPT` suggest that, the recipients get another chance in smaller transactions.
            self.rcpt_replies.refused_at_data();
        }
    }

    /// Whether every recipient has its result. Before the content is sent, this means that the
    /// server has accepted none, because an accepted recipient gets its answer only at the end.
    fn are_all_answered(&self) -> bool {
        self.answers.iter().all(Option::is_some)
    }

    /// Gives this answer to all recipients that have none.
    fn answer_remaining(&mut self, answer: &RecipientResult) {
        for slot in self.answers.iter_mut().filter(|slot| slot.is_none()) {
            *slot = Some(answer.clone());
        }
    }

    fn outcome(self, session_state: SessionState) -> TransactionOutcome {
        let mut answers: Vec<RecipientResult> =
            self.answers.into_iter().map(|answer| answer.unwrap_or_else(no_answer)).collect();
        let next_transaction = self.rcpt_replies.next_transaction(&mut answers);
        TransactionOutcome { answers, session_state, next_transaction }
    }
}
