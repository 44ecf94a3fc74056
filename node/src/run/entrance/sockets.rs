//! Opens the sockets at which clients arrive, and starts their servers.

use std::{net::SocketAddr, sync::Arc};

use axum::Router;
use futures::{FutureExt as _, future::BoxFuture};
use ppsw_config::ListenerConfig;
use ppsw_smtp::{FrontEnd, Listener};
use ppsw_status::{ProxyHeader, Tls};
use ppsw_sys::{
    gate::Gate,
    net::{self, BindError},
};
use tokio::sync::watch;

use super::plan::{Server, Socket};

/// The routes and the certificates of an HTTP server.
#[derive(Clone)]
pub(in crate::run) struct WebServer {
    pub(in crate::run) router: Router,
    pub(in crate::run) tls: Option<Tls>,
}

/// The servers that a socket can lead to.
#[derive(Clone)]
pub(in crate::run) struct Servers {
    pub(in crate::run) front: Arc<FrontEnd>,
    /// Turns true once the node presents the cluster's certificates.
    pub(in crate::run) has_certificates: watch::Receiver<bool>,
    pub(in crate::run) acme: WebServer,
    /// `None` if the node has no pages, or serves them without TLS.
    pub(in crate::run) pages: Option<WebServer>,
    pub(in crate::run) mta_sts: WebServer,
}

/// A socket that listens.
pub(super) struct Opened {
    /// Serves the clients until it is dropped.
    pub(super) serve: BoxFuture<'static, ()>,
    /// Only a socket at which mail clients arrive directly has a gate.
    pub(super) gate: Option<Gate>,
}

impl Servers {
    /// Opens a listener of `ppswd.toml`.
    pub(super) fn open_listener(
        &self,
        config: &ListenerConfig,
        local_smtp: Option<SocketAddr>,
    ) -> Result<Opened, BindError> {
        let address = config.address;
        let listener = Listener::open(address, config.service)?.for_programs(local_smtp);
        match config.proxy_from.as_slice() {
            [] => self.with_gate(listener, address),
            balancers => Ok(self.without_gate(listener.behind(balancers.to_vec()))),
        }
    }

    /// Opens a socket for the service address, which the machine need not have yet.
    pub(super) fn open(&self, socket: Socket) -> Result<Opened, BindError> {
        let listening = net::listen_in_advance(socket.address)?;
        let web = match socket.server {
            Server::Mail(service) if socket.is_proxied => {
                let listener = Listener::new(listening, service).behind_balancer_of_cluster();
                return Ok(self.without_gate(listener));
            }
            Server::Mail(service) => {
                return self.with_gate(Listener::new(listening, service), socket.address);
            }
            Server::Acme => &self.acme,
            Server::Pages => self.pages.as_ref().unwrap_or(&self.mta_sts),
            Server::MtaSts => &self.mta_sts,
        };
        let header = if socket.is_proxied {
            ProxyHeader::Required(self.front.activity.proxies.clone())
        } else {
            ProxyHeader::Never
        };
        let serve =
            ppsw_status::serve_socket(listening, header, web.tls.clone(), web.router.clone());
        Ok(Opened { serve: serve.boxed(), gate: None })
    }

    fn with_gate(&self, listener: Listener, address: SocketAddr) -> Result<Opened, BindError> {
        let gate = listener.gate().map_err(|source| BindError { address, source })?;
        Ok(Opened { gate: Some(gate), ..self.without_gate(listener) })
    }

    fn without_gate(&self, listener: Listener) -> Opened {
        let front = Arc::clone(&self.front);
        let mut has_certificates = self.has_certificates.clone();
        let serve = async move {
            // The first clients must not get an outdated certificate from a local file. This fails
            // only if the node stops.
            let _ = has_certificates.wait_for(|is_loaded| *is_loaded).await;
            listener.run(front).await;
        };
        Opened { serve: serve.boxed(), gate: None }
    }
}
