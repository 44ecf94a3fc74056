//! Live streams for operators: SMTP dialogue and events, from all nodes.
//!
//! The node that the operator has asked opens a stream to each other node, and merges their pages
//! with its own. A node that fails does not end the merged stream. The operator gets one page whose
//! `trouble` says why, and [`follow`] keeps reconnecting. Events that were missed meanwhile are
//! requested again, whereas missed dialogue is lost.

use std::{
    future::{Future, ready},
    sync::Arc,
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use ppsw_base::{NodeId, units::millis};
use ppsw_proto::control::{self as pb, node_client::NodeClient};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status, Streaming, transport::Channel};

use crate::{context::Context, events, limits};

/// Time between two tries to watch a node that does not answer.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// Why another node sends nothing.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error("the address of the node is not known")]
    UnknownAddress,
    #[error("it does not answer")]
    NoAnswer,
    #[error("{}", .0.message())]
    Refused(Status),
    #[error("the node has stopped")]
    Ended,
    #[error("the node stopped answering")]
    Interrupted,
}

/// Streams the dialogue of SMTP sessions on this node. The stream ends when the node stops.
pub(super) fn trace_here(
    context: &Context,
    request: &pb::TraceRequest,
) -> Result<BoxStream<'static, pb::TracePage>, Status> {
    let node = context.node;
    let pages = context.hooks.trace(request)?;
    // An empty first page shows that the trace has started.
    let first_page = stream::once(async { pb::TracePage::default() });
    let pages = first_page.chain(pages).map(move |page| pb::TracePage { node, ..page });
    Ok(pages.take_until(context.stop.clone().cancelled_owned()).boxed())
}

/// Streams the dialogue of SMTP sessions on several nodes.
pub(super) fn trace_everywhere(
    context: &Arc<Context>,
    nodes: Vec<NodeId>,
    request: &pb::TraceRequest,
) -> Result<BoxStream<'static, pb::TracePage>, Status> {
    // The trace of this node checks the request, so that a mistake causes only one error. It also
    // determines when the whole stream ends.
    let own = trace_here(context, request)?;
    let includes_own = nodes.contains(&context.node);
    // Its pages are dropped if the operator did not ask for this node.
    let own = own.filter(move |_| ready(includes_own));
    let others = nodes.into_iter().filter(|node| *node != context.node);
    let others = others.map(|node| remote_trace(context, node, request.clone()).map(Some).boxed());

    // A final `None` marks the end of this node's trace, which ends those of the others too.
    let own = own.map(Some).chain(stream::once(async { None })).boxed();
    let all = stream::select_all(others.chain([own]));
    let all = all.take_while(|page| ready(page.is_some()));
    Ok(all.filter_map(ready).boxed())
}

/// Streams the dialogue of SMTP sessions on another node.
fn remote_trace(
    context: &Arc<Context>,
    node: NodeId,
    request: pb::TraceRequest,
) -> impl Stream<Item = pb::TracePage> + Send + use<> {
    follow(Arc::clone(context), node, move |mut client, _| {
        let request = request.clone();
        async move { client.trace(request).await }
    })
}

/// Streams the events of this node. The first page has the past ones.
pub(super) fn events_here(
    context: &Context,
    request: &pb::EventsRequest,
) -> Result<BoxStream<'static, pb::EventsPage>, Status> {
    let node = context.node;
    let pages = context.events.watch(request)?.map(move |page| pb::EventsPage { node, ..page });
    Ok(pages.take_until(context.stop.clone().cancelled_owned()).boxed())
}

/// Streams the events of the whole cluster. Past ones come first, in order.
pub(super) async fn events_everywhere(
    context: &Arc<Context>,
    request: pb::EventsRequest,
) -> Result<BoxStream<'static, pb::EventsPage>, Status> {
    let duration = events::duration(request.for_ms)?;
    // The operator wants only the events about this node, or all of them if it is 0.
    let only_node = request.node;
    // This node ends the stream, so the others are asked for the longest possible time. All members
    // are asked even if the operator has named one, because `node` says whom an event is about, not
    // who has observed it.
    let node_request = pb::EventsRequest { node: 0, for_ms: longest_watch_ms(), ..request };
    let mut streams = vec![events_here(context, &node_request)?];
    for node in context.last_state().members.keys().copied().filter(|node| *node != context.node) {
        streams.push(remote_events(context, node, node_request));
    }

    // Merge the first pages, which have the past events. A node that is down does not block this,
    // because its first page is the one that reports the trouble.
    let first_pages = join_all(streams.iter_mut().map(|pages| pages.next())).await;
    let mut past: Vec<pb::EventsPage> = first_pages.into_iter().flatten().collect();
    let events = take_past_events(&mut past, &request);
    let first = pb::EventsPage { node: context.node, events, ..pb::EventsPage::default() };
    let trouble_pages = past.into_iter().filter(|page| !page.trouble.is_empty());
    let opening_pages = stream::iter([first].into_iter().chain(trouble_pages).collect::<Vec<_>>());

    let live = stream::select_all(streams).map(move |mut page| {
        page.events.retain(|event| only_node == 0 || event.node == only_node);
        page
    });
    let live = live.take_until(sleep(duration)).take_until(context.stop.clone().cancelled_owned());
    Ok(opening_pages.chain(live).boxed())
}

/// Moves the events out of these pages, and returns those that were requested, oldest first.
fn take_past_events(pages: &mut [pb::EventsPage], request: &pb::EventsRequest) -> Vec<pb::Event> {
    let mut events: Vec<pb::Event> =
        pages.iter_mut().flat_map(|page| std::mem::take(&mut page.events)).collect();
    events.retain(|event| request.node == 0 || event.node == request.node);
    events.sort_by_key(|event| event.time_ms);
    // Without a start time, the operator wants the `last` events of the whole cluster. Each node
    // has sent up to that many, so the merged list must be cut again.
    if request.since_ms == 0 {
        let count_to_keep = usize::try_from(request.last).unwrap_or(usize::MAX);
        events.drain(..events.len().saturating_sub(count_to_keep));
    }
    events
}

/// Streams the events of another node, except those that every node reports.
///
/// Every node sees a change of the control state, and marks its event as `everywhere`. Only this
/// node's copy is passed on, or the operator would see the event once for each member.
fn remote_events(
    context: &Arc<Context>,
    node: NodeId,
    request: pb::EventsRequest,
) -> BoxStream<'static, pb::EventsPage> {
    let pages = follow(Arc::clone(context), node, move |mut client, newest_ms| {
        // After a lost connection, this requests the events that were missed.
        let since_ms = newest_ms.map_or(request.since_ms, |newest_ms| newest_ms + 1);
        async move { client.events(pb::EventsRequest { since_ms, ..request }).await }
    });
    let pages = pages.map(|mut page: pb::EventsPage| {
        page.events.retain(|event| !event.everywhere);
        page
    });
    pages.boxed()
}

fn longest_watch_ms() -> u64 {
    millis(limits::EVENTS_TIME_MAX)
}

/// A page in the stream of another node.
trait Page: Send + 'static {
    /// Creates a page that says why the node sends nothing.
    fn trouble(node: NodeId, why: String) -> Self;
    /// Returns the time of the newest item, after which a new connection resumes. It is `None` for
    /// an empty page, and always for a trace, which cannot be resumed.
    fn newest_ms(&self) -> Option<u64>;
}

impl Page for pb::TracePage {
    fn trouble(node: NodeId, why: String) -> Self {
        Self { node, trouble: why, ..Self::default() }
    }

    fn newest_ms(&self) -> Option<u64> {
        None
    }
}

impl Page for pb::EventsPage {
    fn trouble(node: NodeId, why: String) -> Self {
        Self { node, trouble: why, ..Self::default() }
    }

    fn newest_ms(&self) -> Option<u64> {
        self.events.iter().map(|event| event.time_ms).max()
    }
}

/// The stream of another node.
struct RemoteStream<P, StartCall> {
    context: Arc<Context>,
    node: NodeId,
    /// Sends the request, given a client and the time after which the stream should continue.
    start_call: StartCall,
    /// The open stream, with a connection of its own. A slow operator must not fill the
    /// flow-control window of the connection that Raft uses.
    pages: Option<(Streaming<P>, NodeClient<Channel>)>,
    /// Whether the operator has been told of the current failure.
    is_failure_reported: bool,
    /// The time of the newest item that has been received.
    newest_ms: Option<u64>,
}

/// Streams the pages of another node, and connects again after each failure. Of several failures in
/// a row, only the first is reported.
fn follow<P, StartCall, Call>(
    context: Arc<Context>,
    node: NodeId,
    start_call: StartCall,
) -> impl Stream<Item = P> + Send + 'static
where
    P: Page,
    StartCall: Fn(NodeClient<Channel>, Option<u64>) -> Call + Send + 'static,
    Call: Future<Output = Result<Response<Streaming<P>>, Status>> + Send + 'static,
{
    let remote = RemoteStream {
        context,
        node,
        start_call,
        pages: None,
        is_failure_reported: false,
        newest_ms: None,
    };
    stream::unfold(remote, |mut remote| async move {
        loop {
            match remote.next().await {
                Ok(page) => return Some((page, remote)),
                Err(_) if remote.is_failure_reported => sleep(RECONNECT_DELAY).await,
                Err(why) => {
                    remote.is_failure_reported = true;
                    let page = P::trouble(remote.node, why.to_string());
                    return Some((page, remote));
                }
            }
        }
    })
}

impl<P, StartCall, Call> RemoteStream<P, StartCall>
where
    P: Page,
    StartCall: Fn(NodeClient<Channel>, Option<u64>) -> Call,
    Call: Future<Output = Result<Response<Streaming<P>>, Status>> + Send + 'static,
{
    /// Returns the next page, and connects first if necessary.
    async fn next(&mut self) -> Result<P, WatchError> {
        let (mut pages, client) = match self.pages.take() {
            Some(open) => open,
            None => {
                let (call, client) = self.send_request()?;
                (await_stream(call).await?, client)
            }
        };
        match pages.message().await {
            Ok(Some(page)) => {
                self.pages = Some((pages, client));
                self.is_failure_reported = false;
                self.newest_ms = page.newest_ms().max(self.newest_ms);
                Ok(page)
            }
            Ok(None) => Err(WatchError::Ended),
            Err(_) => Err(WatchError::Interrupted),
        }
    }

    /// Asks for what follows the newest item. After a failure without any item, it asks for what
    /// happens from now on.
    fn send_request(&self) -> Result<(Call, NodeClient<Channel>), WatchError> {
        let client = self.context.dialer.transfer(self.node);
        let client = client.ok_or(WatchError::UnknownAddress)?;
        let newest_ms = match self.newest_ms {
            None if self.is_failure_reported => Some(self.context.now().0),
            newest_ms => newest_ms,
        };
        Ok(((self.start_call)(client.clone(), newest_ms), client))
    }
}

/// Waits a limited time for a node to accept the request for a stream.
async fn await_stream<P>(
    call: impl Future<Output = Result<Response<Streaming<P>>, Status>>,
) -> Result<Streaming<P>, WatchError> {
    match timeout(limits::REPORT_TIMEOUT, call).await {
        Ok(Ok(pages)) => Ok(pages.into_inner()),
        Ok(Err(status)) if status.code() != tonic::Code::Unavailable => {
            Err(WatchError::Refused(status))
        }
        _ => Err(WatchError::NoAnswer),
    }
}
