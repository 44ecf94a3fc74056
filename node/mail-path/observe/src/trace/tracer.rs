//! The traces of this node, and the operators who watch them.
//!
//! Each running trace is a [`Watch`], which has a filter and a bounded channel. Sessions put their
//! matching lines into that channel, and the operator reads them as a stream of pages. A slow
//! operator loses lines, and never delays a session.
//!
//! A *watch period* lasts from the start of a first trace until no trace is left.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use ppsw_base::{MutexExt as _, units::format_duration};
use ppsw_proto::control as pb;
use tokio::{sync::mpsc, time::sleep};

use super::filter::Filter;

/// Maximum number of traces on a node. Each compares every line of every session.
pub(crate) const TRACES_MAX: usize = 8;

/// Default duration of a trace: long enough to follow a message.
pub(crate) const TRACE_TIME: Duration = Duration::from_secs(10 * 60);

/// Maximum duration of a trace. A forgotten trace must end, because it costs CPU time and shows who
/// writes to whom.
pub(crate) const TRACE_TIME_MAX: Duration = Duration::from_secs(4 * 3_600);

const _: () = assert!(TRACE_TIME.as_secs() <= TRACE_TIME_MAX.as_secs());

/// Maximum number of lines that wait for a watcher; further lines are lost. With lines of
/// [`TRACE_LINE_BYTES_MAX`], they take at most 2 MB for each trace.
pub(crate) const TRACE_LINES_WAITING: usize = 2_048;

/// Maximum number of lines on a page, which limits the memory on both sides.
pub(crate) const TRACE_PAGE_LINES: usize = 256;

/// The traces of a node's sessions. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Tracer(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// 0 while nobody watches. Otherwise identifies the current period of watching, so that
    /// sessions recognize lines that they kept in an earlier one.
    watch_period: AtomicU64,
    /// Sessions are numbered from 1, when their first line is traced.
    last_session_number: AtomicU64,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    /// This is copied when it changes, so that sessions can go through it without the lock.
    watches: Arc<Vec<Arc<Watch>>>,
    /// Last number that was given to a watch or a period of watching.
    last_id: u64,
}

/// One operator's trace on this node.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) id: u64,
    pub(super) filter: Filter,
    pub(super) lines: mpsc::Sender<pb::TraceLine>,
    /// Number of lines that were lost since the last one that was queued.
    pub(super) lost: AtomicU64,
}

impl Tracer {
    /// Starts a trace. It ends after its time, or when the stream is dropped.
    ///
    /// # Errors
    /// The request is invalid, or there are too many traces. The text is for the operator.
    pub fn watch(
        &self,
        request: &pb::TraceRequest,
    ) -> Result<BoxStream<'static, pb::TracePage>, String> {
        let filter = Filter::new(request).map_err(|error| error.to_string())?;
        let time = trace_duration(request.for_ms).map_err(|error| error.to_string())?;

        let (lines, receiver) = mpsc::channel(TRACE_LINES_WAITING);
        let watch = {
            let mut registry = self.registry();
            if registry.watches.len() >= TRACES_MAX {
                return Err(format!(
                    "{TRACES_MAX} traces are already running on this node, which is the limit: wait for one to end"
                ));
            }
            registry.last_id += 1;
            let watch =
                Arc::new(Watch { id: registry.last_id, filter, lines, lost: AtomicU64::new(0) });
            Arc::make_mut(&mut registry.watches).push(Arc::clone(&watch));
            if registry.watches.len() == 1 {
                self.0.watch_period.store(registry.last_id, Ordering::Relaxed);
            }
            watch
        };

        let permit = TracePermit { tracer: self.clone(), watch };
        let pages = stream::unfold((receiver, permit), |(mut receiver, permit)| async move {
            let mut lines = Vec::new();
            // The permit holds a sender, so the channel never closes.
            receiver.recv_many(&mut lines, TRACE_PAGE_LINES).await;
            // The next queued line normally carries the count of lost lines. If the channel is
            // empty, the page carries it instead.
            let is_drained = receiver.is_empty();
            let lost = if is_drained { permit.watch.lost.swap(0, Ordering::Relaxed) } else { 0 };
            let page = pb::TracePage { lines, lost, ..pb::TracePage::default() };
            Some((page, (receiver, permit)))
        });
        Ok(pages.take_until(sleep(time)).boxed())
    }

    /// Identifies the current period of watching; 0 if nobody watches.
    pub(super) fn watch_period(&self) -> u64 {
        self.0.watch_period.load(Ordering::Relaxed)
    }

    pub(super) fn watches(&self) -> Arc<Vec<Arc<Watch>>> {
        Arc::clone(&self.registry().watches)
    }

    pub(super) fn number_session(&self) -> u64 {
        self.0.last_session_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn registry(&self) -> std::sync::MutexGuard<'_, Registry> {
        self.0.registry.locked()
    }
}

/// A trace was requested for longer than [`TRACE_TIME_MAX`].
#[derive(Debug, thiserror::Error)]
#[error(
    "expected --for at most {}, so that a forgotten trace ends",
    format_duration(TRACE_TIME_MAX)
)]
struct TraceTooLong;

/// Returns how long a trace runs. A request for 0 ms means the default.
fn trace_duration(requested_ms: u64) -> Result<Duration, TraceTooLong> {
    let requested = Duration::from_millis(requested_ms);
    if requested.is_zero() {
        return Ok(TRACE_TIME);
    }
    if requested > TRACE_TIME_MAX {
        return Err(TraceTooLong);
    }
    Ok(requested)
}

/// A permit for a trace. Dropping it ends the trace.
#[derive(Debug)]
struct TracePermit {
    tracer: Tracer,
    watch: Arc<Watch>,
}

impl Drop for TracePermit {
    fn drop(&mut self) {
        let mut registry = self.tracer.registry();
        Arc::make_mut(&mut registry.watches).retain(|watch| watch.id != self.watch.id);
        if registry.watches.is_empty() {
            self.tracer.0.watch_period.store(0, Ordering::Relaxed);
        }
    }
}

impl Watch {
    /// Queues a line, or counts it as lost. Never waits. `dropped_before` is the number of lines
    /// before it that the session itself has dropped.
    pub(super) fn send(&self, line: &pb::TraceLine, dropped_before: u64) {
        let lost = self.lost.swap(0, Ordering::Relaxed) + dropped_before;
        if self.lines.try_send(pb::TraceLine { lost, ..line.clone() }).is_err() {
            self.lost.fetch_add(lost + 1, Ordering::Relaxed);
        }
    }
}
