//! Views of the whole cluster for many readers, such as those of the status page. Each view is
//! collected once and shared for some seconds.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId, UnixMs, units::millis};
use ppsw_proto::control as pb;
use tokio::{join, sync::Mutex};

use super::{
    queue,
    rates::{History, MailRates},
    reasons::without_addresses,
    standing,
};
use crate::{
    context::Context,
    limits,
    state::{busy::busy_senders, overview},
};

/// A view is shown to all callers for this long: about the time that a person needs to read it.
const LIFETIME: Duration = Duration::from_secs(3);

/// An expensive view lives this many times as long as it took to summarise the queue. So views use
/// at most a twentieth of a processor.
const COST_FACTOR: u32 = 20;

/// No view lives longer than this, however expensive it was.
const LIFETIME_MAX: Duration = Duration::from_secs(60);

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// When the view was collected.
    pub taken: UnixMs,
    /// Nodes and groups. A node without a report did not answer.
    pub status: pb::StatusReply,
    /// The queue of all nodes. `silent` names those that did not answer in time.
    pub queue: pb::QueueSummary,
    /// `None` if this is the first view of this process.
    pub rates: Option<MailRates>,
    /// The mail of the last day.
    pub traffic: Vec<pb::TrafficSample>,
    /// The standing rules, including suspended destinations and shed load.
    pub standing: Vec<pb::StandingRule>,
    /// The active version of policy and tables, or 0 if each node uses its own directory.
    pub version: u64,
    /// Generation of the active version.
    pub generation: u64,
}

/// Cache of the last view.
#[derive(Clone, Default)]
pub(crate) struct Views(Arc<Mutex<Cache>>);

#[derive(Default)]
struct Cache {
    last: Option<CachedView>,
    /// The totals of earlier views, from which the rates are computed.
    history: History,
}

struct CachedView {
    view: Arc<ClusterView>,
    expires_at: Instant,
}

impl Views {
    /// Returns the last view, or collects a new one if that has expired. Only one is collected at a
    /// time. Returns `None` if the process is about to end.
    pub(crate) async fn get(&self, context: &Arc<Context>) -> Option<Arc<ClusterView>> {
        let mut cache = Arc::clone(&self.0).lock_owned().await;
        let requested_at = context.clock.instant();
        if let Some(last) = &cache.last
            && requested_at < last.expires_at
        {
            return Some(Arc::clone(&last.view));
        }

        let context = Arc::clone(context);
        // This runs as a task, so that the work is not lost if the caller disconnects. The task
        // holds the lock on the cache, so other callers wait for its view.
        let task = tokio::spawn(async move {
            let (mut view, cost) = collect(&context).await;
            view.rates = cache.history.add(requested_at, &view.status);
            let view = Arc::new(view);
            let expires_at = context.clock.instant() + lifetime(cost);
            cache.last = Some(CachedView { view: Arc::clone(&view), expires_at });
            view
        });
        task.await.ok()
    }
}

/// Returns the status of all nodes and groups.
pub(crate) async fn status(context: &Context) -> pb::StatusReply {
    let (status, _) = status_and_leaderless(context).await;
    status
}

/// Returns the status, and a summary of each partition that no node leads.
async fn status_and_leaderless(context: &Context) -> (pb::StatusReply, Vec<pb::QueueSummary>) {
    let state = context.last_state();
    let reports = context.reports(&state).await;
    let request = pb::QueueRequest::default();
    let max_wait = limits::REPORT_TIMEOUT;
    let (summaries, probes) = join!(
        queue::unconfirmed_summaries(context, &request, &reports, 0, max_wait),
        context.probe_all(&state, &reports),
    );

    let mut base_status = overview::status(&state, &reports, &probes);
    for node in &mut base_status.nodes {
        let id = node.member.as_ref().map_or(0, |member| member.id);
        // The obstacle is the reason that a node has given for being unable to start.
        node.obstacle = context.obstacles.locked().get(&id).cloned().unwrap_or_default();
        node.is_outdated = !node.obstacle.is_empty() && context.dialer.levels.is_outdated(id);
    }
    for (id, summary) in &summaries {
        // The report counts only the messages in entries that the replica knows to be committed.
        if let Some(group) = base_status.partitions.iter_mut().find(|group| group.id == *id) {
            group.messages = summary.messages;
        }
    }

    let status = pb::StatusReply {
        cluster: context.identity().cluster.clone(),
        settings: Some(pb::Settings {
            voters: u32::try_from(state.voters()).unwrap_or(u32::MAX),
            replace_after_ms: millis(state.replace_after()),
            feature_level: state.settings.feature_level,
        }),
        removed: state.removed.values().cloned().collect(),
        soft_bounce: standing::soft_bounce(context),
        busy: Some(busy_senders(&reports)),
        ..base_status
    };
    (context.with_verdict(status), summaries.into_iter().map(|(_, summary)| summary).collect())
}

/// Returns how long a view lives. Its `cost` does not include the wait for a silent node.
fn lifetime(cost: Duration) -> Duration {
    cost.saturating_mul(COST_FACTOR).clamp(LIFETIME, LIFETIME_MAX)
}

/// Collects a view, and returns how long the slowest node took to summarise its queue.
async fn collect(context: &Context) -> (ClusterView, Duration) {
    let state = context.last_state();
    let nodes: Vec<NodeId> = state.members.keys().copied().collect();
    let request = pb::QueueRequest::default();
    let max_wait = limits::REPORT_TIMEOUT;
    let ((mut status, mut summaries), (leaders_summary, cost)) = join!(
        status_and_leaderless(context),
        queue::summary_of(context, &nodes, &request, max_wait)
    );
    summaries.push(leaders_summary);
    hide_addresses(&mut status);
    let view = ClusterView {
        taken: context.now(),
        status,
        queue: queue::merge(summaries),
        rates: None,
        traffic: context.parts.traffic.samples(),
        standing: context.standing_rules(),
        version: state.versions.active,
        generation: state.versions.generation,
    };
    (view, cost)
}

/// Hides the mail addresses in a status. The name of a slowed destination can contain a sender, and
/// its reply a recipient.
fn hide_addresses(status: &mut pb::StatusReply) {
    let reports = status.nodes.iter_mut().filter_map(|node| node.report.as_mut());
    for slowed in reports.flat_map(|report| &mut report.slowed) {
        slowed.name = without_addresses(&slowed.name, "");
        slowed.reply = without_addresses(&slowed.reply, "");
    }
}

const _: () = assert!(2 * limits::REPORT_TIMEOUT.as_millis() <= LIFETIME.as_millis());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_views_live_longer() {
        assert_eq!(lifetime(Duration::ZERO), LIFETIME);
        assert_eq!(lifetime(Duration::from_secs(1)), Duration::from_secs(20));
        assert_eq!(lifetime(Duration::MAX), LIFETIME_MAX);
    }
}
