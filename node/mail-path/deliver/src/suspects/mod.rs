//! Suspects: messages that may have caused a crash.
//!
//! A *suspect* is a message that was in flight during a crash, and an attempt to deliver it is a
//! *trial*. After one crash, trials are only recorded in more detail. After two, they take *turns*:
//! they start one at a time, so that another crash points to a single message. Other mail is not
//! held up. `evidence` decides who is to blame.
//!
//! Delivery holds a [`Work`] for each message, which is listed in the *crash journal* on disk.
//! After a crash, [`Suspects::open`] turns the listed messages into suspects, and
//! [`Suspects::share`] tells the other nodes. A suspect that was executing during a crash is
//! accused, and gets a longer turn.

mod evidence;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MessageId, MutexExt as _, NodeId, levels::HOLD_LEVEL};
use ppsw_interface::Cluster;
use ppsw_proto::control::{self as pb, suspicion::Role};
use ppsw_spool::ticks;
use ppsw_sys::{
    contain::{
        Scope, Task,
        journal::{self, Activity, Crash, InFlight, Journal},
    },
    files,
};
use tokio::task::spawn_blocking;
use tracing::{error, warn};

use self::evidence::{Evidence, is_accused};

/// How often a node sends its evidence to the others.
const BROADCAST_PERIOD: Duration = Duration::from_millis(250);

/// After a new suspicion, no trial begins for this time, so that nodes can tell what they know.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// How long a message that was executing during a crash waits for nodes that are down. It may have
/// caused their crash too.
const ABSENT_NODE_WAIT: Duration = Duration::from_secs(60);

/// Time after a start within which a node learns the feature level of its cluster.
const FEATURE_LEVEL_WAIT: Duration = Duration::from_secs(10);

/// How long a suspect keeps the turn. One that waits for a server cannot cause a crash, so the next
/// one soon starts.
const TURN: TurnLength =
    TurnLength { waiting: Duration::from_millis(50), executing: Duration::from_secs(1) };

/// The longer turn of a suspect that was executing during a crash. Without it, two slow culprits
/// might never be told apart.
const ACCUSED_TURN: TurnLength =
    TurnLength { waiting: Duration::from_secs(3), executing: Duration::from_secs(300) };

/// The suspects of a node, and the messages that it is working on. Clones share them. The default
/// value writes no journal.
#[derive(Clone, Default)]
pub struct Suspects(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    journal: Option<Arc<Journal>>,
    evidence: Evidence,
    in_flight: InFlight,
    turn: Option<Turn>,
    /// When the latest suspicion arose.
    last_suspicion_at: Option<Instant>,
    other_nodes: Vec<NodeId>,
    /// When each node last sent its evidence.
    last_reports: BTreeMap<NodeId, Instant>,
    reasons: Reasons,
}

/// Whether all nodes can store why a message is held.
///
/// Delivery asks this before it holds a message that causes crashes. While the answer is `Unknown`,
/// it tries again later, rather than hold the message without an explanation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reasons {
    /// All nodes can store the reason.
    #[default]
    Stored,
    /// Some node is too old.
    Unsupported,
    /// This node has only just started, and may not know the cluster's feature level yet.
    Unknown,
}

impl Reasons {
    /// Derives the answer from the cluster's feature level, for a node that began at `started`.
    fn in_cluster(cluster: &dyn Cluster, clock: &dyn Clock, started: Instant) -> Self {
        if cluster.supports(HOLD_LEVEL) {
            Self::Stored
        } else if clock.instant() < started + FEATURE_LEVEL_WAIT {
            Self::Unknown
        } else {
            Self::Unsupported
        }
    }
}

/// The trial that has started last, for which other suspects may have to wait.
struct Turn {
    activity: Arc<Activity>,
    began: Instant,
    is_accused: bool,
}

/// The length of a turn, by what its suspect is doing.
struct TurnLength {
    waiting: Duration,
    executing: Duration,
}

impl Turn {
    /// Whether the next suspect still has to wait. The attempt itself may go on for longer.
    fn is_current(&self, now: Instant) -> bool {
        let TurnLength { waiting, executing } = if self.is_accused { ACCUSED_TURN } else { TURN };
        let length = if self.activity.is_executing() { executing } else { waiting };
        now < self.began + length
    }
}

/// Work on a queued message. A crash before this is dropped makes the message a suspect.
pub struct Work {
    suspects: Suspects,
    id: MessageId,
    activity: Arc<Activity>,
    is_trial: bool,
}

impl Suspects {
    /// Reads what the last process has left in `dir`, and begins the journal of this one. Dropping
    /// the result records a clean end.
    pub fn open(&self, dir: &Path, clock: &dyn Clock) -> impl Sized + use<> {
        // Without a boot id, a power failure looks like a crash.
        let boot_id = files::read_proc("sys/kernel/random/boot_id").unwrap_or_default();
        self.open_with_boot_id(dir, &boot_id, clock);
        CleanEnd(self.0.locked().journal.clone())
    }

    fn open_with_boot_id(&self, dir: &Path, boot_id: &str, clock: &dyn Clock) {
        let (saved, crash) = Journal::read(dir, boot_id);
        let mut state = self.0.locked();
        state.evidence = Evidence::new(clock.now());
        state.reasons = Reasons::Unknown;
        state.evidence.learn(&saved);
        state.evidence.expire(clock.now());
        if let Some(crash) = crash {
            log_crash(&crash);
            state.suspect_messages_of(crash, clock);
        }
        state.restart_report_wait(clock.instant());

        let evidence = state.evidence.take_unsaved().unwrap_or_default();
        state.journal = match Journal::begin(dir, boot_id, evidence) {
            Ok(journal) => Some(Arc::new(journal)),
            Err(error) => {
                journal::warn_of_failure(dir, &error);
                None
            }
        };
    }

    /// Exchanges evidence with the other nodes, and saves it. Never returns.
    ///
    /// This cannot use `shared::broadcast`, which starts only after delivery does. A trial must
    /// wait for this evidence, and its regular repetition shows which other nodes are alive.
    pub async fn share(self, cluster: Arc<dyn Cluster>, clock: Arc<dyn Clock>) {
        let started = clock.instant();
        loop {
            let Round { news, unsaved, journal } = self.prepare_round(&*cluster, &*clock, started);
            tokio::join!(
                broadcast_news(&*cluster, news),
                save_evidence(journal, unsaved),
                ticks::pause(BROADCAST_PERIOD)
            );
        }
    }

    /// Brings the state up to date with the cluster and the time, and takes the evidence that has
    /// to be sent and saved. `started` is the time of the first round.
    fn prepare_round(&self, cluster: &dyn Cluster, clock: &dyn Clock, started: Instant) -> Round {
        let mut other_nodes = cluster.sharing();
        other_nodes.retain(|node| *node != cluster.node());
        let reasons = Reasons::in_cluster(cluster, clock, started);

        // A crash during a delivery program normally counts against the message only if another
        // node has survived, which rules out a failure of the whole site. A single node can have no
        // such survivor, so it blames the program anyway. Its list of members must be current for
        // that, which is certain while it leads the control group with a lease.
        let is_only_node =
            cluster.leads_control() && cluster.members().is_some_and(|it| it.len() == 1);
        let mut state = self.0.locked();
        state.other_nodes = other_nodes;
        state.reasons = reasons;
        if is_only_node {
            state.evidence.blame_programs_without_survivor();
        }
        state.evidence.expire(clock.now());
        Round {
            unsaved: state.evidence.take_unsaved(),
            journal: state.journal.clone(),
            news: state.evidence.take_update(),
        }
    }

    /// Merges the evidence that another node has sent.
    pub fn learn(&self, update: &pb::CrashNews, now: Instant) {
        let mut state = self.0.locked();
        if state.evidence.learn(&update.suspicions) {
            state.restart_report_wait(now);
        }
        state.last_reports.insert(update.node, now);
    }

    /// Suspects messages that a former leader may have been working on. It cannot report them
    /// before it is back, and by then the culprit would have crashed this node too.
    pub fn inherit(&self, ids: Vec<MessageId>, clock: &dyn Clock) {
        if ids.is_empty() {
            return;
        }

        // We do not know the number by which the former leader will report its crash, so we invent
        // one. The evidence counts inherited crashes separately, to avoid counting this one twice.
        let crash = rand::random();
        let now = clock.now();
        let mut state = self.0.locked();
        for id in ids {
            state.evidence.inherit(id, crash, now);
        }
        state.restart_report_wait(clock.instant());
    }

    pub fn is_suspect(&self, id: MessageId) -> bool {
        self.0.locked().evidence.role(id).is_some()
    }

    /// Whether code or a program is executing for a message at this moment.
    pub fn is_executing(&self, id: MessageId) -> bool {
        self.0.locked().in_flight.is_executing(id)
    }

    /// The messages that two crashes point to. They are not tried again.
    pub fn convicted(&self) -> Vec<MessageId> {
        self.0.locked().evidence.convicted()
    }

    /// Returns whether all nodes can store why a message is held.
    pub fn reasons(&self) -> Reasons {
        self.0.locked().reasons
    }

    /// Gives a message a fresh start: no earlier crash counts against it any more.
    pub fn settle(&self, id: MessageId) {
        self.0.locked().evidence.settle(id);
    }

    /// Begins work on a message. Returns `None` if it is a suspect that has to wait. Await
    /// [`Self::write_journal`] before the work itself.
    pub fn begin(&self, id: MessageId, now: Instant) -> Option<Work> {
        let mut state = self.0.locked();
        let role = state.evidence.role(id);
        let activity = match role {
            None => state.in_flight.add(id, None),
            Some(role) => state.begin_trial(id, role, now)?,
        };
        Some(Work { suspects: self.clone(), id, activity, is_trial: role.is_some() })
    }

    /// Writes down all work that has begun. One call serves any number of messages.
    pub async fn write_journal(&self) {
        let Some(journal) = self.0.locked().journal.clone() else { return };
        let suspects = self.clone();
        // Fails only while the runtime shuts down.
        let _ = spawn_blocking(move || suspects.write_in_flight(&journal)).await;
    }

    fn write_in_flight(&self, journal: &Journal) {
        journal.write_in_flight(|| self.0.locked().in_flight.take_unwritten(journal.has_failed()));
    }
}

/// The evidence that one round of [`Suspects::share`] saves and sends.
struct Round {
    /// All evidence, if it has changed since the last round.
    unsaved: Option<Vec<pb::Suspicion>>,
    journal: Option<Arc<Journal>>,
    news: Vec<pb::Suspicion>,
}

async fn broadcast_news(cluster: &dyn Cluster, suspicions: Vec<pb::Suspicion>) {
    if !suspicions.is_empty() {
        let crashes = Some(pb::CrashNews { node: cluster.node(), suspicions });
        cluster.broadcast(pb::ClientNews { crashes, ..Default::default() }).await;
    }
}

async fn save_evidence(journal: Option<Arc<Journal>>, unsaved: Option<Vec<pb::Suspicion>>) {
    if let Some(journal) = journal
        && let Some(evidence) = unsaved
    {
        // Fails only while the runtime shuts down.
        let _ = spawn_blocking(move || journal.save(evidence)).await;
    }
}

impl std::fmt::Debug for Suspects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Suspects").finish_non_exhaustive()
    }
}

impl State {
    /// Suspects the messages that were in flight when the last process of this node crashed.
    fn suspect_messages_of(&mut self, crash: Crash, clock: &dyn Clock) {
        for (id, role) in crash.messages {
            // An accusation needs the time of the crash, because other nodes compare it with their
            // own start to see whether they survived it. A mere suspicion expires within minutes,
            // so it counts from now, however long this node was down.
            let at = if is_accused(role) { crash.last_trial } else { clock.now() };
            self.evidence.suspect(id, crash.number, role, at);
        }
    }

    /// Restarts the time for which trials wait for the reports of other nodes.
    fn restart_report_wait(&mut self, now: Instant) {
        self.last_suspicion_at = Some(now);
    }

    /// Starts a trial and gives it the turn. Returns `None` if the suspect may not be tried now.
    fn begin_trial(&mut self, id: MessageId, role: Role, now: Instant) -> Option<Arc<Activity>> {
        let needs_turn = is_accused(role) || self.evidence.was_in_two_crashes(id);
        let turn = self.turn.as_ref().filter(|turn| turn.is_current(now));
        // A suspect that needs a turn waits for the current one to end. A suspect of only one crash
        // may start beside others, but not during the turn of an accused message: if it crashed the
        // node then, it would look as if the accused one had done so again.
        let must_wait = turn.is_some_and(|turn| needs_turn || turn.is_accused);
        if must_wait || !self.has_waited_for_reports(role, now) || self.evidence.is_convicted(id) {
            return None;
        }

        let activity = self.in_flight.add(id, self.journal.as_ref());
        self.turn = Some(Turn {
            activity: Arc::clone(&activity),
            began: now,
            is_accused: is_accused(role),
        });
        Some(activity)
    }

    /// Whether the other nodes have had their chance to tell about crashes that we do not know.
    ///
    /// An accused message may have crashed a node that is still down, and that node's report could
    /// convict it without a further crash. It therefore waits until all nodes have reported, or for
    /// [`ABSENT_NODE_WAIT`] at most. Other suspects wait only for [`REPORT_WAIT`].
    fn has_waited_for_reports(&self, role: Role, now: Instant) -> bool {
        let Some(last_suspicion_at) = self.last_suspicion_at else { return true };
        if self.other_nodes.is_empty() {
            return true;
        }

        let lacks_reports = is_accused(role) && !self.have_all_reported_since(last_suspicion_at);
        let wait = if lacks_reports { ABSENT_NODE_WAIT } else { REPORT_WAIT };
        now >= last_suspicion_at + wait
    }

    fn have_all_reported_since(&self, since: Instant) -> bool {
        self.other_nodes
            .iter()
            .all(|node| self.last_reports.get(node).is_some_and(|at| *at >= since))
    }
}

impl Work {
    /// Returns the scope in which to run the work, so that a crash is attributed to the message.
    pub fn scope(&self, task: Task) -> Scope {
        Scope::of_message(task, self.id, Arc::clone(&self.activity))
    }

    /// Whether the message is a suspect.
    pub const fn is_trial(&self) -> bool {
        self.is_trial
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let mut state = self.suspects.0.locked();
        // If this work has the turn, the turn ends with it.
        state.turn.take_if(|turn| Arc::ptr_eq(&turn.activity, &self.activity));
        state.in_flight.remove(&self.activity);
    }
}

/// Records a clean exit in the journal when it is dropped.
struct CleanEnd(Option<Arc<Journal>>);

impl Drop for CleanEnd {
    fn drop(&mut self) {
        if let Some(journal) = &self.0 {
            journal.end();
        }
    }
}

fn log_crash(crash: &Crash) {
    let in_flight = crash.messages.len();
    if crash.rebooted {
        return warn!(in_flight, "the machine went down while this node was running");
    }
    warn!(in_flight, "this node has crashed; the messages that were in flight are now suspects");
    for (id, role) in &crash.messages {
        match role {
            Role::InFlight => {}
            Role::Executing => warn!(%id, "this message and others were running during the crash"),
            Role::Program | Role::Alone => {
                error!(%id, "this message was being tried alone during the crash");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    fn id(counter: u64) -> MessageId {
        MessageId { second: 1, counter, node: 1 }
    }

    fn start(dir: &Path, boot_id: &str) -> Suspects {
        let suspects = Suspects::default();
        suspects.open_with_boot_id(dir, boot_id, &SystemClock);
        suspects
    }

    /// Starts a node that crashes while code is executing for message 1.
    async fn crash(dir: &Path, boot_id: &str) -> Vec<MessageId> {
        let suspects = start(dir, boot_id);
        if let Some(work) = suspects.begin(id(1), SystemClock.instant()) {
            suspects.write_journal().await;
            std::mem::forget(work.activity.execute());
            std::mem::forget(work);
        }
        suspects.convicted()
    }

    #[tokio::test]
    async fn third_crash_convicts_and_a_fresh_start_forgets() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..3 {
            assert_eq!(crash(dir.path(), "boot").await, []);
        }
        let suspects = start(dir.path(), "boot");
        assert_eq!(suspects.convicted(), [id(1)]);
        assert!(suspects.begin(id(1), SystemClock.instant()).is_none());
        suspects.settle(id(1));
        assert!(!suspects.begin(id(1), SystemClock.instant()).unwrap().is_trial());
    }

    #[tokio::test]
    async fn power_failures_convict_nothing() {
        let dir = tempfile::tempdir().unwrap();
        for boot_id in 0..6 {
            assert_eq!(crash(dir.path(), &boot_id.to_string()).await, []);
        }
    }

    #[tokio::test]
    async fn clean_end_leaves_no_suspects() {
        let (dir, suspects) = (tempfile::tempdir().unwrap(), Suspects::default());
        let running = suspects.open(dir.path(), &SystemClock);
        let _work = suspects.begin(id(1), SystemClock.instant());
        suspects.write_journal().await;
        drop(running);
        assert!(!start(dir.path(), "boot").is_suspect(id(1)));
    }

    #[test]
    fn suspects_of_one_crash_start_together() {
        let suspects = Suspects::default();
        suspects.inherit((0..100).map(id).collect(), &SystemClock);
        let now = SystemClock.instant();
        let started: Vec<Work> = (0..100).filter_map(|n| suspects.begin(id(n), now)).collect();
        assert_eq!(started.iter().filter(|work| work.is_trial()).count(), 100);
    }

    #[test]
    fn accused_message_does_not_run_beside_a_new_suspect() {
        let suspects = Suspects::default();
        suspects.inherit(vec![id(1)], &SystemClock);
        suspects.0.locked().evidence.suspect(id(2), 1, Role::Alone, SystemClock.now());
        let now = SystemClock.instant();
        for (first, second) in [(1, 2), (2, 1)] {
            let _work = suspects.begin(id(first), now).unwrap();
            assert!(suspects.begin(id(second), now).is_none());
        }
    }

    #[test]
    fn suspects_of_two_crashes_pass_the_turn_on_while_they_wait() {
        let dir = tempfile::tempdir().unwrap();
        let suspects = start(dir.path(), "boot");
        for _ in 0..2 {
            suspects.inherit((0..=100).map(id).collect(), &SystemClock);
        }
        let mut now = SystemClock.instant();
        let mut slow = Vec::new();
        for number in 0..100 {
            slow.push(suspects.begin(id(number), now).unwrap());
            assert!(suspects.begin(id(100), now).is_none(), "one at a time");
            now += TURN.waiting;
        }
        let executing = slow[99].activity.execute();
        assert!(suspects.begin(id(100), now).is_none(), "it keeps the turn while it works");
        drop(executing);
        let blamed = || {
            let mut messages = Journal::read(dir.path(), "boot").1.unwrap().messages;
            messages.retain(|(_, role)| *role != Role::InFlight);
            messages
        };
        let last = suspects.begin(id(100), now).unwrap();
        last.scope(Task::Delivery).compute(|| ());
        assert_eq!(blamed(), [], "it has the turn, but waits for a server");
        let program = last.activity.run_program();
        assert_eq!(last.scope(Task::Delivery).compute(blamed), [(id(100), Role::Program)]);
        drop(program);
        slow[7].scope(Task::Delivery).compute(|| {
            assert_eq!(blamed(), [(id(7), Role::Alone)]);
            let both = last.scope(Task::Delivery).compute(blamed);
            assert_eq!(both, [(id(7), Role::Executing), (id(100), Role::Executing)]);
        });
        drop(last);
        assert_eq!(blamed(), []);
    }

    #[test]
    fn message_that_was_alone_in_a_crash_waits_for_nodes_that_are_down() {
        let suspects = Suspects::default();
        let now = SystemClock.instant();
        let mut state = suspects.0.locked();
        state.other_nodes = vec![2, 3];
        state.evidence.suspect(id(1), 1, Role::Alone, SystemClock.now());
        state.restart_report_wait(now);
        drop(state);
        let broadcast = |node| suspects.learn(&pb::CrashNews { node, suspicions: Vec::new() }, now);
        broadcast(2);
        assert!(suspects.begin(id(1), now + REPORT_WAIT).is_none());
        assert!(suspects.begin(id(1), now + ABSENT_NODE_WAIT).is_some());
        broadcast(3);
        assert!(suspects.begin(id(1), now + REPORT_WAIT).is_some());
    }
}
