//! Drains a node so that it can be stopped: its SMTP sessions end, and it hands over its groups.
//!
//! A drain has three phases:
//!
//! 1. `Sessions`: the node stops taking new sessions, and waits for open transactions. It then
//!    gives up its anycast addresses, if it has any.
//! 2. `Partitions`: it pauses deliveries, and transfers the leadership of each group.
//! 3. `Safe`: it leads nothing, and no delivery attempt is running.
//!
//! The node remains a voter, so it may be elected again. It then returns to the second phase.
//!
//! The control group stores which nodes are drained. Only the node itself knows its progress, and
//! works that out again after a restart.
//!
//! Handovers also happen without a drain. A node that has a wrong clock, or that stands aside
//! because its disk or network fails, skips the first phase ([`lead_nothing`]). A process that is
//! stopping makes one brief try ([`give_away`]).

use std::{cmp::Reverse, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::control::{self as pb, drain_progress::Phase};
use ppsw_spool::{
    group::{ChangeError, Group},
    queue::Partition,
};
use tokio::time::{sleep, timeout};

use crate::{context::Context, limits, parts::Announcement, state::CONTROL_GROUP};

/// Time for one transfer of leadership, including a second try at another voter.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to transfer leadership while the node stops. After that, the other nodes elect new leaders.
const GIVE_AWAY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a drain waits for SMTP transactions. RFC 5321 section 4.5.3.2 allows 10 minutes, but a
/// client that gets no answer tries again, so no mail is lost.
const TRANSACTIONS_TIMEOUT: Duration = Duration::from_secs(60);

/// How long new clients of an anycast address are held back, and then let in, in turn. A client
/// repeats its request to connect after one, three and seven seconds, so one of these gets through.
const HOLD_TIME: Duration = Duration::from_secs(4);

/// How long a drain waits for the withdrawal of anycast addresses, which another program makes.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a handover waits for each delivery attempt to end, or to tell the next leader to leave
/// its addresses alone. Attempts that do neither are counted as possible duplicates.
const ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(30);

/// How often conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a drained node checks that it still leads nothing.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Why this node still leads a group.
#[derive(Debug, thiserror::Error)]
enum HandoverError {
    #[error("partition {0}: no other voter is up and up to date")]
    NoSuccessor(PartitionId),
    #[error("partition {partition} to node {to}: {error}")]
    Failed { partition: PartitionId, to: NodeId, error: ChangeError },
    #[error("the control group: no other voter is up and up to date")]
    NoControlSuccessor,
    #[error("the control group to node {to}: {error}")]
    ControlFailed { to: NodeId, error: ChangeError },
}

/// Drains this node and keeps it drained until the task is aborted. New sessions are refused only
/// after `notice`, so that load balancers have time to see that the node is not ready.
pub(crate) async fn run(context: Arc<Context>, notice: Duration) {
    publish_transactions_for(&context, notice).await;
    tracing::info!("drain: waiting for SMTP transactions");
    let _reopen = ReopenOnDrop(&context);
    let have_ended = if context.parts.entrance.is_announced() {
        wait_for_quiet_moment(&context).await
    } else {
        context.parts.set_draining(true);
        wait_for_transactions(&context, TRANSACTIONS_TIMEOUT).await
    };
    if !have_ended {
        tracing::warn!(
            open = context.parts.sessions.open_transactions(),
            "drain: some SMTP transactions did not end in time, continuing"
        );
    }

    // If the process stopped while it is still announced, the waiting clients would be refused.
    context.parts.entrance.set_announcement(Announcement::Withdrawn);
    poll_until(WITHDRAWAL_TIMEOUT, || !context.parts.entrance.is_announced()).await;
    lead_nothing(Arc::clone(&context)).await;
}

/// Waits a limited time for a moment at which a node with an anycast address has no transaction.
///
/// The route must stay until then, because its withdrawal would break open connections. So new
/// clients keep coming, and are held back for a few seconds at a time. If a slow transaction outlasts
/// that, they are served after all, and the node tries again.
async fn wait_for_quiet_moment(context: &Context) -> bool {
    let begun = context.clock.instant();
    loop {
        context.parts.entrance.set_announcement(Announcement::Held);
        // Clients that have just connected get time to begin their transactions.
        publish_transactions_for(context, HOLD_TIME / 2).await;
        context.parts.set_draining(true);
        if wait_for_transactions(context, HOLD_TIME / 2).await {
            return true;
        }
        if context.elapsed(begun) >= TRANSACTIONS_TIMEOUT {
            return false;
        }
        context.parts.set_draining(false);
        context.parts.entrance.set_announcement(Announcement::Open);
        publish_transactions_for(context, HOLD_TIME).await;
    }
}

/// Lets the clients of anycast addresses in again when the drain ends.
struct ReopenOnDrop<'a>(&'a Context);

impl Drop for ReopenOnDrop<'_> {
    fn drop(&mut self) {
        self.0.parts.entrance.set_announcement(Announcement::Open);
    }
}

/// Hands over every group that this node leads, now or later, until the task is aborted.
pub(crate) async fn lead_nothing(context: Arc<Context>) {
    let mut was_safe = false;
    loop {
        let partitions = context.led();
        let leads_control = context.control.leads();
        let is_handed_over = partitions.is_empty() && !leads_control;
        let is_safe = is_handed_over && !has_running_attempts(&context);
        if is_safe {
            if !was_safe {
                tracing::info!("drain: complete, this node leads nothing");
                context.drain_progress.send_replace(progress(Phase::Safe));
            }
            sleep(WATCH_INTERVAL).await;
        } else if is_handed_over || context.is_witness() {
            // Either a stop would still cut off deliveries, or this is a witness, which has its own
            // task for handovers. In both cases, this task can only wait.
            context.drain_progress.send_replace(pending_handovers(&context));
            sleep(WATCH_INTERVAL).await;
        } else if let Err(errors) = hand_over_all(&context, &partitions, leads_control).await {
            report_failed_handovers(&context, &errors);
            sleep(limits::HANDOVER_RETRY).await;
        }
        was_safe = is_safe;
    }
}

fn report_failed_handovers(context: &Context, errors: &[HandoverError]) {
    let texts: Vec<String> = errors.iter().map(HandoverError::to_string).collect();
    let trouble = texts.join("; ");
    tracing::warn!(trouble, "drain: some partitions were not handed over, trying again");
    context.drain_progress.send_modify(|progress| progress.trouble = trouble);
}

/// Whether an attempt is still waiting for an answer, or forwarding one to the new leader.
fn has_running_attempts(context: &Context) -> bool {
    context
        .spool
        .partitions()
        .iter()
        .any(|it| context.parts.deliveries.attempts_in_flight(it.id()) > 0)
}

/// Transfers leadership before the node stops. The other nodes then need no election, and do not
/// have to wait for delivery attempts that may still run.
pub(crate) async fn give_away(context: &Context) {
    // A witness leads only briefly, after it has won an election. It must not record a handover,
    // because its successor still has to wait for the deliveries of the leader that has failed.
    if context.is_witness() {
        return;
    }

    let partitions = context.led();
    let handovers = join_all(partitions.iter().map(|it| give_away_partition(context, it)));
    let all_groups = futures::future::join(handovers, give_away_control(context));
    let _ = timeout(GIVE_AWAY_TIMEOUT, all_groups).await;
}

async fn give_away_partition(context: &Context, partition: &Partition) {
    let group = partition.group();
    // A single voter hands over to itself, so that its next process knows that there was no
    // crash. It does not if a delivery attempt is marked as begun and has no outcome, because
    // the program of that attempt may still be running.
    let is_alone = group.status().voters == [context.node];
    let itself = if is_alone && !partition.has_marks() { Some(context.node) } else { None };
    if let Some(to) = ready_successor(context, &group).or(itself) {
        // If this fails, the next leader is elected as after a crash.
        let _ = partition.hand_over(to, GIVE_AWAY_TIMEOUT).await;
    }
}

async fn give_away_control(context: &Context) {
    if context.control.leads()
        && let Some(to) = ready_successor(context, &context.control)
    {
        let _ = context.control.transfer(to, GIVE_AWAY_TIMEOUT).await;
    }
}

/// Returns the best voter that can take over a group at once.
fn ready_successor(context: &Context, group: &Group) -> Option<NodeId> {
    successors(context, group).into_iter().find(|node| group.transfer_is_possible(*node))
}

/// Hands a partition over to another voter, after its delivery attempts have ended or timed out.
///
/// # Errors
/// Why the partition stays here. Delivery continues then.
pub(crate) async fn hand_over(
    context: &Context,
    partition: &Partition,
    to: NodeId,
) -> Result<(), ChangeError> {
    // Delivery also resumes if this future is dropped, which is harmless if another node leads.
    let resume = ResumeOnDrop(partition);
    // This stops new attempts. The running ones get time to finish, because the successor delivers
    // at once after a handover, and could repeat them.
    partition.quiesce();
    let id = partition.id();
    if !poll_until(ATTEMPTS_TIMEOUT, || context.parts.deliveries.attempts_before_handover(id) == 0)
        .await
    {
        let attempts = context.parts.deliveries.attempts_before_handover(id);
        metrics::counter!("ppsw_handover_attempts_in_flight_total").increment(attempts as u64);
        tracing::warn!(
            partition = id,
            attempts,
            "partition handed over while delivery attempts are running"
        );
    }
    let result = partition.hand_over(to, HANDOVER_TIMEOUT).await;
    drop(resume);
    if result.is_ok() {
        tracing::info!(partition = id, to, "partition handed over");
    }
    result
}

/// Resumes the deliveries of a partition when it is dropped.
struct ResumeOnDrop<'a>(&'a Partition);

impl Drop for ResumeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.resume();
    }
}

/// Waits for SMTP transactions to end, and publishes how many are left. Returns whether all did.
async fn wait_for_transactions(context: &Context, max_wait: Duration) -> bool {
    poll_until(max_wait, || publish_transactions(context) == 0).await
}

/// Lets some time pass, and keeps the published number of transactions up to date meanwhile.
async fn publish_transactions_for(context: &Context, duration: Duration) {
    poll_until(duration, || {
        publish_transactions(context);
        false
    })
    .await;
}

/// Publishes the number of open SMTP transactions, and returns it.
fn publish_transactions(context: &Context) -> u64 {
    // A tunnel carries another node's delivery through this one, and cutting it off after the final
    // dot would cause a duplicate. Each tunnel holds a clone of the counter, besides the one in the
    // context.
    let tunnels = Arc::strong_count(&context.tunnel_counter) - 1;
    let open_transactions = (context.parts.sessions.open_transactions() + tunnels) as u64;
    context.drain_progress.send_if_modified(|published| {
        let next = pb::DrainProgress { open_transactions, ..progress(Phase::Sessions) };
        let changed = *published != next;
        *published = next;
        changed
    });
    open_transactions
}

/// Hands over partitions, and the control group if this node leads it. Publishes the progress.
async fn hand_over_all(
    context: &Context,
    partitions: &[Partition],
    leads_control: bool,
) -> Result<(), Vec<HandoverError>> {
    // This never ends by itself. It is dropped when the work is done.
    let publish_progress = async {
        loop {
            context.drain_progress.send_modify(|published| {
                // The errors of the previous try stay visible to the operator during this one.
                let trouble = std::mem::take(&mut published.trouble);
                *published = pb::DrainProgress { trouble, ..pending_handovers(context) };
            });
            sleep(WATCH_INTERVAL).await;
        }
    };
    let work = async {
        let partitions =
            join_all(partitions.iter().map(|p| hand_over_to_any_successor(context, p)));
        let control =
            async { if leads_control { hand_over_control(context).await } else { Ok(()) } };
        let (partitions, control) = futures::future::join(partitions, control).await;
        let errors: Vec<HandoverError> =
            partitions.into_iter().chain([control]).filter_map(Result::err).collect();
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    };
    tokio::select! {
        done = work => done,
        () = publish_progress => Ok(()),
    }
}

/// Hands a partition over to the first successor that takes it, trying the best one first.
async fn hand_over_to_any_successor(
    context: &Context,
    partition: &Partition,
) -> Result<(), HandoverError> {
    let candidates = successors(context, &partition.group());
    let mut last_error = HandoverError::NoSuccessor(partition.id());
    for to in candidates {
        match hand_over(context, partition, to).await {
            Ok(()) => return Ok(()),
            // The transfer has failed, but this node no longer leads, which is all that it wanted.
            Err(_) if !partition.group().leads() => return Ok(()),
            Err(error) => {
                last_error = HandoverError::Failed { partition: partition.id(), to, error };
            }
        }
    }
    Err(last_error)
}

async fn hand_over_control(context: &Context) -> Result<(), HandoverError> {
    let mut last_error = HandoverError::NoControlSuccessor;
    for to in successors(context, &context.control) {
        match context.control.transfer(to, HANDOVER_TIMEOUT).await {
            Ok(()) => return Ok(()),
            Err(_) if !context.control.leads() => return Ok(()),
            Err(error) => last_error = HandoverError::ControlFailed { to, error },
        }
    }
    Err(last_error)
}

/// Orders successors, the best first. Earlier fields matter more, and `false` comes before `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SuccessorRank {
    is_drained: bool,
    stands_aside: bool,
    /// The node is not the one that the group itself suggests.
    /// That suggestion is the voter with the most entries among those that answer.
    is_second_choice: bool,
    /// The last entry that the node has confirmed. Higher indexes come first.
    matched_index: Reverse<Option<u64>>,
}

/// Returns the other voters that can lead, the best first. Nodes that are drained, or that stand
/// aside because of a fault, come last. Otherwise, those that lack the fewest entries come first.
pub(super) fn successors(context: &Context, group: &Group) -> Vec<NodeId> {
    let state = context.last_state();
    let status = group.status();
    let best = group.best_successor();
    let mut others = status.voters;
    others.retain(|node| *node != context.node && !state.is_witness(*node));
    if context.stands_aside(context.node) && !context.draining() {
        // This node hands over only because of its own fault. A node that is drained or faulty too
        // would hand the group back at once, so it is not even a last resort.
        others.retain(|node| !state.drained(*node) && !context.stands_aside(*node));
    }
    others.sort_by_key(|node| SuccessorRank {
        is_drained: state.drained(*node),
        stands_aside: context.stands_aside(*node),
        is_second_choice: Some(*node) != best,
        matched_index: Reverse(status.matched.get(node).copied().flatten()),
    });
    others
}

fn progress(phase: Phase) -> pb::DrainProgress {
    pb::DrainProgress { phase: phase.into(), ..pb::DrainProgress::default() }
}

/// Describes the groups that this node still has to hand over.
fn pending_handovers(context: &Context) -> pb::DrainProgress {
    let mut partitions = Vec::new();
    for partition in context.led() {
        partitions.push(pb::Handover {
            partition: partition.id(),
            attempts: context.parts.deliveries.attempts_in_flight(partition.id()) as u64,
            messages: partition.len() as u64,
        });
    }
    if context.control.leads() {
        partitions.push(pb::Handover { partition: CONTROL_GROUP, attempts: 0, messages: 0 });
    }
    pb::DrainProgress { partitions, ..progress(Phase::Partitions) }
}

/// Waits for a condition. Returns false if it did not become true in time.
async fn poll_until(max_wait: Duration, mut done: impl FnMut() -> bool) -> bool {
    let poll = async {
        while !done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(max_wait, poll).await.is_ok()
}
