//! The public handle of a node's control plane, which starts and stops all of its parts.
//!
//! [`Plane::start`] opens the identity, the log, the control group and the partitions, in this
//! order, and then spawns the server and the background tasks. Most other methods only delegate.
//!
//! The rest of the node calls the control plane through [`Plane`]. Calls in the other direction,
//! for example to stop taking SMTP sessions, go to its [`Parts`] and its [`NodeHooks`].

mod cluster;
mod help_desk;
mod start;

use std::{
    sync::{Arc, Mutex, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use ppsw_base::{
    Clock, MutexExt as _, NodeId, PartitionId,
    levels::{DERIVE_LEVEL, JOURNAL_LEVEL, MEMBERS_LEVEL, WAITS_LEVEL},
};
use ppsw_interface::{ActiveRules, Cluster as _, QueueAction, https::Password, parts::HookError};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::{
    Opaque,
    env::Disk,
    group::Groups,
    log::{Log, LogError, Options, SpaceLimits},
    queue::{
        Checkpoints, DERIVE_VERSION, EntryVersion, MEMBERS_VERSION, Spool, SpoolOptions,
        WAITS_VERSION,
    },
};
use tokio::{
    sync::{Notify, mpsc, watch},
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    access::Guard,
    context::{
        Context, PlaneOptions,
        recall::{member, recall},
    },
    dial::{self, PeerDialer},
    error::{PlaneError, copy_of_running},
    events::{EventKind, EventLog, observe},
    hooks::NodeHooks,
    identity::{AddressBook, Identity},
    limits, metrics,
    parts::{AttachedParts, Parts},
    peers::{self, Search},
    pki::Peer,
    reach,
    reconcile::{
        agent::Agent, census, certificates, checkup, clocks, departure, drain, health, outdated,
        rescue, witness,
    },
    secrets::{self, Secrets, vault::Purpose},
    serve::{
        self, held,
        view::{ClusterView, Views},
        waiting::Waiting,
    },
    source_runs::SourceRuns,
    state::{CONTROL_GROUP, ControlMachine, State, Versions, rules::RuleCache},
    versions::{
        self, File, NewContents, NewLines, Stamp, VersionError, active, change, edit, files, fold,
        follow, reissued,
        store::{RunningVersion, VersionStore},
    },
};

/// The most operators that can wait for the control group to record their unknown credentials.
const UNKNOWN_OPERATORS_MAX: usize = 16;

/// Time for each part to finish its running work while the node stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The control plane of a node. Clones share it.
#[derive(Clone)]
pub struct Plane {
    context: Opaque<Arc<Context>>,
    /// The last view of the cluster.
    views: Views,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Plane {
    /// Opens the log and the groups, and starts the gRPC server and all background tasks.
    ///
    /// # Errors
    /// If this machine is not in a cluster, its log cannot be read, or the address is in use.
    pub async fn start(
        options: PlaneOptions,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        hooks: Arc<dyn NodeHooks>,
    ) -> Result<Self, PlaneError> {
        let identity = Identity::load(&options.data)?;
        let book = AddressBook::load(&options.data)?;
        let store = VersionStore::open(&options.data)?;
        let last_version = active::load_or_none(&options.data);
        let server_tls = dial::server_tls(&identity)?;
        let dialer = Arc::new(PeerDialer::new(&identity));
        dialer.update(book.members.iter().map(|m| (m.id, m.control.clone())).collect());
        dialer.levels.raise(book.feature_level);
        refuse_copy(identity.node, &options, &book, &dialer).await?;

        let disk_of_checkpoints = Arc::clone(&disk);
        let log = open_log(&options, disk).await?;
        let logged_groups = log.groups();
        // The address book remembers that this node has had replicas, so its log has been lost.
        // Having forgotten its votes, the node could vote twice in the same election.
        if book.started && logged_groups.is_empty() {
            return Err(start::log_lost(&options, identity.node));
        }

        let node = identity.node;
        let checkpoints = open_checkpoints(&options, disk_of_checkpoints, node, &log);
        let groups =
            Groups::new(node, log, Arc::clone(&clock), Arc::clone(&dialer) as _, options.timing);
        // Bind before any group runs, because a node that others cannot reach must not lead.
        let mut listener = serve::listen(options.listen)?;
        let machine = Arc::new(ControlMachine::default());
        let (unknown_operator_sender, unknown_operators) = mpsc::channel(UNKNOWN_OPERATORS_MAX);
        // `machine` holds the local replica's state, which can lag. `state` is the newest one that
        // this node knows from any source. It stays empty until the `Agent` publishes one.
        let state = watch::Sender::default();
        let guard = Guard {
            cluster: identity.cluster.clone(),
            state: state.subscribe(),
            replica: machine.watch(),
            revoked: book.revoked.clone(),
            strangers: unknown_operator_sender,
            levels: Arc::clone(&dialer.levels),
        };
        let guard = Arc::new(guard);
        let waiting =
            Waiting::new(node, Arc::clone(&guard), Arc::clone(&server_tls), Arc::clone(&dialer));
        let search =
            Search { dialer: &dialer, node, listen: options.listen, peers: &options.peers };
        let opening = start::open_control(&groups, &machine, &waiting, &mut listener);
        let control = search.during(opening).await?;

        // The address book may be older than the log, and former members must not be contacted.
        let replica_state = machine.watch().borrow().clone();
        let members = book.members.iter().filter(|member| !replica_state.has_left(member.id));
        dialer.update(members.map(|m| (m.id, m.control.clone())).collect());
        let partitions: Vec<PartitionId> =
            logged_groups.into_iter().filter(|id| *id != CONTROL_GROUP).collect();
        let http = options.http.map(|address| address.to_string()).unwrap_or_default();
        let own_member = pb::Member { http, ..member(node, options.listen.to_string()) };
        // Until the control group answers, `Context::last_state` falls back on this state, which is
        // reconstructed from the local log and the address book.
        let recalled = Arc::new(recall(&control, &book, own_member, &partitions).await);

        let spool = Spool::with_options(
            node,
            groups.clone(),
            Arc::clone(&clock),
            SpoolOptions {
                takeover_grace: options.takeover_grace,
                checkpoints,
                observer: hooks.observer(),
                entry_version: entry_version([machine.watch(), state.subscribe()]),
                witness: options.location.witness,
            },
        );
        // Partitions start at once, so that they have a majority before the control group answers.
        start::open_partitions(&spool, partitions, node, &book).await?;

        let started = clock.now();
        let founder = identity.founder;
        metrics::describe();
        let context = Arc::new(Context {
            node,
            identity: watch::Sender::new(Arc::new(identity)),
            server_tls: watch::Sender::new(server_tls),
            options,
            clock,
            clock_check: Mutex::default(),
            condition: Mutex::default(),
            census: Mutex::default(),
            remembered: Mutex::default(),
            tunnel_counter: Arc::default(),
            hooks,
            parts: AttachedParts::new(book.drained),
            dialer,
            groups,
            spool,
            control,
            machine,
            state,
            recalled,
            refresh: Notify::new(),
            was_drained: AtomicBool::new(book.drained),
            rules: RuleCache::default(),
            events: EventLog::default(),
            started,
            drain_progress: watch::Sender::default(),
            store,
            source_runs: <_>::default(),
            has_run_version: last_version.is_some(),
            obstacles: Mutex::default(),
            kept: Mutex::default(),
            kept_changed: Notify::new(),
            removed: watch::Sender::default(),
            has_erased_ca_key: OnceLock::new(),
            stop: CancellationToken::new(),
            closed: CancellationToken::new(),
        });

        let server = tokio::spawn(serve::run(Arc::clone(&context), guard, listener));
        if founder {
            start::initialise_control(&context).await?;
        }

        let mut tasks = spawn_tasks(&context, book, last_version, unknown_operators);
        tasks.push(server);
        let context = Opaque::new(context);
        Ok(Self { context, views: Views::default(), tasks: Arc::new(Mutex::new(tasks)) })
    }

    /// Lets the control plane call the parts of the node. Only the first call counts.
    pub fn attach(&self, parts: Parts) {
        self.context.parts.attach(parts);
    }

    /// Returns the standing rules and locked users, compiled.
    #[must_use]
    pub fn active_rules(&self) -> Arc<ActiveRules> {
        self.context.rules.compile(&self.context.last_state())
    }

    /// Returns the spool with the partitions of this node.
    #[must_use]
    pub fn spool(&self) -> Spool {
        self.context.spool.clone()
    }

    /// Whether this node is draining. The control group stores this, so it survives a restart.
    #[must_use]
    pub fn draining(&self) -> bool {
        self.context.draining()
    }

    /// Returns why this node should not get new connections, for example because it is draining or
    /// does not lead its home partition. If there are no reasons, the node is ready.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        let mut reasons: Vec<String> =
            self.context.not_ready().iter().map(ToString::to_string).collect();
        // Only load balancers get this reason. For operators, being a witness is not a problem.
        if self.context.is_witness() {
            reasons.push("this node is a witness".to_owned());
        }
        reasons
    }

    /// Returns a view of the whole cluster, which all callers share for some seconds. It lacks the
    /// nodes that do not answer in time. Returns `None` if the process is about to end.
    pub async fn view(&self) -> Option<Arc<ClusterView>> {
        self.views.get(&self.context).await
    }

    /// Waits until this node is removed from the cluster, and returns who did it and why. The
    /// process should end then, because the other members ignore it.
    pub async fn removed(&self) -> String {
        let mut removed = self.context.removed.subscribe();
        let seen = removed.wait_for(Option::is_some).await;
        // The sender lives in `self`, so this only ends with a value.
        seen.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Sets the free space below which this node's disk counts as low, and the node is not ready. A
    /// partition accepts no mail if fewer than a majority of its voters have enough space.
    pub fn limit_space(&self, limits: SpaceLimits) {
        self.context.groups.log().limit_space(limits);
    }

    /// Returns the free space for the log in bytes, as last measured.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.context.groups.log().space().free_bytes
    }

    /// Reports to operators that the TLS certificates for SMTP were reloaded, or why not.
    pub fn certificates_read(&self, reload_result: Result<(), String>) {
        self.context.emit(match reload_result {
            Ok(()) => EventKind::CertificatesReloaded.of(self.context.node),
            Err(text) => pb::Event { text, ..EventKind::CertificatesRefused.of(self.context.node) },
        });
    }

    /// Returns the error that ended the log, if there was one.
    #[must_use]
    pub fn log_failure(&self) -> Option<LogError> {
        self.context.groups.log().failure()
    }

    /// Waits until the process must end, and returns the reason.
    pub async fn failed(&self) -> String {
        self.context.groups.failed().await
    }

    /// Whether the log is damaged, so that the process must end and the node must rejoin.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.context.groups.is_damaged()
    }

    /// Reads the whole log once in every `period`, to find damage while other replicas are intact.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn start_scrub(&self, period: Duration) -> Result<(), PlaneError> {
        Ok(self.context.groups.start_scrub(period)?)
    }

    /// Transfers leadership if that is quick, and stops all parts.
    pub async fn shutdown(&self) {
        self.context.stop.cancel();
        drain::give_away(&self.context).await;
        self.context.spool.save().await;
        self.context.groups.shutdown().await;
        // `stop` ends the background tasks, whereas `closed` ends the gRPC server. The server goes
        // last, because it also receives the Raft messages of the handovers above.
        self.context.closed.cancel();
        let tasks = std::mem::take(&mut *self.tasks.locked());
        for mut task in tasks {
            if timeout(STOP_TIMEOUT, &mut task).await.is_err() {
                task.abort();
            }
        }
    }

    /// Returns the state of the control group, as far as this node knows it.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.context.state()
    }

    /// Returns a receiver for new states.
    #[must_use]
    pub fn watch_state(&self) -> watch::Receiver<Arc<State>> {
        self.context.state.subscribe()
    }

    /// Returns the versions of policy and tables that the control group knows.
    #[must_use]
    pub fn versions(&self) -> Arc<Versions> {
        Arc::clone(&self.context.state().versions)
    }

    /// Changes the state of the control group, and returns the result from the state machine. Waits
    /// until this node has the new state, so that the next question to it shows the change.
    ///
    /// # Errors
    /// `Refused` with the reason of the state machine. `Peer` if there was no leader or no majority
    /// in time, in which case the change may still be applied later.
    pub async fn command(&self, change: Change) -> Result<Bytes, PlaneError> {
        Ok(self.context.command_and_wait(change).await?)
    }

    /// Checks the DNS of a domain, or of all domains if `domain` is empty.
    ///
    /// # Errors
    /// The name is no domain, or this node is starting.
    pub async fn check_dns(&self, domain: &str) -> Result<Vec<pb::DnsFinding>, HookError> {
        serve::dns::check(&self.context, domain).await
    }

    /// Sums up the DMARC and TLS reports that have arrived for a domain.
    #[must_use]
    pub fn reports(&self, domain: &str) -> Vec<pb::ReportedSource> {
        self.context.hooks.reports(domain)
    }

    /// Locks a user in the background, at the policy's request. An existing lock stays as it is.
    pub fn lock_by_policy(&self, user: &str, reason: &str) {
        if self.lock_of(user).is_some() {
            return;
        }
        let reason = reason[..reason.floor_char_boundary(limits::REASON_BYTES_MAX)]
            .replace(char::is_control, " ");
        let reason =
            if reason.trim().is_empty() { "a rule has matched".to_owned() } else { reason };
        let context = Arc::clone(&self.context);
        let user = user.to_owned();
        // A duration of 0 makes the lock last until an operator ends it.
        tokio::spawn(async move {
            let request = pb::LockUserRequest { user: user.clone(), reason, duration_ms: 0 };
            // No retry is needed, because the policy asks again at the user's next attempt.
            if let Err(status) = serve::users::lock(&context, "policy".to_owned(), request).await {
                tracing::warn!(user, error = status.message(), "cannot lock a user");
            }
        });
    }

    /// Ends a login at the web pages on all nodes. Does nothing while some members cannot do that.
    ///
    /// # Errors
    /// As [`Plane::command`].
    pub async fn end_login(&self, user: String, login: String) -> Result<(), PlaneError> {
        if self.supports(JOURNAL_LEVEL) {
            let end = pb::EndLogin { user, login, now_ms: self.context.now().0 };
            self.context.command_and_wait(Change::EndLogin(end)).await?;
        }
        Ok(())
    }

    /// Waits until it is known which configuration this node has to run. Returns true for a pushed
    /// version, and false for the directory of its own configuration file.
    pub async fn settled(&self) -> bool {
        self.context.store.settled().await;
        self.runs_version()
    }

    /// Whether this node runs a pushed version.
    #[must_use]
    pub fn runs_version(&self) -> bool {
        self.context.store.running().generation > 0
    }

    /// Whether the cluster has a pushed version, which replaces this node's own directory.
    #[must_use]
    pub fn has_version(&self) -> bool {
        self.context.state().versions.any() || self.context.has_run_version
    }

    /// Returns an active file. `None` if there is none at this path.
    ///
    /// # Errors
    /// If no node has its content.
    pub async fn file(&self, path: &str) -> Result<Option<File>, VersionError> {
        files::one(&self.context, path).await
    }

    /// Changes user tables without a new version. The change is prepared on a majority of the
    /// members, and then activated by one command. Any node can do this.
    ///
    /// # Errors
    /// `Refused` if the change is not allowed. `Unable` if it is not possible now.
    pub async fn change(
        &self,
        new: NewContents,
    ) -> Result<versions::ActivationOutcome, VersionError> {
        change::change(&self.context, new).await
    }

    /// Returns a number if a majority of the members has confirmed this node's wall clock. Nothing
    /// may expire without that. The number grows with each confirmation after a doubt.
    #[must_use]
    pub fn confirmed_clock(&self) -> Option<u64> {
        self.context.confirmed_clock()
    }

    /// Whether this node may schedule mail by its wall clock.
    #[must_use]
    pub fn may_use_clock(&self) -> bool {
        self.context.may_use_clock()
    }

    /// Returns the current point in the state's history. Take it before reading tables to edit, so
    /// that [`Self::edit`] can tell whether somebody else has changed them in the meantime.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        Stamp(self.context.last_state())
    }

    /// Changes lines in the tables of a domain or list. Any node can do this.
    ///
    /// # Errors
    /// `Changed` if somebody else has changed the same entries. Otherwise as [`Plane::change`].
    pub async fn edit(&self, new: NewLines) -> Result<(), VersionError> {
        edit::edit(&self.context, new).await
    }

    /// Whether a login at the web pages has ended. `revision` is that of the state when it began.
    #[must_use]
    pub fn has_login_ended(&self, user: &str, login: &str, revision: u64) -> bool {
        self.context.last_state().ended_logins.contains(user, login, revision)
    }

    /// Lists at most `limit` held messages for a recipient, on all nodes that answer.
    pub async fn held(&self, recipient: String, limit: usize) -> Vec<pb::QueueItem> {
        held::list(&self.context, recipient, limit).await
    }

    /// Whether each partition has a leader that answers now, so that [`Self::held`] misses nothing.
    pub async fn are_all_partitions_led(&self) -> bool {
        held::are_all_led(&self.context).await
    }

    /// Releases, bounces or drops a message. Returns false if it is not held for this recipient.
    ///
    /// # Errors
    /// Why nothing has changed, or that this is not known.
    pub async fn decide(
        &self,
        id: String,
        recipient: String,
        wanted: &QueueAction,
    ) -> Result<bool, String> {
        held::decide(&self.context, id, recipient, wanted).await.map_err(|error| error.to_string())
    }

    /// Reads at most `limit` bytes of a queued message, whichever node has it.
    pub async fn read_message(&self, id: String, limit: usize) -> Option<Vec<u8>> {
        held::read(&self.context, id, limit).await
    }

    /// Whether this node has to lead a partition in place of the partition's home node, which hands
    /// over its work because of a fault.
    #[must_use]
    pub fn stands_in_for(&self, partition: PartitionId) -> bool {
        self.context.stands_in_for(partition)
    }

    /// Names the table sources that this node runs while it leads the control group.
    pub fn set_sources(&self, sources: Vec<SourceRuns>) {
        self.context.source_runs.set_sources(sources);
    }

    /// Returns the domains whose aliases are fetched from a web server. On the leader of the
    /// control group, this includes everything that was recorded before the call.
    #[must_use]
    pub fn https_domains(&self) -> Vec<Arc<pb::HttpsDomain>> {
        self.context.newest_state().https_domains.values().cloned().collect()
    }

    /// Returns the secrets of mail that are in use.
    ///
    /// # Errors
    /// If no node that has the CA's key answers.
    pub async fn secrets(&self) -> Result<Secrets, PlaneError> {
        secrets::current(&self.context).await
    }

    /// Encrypts the key that signs the events of an application, for [`pb::Webhook::sealed`].
    ///
    /// # Errors
    /// If this node lacks the CA's key.
    pub fn seal_webhook_key(&self, application: &str, key: &[u8]) -> Result<Bytes, PlaneError> {
        Ok(self.context.vault()?.encrypt(Purpose::Webhook(application), key)?.into())
    }

    /// Decrypts the key of a webhook.
    ///
    /// # Errors
    /// If no node that has the CA's key answers.
    pub async fn open_webhook_key(&self, webhook: &pb::Webhook) -> Result<Bytes, PlaneError> {
        if let Ok(vault) = self.context.vault() {
            let key = vault.decrypt(Purpose::Webhook(&webhook.application), &webhook.sealed)?;
            return Ok(key.to_vec().into());
        }
        let opened = secrets::open_anywhere(&self.context).await?.webhooks;
        let found = opened.into_iter().find(|it| it.application == webhook.application);
        found.map(|it| it.sealed).ok_or_else(|| PlaneError::Peer("the webhook is gone".to_owned()))
    }

    /// Returns the random id of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.context.identity().cluster.clone()
    }

    /// Returns the TLS certificates of the cluster.
    #[must_use]
    pub fn certificates(&self) -> secrets::certificates::CertificateStore {
        secrets::certificates::CertificateStore(self.context.clone())
    }

    /// Returns the refresh tokens of OAuth grants.
    #[must_use]
    pub fn grants(&self) -> secrets::grants::Grants {
        secrets::grants::Grants(self.context.clone())
    }

    /// Decrypts the password of a fetched domain.
    ///
    /// # Errors
    /// If this node has no key, or the password was encrypted by another cluster.
    pub fn https_password(&self, domain: &pb::HttpsDomain) -> Result<Password, PlaneError> {
        let purpose = Purpose::Password(&domain.domain);
        let password = self.context.vault()?.decrypt_text(purpose, &domain.sealed_password)?;
        Ok(Password::new(password))
    }
}

/// Starts the background tasks. `last_version` is what the node ran before it stopped.
fn spawn_tasks(
    context: &Arc<Context>,
    book: AddressBook,
    last_version: Option<RunningVersion>,
    unknown_operators: mpsc::Receiver<Peer>,
) -> Vec<JoinHandle<()>> {
    vec![
        tokio::spawn(Agent::new(Arc::clone(context), book).run()),
        tokio::spawn(health::run(Arc::clone(context))),
        tokio::spawn(census::run(Arc::clone(context))),
        tokio::spawn(follow::run(Arc::clone(context), last_version)),
        tokio::spawn(clocks::run(Arc::clone(context))),
        tokio::spawn(checkup::run(Arc::clone(context))),
        tokio::spawn(fold::run(Arc::clone(context))),
        tokio::spawn(reissued::run(Arc::clone(context))),
        tokio::spawn(observe::run(Arc::clone(context))),
        tokio::spawn(metrics::gauges::run(Arc::clone(context))),
        tokio::spawn(certificates::run(Arc::clone(context), unknown_operators)),
        tokio::spawn(witness::run(Arc::clone(context))),
        tokio::spawn(rescue::run(Arc::clone(context))),
        tokio::spawn(peers::run(Arc::clone(context))),
        tokio::spawn(outdated::run(Arc::clone(context))),
        tokio::spawn(departure::run(Arc::clone(context))),
    ]
}

/// Refuses to start at a new address while the node still runs at its old one. This must precede
/// any Raft message, because those could make the original look like an outdated copy.
async fn refuse_copy(
    node: NodeId,
    options: &PlaneOptions,
    book: &AddressBook,
    dialer: &PeerDialer,
) -> Result<(), PlaneError> {
    let Some(own) = book.members.iter().find(|member| member.id == node) else { return Ok(()) };
    if own.control != options.listen.to_string() && reach::is_running(dialer, node).await {
        return Err(PlaneError::Copy(copy_of_running(node, &own.control)));
    }
    Ok(())
}

/// Opens the local checkpoints. Without them, the node only starts more slowly.
fn open_checkpoints(
    options: &PlaneOptions,
    disk: Arc<dyn Disk>,
    node: NodeId,
    log: &Log,
) -> Option<Checkpoints> {
    let dir = options.data.join("sled");
    Checkpoints::open(disk, dir.clone(), node, log)
        .inspect_err(|error| tracing::warn!(dir = %dir.display(), "no local checkpoints: {error}"))
        .ok()
}

async fn open_log(options: &PlaneOptions, disk: Arc<dyn Disk>) -> Result<Log, PlaneError> {
    let options = Options {
        dir: options.data.join("log"),
        segment_bytes: options.segment_bytes,
        cache_bytes: options.cache_bytes,
    };
    // Recovery reads the whole log, which blocks.
    let opened = tokio::task::spawn_blocking(move || Log::open(disk, options)).await;
    opened
        .map_err(|error| PlaneError::Refused(format!("the log could not be opened: {error}")))?
        .map_err(Into::into)
}

/// Returns a function that tells the spool the newest format of log entries that every member can
/// read. For formats before `DERIVE_VERSION`, the spool's callers check the feature level
/// themselves. `states` are the local replica's state and the one that the node uses. Both are
/// needed, because a node without a vote in the control group learns the level only by fetching the
/// state from others.
fn entry_version(states: [watch::Receiver<Arc<State>>; 2]) -> EntryVersion {
    Arc::new(move || match states.iter().map(|state| state.borrow().settings.feature_level).max() {
        Some(MEMBERS_LEVEL..) => MEMBERS_VERSION,
        Some(WAITS_LEVEL..) => WAITS_VERSION,
        Some(DERIVE_LEVEL..) => DERIVE_VERSION,
        _ => DERIVE_VERSION - 1,
    })
}
