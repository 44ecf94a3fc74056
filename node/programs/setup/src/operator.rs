//! Lets root use `ppswctl` on this machine.

use std::{fs, io, path::Path, process::Command, time::Duration};

use ppsw_base::NodeId;
use ppsw_config::{NODE_CONFIG_BYTES_MAX, NodeConfig};
use ppsw_control::{identity::AddressBook, make_credential, pki::Role};
use ppsw_sys::{Failure, files};

use super::shell::{CommandError, output, say};

/// The directory with the administrator's credential.
pub(super) const ADMIN_DIR: &str = "/etc/ppswd/admin";

/// Ten years, like the credentials that `init` creates.
const CREDENTIAL_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Moves away a credential that the cluster refuses, such as that of an earlier installation.
pub(super) fn set_aside_if_refused(config: &NodeConfig, node: NodeId) {
    if !files::exists(Path::new(ADMIN_DIR)) {
        return;
    }
    // The query only tests whether the cluster accepts the credential.
    let Err(error) = run_ppswctl(config, &["tables", "versions"]) else { return };
    if !shows_bad_credential(&error) {
        return say(&format!(
            "Warning: the credential in {ADMIN_DIR} could not be tested. {error}"
        ));
    }
    let aside = format!("{ADMIN_DIR}.before-node-{node}");
    match fs::rename(ADMIN_DIR, &aside) {
        Ok(()) => say(&format!("Moved {ADMIN_DIR} to {aside}, because it does not work here.")),
        Err(error) => {
            say(&format!("Warning: {ADMIN_DIR} does not work, and cannot be moved: {error}."))
        }
    }
}

/// Whether `ppswctl` was refused (exit code 1) or could not read its credential (2). Other failures,
/// such as a timeout, say nothing about the credential.
const fn shows_bad_credential(error: &CommandError) -> bool {
    matches!(error, CommandError::Failed { code: Some(1 | 2), .. })
}

/// Creates an administrator's credential, unless there is one. This gives root no new power,
/// because root can read the key of the CA anyway.
pub(super) fn create_credential(config: &NodeConfig, node: NodeId) {
    let folder = Path::new(ADMIN_DIR);
    if files::exists(&folder.join("key.pem")) {
        return say(&format!("Kept the credential in {ADMIN_DIR}."));
    }
    let name = format!("root@node-{node}");
    match make_credential(&config.data, &name, Role::Admin, Some(CREDENTIAL_LIFETIME), folder) {
        Ok(()) => say(&format!("Created the administrator's credential {name} in {ADMIN_DIR}.")),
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
    let path_text = path.display();
    if files::exists(&path) {
        let content = files::read(&path, NODE_CONFIG_BYTES_MAX).unwrap_or_default();
        if !String::from_utf8_lossy(&content).contains(&own) {
            say(&format!(
                "Kept {path_text}. If that is for another cluster, give ppswctl `--address {own} --credentials {ADMIN_DIR}`."
            ));
        }
        return Ok(());
    }

    let mut addresses = vec![own];
    addresses.extend(other_nodes(config)?);
    let text =
        format!("address = {}\ncredentials = \"{ADMIN_DIR}\"\n", toml::Value::from(addresses));
    files::write(&path, text.as_bytes())
        .map_err(|error| format!("cannot write {path_text}: {error}"))?;
    say(&format!("Wrote {path_text}."));
    Ok(())
}

/// Runs `ppswctl` against this node as the administrator, and returns its output.
pub(super) fn run_ppswctl(config: &NodeConfig, arguments: &[&str]) -> Result<String, CommandError> {
    let address = config.control.to_string();
    output(
        ppswctl_command().args(["--address", &address, "--credentials", ADMIN_DIR]).args(arguments),
    )
}

/// Returns a command for `ppswctl`. It prefers the one beside this program, whose version matches.
pub(super) fn ppswctl_command() -> Command {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name("ppswctl"));
    Command::new(beside.filter(|path| files::exists(path)).unwrap_or_else(|| "ppswctl".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_cluster_says_nothing_about_a_credential() {
        for (script, is_bad) in [("exit 1", true), ("exit 3", false), ("exit 4", false)] {
            let error = output(Command::new("sh").args(["-c", script])).unwrap_err();
            assert_eq!(shows_bad_credential(&error), is_bad, "{script}");
        }
    }
}
