//! Stores the events of the cluster and streams them to `ppswctl events`. [`observe`] detects them,
//! and `docs/reference/logs.md` lists them all.

mod changes;
pub(crate) mod observe;

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::control as pb;
use tokio::{
    sync::{
        OwnedSemaphorePermit, Semaphore,
        broadcast::{self, error::RecvError},
    },
    time::sleep,
};
use tonic::Status;

use crate::limits;

/// The number of past events that a node keeps in memory. It covers some days of a quiet cluster.
const EVENTS_MAX: usize = 1_000;

/// Events that wait for a slow watcher. Beyond this, the oldest are dropped.
const BACKLOG_MAX: usize = 256;

/// Watchers of one node: people, programs that alert them, and the other nodes.
const WATCHERS_MAX: usize = 64;

/// Longest text of an event, such as the reason why a node is not ready.
const TEXT_BYTES_MAX: usize = 1_000;

/// All events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    CertificatesRefused,
    CertificatesReloaded,
    ControlLeader,
    DiskLow,
    DiskOk,
    DrainBegun,
    DrainEnded,
    DrainPhase,
    Leader,
    NodeAway,
    NodeBack,
    NodeJoined,
    NodeLeaving,
    NodeLeft,
    NodeReturned,
    NodeStarted,
    NodeUnreachable,
    NotReady,
    Ready,
    Resumed,
    RuleCleared,
    RuleSet,
    ShedCleared,
    ShedSet,
    Suspended,
    VersionActivated,
    VersionRefused,
    VersionRunning,
    VersionTrouble,
}

impl EventKind {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::CertificatesRefused => "certificates_refused",
            Self::CertificatesReloaded => "certificates_reloaded",
            Self::ControlLeader => "control_leader",
            Self::DiskLow => "disk_low",
            Self::DiskOk => "disk_ok",
            Self::DrainBegun => "drain_begun",
            Self::DrainEnded => "drain_ended",
            Self::DrainPhase => "drain_phase",
            Self::Leader => "leader",
            Self::NodeAway => "node_away",
            Self::NodeBack => "node_back",
            Self::NodeJoined => "node_joined",
            Self::NodeLeaving => "node_leaving",
            Self::NodeLeft => "node_left",
            Self::NodeReturned => "node_returned",
            Self::NodeStarted => "node_started",
            Self::NodeUnreachable => "node_unreachable",
            Self::NotReady => "not_ready",
            Self::Ready => "ready",
            Self::Resumed => "resumed",
            Self::RuleCleared => "rule_cleared",
            Self::RuleSet => "rule_set",
            Self::ShedCleared => "shed_cleared",
            Self::ShedSet => "shed_set",
            Self::Suspended => "suspended",
            Self::VersionActivated => "version_activated",
            Self::VersionRefused => "version_refused",
            Self::VersionRunning => "version_running",
            Self::VersionTrouble => "version_trouble",
        }
    }

    /// Creates an event about a node. 0 stands for the node that reports it.
    pub(crate) fn of(self, node: NodeId) -> pb::Event {
        pb::Event { event: self.name().to_owned(), node, ..pb::Event::default() }
    }
}

/// Recent events of a node, and the channel for new ones.
#[derive(Debug)]
pub(crate) struct EventLog {
    past: Mutex<VecDeque<pb::Event>>,
    live: broadcast::Sender<pb::Event>,
    watchers: Arc<Semaphore>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self {
            past: Mutex::default(),
            live: broadcast::Sender::new(BACKLOG_MAX),
            watchers: Arc::new(Semaphore::new(WATCHERS_MAX)),
        }
    }
}

impl EventLog {
    /// Adds an event. Never waits for watchers.
    pub(crate) fn push(&self, mut event: pb::Event) {
        truncate(&mut event.text);
        event.reasons.iter_mut().for_each(truncate);
        let mut past = self.past.locked();
        if past.len() == EVENTS_MAX {
            past.pop_front();
        }
        past.push_back(event.clone());
        // The lock is still held, so that a new watcher misses nothing. An error only means that
        // nobody watches.
        let _ = self.live.send(event);
    }

    /// Returns past events as the first page, then new ones as they happen.
    pub(crate) fn watch(
        &self,
        request: &pb::EventsRequest,
    ) -> Result<BoxStream<'static, pb::EventsPage>, Status> {
        let watch_duration = duration(request.for_ms)?;
        let permit = Arc::clone(&self.watchers).try_acquire_owned().map_err(|_| {
            let max = WATCHERS_MAX;
            Status::resource_exhausted(format!(
                "{max} clients are already watching the events of this node"
            ))
        })?;

        let past = self.past.locked();
        let live = self.live.subscribe();
        // Without a start time, the request asks for a number of the latest events.
        let events = match request.since_ms {
            0 => {
                let count = usize::try_from(request.last).unwrap_or(usize::MAX);
                past.iter().skip(past.len().saturating_sub(count)).cloned().collect()
            }
            since => past.iter().filter(|event| event.time_ms >= since).cloned().collect(),
        };
        drop(past);

        let past_page = pb::EventsPage { events, ..pb::EventsPage::default() };
        let live_pages = pages(live, permit).take_until(sleep(watch_duration));
        Ok(stream::once(async { past_page }).chain(live_pages).boxed())
    }
}

/// Streams new events, one on each page. The stream owns `permit`, so the watcher counts towards
/// [`WATCHERS_MAX`] until the stream is dropped.
fn pages(
    live: broadcast::Receiver<pb::Event>,
    permit: OwnedSemaphorePermit,
) -> impl Stream<Item = pb::EventsPage> + Send {
    stream::unfold((live, permit), |(mut live, permit)| async move {
        let mut page = pb::EventsPage::default();
        match live.recv().await {
            Ok(event) => page.events.push(event),
            Err(RecvError::Lagged(lost)) => page.lost = lost,
            Err(RecvError::Closed) => return None,
        }
        Some((page, (live, permit)))
    })
}

/// Checks for how long an operator wants to watch.
pub(crate) fn duration(asked_ms: u64) -> Result<Duration, Status> {
    let asked = Duration::from_millis(asked_ms);
    if asked > limits::EVENTS_TIME_MAX {
        let days = limits::EVENTS_TIME_MAX.as_secs() / 86_400;
        return Err(Status::invalid_argument(format!("expected --for at most {days} days")));
    }
    Ok(asked)
}

fn truncate(text: &mut String) {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push_str(" ...");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [EventKind; 29] = [
        EventKind::CertificatesRefused,
        EventKind::CertificatesReloaded,
        EventKind::ControlLeader,
        EventKind::DiskLow,
        EventKind::DiskOk,
        EventKind::DrainBegun,
        EventKind::DrainEnded,
        EventKind::DrainPhase,
        EventKind::Leader,
        EventKind::NodeAway,
        EventKind::NodeBack,
        EventKind::NodeJoined,
        EventKind::NodeLeaving,
        EventKind::NodeLeft,
        EventKind::NodeReturned,
        EventKind::NodeStarted,
        EventKind::NodeUnreachable,
        EventKind::NotReady,
        EventKind::Ready,
        EventKind::Resumed,
        EventKind::RuleCleared,
        EventKind::RuleSet,
        EventKind::ShedCleared,
        EventKind::ShedSet,
        EventKind::Suspended,
        EventKind::VersionActivated,
        EventKind::VersionRefused,
        EventKind::VersionRunning,
        EventKind::VersionTrouble,
    ];

    #[test]
    fn documentation_lists_all_events() {
        let text = include_str!("../../../docs/reference/logs.md");
        let section = text.split("## Events of the cluster").nth(1).unwrap();
        let section = section.split("\n## ").next().unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
        let mut documented: Vec<&str> = rows.map(|(name, _)| name).skip(1).collect();
        documented.sort_unstable();
        // The order is that of the names. The number of kinds finds one that is missing here.
        assert_eq!(EventKind::VersionTrouble as usize + 1, ALL.len());
        assert_eq!(documented, ALL.map(EventKind::name));
    }

    fn told(log: &EventLog, node: NodeId, time_ms: u64) {
        log.push(pb::Event { time_ms, ..EventKind::Leader.of(node) });
    }

    async fn next(pages: &mut BoxStream<'static, pb::EventsPage>) -> (Vec<u64>, u64) {
        let page = pages.next().await.unwrap();
        (page.events.iter().map(|event| event.node).collect(), page.lost)
    }

    fn request(since_ms: u64, last: u32) -> pb::EventsRequest {
        pb::EventsRequest { since_ms, last, for_ms: 60_000, node: 0 }
    }

    #[tokio::test]
    async fn new_watcher_gets_past_events_first() {
        let log = EventLog::default();
        (1..=4).for_each(|node| told(&log, node, node * 1_000));
        let mut since = log.watch(&request(3_000, 0)).unwrap();
        let mut last = log.watch(&request(0, 1)).unwrap();
        told(&log, 5, 5_000);
        assert_eq!(next(&mut since).await, (vec![3, 4], 0));
        assert_eq!(next(&mut since).await, (vec![5], 0));
        assert_eq!(next(&mut last).await, (vec![4], 0));
        assert_eq!(next(&mut last).await, (vec![5], 0));
    }

    #[tokio::test]
    async fn slow_watcher_loses_the_oldest_events() {
        let log = EventLog::default();
        let mut slow = log.watch(&request(0, 0)).unwrap();
        let all = BACKLOG_MAX as u64 + 7;
        (1..=all).for_each(|node| told(&log, node, node));
        assert_eq!(next(&mut slow).await, (vec![], 0));
        assert_eq!(next(&mut slow).await, (vec![], 7));
        assert_eq!(next(&mut slow).await, (vec![8], 0));
    }

    #[tokio::test(start_paused = true)]
    async fn watching_is_limited() {
        let log = EventLog::default();
        (0..EVENTS_MAX as u64 + 5).for_each(|node| told(&log, node, 1));
        let mut all = log.watch(&request(1, 0)).unwrap();
        let (kept, _) = next(&mut all).await;
        assert_eq!((kept.len(), kept[0]), (EVENTS_MAX, 5));
        assert_eq!(all.next().await, None, "its time is over");
        drop(all);
        let far = pb::EventsRequest { for_ms: u64::MAX, ..request(0, 0) };
        assert!(log.watch(&far).is_err_and(|status| status.message().contains("--for")));
        let watches: Vec<_> =
            (0..WATCHERS_MAX).map(|_| log.watch(&request(0, 0)).unwrap()).collect();
        assert!(log.watch(&request(0, 0)).is_err());
        drop(watches);
        assert!(log.watch(&request(0, 0)).is_ok());
        log.push(pb::Event { text: "é".repeat(9_999), ..EventKind::VersionTrouble.of(1) });
        let longest = log.past.lock().unwrap().back().unwrap().text.len();
        assert!(longest <= TEXT_BYTES_MAX + 4, "{longest}");
    }
}
