//! Searches the mail logs of all nodes, first for the ids of matching messages and then for their
//! lines. If a node does not answer, the message histories of the others replace its log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::{MessageId, NodeId, PartitionId, UnixMs};
use ppsw_proto::control::{self as pb, node_client::NodeClient};
use tonic::{Status, transport::Channel};

use super::pages;
use crate::{context::Context, limits, state::State};

/// Default number of messages.
const MESSAGES_DEFAULT: u32 = 1_000;

/// Most messages in one answer, and in a list of ids. Their lines take some 20 MB.
const MESSAGES_MAX: u32 = 10_000;

/// The most candidates that a node reports if a query is about both the arrival and a recipient.
/// These events may be in the logs of different nodes, so they are only combined here.
const CANDIDATES_MAX: u32 = 200_000;

/// Connections to the other nodes. They are new ones, because a slow operator must not fill the
/// flow-control window of a connection that Raft uses.
/// A client is `None` if the node's address is unknown.
type Clients = BTreeMap<NodeId, Option<NodeClient<Channel>>>;

/// Messages and problems that the nodes have reported.
#[derive(Default)]
struct Matches {
    /// The ids of messages whose arrival matches.
    arrived: BTreeSet<String>,
    /// The ids of messages with a matching recipient.
    addressed: BTreeSet<String>,
    /// Whether a node has more matches than it has reported.
    more: bool,
    problems: BTreeSet<String>,
    /// The nodes that did not answer.
    silent: BTreeSet<NodeId>,
    /// Pages with the lines of refusals.
    rejected: Vec<pb::MailLogPage>,
}

/// Streams the lines of all logs about the matching messages. The first page says what is missing.
pub(crate) async fn everywhere(
    context: &Arc<Context>,
    query: pb::MailLogQuery,
) -> Result<BoxStream<'static, pb::MailLogPage>, Status> {
    let query = validate_with_defaults(query)?;
    // The addresses are known even if this node has not reached the control group yet.
    let others = context.dialer.known().into_iter().filter(|node| *node != context.node);
    let mut clients: Clients = others.map(|node| (node, context.dialer.transfer(node))).collect();

    // First round: ask the logs for the ids of matching messages.
    let state = context.state();
    let must_match_both = query.recipient.is_some() && is_about_arrival(&query);
    let limit = if must_match_both { CANDIDATES_MAX } else { query.limit };
    let log_query = pb::MailLogQuery { log: true, limit, ..query.clone() };
    let mut found = Matches::default();
    found.add_all(query_nodes(context, &clients, &log_query)?).await;
    clients.retain(|node, _| !found.silent.contains(node));

    let history = needs_histories(&state, &query, &found.silent);
    if query.rejected {
        found.note_missing_rejections();
    }
    if history {
        let history_query = pb::MailLogQuery { log: false, history, rejected: false, ..log_query };
        found.add_all(query_nodes(context, &clients, &history_query)?).await;
    }

    let silent = nodes_with_missing_lines(context, &state, &clients, &found, query.since_ms);
    let (ids, more) = found.newest(must_match_both, query.limit as usize);
    let first_page = pb::MailLogPage {
        more,
        problems: found.problems.into_iter().collect(),
        silent,
        ..pb::MailLogPage::default()
    };

    // Second round: fetch the lines of the chosen messages.
    let lines = if ids.is_empty() {
        stream::empty().boxed()
    } else {
        query_nodes(context, &clients, &query_for_lines(query, ids, history))?.boxed()
    };
    Ok(stream::once(async move { first_page })
        .chain(stream::iter(found.rejected))
        .chain(lines)
        .boxed())
}

/// Whether the message histories have to replace a log, because its node is silent or was removed
/// since the searched period began.
fn needs_histories(state: &State, query: &pb::MailLogQuery, silent: &BTreeSet<NodeId>) -> bool {
    if query.not_accepted {
        // The histories know only about mail that was accepted.
        return false;
    }
    !silent.is_empty() || state.removed.values().any(|removal| removal.since_ms >= query.since_ms)
}

/// Returns the silent nodes whose logs the histories cannot replace, because they do not reach back
/// to `since_ms` or do not cover their partitions. `clients` has the nodes that have answered.
fn nodes_with_missing_lines(
    context: &Context,
    state: &State,
    clients: &Clients,
    found: &Matches,
    since_ms: u64,
) -> Vec<NodeId> {
    let answered: BTreeSet<NodeId> = clients.keys().copied().chain([context.node]).collect();
    let predates_histories = UnixMs(since_ms).plus(limits::HISTORY_AGE_MAX) < context.now();
    let mut silent: Vec<NodeId> = found.silent.iter().copied().collect();
    silent.retain(|node| {
        predates_histories || !is_covered_by_histories(*node, &state.partitions, &answered)
    });
    silent
}

/// Returns the query for the lines of these messages. With `history`, the histories are read too.
fn query_for_lines(search: pb::MailLogQuery, ids: Vec<String>, history: bool) -> pb::MailLogQuery {
    let pb::MailLogQuery { quick, party, recipient, .. } = search;
    let read = pb::MailLogQuery { ids, log: true, history, read: true, ..Default::default() };
    // A quick search leaves out lines of large messages, but not those about these addresses.
    if quick { pb::MailLogQuery { quick, party, recipient, ..read } } else { read }
}

/// Checks a query, and adds the defaults.
fn validate_with_defaults(query: pb::MailLogQuery) -> Result<pb::MailLogQuery, Status> {
    if query.ids.len() > MESSAGES_MAX as usize {
        return Err(Status::invalid_argument(format!("expected at most {MESSAGES_MAX} ids")));
    }
    let earliest_received_ms = earliest_reception_ms(&query.ids)?;
    if query.until_ms != 0 && query.until_ms < query.since_ms {
        return Err(Status::invalid_argument("expected --since before --until"));
    }

    let limit = if query.limit == 0 { MESSAGES_DEFAULT } else { query.limit.min(MESSAGES_MAX) };
    // Ids tell the time of reception, so earlier logs need not be read.
    let since_ms = query.since_ms.max(earliest_received_ms.unwrap_or(0));
    Ok(pb::MailLogQuery { limit, since_ms, ..query })
}

/// Parses message ids, and returns when the oldest of these messages was received.
fn earliest_reception_ms(ids: &[String]) -> Result<Option<u64>, Status> {
    let mut earliest_ms: Option<u64> = None;
    for text in ids {
        let Ok(id) = text.parse::<MessageId>() else {
            return Err(Status::invalid_argument(format!(
                "expected a message id like 1vN3kq-000001-02, not `{text}`"
            )));
        };
        let received_ms = id.second.saturating_mul(1000);
        if earliest_ms.is_none_or(|earliest| received_ms < earliest) {
            earliest_ms = Some(received_ms);
        }
    }
    Ok(earliest_ms)
}

/// Whether a query has conditions that only the event of the arrival can match.
const fn is_about_arrival(query: &pb::MailLogQuery) -> bool {
    query.user.is_some() || query.client.is_some() || query.message_id.is_some()
}

/// Sends a query to this node and the others.
fn query_nodes(
    context: &Context,
    clients: &Clients,
    query: &pb::MailLogQuery,
) -> Result<impl Stream<Item = pb::MailLogPage> + Send + use<>, Status> {
    // This node checks the patterns, so that a mistake causes one error.
    let local_pages = context.hooks.search_mail_log(query)?;

    let mut streams = Vec::new();
    for (node, client) in clients {
        let silent = pb::MailLogPage { silent: vec![*node], ..pb::MailLogPage::default() };
        let query = query.clone();
        let call =
            client.clone().map(|mut client| async move { client.search_mail_log(query).await });
        streams.push(label_problems(pages::of_node(call, silent), *node, client.clone()));
    }
    streams.push(label_problems(local_pages, context.node, None));
    Ok(stream::select_all(streams))
}

/// Adds the node's number to the problems that it reports, and keeps its connection open.
fn label_problems(
    pages: BoxStream<'static, pb::MailLogPage>,
    node: NodeId,
    client: Option<NodeClient<Channel>>,
) -> BoxStream<'static, pb::MailLogPage> {
    let pages = pages.map(move |mut page| {
        // Capturing the client keeps its connection open for as long as the stream exists.
        let _open = &client;
        for problem in &mut page.problems {
            *problem = format!("node {node}: {problem}");
        }
        page
    });
    pages.boxed()
}

impl Matches {
    async fn add_all(&mut self, pages: impl Stream<Item = pb::MailLogPage> + Send) {
        let mut pages = std::pin::pin!(pages);
        while let Some(page) = pages.next().await {
            if !page.lines.is_empty() {
                self.rejected.push(pb::MailLogPage { lines: page.lines, ..Default::default() });
            }
            self.arrived.extend(page.arrived);
            self.addressed.extend(page.addressed);
            self.more |= page.more;
            self.problems.extend(page.problems);
            self.silent.extend(page.silent);
        }
    }

    /// Adds a problem for each silent node, because only its own log has what it has rejected.
    fn note_missing_rejections(&mut self) {
        for node in &self.silent {
            self.problems.insert(format!(
                "node {node} does not answer, so the mail that it has rejected is missing"
            ));
        }
    }

    /// Returns the newest messages, and whether there are more. With `must_match_both`, a message
    /// counts only if its arrival and a recipient match.
    fn newest(&self, must_match_both: bool, limit: usize) -> (Vec<String>, bool) {
        let ids: BTreeSet<&String> = if must_match_both {
            self.arrived.intersection(&self.addressed).collect()
        } else {
            self.arrived.union(&self.addressed).collect()
        };
        let more = self.more || ids.len() > limit;
        (ids.into_iter().rev().take(limit).cloned().collect(), more)
    }
}

/// Whether the message histories of the nodes that answered replace the log of a node. For that,
/// they need a replica of every partition that the node could have led.
fn is_covered_by_histories(
    node: NodeId,
    partitions: &BTreeMap<PartitionId, Vec<NodeId>>,
    answered: &BTreeSet<NodeId>,
) -> bool {
    let mut groups = partitions.values().filter(|voters| voters.contains(&node)).peekable();
    groups.peek().is_some()
        && groups.all(|voters| voters.iter().any(|voter| answered.contains(voter)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_messages_match_all_conditions() {
        let set = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect();
        let found = Matches {
            arrived: set(&["1", "2", "4"]),
            addressed: set(&["2", "3", "4"]),
            ..Matches::default()
        };
        let ids = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        assert_eq!(found.newest(true, 9), (ids(&["4", "2"]), false));
        assert_eq!(found.newest(true, 1), (ids(&["4"]), true));
        assert_eq!(found.newest(false, 4), (ids(&["4", "3", "2", "1"]), false));
    }

    #[test]
    fn log_is_replaced_if_all_its_partitions_have_another_voter() {
        let partitions = BTreeMap::from([(1, vec![1, 2, 3]), (2, vec![2, 3, 4]), (4, vec![4, 5])]);
        let replaced = |node, answered: &[NodeId]| {
            is_covered_by_histories(node, &partitions, &answered.iter().copied().collect())
        };
        assert!(replaced(2, &[3]) && replaced(1, &[2]));
        assert!(!replaced(2, &[1]), "nobody else has partition 2");
        assert!(!replaced(6, &[1, 2, 3]), "it is not known what it led");
    }

    #[test]
    fn queries_get_defaults() {
        let ids = vec!["1vN3kq-000001-02".to_owned(), "1vN3kp-000001-02".to_owned()];
        let second = ids[1].parse::<MessageId>().unwrap().second;
        let query = validate_with_defaults(pb::MailLogQuery { ids, ..Default::default() }).unwrap();
        assert_eq!((query.since_ms, query.limit), (second * 1000, MESSAGES_DEFAULT));
        for (wrong, expected) in [
            (pb::MailLogQuery { ids: vec!["x".into()], ..Default::default() }, "not `x`"),
            (pb::MailLogQuery { since_ms: 2, until_ms: 1, ..Default::default() }, "before --until"),
        ] {
            assert!(validate_with_defaults(wrong).unwrap_err().message().contains(expected));
        }
    }
}
