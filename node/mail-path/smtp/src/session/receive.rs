//! DATA and BDAT: from the first byte of content to the reply that takes responsibility for the
//! message.
//!
//! Both commands take the same three steps. [`Session::begin_content`] asks the rules and opens a
//! message in the spool. The bytes are then fed to [`Content`]: up to the final dot for DATA, and
//! chunk by chunk for BDAT. [`Session::finish_message`] has the message judged and committed.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, SenderKind};
use ppsw_mail::smtp::{
    ContentReader, LineEnds,
    reply::{self, Reply},
};
use ppsw_policy::{
    Tolerance,
    transaction::{Dialogue, Driver as _, ExceededLimit, FinalReplies, MailTransaction},
};
use ppsw_spool::queue::AcceptError;
use ppsw_sys::limits::COMMIT_DEADLINE;
use tokio::time::timeout;

use super::{Session, State, names};
use crate::{
    Rejection,
    content::{Content, Failure},
    filtering::Filtering,
    new_body::{BodyError, NewBody, ReplacementBodies},
    wire::Lost,
};

/// Time for one whole message: enough for 100 MiB over a slow line (15 KiB/s), but not for a byte a
/// minute.
const DATA_TIME_MAX: Duration = Duration::from_secs(2 * 3600);

/// Why the reading of content after DATA has stopped.
enum DataEnd {
    FinalDot,
    FarOverLimit,
}

/// A transaction whose content arrives.
pub(super) struct Receiving {
    pub(super) mail: Box<MailTransaction>,
    pub(super) content: Content,
    pub(super) id: MessageId,
    /// When the content began.
    pub(super) since: Instant,
}

impl Receiving {
    /// Aborts the message.
    pub(super) async fn abort(&mut self) {
        self.content.abort().await;
    }

    /// Takes the idempotency key that an application has given in the header.
    fn take_idempotency_key(&mut self) -> Option<String> {
        self.content.edited.application.as_mut()?.idempotency_key.take()
    }

    /// Uses the body that a filter has sent instead of that of the client.
    pub(super) async fn replace_body(
        &mut self,
        body: Result<NewBody, BodyError>,
    ) -> Result<(), Reply> {
        let body = body.map_err(|error| {
            tracing::warn!(id = %self.id, "cannot replace the body: {error}");
            Failure::Spool(error.to_string()).reply()
        })?;
        self.id = body.writer.id();
        self.content.replace_body(body).await;
        Ok(())
    }

    /// Shortens the long lines of a submitted message now if filters will see it. They may sign it,
    /// and a later change would break their signature.
    pub(super) async fn shorten_lines_for_filters(&mut self) -> Result<(), Reply> {
        let inspected = self.content.inspected.as_ref().filter(|it| it.filtering.has_filters());
        let Some(bodies) = inspected.map(|it| Arc::clone(&it.filtering.new_bodies)) else {
            return Ok(());
        };
        let shortened = match self.content.so_far().await {
            Ok(body) => bodies.with_short_lines(&self.content.edited.fields, &*body).await,
            Err(error) => Err(error),
        };
        self.content.long_lines.has_found = false;
        let Some(shortened) = shortened.transpose() else { return Ok(()) };
        let body = shortened.map(|(fields, body)| {
            self.content.edited.fields = fields;
            body
        });
        self.replace_body(body).await
    }
}

impl Session {
    /// Handles the DATA command.
    pub(super) async fn begin_data(&mut self, state: State) -> Result<State, Lost> {
        if let Some(reply) = self.milter_refusal_to_repeat(&state) {
            return self.say(reply, state).await;
        }
        let mail = match state {
            State::Envelope(mail) => mail,
            State::Chunks(_) => {
                return self.out_of_sequence("DATA and BDAT must not be mixed", state).await;
            }
            _ => return self.protocol_error(MailTransaction::missing(), state).await,
        };
        if let Some(reply) = mail.lacks_recipients() {
            return self.protocol_error(reply, State::Envelope(mail)).await;
        }
        match self.begin_content(mail, ContentReader::data).await {
            Ok(receiving) => self.say(MailTransaction::prompt(), State::Data(receiving)).await,
            Err(reply) => self.say(reply, State::Ready).await,
        }
    }

    /// Reads content up to the final dot.
    pub(super) async fn read_data(&mut self, mut receiving: Box<Receiving>) -> Result<State, Lost> {
        let read_all = async {
            while !receiving.content.ended() {
                let input = self.wire.content(|| receiving.content.shrink()).await?;
                let consumed = receiving.content.feed(input).await;
                self.wire.consume(consumed);
                self.tap.count(consumed);
                if receiving.content.is_far_over_limit() {
                    return Ok::<_, Lost>(DataEnd::FarOverLimit);
                }
            }
            Ok(DataEnd::FinalDot)
        };
        let end = timeout(DATA_TIME_MAX, read_all).await.map_err(|_| Lost::TimedOut)??;
        match end {
            DataEnd::FinalDot => self.finish_message(receiving).await,
            DataEnd::FarOverLimit => self.close_oversized(receiving).await,
        }
    }

    /// Handles the BDAT command. Its octets follow even if it is refused (RFC 3030 §2).
    pub(super) async fn bdat(
        &mut self,
        size: u64,
        last: bool,
        state: State,
    ) -> Result<State, Lost> {
        if let Some(reply) = self.milter_refusal_to_repeat(&state) {
            return self.skip_chunk(size, reply, state).await;
        }
        if self.dialogue.hides(ppsw_policy::Extension::Chunking)
            && !matches!(state, State::Chunks(_))
        {
            let reply = Reply::new(502, reply::BAD_COMMAND, "BDAT is not available; use DATA");
            return self.skip_chunk(size, reply, state).await;
        }

        // The first chunk begins the content. A refusal comes with the state that follows it.
        let receiving = match state {
            State::Chunks(receiving) => Ok(receiving),
            State::Envelope(mail) => match mail.lacks_recipients() {
                None => self
                    .begin_content(mail, ContentReader::chunks)
                    .await
                    .map_err(|reply| (reply, State::Ready)),
                Some(reply) => Err((reply, State::Envelope(mail))),
            },
            state => Err((MailTransaction::missing(), state)),
        };
        match receiving {
            Ok(receiving) => {
                let elapsed = self.front.clock.instant().saturating_duration_since(receiving.since);
                let time_left = DATA_TIME_MAX.checked_sub(elapsed).ok_or(Lost::TimedOut)?;
                if size > 0 {
                    // A session may send only so many commands that achieve nothing. A chunk with
                    // content resets that count, because a message may have any number of chunks
                    // and is limited by size and time instead. Empty chunks still count.
                    self.dialogue.note_progress();
                }
                let chunk = timeout(time_left, self.read_chunk(receiving, size, last));
                chunk.await.map_err(|_| Lost::TimedOut)?
            }
            Err((reply, next)) => self.skip_chunk(size, reply, next).await,
        }
    }

    /// Reads one BDAT chunk of `size` octets, and replies to it.
    async fn read_chunk(
        &mut self,
        mut receiving: Box<Receiving>,
        size: u64,
        last: bool,
    ) -> Result<State, Lost> {
        let mut bytes_left = size;
        while bytes_left > 0 {
            let input = self.wire.content(|| receiving.content.shrink()).await?;
            let piece_len = usize::try_from(bytes_left).unwrap_or(usize::MAX).min(input.len());
            let consumed = receiving.content.feed(&input[..piece_len]).await;
            self.wire.consume(consumed);
            self.tap.count(consumed);
            bytes_left -= consumed as u64;
            if receiving.content.is_far_over_limit() {
                return self.close_oversized(receiving).await;
            }
        }

        if last {
            return self.finish_message(receiving).await;
        }
        // If the message has already failed, for example by its size, we refuse it now instead of
        // asking for more chunks. Bare line ends become a failure only when the content is
        // finished.
        if receiving.content.failure().is_some() {
            return self.finish_message(receiving).await;
        }
        self.tap.end_of_content(names(&self.dialogue.connection));
        let reply = Reply::new(250, reply::OK, format!("{size} octets received"));
        self.say(reply, State::Chunks(receiving)).await
    }

    /// Reads and discards the octets of a chunk that is refused. This ends the transaction (RFC
    /// 3030 §2): otherwise the next message of a client that pipelines would get the sender of this
    /// one.
    async fn skip_chunk(&mut self, size: u64, reply: Reply, state: State) -> Result<State, Lost> {
        let next = if matches!(state, State::Envelope(_)) { State::Ready } else { state };
        // A chunk that is far over the size limit is not worth reading just to keep the session.
        if size > self.dialogue.personality.size_limit.saturating_mul(2) {
            return self.protocol_error(reply.closing(), State::Closed).await;
        }
        let mut bytes_left = size;
        while bytes_left > 0 {
            let buffered_len = self.wire.content(|| ()).await?.len();
            let consumed = usize::try_from(bytes_left).unwrap_or(usize::MAX).min(buffered_len);
            self.wire.consume(consumed);
            self.tap.count(consumed);
            bytes_left -= consumed as u64;
        }
        self.tap.end_of_content(names(&self.dialogue.connection));
        self.wire.shrink();
        // BDAT gets 503 without MAIL or RCPT, and 554 if all recipients were refused. As with DATA,
        // these count as protocol errors, of which a session may have only a few.
        let is_out_of_sequence = matches!(reply.code(), 503 | 554);
        if is_out_of_sequence {
            return self.protocol_error(reply, next).await;
        }
        self.say(reply, next).await
    }

    /// Returns the reply to DATA or BDAT if a milter has refused the sender or all recipients.
    ///
    /// A client that pipelines sends DATA before it has seen that refusal. Our usual answer would
    /// be 503 or 554, which it might take for a permanent failure although the milter has only
    /// deferred the message. We therefore repeat the milter's own reply.
    fn milter_refusal_to_repeat(&self, state: &State) -> Option<Reply> {
        let lacks_recipients = match state {
            State::Ready => true,
            State::Envelope(mail) => mail.lacks_recipients().is_some(),
            _ => false,
        };
        if lacks_recipients { self.milter_refusal.clone() } else { None }
    }

    /// Refuses a bounce to an untagged address of a user whose mail always leaves with a BATV tag.
    ///
    /// BATV adds a tag to the envelope sender of outgoing mail, so real bounces come back to the
    /// tagged address. A bounce to the plain address concerns mail that somebody else has forged.
    fn refusal_of_forged_bounce(&self, mail: &MailTransaction) -> Option<Reply> {
        // The tag was checked and removed before the message went to a content filter.
        let is_bounce = mail.facts.sender.is_empty() && !self.dialogue.personality.is_reinjection;
        if !is_bounce {
            return None;
        }

        let now = self.front.clock.now();
        let forged = mail.recipients.iter().find(|to| {
            let user = self.front.tagged.forged(&to.address, now);
            user.is_some_and(|user| self.policy().tags(&user))
        })?;
        let text = format!(
            "{} did not send the message that bounced: the BATV tag is missing",
            forged.address
        );
        Some(Reply::new(550, reply::POLICY, text))
    }

    /// Asks the rules and the spool before content arrives. A refusal ends the transaction.
    pub(super) async fn begin_content(
        &mut self,
        mut mail: Box<MailTransaction>,
        new_reader: impl FnOnce(LineEnds) -> ContentReader,
    ) -> Result<Box<Receiving>, Reply> {
        self.milter_refusal = None;
        let refusal = mail.predata(self).await.err();
        // Forged bounces are refused here rather than at RCPT. Other servers verify our users'
        // addresses with `MAIL FROM:<>` and RCPT, which looks like a bounce until DATA is sent.
        if let Some(reply) = refusal.or_else(|| self.refusal_of_forged_bounce(&mail)) {
            self.log_rejection("predata", &mail, &reply, "");
            return Err(reply);
        }

        let writer = match timeout(COMMIT_DEADLINE, self.front.intake.begin()).await {
            Ok(Ok(writer)) => writer,
            Ok(Err(error)) => return Err(self.spool_failed(&mail, error)),
            Err(_) => return Err(self.spool_failed(&mail, AcceptError::NoPartition)),
        };
        let id = writer.id();
        if let Some(reply) = self.ask_milters_about_data(&mail, id).await {
            writer.abort().await;
            self.log_rejection("predata", &mail, &reply, "");
            return Err(reply);
        }

        let front = Arc::clone(&self.front);
        let (mut editor, needs) =
            mail.begin_content(self, id, &front.host_name, front.clock.now()).await;
        if self.effective_sender_kind(mail.kind) != SenderKind::Stranger {
            editor.stamps = Some((front.stamp_key.clone(), mail.facts.sender.clone()));
        }
        let line_ends = self.line_ends(&mail).await;
        let size_limit = self.dialogue.personality.size_limit;
        // `needs` is `None` if the rules neither inspect nor change the message.
        let filtering = needs.map(|needs| {
            let new_bodies =
                Arc::new(ReplacementBodies::new(Arc::clone(&self.front.intake), size_limit));
            let facts = self.facts_of_message(&mail, Some(id));
            Filtering::new(
                self.front.filters.clone(),
                self.milters.clone(),
                needs,
                facts,
                new_bodies,
            )
        });
        let content = Content::new(new_reader(line_ends), writer, editor, filtering, size_limit);
        let since = self.front.clock.instant();
        Ok(Box::new(Receiving { mail, content, id, since }))
    }

    /// Logs that the spool cannot begin a message, and returns the reply.
    fn spool_failed(&self, mail: &MailTransaction, error: AcceptError) -> Reply {
        tracing::warn!(%error, "message rejected temporarily");
        let reply = Failure::from(error).reply();
        self.log_rejection("data", mail, &reply, "");
        reply
    }

    pub(super) fn log_content_rejection(&self, receiving: &Receiving, reply: &Reply) {
        self.log_rejection(
            "data",
            &receiving.mail,
            reply,
            &receiving.content.edited.facts.message_id,
        );
    }

    /// Reports the refusal of a whole message to the log and the metrics. `message_id` is its
    /// `Message-ID` field, and is empty before the header has arrived.
    fn log_rejection(
        &self,
        stage: &'static str,
        mail: &MailTransaction,
        reply: &Reply,
        message_id: &str,
    ) {
        let recipient = match mail.recipients.as_slice() {
            [only] => Some(only.address.as_str()),
            _ => None,
        };
        let sender = Some(mail.facts.sender.as_str());
        self.note_rejection_for(
            &Rejection { stage, sender, recipient, reply },
            Some(mail),
            message_id,
        );
    }

    /// Ends the session of a client that is far beyond the limit, because reading on would be
    /// useless.
    async fn close_oversized(&mut self, mut receiving: Box<Receiving>) -> Result<State, Lost> {
        self.tap.end_of_content(names(&self.dialogue.connection));
        receiving.abort().await;
        let failure = receiving.content.failure().unwrap_or(&Failure::Limit(ExceededLimit::Size));
        let reply = self.reply_to_failure(&receiving, failure, failure.reply().closing());
        self.log_content_rejection(&receiving, &reply);
        self.say(reply, State::Closed).await
    }

    /// Returns `reply`, or its temporary form if a recently lowered size limit is the cause.
    fn reply_to_failure(&self, receiving: &Receiving, failure: &Failure, reply: Reply) -> Reply {
        if *failure != Failure::Limit(ExceededLimit::Size) {
            return reply;
        }
        self.reprieve_size(reply, &receiving.mail.facts.sender, receiving.content.size)
    }

    /// Handles complete content: the decision, the commit, and the reply.
    pub(super) async fn finish_message(
        &mut self,
        mut receiving: Box<Receiving>,
    ) -> Result<State, Lost> {
        let content_ended = self.front.clock.instant();
        self.tap.end_of_content(names(&self.dialogue.connection));
        receiving.content.finish().await;
        let sender = Some(receiving.mail.facts.sender.as_str());
        // Bare line ends were repaired while reading, but only some clients may send them.
        if receiving.content.was_normalised()
            && !Dialogue::tolerates(self, Tolerance::LineEnds, sender).await
        {
            receiving.content.fail(Failure::BareLineEnd).await;
        }
        self.wire.shrink();
        self.dialogue.count_message();

        let outcome = match receiving.content.failure() {
            Some(failure @ Failure::BareLineEnd) => {
                Err(Dialogue::reply_to_mistake(self, failure.reply()).await)
            }
            Some(failure) => {
                if let Failure::Spool(error) = failure {
                    tracing::warn!(%error, "message rejected temporarily");
                }
                Err(self.reply_to_failure(&receiving, failure, failure.reply()))
            }
            None => match receiving.take_idempotency_key() {
                // Boxed, so that the future of every message does not grow.
                Some(key) => Box::pin(self.decide_once(&mut receiving, key)).await,
                None => self.decide(&mut receiving).await,
            },
        };
        let FinalReplies { each: prdr_replies, last: reply } = match outcome {
            Ok(replies) => replies,
            Err(reply) => {
                receiving.abort().await;
                self.log_content_rejection(&receiving, &reply);
                reply.into()
            }
        };

        for reply in prdr_replies {
            self.send_intermediate(reply).await?;
        }
        self.count_for_reputation(&receiving.mail.facts.sender, &reply, receiving.mail.bad_mail);
        let elapsed = self.front.clock.instant().saturating_duration_since(content_ended);
        metrics::histogram!("ppsw_smtp_message_seconds").record(elapsed.as_secs_f64());
        self.say(reply, State::Ready).await
    }
}
