//! Explains what this node would do, and why: `ppswctl route` and `ppswctl session`.
//!
//! A dry run is a real session with the same rules, tables, DNS and certificates. Its client is an
//! operator, and its messages are discarded (`dry_run`).

mod dry_run;
mod tls;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ppsw_client::{secured::TlsPolicySources, sts::StsPolicies};
use ppsw_control::DryRun;
use ppsw_policy::{
    ClientCertificate, Configuration, Connection, Service,
    route::{self, MessageContext},
    wire,
};
use ppsw_proto::control as pb;
use ppsw_smtp::FrontEnd;
use tokio::sync::{Semaphore, watch};

/// Maximum number of dry runs (`ppswctl session`) at the same time. People type them, so few are
/// enough.
const DRY_RUNS_MAX: usize = 8;

/// An invalid option of `ppswctl session`.
#[derive(Debug, thiserror::Error)]
enum OptionError {
    #[error("--{option}: expected an IP address, not {text:?}")]
    Address { option: &'static str, text: String },
    #[error("expected smtp, submission or submissions, not {0:?}")]
    Service(String),
    #[error("--port: expected 1 to 65535, not {0}")]
    Port(u32),
}

/// Explains routes, and starts dry runs.
#[derive(Debug)]
pub struct Explainer {
    front: Arc<FrontEnd>,
    configuration: watch::Receiver<Arc<Configuration>>,
    dry_run_permits: Arc<Semaphore>,
    sts: Option<StsPolicies>,
    local_smtp: Option<SocketAddr>,
}

impl Explainer {
    /// Creates an explainer for the sessions of `front` and this configuration.
    pub fn new(
        front: Arc<FrontEnd>,
        configuration: watch::Receiver<Arc<Configuration>>,
        sts: Option<StsPolicies>,
    ) -> Self {
        Self {
            front,
            configuration,
            dry_run_permits: Arc::new(Semaphore::new(DRY_RUNS_MAX)),
            sts,
            local_smtp: None,
        }
    }

    /// Names the listener of the node's own programs, so that their sessions can be simulated.
    #[must_use]
    pub fn with_local_smtp(self, local_smtp: Option<SocketAddr>) -> Self {
        Self { local_smtp, ..self }
    }

    /// Returns the configuration that this node runs.
    pub fn running(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    /// Returns where mail for an address would go, or what is wrong with the address.
    pub async fn route(
        &self,
        request: &pb::RouteRequest,
        configuration: &Configuration,
    ) -> pb::RouteReply {
        let dns = &*self.front.eval_context.dns;
        let context = MessageContext {
            id: request.message.parse().ok(),
            sender: &request.sender,
            personality: &request.personality,
            label: &request.label,
            ..MessageContext::default()
        };
        let (targets, routing_steps) =
            route::explain(configuration.routes(), dns, &context, &request.address, request.verify)
                .await;

        let sts = match &self.sts {
            Some(sts) if request.tls => sts,
            _ => return wire::route(targets, routing_steps),
        };
        let mut reply = wire::route(targets.clone(), routing_steps);
        tls::add_requirements(TlsPolicySources { dns, sts }, targets, &mut reply).await;
        reply
    }

    /// Starts a dry run.
    ///
    /// # Errors
    /// The request is invalid, or there are too many dry runs.
    pub fn begin_dry_run(
        &self,
        request: &pb::SessionOpen,
        configuration: Arc<Configuration>,
    ) -> Result<Box<dyn DryRun>, String> {
        let mut connection = simulated_connection(request).map_err(|error| error.to_string())?;
        connection.is_at_local_smtp = self.local_smtp == Some(connection.server);
        let permit = Arc::clone(&self.dry_run_permits).try_acquire_owned().map_err(|_| {
            format!("{DRY_RUNS_MAX} simulated sessions are already running here: try again later")
        })?;
        let dry_run =
            dry_run::begin(&self.front, configuration, connection, request.callouts, permit);
        Ok(Box::new(dry_run))
    }
}

/// Builds the connection that the operator describes.
fn simulated_connection(request: &pb::SessionOpen) -> Result<Connection, OptionError> {
    let (service, default_port) = match request.service.as_str() {
        "" | "smtp" => (Service::Smtp, 25),
        "submission" => (Service::Submission, 587),
        "submissions" => (Service::Submissions, 465),
        other => return Err(OptionError::Service(other.to_owned())),
    };
    let client = socket_address("client", &request.client, 0)?;
    let port = match u16::try_from(request.port) {
        Ok(0) => default_port,
        Ok(given) => given,
        Err(_) => return Err(OptionError::Port(request.port)),
    };
    let server = socket_address("server", &request.server, port)?;

    // Clients authenticate only over TLS, so a user implies it. Only the hosts that AUTH EXTERNAL
    // is for may do without, and an operator can type that command in the session.
    let tls = request.tls
        || !request.user.is_empty()
        || !request.certificate.is_empty()
        || service == Service::Submissions;
    Ok(Connection {
        authenticated: if request.user.is_empty() { None } else { Some(request.user.clone()) },
        tls: if tls { Some("assumed".to_owned()) } else { None },
        certificate: client_certificate(&request.certificate),
        ..Connection::new(client, server, service)
    })
}

fn socket_address(option: &'static str, text: &str, port: u16) -> Result<SocketAddr, OptionError> {
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(SocketAddr::new(address.to_canonical(), port)),
        Err(_) => Err(OptionError::Address { option, text: text.to_owned() }),
    }
}

/// Describes a verified certificate for `name`, unless the name is empty.
fn client_certificate(name: &str) -> Option<ClientCertificate> {
    if name.is_empty() {
        return None;
    }
    Some(ClientCertificate {
        subject: format!("CN={name}"),
        names: vec![name.to_ascii_lowercase()],
        verification_error: None,
    })
}
