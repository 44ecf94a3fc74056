//! Connects a node with the web pages (`/manage`, see [`ppsw_web`]), with the API for applications
//! (`/api`), and with the endpoint that finds the mail store of a user (`/auth`).

mod cluster;
mod provider;
mod services;
mod stores;

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    middleware::{Next, from_fn},
    routing::get,
};
use cluster::Node;
use ppsw_applications::{Applications, Door};
use ppsw_client::https::HttpsFetcher;
use ppsw_config::{ManageConfig, NodeConfig};
use ppsw_control::{Compiled, Plane};
use ppsw_deliver::reports::own_mail::OwnMail;
use ppsw_interface::Cluster as _;
use ppsw_list_server::Lists;
use ppsw_policy::{Configuration, Service, tokens::TokenKeys};
use ppsw_smtp::{FrontEnd, Login};
use ppsw_soft_state::leader::OnLeader;
use ppsw_status::runbook;
use ppsw_sys::{blocking, files};
use ppsw_web::{Provider, ReverseProxy, Settings, Site, UserClaim};
use provider::ProviderWeb;
use stores::{Ports, Stores};
use tokio::sync::watch;
use zeroize::Zeroizing;

/// How often expired addresses and bounce scores are removed.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Largest file with a secret.
const SECRET_BYTES_MAX: u64 = 4 << 10;

/// Largest file of CAs.
const CA_BYTES_MAX: u64 = 4 << 20;

/// The dependencies of the pages.
pub(super) struct WebDeps {
    pub plane: Plane,
    pub front: Arc<FrontEnd>,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    /// Extracts the policy from a compiled version, which is opaque to the control plane.
    pub configuration_of: fn(&dyn Compiled) -> Option<Arc<Configuration>>,
    pub keys: TokenKeys,
    pub lists: Lists,
    pub applications: Applications,
    pub own_mail: OwnMail,
    pub web: HttpsFetcher,
}

/// The pages of a node.
pub(super) struct Pages {
    pub router: Router,
    pub site: Site,
}

impl Pages {
    /// Sends digests and removes what has expired, while this node leads the control group. The
    /// future never completes.
    pub(super) fn upkeep(&self, plane: Plane) -> impl Future<Output = ()> + use<> {
        let site = self.site.clone();
        async move {
            let mut job = OnLeader::every(UPKEEP_INTERVAL, || {
                plane.leads_control() && plane.confirmed_clock().is_some()
            });
            loop {
                job.turn().await;
                let digest_site = site.clone();
                blocking::drive(async move { ppsw_web::send_digests(&digest_site).await }).await;
                let site = site.clone();
                blocking::drive(async move { ppsw_web::remove_expired(&site).await }).await;
            }
        }
    }
}

/// Returns the pages of a node.
///
/// # Errors
/// A file with a secret cannot be read.
pub(super) fn pages(config: &NodeConfig, deps: WebDeps) -> io::Result<Pages> {
    let manage = &config.manage;
    let WebDeps {
        plane,
        front,
        configuration,
        configuration_of,
        keys,
        lists,
        applications,
        own_mail,
        web,
    } = deps;
    let dns = Arc::clone(&front.eval_context.dns);
    let provider = openid_provider(manage, &web)?;
    let reverse_proxy = reverse_proxy(manage)?;

    let stores = Stores {
        front: Arc::clone(&front),
        configuration: configuration.clone(),
        dns: Arc::clone(&dns),
        user_domains: manage.user_domains.clone(),
        key: manage.auth_key_file.as_deref().map(read_secret).transpose()?,
        // `/auth` works without a key only if the pages share the node's own HTTP address.
        needs_key: manage.address != Some(config.http),
        ports: Ports { imap: manage.imap_port, pop: manage.pop_port },
    };
    let settings = Settings {
        url: manage.url.clone().unwrap_or_default(),
        reverse_proxy,
        ports: submission_ports(config),
    };
    let node = Node {
        plane,
        front,
        configuration,
        configuration_of,
        dns,
        lists,
        own_mail,
        user_domains: manage.user_domains.clone(),
    };
    let site = Site::new(ppsw_web::SiteDeps { cluster: Arc::new(node), keys, settings, provider });

    // Nearly every page reads or compares whole tables, so requests run on blocking threads.
    let on_blocking_thread =
        from_fn(|request: Request, next: Next| blocking::drive(next.run(request)));
    let router = ppsw_web::router(site.clone())
        .route_layer(on_blocking_thread)
        .merge(stores::router(stores))
        .merge(applications.router(door(config, site.clone())))
        .route("/manage/runbook/{entry}", get(runbook::serve))
        .route("/manage/manual/{*name}", get(runbook::serve_book));
    Ok(Pages { router, site })
}

/// Lets the policy treat requests to the API like sessions at the node's port for submission.
fn door(config: &NodeConfig, site: Site) -> Door {
    let listener =
        config.listener.iter().find(|it| it.service != Service::Smtp && it.proxy_from.is_empty());
    let usual = (
        SocketAddr::new(config.manage.address.unwrap_or(config.http).ip(), 587),
        Service::Submission,
    );
    let (server, service) = listener.map_or(usual, |it| (it.address, it.service));
    // At the node's own HTTP address, a reverse proxy has ended TLS.
    let tls = if config.manage.address == Some(config.http) { "assumed" } else { "HTTPS" };
    let client_of = Box::new(move |head: &axum::http::request::Parts| {
        ppsw_web::client_of(
            &site,
            &head.headers,
            head.extensions.get().copied().map(axum::Extension),
        )
    });
    Door { server, service, tls, client_of }
}

/// Returns the domains in which a user's name is also their address. They come from the node's
/// settings, or else from the policy.
fn user_domains(settings: &[String], configuration: &Configuration) -> Vec<String> {
    if !settings.is_empty() {
        return settings.to_vec();
    }
    let options = configuration.options();
    let own_domains = options.own_user_domains.iter().cloned();
    own_domains
        .chain(configuration.submission_domains())
        .chain([options.qualify_domain.clone()])
        .collect()
}

/// Returns the ports for mail programs. A load balancer is assumed to use the standard ones.
fn submission_ports(config: &NodeConfig) -> Vec<(u16, Service)> {
    let has_submission = config.listener.iter().any(|listener| listener.service != Service::Smtp);
    let mut ports = Vec::new();
    for listener in &config.listener {
        let port = match listener.service {
            Service::Smtp if has_submission => continue,
            _ if listener.proxy_from.is_empty() => listener.address.port(),
            Service::Smtp => 25,
            Service::Submission => 587,
            Service::Submissions => 465,
        };
        ports.push((port, listener.service));
    }
    ports.sort_by_key(|(port, _)| *port);
    ports.dedup();
    ports
}

/// Describes the reverse proxy that signs users in, if the settings name one.
fn reverse_proxy(manage: &ManageConfig) -> io::Result<Option<ReverseProxy>> {
    let Some(field) = &manage.front_field else { return Ok(None) };
    let Some(file) = &manage.front_key_file else { return Ok(None) };
    Ok(Some(ReverseProxy {
        user_field: field.to_ascii_lowercase(),
        key: read_secret(file)?.to_string(),
    }))
}

/// Sets up the OpenID provider, if the settings name one.
fn openid_provider(manage: &ManageConfig, web: &HttpsFetcher) -> io::Result<Option<Provider>> {
    let Some(issuer) = &manage.oidc_issuer else { return Ok(None) };
    let Some(client) = &manage.oidc_client_id else { return Ok(None) };
    let Some(file) = &manage.oidc_secret_file else { return Ok(None) };

    let ca_pem = match &manage.oidc_ca_file {
        Some(file) => String::from_utf8_lossy(&read_file(file, CA_BYTES_MAX)?).into_owned(),
        None => String::new(),
    };
    let web = Arc::new(ProviderWeb::new(web, ca_pem));
    let claim = UserClaim { name: manage.oidc_claim.clone(), is_trusted: manage.oidc_trust_claim };
    if claim.is_doubtful() {
        tracing::warn!(
            "anybody who can choose their preferred_username at the OpenID provider can pose as a manager: \
             set oidc_claim to \"email\", or set oidc_trust_claim if only administrators assign user names"
        );
    }
    Ok(Some(Provider::new(issuer, client.clone(), read_secret(file)?, claim, web)))
}

/// Reads the first line of a file.
fn read_secret(file: &Path) -> io::Result<Zeroizing<String>> {
    let content = Zeroizing::new(read_file(file, SECRET_BYTES_MAX)?);
    let text = std::str::from_utf8(&content).ok().and_then(|text| text.lines().next());
    match text.map(str::trim).filter(|text| !text.is_empty()) {
        Some(text) => Ok(Zeroizing::new(text.to_owned())),
        None => Err(io::Error::other(format!("{}: expected a line of text", file.display()))),
    }
}

fn read_file(file: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    files::read(file, bytes_max)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))
}

/// Counts a login at a service other than SMTP.
fn count_login(service: &'static str, login: Login) {
    let result = match login {
        Login::Right => "right",
        Login::Wrong => "wrong",
        Login::Blocked => "blocked",
        Login::Unavailable => "unavailable",
    };
    metrics::counter!("ppsw_logins_total", "service" => service, "result" => result).increment(1);
}
