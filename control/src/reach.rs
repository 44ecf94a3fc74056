//! Finds out whether a node can be reached, from here or from any other node.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, node_client::NodeClient};
use ppsw_spool::{group::PeerChannel, limits::ROUND_TRIP_MAX};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, transport::Channel};

use crate::{dial::PeerDialer, limits};

/// Makes a request longer than a jumbo frame. A link that drops large packets cannot carry log
/// entries, so it must fail the test.
static PADDING: [u8; 12 * 1024] = [0; 12 * 1024];

/// Time for the result of a probe to get back to the node that asked.
const REPLY_TIME: Duration = Duration::from_secs(1);

/// Whether a padded request gets an answer in time. Without a client, the result is false.
pub(crate) async fn answers(client: Option<NodeClient<Channel>>) -> bool {
    let Some(mut client) = client else { return false };
    let request = pb::TimeRequest { padding: Bytes::from_static(&PADDING) };
    match timeout(limits::PROBE_TIMEOUT, client.time(request)).await {
        Ok(Ok(_)) => true,
        // An older version does not know the call, but its refusal is an answer too.
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}

/// Whether the connection that carries entries to a node works.
pub(crate) async fn reaches(dialer: &PeerDialer, node: NodeId) -> bool {
    answers(dialer.node_by(node, PeerChannel::Bulk)).await
}

/// Returns the round trip to a node if it is longer than a cluster can work with. A lost packet, a
/// new connection or a busy moment slows only some answers, so the quickest of several counts.
pub(crate) async fn excessive_round_trip(dialer: &PeerDialer, node: NodeId) -> Option<Duration> {
    let mut client = dialer.node(node)?;
    let deadline = Instant::now() + limits::PROBE_TIMEOUT;
    let mut round_trips = Vec::new();
    loop {
        let begun = Instant::now();
        let answer = timeout_at(deadline, client.time(pb::TimeRequest::default())).await;
        if !matches!(answer, Ok(Ok(_))) {
            return round_trips.into_iter().min();
        }
        if begun.elapsed() <= ROUND_TRIP_MAX {
            return None;
        }
        round_trips.push(begun.elapsed());
    }
}

/// Asks another node to probe itself. Returns `None` if it sends no result.
pub(crate) async fn probe(
    dialer: &PeerDialer,
    node: NodeId,
    request: pb::ProbeRequest,
) -> Option<pb::ProbeReply> {
    let limit = limits::PROBE_TIMEOUT + REPLY_TIME;
    dialer.call(node, limit, |mut client| async move { client.probe(request).await }).await.ok()
}

/// Whether a node answers this one or any other member.
pub(crate) async fn is_running(dialer: &PeerDialer, node: NodeId) -> bool {
    let others = dialer.known().into_iter().filter(|other| *other != node);
    let request = pb::ProbeRequest { peers: vec![node], ..pb::ProbeRequest::default() };
    let probes = join_all(others.map(|other| probe(dialer, other, request.clone())));
    let (is_reached_directly, replies) = join(reaches(dialer, node), probes).await;

    // A node that is too far away is listed as unreached, although it has answered.
    let mut replies = replies.into_iter().flatten();
    is_reached_directly
        || replies.any(|reply| reply.unreached.is_empty() || !reply.too_far.is_empty())
}
