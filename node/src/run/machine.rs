//! Compares the settings with the machine: its addresses, its users, and the node's systemd unit.

use std::{os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use ppsw_config::NodeConfig;
use ppsw_policy::Configuration;
use ppsw_sys::{
    net::{self, BindError},
    program::user::User,
    sandbox::{Access, Sandbox},
};
use tokio::time::{sleep, timeout};

/// How long one start waits for the addresses. It then fails, so that somebody who has mistyped an
/// address is told, and systemd starts the node again.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);
const ADDRESS_POLL_PERIOD: Duration = Duration::from_millis(250);

/// The permission bits that let the group or everybody else write.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// Waits until the machine has all addresses of the node. Call this before the node joins its Raft
/// groups, so that repeated failures to start do not disturb them.
pub(super) async fn wait_for_addresses(config: &NodeConfig) -> Result<(), BindError> {
    let Err(missing) = check_addresses(config) else { return Ok(()) };
    tracing::warn!(address = %missing.address.ip(), "no interface has this address; waiting for it");

    let all_available = async {
        while check_addresses(config).is_err() {
            sleep(ADDRESS_POLL_PERIOD).await;
        }
    };
    timeout(ADDRESS_TIMEOUT, all_available).await.or_else(|_| check_addresses(config))
}

fn check_addresses(config: &NodeConfig) -> Result<(), BindError> {
    config.addresses().try_for_each(net::check_available)
}

/// Returns the user as which the unit runs the node, unless that is root or unknown.
fn service_user(unit: &Sandbox) -> Option<User> {
    User::find(Some(unit.user()?), 0).ok()
}

/// Returns a warning for each problem that would keep the node from running under its systemd
/// unit. There are none unless that unit uses the settings file `path`.
#[must_use]
pub fn obstacles(config: &NodeConfig, path: &Path) -> Vec<String> {
    let Some(unit) = Sandbox::of_node(path) else { return Vec::new() };
    let mut warnings = unit.forbidden(config.paths());
    let Some(user) = service_user(&unit) else { return warnings };

    for (setting, path, access) in config.paths() {
        if access == Access::Write && !may_write(&user, path) {
            let name = &user.name;
            let path = path.display();
            warnings.push(format!(
                "`{setting}` is {path}, which does not belong to the node's user; if its disk is \
                 mounted, run `install -d -m 750 -o {name} {path}`"
            ));
        }
    }
    if let Err(error) = check_addresses(config) {
        warnings.push(error.to_string());
    }
    warnings
}

/// Whether the user owns the directory, or the one in which it would be created. A directory that
/// others may write to gets the benefit of the doubt.
fn may_write(user: &User, path: &Path) -> bool {
    let Some(dir) = path.ancestors().find_map(|dir| dir.metadata().ok()) else { return true };
    dir.uid() == user.uid || dir.mode() & WRITABLE_BY_OTHERS != 0
}

/// Names the transports and settings for which the node starts programs.
pub(super) fn programs(config: &NodeConfig, configuration: &Configuration) -> Vec<String> {
    let mut programs = Vec::new();
    if !config.witness {
        let pipes = configuration.routes().pipes();
        programs.extend(pipes.map(|name| format!("the transport {name:?}")));
    }
    for source in &config.table_source {
        programs.push(format!("the source of the table {:?}", source.table));
    }
    if config.acme_dns_command.is_some() {
        programs.push("`acme_dns_command`".to_owned());
    }
    programs
}

/// Names the programs that cannot start, because the runner is not enabled, or because their user
/// is unknown or not permitted. The runner (`ppswd-runner.socket`) starts programs for the node.
pub(super) fn program_warnings(
    config: &NodeConfig,
    configuration: &Configuration,
    path: &Path,
) -> Vec<String> {
    let Some(unit) = Sandbox::of_node(path).filter(Sandbox::has_runner) else { return Vec::new() };
    let Some(node_user) = service_user(&unit) else { return Vec::new() };

    let mut warnings = Vec::new();
    for (transport, user, via) in configuration.routes().pipe_users() {
        let permitted = match User::find(Some(user), node_user.uid) {
            Ok(found) if found.uid == node_user.uid => Ok(()),
            Ok(_) => config.permit_pipe_user(user),
            Err(why) => Err(why),
        };
        let Err(why) = permitted else { continue };
        // Only the cluster knows which node a name stands for.
        let condition = via.map(|node| format!(" if this node is {node:?}")).unwrap_or_default();
        warnings.push(format!("the transport {transport:?} defers its mail{condition}: {why}"));
    }

    let programs = programs(config, configuration);
    if !programs.is_empty() && !unit.starts_runner() {
        warnings.push(format!(
            "the runner is not enabled, so this node cannot start programs for {}; if it should, run \
             `systemctl enable --now ppswd-runner.socket`",
            programs.join(", ")
        ));
    }
    warnings
}
