//! Implements the calls that the control plane makes to its node.
//!
//! The control plane does not depend on the crates that receive and deliver mail. It reaches them
//! through traits, one for each subject, which [`Hooks`] implements mostly by forwarding.
//!
//! The control plane starts first, so a call may arrive before the [`Services`] exist. It then gets
//! an empty answer, or the error [`Starting`].
//!
//! The traits document each call. They are implemented below in this order:
//!
//! * [`DrainHooks`] take the node out of service, and count the work that must finish first.
//! * [`StatusHooks`] supply the facts for status reports.
//! * [`SharedStateHooks`] exchange state outside Raft, such as rate limits and reputations.
//! * [`QueueHooks`] explain queued messages, and carry out commands on them.
//! * [`ConfigurationHooks`] compile and assess policies, and manage users and domains.
//! * [`DiagnosticHooks`] serve DNS checks, traces, log searches and dry runs.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use ppsw_base::{Clock as _, MessageId, PartitionId, SystemClock, UnixMs};
use ppsw_client::callout::CalloutClient;
use ppsw_config::Sources;
use ppsw_control::{
    Announcement, Appearances, CompileError, Compiled, ConfigurationHooks, DiagnosticHooks,
    DrainHooks, DryRun, GracePeriod,
    HookError::{self, Invalid, Refused, Starting},
    QueueHooks, SharedStateHooks, StatusHooks, Unconfigured,
    versions::Files,
};
use ppsw_deliver::{Deliverer, Programs, reports::tls::TlsSessions, suspects::Suspects};
use ppsw_dial::Dialer;
use ppsw_dns::Resolver;
use ppsw_dns_check::DnsChecker;
use ppsw_interface::{DestinationAction, QueueAction, Unanswered, flow::Waiting};
use ppsw_list_server::{
    Lists,
    expiry::{hold_grace_until, hold_limit},
};
use ppsw_observe::{history::HistoryWriter, maillog::MailLog, search::Searcher, trace::Tracer};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_smtp::FrontEnd;
use ppsw_soft_state::{
    batv::BatvSenders,
    broadcast::Broadcast,
    grace::{CurrentGrace, GRACE_CLAUSE, Period},
    rates,
    received::ReceivedReports,
    reputation,
    tickets::Tickets,
    traffic::Traffic,
};
use ppsw_spool::queue::{Import, MessageState, Observer, Partition, QueuedMessage, Selected};
use ppsw_sys::blocking;
use ppsw_table_sources::domains::Domains;

use super::{
    entrance::Entrance,
    impact::Assessment,
    live::{self, Live},
};
use crate::run::explain::Explainer;

/// The parts of a node that need the control plane, and so start after it.
pub(super) struct Services {
    pub(super) front: Arc<FrontEnd>,
    pub(super) entrance: Arc<Entrance>,
    pub(super) deliverer: Deliverer,
    pub(super) dns: Arc<Resolver>,
    pub(super) dialer: Arc<dyn Dialer>,
    /// The source addresses for outgoing connections.
    pub(super) sources: Sources,
    pub(super) log: MailLog,
    pub(super) explainer: Explainer,
    pub(super) domains: Domains,
    pub(super) callouts: Arc<CalloutClient>,
    pub(super) dns_checker: DnsChecker,
    pub(super) broadcast: Arc<Broadcast>,
    pub(super) site: ppsw_web::Site,
    pub(super) programs: Programs,
    pub(super) traffic: Arc<Traffic>,
}

/// Connects the control plane with the parts of this node. Until its services are attached, it
/// answers like a node without any work.
pub(super) struct Hooks {
    draining: AtomicBool,
    pub(super) services: OnceLock<Services>,
    /// Messages that are suspected of having crashed a node.
    pub(super) suspects: Suspects,
    /// The senders whose return paths carry BATV tags.
    pub(super) tagged: BatvSenders,
    /// The tickets that identify messages which are at a content filter.
    pub(super) tickets: Tickets,
    pub(super) tls_sessions: TlsSessions,
    pub(super) received_reports: ReceivedReports,
    /// The running policy and tables.
    pub(super) live: Live,
    /// The grace periods after changes, in which new refusals are only temporary.
    pub(super) grace: CurrentGrace,
    pub(super) lists: Lists,
    pub(super) tracer: Tracer,
    pub(super) searcher: Searcher,
    /// `None` if the message history cannot be written.
    history_writer: Option<Arc<HistoryWriter>>,
}

impl Hooks {
    pub(super) fn new(
        live: Live,
        searcher: Searcher,
        history_writer: Option<HistoryWriter>,
    ) -> Self {
        Self {
            draining: AtomicBool::default(),
            services: OnceLock::new(),
            suspects: Suspects::default(),
            tagged: BatvSenders::default(),
            tickets: Tickets::default(),
            tls_sessions: TlsSessions::default(),
            received_reports: ReceivedReports::default(),
            live,
            grace: CurrentGrace::default(),
            lists: Lists::default(),
            tracer: Tracer::default(),
            searcher,
            history_writer: history_writer.map(Arc::new),
        }
    }

    /// Makes the services available, and passes on a drain that was requested before.
    pub(super) fn attach(&self, services: Services) {
        let services = self.services.get_or_init(|| services);
        services.front.activity.drain(self.draining.load(Ordering::Acquire));
    }

    /// Returns the services, or fails if the node is still starting.
    pub(super) fn started(&self) -> Result<&Services, HookError> {
        self.services.get().ok_or(Starting)
    }

    /// Returns the explainer, with the configuration of `files`, or else the running one.
    async fn explainer_for(
        &self,
        files: Option<Files>,
    ) -> Result<(&Explainer, Arc<Configuration>), HookError> {
        let explainer = &self.started()?.explainer;
        let Some(files) = files else { return Ok((explainer, explainer.running())) };
        let configuration =
            self.live.compile_configuration(files).await.map_err(|error| match error {
                CompileError::Wrong(lines) => Invalid(lines.join("\n")),
                CompileError::Unread(why) => Refused(why),
            })?;
        // The secrets for SRS and BATV addresses are not among the files. A configuration normally
        // gets them when it is activated, which this one never is.
        configuration.set_return_paths(self.live.return_paths());
        Ok((explainer, configuration))
    }
}

impl DrainHooks for Hooks {
    fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Release);
        if let Some(Services { front, .. }) = self.services.get() {
            front.activity.drain(draining);
        }
    }

    fn open_transactions(&self) -> usize {
        self.services.get().map_or(0, |services| services.front.activity.open_transactions())
    }

    fn is_announced(&self) -> bool {
        self.services.get().is_some_and(|services| services.entrance.is_announced())
    }

    fn set_announcement(&self, announcement: Announcement) {
        if let Some(Services { entrance, .. }) = self.services.get() {
            entrance.set_announcement(announcement);
        }
    }

    fn attempts_in_flight(&self, partition: PartitionId) -> usize {
        self.services.get().map_or(0, |services| services.deliverer.attempts_in_flight(partition))
    }

    fn attempts_before_handover(&self, partition: PartitionId) -> usize {
        self.services
            .get()
            .map_or(0, |services| services.deliverer.attempts_before_handover(partition))
    }

    /// Returns the deliveries that have sent their final dot and await the reply. `only` restricts
    /// the result to one message.
    fn unanswered(&self, only: Option<(PartitionId, MessageId)>) -> Vec<Unanswered> {
        self.services.get().map(|services| services.deliverer.unanswered(only)).unwrap_or_default()
    }
}

impl StatusHooks for Hooks {
    fn shedding(&self) -> Option<pb::Shedding> {
        self.services.get().and_then(|services| services.front.shedding())
    }

    fn traffic(&self) -> Vec<pb::TrafficSample> {
        self.services.get().map(|services| services.traffic.samples()).unwrap_or_default()
    }

    fn traffic_in(&self, period: pb::traffic_request::Period) -> pb::TrafficReply {
        let hours = self.services.get().map(|services| &services.traffic.hours);
        hours.map(|hours| hours.summary(period, SystemClock.now())).unwrap_or_default()
    }

    fn flow_steps(&self, waiting: &Waiting) -> Vec<pb::StepReport> {
        let flow = self.services.get().map(|services| &services.front.activity.flow);
        flow.map(|flow| flow.report(waiting, SystemClock.now())).unwrap_or_default()
    }

    fn time_zone(&self) -> TimeZone {
        self.live
            .running()
            .map_or(TimeZone::UTC, |running| running.options().organisation.zone.clone())
    }

    fn unconfigured(&self) -> Unconfigured {
        self.live.unconfigured()
    }

    fn entrance(&self) -> Option<pb::EntranceReport> {
        self.services.get().map(|services| services.entrance.report())
    }

    fn open_relays(&self) -> Vec<String> {
        self.live.open_relays()
    }

    fn deferred_relays(&self) -> Vec<String> {
        self.live.running().map(|running| running.deferred_relays()).unwrap_or_default()
    }

    fn allow_open_relay(&self, is_allowed: bool) {
        self.live.allow_open_relay(is_allowed);
    }

    fn awaits_users(&self) -> bool {
        self.live.running().is_some_and(|configuration| configuration.awaits_users())
    }

    fn has_soft_bounce_option(&self) -> bool {
        self.live.running().is_some_and(|configuration| configuration.options().soft_bounce)
    }

    fn slowed(&self) -> Vec<pb::SlowedDestination> {
        self.services
            .get()
            .map(|services| services.deliverer.destinations().slowed_destinations())
            .unwrap_or_default()
    }

    fn delivered(&self) -> pb::Totals {
        ppsw_deliver::totals()
    }

    fn certificates(&self) -> Vec<pb::CertificateInfo> {
        let Some(Services { front, .. }) = self.services.get() else { return Vec::new() };
        let Some(running) = self.live.running() else { return Vec::new() };

        // A submission host without a certificate is reported because nobody can log in there. On a
        // site where nobody has a password, that would be a false alarm.
        let mut login_names = running.submission_names();
        if !has_logins(&running) {
            login_names.clear();
        }
        let mut report = front.certificates.report(&login_names, SystemClock.now());
        report.extend(front.certificates.report_presented(&running.client_certificate_names()));
        report
    }

    fn busy_senders(&self) -> pb::BusySenders {
        match self.services.get() {
            Some(Services { front, .. }) => front.activity.senders.busiest(front.clock.now()),
            None => pb::BusySenders::default(),
        }
    }
}

#[async_trait]
impl SharedStateHooks for Hooks {
    /// Lends a part of this node's allowance under cluster-wide rate limits to another node.
    fn lend(&self, shares: &[pb::RateShare]) -> pb::BorrowReply {
        let reply = self
            .services
            .get()
            .map(|services| rates::lend(&services.front.eval_context.rates, shares));
        reply.unwrap_or_default()
    }

    fn apply_update(&self, mut update: pb::ClientNews) {
        // Reports of crashes are accepted even before the services exist, because delivery must
        // know which messages are suspects before it tries them.
        if let Some(crashes) = update.crashes.take() {
            self.suspects.learn(&crashes, SystemClock.instant());
        }
        if let Some(Services { broadcast, .. }) = self.services.get() {
            broadcast.receive(update);
        }
    }

    async fn snapshot(&self, topic: &str) -> Option<Vec<pb::ClientNews>> {
        self.services.get()?.broadcast.snapshot(topic).await
    }

    fn list_clients(
        &self,
        request: &pb::ListClientsRequest,
    ) -> Result<pb::ListClientsReply, HookError> {
        let Services { front, .. } = self.started()?;
        reputation::list(&front.eval_context.clients, request, front.clock.now()).map_err(Invalid)
    }

    fn forget_clients(&self, network: &str) -> Result<pb::ForgetClientsReply, HookError> {
        let Services { front, .. } = self.started()?;
        reputation::forget(&front.eval_context.clients, network, front.clock.now()).map_err(Invalid)
    }
}

#[async_trait]
impl QueueHooks for Hooks {
    fn expiry(&self, message: &QueuedMessage) -> Option<UnixMs> {
        // The policy can limit how long held mail is kept, with `hold_expiry` or
        // `lists_hold_expiry`. That time counts from the message's arrival, not from the hold.
        if message.state == MessageState::Held
            && let Some(running) = self.live.running()
            && let Some((limit, _)) = hold_limit(message, &running)
        {
            return Some(message.envelope.received.plus(limit));
        }
        self.services.get().and_then(|services| services.deliverer.expiry(message))
    }

    fn not_before(&self, message: &QueuedMessage) -> Option<(UnixMs, &'static str)> {
        if message.state == MessageState::Held
            && let Some((running, grace)) = self.live.running().zip(self.grace.get())
            && let Some(until) = hold_grace_until(message, &running, &grace)
        {
            return Some((until, GRACE_CLAUSE));
        }
        self.services.get()?.deliverer.not_before(message)
    }

    fn scheduler_state(&self, partition: PartitionId, message: MessageId) -> pb::SchedulerState {
        match self.services.get() {
            Some(Services { deliverer, .. }) => deliverer.scheduler_state(partition, message),
            None => pb::SchedulerState::Unspecified,
        }
    }

    fn why_waiting(&self) -> Box<dyn Fn(MessageId) -> Option<String> + Send + Sync> {
        let queues =
            self.services.get().map(|services| Arc::clone(services.deliverer.destinations()));
        Box::new(move |message| queues.as_ref()?.why_waiting(message))
    }

    async fn operate(
        &self,
        partition: Partition,
        message: MessageId,
        selected: &[Selected],
        action: &QueueAction,
    ) -> Result<(), String> {
        let Services { deliverer, .. } = self.services.get().ok_or_else(|| Starting.to_string())?;
        deliverer.operate_on(&partition, message, selected, action).await
    }

    fn imported(&self, message: MessageId, import: &Import) {
        if let Some(Services { log, .. }) = self.services.get() {
            log.imported(message, import);
        }
    }

    fn forget_hosts(&self) {
        if let Some(Services { deliverer, .. }) = self.services.get() {
            // The empty name stands for all destinations.
            deliverer.list_or_clear_hints("", DestinationAction::Forget);
        }
    }

    /// Lists or clears the hints that deliveries, callouts and the flow monitor keep about `name`.
    ///
    /// A *hint* is something that this node remembers from earlier attempts, for example that a
    /// host is down, or the answer to a callout.
    fn destination(&self, name: &str, action: DestinationAction) -> Vec<pb::Remembered> {
        let name = &*ppsw_mail::canonical_address(name.trim_end_matches('.'));
        let Some(services) = self.services.get() else { return Vec::new() };
        let mut hints = services.deliverer.list_or_clear_hints(name, action);
        hints.extend(services.callouts.list_or_clear_hints(name, action));
        let flow = &services.front.activity.flow;
        hints.extend(flow.bouncing(name, action == DestinationAction::Forget, SystemClock.now()));
        hints
    }

    async fn run_program(
        &self,
        chunks: BoxStream<'static, pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        self.started().map_err(|error| error.to_string())?.programs.serve(chunks).await
    }

    fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.history_writer.as_ref().map(|history_writer| Arc::clone(history_writer) as _)
    }
}

#[async_trait]
impl ConfigurationHooks for Hooks {
    /// Describes the stored user settings whose owner is ambiguous.
    ///
    /// Older versions stored them under a local part such as `anna`, which several domains may
    /// have.
    async fn unclear_records(&self) -> Vec<String> {
        let Some(running) = self.live.running() else { return Vec::new() };
        ppsw_web::abridged(blocking::drive(async move { running.unclear_records() }).await)
    }

    async fn show_user(&self, user: String) -> Result<String, HookError> {
        let site = self.started()?.site.clone();
        blocking::drive(async move { ppsw_web::show_user(&site, &user).await }).await
    }

    async fn change_user(
        &self,
        by: String,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, HookError> {
        let site = self.started()?.site.clone();
        blocking::drive(async move { ppsw_web::change_user(&site, &by, request).await }).await
    }

    fn personalities(&self) -> Vec<String> {
        self.live.running().map(|running| running.personality_names()).unwrap_or_default()
    }

    async fn compile(&self, files: Files) -> Result<Arc<dyn Compiled>, CompileError> {
        self.live.compile(files).await
    }

    fn running(&self) -> Option<Arc<dyn Compiled>> {
        self.live.compiled()
    }

    /// Estimates how the `new` configuration would change the fate of queued and recent mail.
    async fn assess(
        &self,
        new: Arc<dyn Compiled>,
        partitions: Vec<Partition>,
    ) -> Result<pb::PushImpact, HookError> {
        let new = live::configuration_of(&*new).ok_or(Starting)?;
        let running = self.live.running().ok_or(Starting)?;
        let log = self.searcher.mail_log();

        // The simulation never yields, so it needs a thread of its own.
        let impact = blocking::run(move || {
            let assessment = Assessment::new(&running, &new);
            futures::executor::block_on(assessment.run(&partitions, &log))
        });
        Ok(impact.await)
    }

    fn set_grace(&self, periods: Vec<GracePeriod>, revision: u64) {
        let periods = periods.into_iter().map(|GracePeriod { rule, baseline, deferrals }| {
            Period::new(&rule, baseline.as_deref().and_then(live::configuration_of), deferrals)
        });
        self.grace.set(periods.collect(), revision);
    }

    fn diff(
        &self,
        path: &str,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> pb::FileDiff {
        live::diff(path, before, after, limit)
    }

    fn trim_history(&self, history: Bytes, now: UnixMs) -> Bytes {
        ppsw_web::trim_history(&String::from_utf8_lossy(&history), now.0).into()
    }

    fn domains(&self, only: &str) -> Result<Vec<pb::DomainInfo>, HookError> {
        Ok(self.started()?.domains.list(only))
    }

    async fn fetch_domain(
        &self,
        domain: &str,
        force: bool,
    ) -> Result<pb::FetchDomainReply, HookError> {
        self.started()?.domains.fetch(domain, force).await.map_err(Refused)
    }

    async fn check_domain(
        &self,
        domain: &str,
        mail: bool,
    ) -> Result<pb::CheckDomainReply, HookError> {
        self.started()?.domains.check(domain, mail).await.map_err(Refused)
    }
}

#[async_trait]
impl DiagnosticHooks for Hooks {
    /// Describes this node's addresses and certificates, as other mail servers see them.
    fn appearance(&self) -> Result<pb::NodeAppearance, HookError> {
        Ok(self.started()?.dns_checker.appearance())
    }

    async fn check_dns(
        &self,
        nodes: Appearances,
        domain: &str,
    ) -> Result<Vec<pb::DnsFinding>, HookError> {
        self.started()?.dns_checker.check(nodes, domain).await
    }

    async fn has_tlsa(&self, host: &str) -> Result<bool, HookError> {
        self.started()?.dns_checker.has_tlsa(host).await
    }

    fn reports(&self, domain: &str) -> Vec<pb::ReportedSource> {
        let domain = ppsw_mail::canonical(domain.trim_end_matches('.'));
        self.received_reports.summary(&domain, SystemClock.now())
    }

    async fn dns_records(&self, nodes: Appearances, domain: &str) -> Result<String, HookError> {
        self.started()?.dns_checker.records(nodes, domain).await
    }

    async fn route(
        &self,
        request: pb::RouteRequest,
        files: Option<Files>,
    ) -> Result<pb::RouteReply, HookError> {
        let (explainer, configuration) = self.explainer_for(files).await?;
        Ok(explainer.route(&request, &configuration).await)
    }

    fn trace(
        &self,
        request: &pb::TraceRequest,
    ) -> Result<BoxStream<'static, pb::TracePage>, HookError> {
        self.tracer.watch(request).map_err(Refused)
    }

    fn search_mail_log(
        &self,
        query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, HookError> {
        self.searcher.search(query).map_err(Invalid)
    }

    async fn begin_dry_run(
        &self,
        open: pb::SessionOpen,
        files: Option<Files>,
    ) -> Result<Box<dyn DryRun>, HookError> {
        let is_unpushed = files.is_some();
        let (explainer, configuration) = self.explainer_for(files).await?;
        if is_unpushed {
            // The check never yields, so it needs a thread of its own.
            let checked = Arc::clone(&configuration);
            blocking::run(move || futures::executor::block_on(checked.assume_push())).await;
        }
        explainer.begin_dry_run(&open, configuration).map_err(Invalid)
    }
}

/// Whether anybody may have a password. Users can also get one on their own pages.
fn has_logins(configuration: &Configuration) -> bool {
    let options = configuration.options();
    options.has_login_server()
        || !options.user_pages.is_empty()
        || configuration.tables().len(ppsw_policy::passwords::TABLE) > 0
}
