//! Compiles and explains policies for the control plane, and manages users for it.
//!
//! The control plane starts first, so a call may arrive before the [`Services`] exist. It then gets
//! the error [`Starting`].

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use ppsw_base::{Clock as _, SystemClock, UnixMs};
use ppsw_config::Sources;
use ppsw_control::{
    CompileError, Compiled, ConfigurationHooks, DiagnosticHooks, DryRun, GracePeriod, Unconfigured,
    versions::Files,
};
use ppsw_deliver::{Deliverer, reports::tls::TlsSessions, suspects::Suspects};
use ppsw_dial::Dialer;
use ppsw_dns::Resolver;
use ppsw_interface::parts::HookError::{self, Invalid, Refused, Starting};
use ppsw_list_server::Lists;
use ppsw_observe::{history::HistoryWriter, search::Searcher, trace::Tracer};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_smtp::FrontEnd;
use ppsw_soft_state::{
    batv::BatvSenders,
    grace::{CurrentGrace, Period},
    received::ReceivedReports,
    tickets::Tickets,
};
use ppsw_spool::queue::{Observer, Partition};
use ppsw_sys::blocking;

use super::{
    impact::Assessment,
    live::{self, Live},
};
use crate::run::explain::Explainer;

/// The parts of a node that need the control plane, and so start after it.
pub(super) struct Services {
    pub(super) front: Arc<FrontEnd>,
    pub(super) deliverer: Deliverer,
    pub(super) dns: Arc<Resolver>,
    pub(super) dialer: Arc<dyn Dialer>,
    /// The source addresses for outgoing connections.
    pub(super) sources: Sources,
    pub(super) explainer: Explainer,
    pub(super) site: ppsw_web::Site,
}

/// Connects the control plane with the parts of this node. Until its services are attached, it
/// answers like a node without any work.
pub(super) struct Hooks {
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

#[async_trait]
impl ConfigurationHooks for Hooks {
    fn time_zone(&self) -> TimeZone {
        self.live
            .running()
            .map_or(TimeZone::UTC, |running| running.options().organisation.zone.clone())
    }

    fn unconfigured(&self) -> Unconfigured {
        self.live.unconfigured()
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
}

#[async_trait]
impl DiagnosticHooks for Hooks {
    fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.history_writer.as_ref().map(|history_writer| Arc::clone(history_writer) as _)
    }

    fn reports(&self, domain: &str) -> Vec<pb::ReportedSource> {
        let domain = ppsw_mail::canonical(domain.trim_end_matches('.'));
        self.received_reports.summary(&domain, SystemClock.now())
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
