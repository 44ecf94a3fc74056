//! DATA and BDAT: from the first byte of content to the reply that takes responsibility for the
//! message.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_mail::{
    message::rfc5322_date,
    smtp::{
        ContentReader, LineEnds,
        reply::{self, Reply},
    },
};
use ppsw_policy::{AddressPlace, Rewriting, Stage, Verdict, clients::ClientEvent};
use ppsw_spool::queue::{AcceptError, Envelope, MessageId, SenderKind};
use tokio::time::timeout;

use super::{Session, State, decide::Answer, envelope::Mail, names, refusal};
use crate::{
    smtp::{
        Policy, Rejection,
        content::{Content, Failure, FixUp, Rewriter},
        filtering::Filtering,
        new_body::{NewBody, NewMessages},
        user,
        wire::Lost,
    },
    sys::limits::COMMIT_DEADLINE,
};

/// Time for one whole message: enough for 100 MiB over a slow line (15 KiB/s), but not for a byte a
/// minute.
const DATA_TIME_MAX: Duration = Duration::from_secs(2 * 3600);

/// A transaction whose content arrives.
pub(super) struct Receiving {
    pub(super) mail: Box<Mail>,
    pub(super) content: Content,
    /// Addresses of the envelope that were rewritten.
    pub(super) rewritten: Vec<Rewriting>,
    pub(super) id: MessageId,
    pub(super) since: Instant,
    /// The finding of the filters.
    pub(super) bad_mail: Option<ClientEvent>,
    /// A filter has checked the message.
    pub(super) filtered: bool,
    pub(super) kind: SenderKind,
}

impl Receiving {
    /// Aborts the message.
    pub(super) async fn abort(&mut self) {
        self.content.abort().await;
    }

    /// Uses the body that a filter has sent instead of that of the client.
    pub(super) async fn replace_body(
        &mut self,
        body: Result<NewBody, String>,
    ) -> Result<(), Reply> {
        let body = body.map_err(|error| {
            tracing::warn!(id = %self.id, "cannot replace the body: {error}");
            Failure::Spool(error).reply()
        })?;
        self.id = body.writer.id();
        self.content.replace_body(body).await;
        Ok(())
    }

    /// Passes the message on to the spool. It is safe when this returns `Ok`.
    pub(super) async fn commit(&mut self, envelope: Envelope) -> Result<(), Reply> {
        let Some(writer) = self.content.take_writer() else {
            return Err(Failure::Spool("message has no writer".into()).reply());
        };
        // The spool observes the deadline itself. Should it fail to, it must not hold up the
        // client.
        let max_wait = COMMIT_DEADLINE + Duration::from_secs(5);
        let result = match timeout(max_wait, writer.accept(envelope, COMMIT_DEADLINE)).await {
            Ok(result) => result,
            Err(_) => Err(AcceptError::NoMajority),
        };
        result.map(|_| ()).map_err(|error| {
            tracing::warn!(%error, id = %self.id, "message rejected temporarily");
            Failure::from(error).reply()
        })
    }
}

impl Session {
    /// Handles the DATA command.
    pub(super) async fn begin_data(&mut self, state: State) -> Result<State, Lost> {
        if let Some(reply) = self.repeated_refusal(&state) {
            return self.say(reply, state).await;
        }
        let mail = match state {
            State::Envelope(mail) => mail,
            State::Chunks(_) => {
                return self.out_of_sequence("DATA and BDAT must not be mixed", state).await;
            }
            _ => return self.out_of_sequence("Sender must come first", state).await,
        };
        if let Some(reply) = no_recipients(&mail) {
            return self.protocol_error(reply, State::Envelope(mail)).await;
        }
        match self.begin_content(mail, ContentReader::data).await {
            Ok(receiving) => {
                let reply = Reply::plain(354, "End with a dot on a line by itself");
                self.say(reply, State::Data(receiving)).await
            }
            Err(reply) => self.say(reply, State::Ready).await,
        }
    }

    /// Reads content up to the final dot.
    pub(super) async fn data(&mut self, mut receiving: Box<Receiving>) -> Result<State, Lost> {
        let all = async {
            while !receiving.content.ended() {
                let input = self.wire.content().await?;
                let used = receiving.content.feed(input).await;
                self.wire.consume(used);
                self.tap.count(used);
                if receiving.content.is_hopeless() {
                    return Ok::<_, Lost>(false);
                }
            }
            Ok(true)
        };
        match timeout(DATA_TIME_MAX, all).await {
            Ok(complete) => {
                if !complete? {
                    return self.hopeless(receiving).await;
                }
            }
            Err(_) => return Err(Lost::TimedOut),
        }
        self.finish(receiving).await
    }

    /// Handles the BDAT command. Its octets follow even if it is refused (RFC 3030 §2).
    pub(super) async fn bdat(
        &mut self,
        size: u64,
        last: bool,
        state: State,
    ) -> Result<State, Lost> {
        if let Some(reply) = self.repeated_refusal(&state) {
            return self.skip_chunk(size, reply, state).await;
        }
        if self.hides(ppsw_policy::Extension::Chunking) && !matches!(state, State::Chunks(_)) {
            let reply = Reply::new(502, reply::BAD_COMMAND, "BDAT is not available; use DATA");
            return self.skip_chunk(size, reply, state).await;
        }
        let receiving = match state {
            State::Chunks(receiving) => Ok(receiving),
            State::Envelope(mail) => match no_recipients(&mail) {
                None => self
                    .begin_content(mail, ContentReader::chunks)
                    .await
                    .map_err(|r| (r, State::Ready)),
                Some(reply) => Err((reply, State::Envelope(mail))),
            },
            state => Err((Reply::new(503, reply::BAD_COMMAND, "Sender must come first"), state)),
        };
        match receiving {
            Ok(receiving) => {
                let elapsed = self.front.clock.instant().saturating_duration_since(receiving.since);
                let left = DATA_TIME_MAX.checked_sub(elapsed).ok_or(Lost::TimedOut)?;
                if size > 0 {
                    // A message may have any number of chunks. Its size and its time are limited.
                    self.tally.idle_commands = 0;
                }
                let chunk = timeout(left, self.chunk(receiving, size, last));
                chunk.await.map_err(|_| Lost::TimedOut)?
            }
            Err((reply, next)) => self.skip_chunk(size, reply, next).await,
        }
    }

    async fn chunk(
        &mut self,
        mut receiving: Box<Receiving>,
        size: u64,
        last: bool,
    ) -> Result<State, Lost> {
        let mut left = size;
        while left > 0 {
            let input = self.wire.content().await?;
            let piece = usize::try_from(left).unwrap_or(usize::MAX).min(input.len());
            let used = receiving.content.feed(&input[..piece]).await;
            self.wire.consume(used);
            self.tap.count(used);
            left -= used as u64;
            if receiving.content.is_hopeless() {
                return self.hopeless(receiving).await;
            }
        }
        if last {
            return self.finish(receiving).await;
        }
        // Wrong line ends can be reported only for the whole message, other failures at once.
        if receiving.content.failure().is_some() {
            return self.finish(receiving).await;
        }
        self.tap.end_of_content(names(&self.connection));
        let reply = Reply::new(250, reply::OK, format!("{size} octets received"));
        self.say(reply, State::Chunks(receiving)).await
    }

    /// Reads and discards the octets of a chunk that is refused. This ends the transaction (RFC 3030 §2):
    /// otherwise the next message of a client that pipelines would get the sender of this one.
    async fn skip_chunk(&mut self, size: u64, reply: Reply, state: State) -> Result<State, Lost> {
        let next = if matches!(state, State::Envelope(_)) { State::Ready } else { state };
        if size > self.personality.size_limit.saturating_mul(2) {
            return self.protocol_error(reply.closing(), State::Closed).await;
        }
        let mut left = size;
        while left > 0 {
            let waiting = self.wire.content().await?.len();
            let used = usize::try_from(left).unwrap_or(usize::MAX).min(waiting);
            self.wire.consume(used);
            self.tap.count(used);
            left -= used as u64;
        }
        self.tap.end_of_content(names(&self.connection));
        self.wire.shrink();
        if reply.code() == 503 || reply.code() == 554 {
            return self.protocol_error(reply, next).await;
        }
        self.say(reply, next).await
    }

    /// Returns the reply to content if a milter has refused the sender or all recipients. A client that
    /// pipelines has sent the command anyway, and must not take a temporary refusal for a permanent one.
    fn repeated_refusal(&self, state: &State) -> Option<Reply> {
        let is_empty = match state {
            State::Ready => true,
            State::Envelope(mail) => no_recipients(mail).is_some(),
            _ => false,
        };
        self.milter_refusal.clone().filter(|_| is_empty)
    }

    /// Refuses a bounce about mail that its recipient has not sent: that would have had a tag.
    fn forged_bounce(&self, mail: &Mail) -> Option<Reply> {
        let is_bounce = mail.transaction.sender.is_empty();
        let mut recipients = mail.recipients.iter().filter(|_| is_bounce);
        let now = self.front.clock.now();
        let forged = recipients.find(|to| {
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
    async fn begin_content(
        &mut self,
        mail: Box<Mail>,
        reader: impl FnOnce(LineEnds) -> ContentReader,
    ) -> Result<Box<Receiving>, Reply> {
        self.milter_refusal = None;
        let decision = self.check(Stage::Predata, &mail.transaction).await;
        if let Some(reply) = refusal(&decision, 550, 451) {
            self.reject("predata", &mail, &reply, "");
            return Err(reply);
        }
        // Not at RCPT, because others ask there whether a sender exists.
        if let Some(reply) = self.forged_bounce(&mail) {
            self.reject("predata", &mail, &reply, "");
            return Err(reply);
        }
        let writer = match timeout(COMMIT_DEADLINE, self.front.intake.begin()).await {
            Ok(Ok(writer)) => writer,
            Ok(Err(error)) => return Err(self.spool_failed(&mail, error)),
            Err(_) => return Err(self.spool_failed(&mail, AcceptError::NoPartition)),
        };
        let (id, mut mail) = (writer.id(), mail);
        if let Some(reply) = self.ask_milters_about_data(&mail, id).await {
            writer.abort().await;
            self.reject("predata", &mail, &reply, "");
            return Err(reply);
        }
        mail.discard |= decision.verdict == Verdict::Discard || mail.recipients.is_empty();
        let policy = self.policy();
        let first = mail.recipients.first().map_or("", |first| first.address.as_str());
        let (sender, eval_context) = (&mail.transaction.sender, &self.front.eval_context);
        let kind = policy.sender_kind(&mut self.connection, sender, first, eval_context).await;
        let rewritten = rewrite_envelope(&mut mail, &*policy);
        let submission = decision.submission.or_else(|| mail.submission.clone());
        mail.transaction.user_domain = submission.as_ref().and_then(|given| given.domain.clone());
        let fix_up = submission.map(|submission| FixUp {
            authenticated: self.author(submission.domain.as_deref(), &mail),
            envelope_sender: mail.transaction.sender.clone(),
            sender_retain: submission.sender_retain,
            host_name: self.front.host_name.clone(),
            date: rfc5322_date(self.front.clock.now()),
        });
        let line_ends = if self.is_strict() { LineEnds::Refuse } else { LineEnds::Normalise };
        let needs = policy.inspects_content(&mail.personality.acl);
        let needs = needs.or_else(|| self.connection.pending.has_edits().then(Default::default));
        let spares_signed = kind == SenderKind::Stranger;
        let keeps_author = spares_signed && needs.as_ref().is_some_and(|needs| needs.sender);
        let rewriter =
            policy.rewrites_headers().then_some(Rewriter { policy, spares_signed, keeps_author });
        let limit = mail.personality.size_limit;
        let filtering = needs.map(|needs| {
            let new_bodies = Arc::new(NewMessages::new(Arc::clone(&self.front.intake), limit));
            let facts = self.facts_of_message(&mail, Some(id));
            Filtering::new(
                self.front.filters.clone(),
                self.milters.clone(),
                needs,
                facts,
                new_bodies,
            )
        });
        let content = Content::new(reader(line_ends), writer, fix_up, rewriter, filtering, limit);
        let since = self.front.clock.instant();
        let (bad_mail, filtered) = (None, false);
        Ok(Box::new(Receiving { mail, content, rewritten, id, since, bad_mail, filtered, kind }))
    }

    /// Returns the authenticated user as an address.
    fn author(&self, domain: Option<&str>, mail: &Mail) -> Option<String> {
        let name = self.connection.authenticated.as_deref()?;
        let policy = self.policy();
        let domain = domain
            .or(mail.personality.domain.as_deref())
            .unwrap_or(&policy.options().qualify_domain);
        let address = user::mailbox(name, domain);
        // Use other characters than ASCII only in a message that needs SMTPUTF8 anyway.
        let international = mail.parameters.smtputf8 && !mail.transaction.sender.is_ascii();
        Some(if international { address } else { user::ascii(&address).into_owned() })
    }

    fn spool_failed(&self, mail: &Mail, error: AcceptError) -> Reply {
        tracing::warn!(%error, "message rejected temporarily");
        let reply = Failure::from(error).reply();
        self.reject("data", mail, &reply, "");
        reply
    }

    pub(super) fn reject_content(&self, receiving: &Receiving, reply: &Reply) {
        self.reject("data", &receiving.mail, reply, &receiving.content.facts.message_id);
    }

    fn reject(&self, stage: &'static str, mail: &Mail, reply: &Reply, message_id: &str) {
        let recipient = match mail.recipients.as_slice() {
            [only] => Some(only.address.as_str()),
            _ => None,
        };
        let sender = Some(mail.transaction.sender.as_str());
        self.note_rejection_for(
            &Rejection { stage, sender, recipient, reply },
            &mail.recipients,
            message_id,
        );
    }

    /// Ends the session of a client that is far beyond the limit, because reading on would be
    /// useless.
    async fn hopeless(&mut self, mut receiving: Box<Receiving>) -> Result<State, Lost> {
        self.tap.end_of_content(names(&self.connection));
        receiving.abort().await;
        let failure = receiving.content.failure().unwrap_or(&Failure::TooBig);
        let reply = failure.reply().closing();
        self.reject_content(&receiving, &reply);
        self.say(reply, State::Closed).await
    }

    /// Handles complete content: the decision, the commit, and the reply.
    async fn finish(&mut self, mut receiving: Box<Receiving>) -> Result<State, Lost> {
        let dot = self.front.clock.instant();
        self.tap.end_of_content(names(&self.connection));
        receiving.content.finish().await;
        self.wire.shrink();
        self.tally.messages += 1;
        self.tally.idle_commands = 0;
        let outcome = match receiving.content.failure() {
            Some(failure) => {
                if let Failure::Spool(error) = failure {
                    tracing::warn!(%error, "message rejected temporarily");
                }
                Err(failure.reply())
            }
            None => self.decide(&mut receiving).await,
        };
        let Answer { each, last: reply } = match outcome {
            Ok(answer) => answer,
            Err(reply) => {
                receiving.abort().await;
                self.reject_content(&receiving, &reply);
                Answer { each: Vec::new(), last: reply }
            }
        };
        if !each.is_empty() {
            self.add(Reply::plain(353, "A reply for each recipient follows")).await?;
            for reply in each {
                self.add(reply).await?;
            }
        }
        self.count_act(&receiving.mail.transaction.sender, &reply, receiving.bad_mail);
        let elapsed = self.front.clock.instant().saturating_duration_since(dot);
        metrics::histogram!("ppsw_smtp_message_seconds").record(elapsed.as_secs_f64());
        self.say(reply, State::Ready).await
    }
}

/// Rewrites the envelope. As in Exim, the rules have seen the addresses as the client gave them,
/// and everything after this sees the new ones.
fn rewrite_envelope(mail: &mut Mail, policy: &dyn Policy) -> Vec<Rewriting> {
    let mut done = Vec::new();
    let mut rewrite = |address: &mut String, place| {
        if let Some(rewriting) = policy.rewrite(address, place) {
            address.clone_from(&rewriting.new);
            done.push(rewriting);
        }
    };
    rewrite(&mut mail.transaction.sender, AddressPlace::EnvelopeSender);
    for recipient in &mut mail.recipients {
        rewrite(&mut recipient.address, AddressPlace::EnvelopeRecipient);
    }
    done
}

/// Refuses content without a recipient (RFC 5321 §3.3).
fn no_recipients(mail: &Mail) -> Option<Reply> {
    if !mail.recipients.is_empty() || mail.discarded > 0 {
        None
    } else if mail.refused {
        Some(Reply::new(554, reply::BAD_COMMAND, "No valid recipients"))
    } else {
        Some(Reply::new(503, reply::BAD_COMMAND, "Recipients must come first"))
    }
}
