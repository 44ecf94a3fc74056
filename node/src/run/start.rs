//! Creates the parts of a node, connects them with each other, and starts their background tasks.
//!
//! The control plane, and with it the spool, already runs by then. [`Node::start`] goes on in three
//! stages:
//!
//! 1. It builds the outgoing clients, the SMTP front end, the deliverer and the web pages.
//! 2. It attaches them to the control plane, which can call them from then on.
//! 3. It opens the listeners, and starts the periodic work on certificates and the queue.

use std::{future::Future, sync::Arc, time::Duration};

use metrics_exporter_prometheus::PrometheusHandle;
use ppsw_applications::Applications;
use ppsw_base::SystemClock;
use ppsw_client::{
    callout::CalloutClient,
    connect::{Connector, Dialer, TcpConnector},
    https::HttpsFetcher,
    sandbox::Sandbox,
    sts::{self, StsPolicies},
    tokens::Tokens,
    via::ClusterConnector,
};
use ppsw_config::NodeConfig;
use ppsw_control::{Plane, limits::HISTORY_AGE_MAX, parts::Parts, state::State};
use ppsw_deliver::{
    Deliverer, DeliveryDeps, Programs,
    attempt::loops::LoopGuard,
    operations::{hold_expiry::Expiry, recheck::Rechecker},
    reports::{own_mail::OwnMail, tls::Reporter},
    spf_of_sender::SendingHost,
    traits::ConfiguredRouter,
};
use ppsw_dns::Resolver;
use ppsw_dns_check::{Addresses, DnsChecker, check_daily};
use ppsw_filter::Filters;
use ppsw_interface::{Cluster as _, flow::FlowRecords};
use ppsw_list_server::ListDeps;
use ppsw_log_search::History;
use ppsw_observe::{
    history::HistoryWriter,
    maillog::MailLog,
    otlp::{self, Spans},
    search::Searcher,
};
use ppsw_policy::{Configuration, EvaluationContext, clients::Clients, tokens::TokenKeys};
use ppsw_proto::control as pb;
use ppsw_sign_and_verify::sign;
use ppsw_smtp::{Activity, Certificates, ClusterIntake, FrontEnd};
use ppsw_soft_state::{
    broadcast::{Broadcast, Topic},
    cache::{Persistent, StateCache},
    rate_file::RateFile,
    rates,
    refresh::Refresher,
    traffic::Traffic,
};
use ppsw_spool::queue::Spool;
use ppsw_sys::{contain, load::Load};
use ppsw_table_sources::{
    commands::Sources,
    domains::{self, Domains},
};
use tokio::{sync::watch, task::JoinSet};

use super::{
    Failure,
    configuration::{CurrentRules, warn_of_certificates},
    entrance::Entrance,
    explain::Explainer,
    hooks::{Hooks, Services},
    https,
    load_metrics::NodeLoad,
    pages, secrets,
};

/// Directory below `data` for the state cache, which keeps counters and cached answers across
/// restarts.
const CACHE_DIR: &str = "learned";

/// File with cached results of callouts that earlier versions wrote, below `data`.
const CALLOUTS_FILE: &str = "callouts";

/// Directory for the message history, below `data`.
const HISTORY_DIR: &str = "history";

/// Directory for messages that are piped to programs, below `data`.
const PROGRAMS_DIR: &str = "programs";

/// How often sessions are checked for application passwords that have expired.
const LOGIN_CHECK_PERIOD: Duration = Duration::from_secs(60);

/// The tasks of a node. If one fails, the node stops.
#[derive(Default)]
pub(super) struct Tasks(pub(super) JoinSet<Result<(), Failure>>);

impl Tasks {
    /// Starts a task that cannot fail.
    pub(super) fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(async move {
            work.await;
            Ok(())
        });
    }

    /// Starts a server, whose failure stops the node.
    pub(super) fn serve<E: Into<Failure>>(
        &mut self,
        server: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        self.0.spawn(async move { server.await.map_err(Into::into) });
    }
}

/// The services that exist before any part starts, and that most parts use.
pub(super) struct Node<'a> {
    pub(super) config: &'a NodeConfig,
    pub(super) hooks: &'a Arc<Hooks>,
    pub(super) plane: &'a Plane,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
    pub(super) dns: Arc<Resolver>,
    pub(super) dialer: Arc<dyn Connector>,
    pub(super) log: MailLog,
    pub(super) metrics: PrometheusHandle,
}

/// The parts that must be stopped in order.
pub(super) struct Running {
    pub(super) front: Arc<FrontEnd>,
    pub(super) deliverer: Deliverer,
    pub(super) cache: StateCache,
    pub(super) rate_file: RateFile,
    pub(super) traffic: Arc<Traffic>,
}

/// The connections to other servers, and what is known about these.
struct Outgoing {
    connector: Arc<dyn Connector>,
    web: HttpsFetcher,
    tokens: Tokens,
    sts: StsPolicies,
    callouts: Arc<CalloutClient>,
}

/// Returns the dialer for all connections that leave the cluster.
pub(super) fn dialer(config: &NodeConfig) -> Arc<dyn Connector> {
    let Some(sink) = config.dev_sink else { return Arc::new(TcpConnector::default()) };
    tracing::warn!(sink = %sink.smtp, "dev_sink is set: no mail is filtered or really delivered");
    Arc::new(Sandbox(sink))
}

pub(super) fn resolver(config: &NodeConfig) -> Result<Arc<Resolver>, Failure> {
    Ok(Arc::new(Resolver::configured(&config.dns)?))
}

/// Creates the hooks, together with the message history and the mail search. The node also runs
/// without a history, but then knows less about the messages of other nodes.
pub(super) fn hooks(config: &NodeConfig) -> Hooks {
    let dir = config.data.join(HISTORY_DIR);
    let history = History::open(dir, HISTORY_AGE_MAX, config.check_spool_space)
        .inspect_err(|error| tracing::error!("there is no message history: {error}"))
        .ok();
    let searcher = Searcher::new(&config.log, history.clone());
    let writer = history.map(|history| HistoryWriter::new(history, Arc::new(SystemClock)));
    Hooks::new(super::live::Live::new(&config.table_source), searcher, writer)
}

/// Starts the export to an OpenTelemetry collector, if there is one.
pub(super) fn telemetry(
    config: &NodeConfig,
    dialer: &Arc<dyn Connector>,
    plane: &Plane,
    metrics: &PrometheusHandle,
) -> Result<Spans, Failure> {
    let Some(collector) = &config.otlp else { return Ok(Spans::default()) };
    let node = otlp::Node { number: plane.node(), name: &config.name };
    let metrics = metrics.clone();
    let read_metrics = Box::new(move || ppsw_status::metrics_text(&metrics));
    Ok(otlp::start(collector, Arc::clone(dialer) as _, node, Arc::new(SystemClock), read_metrics)?)
}

impl Node<'_> {
    /// Starts everything. The listeners open only when the control plane can reach all other parts.
    pub(super) fn start(&self, tasks: &mut Tasks) -> Result<Running, Failure> {
        let load = Arc::new(self.machine_load());
        let certificates = Certificates::load(&self.config.certificates)?;
        // So far, only the local files are loaded. This flag turns true once the node has tried to
        // load the cluster's certificates too, which take precedence over them.
        let (loaded_sender, has_certificates) = watch::channel(false);
        let outgoing =
            self.start_outgoing(certificates.clone(), has_certificates.clone(), tasks)?;
        let (keys, page_keys) = self.follow_keys(tasks);
        let front = self.front_end(&outgoing, &keys, certificates, Arc::clone(&load));
        let applications = Applications::new(
            self.plane.clone(),
            front.clone(),
            self.configuration.clone(),
            &outgoing.web,
        );
        let flow = front.activity.flow.clone();
        let deliverer = self.start_deliverer(&outgoing, &keys, &load, flow, &applications);
        let rate_file = self.open_rate_file(&front, tasks);
        let traffic = Arc::new(self.traffic());
        let (cache, broadcast) =
            self.start_state_sharing(&front, &deliverer, &outgoing, &traffic, tasks);
        let pages = self.start_lists_and_pages(
            &front,
            keys,
            page_keys,
            outgoing.web.clone(),
            &applications,
            tasks,
        )?;
        let explainer =
            Explainer::new(front.clone(), self.configuration.clone(), Some(outgoing.sts.clone()));

        let servers = self.servers(&front, has_certificates, &pages.router)?;
        let entrance =
            Entrance::new(self.config, self.plane, self.configuration.clone(), servers.clone());

        let domains = self.start_table_updates(&front, &outgoing.web, tasks);
        let dns_checker = self.dns_checker(&front, &outgoing)?;
        self.hooks.services.get_or_init(|| Services {
            front: front.clone(),
            deliverer: deliverer.clone(),
            dns: self.dns.clone(),
            dialer: self.dialer.clone(),
            sources: self.config.sources(),
            explainer: explainer.with_local_smtp(self.config.local_smtp),
            site: pages.site,
        });
        self.plane.attach(Parts {
            sessions: front.clone(),
            entrance: entrance.clone(),
            deliveries: Arc::new(deliverer.clone()),
            callouts: outgoing.callouts.clone(),
            flow: Some(front.activity.flow.clone()),
            soft_state: broadcast,
            traffic: traffic.clone(),
            domains: Arc::new(domains),
            dns_checks: Arc::new(dns_checker),
            applications: Arc::new(applications),
        });

        // The node goes into service now, so its start does not count as an outage of the spool.
        self.plane.spool().reset_outage();
        tasks.spawn(check_daily(self.plane.clone()));
        self.start_certificate_tasks(&front.certificates, loaded_sender, &outgoing.web, tasks);
        entrance.start(tasks)?;
        let states = self.plane.watch_state();
        tasks.spawn(end_revoked_sessions(front.clone(), states, self.configuration.clone()));
        self.start_reports(&front, &outgoing, tasks);
        self.start_queue_upkeep(&front, &deliverer, tasks);
        self.start_http(servers, pages.router, &entrance, tasks);
        Ok(Running { front, deliverer, cache, rate_file, traffic })
    }

    fn machine_load(&self) -> Load {
        // A "confined" dialer is the sandbox of a demo cluster (see `dialer`). Its nodes ignore the
        // load, because they share a machine, often with a compiler.
        if self.dialer.is_confined() { Load::new(Arc::new(|| None)) } else { Load::of_machine() }
    }

    /// Sets up outgoing HTTPS and SMTP connections, MTA-STS, OAuth tokens and callouts.
    fn start_outgoing(
        &self,
        certificates: Certificates,
        has_certificates: watch::Receiver<bool>,
        tasks: &mut Tasks,
    ) -> Result<Outgoing, Failure> {
        // The resolver compares its answers with those of the other nodes.
        self.dns.compare_with(Arc::new(self.plane.clone()));
        let direct: Arc<dyn Dialer> = self.dialer.clone();
        let web = HttpsFetcher::new(self.dns.clone(), direct, sts::FETCH)
            .with_proxy(https::proxy(self.config)?)
            .also_trusting(https::roots(self.config)?);
        let policy_fetcher = Arc::new(web.clone().for_policies());
        let ca_file = self.config.sts_ca_file.clone();
        let sts =
            StsPolicies::new(self.dns.clone(), policy_fetcher, Arc::new(SystemClock), ca_file);
        tasks.spawn(sts.clone().refresh());

        let find_key = Box::new(move |name: &str| certificates.key(name));
        let connector: Arc<dyn Connector> = if self.dialer.is_confined() {
            // Other nodes must not offer a way out of the sandbox.
            self.dialer.clone()
        } else {
            Arc::new(ClusterConnector::new(
                Arc::new(self.plane.clone()),
                find_key,
                has_certificates,
            ))
        };

        let token_fetcher = Arc::new(web.clone().for_policies().for_services());
        let tokens =
            Tokens::new(token_fetcher, Arc::new(self.plane.grants()), Arc::new(SystemClock));
        let callouts =
            CalloutClient::new(connector.clone(), Arc::new(SystemClock), self.host_name())
                .with_sts(self.dns.clone(), sts.clone())
                .with_tokens(tokens.clone())
                .with_tracer(self.hooks.tracer.clone());
        // This imports the cache file of an earlier version, if there is one, and removes it.
        callouts.take_file(&self.config.data.join(CALLOUTS_FILE));
        let callouts = Arc::new(callouts);
        let task_callouts = Arc::clone(&callouts);
        tasks.spawn(async move { task_callouts.close_idle_sessions().await });
        Ok(Outgoing { connector, web, tokens, sts, callouts })
    }

    /// Starts the tasks that keep the cluster's keys up to date on this node. Returns the keys that
    /// sign mail, and those that sign links and web sessions.
    fn follow_keys(&self, tasks: &mut Tasks) -> (sign::Keys, TokenKeys) {
        let (keys, sender) = sign::Keys::new();
        let page_keys = TokenKeys::default();
        let return_paths = self.hooks.live.return_paths();
        tasks.spawn(secrets::follow(self.plane.clone(), sender, return_paths, page_keys.clone()));
        tasks.spawn(ppsw_dns_check::watch_records(self.plane.clone(), self.dns.clone()));
        (keys, page_keys)
    }

    fn start_deliverer(
        &self,
        outgoing: &Outgoing,
        keys: &sign::Keys,
        load: &Arc<Load>,
        flow: FlowRecords,
        applications: &Applications,
    ) -> Deliverer {
        let Self { config, hooks, plane, .. } = *self;
        let own_addresses = Addresses::of(config);
        let host = SendingHost::new(self.host_name(), move || own_addresses.outgoing());
        let router = ConfiguredRouter::new(self.configuration.clone(), self.dns.clone())
            .with_retry(config.retry.as_ref())
            .with_grace(hooks.grace.clone())
            .with_sending_host(host)
            .with_refresher(Refresher::new(Arc::new(plane.clone()), self.configuration.clone()))
            .with_sts(outgoing.sts.clone(), hooks.tls_sessions.clone())
            .with_batv_senders(hooks.tagged.clone());
        let deps = DeliveryDeps {
            flow,
            callouts: outgoing.callouts.clone(),
            own_hostname: self.host_name(),
            queues: Arc::new(plane.spool()),
            router: Arc::new(router),
            connector: outgoing.connector.clone(),
            forward: Arc::new(plane.clone()),
            clock: Arc::new(SystemClock),
            log: self.log.clone(),
            programs: Programs {
                host: self.host_name(),
                input_dir: self.config.data.join(PROGRAMS_DIR),
                local_smtp: self.config.local_smtp,
                is_confined: self.dialer.is_confined(),
            },
            source_addresses: config.sources(),
            load: Arc::clone(load),
            active_rules: {
                let plane = plane.clone();
                Arc::new(move || plane.active_rules())
            },
            confirmed_clock: {
                let plane = plane.clone();
                Arc::new(move || plane.confirmed_clock())
            },
            may_use_clock: {
                let plane = plane.clone();
                Arc::new(move || plane.may_use_clock())
            },
            stands_in_for: {
                let plane = plane.clone();
                Arc::new(move |partition| plane.stands_in_for(partition))
            },
            reinjection_tickets: hooks.tickets.clone(),
            loops: LoopGuard::new(&plane.cluster_id()),
            dkim_keys: keys.clone(),
            tls_sessions: hooks.tls_sessions.clone(),
            received_reports: hooks.received_reports.clone(),
            oauth_tokens: outgoing.tokens.clone(),
            tracer: hooks.tracer.clone(),
            list_processor: Arc::new(hooks.lists.clone()),
            applications: Arc::new(applications.clone()),
        };
        Deliverer::start(deps, hooks.suspects.clone())
    }

    fn front_end(
        &self,
        outgoing: &Outgoing,
        keys: &sign::Keys,
        certificates: Certificates,
        load: Arc<Load>,
    ) -> Arc<FrontEnd> {
        let plane = self.plane;
        Arc::new(FrontEnd {
            cluster_tag: LoopGuard::new(&self.plane.cluster_id()).greeting_tag(),
            stamp_key: ppsw_policy::transaction::StampKey::new(&self.plane.cluster_id()),
            host_name: self.host_name(),
            rules: Arc::new(CurrentRules {
                refresher: Refresher::new(Arc::new(plane.clone()), self.configuration.clone()),
                configuration: self.configuration.clone(),
                grace: self.hooks.grace.clone(),
            }),
            eval_context: EvaluationContext {
                dns: self.dns.clone(),
                facts: Arc::new(NodeLoad {
                    spool: plane.spool(),
                    plane: plane.clone(),
                    load,
                    configuration: self.configuration.clone(),
                }),
                callouts: outgoing.callouts.clone(),
                rates: Arc::default(),
                clients: Clients::default(),
            },
            keys: keys.clone(),
            filters: Filters::new(self.dialer.clone()).with_tasks(contain::inherit),
            intake: Arc::new(ClusterIntake {
                spool: plane.spool(),
                keyed: Arc::new(plane.clone()),
            }),
            events: Arc::new(self.log.clone()),
            certificates,
            lock_user: {
                let plane = plane.clone();
                Arc::new(move |user, reason| plane.lock_by_policy(user, reason))
            },
            is_locked: {
                let plane = plane.clone();
                Arc::new(move |user| plane.lock_of(user).is_some())
            },
            supports: {
                let plane = plane.clone();
                Arc::new(move |level| plane.supports(level))
            },
            clock: Arc::new(SystemClock),
            tagged: self.hooks.tagged.clone(),
            dmarc_results: ppsw_soft_state::daily::DailyCounts::of_dmarc(),
            activity: Activity::new(self.hooks.tickets.clone()),
            tracer: self.hooks.tracer.clone(),
        })
    }

    fn dns_checker(&self, front: &FrontEnd, outgoing: &Outgoing) -> Result<DnsChecker, Failure> {
        // The empty store replaces the site's own CAs, so this client trusts only public ones.
        let public_web = outgoing.web.clone().also_trusting(rustls::RootCertStore::empty());
        Ok(DnsChecker {
            plane: self.plane.clone(),
            configuration: self.configuration.clone(),
            dns: self.dns.clone(),
            sts: outgoing.sts.clone(),
            certificates: front.certificates.clone(),
            public_web: public_web.for_policies(),
            sts_ca_file: self.config.sts_ca_file.clone(),
            addresses: Addresses::of(self.config),
        })
    }

    /// Starts the updates of tables from web servers and commands.
    fn start_table_updates(
        &self,
        front: &FrontEnd,
        web: &HttpsFetcher,
        tasks: &mut Tasks,
    ) -> Domains {
        let domains = Domains::new(domains::DomainDeps {
            plane: self.plane.clone(),
            configuration: self.configuration.clone(),
            dns: self.dns.clone(),
            clock: Arc::new(SystemClock),
            log: self.log.clone(),
            host_name: self.host_name(),
            settings: self.config.https_domains,
            web: web.clone().for_services(),
        });
        let task_domains = domains.clone();
        tasks.spawn(async move { task_domains.run().await });

        let sources = Sources {
            sources: self.config.table_source.clone(),
            plane: self.plane.clone(),
            configuration: self.configuration.clone(),
            own: self.own_mail(),
            flow: front.activity.flow.clone(),
            clock: Arc::new(SystemClock),
            host_name: self.host_name(),
        };
        tasks.spawn(async move { sources.follow().await });
        domains
    }

    /// Starts the tasks that follow and renew the cluster's certificates. `loaded_sender`
    /// turns true once the node presents them.
    fn start_certificate_tasks(
        &self,
        presented: &Certificates,
        loaded_sender: watch::Sender<bool>,
        web: &HttpsFetcher,
        tasks: &mut Tasks,
    ) {
        let plane = self.plane;
        let configuration = Arc::clone(&self.configuration.borrow());
        let task_certificates = presented.clone();
        tasks.spawn(ppsw_acme::follow(plane.clone(), presented.clone(), move || {
            warn_of_certificates(&configuration, &task_certificates);
            loaded_sender.send_replace(true);
        }));

        let web = Arc::new(web.with_limits(ppsw_acme::FETCH).for_services());
        // The "suggestions" are the renewal windows that CAs publish for their certificates.
        tasks.spawn(ppsw_acme::follow_suggestions(plane.clone(), web.clone()));
        tasks.spawn(ppsw_acme::renew(plane.clone(), web, self.config.acme_dns_command.clone()));
        tasks.spawn(ppsw_acme::activate(plane.clone(), self.dns.clone(), presented.clone()));
    }

    /// Loads the state cache, and then exchanges with the other nodes the state that Raft does not
    /// replicate, such as counters and cached policies.
    fn start_state_sharing(
        &self,
        front: &FrontEnd,
        deliverer: &Deliverer,
        outgoing: &Outgoing,
        traffic: &Arc<Traffic>,
        tasks: &mut Tasks,
    ) -> (StateCache, Arc<Broadcast>) {
        let hooks = self.hooks;
        let clients = &front.eval_context.clients;
        let plane = self.plane.clone();
        let pacing = ppsw_deliver::RateSharing {
            queues: Arc::clone(deliverer.destinations()),
            node: plane.node(),
            public_addresses: self.config.sources().public_addresses(),
            is_alone: Box::new(move || plane.sharing().len() <= 1),
        };
        // These parts are broadcast to the other nodes.
        let topics: Vec<Arc<dyn Topic>> = vec![
            traffic.clone(),
            Arc::new(front.activity.password_uses.clone()),
            Arc::new(pacing),
            Arc::new(clients.clone()),
            Arc::new(hooks.tagged.clone()),
            Arc::new(outgoing.sts.clone()),
            Arc::new(hooks.tls_sessions.clone()),
            Arc::new(front.dmarc_results.clone()),
            Arc::new(hooks.received_reports.clone()),
        ];
        let broadcast = Broadcast::new(self.plane.node(), Arc::new(SystemClock), topics);
        let broadcast = Arc::new(broadcast);

        // These parts are saved in the state cache, so that they survive a restart.
        let persistent: Vec<Arc<dyn Persistent>> = vec![
            Arc::new(front.activity.flow.clone()),
            traffic.hours.clone(),
            traffic.clone(),
            Arc::new(front.activity.password_uses.clone()),
            Arc::new(clients.clone()),
            Arc::new(deliverer.clone()),
            Arc::new(deliverer.lost_bounces()),
            outgoing.callouts.clone(),
            front.activity.guessing(),
            Arc::new(outgoing.sts.clone()),
            Arc::new(hooks.tagged.clone()),
            Arc::new(hooks.tls_sessions.clone()),
            Arc::new(front.dmarc_results.clone()),
            Arc::new(hooks.received_reports.clone()),
        ];
        let cache =
            StateCache::new(self.config.data.join(CACHE_DIR), Arc::new(SystemClock), persistent);

        let task_cache = cache.clone();
        let task_broadcast = Arc::clone(&broadcast);
        let plane = self.plane.clone();
        tasks.spawn(async move {
            task_cache.load().await;
            tokio::join!(task_cache.upkeep(), task_broadcast.run(&plane));
        });
        tasks.spawn(rates::share(front.eval_context.rates.clone(), Arc::new(self.plane.clone())));
        (cache, broadcast)
    }

    /// Opens the file that keeps the counters of rate limits, and starts its upkeep.
    fn open_rate_file(&self, front: &FrontEnd, tasks: &mut Tasks) -> RateFile {
        let path = self.config.data.join(CACHE_DIR).join("rates");
        let file = RateFile::open(path, front.eval_context.rates.clone(), Arc::new(SystemClock));
        tasks.spawn(file.clone().upkeep());
        file
    }

    fn traffic(&self) -> Traffic {
        let spool = self.plane.spool();
        let log = self.log.clone();
        Traffic::new(
            self.plane.node(),
            Arc::new(SystemClock),
            self.log.traffic().clone(),
            move || sample_traffic(&spool, &log),
        )
    }

    /// Starts the TLS and DMARC reports.
    fn start_reports(&self, front: &FrontEnd, outgoing: &Outgoing, tasks: &mut Tasks) {
        let reporter = Reporter {
            sessions: self.hooks.tls_sessions.clone(),
            cluster: Arc::new(self.plane.clone()),
            configuration: self.configuration.clone(),
            dns: self.dns.clone(),
            sts: outgoing.sts.clone(),
            web: Reporter::https_client(&outgoing.web),
            mail: self.own_mail(),
            clock: Arc::new(SystemClock),
        };
        tasks.spawn(async move { reporter.run().await });

        let reporter = ppsw_deliver::reports::dmarc::DmarcReporter {
            results: front.dmarc_results.clone(),
            cluster: Arc::new(self.plane.clone()),
            configuration: self.configuration.clone(),
            dns: self.dns.clone(),
            mail: self.own_mail(),
            clock: Arc::new(SystemClock),
        };
        tasks.spawn(reporter.run());
    }

    /// Starts the expiry and the rechecks of held mail, and the summaries of undeliverable bounces.
    fn start_queue_upkeep(&self, front: &FrontEnd, deliverer: &Deliverer, tasks: &mut Tasks) {
        let expiry = Expiry {
            grace: self.hooks.grace.clone(),
            spool: self.plane.spool(),
            deliverer: deliverer.clone(),
            configuration: self.configuration.clone(),
            clock: Arc::new(SystemClock),
        };
        tasks.spawn(expiry.run());

        let rates = Arc::clone(&front.eval_context.rates);
        tasks.spawn(deliverer.lost_bounces().report(self.own_mail(), rates, self.host_name()));

        let rechecker = Rechecker {
            host_name: self.host_name(),
            spool: self.plane.spool(),
            deliverer: deliverer.clone(),
            configuration: self.configuration.clone(),
            filters: front.filters.clone(),
            log: self.log.clone(),
        };
        tasks.spawn(async move { rechecker.run().await });
    }

    /// Starts the mailing list server, and returns the web pages.
    fn start_lists_and_pages(
        &self,
        front: &Arc<FrontEnd>,
        keys: sign::Keys,
        page_keys: TokenKeys,
        web: HttpsFetcher,
        applications: &Applications,
        tasks: &mut Tasks,
    ) -> Result<pages::Pages, Failure> {
        let deps = pages::WebDeps {
            plane: self.plane.clone(),
            front: front.clone(),
            configuration: self.configuration.clone(),
            configuration_of: super::live::configuration_of,
            keys: page_keys,
            web: web.for_services(),
            lists: self.hooks.lists.clone(),
            applications: applications.clone(),
            own_mail: self.own_mail(),
        };
        let configuration = self.configuration.clone();
        self.hooks.searcher.keep_index(move || configuration.borrow().has_mail_search())?;
        let pages = pages::pages(self.config, deps)?;
        tasks.spawn(pages.upkeep(self.plane.clone()));
        self.hooks.lists.start(ListDeps {
            plane: self.plane.clone(),
            site: pages.site.clone(),
            configuration: self.configuration.clone(),
            dns: self.dns.clone(),
            clock: Arc::new(SystemClock),
            spool: self.plane.spool(),
            keys,
            host_name: self.host_name(),
            rates: Arc::clone(&front.eval_context.rates),
            own_mail: self.own_mail(),
            log: self.log.clone(),
        });
        Ok(pages)
    }

    fn own_mail(&self) -> OwnMail {
        OwnMail {
            configuration: self.configuration.clone(),
            spool: self.plane.spool(),
            log: self.log.clone(),
            clock: Arc::new(SystemClock),
        }
    }

    fn host_name(&self) -> String {
        self.config.name.clone()
    }
}

/// Reads this node's mail counters, and the length of the queues that it leads.
fn sample_traffic(spool: &Spool, log: &MailLog) -> pb::TrafficSample {
    let led_partitions = spool.partitions().into_iter().filter(|it| it.group().leads());
    let pb::Totals { delivered, deferred, .. } = ppsw_deliver::totals();
    pb::TrafficSample {
        accepted: ppsw_spool::queue::accepted_total(),
        delivered,
        deferred,
        rejected: log.rejections(),
        queued: led_partitions.map(|partition| partition.len() as u64).sum(),
        ..pb::TrafficSample::default()
    }
}

/// Ends the sessions of users that are locked, or get another password.
async fn end_revoked_sessions(
    front: Arc<FrontEnd>,
    mut states: watch::Receiver<Arc<State>>,
    mut configuration: watch::Receiver<Arc<Configuration>>,
) {
    loop {
        front.end_revoked();
        let changed = tokio::select! {
            changed = states.changed() => changed,
            changed = configuration.changed() => changed,
            // Application passwords expire without any change.
            () = tokio::time::sleep(LOGIN_CHECK_PERIOD) => Ok(()),
        };
        if changed.is_err() {
            // A sender is gone, so the node is stopping and will drop this task.
            std::future::pending::<()>().await;
        }
    }
}
