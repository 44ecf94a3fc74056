//! The *entrance* of a node: the sockets at which clients arrive, and what balancers are told.
//!
//! The listeners of `ppswd.toml` stay open while the node runs. Those for the service address follow
//! the cluster's state ([`plan`]), so that a change needs no restart.

mod anycast;
mod plan;
mod sockets;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::MutexExt as _;
use ppsw_config::NodeConfig;
use ppsw_control::{Plane, parts::Announcement, state::Balancer};
use ppsw_observe::proxies::contains;
use ppsw_policy::{Configuration, Service};
use ppsw_proto::control::{self as pb, BalancerKind, refused_proxy::Refusal};
use ppsw_status::readiness::Question;
use ppsw_sys::net::{self, BindError};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::sleep,
};

pub(super) use self::sockets::{Servers, WebServer};
use self::{
    anycast::Anycast,
    plan::{Plan, SERVICES, Server, Socket},
};
use super::{Failure, start::Tasks};

/// How often the node tries again to open a socket that another process has.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub(super) struct Entrance {
    config: NodeConfig,
    plane: Plane,
    configuration: watch::Receiver<Arc<Configuration>>,
    servers: Servers,
    anycast: Mutex<Anycast>,
    followed: Mutex<Followed>,
}

/// The cluster's balancer, as far as this node has followed it.
#[derive(Default)]
struct Followed {
    balancer: Option<Balancer>,
    plan: Plan,
    open: Vec<(Socket, AbortHandle)>,
    failed: Vec<(Socket, BindError)>,
}

impl Entrance {
    pub(super) fn new(
        config: &NodeConfig,
        plane: &Plane,
        configuration: watch::Receiver<Arc<Configuration>>,
        servers: Servers,
    ) -> Arc<Self> {
        let smtp = config.used_listeners().iter().filter(|it| it.service == Service::Smtp);
        let networks = smtp.flat_map(|it| it.proxy_from.clone());
        servers.front.activity.proxies.set_networks_of_settings(networks.collect());
        Arc::new(Self {
            config: config.clone(),
            plane: plane.clone(),
            configuration,
            servers,
            anycast: Mutex::default(),
            followed: Mutex::default(),
        })
    }

    /// Opens the listeners of `ppswd.toml`, and begins to follow the cluster's balancer.
    pub(super) fn start(self: &Arc<Self>, tasks: &mut Tasks) -> Result<(), BindError> {
        for listener in self.config.open_listeners() {
            let opened =
                self.servers.open_listener(listener, self.config.local_smtp_at(listener))?;
            if let Some(gate) = opened.gate {
                self.anycast.locked().add_gate(listener.address, gate);
            }
            tasks.spawn(opened.serve);
        }
        tasks.0.spawn(Arc::clone(self).follow());
        Ok(())
    }

    /// Keeps the sockets for the service address open. Returns only if one of their servers fails.
    async fn follow(self: Arc<Self>) -> Result<(), Failure> {
        let mut states = self.plane.watch_state();
        let mut servers = JoinSet::new();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            if state.known() {
                self.adopt(state.balancer());
            }
            let is_complete = self.open_missing(&mut servers);
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = sleep(RETRY_PERIOD), if !is_complete => {}
                Some(ended) = servers.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        return Err(error.into());
                    }
                }
                // The node is stopping.
                else => return Ok(()),
            }
        }
    }

    /// Makes a new plan if the balancer has changed, and closes the sockets that it lacks.
    fn adopt(&self, balancer: Option<Balancer>) {
        let mut followed = self.followed.locked();
        if followed.balancer == balancer {
            return;
        }
        tracing::info!(?balancer, "the service address has changed");
        let plan = balancer.as_ref().map(|it| Plan::new(&self.config, it)).unwrap_or_default();
        for (socket, server) in followed.open.extract_if(.., |(it, _)| !plan.sockets.contains(it)) {
            self.anycast.locked().remove_gate(socket.address);
            server.abort();
        }

        let networks = balancer.as_ref().map(|it| it.proxy_from.clone()).unwrap_or_default();
        let are_used = plan.sockets.iter().any(|it| it.server == Server::Mail(Service::Smtp));
        self.servers.front.activity.proxies.set_networks_of_cluster(networks, are_used);
        followed.plan = plan;
        followed.balancer = balancer;
    }

    /// Opens the sockets of the plan that are not open yet. Returns whether all are open now.
    fn open_missing(&self, servers: &mut JoinSet<()>) -> bool {
        let Followed { plan, open, failed, .. } = &mut *self.followed.locked();
        failed.clear();
        for &socket in &plan.sockets {
            if open.iter().any(|(it, _)| *it == socket) {
                continue;
            }
            match self.servers.open(socket) {
                Ok(opened) => {
                    if let Some(gate) = opened.gate {
                        self.anycast.locked().add_gate(socket.address, gate);
                    }
                    open.push((socket, servers.spawn(opened.serve)));
                }
                Err(error) => failed.push((socket, error)),
            }
        }
        failed.is_empty()
    }

    /// Answers a question about readiness with the reasons against.
    pub(super) fn not_ready(&self, question: Question) -> Vec<String> {
        let mut reasons = self.plane.not_ready();
        // A node may be meant only to deliver, and then its supervisor must find it ready.
        let is_for_clients = !matches!(question, Question::Node | Question::Balancer(_));
        if self.has_no_listener() && (is_for_clients || self.followed.locked().balancer.is_some()) {
            reasons.push("this node has no SMTP listener".to_owned());
        }
        match question {
            Question::Node => {}
            Question::Balancer(asker) | Question::Agent(asker) => {
                let front = &self.servers.front;
                reasons.extend(front.activity.proxies.check_health(asker, front.clock.instant()));
            }
            Question::Port { balancer, port } => reasons.extend(self.why_refused(balancer, port)),
            Question::Address(ip) if !net::is_of_machine(ip) => {
                reasons.push(format!("this machine does not have the address {ip}"));
            }
            Question::Address(ip) => reasons.extend(self.why_unanswered(ip)),
            Question::Announce(ip) => {
                reasons.extend(self.why_unanswered(ip));
                let mut anycast = self.anycast.locked();
                if self.plane.draining() && anycast.keeps(ip) {
                    reasons.clear();
                }
                let now = self.servers.front.clock.instant();
                if reasons.is_empty() {
                    anycast.agree(ip, now);
                }
                anycast.open_if_withdrawn(now);
            }
        }
        reasons
    }

    /// Returns the reason if the listener on a port does not trust a balancer. For a known balancer,
    /// that is recorded like a refused connection, because it will not try one. Anybody else may just
    /// be trying the URL.
    fn why_refused(&self, balancer: IpAddr, port: u16) -> Option<String> {
        let proxies = &self.servers.front.activity.proxies;
        let now = self.servers.front.clock.instant();
        let refusal = self.refusal_at(balancer, port);
        if let Some((listener, refusal)) = refusal.filter(|_| proxies.is_named(balancer)) {
            proxies.note_refusal(balancer, listener, refusal, now);
        }
        // This only notes the check. Its answer is about all ports together.
        proxies.check_health(balancer, now);
        let (listener, _) = refusal?;
        Some(format!("{listener} takes no PROXY header from {balancer}; see `ppswctl status`"))
    }

    /// Finds the listener on a port that would refuse a balancer, and says why it would.
    fn refusal_at(&self, balancer: IpAddr, port: u16) -> Option<(SocketAddr, Refusal)> {
        let listeners = self.config.used_listeners().iter();
        let mut proxied =
            listeners.filter(|it| it.address.port() == port && !it.proxy_from.is_empty());
        if let Some(first) = proxied.clone().next() {
            let is_trusted = proxied.any(|it| contains(&it.proxy_from, balancer));
            return if is_trusted { None } else { Some((first.address, Refusal::NotInSettings)) };
        }
        if self.servers.front.activity.proxies.is_of_cluster(balancer) {
            return None;
        }
        let followed = self.followed.locked();
        let socket =
            followed.plan.sockets.iter().find(|it| it.is_proxied && it.address.port() == port)?;
        Some((socket.address, Refusal::NotInCluster))
    }

    /// Returns the reason if clients of an address would be refused.
    fn why_unanswered(&self, ip: IpAddr) -> Option<String> {
        let followed = self.followed.locked();
        let mut failed = followed.failed.iter().filter(|(socket, _)| socket.address.ip() == ip);
        if let Some((_, error)) = failed.find(|(it, _)| it.server == Server::Mail(Service::Smtp)) {
            return Some(error.to_string());
        }
        drop(followed);

        if self.anycast.locked().listens_on(ip) || self.has_local_proxy(ip) {
            return None;
        }
        Some(format!("no listener takes mail at {ip}; name it with `ppswctl balancer set`"))
    }

    /// Whether a proxy on this machine listens on an address, to pass its clients on. A node that
    /// cannot find out assumes so if it expects PROXY headers, because a wrong no would stop all mail.
    fn has_local_proxy(&self, ip: IpAddr) -> bool {
        let expects_proxy = self.config.used_listeners().iter().any(|it| !it.proxy_from.is_empty());
        let mut ports = SERVICES.into_iter().map(|service| Server::Mail(service).standard_port());
        ports.any(|port| net::has_listener(SocketAddr::new(ip, port)).unwrap_or(expects_proxy))
    }

    fn has_no_listener(&self) -> bool {
        !self.config.witness && self.config.listener.is_empty()
    }

    /// Lists the addresses that this machine must have, each after the kind of its balancer. Returns
    /// `None` while the node does not know them.
    pub(super) fn service_addresses(&self) -> Option<String> {
        let state = self.plane.state();
        if !state.known() {
            return None;
        }
        let mut lines = String::new();
        if let Some(balancer) = state.balancer().filter(|_| !self.config.witness) {
            for address in balancer.addresses_on_nodes() {
                lines += &format!("{} {address}\n", balancer.kind_name());
            }
        }
        Some(lines)
    }

    /// Finds out why clients of the service address do not reach this node.
    fn obstacles(&self, followed: &Followed) -> Vec<pb::EntranceObstacle> {
        let Some(balancer) = &followed.balancer else { return Vec::new() };
        if self.config.used_listeners().is_empty() {
            return Vec::new();
        }
        if followed.plan.backends.is_empty() {
            let text =
                "has no public listener without `proxy_from` to offer at the service address";
            return vec![pb::EntranceObstacle { text: text.to_owned(), stops_mail: true }];
        }

        let mut obstacles = Vec::new();
        for (socket, error) in &followed.failed {
            let stops_mail = socket.server == Server::Mail(Service::Smtp);
            obstacles.push(pb::EntranceObstacle { text: error.to_string(), stops_mail });
        }
        for ip in &balancer.addresses {
            let text = self.why_unserved(*ip, balancer, &followed.plan);
            obstacles.extend(text.map(|text| pb::EntranceObstacle { text, stops_mail: true }));
        }
        obstacles
    }

    /// Returns the reason if one service address brings this node no mail.
    fn why_unserved(&self, ip: IpAddr, balancer: &Balancer, plan: &Plan) -> Option<String> {
        // An anycast address is missing on purpose while the node is not ready.
        let is_needed = match balancer.kind {
            BalancerKind::Ipvs => true,
            BalancerKind::Anycast => self.plane.not_ready().is_empty(),
            BalancerKind::Proxy | BalancerKind::None => false,
        };
        if is_needed && !net::is_of_machine(ip) {
            return Some(format!(
                "lacks the service address {ip}; run `systemctl enable --now ppsw-anycast` there"
            ));
        }

        let configuration = self.configuration.borrow();
        let is_served = plan.backends.iter().any(|backend| match backend.server {
            Server::Mail(service) => configuration.serves_at(Some(ip), Some(backend.port), service),
            _ => false,
        });
        if is_served {
            return None;
        }
        Some(format!("has no personality for the service address {ip}; add one to the policy"))
    }
}

impl ppsw_control::parts::Entrance for Entrance {
    fn is_announced(&self) -> bool {
        self.anycast.locked().is_announced(self.servers.front.clock.instant())
    }

    fn set_announcement(&self, announcement: Announcement) {
        self.anycast.locked().set(announcement);
    }

    fn report(&self) -> Option<pb::EntranceReport> {
        let front = &self.servers.front;
        let followed = self.followed.locked();
        Some(pb::EntranceReport {
            backends: followed.plan.backends.iter().map(|backend| backend.to_proto()).collect(),
            agent: self.config.agent.map(|address| address.to_string()).unwrap_or_default(),
            obstacles: self.obstacles(&followed),
            has_no_listener: self.has_no_listener(),
            refused: front.activity.proxies.report(front.clock.instant()),
        })
    }
}
