//! An SMTP session without a network.
//!
//! [`Session`] is a [`Driver`] for the same [`Dialogue`] and [`MailTransaction`] that the server
//! uses, so it applies the same rules. The TLS handshake is assumed, and no message is stored.
//!
//! Recipients can have personal filter settings, so one message may have several results.
//! Recipients with the same settings form a *group*, and the rules for the content run once for
//! each group. Groups that reach the same result are merged into a [`Part`].

use std::sync::Arc;

use ppsw_base::{Clock as _, MessageId, SystemClock};
use ppsw_mail::{
    message::{header_and_body, scan_header},
    smtp::{
        address::Path,
        command::{self, Command, MailParameters, RcptParameters},
        reply::{self, Reply},
    },
};
use ppsw_proto::control as pb;

use super::content::{Content, OfflineChecks};
use crate::{
    Configuration, Connection, Decision, Edit, EvaluationContext, Place, Stage, Transaction,
    Verdict,
    transaction::{
        Dialogue, Driver, ExceededLimit, FinalReplies, HEADER_BYTES_MAX, MailTransaction, Part,
        Refusal,
    },
    wire,
};

/// The id of every message.
const MESSAGE_ID: MessageId = MessageId { second: 0, counter: 0, node: 0 };

/// A session of one client.
#[derive(Debug)]
pub struct Session<'a> {
    configuration: &'a Configuration,
    context: &'a EvaluationContext,
    dialogue: Dialogue,
    mail: Option<Box<MailTransaction>>,
    /// The rule that decided the most recent stage, or `None` if no rule did.
    pub(super) rule: Option<Place>,
    /// The rule that has discarded the whole message, or else the first one that has discarded a
    /// recipient. The client sees a discard as a success, so later stages still run and overwrite
    /// `rule`. This field lets the simulator name the cause afterwards.
    pub(super) discarding_rule: Option<Place>,
    /// The relay guard's notes on the last message, if it applies to that.
    pub(super) judged: Option<Vec<ppsw_base::JudgedRecipient>>,
    /// The explanations that have not been taken yet, or `None` if none are being recorded.
    explained: Option<Vec<pb::ExplainedStage>>,
}

impl<'a> Driver for Session<'a> {
    type Policy = &'a Configuration;

    fn policy(&self) -> Self::Policy {
        self.configuration
    }

    fn dialogue(&mut self) -> &mut Dialogue {
        &mut self.dialogue
    }

    fn dialogue_and_context(&mut self) -> (&mut Dialogue, &EvaluationContext) {
        (&mut self.dialogue, self.context)
    }

    async fn check(&mut self, stage: Stage, facts: &Transaction) -> Decision {
        let connection = &mut self.dialogue.connection;
        let decision = if let Some(explained) = &mut self.explained {
            let (decision, explanation) =
                Box::pin(self.configuration.explain(stage, connection, facts, self.context)).await;
            explained.push(wire::stage(explanation, &decision));
            decision
        } else {
            Box::pin(self.configuration.check(stage, connection, facts, self.context)).await
        };

        self.rule.clone_from(&decision.rule);
        let discards =
            decision.verdict == Verdict::Discard || decision.edits.contains(&Edit::Discard);
        if discards
            && decision.rule.is_some()
            && (stage != Stage::Rcpt || self.discarding_rule.is_none())
        {
            self.discarding_rule.clone_from(&decision.rule);
        }
        decision
    }
}

impl<'a> Session<'a> {
    /// Begins a session whose rules get their answers from `context`.
    pub fn new(
        configuration: &'a Configuration,
        context: &'a EvaluationContext,
        connection: Connection,
    ) -> Self {
        let mut session = Self {
            configuration,
            context,
            dialogue: Dialogue::new(connection),
            mail: None,
            rule: None,
            discarding_rule: None,
            judged: None,
            explained: None,
        };
        // The addresses at the two ends of the connection select the personality, and with it the
        // host name, the ACL and the limits of this session.
        Dialogue::look_up_ends(&mut session);
        session
    }

    /// Returns the explanations since the last call. The first call starts to record them.
    pub fn explanations(&mut self) -> Vec<pb::ExplainedStage> {
        self.explained.replace(Vec::new()).unwrap_or_default()
    }

    /// Returns the banner, or the refusal of the connection.
    pub async fn connect(&mut self) -> Reply {
        let banner = format!("{} ESMTP ppswitch", self.dialogue.personality.name);
        match Dialogue::connect(self).await {
            Ok(Some(more)) => Reply::plain(220, format!("{banner}\n{more}")),
            Ok(None) => Reply::plain(220, banner),
            Err(refusal) => refusal,
        }
    }

    /// Answers a command. There is a second reply if the session ends at one of its limits. After
    /// `354`, [`Self::content`] must follow.
    pub async fn command(&mut self, line: &str) -> (Reply, Option<Reply>) {
        match self.execute(line.as_bytes()).await {
            Ok(reply) => (reply, None),
            // A session has separate limits for refused recipients and for protocol errors. Once
            // one is exceeded, these calls return a further reply that closes the connection.
            Err(Refusal::Policy(reply)) => (reply, self.dialogue.too_many_refusals()),
            Err(Refusal::Protocol(reply)) => {
                let reply = Dialogue::reply_to_mistake(self, reply).await;
                let closing = if reply.closes() { None } else { self.dialogue.count_error() };
                (reply, closing)
            }
        }
    }

    /// Parses and runs one command. The caller applies the session's limits to a refusal.
    async fn execute(&mut self, line: &[u8]) -> Result<Reply, Refusal> {
        let verb = command::verb(line);
        let in_transaction = self.mail.is_some();
        match Dialogue::parse(self, verb, line).await? {
            Command::Ehlo(name) | Command::Helo(name) => {
                self.mail = None;
                // A new greeting aborts the open transaction, as `RSET` does (RFC 5321 §4.1.4). The
                // variables that rules have set for that message must go with it.
                let greeted = Dialogue::hello(self, name, verb == "EHLO").await;
                if in_transaction {
                    self.dialogue.connection.forget_message();
                }
                greeted.map(|()| Reply::plain(250, "Hello")).map_err(Refusal::Policy)
            }
            Command::StartTls => {
                // `Some(())` stands in for the TLS acceptor of a real server.
                self.dialogue.may_start_tls(in_transaction, Some(()))?;
                let reply = Dialogue::start_tls(self).await.map_err(Refusal::Policy)?;
                self.dialogue.connection.tls = Some("assumed".to_owned());
                self.dialogue.forget_plaintext();
                Ok(reply)
            }
            Command::Mail { sender, parameters } => {
                let (mail, reply) =
                    MailTransaction::begin(self, in_transaction, sender, parameters).await?;
                self.mail = Some(mail);
                Ok(reply)
            }
            Command::Rcpt { recipient, parameters } => {
                let mut mail = self.take_transaction()?;
                // The transaction borrows the whole session as its driver, so it cannot stay in
                // `self.mail` during the call. It is put back even if the recipient is refused.
                let added = mail.add_recipient(self, recipient, parameters).await;
                self.mail = Some(mail);
                added
            }
            Command::Data => self.begin_data().await,
            Command::Rset => {
                self.mail = None;
                Ok(self.dialogue.reset())
            }
            Command::Quit => Ok(Reply::new(221, reply::OK, "Closing connection").closing()),
            other @ (Command::Noop | Command::Help | Command::Vrfy | Command::Xforward) => {
                Ok(Dialogue::inform(&other))
            }
            Command::Auth { .. } | Command::Bdat { .. } => {
                let text = "This command is not simulated offline: use --auth, or DATA";
                Err(Refusal::Policy(Reply::new(502, reply::BAD_COMMAND, text)))
            }
        }
    }

    /// Answers `DATA`. A refusal by the rules ends the transaction.
    async fn begin_data(&mut self) -> Result<Reply, Refusal> {
        if let Some(reply) = self.mail.as_ref().and_then(|mail| mail.lacks_recipients()) {
            return Err(Refusal::Protocol(reply));
        }
        let mut mail = self.take_transaction()?;
        if let Err(reply) = mail.predata(self).await {
            self.dialogue.connection.forget_message();
            return Err(Refusal::Policy(reply));
        }
        self.mail = Some(mail);
        Ok(MailTransaction::prompt())
    }

    /// Takes the open transaction, or refuses a command that needs one.
    fn take_transaction(&mut self) -> Result<Box<MailTransaction>, Refusal> {
        self.mail.take().ok_or_else(|| Refusal::Protocol(MailTransaction::missing()))
    }

    /// Answers the end of a message.
    pub async fn content(&mut self, content: &Content) -> FinalReplies {
        let (mail, parts) = match self.finish(content, content.bytes.len() as u64).await {
            Ok(decided) => decided,
            Err(refusal) => return refusal.into(),
        };

        // Each group of recipients gets its own reply: success, unless its part was refused.
        let mut replies = vec![MailTransaction::stored(MESSAGE_ID); mail.groups.count()];
        for part in &parts {
            if let Err(refusal) = &part.fate {
                part.groups.iter().for_each(|group| replies[*group] = refusal.clone());
            }
        }
        mail.final_replies(parts.len(), &replies)
    }

    /// Ends the transaction, and returns it with the decision for each of its parts.
    ///
    /// `size` is separate from `content`, because an envelope may state the size of a message
    /// without providing its text. The error is the single reply for a message that is refused as a
    /// whole: for example, it exceeds a limit, or the rules refuse all of its parts.
    pub(super) async fn finish(
        &mut self,
        content: &Content,
        size: u64,
    ) -> Result<(Box<MailTransaction>, Vec<Part>), Reply> {
        let mut mail = self.mail.take().ok_or_else(MailTransaction::missing)?;
        let parts = self.decide(&mut mail, content, size).await;
        let connection = &self.dialogue.connection;
        self.judged = self.configuration.guards(connection).then(|| connection.judged.clone());
        self.dialogue.count_message();
        self.dialogue.connection.forget_message();
        let parts = parts.map_err(ExceededLimit::reply)?;
        match mail.common_refusal(&parts) {
            Some(refusal) => Err(refusal),
            None => Ok((mail, parts)),
        }
    }

    /// Checks a message against the limits, edits its header, and runs the rules for its content.
    /// Each resulting [`Part`] holds the decision for some groups of recipients.
    async fn decide(
        &mut self,
        mail: &mut MailTransaction,
        content: &Content,
        size: u64,
    ) -> Result<Vec<Part>, ExceededLimit> {
        let host_name = self.dialogue.personality.name.clone();
        let now = SystemClock.now();
        let (editor, needs) = mail.begin_content(self, MESSAGE_ID, &host_name, now).await;

        if size > self.dialogue.personality.size_limit {
            return Err(ExceededLimit::Size);
        }
        let (fields, _) = header_and_body(&content.bytes);
        if fields.len() > HEADER_BYTES_MAX {
            return Err(ExceededLimit::HeaderSize);
        }
        let mut header = editor.edit(fields.to_vec(), scan_header(fields));
        if let Some(limit) = ExceededLimit::of_header(&header.facts) {
            return Err(limit);
        }

        // `needs` is `None` if no rule inspects or changes the message, which then needs no scan.
        let checks = needs.map(|needs| {
            let origin = mail.origin(&self.dialogue);
            let trace = mail.trace(
                &self.dialogue,
                self.configuration,
                &origin,
                &host_name,
                MESSAGE_ID,
                now,
            );
            let is_bounce = mail.facts.sender.is_empty();
            Arc::new(OfflineChecks::new(content, is_bounce, trace, header.take_fields(), &needs))
                as _
        });
        Ok(mail.decide(self, &mut header, size, checks, None).await)
    }

    /// Whether the current message will be delivered to a recipient.
    #[cfg(test)]
    pub(crate) fn has_recipient(&self, address: &str) -> bool {
        let mail = self.mail.as_ref().filter(|mail| !mail.is_discarded());
        mail.is_some_and(|mail| mail.recipients.iter().any(|it| it.address == address))
    }

    /// Whether a new client gets a recipient accepted, and not discarded.
    ///
    /// The check for open relays calls this with names and addresses that it has made up. They
    /// bypass the command parser, because a syntax error in one of them would look like a refusal,
    /// and hide the fact that the rules would have relayed the mail.
    pub(crate) async fn admits(mut self, helo: &str, sender: &str, recipient: &str) -> bool {
        if Dialogue::connect(&mut self).await.is_err()
            || Dialogue::hello(&mut self, helo, /* EHLO */ true).await.is_err()
        {
            return false;
        }

        let smtputf8 = !sender.is_ascii() || !recipient.is_ascii();
        let parameters = MailParameters { smtputf8, ..MailParameters::default() };
        let sender = Path::Mailbox(sender.to_owned());
        let begun =
            MailTransaction::begin(&mut self, /* in_transaction */ false, sender, parameters).await;
        let Ok((mut mail, _)) = begun else { return false };
        let recipient = Path::Mailbox(recipient.to_owned());
        let added = mail.add_recipient(&mut self, recipient, RcptParameters::default()).await;
        added.is_ok() && !mail.is_discarded()
    }
}
