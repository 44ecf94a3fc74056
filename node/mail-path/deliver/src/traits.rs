//! Interfaces through which delivery uses the rest of ppswitch, so that tests can replace it.
//!
//! The traits come first, followed by their real implementations. [`ConfiguredRouter`] follows the
//! active configuration, and hands out snapshots of it that implement [`Routing`].
//!
//! The default methods let a test implement only what it needs. For the behaviour of a real node,
//! read the implementations.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::{
    Clock as _, Envelope, FilterVerdict, MessageId, MutexExt as _, Provenance, SystemClock,
    TlsDemand,
};
use ppsw_client::{envelope::RecipientResult, secured::TlsPolicySources, sts::StsPolicies};
use ppsw_interface::Verb;
use ppsw_list_rules::List;
use ppsw_mail::{
    AddrSpec,
    message::{Authors, bounce::ReturnPath},
};
use ppsw_policy::{
    Configuration, Options,
    dns::Dns,
    retry::{DeliveryError, RULE_OTHERS, RULE_OURS, RetryRule},
    route::{
        Acceptance, MessageContext, QueuedRecipient, Target, route_recipients,
        route_recipients_until,
    },
};
use ppsw_sign_and_verify::provenance;
use ppsw_soft_state::{
    batv::BatvSenders,
    grace::{CurrentGrace, Grace},
    refresh::Refresher,
};
use ppsw_spool::queue::{Created, QueuedMessage, Replica, Spool};
use tokio::{sync::watch, time::Instant};

use super::reports::{
    events::Event,
    tls::{CountSessions as _, TlsSessions},
};
use crate::{
    applications::OwnRoutes,
    fresh_routes,
    spf_of_sender::{Families, SendingHost, is_from_store},
};
use ppsw_base::UnixMs;

/// The partitions of this node.
pub trait Queues: Send + Sync + 'static {
    /// All partitions with a replica here.
    fn partitions(&self) -> Vec<Arc<Replica>>;
    /// Returns a new id, unique in the cluster, for a message that is created here; `None` if this
    /// node cannot create any.
    fn new_id(&self) -> Option<MessageId>;
}

/// Policy and tables of one version: the same for a whole attempt.
#[async_trait]
pub trait Routing: Send + Sync + 'static {
    /// See [`route_recipients`]; the result has the targets of each given recipient.
    async fn route(&self, message: &QueuedMessage, recipient_indexes: &[u32]) -> Vec<Vec<Target>>;
    /// Like [`Self::route`], but defers the addresses whose lookups take longer than `limit`.
    ///
    /// An attempt runs this beside a slow [`Self::route`], so that one domain's DNS does not delay
    /// the other recipients. If the result is empty, the attempt waits for the full routing.
    async fn route_within(
        &self,
        _message: &QueuedMessage,
        _recipient_indexes: &[u32],
        _limit: Duration,
    ) -> Vec<Vec<Target>> {
        Vec::new()
    }
    /// Judges whether the return path may be forged, with an SPF check if necessary.
    async fn return_path(&self, envelope: &Envelope) -> ReturnPath {
        provenance::return_path(envelope).unwrap_or(ReturnPath::Plausible)
    }
    /// Returns the grace periods of recent changes, in which the failures that they cause are
    /// temporary.
    fn grace(&self) -> Option<&Grace> {
        None
    }
    fn options(&self) -> &Options;
    /// Returns the configuration that has the rules and tables of the transports.
    fn configuration(&self) -> Option<Arc<Configuration>> {
        None
    }
    fn dns(&self) -> Option<&Arc<dyn Dns>> {
        None
    }
    /// Returns the retry rule for an address and a delivery error.
    fn retry(&self, address: &str, error: &DeliveryError) -> RetryRule;
    /// Like [`Self::retry`], with another configuration.
    fn retry_under(&self, _: &Configuration, address: &str, error: &DeliveryError) -> RetryRule {
        self.retry(address, error)
    }
    /// Returns the SRS or BATV form of a sender, or `None` if the next hop gets it unchanged.
    ///
    /// SRS moves the sender of forwarded mail into our domain, so that it passes SPF. BATV signs
    /// the address of our own user, so that forged bounces can be recognised. See
    /// [`Configuration::tagged_sender`] for the arguments.
    fn tagged_sender(
        &self,
        _sender: &str,
        _user: &str,
        _recipient: &str,
        _forwarded: bool,
    ) -> Option<String> {
        None
    }
    /// Whether a sender is outside our own domains, and its SPF record excludes this node.
    /// Our client has then probably forwarded the mail, so it needs SRS like mail that we forward.
    async fn fails_spf(&self, _envelope: &Envelope, _next_hop: Families) -> bool {
        false
    }
    /// Returns the sender of a list's mail to one member, so that a bounce names the member.
    /// Returns `None` if this return path belongs to no list.
    fn verp_sender_for_member(&self, _return_path: &str, _member: &str) -> Option<String> {
        None
    }
    /// See [`Configuration::knows_domain`].
    fn is_own_domain(&self, _domain: &str) -> bool {
        false
    }
    /// Whether mail of authors in this domain is signed, if there is a key for it.
    fn dkim_signs_for(&self, _domain: &str) -> bool {
        true
    }
    /// Infers the provenance of a message, such as the kind of client that sent it, if an older
    /// version of ppswitch has accepted the message without recording that.
    async fn infer_provenance(&self, _envelope: &Envelope, _authors: Authors) -> Provenance {
        Provenance::default()
    }
}

/// The program for mailing lists.
#[async_trait]
pub trait ListProgram: Send + Sync + 'static {
    /// Handles a message to an address of a list.
    async fn process(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        address: &str,
    ) -> ListResult;
    /// Writes the notice for the author of a post that is rejected or has expired. Returns `None`
    /// if `verb` is another command, or if no list holds the message. Returns no messages if the
    /// author is not to be told.
    ///
    /// # Errors
    /// Why there is no notice now, so that the post has to stay.
    async fn notice(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        verb: &Verb,
    ) -> Result<Option<Vec<Created>>, String>;
    /// Returns the header fields by which a member leaves the list with this return path. Without
    /// `member`, those that are the same for all.
    fn member_fields(&self, return_path: &str, member: Option<&str>) -> String;
}

/// The bounds of the delay before a message is handled again after a temporary failure.
const RETRY_MIN: Duration = Duration::from_secs(3);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Messages older than this follow the ordinary retry rules instead.
const QUICK_RETRY_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The result of a temporary failure in a built-in program. Most end as soon as the cluster has elected a leader, so the
/// next try comes soon: after a quarter of the message's age. After a day, the retry rules decide.
pub fn retry_soon(message: &QueuedMessage, now: UnixMs, text: String) -> RecipientResult {
    let age = now.since(message.envelope.received);
    if age > QUICK_RETRY_AGE_MAX {
        return RecipientResult::deferred(text);
    }
    let wait = (age / 4).clamp(RETRY_MIN, RETRY_MAX);
    RecipientResult::Suspended { text, rule: None, until: now.plus(wait) }
}

/// The program for applications.
#[async_trait]
pub trait ApplicationProgram: Send + Sync + 'static {
    /// Writes the message that carries an event. Returns `None` if this node cannot create ids.
    fn write_event(&self, event: &Event<'_>) -> Option<Created>;
    /// Handles an event, or a late report about the mail of an application.
    async fn process(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        address: &str,
    ) -> ListResult;
}

/// Result of the program for lists or for applications.
#[derive(Clone, Debug)]
pub struct ListResult {
    pub answer: RecipientResult,
    /// Messages that enter the queue when the result is recorded.
    pub new_messages: Vec<Created>,
}

impl From<RecipientResult> for ListResult {
    fn from(answer: RecipientResult) -> Self {
        Self { answer, new_messages: Vec::new() }
    }
}

/// Provides the routing that is active now.
pub trait Router: Send + Sync + 'static {
    fn current(&self) -> Arc<dyn Routing>;
    /// Returns a number that changes with the routing.
    fn version(&self) -> u64;
    /// Returns the configuration with its changes, if the routing follows one.
    fn watch(&self) -> Option<watch::Receiver<Arc<Configuration>>> {
        None
    }
}

impl Queues for Spool {
    fn partitions(&self) -> Vec<Arc<Replica>> {
        Self::partitions(self).iter().map(|partition| Arc::clone(partition)).collect()
    }
    fn new_id(&self) -> Option<MessageId> {
        Self::new_id(self)
    }
}

/// Routes by the configuration that is active now.
#[derive(Clone)]
pub struct ConfiguredRouter {
    configuration: watch::Receiver<Arc<Configuration>>,
    changes: Arc<Mutex<ChangeCounter>>,
    dns: Arc<dyn Dns>,
    rules: Arc<RetryRules>,
    sts: Option<(StsPolicies, TlsSessions)>,
    batv_senders: BatvSenders,
    refresher: Option<Arc<Refresher>>,
    sending_host: Option<Arc<SendingHost>>,
    grace: CurrentGrace,
}

/// Counts the changes of the configuration.
struct ChangeCounter {
    configuration: watch::Receiver<Arc<Configuration>>,
    count: u64,
}

struct RetryRules {
    /// Rule for all addresses, whatever the policy says.
    for_all: Option<RetryRule>,
    /// Rule for our domains if the policy has none.
    for_own_domains: RetryRule,
    for_other_domains: RetryRule,
}

/// A snapshot of a [`ConfiguredRouter`], with one version of the configuration.
struct ConfiguredRouting {
    configuration: Arc<Configuration>,
    dns: Arc<dyn Dns>,
    rules: Arc<RetryRules>,
    sts: Option<(StsPolicies, TlsSessions)>,
    batv_senders: BatvSenders,
    refresher: Option<Arc<Refresher>>,
    sending_host: Option<Arc<SendingHost>>,
    grace: Option<Arc<Grace>>,
}

impl ConfiguredRouter {
    /// Follows `configuration`.
    #[must_use]
    #[allow(clippy::expect_used, reason = "two constant rules, which a test of retry.rs parses")]
    pub fn new(configuration: watch::Receiver<Arc<Configuration>>, dns: Arc<dyn Dns>) -> Self {
        let rules = Arc::new(RetryRules {
            for_all: None,
            for_own_domains: RULE_OURS.parse().expect("a constant rule"),
            for_other_domains: RULE_OTHERS.parse().expect("a constant rule"),
        });
        let changes = ChangeCounter { configuration: configuration.clone(), count: 0 };
        Self {
            configuration,
            changes: Arc::new(Mutex::new(changes)),
            dns,
            rules,
            sts: None,
            batv_senders: BatvSenders::default(),
            refresher: None,
            sending_host: None,
            grace: CurrentGrace::default(),
        }
    }

    /// Obeys what other domains publish about TLS: DANE and MTA-STS. Counts their failures in
    /// `sessions`.
    #[must_use]
    pub fn with_sts(self, sts: StsPolicies, sessions: TlsSessions) -> Self {
        Self { sts: Some((sts, sessions)), ..self }
    }

    /// Records in `batv_senders` which senders use tagged return paths.
    #[must_use]
    pub fn with_batv_senders(self, batv_senders: BatvSenders) -> Self {
        Self { batv_senders, ..self }
    }

    /// Refreshes the tables with `refresh_on_miss` before a key that they lack fails an address.
    #[must_use]
    pub fn with_refresher(self, refresher: Arc<Refresher>) -> Self {
        Self { refresher: Some(refresher), ..self }
    }

    /// Uses SRS for all senders of our own clients whose SPF records exclude this host.
    #[must_use]
    pub fn with_sending_host(self, host: SendingHost) -> Self {
        Self { sending_host: Some(Arc::new(host)), ..self }
    }

    /// Follows the grace periods after changes.
    pub fn with_grace(self, grace: CurrentGrace) -> Self {
        Self { grace, ..self }
    }

    /// Replaces all rules of the policy by this one, if there is one.
    #[must_use]
    pub fn with_retry(self, rule: Option<&RetryRule>) -> Self {
        let Some(rule) = rule else { return self };
        let rules = Arc::new(RetryRules {
            for_all: Some(rule.clone()),
            for_own_domains: self.rules.for_own_domains.clone(),
            for_other_domains: self.rules.for_other_domains.clone(),
        });
        Self { rules, ..self }
    }
}

impl std::fmt::Debug for ConfiguredRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConfiguredRouter").finish_non_exhaustive()
    }
}

impl Router for ConfiguredRouter {
    fn watch(&self) -> Option<watch::Receiver<Arc<Configuration>>> {
        Some(self.configuration.clone())
    }

    fn version(&self) -> u64 {
        let mut changes = self.changes.locked();
        if changes.configuration.borrow_and_update().has_changed() {
            changes.count += 1;
        }
        changes.count
    }

    fn current(&self) -> Arc<dyn Routing> {
        // While this is borrowed, no rollback can replace the version and end its grace period.
        let configuration = self.configuration.borrow();
        Arc::new(ConfiguredRouting {
            configuration: Arc::clone(&configuration),
            grace: self.grace.get(),
            dns: Arc::clone(&self.dns),
            rules: Arc::clone(&self.rules),
            sts: self.sts.clone(),
            batv_senders: self.batv_senders.clone(),
            refresher: self.refresher.clone(),
            sending_host: self.sending_host.clone(),
        })
    }
}

impl ConfiguredRouting {
    /// Returns where domains publish their demands for TLS, unless these do not apply to the
    /// message.
    fn tls_policy_sources(&self, envelope: &Envelope) -> Option<TlsPolicySources<'_>> {
        // With the field `TLS-Required: No`, the sender asks for delivery even if TLS fails, so
        // DANE and MTA-STS are ignored (RFC 8689).
        if envelope.tls == TlsDemand::Optional {
            return None;
        }
        let (sts, _) = self.sts.as_ref()?;
        Some(TlsPolicySources { dns: &*self.dns, sts })
    }
}

/// Whether a message must not be sent without verified TLS. Bounces are exempt, because nobody
/// would hear that one has failed (RFC 8689 §4.2.1, §5).
fn requires_tls(envelope: &Envelope) -> bool {
    envelope.tls == TlsDemand::Required && !envelope.sender.is_empty()
}

/// Like [`context_of`], but also says whether the message must first go to its content filter.
pub(crate) fn context_for_delivery(message: &QueuedMessage) -> MessageContext<'_> {
    let awaits_filter = provenance::awaits_filter(&message.envelope);
    MessageContext { awaits_filter, ..context_of(message) }
}

#[async_trait]
impl Routing for ConfiguredRouting {
    async fn route(&self, message: &QueuedMessage, recipient_indexes: &[u32]) -> Vec<Vec<Target>> {
        let envelope = &message.envelope;
        let context = context_for_delivery(message);
        let own = OwnRoutes::of(&self.configuration, message, recipient_indexes);
        let recipients = recipients_of(message, &own.others);
        let routes = self.configuration.routes();
        let mut routed = match &self.refresher {
            Some(refresher) if self.configuration.tables().refreshes_any() => {
                let request = fresh_routes::Request {
                    dns: &*self.dns,
                    context: &context,
                    recipients: &recipients,
                };
                Box::pin(request.route(refresher, &self.configuration)).await
            }
            _ => route_recipients(routes, &*self.dns, &context, &recipients).await,
        };
        if let Some(sources) = self.tls_policy_sources(envelope)
            && let Some((sts, sessions)) = &self.sts
        {
            let failures = sources.apply_tls_policies(&mut routed, requires_tls(envelope)).await;
            for failure in failures {
                sessions.count_policy_failure(&failure, sts.now());
            }
        }
        own.merge(routed)
    }

    async fn route_within(
        &self,
        message: &QueuedMessage,
        recipient_indexes: &[u32],
        limit: Duration,
    ) -> Vec<Vec<Target>> {
        let envelope = &message.envelope;
        let context = context_for_delivery(message);
        let own = OwnRoutes::of(&self.configuration, message, recipient_indexes);
        let recipients = recipients_of(message, &own.others);
        let routes = self.configuration.routes();

        // Routing and the lookup of TLS policies each get half of the time.
        let deadline = Instant::now() + limit / 2;
        let mut routed =
            route_recipients_until(routes, &*self.dns, &context, &recipients, deadline).await;
        if let Some(sources) = self.tls_policy_sources(envelope) {
            sources.apply_tls_policies_within(&mut routed, requires_tls(envelope), limit / 2).await;
        }
        own.merge(routed)
    }

    async fn return_path(&self, envelope: &Envelope) -> ReturnPath {
        provenance::checked_return_path(&self.dns, envelope).await
    }

    fn grace(&self) -> Option<&Grace> {
        self.grace.as_deref()
    }

    fn configuration(&self) -> Option<Arc<Configuration>> {
        Some(Arc::clone(&self.configuration))
    }

    fn dns(&self) -> Option<&Arc<dyn Dns>> {
        Some(&self.dns)
    }

    fn options(&self) -> &Options {
        self.configuration.options()
    }

    fn retry(&self, address: &str, error: &DeliveryError) -> RetryRule {
        self.retry_under(&self.configuration, address, error)
    }

    fn retry_under(
        &self,
        configuration: &Configuration,
        address: &str,
        error: &DeliveryError,
    ) -> RetryRule {
        let rule = self.rules.for_all.as_ref();
        if let Some(rule) = rule.or_else(|| configuration.retry_rule(address, error)) {
            return rule.clone();
        }
        let domain = AddrSpec::new(address).domain();
        let is_own_domain = configuration.may_retry_longer(domain);
        if is_own_domain {
            self.rules.for_own_domains.clone()
        } else {
            self.rules.for_other_domains.clone()
        }
    }

    fn tagged_sender(
        &self,
        sender: &str,
        user: &str,
        recipient: &str,
        forwarded: bool,
    ) -> Option<String> {
        let tagged = self.configuration.tagged_sender(sender, user, recipient, forwarded);
        // Untagged mail is noted too. Bounces to a user's plain address may be refused as forged
        // only when the user has sent nothing without a tag for long enough.
        let user = self.configuration.tagging_user(sender, user);
        self.batv_senders.note(sender, user, tagged.is_some(), SystemClock.now());
        tagged
    }

    async fn fails_spf(&self, envelope: &Envelope, next_hop: Families) -> bool {
        // `can_tag` tests whether the sender's domain is one of the policy's `own_domains`.
        let is_ours = self.configuration.can_tag(&envelope.sender);
        let Some(host) = self.sending_host.as_ref().filter(|_| !is_ours) else { return false };
        match host.is_excluded(&self.dns, &envelope.sender, next_hop).await {
            Some(is_excluded) => is_excluded,
            // A store has no foreign senders of its own, whereas other hosts may have.
            None => is_from_store(&self.configuration, &*self.dns, envelope).await,
        }
    }

    fn verp_sender_for_member(&self, return_path: &str, member: &str) -> Option<String> {
        let name = self.configuration.list_of_bounces(return_path)?;
        let (_, domain) = AddrSpec::new(return_path).parts()?;
        ppsw_list_rules::return_path(&List { name, domain }, member)
    }

    fn is_own_domain(&self, domain: &str) -> bool {
        self.configuration.knows_domain(domain)
    }

    fn dkim_signs_for(&self, domain: &str) -> bool {
        self.configuration.signs_for(domain)
    }

    async fn infer_provenance(&self, envelope: &Envelope, authors: Authors) -> Provenance {
        provenance::inferred(&self.configuration, envelope, authors).await
    }
}

/// Returns what routers may ask about a message.
pub fn context_of(message: &QueuedMessage) -> MessageContext<'_> {
    let envelope = &message.envelope;
    MessageContext {
        id: Some(message.id),
        sender: &envelope.sender,
        personality: &envelope.origin.personality,
        kind: Some(provenance::kind_of(envelope)),
        is_spam: envelope.provenance.as_ref().is_some_and(|it| it.filters >= FilterVerdict::Spam),
        label: &envelope.label,
        awaits_filter: false,
        is_guarded: envelope.provenance.as_ref().is_some_and(|it| it.is_guarded),
        judged: envelope.provenance.as_ref().map_or(&[], |it| &it.judged),
    }
}

/// Returns the recipients with these indexes, as routers see them.
///
/// An index that the message lacks yields an empty address, so the result always lines up with
/// `recipient_indexes`.
pub fn recipients_of<'a>(
    message: &'a QueuedMessage,
    recipient_indexes: &[u32],
) -> Vec<QueuedRecipient<'a>> {
    let received_ms = message.envelope.received.0;
    let mut recipients = Vec::with_capacity(recipient_indexes.len());
    for index in recipient_indexes {
        let recipient = message.recipients.get(*index as usize).map(|attempt| &attempt.recipient);
        recipients.push(QueuedRecipient {
            address: recipient.map_or("", |it| &it.address),
            ancestors: message.ancestors(*index),
            accepted: recipient.map(|it| Acceptance { owner: &it.owner, received_ms }),
        });
    }
    recipients
}
