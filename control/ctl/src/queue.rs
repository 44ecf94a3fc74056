//! `queue summary|groups|list|show|cat`: the commands that read the queue without changing it.
//!
//! The queue is split into partitions, and the leader of each reports its messages. The commands
//! note the leaders before a request and compare them afterwards, to find the [`Gaps`] in the
//! answer. They print what they have got, and then fail if there are gaps.
//!
//! An unconfirmed message may have been delivered already.

use std::{collections::HashMap, fmt};

use comfy_table::{Table, presets};
use ppsw_base::{
    levels::MEMBERS_LEVEL,
    units::{counted, millis},
};
use ppsw_control::{
    listing::{address, item_json, item_lines, other_members, scheduler_state, shown},
    report::{QueueGroups, Time},
    slowed::Slowed,
    state,
};
use ppsw_interface::{Pattern, filter::level_for};
use ppsw_proto::control::{
    AgeSummary, BrowseRequest, CatRequest, DomainSummary, QueueFilter, QueueItem, QueueRecipient,
    QueueRequest, QueueSummary, StatusRequest, browse_request,
};
use serde::{Serialize, Serializer};

use crate::{
    Failure,
    address::Admin,
    age::{Age, now_ms, span},
    args::{Filter, Grouping},
    gaps::{Gaps, LeadersBefore},
    mail_log, non_empty, non_zero, status,
};

/// The most attempts at a request. It is repeated if partitions change leaders while it runs.
const ATTEMPTS_MAX: u32 = 3;

/// The most messages that a listing fetches from a partition before it prints them.
const WINDOW_MESSAGES: u32 = 5_000;

/// The node number with which a filter selects all nodes.
const ALL_NODES: u64 = 0;

/// Prints the totals by domain, and the destinations to which delivery is slowed down.
pub(crate) async fn summary(
    admin: &mut Admin,
    filter: Filter,
    as_json: bool,
) -> Result<(), Failure> {
    let (summary, gaps) = fetch_summary(admin, filter).await?;
    let slowed = Slowed::all(&admin.status(StatusRequest {}).await?.into_inner());
    let report = Summary {
        totals: Totals::new(&summary, &gaps.partitions),
        slowed: slowed.iter().map(Slowdown::new).collect(),
    };
    crate::print(&report, as_json);
    gaps.check()
}

/// Requests the totals, and asks again if a change of leaders has left gaps in them.
///
/// Gaps are *transient* if every partition has a leader by now, so that another attempt may get a
/// complete answer. If a partition still has none, the incomplete answer is returned at once.
async fn fetch_summary(admin: &mut Admin, filter: Filter) -> Result<(QueueSummary, Gaps), Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let (leaders, filter) = prepare(admin, filter.clone()).await?;
        let node = filter.node;
        let summary = admin.summarise(request(filter)).await?.into_inner();
        let gaps = leaders.gaps(admin, node, &summary.silent).await;
        if !gaps.is_transient || attempts == ATTEMPTS_MAX {
            return Ok((summary, gaps));
        }
    }
}

/// Says how and why a destination is slowed down, and when its queue will be empty.
///
/// The text begins with an empty line, which sets it off from the output above it:
///
/// ```text
/// example.org is slowed to 2 connections. Its queue of 40 messages is not moving.
///     Reason: 421 too many connections
/// ```
fn describe_slowdown(slowed: &Slowed) -> String {
    let Slowed(destination) = slowed;
    let queue = match (destination.waiting, slowed.empty_in()) {
        (0, _) => "Nothing is waiting".to_owned(),
        (waiting, None) => format!("Its queue of {} is not moving", counted(waiting, "message")),
        (waiting, Some(time)) => format!(
            "Its queue of {} will be empty in about {}",
            counted(waiting, "message"),
            span(time.as_secs().max(1).saturating_mul(1_000))
        ),
    };
    let name = &destination.name;
    let limits = slowed.limits();
    let reason = slowed.reason();
    format!("\n{name} is slowed to {limits}. {queue}.\n    Reason: {reason}")
}

#[derive(Serialize)]
struct Summary<'a> {
    #[serde(flatten)]
    totals: Totals<'a>,
    slowed: Vec<Slowdown<'a>>,
}

impl Summary<'_> {
    fn domain_table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header([
            "domain",
            "recipients",
            "deferred",
            "oldest",
            "next retry",
            "last error",
        ]);
        let now = now_ms();
        for domain in &self.totals.domains {
            table.add_row([
                domain.domain.to_owned(),
                domain.recipients.to_string(),
                domain.deferred.to_string(),
                span(now.saturating_sub(domain.oldest.0)),
                match domain.next_retry.0 {
                    0 => "-".to_owned(),
                    due if due <= now => "now".to_owned(),
                    due => span(due - now),
                },
                domain.last_error.unwrap_or_default().to_owned(),
            ]);
        }
        table
    }
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.domain_table())?;

        let unconfirmed = match self.totals.unconfirmed {
            0 => String::new(),
            1 => "; 1 message is unconfirmed".to_owned(),
            messages => format!("; {messages} messages are unconfirmed"),
        };
        writeln!(
            f,
            "{}, {}, {} bytes{unconfirmed}",
            counted(self.totals.messages, "message"),
            counted(self.totals.recipients, "recipient"),
            self.totals.bytes
        )?;
        for slowdown in &self.slowed {
            writeln!(f, "{}", slowdown.text)?;
        }
        Ok(())
    }
}

/// A destination to which delivery is slowed down, with its current limits.
#[derive(Serialize)]
struct Slowdown<'a> {
    destination: &'a str,
    /// The reply with which the destination throttles us, or `None` if the policy sets the limits.
    reply: Option<&'a str>,
    /// `None` here or in `messages_per_hour` means that there is no limit of that kind.
    connections: Option<u32>,
    messages_per_hour: Option<u64>,
    waiting: u64,
    empty_in_seconds: Option<u64>,
    #[serde(skip)]
    text: String,
}

impl<'a> Slowdown<'a> {
    fn new(slowed: &'a Slowed) -> Self {
        let Slowed(destination) = slowed;
        Self {
            destination: &destination.name,
            reply: non_empty(&destination.reply),
            connections: non_zero(destination.connections),
            messages_per_hour: non_zero(destination.allowed_per_hour),
            waiting: destination.waiting,
            empty_in_seconds: slowed.empty_in().map(|time| time.as_secs()),
            text: describe_slowdown(slowed),
        }
    }
}

/// Prints the queue grouped by destination, sender or reason.
pub(crate) async fn groups(
    admin: &mut Admin,
    by: Grouping,
    filter: Filter,
    as_json: bool,
) -> Result<(), Failure> {
    let (leaders, filter) = prepare(admin, filter).await?;
    let mut request = BrowseRequest { filter: Some(filter), ..<_>::default() };
    request.set_grouping(match by {
        Grouping::Destination => browse_request::Grouping::Destination,
        Grouping::Sender => browse_request::Grouping::Sender,
        Grouping::Reason => browse_request::Grouping::Reason,
    });
    let report = QueueGroups::from(admin.browse(request).await?.into_inner());
    crate::print(&report, as_json);
    if !report.missing_partitions.is_empty() {
        // Prefer an error that says why they are missing. There is none if they are back already.
        leaders.gaps(admin, ALL_NODES, &[]).await.check()?;
    }
    let missing =
        report.missing_partitions.iter().map(|id| format!("partition {id} was not searched"));
    Failure::if_unknown(&missing.collect::<Vec<_>>())
}

/// Prints the messages a [`Window`] at a time. No request is open while the output blocks, so a pager
/// holds nothing up on the nodes.
pub(crate) async fn list(admin: &mut Admin, filter: Filter, as_json: bool) -> Result<(), Failure> {
    let mut window = fetch_messages(admin, &filter, None).await?;
    let mut listing = Listing { recipient: filter.recipient.as_ref(), as_json, has_begun: false };
    let mut gaps = Gaps::default();
    let result = loop {
        crate::print(&listing.format(&window.items), false);
        gaps.include(window.gaps);
        let Some(last) = window.continues_after else { break gaps.check() };
        window = match fetch_messages(admin, &filter, Some(&last)).await {
            Ok(next) => next,
            Err(why) => {
                break Err(Failure::Incomplete(format!(
                    "the listing ends early, after {last}: {why}"
                )));
            }
        };
    };
    crate::print(&listing.end(), false);
    result
}

/// Prints one message. If it has left the queue, prints from the mail log how it ended.
pub(crate) async fn show(admin: &mut Admin, id: &str, as_json: bool) -> Result<(), Failure> {
    let filter = Filter { ids: vec![id.to_owned()], ..Filter::default() };
    let Window { items, gaps, .. } = fetch_messages(admin, &filter, None).await?;
    if let Some(item) = items.first() {
        crate::print(&Message(item), as_json);
        return gaps.check();
    }

    let was_shown_from_log = mail_log::show_end(admin, id, as_json).await;
    if was_shown_from_log {
        return gaps.check();
    }

    // The message may be in a partition that could not be searched, so we must not claim that it is
    // gone. `Unknown` has the same exit code as `Incomplete`, but tells `main` that no result has
    // been printed, so that `--json` prints the error object.
    if let Err(Failure::Incomplete(why)) = gaps.check() {
        let text = format!("no message {id} in the partitions that are known.\n{why}");
        return Err(Failure::Unknown(text));
    }
    Err(Failure::Refused(format!("no message {id} in the queue")))
}

/// Formats a listing in parts. In JSON, they form one array.
struct Listing<'a> {
    recipient: Option<&'a Pattern>,
    as_json: bool,
    has_begun: bool,
}

impl Listing<'_> {
    fn format(&mut self, items: &[QueueItem]) -> String {
        let now = now_ms();
        let mut text = String::new();
        for item in items {
            if self.as_json {
                text.push(if self.has_begun { ',' } else { '[' });
                text += &item_json(item).to_string();
            } else {
                text += &item_lines(item, now, self.recipient);
                text.push('\n');
            }
            self.has_begun = true;
        }
        text
    }

    const fn end(&self) -> &'static str {
        match (self.as_json, self.has_begun) {
            (false, _) => "",
            (true, false) => "[]\n",
            (true, true) => "]\n",
        }
    }
}

struct Message<'a>(&'a QueueItem);

impl Serialize for Message<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        item_json(self.0).serialize(serializer)
    }
}

impl fmt::Display for Message<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let item = self.0;
        let unconfirmed = if item.unconfirmed { " (unconfirmed)" } else { "" };
        writeln!(
            f,
            "{}: {} on node {}, partition {}{unconfirmed}",
            item.id, item.state, item.node, item.partition
        )?;
        // An older node gives a reason only for locked users.
        let reason = if item.reason.is_empty() { &item.lock } else { &item.reason };
        if !reason.is_empty() {
            writeln!(f, "  held       {reason}")?;
        }

        self.write_arrival(f)?;
        self.write_delivery_state(f)
    }
}

impl Message<'_> {
    /// Writes who has sent the message, and how it was received.
    fn write_arrival(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let item = self.0;
        let origin = item.origin.clone().unwrap_or_default();
        writeln!(f, "  sender     <{}>", shown(&item.sender))?;
        if !item.sent_by.is_empty() {
            writeln!(f, "  sent by    {}", item.sent_by)?;
        }
        if !item.author.is_empty() {
            let signature = if item.signs { "may be signed" } else { "is not signed" };
            writeln!(f, "  author     {} ({signature})", item.author)?;
        }
        if !origin.authenticated.is_empty() {
            writeln!(f, "  user       {}", origin.authenticated)?;
        }
        if !origin.client.is_empty() {
            writeln!(
                f,
                "  client     {}",
                format!("{} {}", address(&origin.client), origin.client_name).trim()
            )?;
        }
        if !item.label.is_empty() {
            writeln!(f, "  label      {}", item.label)?;
        }
        writeln!(f, "  size       {} bytes", item.size)?;
        writeln!(
            f,
            "  received   {} from {} [{}] by {}",
            Time(item.received_ms),
            origin.helo,
            origin.client,
            origin.personality
        )
    }

    /// Writes the retry schedule, and the state of each recipient.
    fn write_delivery_state(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let item = self.0;
        if let Some(state) = scheduler_state(item) {
            writeln!(f, "  scheduler  {state}")?;
        }
        writeln!(f, "  next retry {}", Time(item.next_retry_ms))?;
        writeln!(f, "  given up   {}", Time(item.given_up_ms))?;
        if item.not_before_ms > 0 {
            let time = Time(item.not_before_ms);
            writeln!(f, "  no bounce  before {time}, because {}", item.not_before_reason)?;
        }
        for recipient in &item.recipients {
            write_recipient(f, "  ", recipient)?;
            for member in other_members(recipient) {
                write_recipient(f, "    -> ", member)?;
            }
        }
        Ok(())
    }
}

/// Writes the state of a recipient or a member. The error of an alias is that of one of its members.
fn write_recipient(
    f: &mut fmt::Formatter<'_>,
    start: &str,
    recipient: &QueueRecipient,
) -> fmt::Result {
    let attempts = counted(recipient.attempts, "attempt");
    let held = if recipient.held { ", held by an operator" } else { "" };
    writeln!(f, "{start}{} {}, {attempts}{held}", shown(&recipient.address), recipient.state)?;
    if !recipient.last_error.is_empty() && other_members(recipient).is_empty() {
        let label = if recipient.state == "delivered" { "earlier error: " } else { "" };
        writeln!(f, "{:indent$}{label}{}", "", recipient.last_error, indent = start.len() + 4)?;
    }
    Ok(())
}

/// Prints the raw bytes of a message, even with `--json`: they may be in any character set.
pub(crate) async fn cat(admin: &mut Admin, id: String) -> Result<(), Failure> {
    let request = CatRequest { id, unconfirmed: true, ..CatRequest::default() };
    let mut chunks = admin.cat(request).await?.into_inner();
    let mut warned = false;
    while let Some(chunk) = chunks.message().await? {
        if chunk.unconfirmed && !warned {
            warned = true;
            note!(
                "ppswctl: this message is unconfirmed, because its partition has no majority; it may have been delivered"
            );
        }
        crate::write_bytes(&chunk.content);
    }
    Ok(())
}

/// All matching messages in a range of ids, the oldest first.
struct Window {
    items: Vec<QueueItem>,
    /// The last id of the range, if further messages may follow.
    continues_after: Option<String>,
    gaps: Gaps,
}

impl Window {
    /// Merges the first `limit` messages of each partition. A limit of 0 stands for all.
    fn new(mut items: Vec<QueueItem>, limit: u32, gaps: Gaps) -> Self {
        // `false` sorts before `true`, and `dedup_by` keeps the first entry.
        items.sort_by(|a, b| a.id.cmp(&b.id).then(a.unconfirmed.cmp(&b.unconfirmed)));
        // Beyond the last message of a partition that has reached the limit, some may be missing.
        let mut counts = HashMap::new();
        let last = items.iter().position(|item| {
            let count = counts.entry((item.partition, item.node)).or_insert(0);
            *count += 1;
            *count == limit
        });
        let continues_after = last.map(|index| items[index].id.clone());
        items.truncate(last.map_or(usize::MAX, |index| index + 1));
        // A partition that has lost its leader during the request is listed twice, and its confirmed
        // entries are the ones to keep.
        items.dedup_by(|a, b| a.id == b.id);
        Self { items, continues_after, gaps }
    }
}

/// Lists the first messages after an id, including unconfirmed ones.
async fn fetch_messages(
    admin: &mut Admin,
    filter: &Filter,
    after: Option<&str>,
) -> Result<Window, Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let (leaders, filter) = prepare(admin, filter.clone()).await?;
        let node = filter.node;
        // Older nodes would send all their messages for each window.
        let limit = if leaders.has_level(MEMBERS_LEVEL) { WINDOW_MESSAGES } else { 0 };
        let request = QueueRequest { after: after.map(str::to_owned), limit, ..request(filter) };
        let mut pages = admin.queue(request).await?.into_inner();
        let mut items = Vec::new();
        let mut silent = Vec::new();
        while let Some(page) = pages.message().await? {
            silent.extend(page.silent);
            items.extend(page.items);
        }
        let gaps = leaders.gaps(admin, node, &silent).await;
        if !gaps.is_transient || attempts == ATTEMPTS_MAX {
            return Ok(Window::new(items, limit, gaps));
        }
    }
}

/// Builds a request that includes unconfirmed messages.
pub(crate) fn request(filter: QueueFilter) -> QueueRequest {
    QueueRequest { filter: Some(filter), unconfirmed: true, ..QueueRequest::default() }
}

/// Returns a pattern in the form in which it is sent to nodes.
fn pattern_text(pattern: Option<Pattern>) -> Option<String> {
    pattern.map(|pattern| pattern.text().to_owned())
}

/// Converts a filter for the nodes, and notes the current leaders.
///
/// After its request, the caller uses [`LeadersBefore::gaps`] to learn whether the answer is
/// complete. This fails if the filter has a condition that not all nodes understand.
pub(crate) async fn prepare(
    admin: &mut Admin,
    filter: Filter,
) -> Result<(LeadersBefore, QueueFilter), Failure> {
    let status = status::ask(admin).await?;
    let node = match &filter.node {
        Some(given) => status::find_node(&status, given)?,
        None => ALL_NODES,
    };
    let (older_than_ms, younger_than_ms) = match filter.age {
        Some(Age::Older(age)) => (non_zero(millis(age)), None),
        Some(Age::Younger(age)) => (None, Some(millis(age))),
        None => (None, None),
    };

    let filter = QueueFilter {
        sender: pattern_text(filter.sender),
        recipient: pattern_text(filter.recipient),
        domain: pattern_text(filter.domain),
        final_domain: pattern_text(filter.final_domain),
        user: pattern_text(filter.user),
        client: pattern_text(filter.client),
        state: filter.state,
        cause: filter.cause.map(|cause| cause.to_string()),
        older_than_ms,
        younger_than_ms,
        node,
        ids: filter.ids,
        ..QueueFilter::default()
    };

    // An older node would silently ignore a condition that it does not know.
    let settings = status.settings.unwrap_or_default();
    state::require_level(&settings, level_for(&filter)).map_err(Failure::Refused)?;
    Ok((LeadersBefore::new(status), filter))
}

/// The part of `queue summary` that `top` shows, too.
#[derive(Serialize)]
pub(crate) struct Totals<'a> {
    messages: u64,
    recipients: u64,
    bytes: u64,
    oldest: Time,
    domains: Vec<Domain<'a>>,
    held: u64,
    /// The messages that wait for another attempt, without held ones and bounces. It is `None` if
    /// the answer comes from an older release, which does not count them.
    deferred: Option<u64>,
    bounces: u64,
    ages: Vec<AgeGroup>,
    /// The nodes that did not answer.
    silent: &'a [u64],
    missing_partitions: Vec<u32>,
    unconfirmed: u64,
}

impl<'a> Totals<'a> {
    pub(crate) fn new(summary: &'a QueueSummary, missing_partitions: &[u32]) -> Self {
        Self {
            messages: summary.messages,
            recipients: summary.recipients,
            bytes: summary.bytes,
            oldest: Time(summary.oldest_ms),
            domains: summary.domains.iter().map(Domain::new).collect(),
            held: summary.held,
            deferred: summary.deferred,
            bounces: summary.bounces,
            ages: summary.ages.iter().map(AgeGroup::new).collect(),
            silent: &summary.silent,
            missing_partitions: missing_partitions.to_vec(),
            unconfirmed: summary.unconfirmed,
        }
    }
}

#[derive(Serialize)]
struct Domain<'a> {
    domain: &'a str,
    recipients: u64,
    deferred: u64,
    oldest: Time,
    bounces: u64,
    next_retry: Time,
    last_error: Option<&'a str>,
}

impl<'a> Domain<'a> {
    fn new(summary: &'a DomainSummary) -> Self {
        Self {
            domain: &summary.domain,
            recipients: summary.recipients,
            deferred: summary.deferred,
            oldest: Time(summary.oldest_ms),
            bounces: summary.bounces,
            next_retry: Time(summary.next_retry_ms),
            last_error: non_empty(&summary.last_error),
        }
    }
}

#[derive(Serialize)]
struct AgeGroup {
    from_seconds: u64,
    messages: u64,
}

impl AgeGroup {
    fn new(age: &AgeSummary) -> Self {
        Self { from_seconds: age.from_ms / 1000, messages: age.messages }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_ends_where_a_partition_may_have_more() {
        let window = |limit| {
            let items = [(1, "a"), (1, "c"), (1, "d"), (2, "b"), (2, "e")];
            let items = items.map(|(partition, id)| QueueItem {
                partition,
                id: id.to_owned(),
                ..<_>::default()
            });
            let window = Window::new(items.into(), limit, Gaps::default());
            (String::from_iter(window.items.into_iter().map(|it| it.id)), window.continues_after)
        };
        assert_eq!(window(3), ("abcd".to_owned(), Some("d".to_owned())));
        assert_eq!(window(4), ("abcde".to_owned(), None));
        assert_eq!(window(0), window(4));
    }

    #[test]
    fn error_of_a_delivered_recipient_is_marked_as_earlier() {
        for (state, attempts, expected) in [
            ("deferred", 1, "deferred, 1 attempt\n      451 busy\n"),
            ("delivered", 2, "delivered, 2 attempts\n      earlier error: 451 busy\n"),
        ] {
            let recipient = QueueRecipient {
                state: state.to_owned(),
                attempts,
                last_error: "451 busy".to_owned(),
                ..QueueRecipient::default()
            };
            let item = QueueItem { recipients: vec![recipient], ..QueueItem::default() };
            let text = Message(&item).to_string();
            assert!(text.ends_with(expected), "{text}");
        }
    }
}
