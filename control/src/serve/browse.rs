//! Counts the queued messages that match a filter, groups them, and lists the first ones.
//!
//! The queue keeps totals for each *class*, which is a set of messages that differ only in their
//! ids, times, clients and the local parts of their recipients. Most filters need only those
//! totals. The others take one pass over all messages.
//!
//! A *group* here is a row of the result, not a Raft group. It counts the matching messages that
//! share a recipient domain, a sender, or a reason for waiting.
//!
//! The node that the console asks sends the request to the leaders of all partitions. Each runs a
//! [`Search`], and answers with its largest groups and its first messages by id. The asking node
//! merges the answers. A request can also make the leaders remember the recipients that they have
//! found, so that a later action applies to no others.

use std::{collections::BTreeSet, pin::pin};

use futures::StreamExt as _;
use ppsw_base::{MessageId, MutexExt as _, PartitionId, UnixMs, levels::CONSOLE_LEVEL};
use ppsw_interface::{
    Tally,
    filter::{self, Cause, Filter, Selection},
};
use ppsw_mail::{AddrSpec, canonical};
use ppsw_proto::control::{self as pb, browse_request::Grouping, queue_group::Condition};
use ppsw_spool::queue::{Class, ClassTotal, Member, Partition, QueuedMessage};
use tonic::{Response, Status};

use super::queue;
use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
    listing::members_of,
    scan::scan,
};

/// The most groups that a node counts at once, which takes a few megabytes. Beyond that, [`Tally`]
/// forgets the rarer half, so counts can be too low.
const GROUPS_COUNTED_MAX: usize = 20_000;

/// A node reports more groups than are shown, because a group that is small on each node may be
/// among the largest once the counts are added up.
const GROUPS_REPORTED_MAX: usize = 1_000;
const GROUPS_SHOWN_MAX: usize = 50;

/// The most messages on one page of the list.
const LISTED_MAX: usize = 100;

/// Recipients that are listed of a message. A post to a list has tens of thousands.
const RECIPIENTS_LISTED_MAX: usize = 5;

/// Bytes of an error that describes a group.
const EXAMPLE_BYTES_MAX: usize = 300;

/// The filter condition that selects a group, such as `(Condition::Domain, "example.org")`.
type GroupKey = (Condition, String);

/// Counted groups, each with its oldest message.
type Groups<T> = Tally<GroupKey, Option<Oldest<T>>>;

/// Where a message is queued. Locations are ordered by message id, like the list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    id: MessageId,
    partition: PartitionId,
}

/// The oldest message of a group.
struct Oldest<T> {
    received_ms: u64,
    /// During a search, where the message is. While answers are merged, why it waits.
    detail: T,
}

/// Asks the leaders of all partitions, and adds up their answers.
pub(super) async fn everywhere(
    context: &Context,
    request: pb::BrowseRequest,
) -> Result<pb::BrowseReply, Status> {
    check_request(context, &request)?;
    let asking = context.ask_leaders(&request, limits::QUEUE_TIMEOUT, |reply| &reply.searched);
    let (replies, missing) = asking.await;
    Ok(merge_replies(replies, missing, &request))
}

/// Checks that a request is valid, and that all nodes understand it.
fn check_request(context: &Context, request: &pb::BrowseRequest) -> Result<(), Status> {
    let state = context.state();
    if !state.known() {
        return Err(Status::unavailable(
            "this node has not reached the cluster yet: start the other nodes, or ask one of them",
        ));
    }
    state.require_level(CONSOLE_LEVEL).map_err(Status::failed_precondition)?;
    // Checked here, so that a mistake does not look like nodes that are down.
    context.filter(request.filter.clone())?;
    if let Some(conditions) = &request.filter {
        state.require_level(filter::level_for(conditions)).map_err(Status::failed_precondition)?;
    }
    // The cursor is only validated here. Each leader parses it again.
    parse_cursor(request)?;
    Ok(())
}

/// Adds up the leaders' answers. `missing` has the partitions that nobody has searched.
fn merge_replies(
    replies: Vec<pb::BrowseReply>,
    missing: Vec<PartitionId>,
    request: &pb::BrowseRequest,
) -> pb::BrowseReply {
    let mut merged = pb::BrowseReply { missing, ..Default::default() };
    let mut groups = Groups::new(usize::MAX);
    for reply in replies {
        merged.messages += reply.messages;
        merged.recipients += reply.recipients;
        merged.items.extend(reply.items);
        for group in reply.groups {
            let key = (group.condition(), group.value);
            groups.add_with(&key, group.messages, |oldest| {
                keep_older(oldest, group.oldest_ms, group.why);
            });
        }
    }
    merged.groups = largest_groups(&groups, GROUPS_SHOWN_MAX, |_, why| why.clone());
    truncate_to_page(&mut merged.items, request);
    merged
}

impl Question for pb::BrowseRequest {
    type Answer = pb::BrowseReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let mut search = Search {
            filter: context.filter(self.filter.clone())?,
            grouping: self.grouping(),
            after: parse_cursor(&self)?,
            limit: page_size(&self),
            reply: pb::BrowseReply::default(),
            groups: Groups::new(GROUPS_COUNTED_MAX),
            listed: BTreeSet::new(),
            selection: self.remember_as.map(|_| Selection::default()),
        };
        let only_node = self.filter.as_ref().map_or(0, |filter| filter.node);
        for partition in context.led() {
            // Without a majority, a newer leader may have messages that this node has not seen.
            if !partition.group().is_led() || !search.filter.can_search(partition.id()) {
                continue;
            }
            // If the filter asks for another node (0 means any), nothing here matches. The
            // partition still counts as searched, or it would be reported as missing.
            search.reply.searched.push(partition.id());
            if only_node != 0 && only_node != context.node {
                continue;
            }
            // A selection needs the individual recipients, which the totals do not have.
            if search.filter.is_about_classes() && search.selection.is_none() {
                search.count_by_classes(&partition).await;
            } else {
                search.count_by_messages(&partition).await;
            }
        }
        if let Some(selection_id) = self.remember_as
            && let Some(mut selection) = search.selection.take()
        {
            selection.partitions.clone_from(&search.reply.searched);
            context.remembered.locked().insert(selection_id, selection, context.clock.instant());
        }
        Ok(search.finish(context))
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.browse(self).await
    }
}

/// A search of the partitions that this node leads.
struct Search {
    filter: Filter,
    grouping: Grouping,
    /// The last message of the previous page, if there is one.
    after: Option<MessageId>,
    /// The number of messages to list.
    limit: usize,
    reply: pb::BrowseReply,
    /// The groups so far, each with the location of its oldest message.
    groups: Groups<Location>,
    /// The first `limit` messages after `after`.
    listed: BTreeSet<Location>,
    /// The matching recipients, if the request wants them remembered for a later action.
    selection: Option<Selection>,
}

impl Search {
    /// Counts a partition by the totals of its classes, which is much faster than by its messages.
    async fn count_by_classes(&mut self, partition: &Partition) {
        // With the greatest possible time, the totals include even the newest messages.
        partition.count(UnixMs(u64::MAX)).await;
        let mut totals = pin!(scan(partition.classes()));
        while let Some(total) = totals.next().await {
            // To bound its memory, a queue with many classes merges those of different senders.
            // Such a total names only one of them, so it cannot be used if the sender matters.
            if total.has_other_senders && self.depends_on_sender(&total.class) {
                self.count_class_members(partition, &total).await;
            } else {
                self.count_whole_class(partition, &total);
            }
        }
    }

    /// Whether messages of this class may be filtered or grouped differently by their senders.
    fn depends_on_sender(&self, class: &Class) -> bool {
        self.filter.names_sender() || (self.grouping == Grouping::Sender && class.user.is_empty())
    }

    /// Counts the messages of a class one by one.
    async fn count_class_members(&mut self, partition: &Partition, total: &ClassTotal) {
        let ids = partition.members(total, None, usize::MAX);
        let mut messages = pin!(scan(ids.into_iter().filter_map(|id| partition.get(id))));
        while let Some(message) = messages.next().await {
            self.count_message(partition.id(), &message);
        }
    }

    /// Counts all messages of a class at once.
    fn count_whole_class(&mut self, partition: &Partition, total: &ClassTotal) {
        let class = &*total.class;
        let mut keys = Vec::new();
        let mut recipients = 0;
        for (similar_recipients, cause, count) in self.filter.recipients_in(class) {
            recipients += count;
            keys.extend(group_key(
                self.grouping,
                &class.sender,
                &class.user,
                &similar_recipients.domain,
                cause,
            ));
        }
        if recipients == 0 {
            return;
        }
        self.reply.messages += total.messages;
        self.reply.recipients += total.messages * recipients;
        self.count_in_groups(
            keys,
            total.messages,
            total.first_received,
            Location { id: total.first, partition: partition.id() },
        );
        // `first` is the lowest id of the class. If it does not fit on the page, no other id does.
        if self.has_room_for(total.first) {
            for id in partition.members(total, self.after, self.limit) {
                self.add_to_page(id, partition.id());
            }
        }
    }

    /// Counts all messages of a partition one by one.
    async fn count_by_messages(&mut self, partition: &Partition) {
        let mut messages = pin!(scan(partition.messages()));
        while let Some(message) = messages.next().await {
            self.count_message(partition.id(), &message);
        }
    }

    fn count_message(&mut self, partition: PartitionId, message: &QueuedMessage) {
        let mut count = 0;
        let mut keys = Vec::new();
        for member in self.filter.members(message) {
            count += 1;
            keys.extend(self.group_of(message, &member));
            if let Some(selection) = &mut self.selection {
                selection.add(message.id, &member);
            }
        }
        if count == 0 {
            return;
        }
        self.reply.messages += 1;
        self.reply.recipients += count;
        let location = Location { id: message.id, partition };
        self.count_in_groups(keys, 1, message.envelope.received, location);
        let is_past_cursor = self.after.is_none_or(|after| after < message.id);
        if is_past_cursor && self.has_room_for(message.id) {
            self.add_to_page(message.id, partition);
        }
    }

    fn group_of(&self, message: &QueuedMessage, member: &Member<'_>) -> Option<GroupKey> {
        let envelope = &message.envelope;
        let domain = AddrSpec::new(member.address()).domain();
        let cause = self.filter.cause(message, member);
        group_key(self.grouping, &envelope.sender, &envelope.origin.authenticated, domain, cause)
    }

    /// Counts messages once in each group to which one of their recipients belongs.
    fn count_in_groups(
        &mut self,
        mut keys: Vec<GroupKey>,
        messages: u64,
        received: UnixMs,
        oldest_location: Location,
    ) {
        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            self.groups
                .add_with(&key, messages, |oldest| keep_older(oldest, received.0, oldest_location));
        }
    }

    /// Whether the page is not full yet, or `id` would displace its last message.
    fn has_room_for(&self, id: MessageId) -> bool {
        self.listed.len() < self.limit || self.listed.last().is_some_and(|last| id < last.id)
    }

    fn add_to_page(&mut self, id: MessageId, partition: PartitionId) {
        self.listed.insert(Location { id, partition });
        if self.listed.len() > self.limit {
            self.listed.pop_last();
        }
    }

    /// Reads the few messages that are shown. Those that have left meanwhile are missing.
    fn finish(mut self, context: &Context) -> pb::BrowseReply {
        self.reply.groups =
            largest_groups(&self.groups, GROUPS_REPORTED_MAX, |key, Location { id, partition }| {
                let message = context.spool.get(*partition).and_then(|it| it.get(*id));
                message.and_then(|message| self.explain(&message, key)).unwrap_or_default()
            });
        for Location { id, partition } in self.listed {
            let Some(message) = context.spool.get(partition).and_then(|it| it.get(id)) else {
                continue;
            };
            if self.filter.members(&message).next().is_some() {
                let item = queue::describer(context)(partition, &message, &self.filter);
                self.reply.items.push(shortened(item));
            }
        }
        self.reply
    }

    /// Says why the first recipient of a message in a group waits.
    fn explain(&self, message: &QueuedMessage, key: &GroupKey) -> Option<String> {
        let mut members = self.filter.members(message);
        let member = members.find(|member| self.group_of(message, member).as_ref() == Some(key))?;
        let why = self.filter.cause(message, &member).explanation().unwrap_or(member.error);
        Some(why[..why.floor_char_boundary(EXAMPLE_BYTES_MAX)].to_owned())
    }
}

/// Returns the id after which the list begins.
fn parse_cursor(request: &pb::BrowseRequest) -> Result<Option<MessageId>, Status> {
    let id = request.after.as_deref().map(str::parse).transpose();
    id.map_err(|_| Status::invalid_argument("expected a message id after which the list begins"))
}

fn page_size(request: &pb::BrowseRequest) -> usize {
    LISTED_MAX.min(request.limit as usize)
}

/// Cuts the messages of all nodes down to one page.
fn truncate_to_page(items: &mut Vec<pb::QueueItem>, request: &pb::BrowseRequest) {
    items.sort_by(|one, other| one.id.cmp(&other.id));
    items.truncate(page_size(request));
}

/// Leaves only the first few selected members in the description of a message.
fn shortened(mut item: pb::QueueItem) -> pb::QueueItem {
    let is_selected = |it: &pb::QueueRecipient| it.selected == Some(true);
    let mut room = RECIPIENTS_LISTED_MAX;
    item.recipients.retain(is_selected);
    item.recipients.retain_mut(|recipient| {
        recipient.members.retain(is_selected);
        let count = members_of(recipient).len();
        let shown = count.min(room);
        room -= shown;
        recipient.members.truncate(shown);
        item.omitted_recipients += (count - shown) as u64;
        shown > 0
    });
    item
}

/// Returns the group to which a recipient belongs, unless the request wants no groups.
fn group_key(
    grouping: Grouping,
    sender: &str,
    user: &str,
    domain: &str,
    cause: Cause,
) -> Option<GroupKey> {
    Some(match grouping {
        Grouping::None => return None,
        Grouping::Destination => (Condition::Domain, canonical(domain).into_owned()),
        // Someone who abuses a stolen account can vary the sender, but not the login.
        Grouping::Sender if !user.is_empty() => (Condition::User, user.to_lowercase()),
        Grouping::Sender if sender.is_empty() => (Condition::Sender, "<>".to_owned()),
        Grouping::Sender => (Condition::Sender, filter::comparable(sender)),
        Grouping::Reason => (Condition::Cause, cause.to_string()),
    })
}

fn keep_older<T>(oldest: &mut Option<Oldest<T>>, received_ms: u64, detail: T) {
    if oldest.as_ref().is_none_or(|known| received_ms < known.received_ms) {
        *oldest = Some(Oldest { received_ms, detail });
    }
}

/// Returns the `limit` largest groups. `why` explains why the oldest message of a group waits.
fn largest_groups<T>(
    groups: &Groups<T>,
    limit: usize,
    why: impl Fn(&GroupKey, &T) -> String,
) -> Vec<pb::QueueGroup> {
    let mut largest = Vec::new();
    for (key, messages, oldest) in groups.top(limit) {
        let Some(oldest) = oldest else { continue };
        let (condition, value) = key;
        largest.push(pb::QueueGroup {
            condition: (*condition).into(),
            value: value.clone(),
            messages,
            oldest_ms: oldest.received_ms,
            why: why(key, &oldest.detail),
        });
    }
    largest
}
