//! Runs the mailing lists of a node. The deliverer passes it the messages for all addresses of
//! lists, and it carries out what [`ppsw_list_rules`] decides about them.
//!
//! As a service, it must not know set-up or the demo.
//!
//! The address says which list a message is for, and what its [`Purpose`] is. The message then
//! becomes a `Job`, whose methods for each purpose are in the submodules. A job delivers nothing
//! itself, but creates new messages, such as a notice or the copy for `LIST-outgoing`.
//!
//! A *post* is a message for the members, and a *notice* is one that the list writes itself, such
//! as a request for confirmation. An *outcome* is the entry in the spool's replicated log that
//! records the result of a delivery attempt.
//!
//! The messages that a list creates are stored in the same outcome that finishes the incoming one.
//! So members get each post once, even if this node dies. Only the beginning of a message is ever
//! in memory (see `content`).

mod answer;
mod bounces;
mod content;
mod error;
mod held;
mod limits;
mod moderators;
mod post;
mod subscribe;

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bounces::Bounces;
use bytes::Bytes;
use content::Head;
use error::ListError;
pub use held::held_recipients;
use ppsw_base::{
    Clock, Envelope, FilterVerdict, MessageId, Origin, Provenance, Recipient, SenderKind,
    SystemClock, UnixMs, levels::SUMMARY_LEVEL,
};
use ppsw_client::{diagnostic::Diagnostic, envelope::RecipientResult};
use ppsw_control::Plane;
use ppsw_deliver::{
    attempt::loops::LoopGuard,
    content::derived::{DeriveError, Parent, store_notice},
    reports::own_mail::{OwnMail, form_in, rewrite_recipients},
    traits::{ListProgram, ListResult, retry_soon},
};
use ppsw_interface::{Cluster as _, Verb};
use ppsw_list_rules::{
    List, MembershipRequest, Notice, PROTOCOL, Purpose, Received, Settings, Writer, is_banned,
    judge_envelope, personal_fields, purpose, short_reply_address, with_full_name,
};
use ppsw_mail::{
    AddrSpec, canonical_address,
    message::{HeaderBuilder, local_origin},
};
use ppsw_observe::maillog::MailLog;
use ppsw_policy::{Configuration, dns::Dns, rate::Rates, tables::Awaited};
use ppsw_sign_and_verify::{
    provenance::{is_from_outside, is_verified_post, kind_of, original_kind},
    sign,
};
use ppsw_spool::queue::{BodySource, Created, QueuedMessage, Replica, Spool};
use ppsw_web::{Decision, Site};
pub use subscribe::Asked;
use tokio::sync::watch;

const TOO_MANY_REPLIES: &str = "its sender has had too many automatic replies today";

/// The dependencies of the list program.
pub struct ListDeps {
    pub plane: Plane,
    pub site: Site,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub dns: Arc<dyn Dns>,
    pub clock: Arc<dyn Clock>,
    pub spool: Spool,
    /// Keys that sign mail.
    pub keys: sign::Keys,
    pub host_name: String,
    pub rates: Arc<Rates>,
    pub own_mail: OwnMail,
    pub log: MailLog,
}

/// The list program. Until its node has started, messages wait. Clones share it.
#[derive(Clone, Default)]
pub struct Lists(Arc<OnceLock<Program>>);

struct Program {
    deps: ListDeps,
    bounces: Bounces,
}

/// One message that the program handles.
struct Job<'a> {
    program: &'a Program,
    configuration: Arc<Configuration>,
    list: List<'a>,
    /// The address of the list to which the message has come.
    address: &'a str,
    replica: &'a Arc<Replica>,
    message: &'a QueuedMessage,
    /// The beginning of the message.
    head: Head,
    /// The facts about the message on which the list's decisions are based.
    received: Arc<Received>,
    /// The messages that are queued if the job succeeds.
    created: Vec<Created>,
}

impl Lists {
    /// Lets the program begin to handle messages.
    pub fn start(&self, deps: ListDeps) {
        let program = Program { deps, bounces: Bounces::default() };
        // Called once, when the node starts.
        let _ = self.0.set(program);
    }

    /// Decides about a held message of a list. Returns false if it is no longer held. The author of
    /// a rejected message is told the `reason`, which may be empty or have several lines.
    ///
    /// # Errors
    /// The node is still starting, or the queue could not be changed.
    pub async fn decide(
        &self,
        list: &List<'_>,
        id: MessageId,
        decision: Decision,
        by: &str,
        reason: &str,
    ) -> Result<bool, String> {
        let program = self.0.get().ok_or("this node is starting")?;
        let decided = program.deps.decide(list, id, decision, by, reason).await;
        decided.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl ListProgram for Lists {
    async fn process(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        address: &str,
    ) -> ListResult {
        let Some(program) = self.0.get() else {
            let text = "this node is starting".to_owned();
            return ListResult::from(retry_soon(message, SystemClock.now(), text));
        };

        let configuration = program.deps.configuration.borrow().clone();
        // `meaning` removes the quoting, so that `"staff"@example.org` finds the list `staff`.
        let address = AddrSpec::new(address).meaning();
        let address = canonical_address(&address);
        let (local, domain) = AddrSpec::new(&address).parts_or("");
        // If an address such as `LIST-confirm+KEY` would be too long, our notices put a hash in the
        // place of the list's name. A reply to such an address gets the name back here.
        let expanded_local = with_full_name(local, list_names(&configuration));
        let local = expanded_local.as_deref().unwrap_or(local);
        let found =
            purpose(local, |name| configuration.tables().has(&format!("lists/{name}/members")));
        let Some((name, purpose)) = found else {
            let why = Diagnostic::local(
                ppsw_base::Status::UNKNOWN_USER,
                &format!("there is no list {local}"),
            );
            return ListResult::from(RecipientResult::Failed(why));
        };
        let name = name.to_ascii_lowercase();
        let list = List { name: &name, domain };
        if let Some(awaited) = awaited_table(&configuration, &list) {
            let now = program.deps.clock.now();
            return ListResult::from(retry_soon(message, now, awaited.to_string()));
        }
        if purpose == Purpose::Post
            && let Some(answer) = refusal_by_envelope(&configuration, &list, message)
        {
            return ListResult::from(answer);
        }

        let head = match Head::read(replica, message).await {
            Ok(head) => head,
            Err(error) => return ListResult::from(RecipientResult::Unread(error.to_string())),
        };
        let mut received = head.received().await;
        add_provenance(&mut received, &message.envelope, &configuration);

        let mut job = Job {
            program,
            configuration: Arc::clone(&configuration),
            list,
            address: &address,
            replica,
            message,
            head,
            received: Arc::new(received),
            created: Vec::new(),
        };
        let answer = job.run(purpose).await;
        match answer {
            Ok(answer) => ListResult { answer, new_messages: job.created },
            Err(ListError::Derive(why @ (DeriveError::Loop(_) | DeriveError::Hops))) => {
                let why = Diagnostic::local(ppsw_base::Status::LOOP, &why.to_string());
                ListResult::from(RecipientResult::Failed(why))
            }
            // The messages created so far are dropped, because the next attempt creates them again.
            Err(why) => {
                ListResult::from(retry_soon(message, program.deps.clock.now(), why.to_string()))
            }
        }
    }

    async fn notice(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        verb: &Verb,
    ) -> Result<Option<Vec<Created>>, String> {
        if !matches!(verb, Verb::Reject { .. } | Verb::Expire)
            || held::holding_list(message).is_none()
        {
            return Ok(None);
        }
        let program = self.0.get().ok_or("this node is starting")?;
        program.deps.notice(replica, message, verb).await.map_err(|error| error.to_string())
    }

    fn member_fields(&self, return_path: &str, member: Option<&str>) -> String {
        let Some(Program { deps, .. }) = self.0.get() else { return String::new() };
        let configuration = deps.configuration.borrow().clone();
        let Some(name) = configuration.list_of_bounces(return_path) else { return String::new() };
        let domain = AddrSpec::new(return_path).domain();
        let url = member.and_then(|member| {
            let address = AddrSpec::new(member).key();
            let leave = MembershipRequest { joins: false, list: name.to_lowercase(), address };
            deps.membership_link(&leave)
        });
        personal_fields(&List { name, domain }, url.as_deref())
    }
}

fn list_names(configuration: &Configuration) -> impl Iterator<Item = &str> {
    let tables = configuration.tables().names();
    tables.filter_map(|table| table.strip_circumfix("lists/", "/members"))
}

/// Returns a table of a list that its source has yet to fill. Until then, it is unknown who may post.
fn awaited_table(configuration: &Configuration, list: &List<'_>) -> Option<Awaited> {
    let mut tables = ["members", "moderators", "managers", "bans", "settings"].into_iter();
    tables.find_map(|table| configuration.tables().awaited(&list.table(table)))
}

/// Refuses or discards a post without reading it, if its envelope is enough to decide.
fn refusal_by_envelope(
    configuration: &Configuration,
    list: &List<'_>,
    message: &QueuedMessage,
) -> Option<RecipientResult> {
    // A banned sender gets no bounce, whatever the size of the post. Returning `None` leaves the
    // post to the full check, which discards it silently.
    if is_banned(configuration.tables(), list, &message.envelope.sender) {
        return None;
    }
    let settings = Settings::of(configuration.tables(), list);
    let verdict = judge_envelope(list, &settings, &message.envelope.sender, message.size)?;
    post::refusal(&verdict)
}

/// Adds what was established about a message and its sender when it was accepted.
fn add_provenance(received: &mut Received, envelope: &Envelope, configuration: &Configuration) {
    let kind = original_kind(envelope);
    received.is_from_site = matches!(kind, SenderKind::User | SenderKind::RelayHost);

    let Some(provenance) = &envelope.provenance else { return };
    received.is_spam |= provenance.filters >= FilterVerdict::Spam;
    // `signs` means that the sender may use the address in `From`. The policy can also let users
    // pass on the message of an author at another site, whose address nobody has verified. Such a
    // post is marked, so that it does not gain that author's right to post to the list.
    if !provenance.signs {
        let domain = AddrSpec::new(&provenance.author).domain();
        received.is_on_behalf = provenance.is_on_behalf
            // Older releases did not record it.
            || kind == SenderKind::User && !configuration.knows_domain(domain) && configuration.allows_on_behalf();
    }
}

impl ListDeps {
    /// Returns the signed link with which somebody joins or leaves, if the site has web pages.
    fn membership_link(&self, request: &MembershipRequest) -> Option<String> {
        let url = &self.site.settings.url;
        if url.is_empty() {
            return None;
        }
        let key = request.sign(&self.site.keys, self.clock.now().0)?;
        Some(request.url(url, &key))
    }

    /// Returns the address at which a list takes the reply to a notice.
    fn reply_address(&self, list: &List<'_>, ending: &str) -> String {
        // Older nodes do not recognise the short form.
        if self.plane.supports(SUMMARY_LEVEL) {
            short_reply_address(list, ending)
        } else {
            list.other(ending)
        }
    }

    fn origin(&self) -> Origin {
        Origin { protocol: PROTOCOL.into(), ..local_origin(&self.host_name) }
    }

    fn new_id(&self) -> Result<MessageId, ListError> {
        self.spool.new_id().ok_or(ListError::NoMessageId)
    }

    /// Stores a notice in the partition of `replica`. It is queued only when the outcome of the
    /// message that it is `about` is recorded.
    async fn write_notice(
        &self,
        replica: &Arc<Replica>,
        list: &List<'_>,
        notice: &Notice,
        about: &QueuedMessage,
    ) -> Result<Created, ListError> {
        let id = self.new_id()?;
        let (mut envelope, content) = self.render_notice(list, notice, id, self.clock.now());
        about.envelope.address_to_sender(&mut envelope);
        let form = form_in(&about.envelope, &notice.to);
        rewrite_recipients(&self.configuration.borrow(), &mut envelope, form);
        Ok(store_notice(replica, id, envelope, content).await?)
    }

    /// Returns the envelope and the content of a notice.
    fn render_notice(
        &self,
        list: &List<'_>,
        notice: &Notice,
        id: MessageId,
        now: UnixMs,
    ) -> (Envelope, Bytes) {
        let writer = Writer { host_name: &self.host_name, id, now };
        let (envelope, content) = notice.to_message(list, &writer);
        (Envelope { origin: self.origin(), ..envelope }, content.into())
    }
}

/// Ends the delivery to a list's address. The mail log shows the text, which says what the list has
/// done.
fn done(text: impl Into<Diagnostic>) -> RecipientResult {
    RecipientResult::Delivered(text.into())
}

fn discarded(why: &str) -> RecipientResult {
    done(format!("discarded: {why}"))
}

impl Job<'_> {
    async fn run(&mut self, purpose: Purpose<'_>) -> Result<RecipientResult, ListError> {
        match purpose {
            Purpose::Post => self.post().await,
            Purpose::Request => self.handle_command().await,
            Purpose::Subscribe => self.request_to_join().await,
            Purpose::Unsubscribe => self.request_to_leave().await,
            Purpose::Confirm(key) => self.confirm(key).await,
            Purpose::Moderate(key) => self.moderate(key).await,
            Purpose::Bounces(member) => self.handle_bounce(member).await,
        }
    }

    fn deps(&self) -> &ListDeps {
        &self.program.deps
    }

    /// Whether the list itself has queued the message for this address.
    ///
    /// Such a message is trusted: a request to join, for example, counts as approved. The kind
    /// `ListPost` alone does not prove this, because a post of another list arrives here too if
    /// this address is among its members. But that post was queued for the other list's
    /// `LIST-outgoing`, so its first recipient differs.
    fn is_queued_by_list(&self) -> bool {
        let envelope = &self.message.envelope;
        let first = envelope.recipients.first();
        kind_of(envelope) == SenderKind::ListPost
            && first.is_some_and(|first| AddrSpec::new(&first.address).is_same(self.address))
    }

    /// Queues a message without a body for another address of the list.
    ///
    /// The message comes back to this program, which thus keeps its pending work in the queue. It
    /// stands for a request to join that awaits approval, or for the next summary of held messages.
    async fn queue_own(
        &mut self,
        envelope: Envelope,
        from: &str,
        subject: &str,
    ) -> Result<MessageId, ListError> {
        let id = self.deps().new_id()?;
        let content =
            HeaderBuilder::default().field("From", from).text("Subject", subject).body("");
        self.created.push(store_notice(self.replica, id, envelope, content.into()).await?);
        Ok(id)
    }

    /// Returns the envelope with which this message goes on to the address `LIST-ending`.
    fn envelope_to(&self, ending: &str) -> Envelope {
        let incoming = &self.message.envelope;
        // If the author is one of ours, a transport will add their disclaimer and sign for them
        // again.
        let site_provenance = incoming.provenance.as_ref().filter(|_| self.received.is_from_site);
        Envelope {
            sender: incoming.sender.clone(),
            sender_owner: incoming.sender_owner.clone(),
            recipients: vec![Recipient {
                address: self.list.other(ending),
                ..Recipient::default()
            }],
            origin: self.deps().origin(),
            received: self.deps().clock.now(),
            eight_bit: incoming.eight_bit,
            smtputf8: incoming.smtputf8,
            nul_count: incoming.nul_count,
            message_id_field: incoming.message_id_field.clone(),
            provenance: Some(Provenance {
                kind: SenderKind::ListPost,
                author: site_provenance.map(|it| it.author.clone()).unwrap_or_default(),
                signs: site_provenance.is_some_and(|it| it.signs),
                is_verified_post: is_verified_post(incoming),
                is_outside_post: incoming.provenance.as_ref().is_some_and(is_from_outside),
                needs_short_lines: incoming
                    .provenance
                    .as_ref()
                    .is_some_and(|it| it.needs_short_lines),
                ..Provenance::default()
            }),
            ..Envelope::default()
        }
    }

    /// Adds a copy of this message to those that this job creates.
    async fn pass_on(
        &mut self,
        id: MessageId,
        envelope: Envelope,
        content: &mut dyn BodySource,
    ) -> Result<(), ListError> {
        let loops = &LoopGuard::new(&self.deps().plane.cluster_id());
        let parent = Parent { replica: self.replica, message: self.message, loops };
        self.created.push(parent.derive(id, envelope, content).await?);
        Ok(())
    }

    /// Adds a notice to the messages that this job creates.
    async fn send(&mut self, notice: &Notice) -> Result<(), ListError> {
        let created =
            self.deps().write_notice(self.replica, &self.list, notice, self.message).await?;
        self.created.push(created);
        Ok(())
    }

    /// Counts an automatic reply to an address that may be forged. Returns whether it may be sent.
    async fn may_reply_to(&self, to: &str) -> bool {
        let deps = self.deps();
        // If an earlier attempt at this message has counted the reply, its outcome was not stored
        // and the reply was never sent. The limit must not apply to it a second time.
        deps.is_repeated_attempt(self.message.id, self.address).await || deps.may_reply_to(to).await
    }

    /// Sends an automatic reply, unless its recipient has had too many.
    async fn reply(&mut self, notice: &Notice) -> Result<RecipientResult, ListError> {
        if !self.may_reply_to(&notice.to).await {
            return Ok(discarded(TOO_MANY_REPLIES));
        }
        self.send(notice).await?;
        Ok(done("answered"))
    }

    /// Refuses a command. The bounce is an automatic reply, too.
    async fn refuse(&self, text: &str) -> RecipientResult {
        if !self.may_reply_to(&AddrSpec::new(&self.message.envelope.sender).key()).await {
            return discarded(TOO_MANY_REPLIES);
        }
        RecipientResult::Failed(Diagnostic::from_coded_text(text))
    }
}
