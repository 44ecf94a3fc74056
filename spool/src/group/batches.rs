//! Batches a group's proposals. Those that arrive while others are under way are sent together, and
//! share a message to openraft's core, a request to each follower, a flush of each log, and the
//! answers. A proposal that arrives alone is sent at once, unless it may wait for others
//! (docs/internals/consensus.md, "Proposals").
//!
//! No task drives the queue. The batch under way owns a [`Hold`], and dropping that sends the next
//! batch if a waiting proposal is *urgent*. A proposal with a max delay becomes urgent by a timer.
//!
//! For example, proposal A finds the queue idle and is sent alone. B and C arrive before A is
//! answered, so they wait. When A is answered, or after [`BATCH_HOLD_MAX`], they go as one batch.
//! On a slow disk or link, several batches can thus be in flight, and the one *under way* is the
//! newest of them.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::StreamExt;
use openraft::{
    errors::{ClientWriteError, Fatal},
    raft::WriteOption,
};
use ppsw_base::MutexExt as _;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Reply,
    machine::Raft,
    stopping::Stopping,
    types::{Proposal, TypeConfig},
};
use crate::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, BATCH_HOLD_MAX};

/// Why a proposal has no reply.
#[derive(Debug)]
pub(super) enum BatchError {
    /// openraft has refused it.
    Write(ClientWriteError<TypeConfig>),
    /// The group has stopped.
    Stopped(String),
}

type ProposalResult = Result<Reply, BatchError>;

/// Passes a group's proposals to openraft. Clones share the queue.
#[derive(Clone)]
pub(super) struct Batches {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    stopping: Stopping,
    /// Runs the tasks that propose batches and pass on the answers.
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<QueuedProposal>,
    /// Total size of the waiting proposals.
    waiting_bytes: usize,
    /// Whether a waiting proposal has no max delay, or has reached it.
    urgent: bool,
    /// The earliest time at which a waiting proposal reaches its max delay, or `None` if no timer
    /// is needed.
    due: Option<Instant>,
    /// The number of the batch that others wait for. Without one, a proposal is sent at once.
    under_way: Option<u64>,
    /// Number of batches so far.
    batch_count: u64,
}

impl State {
    /// How many of the waiting proposals fit into one batch. The first one always does.
    fn batch_len(&self) -> usize {
        let mut bytes = 0;
        let mut count = 0;
        for waiting in self.waiting.iter().take(BATCH_ENTRIES_MAX) {
            bytes += waiting.proposal.bytes();
            if bytes > BATCH_BYTES_MAX {
                break;
            }
            count += 1;
        }
        count.max(1)
    }
}

/// The way in which a new proposal is sent.
enum Submission {
    /// Nothing is under way, so it is sent at once.
    Alone(Proposal, Hold),
    /// It is sent in a batch, perhaps with others.
    Waits(oneshot::Receiver<ProposalResult>),
}

struct QueuedProposal {
    proposal: Proposal,
    responder: oneshot::Sender<ProposalResult>,
}

impl Batches {
    /// Must be called on the group's runtime, which then also runs the batches.
    pub(super) fn new(raft: Raft, stopping: Stopping) -> Self {
        let state = Mutex::default();
        Self { inner: Arc::new(Inner { raft, stopping, runtime: Handle::current(), state }) }
    }

    /// Proposes an entry and waits until it is applied. The entry may wait up to `max_delay` for
    /// others. Dropping the future before the proposal is sent withdraws it.
    pub(super) async fn propose(&self, proposal: Proposal, max_delay: Duration) -> ProposalResult {
        match self.submit(proposal, max_delay) {
            Submission::Alone(proposal, hold) => {
                // The future is boxed, so that batched proposals do not pay for its size.
                let answer =
                    self.inner.stopping.unless(Box::pin(self.propose_alone(proposal, hold))).await;
                answer.unwrap_or_else(|| Err(stopped(&Fatal::Stopped)))
            }
            Submission::Waits(receiver) => receiver
                .await
                .unwrap_or_else(|_| Err(BatchError::Stopped("before it was answered".to_owned()))),
        }
    }

    /// Queues a proposal unless it can go at once, and sends the batches that are due.
    fn submit(&self, proposal: Proposal, max_delay: Duration) -> Submission {
        let mut state = self.state();
        if state.under_way.is_none() && state.waiting.is_empty() && max_delay.is_zero() {
            let hold = self.begin_hold(&mut state);
            return Submission::Alone(proposal, hold);
        }

        let (responder, receiver) = oneshot::channel();
        state.waiting_bytes += proposal.bytes();
        state.waiting.push_back(QueuedProposal { proposal, responder });
        if max_delay.is_zero() {
            state.urgent = true;
        } else {
            self.set_timer(&mut state, Instant::now() + max_delay);
        }

        let mut ready_batches = Vec::new();
        if state.under_way.is_none() && state.urgent {
            ready_batches.extend(self.take_batch(&mut state));
        }
        // Waiting serves only to fill a batch. One that is already full, as happens with message
        // bodies, is therefore sent even while another is under way.
        while state.waiting_bytes >= BATCH_BYTES_MAX {
            ready_batches.extend(self.take_batch(&mut state));
        }
        drop(state);

        for batch in ready_batches {
            self.send(batch);
        }
        Submission::Waits(receiver)
    }

    /// Makes the waiting proposals urgent at `due`, unless a timer does that by then anyway.
    fn set_timer(&self, state: &mut State, due: Instant) {
        if state.due.is_none_or(|first| due < first) {
            state.due = Some(due);
            self.inner.runtime.spawn(send_when_due(self.clone(), due));
        }
    }

    /// Number of batches sent, including those of a single proposal.
    #[cfg(test)]
    pub(super) fn count(&self) -> u64 {
        self.state().batch_count
    }

    /// Proposes a single entry in the caller's own task.
    async fn propose_alone(&self, proposal: Proposal, hold: Hold) -> ProposalResult {
        let mut written = std::pin::pin!(self.inner.raft.client_write(proposal));
        let answered = tokio::select! {
            biased;
            answered = &mut written => answered,
            () = sleep(BATCH_HOLD_MAX) => {
                // The answer is slow, so let the next batch start.
                drop(hold);
                written.await
            }
        };
        match answered {
            Ok(response) => Ok(response.data),
            Err(openraft::errors::RaftError::APIError(error)) => Err(BatchError::Write(error)),
            Err(openraft::errors::RaftError::Fatal(error)) => Err(stopped(&error)),
        }
    }

    /// Takes as many waiting proposals as fit into one batch. `None` if there are none, or if all
    /// of them were withdrawn.
    fn take_batch(&self, state: &mut State) -> Option<Batch> {
        while !state.waiting.is_empty() {
            let count = state.batch_len();
            let taken: Vec<QueuedProposal> = state.waiting.drain(..count).collect();
            state.waiting_bytes -=
                taken.iter().map(|waiting| waiting.proposal.bytes()).sum::<usize>();
            // The rest did not fit, and is sent next.
            state.urgent = !state.waiting.is_empty();
            state.due = None;

            // A closed responder means that the caller has given up, which withdraws its proposal.
            let proposals: Vec<_> =
                taken.into_iter().filter(|queued| !queued.responder.is_closed()).collect();
            if !proposals.is_empty() {
                return Some(Batch { proposals, hold: self.begin_hold(state) });
            }
        }
        None
    }

    /// Sends a batch. The caller must not hold the lock: a runtime that has ended drops the batch
    /// at once, and dropping it takes the lock.
    fn send(&self, batch: Batch) {
        let raft = self.inner.raft.clone();
        let stopping = self.inner.stopping.clone();
        let answered = Box::pin(propose_batch(raft, batch));
        self.inner.runtime.spawn(async move { stopping.unless(answered).await });
    }

    /// Marks a new batch as under way. Others wait until the returned guard is dropped.
    fn begin_hold(&self, state: &mut State) -> Hold {
        state.batch_count += 1;
        state.under_way = Some(state.batch_count);
        Hold { batches: self.clone(), number: state.batch_count }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.locked()
    }
}

/// A guard that makes other proposals wait for a batch. It is dropped when the batch is answered,
/// or after [`BATCH_HOLD_MAX`].
struct Hold {
    batches: Batches,
    number: u64,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.batches.state();
        // If a full batch was sent in the meantime, the queue waits for that one instead.
        if state.under_way == Some(self.number) {
            state.under_way = None;
            let next = if state.urgent { self.batches.take_batch(&mut state) } else { None };
            drop(state);
            if let Some(batch) = next {
                self.batches.send(batch);
            }
        }
    }
}

/// Sends the waiting proposals when the first reaches its max delay, unless they have been sent.
async fn send_when_due(batches: Batches, due: Instant) {
    sleep_until(due).await;
    let mut state = batches.state();
    // Timers are never cancelled. If `state.due` was cleared or is later than ours, the proposals
    // for which this timer was set have already gone, and any new ones have their own timer.
    if state.due.is_none_or(|first| first > due) {
        return;
    }
    state.urgent = true;
    // If a batch is under way, they are sent when it is answered.
    let next = if state.under_way.is_none() { batches.take_batch(&mut state) } else { None };
    drop(state);
    if let Some(batch) = next {
        batches.send(batch);
    }
}

/// Proposals that are sent together.
struct Batch {
    proposals: Vec<QueuedProposal>,
    hold: Hold,
}

/// Proposes a batch and passes each answer to its caller.
async fn propose_batch(raft: Raft, Batch { proposals, hold }: Batch) {
    let (proposals, responders): (Vec<_>, Vec<_>) =
        proposals.into_iter().map(|waiting| (waiting.proposal, waiting.responder)).unzip();
    metrics::counter!("ppsw_raft_batches_total").increment(1);
    metrics::counter!("ppsw_raft_batched_total").increment(responders.len() as u64);

    let mut results = match raft.client_write_many(proposals, WriteOption::default()).await {
        // If the group stops, the stream ends before all proposals are answered.
        Ok(results) => results.fuse(),
        Err(error) => {
            for responder in responders {
                // Sending fails only if the caller has stopped waiting.
                let _ = responder.send(Err(stopped(&error)));
            }
            return;
        }
    };

    // Pass on the answers in order. If they take too long, release the hold, so that the next batch
    // can start meanwhile.
    let mut hold = Some(hold);
    let mut hold_timer = std::pin::pin!(sleep(BATCH_HOLD_MAX));
    let last_index = responders.len() - 1;
    for (index, responder) in responders.into_iter().enumerate() {
        let next = loop {
            tokio::select! {
                biased;
                next = results.next() => break next,
                () = &mut hold_timer, if hold.is_some() => drop(hold.take()),
            }
        };
        // Send the next batch before the last caller gets its answer. If that caller proposes again
        // at once, this belongs to the batch after it.
        if index == last_index {
            drop(hold.take());
        }
        let answer = match next {
            Some(Ok(Ok(written))) => Ok(written.response),
            Some(Ok(Err(error))) => Err(BatchError::Write(error)),
            Some(Err(error)) => Err(stopped(&error)),
            None => Err(BatchError::Stopped("while it was proposed".to_owned())),
        };
        // Sending fails only if the caller has stopped waiting.
        let _ = responder.send(answer);
    }
}

fn stopped(error: &Fatal<TypeConfig>) -> BatchError {
    BatchError::Stopped(error.to_string())
}
