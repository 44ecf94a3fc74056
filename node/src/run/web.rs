//! Builds and starts the HTTP servers of a node.

use std::sync::Arc;

use axum::{Router, http::StatusCode, routing::get};
use ppsw_smtp::{Certificates, FrontEnd};
use ppsw_status::{ProxyHeader, agent_check, readiness::Readiness};
use tokio::sync::watch;

use super::{
    Failure,
    entrance::{Entrance, Servers, WebServer},
    start::{Node, Tasks},
};

impl Node<'_> {
    /// Builds the servers that clients reach, at this node's addresses and at the service address.
    pub(super) fn servers(
        &self,
        front: &Arc<FrontEnd>,
        has_certificates: watch::Receiver<bool>,
        pages: &Router,
    ) -> Result<Servers, Failure> {
        let presented = front.certificates.clone();
        let mta_sts = WebServer {
            router: ppsw_acme::mta_sts(self.configuration.clone()),
            tls: Some(Arc::new(move || presented.web_by_name())),
        };
        let pages = match self.config.manage.address {
            Some(address) if address != self.config.http => {
                Some(self.pages_server(pages.clone(), front.certificates.clone())?)
            }
            _ => None,
        };
        let acme = WebServer { router: ppsw_acme::challenges(self.plane), tls: None };
        Ok(Servers { front: Arc::clone(front), has_certificates, acme, pages, mta_sts })
    }

    /// Builds the HTTPS server for the pages. It also serves MTA-STS if that has the same address.
    fn pages_server(&self, pages: Router, presented: Certificates) -> Result<WebServer, Failure> {
        let name = self.config.manage.host()?;
        let cluster_has_certificate = self
            .plane
            .certificates()
            .all()
            .values()
            .any(|it| it.active.as_ref().is_some_and(|active| active.names.contains(&name)));
        if !cluster_has_certificate && presented.web(&name).is_none() {
            tracing::warn!(
                "nobody can open the pages for managers: `certificates` has no {name}.pem with its {name}.key"
            );
        }
        let router = if self.config.mta_sts_https == self.config.manage.address {
            pages.merge(ppsw_acme::mta_sts(self.configuration.clone()))
        } else {
            pages
        };
        Ok(WebServer { router, tls: Some(Arc::new(move || presented.web(&name))) })
    }

    /// Starts the HTTP servers and the agent check at the addresses in `ppswd.toml`.
    pub(super) fn start_http(
        &self,
        servers: Servers,
        pages: Router,
        entrance: &Arc<Entrance>,
        tasks: &mut Tasks,
    ) {
        let config = self.config;
        let mta_sts = config.mta_sts_https.filter(|it| Some(*it) != config.manage.address);
        for (setting, address, server) in [
            ("acme_http", config.acme_http, Some(servers.acme)),
            ("mta_sts_https", mta_sts, Some(servers.mta_sts)),
            ("manage.address", config.manage.address, servers.pages),
        ] {
            if let Some((address, WebServer { router, tls })) = address.zip(server) {
                tasks.serve(ppsw_status::serve_setting(
                    setting,
                    address,
                    ProxyHeader::Never,
                    tls,
                    router,
                ));
            }
        }

        let asked = Arc::clone(entrance);
        let ready: Readiness = Arc::new(move |question| asked.not_ready(question));
        if let Some(address) = config.agent {
            tasks.serve(agent_check::serve(address, Arc::clone(&ready)));
        }
        let mut router = self.status_router(ready, Arc::clone(entrance));
        if config.manage.address == Some(config.http) {
            router = router.merge(pages);
        }
        tasks.serve(ppsw_status::serve_setting(
            "http",
            config.http,
            ProxyHeader::Skipped,
            None,
            router,
        ));
        tasks.spawn(ppsw_status::upkeep(self.metrics.clone()));
    }

    /// Returns the routes for balancers and monitoring.
    fn status_router(&self, ready: Readiness, entrance: Arc<Entrance>) -> Router {
        let plane = self.plane.clone();
        let views: ppsw_status::Views = Arc::new(move || {
            let plane = plane.clone();
            Box::pin(async move { plane.view().await })
        });
        let service_addresses = get(move || async move {
            let unknown = "the control group has not answered yet\n";
            entrance.service_addresses().ok_or((StatusCode::SERVICE_UNAVAILABLE, unknown))
        });
        ppsw_status::router(self.metrics.clone(), ready, views)
            .route("/service-addresses", service_addresses)
            .merge(ppsw_acme::challenges(self.plane))
    }
}
