//! Handles the commands `MAIL` and `RCPT`, which build the envelope of a transaction.
//!
//! The two codes passed to `refusal` are the defaults for a permanent and a temporary refusal.
//!
//! The [`Driver`] is the session that runs the transaction. On a real node, its `admit` checks that
//! the message could be stored, `check` runs the policy's rules, and `review` asks the milters. Its
//! `rejected` only reports a refusal that has already been decided.

use ppsw_base::{Recipient, SenderKind};
use ppsw_mail::{
    AddrSpec,
    smtp::{
        address::Path,
        command::{CommandError, MailParameters, RcptParameters},
        reply::{self, Reply},
    },
};

use super::{
    Dialogue, Driver, Groups, MailTransaction, Refusal, SESSION_MESSAGES_MAX, dialogue::closing,
};
use crate::{
    AddressPlace, Configuration, Extension, Service, Settings, Stage, Transaction, Verdict,
    language::list::domain_literal,
};

/// Recipients of one message: RFC 5321 §4.5.3.1.8 requires at least 100, and one log entry must
/// hold them all.
pub const RECIPIENTS_MAX: usize = 1_000;

impl MailTransaction {
    /// Decides about MAIL. `in_transaction` is set if the driver has an open transaction already.
    pub async fn begin(
        driver: &mut impl Driver,
        in_transaction: bool,
        sender: Path,
        parameters: MailParameters,
    ) -> Result<(Box<Self>, Reply), Refusal> {
        let dialogue = driver.dialogue();
        if dialogue.connection.helo.is_none() || dialogue.has_invalid_helo {
            // Boxed, so that the future of every command does not grow.
            Box::pin(Dialogue::check_improper_greeting(driver)).await?;
        }
        if in_transaction {
            return Err(Refusal::out_of_sequence("Sender already given"));
        }

        // The policy may have changed since the last command. Look up again which personality, and
        // so which ACL and limits, it gives to the two IP addresses of this connection.
        Dialogue::look_up_ends(driver);
        if driver.dialogue().messages >= SESSION_MESSAGES_MAX {
            let reply = closing("Too many messages in one session");
            let sender = if let Path::Mailbox(address) = &sender { address.as_str() } else { "" };
            driver.rejected(Stage::Mail, Some(sender), None, &reply);
            return Err(Refusal::Policy(reply));
        }
        if !offers_parameters(driver, &parameters) {
            return Err(Refusal::Protocol(CommandError::UnknownParameter("MAIL").reply()));
        }

        let sender = mailbox(sender, parameters.smtputf8)?.unwrap_or_default();
        let mut mail = Box::new(Self::new(sender, parameters));
        if let Err(reply) = mail.check_sender(driver).await {
            driver.rejected(Stage::Mail, Some(&mail.facts.sender), None, &reply);
            return Err(Refusal::Policy(reply));
        }
        driver.dialogue().note_progress();
        Ok((mail, Reply::new(250, reply::SENDER_OK, "Sender OK")))
    }

    fn new(sender: String, parameters: MailParameters) -> Self {
        Self {
            facts: Transaction {
                sender,
                sender_was_bare: parameters.was_bare,
                size_declared: parameters.size,
                ..Transaction::default()
            },
            parameters,
            recipients: Vec::new(),
            discarded: Vec::new(),
            groups: Groups::default(),
            kind: SenderKind::Stranger,
            rewritten: Vec::new(),
            added: Vec::new(),
            bad_mail: None,
            filtered: false,
            has_refused_recipient: false,
            discard: false,
            submission: None,
            rewriting: <_>::default(),
        }
    }

    /// Returns the reply to a recipient or to content outside a transaction.
    pub fn missing() -> Reply {
        Reply::new(503, reply::BAD_COMMAND, "Sender must come first")
    }

    /// Checks the declared size, runs the rules for MAIL, and keeps their choices for the message.
    async fn check_sender(&mut self, driver: &mut impl Driver) -> Result<(), Reply> {
        let limit = driver.dialogue().personality.size_limit;
        if let Some(size) = self.parameters.size.filter(|size| *size > limit) {
            let text = format!("Message is larger than {limit} bytes");
            let reply = Reply::new(552, reply::TOO_BIG, text);
            return Err(driver.oversized(reply, &self.facts.sender, size));
        }
        driver.admit(&self.facts)?;
        let decision = driver.check(Stage::Mail, &self.facts).await;
        if let Some(reply) = driver.review(self, None, decision.refusal(550, 451)).await {
            return Err(reply);
        }
        self.discard = decision.verdict == Verdict::Discard;
        self.submission = decision.submission;
        self.rewriting = decision.rewriting;
        Ok(())
    }

    /// Decides about RCPT, and keeps the recipient if it is accepted.
    pub async fn add_recipient(
        &mut self,
        driver: &mut impl Driver,
        path: Path,
        parameters: RcptParameters,
    ) -> Result<Reply, Refusal> {
        let dialogue = driver.dialogue();
        dialogue.note_progress();
        let uses_dsn = parameters.notify.is_some() || parameters.original.is_some();
        if uses_dsn && !offers(dialogue, Extension::Dsn) {
            return Err(Refusal::Protocol(CommandError::UnknownParameter("RCPT").reply()));
        }

        // A bare `<postmaster>`, and the postmaster at our own address literal, both stand for the
        // postmaster of `qualify_domain`.
        let given = mailbox(path, self.parameters.smtputf8)?;
        let is_literal_postmaster =
            given.as_ref().is_some_and(|given| is_own_postmaster(driver, given));
        let address = match given {
            Some(given) if !is_literal_postmaster => given,
            _ => format!("postmaster@{}", driver.policy().options().qualify_domain),
        };
        if self.facts.recipients_accepted >= RECIPIENTS_MAX {
            let text = "Too many recipients; send the others in another transaction";
            return Err(self.postpone(driver, &address, text));
        }

        // The facts name the recipient only while the rules run.
        self.facts.recipient = Some(address.clone());
        self.facts.recipient_was_bare = parameters.was_bare || is_literal_postmaster;
        let decision = driver.check(Stage::Rcpt, &self.facts).await;
        let checked_address = self.facts.recipient.take();
        let refusal = decision.refusal(550, 451);
        if refusal.is_none() && decision.submission.is_some() {
            self.submission = decision.submission;
        }

        if decision.verdict == Verdict::Discard {
            self.discard_recipient(driver, address);
        } else {
            if refusal.is_none() {
                self.check_shares_transaction(driver, &address, &decision.recipient_settings)?;
            }
            let mut recipient = Recipient {
                address,
                notify: parameters.notify.unwrap_or_default(),
                original: parameters.original.unwrap_or_default(),
                ..Recipient::default()
            };
            // The driver comes last, because a recipient cannot be withdrawn once the milters have
            // accepted it.
            if let Some(reply) = driver.review(self, Some(&recipient), refusal).await {
                return Err(self.refuse_recipient(driver, checked_address.as_deref(), reply));
            }
            // Record the account that has the address now, since it may later pass to someone else.
            recipient.owner = driver.policy().owner(&recipient.address);
            self.groups.add(decision.recipient_settings);
            self.recipients.push(recipient);
        }

        self.facts.recipients_accepted += 1;
        self.facts.last_recipient = checked_address;
        Ok(Reply::new(250, reply::RECIPIENT_OK, "Recipient OK"))
    }

    /// Records a recipient that is accepted, but will not get the message.
    fn discard_recipient(&mut self, driver: &impl Driver, address: String) {
        self.groups.add_discarded();
        let owner = driver.policy().owner(&address);
        self.discarded.push(Recipient { address, owner, ..Recipient::default() });
    }

    /// Counts and reports the refusal of a recipient.
    fn refuse_recipient(
        &mut self,
        driver: &mut impl Driver,
        address: Option<&str>,
        reply: Reply,
    ) -> Refusal {
        self.has_refused_recipient = true;
        driver.dialogue().refused_recipients += 1;
        driver.rejected(Stage::Rcpt, Some(&self.facts.sender), address, &reply);
        Refusal::Policy(reply)
    }

    /// Checks that a recipient can share the transaction with the earlier ones.
    fn check_shares_transaction(
        &self,
        driver: &mut impl Driver,
        address: &str,
        settings: &Settings,
    ) -> Result<(), Refusal> {
        let Some(first) = self.recipients.first() else { return Ok(()) };
        let policy = driver.policy();
        let dialogue = driver.dialogue();
        // Such mail leaves with the null sender if it is for an SRS address, but keeps its sender
        // otherwise. An envelope has only one sender, so it cannot have both kinds of recipients.
        if self.has_unproven_sender(dialogue)
            && is_srs(&policy, &first.address) != is_srs(&policy, address)
        {
            let text = "Mail to SRS addresses needs a transaction of its own";
            return Err(self.postpone(driver, address, text));
        }

        // Recipients may have different settings if each gets a reply of its own (PRDR). They may
        // also differ in a submission, because mail programs show 452 to their user as an error.
        let is_submission =
            self.submission.is_some() || dialogue.connection.service != Service::Smtp;
        if !self.groups.has_room(settings, self.parameters.prdr || is_submission) {
            let text = "Recipient has different filter settings; send to it in another transaction";
            return Err(self.postpone(driver, address, text));
        }
        Ok(())
    }

    /// Asks the client to send to a recipient in another transaction (RFC 5321 §4.5.3.1.10).
    fn postpone(&self, driver: &impl Driver, address: &str, text: &'static str) -> Refusal {
        let reply = Reply::new(452, reply::TOO_MANY_RECIPIENTS, text);
        driver.rejected(Stage::Rcpt, Some(&self.facts.sender), Some(address), &reply);
        Refusal::Policy(reply)
    }

    /// Whether the message names a sender although the client has not logged in.
    ///
    /// If such mail is for one of our SRS addresses, we pass it on to the address encoded there,
    /// but with the null sender. Otherwise a stranger could use that route to pass SPF for any
    /// domain that lists our hosts.
    pub fn has_unproven_sender(&self, dialogue: &Dialogue) -> bool {
        !self.facts.sender.is_empty() && dialogue.connection.authenticated.is_none()
    }

    /// Whether the message would be accepted, but delivered to nobody.
    pub fn is_discarded(&self) -> bool {
        self.discard || self.recipients.is_empty()
    }
}

/// Whether a recipient is one of our valid addresses of the Sender Rewriting Scheme (SRS).
fn is_srs(policy: &Configuration, recipient: &str) -> bool {
    let rewriting = policy.rewrite(recipient, AddressPlace::EnvelopeRecipient);
    rewriting.is_some_and(|rewriting| rewriting.reverses_srs)
}

/// Whether a recipient is the postmaster at the server's own IP address, and so means
/// `<postmaster>`. A policy whose routers name that address decides for itself.
fn is_own_postmaster(driver: &mut impl Driver, recipient: &str) -> bool {
    let address = AddrSpec::new(recipient);
    recipient.ends_with(']')
        && address.local().eq_ignore_ascii_case("postmaster")
        && domain_literal(address.domain()) == Some(driver.dialogue().connection.server.ip())
        && !driver.policy().routes().names_domain(address.domain())
}

/// Whether all parameters belong to extensions that were offered.
///
/// Each term of the final condition covers one parameter of MAIL, which must be either absent or
/// offered to this client. `REQUIRETLS` also needs the support of every node in the cluster.
fn offers_parameters(driver: &mut impl Driver, parameters: &MailParameters) -> bool {
    if parameters.requires_tls && !driver.supports_requiretls() {
        return false;
    }
    let policy = driver.policy();
    let dialogue = &*driver.dialogue();
    let is_esmtp = dialogue.connection.is_esmtp;
    let uses_dsn = parameters.return_headers_only.is_some() || parameters.envelope_id.is_some();
    (parameters.size.is_none() || offers(dialogue, Extension::Size))
        && (parameters.eight_bit.is_none() || offers(dialogue, Extension::EightBitMime))
        && (!parameters.smtputf8 || offers(dialogue, Extension::SmtpUtf8))
        && (!uses_dsn || offers(dialogue, Extension::Dsn))
        && (!parameters.prdr || (is_esmtp && dialogue.offers_prdr(&policy)))
        && (!parameters.requires_tls || dialogue.offers_requiretls())
        // `AUTH` only informs, so it need not have been offered.
        && (parameters.auth.is_none() || is_esmtp)
}

fn offers(dialogue: &Dialogue, extension: Extension) -> bool {
    dialogue.connection.is_esmtp && !dialogue.hides(extension)
}

/// Returns the address in a path. Without SMTPUTF8, it must be ASCII (RFC 6531 §3.5).
///
/// `None` stands for a path without a full address: the null sender `<>` in MAIL, which is then
/// stored as an empty string, or the bare `<postmaster>` in RCPT.
fn mailbox(path: Path, smtputf8: bool) -> Result<Option<String>, Refusal> {
    let Path::Mailbox(address) = path else { return Ok(None) };
    if !smtputf8 && !address.is_ascii() {
        let text = "Address is not ASCII: MAIL needs the SMTPUTF8 parameter";
        return Err(Refusal::Protocol(Reply::new(553, reply::NEEDS_SMTPUTF8, text)));
    }
    Ok(Some(address))
}
