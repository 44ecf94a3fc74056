//! Listings and summaries of the queue. Each node reports the partitions that it leads. For a
//! partition without a leader, one node reports what its replica has.
//! Such messages are *unconfirmed*, because no majority shows that the replica is up to date.
//!
//! A listing is streamed in pages, so that its size does not matter. A summary is made in two
//! stages: each node counts its own messages ([`summary_here`]), and the node that the operator has
//! asked adds up the results ([`merge`]).

use std::{cmp::Reverse, collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use futures::{Stream, StreamExt, future::join_all, stream};
use ppsw_base::{ApplicationMail, MessageId, NodeId, PartitionId, UnixMs, units::millis};
use ppsw_interface::{
    Locks,
    filter::{Filter, member_checksum},
};
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Member, MessageState, QueuedMessage, RecipientState};
use prost::Message;
use tonic::{Response, Status};

use super::{
    pages::with_heartbeats,
    reasons::{FrequentErrors, public_error},
};
use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
    listing::item,
    scan::scan,
    state::overview::{self, Reports},
};

/// The ages by which a summary groups messages: just arrived, in the first retries (every 15
/// minutes), hours old, past the delay warning after a day, and soon to be returned.
const AGE_STEPS: [Duration; 6] = [
    Duration::ZERO,
    Duration::from_secs(600),
    Duration::from_secs(3600),
    Duration::from_secs(6 * 3600),
    Duration::from_secs(24 * 3600),
    Duration::from_secs(3 * 24 * 3600),
];

/// A page of a listing is sent when it has this many bytes, which bounds memory on both sides.
const PAGE_BYTES: usize = 512 << 10;
const _: () = assert!(PAGE_BYTES < limits::MESSAGE_BYTES_MAX);

/// Domains that a summary lists. The rest is summed up as `*`.
const SUMMARY_DOMAINS_MAX: usize = 10_000;

/// A partition that this node reports.
struct Source {
    partition: PartitionId,
    /// No majority confirms these messages.
    unconfirmed: bool,
    messages: Box<dyn Iterator<Item = Arc<QueuedMessage>> + Send>,
}

/// Returns the leaderless replicas that a request names, or else the partitions that are led here.
async fn sources(context: &Context, request: &pb::QueueRequest) -> Result<Vec<Source>, Status> {
    let after = request.after.as_deref().map(str::parse::<MessageId>).transpose();
    let after = after.map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(if request.replicas.is_empty() {
        led_sources(context, request, after)
    } else {
        replica_sources(context, &request.replicas, after).await
    })
}

fn led_sources(
    context: &Context,
    request: &pb::QueueRequest,
    after: Option<MessageId>,
) -> Vec<Source> {
    let led = context.led().into_iter().map(|partition| Source {
        partition: partition.id(),
        // A leader that has been cut off from its majority still takes itself for the leader.
        unconfirmed: !partition.group().is_led(),
        // A review covers only held mail, and leaves out the spam of untrusted clients.
        messages: if request.for_review {
            Box::new(partition.for_review())
        } else {
            Box::new(partition.messages_after(after))
        },
    });
    led.collect()
}

/// Reads the queues of these replicas, leaving out those that are missing or unreadable.
async fn replica_sources(
    context: &Context,
    replicas: &[PartitionId],
    after: Option<MessageId>,
) -> Vec<Source> {
    let mut sources = Vec::new();
    for partition in replicas.iter().filter_map(|id| context.spool.get(*id)) {
        let id = partition.id();
        match partition.unconfirmed().await {
            Ok(queue) => sources.push(Source {
                partition: id,
                unconfirmed: true,
                messages: Box::new(queue.messages_after(after)),
            }),
            Err(error) => {
                tracing::warn!(partition = id, %error, "cannot list the messages of a replica");
            }
        }
    }
    sources
}

/// Finds the partitions that no node leads, and the nodes to ask about them. Unless `only_node` is
/// 0, it limits the search to the home partition of that node.
pub(super) fn replicas_to_ask(
    context: &Context,
    reports: &Reports,
    only_node: NodeId,
) -> BTreeMap<NodeId, Vec<PartitionId>> {
    let mut partitions_by_node: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
    for (partition, node) in overview::leaderless(&context.last_state(), reports) {
        if only_node == 0 || only_node == NodeId::from(partition) {
            partitions_by_node.entry(node).or_default().push(partition);
        }
    }
    partitions_by_node
}

/// Whether a member waits only for the scheduler. Either it has never been tried, or it was
/// paused by a suspension or a user lock and is due again, which means that the pause has ended.
fn only_waits_for_its_turn(member: &Member<'_>, now: UnixMs) -> bool {
    let was_paused = member.schedule.reason.is_pause();
    !member.schedule.is_held
        && (member.state == RecipientState::New || was_paused && member.schedule.is_due(now))
}

/// Returns a function that describes a message for a listing. It adds what the partition's leader
/// knows beyond the stored message: its expiry, its state in the scheduler, and why it waits.
pub(super) fn describer(
    context: &Context,
) -> impl Fn(PartitionId, &QueuedMessage, &Filter) -> pb::QueueItem + Send + use<> {
    let node = context.node;
    let now = context.now();
    let locks = context.state().locks.clone();
    let deliveries = Arc::clone(&context.parts.deliveries);
    move |partition, message, filter| {
        let lock = locks.of(&message.envelope.origin.authenticated, now);
        let given_up_ms = deliveries.expiry(message).map_or(0, |expiry| expiry.0);
        let mut item = item(message, partition, node, lock);
        // The scheduler knows if a message has not been tried because of its destination. This
        // explanation is shown for recipients that have no error yet, or only an outdated one about
        // a pause. The error of a real attempt is never replaced.
        let why = deliveries.why_waiting(message.id);
        let describe = |shown: &mut pb::QueueRecipient, member: &Member<'_>| {
            if let Some(why) = why.as_ref().filter(|_| only_waits_for_its_turn(member, now)) {
                shown.last_error.clone_from(why);
            }
            shown.selected = shown.selected.max(Some(filter.would_select(message, member)));
        };
        for (number, (shown, entry)) in
            (0..).zip(item.recipients.iter_mut().zip(&message.recipients))
        {
            shown.selected = Some(false);
            for (index, member) in entry.members(number).enumerate() {
                describe(shown, &member);
                shown.members.get_mut(index).into_iter().for_each(|it| describe(it, &member));
            }
        }
        item.set_scheduler_state(deliveries.scheduler_state(partition, message.id));
        let (not_before, reason) = deliveries.not_before(message).unwrap_or_default();
        pb::QueueItem {
            given_up_ms,
            not_before_ms: not_before.0,
            not_before_reason: reason.to_owned(),
            ..item
        }
    }
}

/// Streams the matching messages that this node reports, oldest first in each partition.
pub(crate) async fn pages_here(
    context: &Context,
    request: pb::QueueRequest,
) -> Result<impl Stream<Item = pb::QueuePage> + Send + use<>, Status> {
    let filter = Arc::new(context.filter(request.filter.clone())?);
    let describe = describer(context);
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let matcher = Arc::clone(&filter);
    let items = stream::iter(sources(context, &request).await?)
        .flat_map(move |Source { partition, unconfirmed, messages }| {
            let filter = Arc::clone(&matcher);
            let matching = scan(messages).filter(move |message| ready(filter.matches(message)));
            matching.take(limit).map(move |message| (partition, unconfirmed, message))
        })
        .map(move |(partition, unconfirmed, message)| {
            let selected = filter.members(&message).map(|it| member_checksum(message.id, &it));
            let selected_members = selected.collect();
            pb::QueueItem {
                unconfirmed,
                selected_members,
                ..describe(partition, &message, &filter)
            }
        });

    Ok(with_heartbeats(paginate(items.fuse().boxed()).boxed()))
}

/// Collects items into pages of about [`PAGE_BYTES`]. The stream must be fused, because it is
/// polled once more after its end has completed the last page.
fn paginate(
    items: stream::BoxStream<'static, pb::QueueItem>,
) -> impl Stream<Item = pb::QueuePage> + Send {
    stream::unfold(items, |mut items| async move {
        let mut page = pb::QueuePage::default();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(item) = items.next().await
        {
            bytes += item.encoded_len();
            page.items.push(item);
        }
        if page.items.is_empty() { None } else { Some((page, items)) }
    })
}

/// Summarises the matching messages that this node reports.
pub(crate) async fn summary_here(
    context: &Context,
    request: pb::QueueRequest,
) -> Result<pb::QueueSummary, Status> {
    let filter = context.filter(request.filter.clone())?;
    let mut sum = Summary::new(context.now(), context.state().locks.clone());
    for Source { unconfirmed, messages, .. } in sources(context, &request).await? {
        let mut matching = scan(messages).filter(|message| ready(filter.matches(message))).boxed();
        while let Some(message) = matching.next().await {
            sum.add(&message, &filter);
            sum.total.unconfirmed += u64::from(unconfirmed);
        }
    }
    Ok(sum.finish())
}

/// Requests the summaries of several nodes at once, and adds them up. The sum names the nodes that
/// did not answer. Also returns how long the slowest answer took.
pub(crate) async fn summary_of(
    context: &Context,
    nodes: &[NodeId],
    request: &pb::QueueRequest,
    max_wait: Duration,
) -> (pb::QueueSummary, Duration) {
    let clock = &context.clock;
    let start = clock.instant();
    let parts = nodes.iter().map(|node| async {
        match context.ask(*node, request.clone(), max_wait).await.ok() {
            Some(summary) => (summary, clock.instant().saturating_duration_since(start)),
            None => {
                (pb::QueueSummary { silent: vec![*node], ..Default::default() }, Duration::ZERO)
            }
        }
    });
    let (parts, times): (Vec<_>, Vec<_>) = join_all(parts).await.into_iter().unzip();
    (merge(parts), times.into_iter().max().unwrap_or_default())
}

/// Requests a summary of each partition that no node leads. Late answers are left out.
/// `only_node` limits the partitions as in [`replicas_to_ask`].
pub(crate) async fn unconfirmed_summaries(
    context: &Context,
    request: &pb::QueueRequest,
    reports: &Reports,
    only_node: NodeId,
    max_wait: Duration,
) -> Vec<(PartitionId, pb::QueueSummary)> {
    let replicas = replicas_to_ask(context, reports, only_node);
    let replicas = replicas.iter().flat_map(|(node, ids)| ids.iter().map(move |id| (*node, *id)));
    let calls = replicas.map(|(node, partition)| async move {
        let request = pb::QueueRequest { replicas: vec![partition], ..request.clone() };
        Some((partition, context.ask(node, request, max_wait).await.ok()?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

impl Question for pb::QueueRequest {
    type Answer = pb::QueueSummary;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        summary_here(context, self).await
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.summarise(self).await
    }
}

/// Adds up the summaries of several nodes.
pub(crate) fn merge(parts: Vec<pb::QueueSummary>) -> pb::QueueSummary {
    // The ages are already counted, so the time does not matter.
    let mut sum = Summary::new(UnixMs(0), Locks::default());
    for part in parts {
        sum.add_summary(part);
    }
    sum.finish()
}

/// Returns the number of deferred messages in a node's summary.
fn deferred_messages(summary: &pb::QueueSummary) -> u64 {
    if let Some(messages) = summary.deferred {
        return messages;
    }
    // An older node counts only deferred recipients, so its deferred messages are estimated.
    let recipients: u64 = summary.domains.iter().map(|domain| domain.deferred).sum();
    recipients.min(summary.messages.saturating_sub(summary.held))
}

/// The counts and errors of one recipient domain that are being added up.
#[derive(Default)]
struct DomainTally {
    counts: pb::DomainSummary,
    errors: FrequentErrors,
}

impl DomainTally {
    fn finish(self, domain: String) -> pb::DomainSummary {
        let (last_error, last_error_recipients) = self.errors.most_frequent();
        pb::DomainSummary { domain, last_error, last_error_recipients, ..self.counts }
    }
}

/// A summary of the queue that is being added up.
struct Summary {
    now: UnixMs,
    /// The counts for the whole queue. [`Self::finish`] adds the maps below to them.
    total: pb::QueueSummary,
    /// The counts of each recipient domain, and its most frequent errors.
    domains: BTreeMap<String, DomainTally>,
    /// Maps the lower bound of each of the `AGE_STEPS`, in milliseconds, to its message count.
    ages: BTreeMap<u64, u64>,
    locks: Locks,
    /// Number of messages by locked user.
    locked: BTreeMap<String, u64>,
}

impl Summary {
    fn new(now: UnixMs, locks: Locks) -> Self {
        // All steps are listed, so that a summary always has the same rows.
        let ages = AGE_STEPS.into_iter().map(|step| (millis(step), 0)).collect();
        let total = pb::QueueSummary { deferred: Some(0), ..Default::default() };
        Self { now, total, domains: BTreeMap::new(), ages, locks, locked: BTreeMap::new() }
    }

    /// Adds the counts of a finished summary.
    fn add_summary(&mut self, part: pb::QueueSummary) {
        self.total.messages += part.messages;
        self.total.held += part.held;
        self.total.recipients += part.recipients;
        self.total.bytes += part.bytes;
        self.total.unconfirmed += part.unconfirmed;
        self.total.bounces += part.bounces;
        *self.total.deferred.get_or_insert(0) += deferred_messages(&part);
        self.total.oldest_ms = earlier_time(self.total.oldest_ms, part.oldest_ms);
        self.total.silent.extend(part.silent);
        for locked in part.locked {
            *self.locked.entry(locked.user).or_default() += locked.messages;
        }
        for age in part.ages {
            *self.ages.entry(age.from_ms).or_default() += age.messages;
        }
        for domain in part.domains {
            self.add_domain(domain);
        }
    }

    /// Counts a message, and each of its selected members under its domain.
    fn add(&mut self, message: &QueuedMessage, filter: &Filter) {
        let received_ms = message.envelope.received.0;
        self.total.messages += 1;
        self.total.bytes += message.size;
        self.total.oldest_ms = earlier_time(self.total.oldest_ms, received_ms);

        let lock = self.locks.of(&message.envelope.origin.authenticated, self.now);
        if let Some(lock) = lock {
            *self.locked.entry(canonical_user(&lock.user)).or_default() += 1;
        }
        let held = lock.is_some() || message.state == MessageState::Held;
        self.total.held += u64::from(held);
        let age = self.now.0.saturating_sub(received_ms);
        if let Some((_, messages)) = self.ages.range_mut(..=age).next_back() {
            *messages += 1;
        }
        self.add_members(message, filter, held);
    }

    /// Counts the selected members of a message.
    ///
    /// If one of them is deferred, the message counts under `bounces` if it is a bounce, and
    /// otherwise under `deferred`, unless it is held. So the total `deferred` has only ordinary
    /// mail that will be tried again by itself, whereas a domain's has all deferred recipients.
    fn add_members(&mut self, message: &QueuedMessage, filter: &Filter, held: bool) {
        let received_ms = message.envelope.received.0;
        // An event for an application has no sender either.
        let is_event =
            matches!(message.envelope.application.as_deref(), Some(ApplicationMail::Event(_)));
        let is_bounce = message.envelope.sender.is_empty() && !is_event;
        let mut is_deferred = false;
        for member in filter.members(message) {
            self.total.recipients += 1;
            let address = member.address();
            let schedule = member.schedule;
            let mut part = pb::DomainSummary {
                domain: AddrSpec::new(address).canonical_domain().into_owned(),
                recipients: 1,
                oldest_ms: received_ms,
                ..Default::default()
            };
            if member.state == RecipientState::Deferred {
                is_deferred = true;
                part.deferred = 1;
                part.bounces = u64::from(is_bounce);
                // Held mail is not retried, and 0 stands for no time at all.
                part.next_retry_ms = if held || schedule.is_held {
                    0
                } else {
                    schedule.due.max(message.not_before).0
                };
                // Addresses are masked, as in "452 <***> is full", so the same error for different
                // recipients is counted as one.
                part.last_error = public_error(schedule.reason, member.error, address);
                // The errors of bounces have no weight in the choice of the most frequent one.
                part.last_error_recipients = u64::from(!is_bounce);
            }
            self.add_domain(part);
        }
        self.total.bounces += u64::from(is_deferred && is_bounce);
        *self.total.deferred.get_or_insert(0) += u64::from(is_deferred && !is_bounce && !held);
    }

    /// Adds to the counts of a domain, or to those of `*` if there is no room for another one.
    fn add_domain(&mut self, part: pb::DomainSummary) {
        let is_full = self.domains.len() >= SUMMARY_DOMAINS_MAX;
        let name = if is_full && !self.domains.contains_key(&part.domain) {
            "*".to_owned()
        } else {
            part.domain
        };
        let DomainTally { counts, errors } = self.domains.entry(name).or_default();
        counts.recipients += part.recipients;
        counts.deferred += part.deferred;
        counts.bounces += part.bounces;
        counts.oldest_ms = earlier_time(counts.oldest_ms, part.oldest_ms);
        counts.next_retry_ms = earlier_time(counts.next_retry_ms, part.next_retry_ms);
        errors.add(part.last_error, part.last_error_recipients);
    }

    /// Returns the summary, in which the domains with the most recipients come first.
    fn finish(self) -> pb::QueueSummary {
        let mut domains: Vec<_> =
            self.domains.into_iter().map(|(domain, tally)| tally.finish(domain)).collect();
        // Undeliverable bounces come after ordinary mail.
        // The sort is stable, so equal domains stay in the order of their names.
        domains.sort_by_key(|domain| {
            let ordinary = domain.recipients.saturating_sub(domain.bounces);
            Reverse((ordinary, domain.recipients))
        });

        let ages = self.ages.into_iter();
        let ages = ages.map(|(from_ms, messages)| pb::AgeSummary { from_ms, messages }).collect();
        let locked = self.locked.into_iter();
        let locked = locked.map(|(user, messages)| pb::LockedSummary { user, messages }).collect();
        pb::QueueSummary { domains, ages, locked, ..self.total }
    }
}

/// Returns the earlier of two times, where 0 means none.
fn earlier_time(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ppsw_spool::queue::example::message;

    #[test]
    fn summaries_of_nodes_are_added_up() {
        let hour = 3_600_000;
        let sum = |message: &QueuedMessage| {
            let lock = pb::UserLock { user: "Anna".to_owned(), ..pb::UserLock::default() };
            let mut sum = Summary::new(UnixMs(hour + 8), Locks::new(vec![lock]));
            sum.add(message, &Filter::default());
            sum.finish()
        };
        let mut held = message("a@x", &[("bo@a.test", RecipientState::Deferred)], 9);
        held.envelope.origin.authenticated = "anna".to_owned();
        let one = sum(&held);
        let two = sum(&message(
            "a@x",
            &[
                ("bo@A.test", RecipientState::New),
                ("cy@b.test", RecipientState::New),
                ("di@b.test", RecipientState::Delivered),
            ],
            7,
        ));
        let merged = merge(vec![one.clone(), two, one]);
        let locked = pb::LockedSummary { user: "anna".to_owned(), messages: 2 };
        assert_eq!((merged.held, merged.locked.as_slice()), (2, &[locked][..]));
        assert_eq!((merged.messages, merged.recipients, merged.bytes), (3, 4, 300));
        assert_eq!(merged.oldest_ms, 7);
        let ages: Vec<_> = merged.ages.iter().map(|age| (age.from_ms, age.messages)).collect();
        assert!(ages.contains(&(hour, 1)) && ages.contains(&(600_000, 2)), "{ages:?}");
        assert_eq!(ages.len(), AGE_STEPS.len());
        let first = &merged.domains[0];
        assert_eq!((first.domain.as_str(), first.recipients, first.deferred), ("a.test", 3, 2));
        assert_eq!((merged.deferred, first.next_retry_ms), (Some(0), 0), "they are held");
    }

    #[test]
    fn summaries_say_why_mail_waits() {
        let deferred = |sender: &str, to: &str, received: u64, error: &str| {
            let mut mail = message(sender, &[(to, RecipientState::Deferred)], received);
            error.clone_into(&mut mail.recipients[0].last_error);
            mail
        };
        let sum = |messages: &[QueuedMessage]| {
            let mut sum = Summary::new(UnixMs(90), Locks::default());
            messages.iter().for_each(|message| sum.add(message, &Filter::default()));
            sum.finish()
        };
        let one = sum(&[
            deferred("a@x", "bo@a.test", 10, "452 <bo@a.test> is full"),
            deferred("", "cy@a.test", 20, "550 unknown"),
            deferred("", "cy@a.test", 20, "550 unknown"),
            deferred("", "di@b.test", 20, "550 unknown"),
            deferred("", "di@b.test", 20, "550 unknown"),
        ]);
        // An older node.
        let mut two = sum(&[deferred("a@x", "bo@c.test", 10, "")]);
        (two.deferred, two.domains[0].next_retry_ms) = (None, 0);
        let merged = merge(vec![one, two]);
        assert_eq!((merged.messages, merged.deferred, merged.bounces), (6, Some(2), 4));
        let rows: Vec<_> = merged
            .domains
            .iter()
            .map(|d| (d.domain.as_str(), d.bounces, d.next_retry_ms, d.last_error.as_str()))
            .collect();
        let expected = [
            ("a.test", 2, 15, "452 <***> is full"),
            ("c.test", 0, 0, ""),
            ("b.test", 2, 25, "550 unknown"),
        ];
        assert_eq!(rows, expected);
    }
}
