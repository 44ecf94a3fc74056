//! The steps from DATA to the header that the rules see: rewriting, fix-ups and limits.
//!
//! [`MailTransaction::predata`] decides whether the client may send its message.
//! [`MailTransaction::begin_content`] then rewrites the envelope, and prepares a [`HeaderEditor`].
//! Once the header has arrived, that editor drops unwanted fields, rewrites addresses, and applies
//! the *fix-ups*, which add the fields that a submitted message lacks, such as `Date`.
//!
//! How much may be changed depends on the client. A stranger's signed headers are not rewritten. A
//! reinjected message has been through these steps once already.

use std::ops::Deref;

use ppsw_base::{MessageId, SenderKind, UnixMs};
use ppsw_mail::{
    AddrSpec, ascii_address, escaped_address,
    message::{
        Authors, FromForm, Header, HeaderFacts, LineFolder, RawField, Submitter, TICKET_FIELD,
        field_texts, fields, fix_up, name_and_value, rfc5322_date, scan_header,
    },
    smtp::reply::{self, Reply},
};

use super::{Dialogue, Driver, MailTransaction, Stamp, StampKey, user};
use crate::{
    AddressPlace, Configuration, ContentNeeds, Options, Rewriting, RuleSet, Stage, Verdict,
    configuration::outgoing::SignedNames, tables::Awaited,
};

/// Longest accepted header, which is buffered so that it can be changed. Same as Exim's
/// `header_maxsize`.
pub const HEADER_BYTES_MAX: usize = 1024 * 1024;

/// A message with more `Received` fields is in a loop (RFC 5321 §6.3: at least 100; Exim's own
/// default is 30).
pub const RECEIVED_FIELDS_MAX: u32 = 100;

/// A limit for which a message is refused before the rules see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceededLimit {
    Size,
    HeaderSize,
    /// The message has this many `Received` fields, which indicates a loop.
    Hops(u32),
}

impl ExceededLimit {
    /// Returns [`Self::Hops`] if the header has too many `Received` fields.
    pub fn of_header(facts: &HeaderFacts) -> Option<Self> {
        let hops = facts.received_count;
        if hops > RECEIVED_FIELDS_MAX { Some(Self::Hops(hops)) } else { None }
    }

    pub fn reply(self) -> Reply {
        match self {
            Self::Size => Reply::new(552, reply::TOO_BIG, "Message exceeds the size limit"),
            Self::HeaderSize => Reply::new(552, reply::TOO_BIG, "Message header is too long"),
            Self::Hops(hops) => {
                let text = format!("Too many hops ({hops} Received fields): mail loop");
                Reply::new(550, reply::LOOP, text)
            }
        }
    }
}

impl MailTransaction {
    /// Refuses content without a recipient (RFC 5321 §3.3). This is a protocol error.
    pub fn lacks_recipients(&self) -> Option<Reply> {
        if self.facts.recipients_accepted > 0 {
            None
        } else if self.has_refused_recipient {
            Some(Reply::new(554, reply::BAD_COMMAND, "No valid recipients"))
        } else {
            Some(Reply::new(503, reply::BAD_COMMAND, "Recipients must come first"))
        }
    }

    /// Decides whether content may follow. A refusal ends the transaction.
    pub async fn predata(&mut self, driver: &mut impl Driver) -> Result<(), Reply> {
        let decision = driver.check(Stage::Predata, &self.facts).await;
        if let Some(reply) = decision.refusal(550, 451) {
            return Err(reply);
        }
        self.discard |= decision.verdict == Verdict::Discard || self.recipients.is_empty();
        // A rule at MAIL or RCPT may already have asked for fix-ups. Its request stands unless a
        // rule of this stage makes a new one.
        self.submission = decision.submission.or_else(|| self.submission.take());
        Ok(())
    }

    /// Returns the reply to DATA that asks for the content.
    pub fn prompt() -> Reply {
        Reply::plain(354, "End with a dot on a line by itself")
    }

    /// Completes the envelope after [`Self::predata`]. Returns the editor for the header, and the
    /// needs of the rules if they inspect or change the message.
    pub async fn begin_content<D: Driver>(
        &mut self,
        driver: &mut D,
        id: MessageId,
        host_name: &str,
        now: UnixMs,
    ) -> (HeaderEditor<D::Policy>, Option<ContentNeeds>) {
        let policy = driver.policy();
        let (dialogue, context) = driver.dialogue_and_context();
        let first_recipient = self.recipients.first().map_or("", |first| first.address.as_str());
        let connection = &mut dialogue.connection;
        self.kind =
            policy.sender_kind(connection, &self.facts.sender, first_recipient, context).await;
        // A filter's own address earns no trust, and its mail was rewritten when it first arrived.
        let is_reinjection = dialogue.personality.is_reinjection;
        if is_reinjection {
            self.kind = SenderKind::Stranger;
        } else {
            let ((), misses) = policy.tables().watch(|| self.rewrite_envelope(&policy));
            self.facts.awaited_table = misses.unknown();
        }

        self.facts.id = Some(id);
        self.facts.user_domain = self.submission.as_ref().and_then(|given| given.domain.clone());
        let fix_up = self.submission.as_ref().map(|submission| FixUp {
            authenticated: self.authenticated_address(dialogue, &policy),
            envelope_sender: self.facts.sender.clone(),
            sender_retain: submission.sender_retain,
            id,
            host_name: host_name.to_owned(),
            date: rfc5322_date(now),
        });

        let needs = self.content_needs(dialogue, &policy);
        let spares_signed = self.kind == SenderKind::Stranger;
        let keeps_author =
            spares_signed && needs.as_ref().is_some_and(|needs| needs.sender_authentication);
        let policy = if is_reinjection { None } else { Some((policy, self.rewriting.clone())) };
        let is_from_application = dialogue.connection.application().is_some();
        let stamps = None;
        (
            HeaderEditor {
                policy,
                spares_signed,
                keeps_author,
                fix_up,
                stamps,
                is_from_application,
            },
            needs,
        )
    }

    /// Returns the needs of the rules, or `None` if nothing inspects or changes the message.
    fn content_needs(&self, dialogue: &Dialogue, policy: &Configuration) -> Option<ContentNeeds> {
        if let Some(needs) = policy.inspects_content(&dialogue.personality.acl) {
            return Some(needs);
        }
        // The rules for DATA ignore the content, but the message may still change. An earlier stage
        // may have left edits to apply, or `decide` may hold the copy of a recipient whose spam
        // settings differ from the others'. The empty needs allow that without requesting any
        // checks.
        let may_change =
            dialogue.connection.pending_actions.has_edits() || self.groups.differ_by_choices();
        if may_change { Some(ContentNeeds::default()) } else { None }
    }

    /// As in Exim, the rules have seen the addresses as the client gave them, and everything after
    /// this sees the new ones.
    fn rewrite_envelope(&mut self, policy: &Configuration) {
        let sender = &mut self.facts.sender;
        if let Some(rewriting) =
            policy.rewrite_with(&self.rewriting, sender, AddressPlace::EnvelopeSender)
        {
            sender.clone_from(&rewriting.new);
            self.rewritten.push(rewriting);
        }
        // A rule set that was chosen at MAIL applies only to the sender and the header. The
        // recipients were verified with the general rewriting rules, so other rules could turn them
        // into addresses that nobody has checked.
        let general = RuleSet::default();
        let place = AddressPlace::EnvelopeRecipient;
        for recipient in &mut self.recipients {
            if let Some(rewriting) = policy.rewrite_with(&general, &recipient.address, place) {
                recipient.given = std::mem::replace(&mut recipient.address, rewriting.new.clone());
                self.rewritten.push(rewriting);
            }
        }
    }

    /// Whether no rewriting rule for recipients has changed the sender, so that a bounce needs all
    /// of them.
    pub fn bounce_needs_all_rules(&self) -> bool {
        let mut changes = self.rewritten.iter();
        let of_sender = changes.find(|change| change.place == AddressPlace::EnvelopeSender);
        of_sender.is_none_or(|change| !change.is_by_recipient_rule)
    }

    /// Returns the authenticated user as an address. An application has none.
    fn authenticated_address(&self, dialogue: &Dialogue, policy: &Configuration) -> Option<String> {
        if dialogue.connection.application().is_some() {
            return None;
        }
        let name = dialogue.connection.authenticated.as_deref()?;
        let domain = self.facts.user_domain.as_deref().or(dialogue.personality.domain.as_deref());
        let address = user::mailbox(name, domain.unwrap_or(&policy.options().qualify_domain));
        // Use other characters than ASCII only in a message that needs SMTPUTF8 anyway.
        let international = self.parameters.smtputf8 && ascii_address(&self.facts.sender).is_none();
        Some(if international { address } else { escaped_address(&address).into_owned() })
    }
}

/// Facts that submission fix-ups need.
#[derive(Debug)]
pub struct FixUp {
    /// Authenticated user with domain.
    pub authenticated: Option<String>,
    pub envelope_sender: String,
    /// Keep the client's own `Sender` field.
    pub sender_retain: bool,
    pub id: MessageId,
    pub host_name: String,
    pub date: String,
}

/// Rewrites and completes a header. It owns its inputs, so that another thread can do the work.
#[derive(Debug)]
pub struct HeaderEditor<P> {
    /// The configuration and the rewriting rules. This is `None` for mail that a content filter
    /// returns, whose fields were already dropped and rewritten when it first arrived.
    pub policy: Option<(P, RuleSet)>,
    /// Do not rewrite the addresses in a header that has a DKIM signature. This is set for the mail
    /// of strangers, which we could not sign again after breaking its signature.
    pub spares_signed: bool,
    /// Leave the domain in `From` unchanged, because DMARC is checked for that one. A forger could
    /// otherwise name a domain without a policy that is rewritten to ours.
    pub keeps_author: bool,
    pub fix_up: Option<FixUp>,
    /// For one of our own clients: the key of our stamps, and the sender of this message.
    pub stamps: Option<(StampKey, String)>,
    pub is_from_application: bool,
}

/// The result of a [`HeaderEditor`].
#[derive(Default)]
pub struct EditedHeader {
    /// The fields that the fix-ups put before the others.
    pub added: String,
    pub fields: Vec<u8>,
    pub rewritten: Vec<Rewriting>,
    /// The table for lack of which an address could not be rewritten.
    pub awaited_table: Option<Awaited>,
    pub facts: HeaderFacts,
    /// The value of the first [`TICKET_FIELD`], which identifies a message that a content filter
    /// returns. All such fields are removed.
    pub ticket: Option<String>,
    /// The fix-ups apply to the long lines of the body too.
    pub wants_short_lines: bool,
    /// Set if this is a stranger's message that one of our clients hands back.
    pub stamp: Option<Stamp>,
    /// Set if an application has sent the message.
    pub application: Option<Box<ApplicationFields>>,
}

/// The field in which an application can give an idempotency key. Recipients do not see it.
pub const IDEMPOTENCY_FIELD: &str = "Resend-Idempotency-Key";

/// The values in the header of an application's message that its events and its key need.
#[derive(Debug, Default)]
pub struct ApplicationFields {
    pub from: String,
    pub subject: String,
    /// The value of the first [`IDEMPOTENCY_FIELD`].
    pub idempotency_key: Option<String>,
}

impl<P: Deref<Target = Configuration>> HeaderEditor<P> {
    /// Edits the fields of a message. `facts` are those that [`scan_header`] finds in them.
    pub fn edit(self, fields: Vec<u8>, facts: HeaderFacts) -> EditedHeader {
        let mut header = EditedHeader { fields, facts, ..EditedHeader::default() };
        if header.facts.has_ticket {
            header.take_ticket();
        }
        if self.is_from_application {
            header.take_application_fields();
        }
        if let Some((key, sender)) = self.stamps.as_ref().filter(|_| header.facts.has_stamp) {
            header.stamp = key.find(&header.fields, &header.facts, sender);
        }
        if let Some((policy, rule_set)) = &self.policy {
            // `submission_drop_headers` applies to our own clients, and to any message for which a
            // rule has asked for fix-ups. `spares_signed` is set exactly for strangers, so its
            // absence identifies our own clients.
            let is_submitted = !self.spares_signed || self.fix_up.is_some();
            drop_fields(&mut header.fields, policy.options(), is_submitted);
            let ((), misses) =
                policy.tables().watch(|| self.rewrite_addresses(policy, rule_set, &mut header));
            header.awaited_table = misses.unknown();
        }
        // A stranger may have signed the absence of a field that the fix-ups would add.
        let is_signed_by_stranger = header.stamp.is_some() && header.facts.has_dkim;
        if let Some(inputs) = self.fix_up.as_ref().filter(|_| !is_signed_by_stranger) {
            self.apply_fix_ups(inputs, &mut header);
        }
        // Events name the `Message-ID`, even if a fix-up has added it.
        if self.is_from_application && header.facts.message_id.is_empty() {
            header.facts.message_id = scan_header(header.added.as_bytes()).message_id;
        }
        header
    }

    /// Rewrites the addresses in a header, unless its signature must be spared.
    fn rewrite_addresses(
        &self,
        policy: &Configuration,
        rule_set: &RuleSet,
        header: &mut EditedHeader,
    ) {
        let is_from_stranger = self.spares_signed || header.stamp.is_some();
        if !policy.rewrites_headers(rule_set) || (is_from_stranger && header.facts.has_dkim) {
            return;
        }
        if let Some((fields, rewritten)) =
            policy.rewrite_header(rule_set, &header.fields, self.keeps_author)
        {
            let facts = scan_header(&fields);
            // We could not replace the signature of an author at another site.
            let is_foreign =
                facts.authors.first_domain().is_some_and(|it| !policy.knows_domain(it));
            if facts.has_dkim && is_foreign && facts.authors == header.facts.authors {
                return;
            }
            (header.fields, header.rewritten, header.facts) = (fields, rewritten, facts);
        }
    }

    /// Adds the fields that a submitted message lacks, and folds its long fields.
    fn apply_fix_ups(&self, inputs: &FixUp, header: &mut EditedHeader) {
        let own_addresses = match (&self.policy, &inputs.authenticated) {
            (Some((policy, _)), Some(user)) => other_addresses_of(user, &header.facts, policy),
            _ => Vec::new(),
        };
        let submitter = Submitter {
            authenticated: inputs.authenticated.as_deref(),
            own_addresses: &own_addresses,
            envelope_sender: &inputs.envelope_sender,
            // Without a user to name instead, removing the field is not worth breaking a signature.
            sender_retain: inputs.sender_retain
                || inputs.authenticated.is_none() && header.facts.has_dkim,
            id: inputs.id,
            host_name: &inputs.host_name,
            date: &inputs.date,
        };
        header.added = fix_up(&mut header.fields, &submitter);
        // The header was scanned before the fix-ups. If they have supplied or completed `From`, the
        // rules must see that author.
        if header.facts.authors.form() == FromForm::Missing {
            header.facts.authors = Authors::of(header.added.as_bytes());
        }
        if header.facts.authors.form() == FromForm::Unreadable {
            header.facts.authors = Authors::of(&header.fields);
        }
        // Folding would break a signature.
        if !header.facts.signed {
            header.fields = LineFolder::fold_fields(&header.fields);
            header.wants_short_lines = true;
        }
    }
}

/// Returns the addresses in `From` and `Sender` that are not the login of a user, but lead to their
/// account.
fn other_addresses_of(user: &str, facts: &HeaderFacts, policy: &Configuration) -> Vec<String> {
    let mut own_addresses = Vec::new();
    for field in [&facts.authors, &facts.agents] {
        if let [address] = field.addresses()
            && !AddrSpec::new(address).is_same(user)
            && let Some(account) = policy.account(user)
            && policy.is_address_of(address, &account)
        {
            own_addresses.push(address.clone());
        }
    }
    // The login of a server or a device is no address, so `Sender` must not name it.
    if let [author] = facts.authors.addresses()
        && !AddrSpec::new(author).is_same(user)
        && !policy.routes().is_routed(user)
    {
        own_addresses.push(author.clone());
    }
    own_addresses
}

/// Applies `drop_headers` and `submission_drop_headers`. A field that a DKIM signature covers
/// stays, unless it would disclose the blind copies of our own client.
fn drop_fields(header: &mut Vec<u8>, options: &Options, is_submitted: bool) {
    let submission_names: &[String] =
        if is_submitted { &options.submission_drop_headers } else { &[] };
    if options.drop_headers.is_empty() && submission_names.is_empty() {
        return;
    }
    let names = options.drop_headers.iter().chain(submission_names);
    if fields(header).all(|field| listed_name(&field, names.clone()).is_none()) {
        return;
    }

    let signed = SignedNames::of(header);
    let remaining = fields(header).filter(|field| {
        let Some(name) = listed_name(field, names.clone()) else { return true };
        let discloses_blind_copies = is_submitted && is_bcc(name);
        signed.covers(name.as_bytes()) && !discloses_blind_copies
    });
    *header = remaining.map(|field| field.bytes).collect::<Vec<_>>().concat();
}

/// Returns the one of `names` that a field has.
fn listed_name<'n>(
    field: &RawField<'_>,
    mut names: impl Iterator<Item = &'n String>,
) -> Option<&'n String> {
    let (name, _) = name_and_value(field.bytes)?;
    names.find(|listed| listed.as_bytes().eq_ignore_ascii_case(name))
}

fn is_bcc(name: &str) -> bool {
    name.eq_ignore_ascii_case("Bcc") || name.eq_ignore_ascii_case("Resent-Bcc")
}

impl EditedHeader {
    /// Removes all [`TICKET_FIELD`]s, and keeps the value of the first.
    fn take_ticket(&mut self) {
        let mut header = Header::new(std::mem::take(&mut self.fields));
        header.remove(TICKET_FIELD, |value| {
            self.ticket.get_or_insert_with(|| String::from_utf8_lossy(value).into_owned());
            true
        });
        self.fields = header.into_bytes();
    }

    /// Notes the [`ApplicationFields`] as the client has written them, and removes its key.
    fn take_application_fields(&mut self) {
        /// Every event repeats these texts.
        const TEXT_BYTES_MAX: usize = 2_000;
        let first_text = |name| {
            let mut text = field_texts(&self.fields, name).into_iter().next()?;
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            Some(text)
        };
        let found = ApplicationFields {
            from: first_text("From").unwrap_or_default(),
            subject: first_text("Subject").unwrap_or_default(),
            idempotency_key: first_text(IDEMPOTENCY_FIELD),
        };
        if found.idempotency_key.is_some() {
            let mut header = Header::new(std::mem::take(&mut self.fields));
            header.remove(IDEMPOTENCY_FIELD, |_| true);
            self.fields = header.into_bytes();
        }
        self.application = Some(Box::new(found));
    }

    /// Takes all fields, as the rules see them.
    pub fn take_fields(&mut self) -> Vec<u8> {
        let added = std::mem::take(&mut self.added);
        [added.as_bytes(), &std::mem::take(&mut self.fields)].concat()
    }
}
