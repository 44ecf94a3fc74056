//! `log`: what became of messages, according to the mail logs of all nodes.
//!
//! The connected node searches the cluster, and streams the matching log lines back. They are
//! assembled into one history for each accepted message, and merged with the refusals by time.

mod rejected;
mod text;

use std::{collections::BTreeSet, fmt, time::Duration};

use ppsw_base::{levels::REHEARSAL_LEVEL, units::millis};
use ppsw_control::{state::require_level, unknown_partitions};
use ppsw_log_search::{Collected, End as Outcome, Event, MessageHistory};
use ppsw_proto::control::MailLogQuery;
use serde::Serialize;
use tokio::time::sleep;
use tonic::Code;

use crate::{
    Failure,
    address::Admin,
    age::{Time, now_ms},
    args::LogFilter,
    non_empty, status,
};

/// The length of the period that is searched without `--since`.
const DEFAULT_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// A node writes its mail log with a delay of some milliseconds.
const LOG_WRITE_DELAY: Duration = Duration::from_millis(300);

/// Prints the newest messages and rejections that match, and warns if the result may be incomplete.
pub(crate) async fn log(
    admin: &mut Admin,
    filter: LogFilter,
    as_json: bool,
) -> Result<(), Failure> {
    let LogFilter { limit, accepted: only_accepted, rejected: only_rejected, .. } = filter;
    let mut results = search(admin, build_query(filter, now_ms())).await.map_err(search_failure)?;
    if only_rejected {
        // Older nodes ignore this condition, and send accepted messages too.
        results.histories.clear();
    }

    let histories = results.histories.iter().map(Entry::Accepted);
    let mut entries: Vec<Entry<'_>> =
        histories.chain(results.rejections.iter().map(Entry::Rejected)).collect();
    if !results.rejections.is_empty() {
        entries.sort_by_key(Entry::time);
    }
    // The nodes have applied the limit already, but separately: each sends its own newest refusals,
    // in addition to the accepted messages. So the merged list is cut again, at its older end.
    let excess = entries.len().saturating_sub(limit as usize);
    entries.drain(..excess);

    if results.is_truncated || excess > 0 {
        note!(
            "ppswctl: older messages match, too, but only the newest {limit} are shown: use --limit, or more conditions"
        );
    }
    results.warn_of_gaps();

    let status = status::ask(admin).await?;
    // The search for rejected mail was added at this feature level. If the cluster is below it,
    // some node may run an older release, which ignores that part of the query.
    if !only_accepted
        && require_level(&status.settings.unwrap_or_default(), REHEARSAL_LEVEL).is_err()
    {
        note!("ppswctl: rejected mail may be missing: only nodes of this version can find it");
    }
    // The last events of a partition without a leader may be known only to nodes that are down.
    let gap_reasons = unknown_partitions(&status);
    for reason in &gap_reasons {
        note!("ppswctl: messages may be missing or incomplete: {reason}");
    }
    if entries.is_empty() && !as_json {
        let caveat = if gap_reasons.is_empty() { "" } else { " in what is known" };
        note!("ppswctl: no message matches{caveat}");
    }

    crate::print(&Messages(entries.iter().map(Entry::message).collect()), as_json);
    Ok(())
}

fn search_failure(status: tonic::Status) -> Failure {
    match status.code() {
        Code::Unimplemented => Failure::Refused(
            "this node cannot search mail logs yet: update it, or name another one with --address"
                .to_owned(),
        ),
        _ => status.into(),
    }
}

/// A message or a refusal.
enum Entry<'a> {
    Accepted(&'a MessageHistory),
    Rejected(&'a Event),
}

impl<'a> Entry<'a> {
    fn time(&self) -> &'a str {
        match self {
            Self::Accepted(history) => &history.received,
            Self::Rejected(event) => &event.time,
        }
    }

    fn message(&self) -> Message<'a> {
        match self {
            Self::Accepted(history) => Message::new(history),
            Self::Rejected(event) => rejected::message(event),
        }
    }
}

/// Shows how a message ended that is no longer in the queue. Returns false if that is not known.
///
/// `queue show` falls back on this. A message that has only just left the queue may not have its
/// last line in the mail log yet, so an unsuccessful search is repeated once after a pause.
pub(crate) async fn show_end(admin: &mut Admin, id: &str, as_json: bool) -> bool {
    let mut ended = find_ended_message(admin, id).await;
    if ended.is_none() {
        sleep(LOG_WRITE_DELAY).await;
        ended = find_ended_message(admin, id).await;
    }
    let Some(history) = ended else { return false };
    let report = Ended { message: Message::new(&history), history: &history };
    crate::print(&report, as_json);
    true
}

async fn find_ended_message(admin: &mut Admin, id: &str) -> Option<MessageHistory> {
    let query = MailLogQuery { ids: vec![id.to_owned()], ..MailLogQuery::default() };
    let results = search(admin, query).await.ok()?;
    results.histories.into_iter().find(MessageHistory::has_ended)
}

/// The matches of a search, and the reasons why others may be missing.
#[derive(Default)]
struct SearchResults {
    /// The accepted messages, in the order of their reception.
    histories: Vec<MessageHistory>,
    rejections: Vec<Event>,
    /// Whether the limit has cut off older matches.
    is_truncated: bool,
    problems: BTreeSet<String>,
    /// The nodes whose logs were not searched.
    silent: BTreeSet<u64>,
}

impl SearchResults {
    /// Warns of the logs that could not be searched completely.
    fn warn_of_gaps(&self) {
        for problem in &self.problems {
            note!("ppswctl: {problem}");
        }
        if !self.silent.is_empty() {
            let nodes: Vec<String> = self.silent.iter().map(u64::to_string).collect();
            note!(
                "ppswctl: the mail log of node {} was not searched, and no replica knows all of it: messages may be missing or \
                 incomplete. The node is down, or older than this command",
                nodes.join(", ")
            );
        }
    }
}

async fn search(admin: &mut Admin, query: MailLogQuery) -> Result<SearchResults, tonic::Status> {
    let mut pages = admin.search_mail_log(query).await?.into_inner();
    let mut results = SearchResults::default();
    let mut collected = Collected::default();
    while let Some(page) = pages.message().await? {
        results.is_truncated |= page.more;
        results.problems.extend(page.problems);
        results.silent.extend(page.silent);
        collected.add(&page.lines);
    }
    results.histories = collected.messages.into_values().filter_map(MessageHistory::new).collect();
    results.rejections = collected.rejections;
    Ok(results)
}

fn unix_ms(time: Time, now_ms: u64) -> u64 {
    match time {
        Time::Ago(ago) => now_ms.saturating_sub(millis(ago)),
        Time::At(unix_ms) => unix_ms,
    }
}

/// Builds the request for a filter. A time of 0 leaves that end of the period open.
fn build_query(filter: LogFilter, now_ms: u64) -> MailLogQuery {
    let until_ms = filter.until.map_or(0, |until| unix_ms(until, now_ms));
    let end_ms = if until_ms == 0 { now_ms } else { until_ms };
    let since_ms = match filter.since {
        Some(since) => unix_ms(since, now_ms),
        // An id names one message, which should be found however old it is.
        None if !filter.id.is_empty() => 0,
        None => end_ms.saturating_sub(millis(DEFAULT_PERIOD)),
    };

    MailLogQuery {
        // The two flags look crossed because their meanings differ. On the command line,
        // `--accepted` and `--rejected` each mean "only these". In the query, `rejected` adds the
        // refusals, and `not_accepted` leaves out the accepted messages. A search by queue id or by
        // Message-ID is only for accepted messages.
        rejected: !filter.accepted && filter.id.is_empty() && filter.message_id.is_none(),
        not_accepted: filter.rejected,
        sender: filter.sender.map(|pattern| pattern.text().to_owned()),
        recipient: filter.recipient.map(|pattern| pattern.text().to_owned()),
        user: filter.user,
        client: filter.client,
        message_id: filter.message_id,
        ids: filter.id,
        since_ms,
        until_ms,
        limit: filter.limit,
        ..MailLogQuery::default()
    }
}

#[derive(Serialize)]
struct Messages<'a>(Vec<Message<'a>>);

impl fmt::Display for Messages<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for message in &self.0 {
            match message.entry {
                Entry::Accepted(history) => text::write_history(f, history)?,
                Entry::Rejected(event) => {
                    writeln!(f, "{}", rejected::format_lines(event).join("\n"))?;
                }
            }
        }
        Ok(())
    }
}

/// The report on a message that has left the queue.
#[derive(Serialize)]
#[serde(transparent)]
struct Ended<'a> {
    message: Message<'a>,
    #[serde(skip)]
    history: &'a MessageHistory,
}

impl fmt::Display for Ended<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        text::write_end(f, self.history)
    }
}

/// The JSON form of an [`Entry`]. Accepted messages and refusals share it, and only a refusal has
/// the field `rejected`.
#[derive(Serialize)]
struct Message<'a> {
    id: Option<&'a str>,
    sender: Option<&'a str>,
    user: Option<&'a str>,
    client: Option<&'a str>,
    message_id: Option<&'a str>,
    /// For a bounce or another report, the id of the message that it is about.
    about: Option<&'a str>,
    received: &'a str,
    recipients: Vec<Recipient<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected: Option<rejected::Refusal<'a>>,
    #[serde(skip)]
    entry: Entry<'a>,
}

impl<'a> Message<'a> {
    fn new(history: &'a MessageHistory) -> Self {
        let recipients = history.recipients.iter().map(|recipient| Recipient {
            delivery: DeliveryState::new(&recipient.end, &recipient.address),
            led_to: recipient
                .led_to
                .iter()
                .map(|(address, outcome)| DeliveryState::new(outcome, address))
                .collect(),
        });
        Self {
            id: Some(history.id.as_str()),
            sender: Some(history.sender.as_str()),
            user: non_empty(&history.user),
            client: non_empty(&history.client),
            message_id: non_empty(&history.message_id),
            about: non_empty(&history.about),
            received: &history.received,
            recipients: recipients.collect(),
            rejected: None,
            entry: Entry::Accepted(history),
        }
    }
}

#[derive(Serialize)]
struct Recipient<'a> {
    #[serde(flatten)]
    delivery: DeliveryState<'a>,
    /// The addresses to which the recipient was expanded, for example by an alias.
    led_to: Vec<DeliveryState<'a>>,
}

#[derive(Serialize)]
struct DeliveryState<'a> {
    address: &'a str,
    state: &'static str,
    time: Option<&'a str>,
    host: Option<&'a str>,
    reply: Option<&'a str>,
}

impl<'a> DeliveryState<'a> {
    fn new(outcome: &'a Outcome, address: &'a str) -> Self {
        Self {
            address,
            state: outcome.state.name(),
            time: non_empty(&outcome.time),
            host: non_empty(&outcome.host),
            reply: non_empty(&outcome.reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};

    fn parsed(line: &str) -> MailLogQuery {
        let args = Args::try_parse_from(["ppswctl", "log"].into_iter().chain(line.split(' ')));
        match args.unwrap().command {
            Command::Log(filter) => build_query(filter, 1_000_000_000),
            _ => panic!("{line}"),
        }
    }

    #[test]
    fn periods_have_defaults() {
        let period = |line| (parsed(line).since_ms, parsed(line).until_ms);
        assert_eq!(period("--user anna"), (913_600_000, 0));
        assert_eq!(period("--until 1h"), (910_000_000, 996_400_000));
        assert_eq!(period("--since 2h"), (992_800_000, 0));
        assert_eq!(period("--since 1970-01-02 --until 1970-01-02T01:00"), (86_400_000, 90_000_000));
        assert_eq!(period("--id 1vN3kq-000001-02"), (0, 0));
        assert_eq!(parsed("--sender @x.org --limit 7").sender.unwrap(), "*@x.org");
    }
}
