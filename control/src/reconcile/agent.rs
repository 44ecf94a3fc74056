//! The main loop of a node. On every change and every second, it compares the wanted state with the
//! real one, and takes the next safe step. Each step can be repeated, or interrupted at any point.
//!
//! A round ([`Agent::step`]) does the following:
//!
//! 1. It gets the newest state of the cluster, and publishes it to the rest of the node.
//! 2. If this node leads the control group, it decides which nodes should vote in which groups.
//! 3. It starts or ends this node's drain, and announces changed addresses.
//! 4. It opens the replicas that belong on this node, removes those that no longer do, and adjusts
//!    the voters of the partitions that this node leads.
//!
//! Changes of a group can take long, so they run as tasks. A group is skipped while it has one.
//!
//! The *book* is the [`AddressBook`], a small file beside the node's identity. It has what the node
//! needs at its next start before the control group answers, such as the other members' addresses.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use ppsw_base::{
    NodeId, PartitionId,
    levels::{FEATURE_LEVEL, NAMES_LEVEL, SITE_LEVEL},
};
use ppsw_proto::control::{self as pb, command::Change, drain_progress::Phase};
use ppsw_spool::{group::Stage, log::LogError, queue::Partition, ticks};
use tokio::task::JoinHandle;

use super::{
    drain,
    group::{is_settled, reconcile, reconcile_control_voters, remove_replica, retire_replica},
    rescue,
};
use crate::{
    access,
    context::Context,
    identity::AddressBook,
    limits,
    state::{CONTROL_GROUP, State, placement},
};

/// How often a follower of the control group asks another node for the state. It has to ask,
/// because its replica is not told when it loses its vote.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(3);

/// How often a node may announce the same name again. Members with an older program ignore it.
const NAME_INTERVAL: Duration = Duration::from_secs(60);

/// How often the address book is stored if only its revision has changed.
const REVISION_INTERVAL: Duration = Duration::from_millis(500);

/// The log of the control group is truncated when it has more entries than this.
const CHECKPOINT_ENTRIES: u64 = 512;

/// How far this node's replica of the control group has caught up with its own log.
///
/// After a start, the replica passes through old states while it applies its log. The node must not
/// act on those, so it takes the state from other nodes until the replay is done.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replay {
    /// No leader has been seen yet, or the log is still empty.
    AwaitingLeader,
    /// The replica has to apply this index, where its log ended when a leader was first seen.
    UpTo(u64),
    Done,
}

/// The main loop, with what it remembers between two rounds.
pub(crate) struct Agent {
    context: Arc<Context>,
    /// The running change of each group, at most one at a time.
    group_tasks: HashMap<PartitionId, JoinHandle<()>>,
    /// The task that announces this node's addresses.
    announce_task: Option<JoinHandle<()>>,
    /// When this node last announced its name.
    name_announced_at: Option<Instant>,
    /// The task that hands over what this node leads.
    handover_task: Option<JoinHandle<()>>,
    /// Whether the node was last told to drain.
    was_told_to_drain: bool,
    /// The addresses and other facts that the node keeps on disk for its next start.
    book: AddressBook,
    /// When the address book was last stored.
    book_stored_at: Option<Instant>,
    /// The running request for another node's state, by which a voter notices a lost vote.
    state_request: Option<JoinHandle<Option<State>>>,
    /// When the last `state_request` was started.
    last_request: Instant,
    replay: Replay,
    /// Counts the rounds, so that each one can begin with another peer or candidate.
    round: usize,
}

impl Agent {
    pub(crate) fn new(context: Arc<Context>, book: AddressBook) -> Self {
        let last_request = context.clock.instant();
        Self {
            last_request,
            state_request: None,
            context,
            group_tasks: HashMap::new(),
            announce_task: None,
            name_announced_at: None,
            handover_task: None,
            was_told_to_drain: book.drained,
            book,
            book_stored_at: None,
            replay: Replay::AwaitingLeader,
            round: 0,
        }
    }

    /// Runs until the control plane stops.
    pub(crate) async fn run(mut self) {
        let mut changes = self.context.machine.watch();
        let mut leadership = self.context.machine.watch_leadership();
        let stop = self.context.stop.clone();
        while !stop.is_cancelled() {
            self.step().await;
            // The senders live in `context`, so these only report changes.
            tokio::select! {
                () = stop.cancelled() => {}
                _ = changes.changed() => {}
                _ = leadership.changed() => {}
                () = self.context.refresh.notified() => {}
                () = ticks::pause(limits::RECONCILE_INTERVAL) => {}
            }
        }

        if let Some(request) = &self.state_request {
            request.abort();
        }
        for task in
            self.group_tasks.into_values().chain(self.announce_task).chain(self.handover_task)
        {
            task.abort();
        }
    }

    /// Runs one round.
    async fn step(&mut self) {
        self.round = self.round.wrapping_add(1);
        self.group_tasks.retain(|_, task| !task.is_finished());
        self.replace_diverged();
        self.follow_state().await;
        self.open_damaged().await;
        let state = self.context.state();
        self.reconcile_control(&state);
        if !state.known() {
            // The remaining steps need to know what is wanted.
            return;
        }
        // `started` makes the next start treat an empty log as lost data. It depends on the local
        // log as well as on the state, so it can change without a new revision.
        if self.book.started != self.context.has_replicas(&state) {
            self.update_book(&state).await;
        }
        self.follow_drain(&state);
        self.announce(&state);
        self.open_partitions(&state).await;
        self.reconcile_partitions(&state);
        self.truncate_control_log().await;
    }

    /// Starts to replace the replicas that have diverged. This works without the cluster's state.
    ///
    /// A replica has diverged if its leader lacks entries that the replica knows to be committed.
    /// It then refuses all requests, until it has been saved and replaced by an empty one.
    fn replace_diverged(&mut self) {
        let partitions = self.context.spool.partitions().into_iter().map(|it| it.group());
        for group in partitions.chain(self.context.groups.get(CONTROL_GROUP)) {
            if group.has_diverged() && !self.group_tasks.contains_key(&group.id()) {
                let id = group.id();
                let task = tokio::spawn(rescue::start_afresh(Arc::clone(&self.context), group));
                self.group_tasks.insert(id, task);
            }
        }
    }

    /// Notes when this node's replica of the control group has caught up with its own log.
    fn track_replay(&mut self) {
        let status = self.context.control.status();
        if self.replay == Replay::AwaitingLeader
            && status.leader.is_some()
            && let Some(last_index) = status.last_index
        {
            self.replay = Replay::UpTo(last_index);
        }
        let has_reached_target =
            matches!(self.replay, Replay::UpTo(target) if status.applied_index >= Some(target));
        if self.context.control.leads() || has_reached_target {
            self.replay = Replay::Done;
        }
    }

    /// Returns the state of this node's own replica if that has replayed its log and has a vote,
    /// and otherwise the state of another node.
    async fn newest_state(&mut self) -> Option<Arc<State>> {
        if self.replay != Replay::Done || !self.context.has_control_vote() {
            return fetch_state(&self.context, self.round).await.map(Arc::new);
        }
        let own_state = self.context.machine.watch().borrow().clone();
        // A voter is not told when it loses its vote. Its replica then just stops changing.
        match self.poll_peer_state().await {
            Some(peer_state) if peer_state.revision > own_state.revision => {
                Some(Arc::new(peer_state))
            }
            _ => Some(own_state),
        }
    }

    /// Publishes the newest state to the rest of the node, unless it has known a newer one.
    async fn follow_state(&mut self) {
        self.track_replay();
        let Some(new_state) = self.newest_state().await else { return };
        if !new_state.known() {
            return;
        }

        // The first state after a start may be older than the one that this node knew before. If
        // its source merely lags, it is ignored below. But the control group may also have lost
        // changes, for example because its voters were restored from snapshots.
        if !self.context.state().known() && new_state.revision < self.book.revision {
            self.follow_rollback().await;
        }
        let known_revision = self.context.state().revision.max(self.book.revision);
        if new_state.revision < known_revision {
            return;
        }

        self.context.dialer.levels.raise(new_state.settings.feature_level);
        if self.context.state().revision != new_state.revision {
            self.context.state.send_replace(Arc::clone(&new_state));
        }
        // From now on the state says whether this node is drained, not the flag from the last run.
        self.context.was_drained.store(false, Ordering::Relaxed);
        // The repair of damaged entries asks the dialer which nodes are being removed by force, so
        // that it does not wait for copies from them.
        let lost = new_state.removals.keys().copied().filter(|node| new_state.is_lost(*node));
        self.context.dialer.set_lost(lost.collect());
        self.update_book(&new_state).await;
    }

    /// Forgets the revision that this node knew before it started, if the control group has gone
    /// back in time. Otherwise the node would wait for changes that no longer exist.
    async fn follow_rollback(&mut self) {
        let reports = self.context.reports(&self.context.recalled).await;
        // Only a leader with a lease reports this revision, so it cannot be from a lagging replica.
        let confirmed = reports.values().filter_map(|report| report.confirmed_revision).max();
        if let Some(revision) = confirmed.filter(|revision| *revision < self.book.revision) {
            let known = self.book.revision;
            tracing::error!(revision, known, "the control group has lost its latest changes");
            self.book.revision = revision;
        }
    }

    /// Requests another node's state in the background from time to time, unless this node leads
    /// the control group. A later call returns the answer.
    async fn poll_peer_state(&mut self) -> Option<State> {
        if self.state_request.as_ref().is_some_and(JoinHandle::is_finished) {
            return self.state_request.take()?.await.ok()?;
        }
        let now = self.context.clock.instant();
        let due = now.saturating_duration_since(self.last_request) >= MEMBERSHIP_INTERVAL;
        if due && self.state_request.is_none() && !self.context.control.leads() {
            self.last_request = now;
            let context = Arc::clone(&self.context);
            let round = self.round;
            self.state_request =
                Some(tokio::spawn(async move { fetch_state(&context, round).await }));
        }
        None
    }

    /// Updates the addresses for connections, now and for the next start.
    async fn update_book(&mut self, state: &State) {
        let mut book = AddressBook::of(state, self.context.node);
        book.home_made = self.book.home_made;
        book.started = self.context.has_replicas(state);

        // Compare the new book with the stored one, ignoring the revision.
        let mut stored = self.book.clone();
        stored.revision = book.revision;
        if stored == book {
            // Each edit of a table is a revision, and does not deserve a write of its own.
            let is_recent =
                self.book_stored_at.is_some_and(|at| self.context.elapsed(at) < REVISION_INTERVAL);
            if book.revision == self.book.revision || is_recent {
                return;
            }
        }

        self.book_stored_at = Some(self.context.clock.instant());
        let addresses = book.members.iter().map(|m| (m.id, m.control.clone())).collect();
        self.context.dialer.update(addresses);
        self.store_book(book).await;
    }

    async fn store_book(&mut self, book: AddressBook) {
        let data = self.context.options.data.clone();
        let copy = book.clone();
        let stored = tokio::task::spawn_blocking(move || copy.store(&data)).await;
        match stored {
            Ok(Ok(())) => self.book = book,
            Ok(Err(error)) => tracing::error!(%error, "cannot store the addresses of the members"),
            // This only happens when the runtime stops.
            Err(_) => {}
        }
    }

    /// Starts or stops the task that keeps this node from leading, because it is drained or faulty.
    fn follow_drain(&mut self, state: &State) {
        let drained = state.drained(self.context.node);
        // A node that was already drained when it started has no sessions to wait for.
        let notice =
            if self.was_told_to_drain { Duration::ZERO } else { self.context.options.drain_notice };
        if !drained && self.was_told_to_drain {
            self.context.spool.reset_outage();
            self.context.parts.set_draining(false);
        }

        let must_not_lead = drained
            || self.context.wrong_clock().is_some()
            || self.context.stands_aside(self.context.node);
        // The running task is obsolete if the node may lead again. It is also of the wrong kind if
        // a drain has begun or ended while a fault persists, and is then replaced below.
        if drained != self.was_told_to_drain || !must_not_lead {
            self.abort_handovers();
        }
        self.was_told_to_drain = drained;
        if must_not_lead && self.handover_task.is_none() {
            let context = Arc::clone(&self.context);
            let task = if drained {
                tokio::spawn(drain::run(context, notice))
            } else {
                // A drain would wait for sessions, which a node with a fault cannot serve properly.
                tokio::spawn(drain::lead_nothing(context))
            };
            self.handover_task = Some(task);
        }

        metrics::gauge!("ppsw_drained").set(u8::from(drained));
        metrics::gauge!("ppsw_witness").set(u8::from(self.context.is_witness()));
        metrics::gauge!("ppsw_led_partitions").set(self.context.led().len() as f64);
    }

    /// Stops the task that hands over this node's groups, if there is one, and resumes deliveries.
    fn abort_handovers(&mut self) {
        let Some(task) = self.handover_task.take() else { return };
        task.abort();
        self.context.drain_progress.send_replace(pb::DrainProgress::default());
        self.context.spool.partitions().iter().for_each(|partition| partition.resume());
    }

    /// Tells the control group this node's addresses, name and site, if they have changed.
    fn announce(&mut self, state: &State) {
        let Some(member) = state.members.get(&self.context.node) else { return };
        let options = &self.context.options;
        let control = options.listen.to_string();
        let http = options.http.map(|address| address.to_string()).unwrap_or_default();
        let signs = self.context.identity().ca_key.is_some();
        let is_announcing = self.announce_task.as_ref().is_some_and(|task| !task.is_finished());
        // Besides the addresses, this covers two flags. The first announcement sets `started`,
        // without which a node gets no replicas, and `signs` says that it has the CA's key.
        let are_addresses_current = member.started
            && member.signs == signs
            && member.control == control
            && member.http == http;
        let now = self.context.clock.instant();
        let is_name_due = self.is_name_due(state, member, now);
        let supports_sites = state.require_level(SITE_LEVEL).is_ok();
        let location = if supports_sites { Some(options.location.clone()) } else { None };
        let is_location_current = location
            .as_ref()
            .is_none_or(|own| own.site == member.site && own.witness == member.witness);
        // A new witness (a node that votes but handles no mail) waits until the cluster supports
        // locations, which mark it as a witness. Otherwise it would get a partition.
        let awaits_sites = self.context.is_witness() && location.is_none() && !member.started;
        let has_news = !are_addresses_current || is_name_due || !is_location_current;
        if is_announcing || awaits_sites || !has_news {
            return;
        }

        // An empty name leaves the stored one as it is.
        let mut host_name = String::new();
        if state.require_level(NAMES_LEVEL).is_ok() {
            host_name.clone_from(&options.name);
            self.name_announced_at = Some(now);
        }
        let context = Arc::clone(&self.context);
        self.announce_task = Some(tokio::spawn(async move {
            let node = context.node;
            let announce = pb::Announce { node, control, http, signs, host_name, location };
            if let Err(error) = context.command(Change::Announce(announce)).await {
                tracing::warn!(%error, "cannot announce this node's addresses and name");
            }
        }));
    }

    /// Whether the cluster lacks this node's name, can store it, and was not sent it recently.
    fn is_name_due(&self, state: &State, member: &pb::Member, now: Instant) -> bool {
        let was_sent_recently = self
            .name_announced_at
            .is_some_and(|at| now.saturating_duration_since(at) < NAME_INTERVAL);
        // All replicas have to store the same state, and older programs know no names.
        member.host_name != self.context.options.name
            && state.require_level(NAMES_LEVEL).is_ok()
            && !was_sent_recently
    }

    /// Tries again to start the replicas that lacked an entry. Like all replicas in the log, they
    /// must run even if the state is unknown or no longer wants them.
    async fn open_damaged(&self) {
        for id in
            self.unstarted_partitions().into_iter().filter(|id| !self.group_tasks.contains_key(id))
        {
            match self.context.spool.open(id).await {
                // It takes no new mail until `open_partitions` has checked that it should.
                Ok(partition) => partition.set_open(false),
                // The repair has logged what the replica waits for.
                Err(LogError::AwaitsEntry(_)) => {}
                Err(error) => tracing::error!(partition = id, %error, "cannot start a partition"),
            }
        }
    }

    /// Returns the partitions that cannot start because of a damaged entry.
    fn unstarted_partitions(&self) -> BTreeSet<PartitionId> {
        let awaited =
            self.context.groups.damage().into_iter().filter(|it| it.stage == Stage::Awaited);
        awaited.map(|it| it.group).filter(|id| self.context.groups.get(*id).is_none()).collect()
    }

    /// Starts the replicas that are placed on this node, and sets which of them accept mail.
    async fn open_partitions(&mut self, state: &State) {
        let node = self.context.node;
        let unstarted = self.unstarted_partitions();
        for (id, voters) in &state.partitions {
            if !voters.contains(&node)
                || self.group_tasks.contains_key(id)
                || unstarted.contains(id)
            {
                continue;
            }
            let partition = match self.context.spool.open(*id).await {
                Ok(partition) => partition,
                Err(error) => {
                    tracing::error!(partition = id, %error, "cannot start a partition");
                    continue;
                }
            };
            if *id == self.context.home() && !self.book.home_made {
                self.initialise_home(&partition).await;
            }
        }
        let phase = self.context.drain_progress.borrow().phase();
        let has_sessions = matches!(phase, Phase::None | Phase::Sessions) && !state.is_lost(node);
        for partition in self.context.spool.partitions() {
            // A partition whose home node is leaving or gone has to become empty. But that node
            // needs it until its open transactions have ended.
            let is_needed = has_sessions && partition.id() == self.context.home();
            partition.set_open(is_needed || !state.is_orphan(partition.id()));
        }
    }

    /// Creates the Raft group of the home partition, which is the one with this node's number.
    ///
    /// This must happen only once. The node may later lose its replica while other nodes carry on
    /// with the partition. Initialising its new, empty replica would start a second, conflicting
    /// history, so `home_made` is stored outside the log.
    async fn initialise_home(&mut self, partition: &Partition) {
        if let Err(error) = partition.group().initialise(&[self.context.node]).await {
            tracing::warn!(partition = partition.id(), %error, "cannot initialise the partition");
            return;
        }
        let mut book = self.book.clone();
        book.home_made = true;
        self.store_book(book).await;
    }

    /// On the leader of the control group, founds the cluster, updates the placement of partitions,
    /// and changes the group's own voters.
    fn reconcile_control(&mut self, state: &Arc<State>) {
        let context = &self.context;
        if !context.control.leads() || self.group_tasks.contains_key(&CONTROL_GROUP) {
            return;
        }
        let wanted = state.layout().control_voters();
        let has_wrong_voters =
            !wanted.is_empty() && !is_settled(&context.control.status(), &wanted);
        let misplaced = placement::misplaced(state);
        // While the log is being replayed, an empty state does not show that the cluster is new.
        let needs_founding = !state.known() && self.replay == Replay::Done;
        let needs_changes = state.known() && (has_wrong_voters || !misplaced.is_empty());
        if !needs_founding && !needs_changes {
            return;
        }

        let context = Arc::clone(context);
        let round = self.round;
        let task = tokio::spawn(async move {
            if needs_founding {
                return found_cluster(&context).await;
            }
            for (partition, voters) in misplaced {
                place_partition(&context, partition, voters).await;
            }
            if has_wrong_voters {
                reconcile_control_voters(&context, &wanted, round).await;
            }
        });
        self.group_tasks.insert(CONTROL_GROUP, task);
    }

    /// Starts a task for each replica that has to be removed, or whose partition this node leads.
    fn reconcile_partitions(&mut self, state: &Arc<State>) {
        let node = self.context.node;
        let is_handing_over = state.drained(node) || self.context.wrong_clock().is_some();
        for partition in self.context.spool.partitions() {
            let id = partition.id();
            if self.group_tasks.contains_key(&id) {
                continue;
            }
            let context = Arc::clone(&self.context);
            let state = Arc::clone(state);
            let wanted_voters = state.partitions.get(&id).cloned().unwrap_or_default();
            let is_unwanted_here = !wanted_voters.is_empty() && !wanted_voters.contains(&node);
            // A drain sees only the attempts of replicas that are still there.
            let has_attempts = self.context.parts.deliveries.attempts_in_flight(id) > 0;
            let task = if state.is_retired(id) {
                tokio::spawn(async move {
                    remove_replica(&context, id, "the partition is retired").await
                })
            } else if partition.group().leads() {
                // A drain hands partitions over, and a change of voters would get in its way. A
                // witness changes the voters only if none of them could take over.
                if is_handing_over
                    || (self.context.is_witness()
                        && has_successor(&partition, &wanted_voters, &state))
                {
                    continue;
                }
                tokio::spawn(reconcile(context, partition, state, wanted_voters, self.round))
            } else if is_unwanted_here && !has_attempts && !state.away.contains_key(&node) {
                // A node that is away keeps its replicas for when it gets its votes back.
                tokio::spawn(retire_replica(context, id, wanted_voters))
            } else {
                continue;
            };
            self.group_tasks.insert(id, task);
        }
    }

    /// Truncates the log of the control group.
    async fn truncate_control_log(&self) {
        let status = self.context.control.status();
        let purged = status.purged_index.unwrap_or(0);
        let retained_entries = status.applied_index.unwrap_or(0).saturating_sub(purged);
        if retained_entries <= CHECKPOINT_ENTRIES {
            return;
        }
        if let Err(error) = self.context.control.checkpoint().await {
            tracing::warn!(%error, "cannot truncate the log of the control group");
        }
    }
}

/// Records in the control group which voters a partition should have.
async fn place_partition(context: &Context, partition: PartitionId, voters: Vec<NodeId>) {
    tracing::info!(partition, ?voters, "partition gets new voters");
    let place = pb::Place { partition, voters };
    if let Err(error) = context.command(Change::Place(place)).await {
        tracing::warn!(partition, %error, "cannot change the placement of a partition");
    }
}

/// Whether one of a partition's voters is wanted and can lead.
fn has_successor(partition: &Partition, wanted: &[NodeId], state: &State) -> bool {
    let voters = partition.group().status().voters;
    voters.iter().any(|voter| wanted.contains(voter) && !state.is_witness(*voter))
}

/// Submits the first command of the cluster.
async fn found_cluster(context: &Context) {
    if !context.identity().founder {
        return;
    }
    let options = &context.options;
    let first = pb::Member {
        id: context.node,
        name: format!("node-{}", context.node),
        control: options.listen.to_string(),
        http: options.http.map(|address| address.to_string()).unwrap_or_default(),
        joined_ms: context.now().0,
        host_name: options.name.clone(),
        ..pb::Member::default()
    };
    let found = pb::Found { cluster: context.identity().cluster.clone(), first: Some(first) };
    if let Err(error) = context.command(Change::Found(found)).await {
        tracing::warn!(%error, "cannot submit the first command of the cluster");
        return;
    }
    // A cluster begins at feature level 0. The level is raised at once, or the first messages would
    // be handled without the newer features, as if some members ran an old release.
    let feature_level = FEATURE_LEVEL;
    let configure = pb::Configure { feature_level, ..pb::Configure::default() };
    match context.command(Change::Configure(configure)).await {
        Ok(_) => tracing::info!(feature_level, "founded the cluster"),
        Err(error) => tracing::warn!(%error, "cannot enable the features of this version yet"),
    }
}

/// Requests the state from the other nodes until one answers, starting with a different one in each
/// round. Returns `None` if its state is not newer than the one that this node uses.
async fn fetch_state(context: &Context, round: usize) -> Option<State> {
    let mut others: Vec<NodeId> = context.dialer.known();
    others.retain(|node| *node != context.node);
    if !others.is_empty() {
        let first = round % others.len();
        others.rotate_left(first);
    }
    let known = context.state().revision;
    for node in others {
        let call = context.dialer.call(node, limits::REPORT_TIMEOUT, |mut client| async move {
            client.state(pb::StateRequest { known }).await
        });
        match call.await {
            Ok(reply) => {
                // A node sends no state if it has nothing newer, which ends the search.
                let newer_state = reply.state?;
                if let Ok(state) = State::from_proto(newer_state)
                    && state.known()
                {
                    return Some(state);
                }
            }
            Err(status) => {
                if let Some(why) = access::removed(&status) {
                    tracing::warn!(why, "this node was removed from the cluster");
                    context.removed.send_replace(Some(why));
                    return None;
                }
            }
        }
    }
    None
}
