//! An SMTP session without a network: the commands for which rules run, in their order.

use std::sync::Arc;

use ppsw_mail::{
    message::Authors,
    smtp::{
        address::Path,
        command::{self, Command, MailParameters},
        reply::{self, Reply},
    },
};
use ppsw_proto::control as pb;
use ppsw_spool::queue::SenderKind;

use super::content::{Content, OfflineChecks};
use crate::{
    AddressPlace, Configuration, Connection, Decision, Edit, EvaluationContext, Personality, Place,
    Stage, Transaction, Verdict, wire,
};

/// A session of one client. It has no limits on errors, recipients or time.
#[derive(Debug)]
pub struct Session<'a> {
    configuration: &'a Configuration,
    context: &'a EvaluationContext,
    connection: Connection,
    message: Option<Message>,
    /// Explanations since they were last taken, if they are wanted.
    explained: Option<Vec<pb::ExplainedStage>>,
}

/// A transaction, and what the rules have decided about it.
#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) transaction: Transaction,
    /// The accepted recipients in their order. After DATA, they are rewritten.
    pub(super) recipients: Vec<Accepted>,
    /// The rule that discards the whole message.
    pub(super) discarded: Option<Place>,
    pub(super) kind: Option<SenderKind>,
    pub(super) edits: Vec<Edit>,
}

#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) address: String,
    pub(super) rule: Place,
    pub(super) is_discarded: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        configuration: &'a Configuration,
        context: &'a EvaluationContext,
        connection: Connection,
    ) -> Self {
        Self { configuration, context, connection, message: None, explained: None }
    }

    /// Returns the explanations since the last call. The first call starts to record them.
    pub fn explanations(&mut self) -> Vec<pb::ExplainedStage> {
        self.explained.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn personality(&self) -> Personality {
        self.configuration.personality_of(self.connection.ends())
    }

    /// Returns the banner, or the refusal of the connection.
    pub async fn connect(&mut self) -> Reply {
        match self.check(Stage::Connect, &Transaction::default()).await.refusal(554, 421) {
            Some(refusal) => refusal.closing(),
            None => Reply::plain(220, format!("{} ESMTP ppswitch", self.personality().name)),
        }
    }

    /// Answers a command. After `354`, [`Self::content`] must follow.
    pub async fn command(&mut self, line: &str) -> Reply {
        let client = self.connection.client.ip();
        let is_relay_host = self.configuration.is_reserve_host(client);
        let personality = self.personality();
        let bare = personality.takes_bare_addresses(is_relay_host);
        let is_ours = is_relay_host || self.connection.authenticated.is_some();
        let qualifies = match command::verb(line.as_bytes()) {
            "MAIL" => is_ours || personality.qualify.senders,
            _ => is_ours || personality.qualify.recipients,
        };
        let domain = qualifies.then_some(&*self.configuration.options().qualify_domain);
        let command = match command::parse_qualifying(line.as_bytes(), bare, domain) {
            Ok(command) => command,
            Err(error) => return error.reply(),
        };
        let answer = match command {
            Command::Ehlo(name) | Command::Helo(name) => self.hello(name).await,
            Command::StartTls => self.start_tls().await,
            Command::Mail { sender, parameters } => self.mail(sender, &parameters).await,
            Command::Rcpt { recipient, parameters } => {
                self.rcpt(recipient, parameters.was_bare).await
            }
            Command::Data => self.data().await,
            Command::Rset => {
                self.reset();
                Ok(Reply::new(250, reply::OK, "Reset"))
            }
            Command::Quit => Ok(Reply::new(221, reply::OK, "Closing connection").closing()),
            Command::Noop | Command::Help | Command::Vrfy => Ok(Reply::new(250, reply::OK, "OK")),
            Command::Auth { .. } | Command::Bdat { .. } => {
                let text = "This command is not simulated offline: use --auth, or DATA";
                Err(Reply::new(502, reply::BAD_COMMAND, text))
            }
        };
        answer.unwrap_or_else(|refusal| refusal)
    }

    /// Answers the end of a message.
    pub async fn content(&mut self, content: &Content) -> Reply {
        let size = content.bytes.len() as u64;
        let accepted = self.finish(content, size).await;
        accepted.map_or_else(|refusal| refusal, |_| Reply::new(250, reply::OK, "OK"))
    }

    async fn hello(&mut self, name: &str) -> Result<Reply, Reply> {
        self.reset();
        let before = self.connection.helo.replace(name.to_owned());
        let decision = self.check(Stage::Helo, &Transaction::default()).await;
        if let Some(refusal) = decision.refusal(550, 450) {
            self.connection.helo = before;
            return Err(refusal);
        }
        Ok(Reply::plain(250, "Hello"))
    }

    async fn start_tls(&mut self) -> Result<Reply, Reply> {
        let decision = self.check(Stage::Starttls, &Transaction::default()).await;
        decision.refusal(554, 454).map_or(Ok(()), Err)?;
        self.reset();
        (self.connection.tls, self.connection.helo) = (Some("assumed".to_owned()), None);
        Ok(Reply::new(220, reply::OK, "Ready to start TLS"))
    }

    async fn mail(&mut self, sender: Path, parameters: &MailParameters) -> Result<Reply, Reply> {
        let (size, sender_was_bare) = (parameters.size, parameters.was_bare);
        match (&self.connection.helo, &self.message) {
            (None, _) => return Err(out_of_sequence("Say HELO or EHLO first")),
            (_, Some(_)) => return Err(out_of_sequence("Sender already given")),
            _ => self.check_size(size.unwrap_or(0))?,
        }
        let sender = if let Path::Mailbox(address) = sender { address } else { String::new() };
        let transaction =
            Transaction { sender, sender_was_bare, size_declared: size, ..Transaction::default() };
        let mut message = Message { transaction, ..Message::default() };
        self.check_message(Stage::Mail, &mut message).await?;
        self.message = Some(message);
        Ok(Reply::new(250, reply::SENDER_OK, "Sender OK"))
    }

    async fn rcpt(&mut self, recipient: Path, was_bare: bool) -> Result<Reply, Reply> {
        let mut message = self.take_message()?;
        let address = match recipient {
            Path::Mailbox(address) => address,
            _ => format!("postmaster@{}", self.configuration.options().qualify_domain),
        };
        message.transaction.recipient = Some(address.clone());
        message.transaction.recipient_was_bare = was_bare;
        let decision = self.check(Stage::Rcpt, &message.transaction).await;
        message.transaction.recipient = None;
        let refusal = decision.refusal(550, 451);
        if refusal.is_none() {
            let is_discarded = decision.verdict == Verdict::Discard;
            let rule = decision.rule.unwrap_or_default();
            message.transaction.last_recipient = Some(address.clone());
            message.recipients.push(Accepted { address, rule, is_discarded });
            message.transaction.recipients_accepted += 1;
            message.transaction.settings = decision.settings;
        }
        self.message = Some(message);
        refusal.map_or_else(|| Ok(Reply::new(250, reply::RECIPIENT_OK, "Recipient OK")), Err)
    }

    async fn data(&mut self) -> Result<Reply, Reply> {
        if self.message.as_ref().is_some_and(|message| message.recipients.is_empty()) {
            return Err(Reply::new(554, reply::BAD_COMMAND, "No valid recipients"));
        }
        let mut message = self.take_message()?;
        let checked = self.check_message(Stage::Predata, &mut message).await;
        checked.inspect_err(|_| self.reset())?;
        let first = message.recipients.first().map_or("", |first| &first.address);
        let (configuration, sender) = (self.configuration, &message.transaction.sender);
        let kind = configuration.sender_kind(&mut self.connection, sender, first, self.context);
        message.kind = Some(kind.await);
        let rewrite = |address: &mut String, place| {
            if let Some(rewriting) = configuration.rewrite(address, place) {
                *address = rewriting.new;
            }
        };
        rewrite(&mut message.transaction.sender, AddressPlace::EnvelopeSender);
        for recipient in &mut message.recipients {
            rewrite(&mut recipient.address, AddressPlace::EnvelopeRecipient);
        }
        self.message = Some(message);
        Ok(Reply::plain(354, "End with a dot on a line by itself"))
    }

    /// Runs the rules for the content, and returns the message if they accept it.
    pub(super) async fn finish(&mut self, content: &Content, size: u64) -> Result<Message, Reply> {
        let mut message = self.take_message()?;
        self.check_size(size).inspect_err(|_| self.reset())?;
        let checks = OfflineChecks::of(content);
        message.transaction.authors = Authors::of(&checks.header);
        message.transaction.size = Some(size);
        message.transaction.checks = Some(Arc::new(checks));
        let checked = self.check_message(Stage::Data, &mut message).await;
        self.reset();
        checked.map(|()| message)
    }

    fn check_size(&self, size: u64) -> Result<(), Reply> {
        let limit = self.personality().size_limit;
        if size <= limit {
            return Ok(());
        }
        Err(Reply::new(552, reply::TOO_BIG, format!("Message is larger than {limit} bytes")))
    }

    /// Runs the rules of a stage whose verdict concerns all recipients.
    async fn check_message(&mut self, stage: Stage, message: &mut Message) -> Result<(), Reply> {
        let decision = self.check(stage, &message.transaction).await;
        decision.refusal(550, 451).map_or(Ok(()), Err)?;
        if decision.verdict == Verdict::Discard || decision.edits.contains(&Edit::Discard) {
            // An action for one recipient can discard the whole message.
            let of_recipient =
                message.recipients.iter().find(|to| to.is_discarded).map(|to| to.rule.clone());
            let rule = message.discarded.take().or(decision.rule).or(of_recipient);
            message.discarded = Some(rule.unwrap_or_default());
        }
        message.edits.extend(decision.edits);
        Ok(())
    }

    async fn check(&mut self, stage: Stage, transaction: &Transaction) -> Decision {
        let Self { configuration, context, connection, explained, .. } = self;
        let Some(explained) = explained else {
            return configuration.check(stage, connection, transaction, context).await;
        };
        let (decision, explanation) =
            configuration.explain(stage, connection, transaction, context).await;
        explained.push(wire::stage(explanation, &decision));
        decision
    }

    fn take_message(&mut self) -> Result<Message, Reply> {
        self.message.take().ok_or_else(|| out_of_sequence("Sender must come first"))
    }

    fn reset(&mut self) {
        self.message = None;
        self.connection.forget_message();
    }
}

fn out_of_sequence(text: &'static str) -> Reply {
    Reply::new(503, reply::BAD_COMMAND, text)
}
