//! MAIL and RCPT.

use ppsw_mail::smtp::{
    address::Path,
    command::{CommandError, MailParameters, RcptParameters},
    reply::{self, Reply},
};
use ppsw_policy::{Extension, Personality, Service, Stage, Submission, Transaction, Verdict};
use ppsw_spool::queue::Recipient;

use super::{Hello, Session, State, groups::Groups, refusal};
use crate::{
    auth::verify::SpfCheck,
    smtp::{Rejection, content::Failure, front_end::OpenTransaction, wire::Lost},
};

/// Recipients of one message: RFC 5321 §4.5.3.1.8 requires at least 100, and one log entry must
/// hold them all.
pub(crate) const RECIPIENTS_MAX: usize = 1_000;

/// Refused recipients after which a session ends: enough for a list with some dead members, but not
/// for a dictionary attack.
const SESSION_REFUSED_RECIPIENTS_MAX: u32 = 200;

/// Messages of one session, so that nobody has a slot for ever. A busy relay sends far fewer over
/// one connection.
pub(super) const SESSION_MESSAGES_MAX: u32 = 100_000;

/// A transaction before its content arrives.
pub(super) struct Mail {
    /// The part that the rules see.
    pub(super) transaction: Transaction,
    pub(super) parameters: MailParameters,
    pub(super) recipients: Vec<Recipient>,
    pub(super) groups: Groups,
    /// Whether recipients were refused. If none was accepted, the reply to DATA depends on it.
    pub(super) refused: bool,
    /// Accept the message, but discard it.
    pub(super) discard: bool,
    /// Number of recipients that were accepted and discarded.
    pub(super) discarded: usize,
    /// How to fix up the header, if a rule said so.
    pub(super) submission: Option<Submission>,
    /// The personality when the transaction began. Its limits apply until the end.
    pub(super) personality: Personality,
    /// Started at `MAIL`, if rules may need its result.
    pub(super) spf: Option<SpfCheck>,
    _open: OpenTransaction,
}

impl Session {
    /// MAIL FROM.
    pub(super) async fn mail(
        &mut self,
        sender: Path,
        parameters: MailParameters,
        state: State,
    ) -> Result<State, Lost> {
        match state {
            State::Ready => {}
            State::Fresh => return self.out_of_sequence("Say HELO or EHLO first", state).await,
            _ => return self.out_of_sequence("Sender already given", state).await,
        }
        self.look_up_ends();
        self.milter_refusal = None;
        if self.tally.messages >= SESSION_MESSAGES_MAX {
            let reply = Reply::new(421, reply::POLICY_LATER, "Too many messages in one session");
            return self.say(reply.closing(), State::Closed).await;
        }
        if let Some(reply) = self.mail_parameters_refused(&sender, &parameters) {
            return self.protocol_error(reply, State::Ready).await;
        }
        let sender = match sender {
            Path::Mailbox(address) => address,
            Path::Null | Path::Postmaster => String::new(),
        };
        let limit = self.personality.size_limit;
        let declared = parameters.size;
        let transaction = Transaction {
            sender,
            sender_was_bare: parameters.was_bare,
            size_declared: declared,
            ..Transaction::default()
        };
        if declared.is_some_and(|size| size > limit) {
            let text = format!("Message is larger than {limit} bytes");
            let reply = Reply::new(552, reply::TOO_BIG, text);
            return self.mail_rejected(&transaction, reply).await;
        }
        // Before the rules are asked, and before the client sends a message that cannot be stored
        // (RFC 1870 §6.1).
        if let Err(error) = self.front.intake.check(declared.unwrap_or(0)) {
            return self.mail_rejected(&transaction, Failure::from(error).reply()).await;
        }
        self.expect_rates(&transaction);
        let decision = self.check(Stage::Mail, &transaction).await;
        if let Some(reply) = refusal(&decision, 550, 451) {
            // Boxed, so that the future of every session does not grow.
            let reply = Box::pin(self.spare(reply, &transaction.sender, None)).await;
            return self.mail_rejected(&transaction, reply).await;
        }
        if let Some(reply) = self.ask_milters_about_sender(&transaction.sender, &parameters).await {
            return self.mail_rejected(&transaction, reply).await;
        }
        self.tally.idle_commands = 0;
        let needs_spf = self.policy().authenticates_senders(&self.personality.acl);
        let spf = needs_spf.then(|| self.start_spf(&transaction.sender));
        let mail = Mail {
            transaction,
            parameters,
            recipients: Vec::new(),
            groups: Groups::default(),
            refused: false,
            discard: decision.verdict == Verdict::Discard,
            discarded: 0,
            submission: decision.submission,
            personality: self.personality.clone(),
            spf,
            _open: OpenTransaction::new(&self.front),
        };
        let reply = Reply::new(250, reply::SENDER_OK, "Sender OK");
        self.say(reply, State::Envelope(Box::new(mail))).await
    }

    async fn mail_rejected(
        &mut self,
        transaction: &Transaction,
        reply: Reply,
    ) -> Result<State, Lost> {
        self.note_rejection(&Rejection {
            stage: "mail",
            sender: Some(&transaction.sender),
            recipient: None,
            reply: &reply,
        });
        self.count_act(&transaction.sender, &reply, None);
        self.say(reply, State::Ready).await
    }

    /// Refuses parameters of extensions that were not offered, and addresses that need an extension
    /// that the client did not ask for.
    fn mail_parameters_refused(&self, sender: &Path, parameters: &MailParameters) -> Option<Reply> {
        let MailParameters {
            size,
            eight_bit,
            smtputf8,
            requires_tls,
            prdr,
            auth,
            return_headers_only,
            envelope_id,
            was_bare: _,
        } = parameters;
        let extended = size.is_some()
            || eight_bit.is_some()
            || *smtputf8
            || *prdr
            || return_headers_only.is_some()
            || envelope_id.is_some();
        let used = [
            (Extension::Size, size.is_some()),
            (Extension::EightBitMime, eight_bit.is_some()),
            (Extension::SmtpUtf8, *smtputf8),
            (Extension::Dsn, return_headers_only.is_some() || envelope_id.is_some()),
            (Extension::Auth, auth.is_some()),
        ];
        if (self.hello == Hello::Helo && extended)
            || used.into_iter().any(|(extension, is_used)| is_used && self.hides(extension))
            || (*requires_tls && !self.offers_requiretls())
            || (*prdr && !self.offers_prdr())
            // AUTH is offered over TLS, and to clients that may name their users.
            || (auth.is_some() && self.connection.tls.is_none() && !self.is_trusted())
        {
            return Some(CommandError::UnknownParameter("MAIL").reply());
        }
        needs_smtputf8(sender, *smtputf8)
    }

    /// RCPT TO.
    pub(super) async fn rcpt(
        &mut self,
        recipient: Path,
        parameters: RcptParameters,
        state: State,
    ) -> Result<State, Lost> {
        let mut mail = match state {
            State::Envelope(mail) => mail,
            State::Fresh | State::Ready => {
                if let Some(reply) = self.milter_refusal.clone() {
                    return self.say(reply, state).await;
                }
                return self.out_of_sequence("Sender must come first", state).await;
            }
            _ => return self.out_of_sequence("Recipients must come before content", state).await,
        };
        self.tally.idle_commands = 0;
        let dsn = parameters.notify.is_some() || parameters.original.is_some();
        if dsn && (self.hello == Hello::Helo || self.hides(Extension::Dsn)) {
            let reply = CommandError::UnknownParameter("RCPT").reply();
            return self.protocol_error(reply, State::Envelope(mail)).await;
        }
        if let Some(reply) = needs_smtputf8(&recipient, mail.parameters.smtputf8) {
            return self.protocol_error(reply, State::Envelope(mail)).await;
        }
        if mail.recipients.len() + mail.discarded >= RECIPIENTS_MAX {
            let text = "Too many recipients; send the others in another transaction";
            let reply = Reply::new(452, reply::TOO_MANY_RECIPIENTS, text);
            return self.say(reply, State::Envelope(mail)).await;
        }
        let address = match recipient {
            Path::Mailbox(address) => address,
            Path::Null | Path::Postmaster => {
                format!("postmaster@{}", self.policy().options().qualify_domain)
            }
        };
        let reply = self.check_recipient(&mut mail, address, parameters).await;
        if self.tally.refused_recipients > SESSION_REFUSED_RECIPIENTS_MAX {
            self.say(reply, State::Closed).await?;
            let reply = Reply::new(421, reply::POLICY_LATER, "Too many unacceptable recipients");
            return self.say(reply.closing(), State::Closed).await;
        }
        self.say(reply, State::Envelope(mail)).await
    }

    /// Asks the rules about one recipient, and keeps it if they agree.
    async fn check_recipient(
        &mut self,
        mail: &mut Mail,
        address: String,
        parameters: RcptParameters,
    ) -> Reply {
        mail.transaction.recipient = Some(address.clone());
        mail.transaction.recipient_was_bare = parameters.was_bare;
        mail.transaction.recipients_accepted = mail.recipients.len() + mail.discarded;
        let decision = self.check(Stage::Rcpt, &mail.transaction).await;
        let checked = mail.transaction.recipient.take();
        let recipient = Recipient {
            address,
            notify: parameters.notify.unwrap_or_default(),
            original: parameters.original.unwrap_or_default(),
        };
        if let Some(reply) = refusal(&decision, 550, 451) {
            let sender = &mail.transaction.sender;
            let reply = Box::pin(self.spare(reply, sender, Some(&recipient.address))).await;
            self.ask_milters_about_recipient(mail, &recipient, Some(&reply)).await;
            return self.recipient_rejected(mail, &recipient.address, reply);
        }
        mail.submission = decision.submission.or_else(|| mail.submission.take());
        if decision.verdict == Verdict::Discard {
            mail.discarded += 1;
            mail.groups.add_discarded();
        } else {
            if self.needs_other_sender(mail, &recipient.address) {
                let text = "Mail to SRS addresses needs a transaction of its own";
                return Reply::new(452, reply::TOO_MANY_RECIPIENTS, text);
            }
            // Mail programs show 452 as an error.
            let submits = mail.submission.is_some() || self.connection.service != Service::Smtp;
            if !mail.groups.has_room(&decision.settings, mail.parameters.prdr || submits) {
                let text =
                    "Recipient has different filter settings; send to it in another transaction";
                return Reply::new(452, reply::TOO_MANY_RECIPIENTS, text);
            }
            // Milters come last, because they cannot be told that a recipient does not count.
            if let Some(reply) = self.ask_milters_about_recipient(mail, &recipient, None).await {
                return self.recipient_rejected(mail, &recipient.address, reply);
            }
            mail.groups.add(decision.settings);
            mail.recipients.push(recipient);
        }
        mail.transaction.recipients_accepted = mail.recipients.len() + mail.discarded;
        mail.transaction.last_recipient = checked;
        Reply::new(250, reply::RECIPIENT_OK, "Recipient OK")
    }

    fn recipient_rejected(&mut self, mail: &mut Mail, address: &str, reply: Reply) -> Reply {
        mail.refused = true;
        self.tally.refused_recipients += 1;
        self.note_rejection(&Rejection {
            stage: "rcpt",
            sender: Some(&mail.transaction.sender),
            recipient: Some(address),
            reply: &reply,
        });
        self.count_act(&mail.transaction.sender, &reply, None);
        reply
    }
}

/// Refuses an address that is not ASCII in a transaction without SMTPUTF8 (RFC 6531 §3.5).
fn needs_smtputf8(path: &Path, smtputf8: bool) -> Option<Reply> {
    match path {
        Path::Mailbox(address) if !smtputf8 && !address.is_ascii() => Some(Reply::new(
            553,
            reply::NEEDS_SMTPUTF8,
            "Address is not ASCII: MAIL needs the SMTPUTF8 parameter",
        )),
        _ => None,
    }
}
