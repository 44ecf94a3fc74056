//! Starts the parts of a node, and stops them in the right order.

use std::{future::Future, sync::Arc, time::Duration};

use axum::Router;
use ppsw_control::{Plane, limits::HISTORY_AGE_MAX, state::State};
use ppsw_filter::Filters;
use ppsw_policy::{Configuration, EvaluationContext, clients::Clients, rate::Rates, route::own};
use ppsw_search::History;
use ppsw_spool::{
    env::{Clock as _, SystemClock},
    log::SpaceLimits,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

use super::{
    Failure, Stop,
    configuration::{CurrentRules, configured, reload, warn_of_certificates},
    hooks::Hooks,
    live::Live,
    load_metrics::NodeLoad,
    lock,
    plane::{come_back, start_or_rejoin},
};
use crate::{
    auth::{secrets, sign},
    client::{
        callout::Caller,
        connect::TcpConnector,
        https::HttpsFetcher,
        sts::{self, StsPolicies},
        via::ClusterConnector,
    },
    config::NodeConfig,
    deliver::{
        Deliverer, Parts, Programs, own_mail::OwnMail, recheck::Rechecker, tls_reports::Reporter,
        traits::ConfiguredRouter,
    },
    dns::{self, Resolver},
    lists::{self, expiry::Expiry},
    manage::{
        domains::{self, Domains},
        table_sources::Sources,
        web,
    },
    observe::{
        agent_check,
        history::Historian,
        http,
        maillog::MailLog,
        otlp::{self, Spans},
        search::Searcher,
    },
    shared::{
        broadcast::{Broadcast, Topic},
        cache::{Knowledge, Learned},
        rates,
    },
    smtp::{Activity, Certificates, FrontEnd, Listener},
    sys::{contain, load::Load, net, systemd},
};

/// Time that sessions and delivery attempts have to finish when the node stops. systemd waits
/// longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

const _: () = assert!(STOP_TIMEOUT.as_secs() < Duration::from_secs(60).as_secs());

/// Directory for what the node has learned, below `data`.
const LEARNED_DIR: &str = "learned";

/// File with cached results of callouts that earlier versions wrote, below `data`.
const CALLOUTS_FILE: &str = "callouts";

/// Directory for what is known about messages and crashes, below `data`.
const CRASHES_DIR: &str = "crashes";

/// Directory for the message history, below `data`.
const HISTORY_DIR: &str = "history";

/// Directory for messages that are piped to programs, below `data`.
const PROGRAMS_DIR: &str = "programs";

/// Runs a node until it has to stop.
pub(super) async fn serve_node(config: NodeConfig) -> Result<(), Failure> {
    let _lock = lock::lock(&config.data).await.map_err(|e| Stop::of_lock(&config.data, &e))?;
    let metrics = http::install_metrics()?;
    crate::observe::metrics::describe();
    own::listens_on(config.listener.iter().map(|listener| listener.address), net::is_of_machine);
    let servers = match config.dns.as_slice() {
        [] => dns::system_servers()?,
        servers => servers.to_vec(),
    };
    let dns = Arc::new(Resolver::new(&servers)?);
    let hooks = Arc::new(Hooks::default());
    remember(&config, &hooks);
    let _clean_end = hooks.suspects.open(&config.data.join(CRASHES_DIR), &SystemClock);
    let plane = start_or_rejoin(&config, &hooks).await?;
    let mut tasks = JoinSet::new();
    // At once: with this node's vote, another one may begin to try the message that ended this one.
    spawn(&mut tasks, hooks.suspects.clone().share(plane.clone(), Arc::new(SystemClock)));
    plane.limit_space(SpaceLimits {
        bytes: config.check_spool_space,
        inodes: config.check_spool_inodes,
    });
    let spool = plane.spool();
    spool.set_log_floor(config.log_floor);
    let current = configured(&config, &plane, &hooks.live).await?;
    let (log, log_thread) = MailLog::open(&config.log, plane.node(), Arc::new(SystemClock))?;
    let log = log.traced(match &config.otlp {
        Some(collector) => {
            let node = otlp::Node { number: plane.node(), name: &config.name };
            let metrics = metrics.clone();
            let read = Box::new(move || http::metrics_text(&metrics));
            otlp::start(collector, node, Arc::new(SystemClock), read)?
        }
        None => Spans::default(),
    });

    let connector = Arc::new(TcpConnector::default());
    let fetcher = HttpsFetcher::new(dns.clone(), connector, sts::FETCH)?;
    let web = Arc::new(fetcher.for_policies());
    let sts = StsPolicies::new(
        dns.clone(),
        Arc::clone(&web) as _,
        Arc::new(SystemClock),
        config.sts_ca_file.clone(),
    );
    let _ = hooks.sts.set(sts.clone());
    let router = ConfiguredRouter::new(current.clone(), dns.clone())
        .with_retry(config.retry.as_ref())
        .with_sts(sts.clone(), hooks.tls_sessions.clone())
        .with_tagged(hooks.tagged.clone());
    let load = Arc::new(Load::of_machine());
    let (keys, keys_sender) = sign::Keys::new();
    let programs = Programs {
        host: config.name.clone(),
        dir: config.data.join(PROGRAMS_DIR),
        smtp: config.local_smtp,
    };
    let _ = hooks.programs.set(programs.clone());
    let connector = Arc::new(ClusterConnector::new(plane.clone()));
    let parts = Parts {
        name: config.name.clone(),
        queues: Arc::new(spool.clone()),
        router: Arc::new(router),
        connector: connector.clone(),
        forward: Arc::new(plane.clone()),
        clock: Arc::new(SystemClock),
        log: log.clone(),
        programs: programs.clone(),
        sources: config.sources(),
        load: Arc::clone(&load),
        orders: {
            let plane = plane.clone();
            Arc::new(move || plane.orders())
        },
        keys: keys.clone(),
        tls_sessions: hooks.tls_sessions.clone(),
        web: Arc::clone(&web) as _,
        tracer: hooks.tracer.clone(),
        lists: Arc::new(hooks.lists.clone()),
    };
    let deliverer = Deliverer::start(parts, hooks.suspects.clone());
    let callouts = Caller::new(connector, Arc::new(SystemClock), config.name.clone())
        .watched(hooks.tracer.clone());
    callouts.take_file(&config.data.join(CALLOUTS_FILE));
    let callouts = Arc::new(callouts);
    let certificates = Certificates::load(&config.certificates)?;
    warn_of_certificates(&current.borrow(), &certificates);
    let front = Arc::new(FrontEnd {
        host_name: config.name.clone(),
        rules: Arc::new(CurrentRules(current.clone())),
        around: EvaluationContext {
            dns,
            facts: Arc::new(NodeLoad { spool: spool.clone(), plane: plane.clone(), load }),
            callouts: callouts.clone(),
            rates: Rates::default().into(),
            clients: Clients::default(),
        },
        keys: keys.clone(),
        filters: Filters::default().with_tasks(contain::inherit),
        intake: Arc::new(spool),
        events: Arc::new(log.clone()),
        certificates,
        is_locked: {
            let plane = plane.clone();
            Arc::new(move |user| plane.orders().locks.of(user, SystemClock.now()).is_some())
        },
        supports: {
            let plane = plane.clone();
            Arc::new(move |level| plane.supports(level))
        },
        clock: Arc::new(SystemClock),
        tagged: hooks.tagged.clone(),
        activity: Activity::default(),
        tracer: hooks.tracer.clone(),
    });
    let domains = Domains::new(domains::Parts {
        plane: plane.clone(),
        configuration: current.clone(),
        dns: front.around.dns.clone(),
        clock: Arc::new(SystemClock),
        log: log.clone(),
        host_name: config.name.clone(),
        settings: config.https_domains,
    })?;
    hooks.attach(front.clone(), deliverer.clone(), domains.clone(), current.clone(), log.clone());

    plane.spool().reset_outage();
    for listener in &config.listener {
        let socket = Listener::open(listener.address, listener.service)?;
        let listener = match listener.proxy_from.as_slice() {
            [] => socket,
            balancers => socket.behind(balancers.to_vec()),
        };
        let front = front.clone();
        spawn(&mut tasks, async move { listener.run(front).await });
    }
    let clients = front.around.clients.clone();
    let topics: Vec<Arc<dyn Topic>> =
        vec![Arc::new(clients.clone()), Arc::new(hooks.tagged.clone())];
    let broadcast = Broadcast::new(plane.node(), Arc::new(SystemClock), topics);
    let broadcast = Arc::clone(hooks.broadcast.get_or_init(|| Arc::new(broadcast)));
    let learned: Vec<Arc<dyn Learned>> = vec![
        Arc::new(clients),
        Arc::new(deliverer.clone()),
        callouts.clone(),
        front.activity.guessing(),
        Arc::new(sts.clone()),
        Arc::new(hooks.tagged.clone()),
        Arc::new(hooks.tls_sessions.clone()),
    ];
    let knowledge = Knowledge::new(config.data.join(LEARNED_DIR), Arc::new(SystemClock), learned);
    spawn(&mut tasks, async move { callouts.upkeep().await });
    spawn(&mut tasks, {
        let (knowledge, plane) = (knowledge.clone(), plane.clone());
        async move {
            knowledge.load().await;
            tokio::join!(knowledge.upkeep(), broadcast.run(&plane));
        }
    });
    spawn(&mut tasks, async move { domains.run().await });
    spawn(&mut tasks, {
        let (plane, sts, hooks) = (plane.clone(), sts.clone(), Arc::clone(&hooks));
        async move {
            tokio::join!(sts.share(plane.clone()), hooks.tls_sessions.clone().share(plane));
        }
    });
    spawn(&mut tasks, sts.clone().refresh());
    let reporter = Reporter {
        sessions: hooks.tls_sessions.clone(),
        plane: plane.clone(),
        configuration: current.clone(),
        dns: front.around.dns.clone(),
        sts,
        web: Reporter::web(front.around.dns.clone())?,
        mail: OwnMail { spool: plane.spool(), log: log.clone(), clock: Arc::new(SystemClock) },
        clock: Arc::new(SystemClock),
    };
    spawn(&mut tasks, async move { reporter.run().await });
    let table_sources = Sources {
        sources: config.table_source.clone(),
        plane: plane.clone(),
        configuration: current.clone(),
        own: OwnMail { spool: plane.spool(), log: log.clone(), clock: Arc::new(SystemClock) },
        clock: Arc::new(SystemClock),
        host_name: config.name.clone(),
    };
    spawn(&mut tasks, async move { table_sources.follow().await });
    let page_keys = ppsw_lists::Keys::default();
    spawn(
        &mut tasks,
        secrets::follow(plane.clone(), keys_sender, hooks.live.return_paths(), page_keys.clone()),
    );
    spawn(&mut tasks, sign::watch_records(plane.clone(), front.around.dns.clone()));
    spawn(&mut tasks, rates::share(front.around.rates.clone(), plane.clone()));
    let (rechecked, front_configuration, list_configuration) =
        (current.clone(), current.clone(), current.clone());
    spawn(&mut tasks, {
        let (front, states) = (front.clone(), plane.watch_state());
        async move { follow_logins(&front, states, current).await }
    });
    let expiry = Expiry {
        spool: plane.spool(),
        deliverer: deliverer.clone(),
        configuration: rechecked.clone(),
        clock: Arc::new(SystemClock),
    };
    spawn(&mut tasks, expiry.run());
    let rechecker = Rechecker {
        host_name: config.name.clone(),
        spool: plane.spool(),
        deliverer: deliverer.clone(),
        configuration: rechecked,
        filters: front.filters.clone(),
        log: log.clone(),
    };
    spawn(&mut tasks, async move { rechecker.run().await });
    let ready: http::Readiness = {
        let plane = plane.clone();
        Arc::new(move || plane.not_ready())
    };
    if let Some(address) = config.agent {
        let ready = ready.clone();
        tasks.spawn(async move { Ok(agent_check::serve(address, ready).await?) });
    }
    let views: http::Views = {
        let plane = plane.clone();
        Arc::new(move || {
            let plane = plane.clone();
            Box::pin(async move { plane.view().await })
        })
    };
    let router = http::router(metrics.clone(), ready, views);
    let pages = web::Parts {
        plane: plane.clone(),
        front: front.clone(),
        configuration: front_configuration,
        keys: page_keys,
        lists: hooks.lists.clone(),
    };
    let pages = web::pages(&config, pages)?;
    let upkeep = pages.upkeep(plane.clone());
    spawn(&mut tasks, upkeep);
    hooks.lists.start(lists::Parts {
        plane: plane.clone(),
        site: pages.site,
        configuration: list_configuration,
        dns: front.around.dns.clone(),
        clock: Arc::new(SystemClock),
        spool: plane.spool(),
        keys,
        host_name: config.name.clone(),
    });
    start_http(&config, router, pages.router, &front.certificates, &mut tasks)?;
    spawn(&mut tasks, http::upkeep(metrics));
    tracing::info!(node = plane.node(), name = config.name, "ready to serve");
    systemd::ready();

    let ended = tokio::select! {
        ended = serve(&config, &hooks.live, &front, &plane, &log, &mut tasks) => ended,
        () = systemd::watchdog() => Ok(()),
    };
    systemd::stopping();
    stop(&front, &deliverer, &plane).await;
    log.close().await;
    // Write what remains, but do not let a hanging disk keep the process alive.
    let _ = tokio::time::timeout(STOP_TIMEOUT, knowledge.save()).await;
    let written = tokio::task::spawn_blocking(|| log_thread.join());
    let _ = tokio::time::timeout(STOP_TIMEOUT, written).await;
    drop(plane);
    match ended {
        Err(failure) if matches!(failure.downcast_ref(), Some(Stop::Damaged { .. })) => {
            let node = come_back(&config, failure.to_string()).await?;
            Err(format!(
                "the log was damaged. This machine has rejoined as node {node}: start it again"
            )
            .into())
        }
        other => other,
    }
}

/// Starts a task that cannot fail.
fn spawn(
    tasks: &mut JoinSet<Result<(), Failure>>,
    work: impl Future<Output = ()> + Send + 'static,
) {
    tasks.spawn(async move {
        work.await;
        Ok(())
    });
}

/// Starts the HTTP server for balancers and monitoring, and that with the pages for managers.
fn start_http(
    config: &NodeConfig,
    mut router: Router,
    pages: Router,
    certificates: &Certificates,
    tasks: &mut JoinSet<Result<(), Failure>>,
) -> Result<(), Failure> {
    let http = config.http;
    if let Some(address) = config.manage.address {
        if address == http {
            router = router.merge(pages);
        } else {
            let (name, certificates) = (config.manage.host()?, certificates.clone());
            if certificates.web(&name).is_none() {
                tracing::warn!(
                    "nobody can open the pages for managers: `certificates` has no {name}.pem with its {name}.key"
                );
            }
            let tls: http::Tls = Arc::new(move || certificates.web(&name));
            tasks.spawn(async move { Ok(http::serve(address, Some(tls), pages).await?) });
        }
    }
    tasks.spawn(async move { Ok(http::serve(http, None, router).await?) });
    Ok(())
}

/// Starts the message history, and the search in it and in the mail log. Without a history, the node
/// only knows less about the messages of others.
fn remember(config: &NodeConfig, hooks: &Hooks) {
    let dir = config.data.join(HISTORY_DIR);
    let history = History::open(dir, HISTORY_AGE_MAX, config.check_spool_space)
        .inspect_err(|error| tracing::error!("there is no message history: {error}"))
        .ok();
    // Each is set once, by this function.
    let _ = hooks.searcher.set(Searcher::new(&config.log, history.clone()));
    if let Some(history) = history {
        let _ = hooks.historian.set(Arc::new(Historian::new(history, Arc::new(SystemClock))));
    }
}

/// Waits for a reason to stop. On SIGHUP, reopens the log files, and reloads the configuration and
/// the certificates.
async fn serve(
    config: &NodeConfig,
    live: &Live,
    front: &FrontEnd,
    plane: &Plane,
    log: &MailLog,
    tasks: &mut JoinSet<Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            _ = hangup.recv() => {
                log.reopen();
                reload(config, plane, live).await;
                let read = front.certificates.reload(&config.certificates);
                match &read {
                    Ok(()) => tracing::info!("certificates reloaded"),
                    Err(error) => tracing::error!(%error, "cannot reload certificates; keeping the old ones"),
                }
                plane.certificates_read(read.map_err(|error| error.to_string()));
                if let Some(configuration) = live.running() {
                    warn_of_certificates(&configuration, &front.certificates);
                }
            }
            why = plane.removed() => return Err(Stop::Removed(why).into()),
            why = plane.failed() => return Err(Stop::of_plane(config, plane, &why)),
            Some(ended) = tasks.join_next() => {
                ended.map_err(|e| format!("a task of the node failed: {e}"))??;
            }
        }
    }
}

/// Ends the sessions of users that are locked, or get another password.
async fn follow_logins(
    front: &FrontEnd,
    mut states: watch::Receiver<Arc<State>>,
    mut configuration: watch::Receiver<Arc<Configuration>>,
) {
    loop {
        front.end_revoked();
        let changed = tokio::select! {
            changed = states.changed() => changed,
            changed = configuration.changed() => changed,
        };
        if changed.is_err() {
            // The node stops.
            std::future::pending::<()>().await;
        }
    }
}

/// Stops accepting work, gives running work time to finish, and then stops the groups.
async fn stop(front: &FrontEnd, deliverer: &Deliverer, plane: &Plane) {
    front.activity.drain(true);
    let (sessions, attempts) =
        tokio::join!(front.activity.finish(STOP_TIMEOUT), deliverer.finish(STOP_TIMEOUT));
    if !(sessions && attempts) {
        tracing::info!("stopping with open sessions or delivery attempts");
    }
    plane.shutdown().await;
}
