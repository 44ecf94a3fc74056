//! Chooses the policy and tables that a node runs, and warns of their problems.
//!
//! They come from the cluster's active version, or else from the node's own directory. Commands
//! such as `ppswd check` make the same choice without a running node, from what it has left on
//! disk.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_config::NodeConfig;
use ppsw_control::{Plane, expiry, versions::active_files};
use ppsw_policy::Configuration;
use ppsw_smtp::{Certificates, Rules};
use ppsw_soft_state::{
    grace::{CurrentGrace, Grace},
    refresh::Refresher,
};
use tokio::sync::watch;

use super::{
    Failure, Stop,
    live::{Listeners, Live},
    machine,
};

/// How long a start waits to learn which version of policy and tables the cluster runs, before the
/// node uses its own directory. Long enough for several elections.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the configuration to run: the active version of the cluster, or else the node's own
/// directory.
pub(super) async fn configured(
    config: &NodeConfig,
    plane: &Plane,
    live: &Live,
) -> Result<watch::Receiver<Arc<Configuration>>, Failure> {
    live.set_listeners(Listeners::of(config));
    if let Some(warning) = config.unused_listeners() {
        tracing::warn!("{warning}");
    }

    // Wait until the control plane knows whether a pushed version applies to this node.
    loop {
        let runs_version = tokio::select! {
            runs_version = plane.settled() => runs_version,
            why = plane.removed() => return Err(Stop::Removed(why).into()),
            why = plane.failed() => return Err(Stop::of_plane(config, plane, &why)),
            // A node that has never run a version and cannot reach the others uses its own
            // directory until it learns of a version. This is safe: without a majority, it is not
            // ready and accepts no mail.
            () = tokio::time::sleep(VERSION_TIMEOUT) => {
                if plane.has_version() {
                    tracing::warn!("waiting for the active version of policy and tables: {}", plane.not_ready().join("; "));
                    continue;
                }
                false
            }
        };
        match live.watch() {
            Some(current) if runs_version => return Ok(current),
            _ => break,
        }
    }

    let configuration = load_own_directory(config).await?;
    live.activate_own_directory(configuration);
    live.watch().ok_or_else(|| "no policy is loaded".into())
}

/// Reloads the node's own directory, unless the cluster has an active version.
pub(super) async fn reload(config: &NodeConfig, plane: &Plane, live: &Live) {
    if plane.runs_version() {
        tracing::info!(
            "this node runs the pushed version of policy and tables, not its own directory; use `ppswctl policy push`"
        );
        return;
    }
    match load_own_directory(config).await {
        Ok(configuration) => {
            live.activate_own_directory(configuration);
            tracing::info!("configuration reloaded");
        }
        Err(error) => {
            tracing::error!(%error, "cannot reload the configuration; keeping the old one")
        }
    }
}

async fn load_own_directory(config: &NodeConfig) -> Result<Arc<Configuration>, Failure> {
    let directory = config.config.clone();
    let load = move || {
        let configuration = ppsw_policy_dir::load(&directory)?;
        // A directory has no `--allow-open-relay`, and open rules may be intended where strangers
        // cannot connect. The node's status warns of them.
        configuration.allow_open_relay(configuration.has_open_rules());
        Ok::<_, Vec<_>>(configuration)
    };
    match ppsw_sys::blocking::run(load).await {
        Ok(configuration) => Ok(configuration),
        Err(reports) => {
            let errors: Vec<String> = reports.iter().map(|report| format!("{report:?}")).collect();
            let dir = config.config.display();
            Err(format!("{} errors in {dir}:\n{}", errors.len(), errors.join("\n")).into())
        }
    }
}

/// Returns the version that the node ran last, or else its own directory, unless it has errors.
fn last_configuration(config: &NodeConfig) -> std::io::Result<Option<Arc<Configuration>>> {
    Ok(match active_files(&config.data)? {
        Some(files) => Configuration::from_files(&files).ok(),
        None => ppsw_policy_dir::load(&config.config).ok(),
    })
}

/// Names the transports and settings for which a node starts programs. The node need not run.
///
/// # Errors
/// The policy cannot be read.
pub fn programs(config: &NodeConfig) -> Result<Vec<String>, Failure> {
    let configuration = last_configuration(config)?;
    let configuration = configuration.ok_or("the policy has errors; run `ppswd check`")?;
    Ok(machine::programs(config, &configuration))
}

/// Returns warnings about the listeners, certificates and users that the policy needs.
///
/// `path` is the node's settings file. The node need not be running: the policy is the version that
/// it ran last, or else its own directory.
#[must_use]
pub fn service_warnings(
    config: &NodeConfig,
    path: &Path,
    certificates: Option<&Certificates>,
) -> Vec<String> {
    if config.witness {
        return config.unused_listeners().into_iter().collect();
    }
    let mut warnings = Vec::new();
    // The caller reports errors in the directory, and a version with errors never became active.
    let configuration = match last_configuration(config) {
        Ok(configuration) => configuration,
        Err(error) => {
            warnings.push(format!(
                "cannot read the active version, so listeners without a personality and missing \
                 certificates are not reported: {error}"
            ));
            None
        }
    };

    let mut login_names = BTreeSet::new();
    if let Some(configuration) = configuration {
        let reasons = Listeners::of(config).unconfigured(&configuration).reasons;
        warnings.extend(reasons.iter().map(|why| format!("the node will not be ready: {why}")));
        warnings.extend(machine::program_warnings(config, &configuration, path));
        login_names = configuration.submission_names();
    }
    if let Some(certificates) = certificates {
        warnings.extend(certificate_warnings(certificates, &login_names));
    }
    warnings
}

/// Returns warnings about the certificates that mail clients see. Users log in at
/// `login_names`.
fn certificate_warnings(
    certificates: &Certificates,
    login_names: &BTreeSet<String>,
) -> Vec<String> {
    let now = SystemClock.now();
    let report = certificates.report(&BTreeSet::new(), now);
    let problems = report.iter().filter_map(|info| expiry::warning(info, now));
    // Only a running node knows the certificates of the cluster.
    let missing = login_names.iter().filter(|name| !certificates.has(name)).map(|name| {
        format!(
            "nobody can log in at {name} unless `ppswctl certificates list` shows that name, \
             because this node has no {name}.pem with its {name}.key"
        )
    });
    problems.chain(missing).collect()
}

/// Logs the [`certificate_warnings`]. Also warns if the policy asks for client certificates, but
/// there is no CA that could have signed them.
pub(super) fn warn_of_certificates(configuration: &Configuration, certificates: &Certificates) {
    for warning in certificate_warnings(certificates, &configuration.submission_names()) {
        tracing::warn!("{warning}");
    }
    if configuration.asks_certificates() && !certificates.know_clients() {
        tracing::warn!(
            "tls_try_verify_hosts has no effect: the certificate directory has no clients.pem with CA certificates"
        );
    }
}

/// The configuration that is active now.
pub(super) struct CurrentRules {
    pub(super) refresher: Arc<Refresher>,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
    /// The grace periods after changes, in which new refusals are only temporary.
    pub(super) grace: CurrentGrace,
}

impl Rules for CurrentRules {
    fn refresher(&self) -> Option<Arc<Refresher>> {
        Some(Arc::clone(&self.refresher))
    }

    fn current(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    fn grace(&self) -> Option<Arc<Grace>> {
        self.grace.get()
    }
}
