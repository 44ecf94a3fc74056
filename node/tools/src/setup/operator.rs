//! Lets root use `ppswctl` on this machine.

use std::{fs, io, path::Path, process::Command, time::Duration};

use ppsw_base::NodeId;
use ppsw_config::{NODE_CONFIG_BYTES_MAX, NodeConfig};
use ppsw_control::{identity::AddressBook, make_credential, pki::Role};
use ppsw_sys::{Failure, files};

use super::shell::{CommandError, output, say};

pub(super) const ADMIN: &str = "/etc/ppswd/admin";

/// Ten years, like the credentials that `init` creates.
const LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Moves away a credential that the cluster refuses, such as that of an earlier installation.
pub(super) fn set_aside_if_refused(config: &NodeConfig, node: NodeId) {
    if !files::exists(Path::new(ADMIN)) || ctl(config, &["tables", "versions"]).is_ok() {
        return;
    }
    let aside = format!("{ADMIN}.before-node-{node}");
    match fs::rename(ADMIN, &aside) {
        Ok(()) => say(&format!("Moved {ADMIN} to {aside}, because it does not work here.")),
        Err(error) => {
            say(&format!("Warning: {ADMIN} does not work, and cannot be moved: {error}."))
        }
    }
}

/// Creates an administrator's credential, unless there is one. This gives root no new power,
/// because root can read the key of the CA anyway.
pub(super) fn create_credential(config: &NodeConfig, node: NodeId) {
    let folder = Path::new(ADMIN);
    if files::exists(&folder.join("key.pem")) {
        return say(&format!("Kept the credential in {ADMIN}."));
    }
    let name = format!("root@node-{node}");
    match make_credential(&config.data, &name, Role::Admin, Some(LIFETIME), folder) {
        Ok(()) => say(&format!("Created the administrator's credential {name} in {ADMIN}.")),
        Err(error) => say(&format!("Warning: root has no credential for ppswctl here: {error}.")),
    }
}

/// Returns the control addresses of the other members.
pub(super) fn other_nodes(config: &NodeConfig) -> io::Result<Vec<String>> {
    let own = config.control.to_string();
    let members = AddressBook::load(&config.data)?.members.into_iter();
    Ok(members.map(|member| member.control).filter(|address| *address != own).collect())
}

/// Writes `~/.config/ppswctl.toml` with the addresses of all nodes, unless that file exists.
pub(super) fn write_settings(config: &NodeConfig) -> Result<(), Failure> {
    let path = std::env::home_dir().unwrap_or_else(|| "/root".into()).join(".config/ppswctl.toml");
    let own = config.control.to_string();
    let shown = path.display();
    if files::exists(&path) {
        let found = files::read(&path, NODE_CONFIG_BYTES_MAX).unwrap_or_default();
        if !String::from_utf8_lossy(&found).contains(&own) {
            say(&format!(
                "Kept {shown}. If that is for another cluster, give ppswctl `--address {own} --credentials {ADMIN}`."
            ));
        }
        return Ok(());
    }

    let mut addresses = vec![own];
    addresses.extend(other_nodes(config)?);
    let text = format!("address = {}\ncredentials = \"{ADMIN}\"\n", toml::Value::from(addresses));
    files::write(&path, text.as_bytes())
        .map_err(|error| format!("cannot write {shown}: {error}"))?;
    say(&format!("Wrote {shown}."));
    Ok(())
}

/// Runs `ppswctl` against this node as the administrator, and returns its output.
pub(super) fn ctl(config: &NodeConfig, arguments: &[&str]) -> Result<String, CommandError> {
    let address = config.control.to_string();
    output(ppswctl().args(["--address", &address, "--credentials", ADMIN]).args(arguments))
}

/// Prefers the program beside this one, which has the same version.
pub(super) fn ppswctl() -> Command {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name("ppswctl"));
    Command::new(beside.filter(|path| files::exists(path)).unwrap_or_else(|| "ppswctl".into()))
}
