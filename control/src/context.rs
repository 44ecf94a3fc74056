//! The data that all parts of a node's control plane share, and the reports that nodes give each
//! other. Nothing is started here.
//!
//! There are three ways to read the state of the cluster:
//!
//! * [`Context::state`] is the usual one. It is empty until the control group has answered.
//! * [`Context::last_state`] falls back on what the node knew when it stopped. It suits work that
//!   must go on without a majority.
//! * [`Context::newest_state`] lets the leader see a command as soon as it is applied.
//!
//! The control group holds this state. Like each partition of the queue, it is a Raft group.
//!
//! After the accessors, this file answers two questions: why the node is not ready for mail
//! ([`Context::not_ready`]), and what it tells others about itself ([`Context::report`]). The
//! submodules add further methods to [`Context`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures::future::join_all;
use ppsw_base::{Clock, MutexExt as _, NodeId, PartitionId, UnixMs, levels::FEATURE_LEVEL};
use ppsw_interface::filter::{Filter, Selections};
use ppsw_proto::control as pb;
use ppsw_spool::{
    group::{Group, Groups, Timing},
    log::Space,
    queue::{Partition, Spool},
};
use rustls::ServerConfig;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    access,
    dial::{self, PeerDialer},
    error::NotReady,
    events::EventLog,
    hooks::{NodeHooks, Unconfigured},
    identity::Identity,
    levels, limits,
    parts::AttachedParts,
    pki::{self, PkiError},
    secrets::vault::{Vault, VaultError},
    source_runs::Schedule,
    state::{ControlMachine, State, rules::RuleCache},
    versions::store::VersionStore,
};

pub(crate) mod ask;
pub(crate) mod clock;
mod command;
pub(crate) mod condition;
mod damage;
mod flow;
pub(crate) mod recall;
mod role;
mod survey;

pub(crate) use command::CommandError;

/// Smaller lags are not reported: a healthy follower is always some milliseconds of entries behind.
const LAG_REPORTED_BYTES: u64 = 64 << 20;

/// Configuration of a node's control plane.
#[derive(Clone, Debug)]
pub struct PlaneOptions {
    /// The configured name of the node, by which operators know it.
    pub name: String,
    /// The site of the node, and whether it is a witness.
    pub location: pb::Location,
    /// The data directory, with `identity/` and `log/`.
    pub data: PathBuf,
    /// Address of the gRPC server, which is also what other nodes connect to.
    pub listen: SocketAddr,
    /// Addresses at which to look for members that are no longer at their recorded ones.
    pub peers: Vec<String>,
    /// Address of the node's HTTP server, shown by `ppswctl status`.
    pub http: Option<SocketAddr>,
    pub timing: Timing,
    /// After an unplanned failover, messages that may have been in flight wait this long.
    pub takeover_grace: Duration,
    /// Before a drain, the node still accepts sessions for this long, until load balancers notice.
    pub drain_notice: Duration,
    /// The node may leave work to others because of its faults.
    pub self_healing: bool,
    /// Other nodes may deliver from its addresses.
    pub lend_address: bool,
    pub segment_bytes: u64,
    pub cache_bytes: usize,
}

/// Data that the parts of a control plane share.
pub(crate) struct Context {
    pub(crate) node: NodeId,
    /// The certificates and keys of this node, which can be replaced while it runs.
    pub(crate) identity: watch::Sender<Arc<Identity>>,
    /// TLS settings for new connections to this node.
    pub(crate) server_tls: watch::Sender<Arc<ServerConfig>>,
    pub(crate) options: PlaneOptions,
    pub(crate) clock: Arc<dyn Clock>,
    /// The result of the last comparison with the clocks of the other members.
    pub(crate) clock_check: Mutex<clock::ClockCheck>,
    /// The faults of this node and its peers.
    pub(crate) condition: Mutex<condition::Condition>,
    /// The last count of the waiting mail.
    pub(crate) census: Mutex<Arc<crate::Census>>,
    /// The selections of queued recipients that await confirmation by an operator, by number.
    pub(crate) remembered: Mutex<Selections>,
    /// Counts the connections that this node carries for the mail of peers. Each holds a clone, so
    /// the reference count serves as the counter.
    pub(crate) tunnel_counter: Arc<()>,
    pub(crate) hooks: Arc<dyn NodeHooks>,
    pub(crate) parts: AttachedParts,
    pub(crate) dialer: Arc<PeerDialer>,
    pub(crate) groups: Groups,
    pub(crate) spool: Spool,
    /// This node's replica of the control group, whose entries `machine` applies.
    pub(crate) control: Group,
    pub(crate) machine: Arc<ControlMachine>,
    /// The newest state that this node knows. The replica is behind it while it replays its log.
    pub(crate) state: watch::Sender<Arc<State>>,
    /// The cluster as this node last knew it when it started.
    pub(crate) recalled: Arc<State>,
    /// Wakes the agent, the background task that updates `state`, so that it asks for a newer one.
    pub(crate) refresh: Notify,
    /// The node was drained when it stopped, and does not know a newer state yet.
    pub(crate) was_drained: AtomicBool,
    pub(crate) drain_progress: watch::Sender<pb::DrainProgress>,
    /// Versions of policy and tables on this node.
    pub(crate) store: VersionStore,
    /// The extra runs of table sources that nodes and operators have asked for.
    pub(crate) source_runs: Schedule,
    /// The node ran a pushed version when it stopped.
    pub(crate) has_run_version: bool,
    /// Why other nodes cannot start yet, according to their last answers.
    pub(crate) obstacles: Mutex<BTreeMap<NodeId, String>>,
    /// The saved copies of replicas that had committed entries which their leader lacked.
    pub(crate) kept: Mutex<Vec<pb::KeptCopy>>,
    /// Wakes the task that looks after these copies.
    pub(crate) kept_changed: Notify,
    /// Why the node was removed from the cluster.
    pub(crate) removed: watch::Sender<Option<String>>,
    /// Whether this node has erased the CA's key, once it has decided that during its removal.
    pub(crate) has_erased_ca_key: OnceLock<bool>,
    /// When the process started.
    pub(crate) started: UnixMs,
    /// Standing rules, compiled.
    pub(crate) rules: RuleCache,
    /// Recent events.
    pub(crate) events: EventLog,
    /// Stops the background tasks.
    pub(crate) stop: CancellationToken,
    /// Stops the gRPC server.
    pub(crate) closed: CancellationToken,
}

impl Context {
    /// Returns the newest state that this node knows. Before it knows any, the state is empty.
    pub(crate) fn state(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    pub(crate) fn identity(&self) -> Arc<Identity> {
        self.identity.borrow().clone()
    }

    /// Uses other certificates for new connections.
    ///
    /// # Errors
    /// If they cannot be used. Then nothing changes.
    pub(crate) fn adopt(&self, identity: Identity) -> Result<(), PkiError> {
        let server_tls = dial::server_tls(&identity)?;
        self.server_tls.send_replace(server_tls);
        self.dialer.adopt(&identity);
        self.identity.send_replace(Arc::new(identity));
        Ok(())
    }

    /// Returns the state to show to operators. Until the control group has answered, this is the
    /// last one that the node knew before it started.
    pub(crate) fn last_state(&self) -> Arc<State> {
        let state = self.state();
        if state.known() { state } else { Arc::clone(&self.recalled) }
    }

    pub(crate) fn now(&self) -> UnixMs {
        self.clock.now()
    }

    /// Returns the time since `begun`, by the monotonic clock.
    pub(crate) fn elapsed(&self, begun: Instant) -> Duration {
        self.clock.instant().saturating_duration_since(begun)
    }

    /// Parses a queue filter, and limits it to the remembered selection that it names, if any.
    /// Mail of locked users counts as held.
    ///
    /// A *remembered selection* is the set of recipients that an earlier request has found and
    /// shown to an operator. Naming it keeps the confirmed command from touching mail that has come
    /// to match since. If this node does not know the number, the filter matches nothing.
    pub(crate) fn filter(&self, filter: Option<pb::QueueFilter>) -> Result<Filter, tonic::Status> {
        let selection_id = filter.as_ref().and_then(|filter| filter.remembered);
        let selection = selection_id.map(|selection_id| self.remembered.locked().get(selection_id));
        let filter = Filter::new(filter, self.now())?;
        Ok(filter.with_locks(self.state().locks.clone()).within(selection))
    }

    pub(crate) fn draining(&self) -> bool {
        self.state().drained(self.node) || self.was_drained.load(Ordering::Relaxed)
    }

    /// Returns this node's home partition, which has the same number as the node.
    pub(crate) fn home(&self) -> PartitionId {
        // At most NODE_ID_MAX.
        PartitionId::try_from(self.node).unwrap_or(PartitionId::MAX)
    }

    /// Returns the partitions that this node leads.
    pub(crate) fn led(&self) -> Vec<Partition> {
        self.spool.partitions().into_iter().filter(|p| p.group().leads()).collect()
    }

    /// Returns all reasons why this node is not ready for mail.
    pub(crate) fn not_ready(&self) -> Vec<NotReady> {
        let missing_configuration = self.unconfigured().reasons.into_iter().map(NotReady::Other);
        self.troubles().into_iter().chain(missing_configuration).collect()
    }

    /// Returns what the configuration lacks. Nothing is reported while the node is behind the
    /// active version, because that version is about to replace its configuration.
    fn unconfigured(&self) -> Unconfigured {
        match self.store.behind(&self.state()) {
            Some(_) => Unconfigured::default(),
            None => self.hooks.unconfigured(),
        }
    }

    /// Returns the reasons not to be ready that come from the cluster or the machine.
    fn troubles(&self) -> Vec<NotReady> {
        let mut reasons = Vec::new();
        if self.draining() {
            reasons.push(NotReady::Other("this node is drained".to_owned()));
        }
        reasons.extend(levels::own_shortfall(self.dialer.levels.needed()).map(NotReady::Other));
        // A node stands aside when it has found a fault in itself, and leaves its work to others.
        reasons.extend(self.why_aside().map(NotReady::Other));
        reasons.extend(self.wrong_clock().map(NotReady::Other));
        if !self.state().known() {
            reasons.push(NotReady::Other("the control group has not answered yet".to_owned()));
            reasons.extend(self.moved_without_peers().map(NotReady::Other));
        }
        // The node must run the policy and tables that are active in the cluster.
        reasons.extend(self.store.behind(&self.state()));
        // A witness cannot announce its role while some node is too old to understand it.
        reasons.extend(self.unknown_as_witness().map(NotReady::Other));
        if !self.is_witness() {
            reasons.extend(self.home_trouble());
        }
        reasons.extend(self.disk_low().map(NotReady::DiskLow));
        reasons
    }

    /// Returns why the home partition cannot accept mail on this node.
    fn home_trouble(&self) -> Option<NotReady> {
        let home = self.home();
        let Some(group) = self.spool.get(home).map(|partition| partition.group()) else {
            return Some(NotReady::Other(format!("partition {home} has not started yet")));
        };
        if !group.leads() {
            // A replica still remembers a leader that is gone. So name the leader only if it has
            // been heard from recently, which `is_led` checks.
            let text = match group.leader() {
                Some(leader) if group.is_led() => {
                    format!("partition {home} is led by node {leader}")
                }
                _ => format!("partition {home} has no leader"),
            };
            return Some(NotReady::Other(text));
        }
        // A leader that is cut off still believes that it leads. Its lease shows that a majority
        // has answered it recently. `expects_lease` also tolerates a renewal that is a little late.
        if !group.expects_lease() {
            return Some(NotReady::Other(format!("partition {home} has no majority")));
        }
        if group.headroom() == 0 {
            return Some(NotReady::DiskLow(format!(
                "disk low: fewer than a majority of the voters of partition {home} have space for \
                 mail"
            )));
        }
        None
    }

    /// Explains how a node with a new address finds the others, if theirs have changed too.
    fn moved_without_peers(&self) -> Option<String> {
        let recorded = &self.recalled.members.get(&self.node)?.control;
        if *recorded == self.options.listen.to_string() || !self.options.peers.is_empty() {
            return None;
        }
        let hint = "if the other nodes have new addresses too, list them as `peers` in ppswd.toml, \
                    or in PPSW_PEER of a container";
        Some(hint.to_owned())
    }

    /// Explains why the disk of the log is low, if it is.
    pub(crate) fn disk_low(&self) -> Option<String> {
        let space = self.groups.log().space();
        if space.headroom() == 0 { Some(explain_low_disk(&space)) } else { None }
    }

    /// Publishes an event to everyone who watches. One without a node is attributed to this one.
    pub(crate) fn emit(&self, event: pb::Event) {
        let node = if event.node == 0 { self.node } else { event.node };
        let host_name = if node == self.node {
            self.options.name.clone()
        } else {
            self.state().host_name(node).to_owned()
        };
        self.events.push(pb::Event { time_ms: self.now().0, node, host_name, ..event });
    }

    /// Reports the status of this node, for other nodes.
    pub(crate) fn report(&self) -> pb::NodeReport {
        let partitions = self.spool.partitions();
        // The control group holds no mail, so its number of messages is 0.
        let groups = std::iter::once(group_report(&self.control, 0))
            .chain(partitions.iter().map(partition_report))
            .collect();
        let clock_offset_ms = self.clock_check.locked().offset_ms;
        let Unconfigured { lacks_policy, reasons: unconfigured } = self.unconfigured();
        let mut not_ready: Vec<String> = self.troubles().iter().map(NotReady::to_string).collect();
        not_ready.extend_from_slice(&unconfigured);
        pb::NodeReport {
            node: self.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            flow: Some(self.flow_report(not_ready.is_empty())),
            not_ready,
            unconfigured,
            lacks_policy,
            open_relays: self.hooks.open_relays(),
            deferred_relays: self.hooks.deferred_relays(),
            clock_offset_ms,
            clock_in_doubt: self.confirmed_clock().is_none(),
            drain: Some(self.drain_report()),
            groups,
            started_ms: self.started.0,
            shedding: self.parts.sessions.shedding(),
            slowed: self.parts.deliveries.slowed(),
            totals: Some(pb::Totals {
                accepted: ppsw_spool::queue::accepted_total(),
                ..self.parts.deliveries.totals()
            }),
            feature_level: FEATURE_LEVEL,
            certificates: self.certificates(),
            busy: Some(self.parts.sessions.busy_senders()),
            tables: Some(self.tables_report()),
            disk: disk_space(&self.groups.log().space()),
            faults: self.faults(),
            stands_aside: self.stands_aside(self.node),
            returns_at_ms: self.returns_at().map(|at| at.0),
            detours: self.parts.deliveries.detours(),
            kept: self.kept.locked().clone(),
            damaged: damage::report(self.groups.damage()),
            confirmed_revision: self.confirmed_revision(),
            ca_key_erasure: self.ca_key_erasure().into(),
            entrance: self.parts.entrance.report(),
        }
    }

    fn ca_key_erasure(&self) -> pb::CaKeyErasure {
        match self.has_erased_ca_key.get() {
            Some(true) => pb::CaKeyErasure::Done,
            Some(false) => pb::CaKeyErasure::None,
            // This does not depend on the state, because the node may learn late of its removal.
            None => pb::CaKeyErasure::Pending,
        }
    }

    /// Returns the revision of the state if this node is certain that there is no newer one.
    ///
    /// Only the leader of the control group can be certain, and only while it has its lease. A
    /// restarted node that remembers a higher revision learns from this that the group has lost its
    /// latest changes, and stops waiting for them.
    fn confirmed_revision(&self) -> Option<u64> {
        if self.control.has_lease() { Some(self.newest_state().revision) } else { None }
    }

    /// Returns the progress of a drain, with the first few deliveries that a stop might duplicate.
    fn drain_report(&self) -> pb::DrainProgress {
        let mut progress = self.drain_progress.borrow().clone();
        if progress.phase() == pb::drain_progress::Phase::None {
            return progress;
        }
        let mut deliveries = self.parts.deliveries.unanswered(None);
        deliveries.sort_unstable_by_key(|delivery| delivery.message);
        progress.unanswered_count = deliveries.len() as u64;
        for delivery in deliveries.into_iter().take(limits::UNANSWERED_NAMED_MAX) {
            let id = delivery.message.to_string();
            progress
                .unanswered
                .push(pb::UnansweredDelivery { id, destination: delivery.destination });
        }
        progress
    }

    /// Requests the report of a node, which may be this one. `None` if it does not answer in time,
    /// or if its program is below the cluster's feature level.
    pub(crate) async fn report_of(&self, node: NodeId) -> Option<pb::NodeReport> {
        if node == self.node {
            return Some(self.report());
        }
        let call = self.dialer.call(node, limits::REPORT_TIMEOUT, |mut client| async move {
            client.report(pb::ReportRequest {}).await
        });
        let answer = call.await;

        let shortfall = answer.as_ref().ok().and_then(|report| self.shortfall(report));
        self.dialer.levels.set_outdated(node, shortfall.is_some());
        if let Some(why) = shortfall {
            self.obstacles.locked().insert(node, why);
            return None;
        }
        self.note_refusal(node, answer.as_ref().err());
        answer.ok()
    }

    /// Explains that the program of another node is too old for the cluster, if it is.
    fn shortfall(&self, report: &pb::NodeReport) -> Option<String> {
        let needed = self.dialer.levels.needed();
        if report.feature_level >= needed {
            return None;
        }
        let who = format!("node {}", report.node);
        Some(levels::shortfall(&who, &report.version, report.feature_level, needed))
    }

    /// Remembers what a refusal says: why `node` cannot start, or that this node has been removed.
    fn note_refusal(&self, node: NodeId, refusal: Option<&tonic::Status>) {
        match refusal.and_then(access::obstacle) {
            Some(why) => self.obstacles.locked().insert(node, why),
            None => self.obstacles.locked().remove(&node),
        };
        if let Some(why) = refusal.and_then(access::removed) {
            self.removed.send_replace(Some(why));
        }
    }

    /// Returns those of the nodes that answer.
    pub(crate) async fn answering(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> BTreeSet<NodeId> {
        let requests =
            nodes.into_iter().map(|node| async move { self.report_of(node).await.map(|_| node) });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Requests the reports of all members at once.
    pub(crate) async fn reports(&self, state: &State) -> BTreeMap<NodeId, pb::NodeReport> {
        let requests =
            state.members.keys().map(|node| async { Some((*node, self.report_of(*node).await?)) });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Reports which version of policy and tables this node runs.
    pub(crate) fn tables_report(&self) -> pb::TablesReport {
        let running = self.store.running();
        let compiled = self.hooks.running();
        let sizes = self.store.sizes(compiled.as_deref(), self.clock.instant());
        pb::TablesReport {
            grace_since_ms: self.store.baselines.since().unwrap_or_default().0,
            deferrals: self.store.baselines.deferrals(),
            version: running.version,
            generation: running.generation,
            since_ms: running.since.0,
            tables: sizes.tables,
            entries: sizes.entries,
            bytes: sizes.bytes,
            trouble: self.store.error().unwrap_or_default(),
        }
    }

    /// Returns the vault that encrypts the secrets in the control state.
    pub(crate) fn vault(&self) -> Result<Vault, VaultError> {
        let identity = self.identity();
        let key = identity.ca_key.as_deref().ok_or(VaultError::NoCaKey(self.node))?;
        let vault = Vault::new(key, &identity.cluster)?;
        let ca = identity.authority()?.ok_or(VaultError::NoCaKey(self.node))?;
        let name = pki::ca_name(ca.certificate())?;

        // The secrets are always encrypted with a key that is derived from the cluster's first CA.
        // If our CA is a later one, the `vault` derived above is therefore not the real one. It
        // only decrypts `sealed_vault`, in which the real key was stored when the CA was replaced.
        let state = self.newest_state();
        match state.authorities.iter().find(|ca| ca.name == name) {
            Some(ca) if !ca.sealed_vault.is_empty() => vault.decrypt_vault(&ca.sealed_vault),
            _ => Ok(vault),
        }
    }

    /// Returns the certificates that only this node has.
    pub(crate) fn certificates(&self) -> Vec<pb::CertificateInfo> {
        let own =
            certificate_info("node", &format!("node-{}", self.node), &self.identity().certificate);
        let for_smtp =
            if self.is_witness() { Vec::new() } else { self.parts.sessions.certificates() };
        std::iter::once(own).chain(for_smtp).collect()
    }

    /// Returns the certificates that the nodes share: the CA, credentials, the CAs of fetched
    /// domains, and those for mail.
    pub(crate) fn shared_certificates(&self) -> Vec<pb::CertificateInfo> {
        let state = self.state();
        let identity = self.identity();
        let ca =
            certificate_info("ca", &pki::ca_name(&identity.ca).unwrap_or_default(), &identity.ca);
        let for_smtp = state.describe_certificates(self.now().0);

        let mut certificates = vec![ca];
        certificates.extend(state.expiring_credentials());
        let last_admin = state.last_admin();
        let can_end = last_admin.expires_ms > 0 || !last_admin.problem.is_empty();
        if can_end && !certificates.contains(&last_admin) {
            certificates.push(last_admin);
        }
        for domain in state.https_domains.values().filter(|domain| !domain.ca_pem.is_empty()) {
            certificates.push(certificate_info("domain", &domain.domain, &domain.ca_pem));
        }
        certificates.extend(for_smtp);
        certificates
    }

    /// Like [`Self::state`], but the leader reads its replica, which may be a moment ahead.
    pub(crate) fn newest_state(&self) -> Arc<State> {
        if self.control.leads() { self.machine.watch().borrow().clone() } else { self.state() }
    }
}

/// Describes the first certificate of a PEM text.
fn certificate_info(kind: &str, name: &str, pem: &str) -> pb::CertificateInfo {
    let expires = pki::expires(pem);
    pb::CertificateInfo {
        kind: kind.to_owned(),
        name: name.to_owned(),
        expires_ms: expires.as_ref().map_or(0, |at| at.0),
        problem: expires.err().map(|error| error.to_string()).unwrap_or_default(),
    }
}

/// Describes the disk of the log. `None` before the first measurement.
fn disk_space(space: &Space) -> Option<pb::DiskSpace> {
    if space.free_bytes == u64::MAX {
        return None;
    }
    Some(pb::DiskSpace { free_bytes: space.free_bytes, low: space.headroom() == 0 })
}

fn explain_low_disk(space: &Space) -> String {
    const MIB: u64 = 1 << 20;
    let Space { free_bytes, free_inodes, limits, short } = *space;
    if short {
        return format!(
            "disk low: {}M are free, no space for another segment of the log",
            free_bytes / MIB
        );
    }
    if free_inodes < limits.inodes {
        return format!(
            "disk low: {free_inodes} inodes are free, check_spool_inodes is {}",
            limits.inodes
        );
    }
    format!(
        "disk low: {}M are free, check_spool_space is {}M",
        free_bytes / MIB,
        limits.bytes / MIB
    )
}

fn group_report(group: &Group, messages: usize) -> pb::GroupReport {
    let status = group.status();
    pb::GroupReport {
        id: status.id,
        term: status.term,
        leader: status.leader.unwrap_or(0),
        leads: group.leads(),
        voters: status.voters,
        learners: status.learners,
        joint: status.joint.into_iter().map(|nodes| pb::VoterSet { nodes }).collect(),
        last_index: status.last_index,
        applied_index: status.applied_index,
        messages: messages as u64,
        quorum_age_ms: status.quorum_age_ms,
        last_term: Some(group.last().map_or(0, |last| last.term)),
        ..pb::GroupReport::default()
    }
}

fn partition_report(partition: &Partition) -> pb::GroupReport {
    let group = partition.group();
    // Only the leader knows how far the other replicas are, and keeps log for them.
    let lags = if group.leads() { lagging_replicas(partition, &group) } else { Vec::new() };
    pb::GroupReport {
        accepts: partition.is_open(),
        idle: partition.is_idle(),
        lags,
        ..group_report(&group, partition.len())
    }
}

/// Lists the replicas that are more than [`LAG_REPORTED_BYTES`] behind this node, their leader.
fn lagging_replicas(partition: &Partition, group: &Group) -> Vec<pb::Lag> {
    let mut lags = Vec::new();
    for (node, matched) in group.status().matched {
        let bytes = partition.bytes_behind(matched);
        if bytes > LAG_REPORTED_BYTES {
            lags.push(pb::Lag { node, bytes });
        }
    }
    lags
}
