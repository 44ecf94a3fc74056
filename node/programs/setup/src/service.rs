//! Checks and starts the node's systemd unit.

use std::path::Path;

use ppsw_sys::{
    Failure,
    sandbox::{Sandbox, UNIT},
};

use super::{
    settings,
    shell::{say, systemctl},
};

/// Checks that we run as root and that the unit is installed, and sets the umask for later steps.
pub(super) fn check_machine() -> Result<(), Failure> {
    const OTHERWISE: &str = "or write a ppswd.toml and name it with --config";
    if !rustix::process::geteuid().is_root() {
        return Err(format!("expected to run as root: use sudo, {OTHERWISE}").into());
    }
    if Sandbox::of_node(Path::new(settings::PATH)).is_none() {
        return Err(format!(
            "expected systemd to have the unit {UNIT} for {}: install the package, {OTHERWISE}",
            settings::PATH
        )
        .into());
    }
    // The service has to read the settings, however strict root's own mask is.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    Ok(())
}

pub(super) fn is_running() -> bool {
    systemctl(&["is-active", UNIT]).is_ok()
}

pub(super) fn start() -> Result<(), Failure> {
    let was_running = is_running();
    systemctl(&["enable", "--now", UNIT]).map_err(|error| {
        format!(
            "{error}\n`journalctl -u ppswd` has the reason. Correct that, and repeat this command"
        )
    })?;
    if was_running {
        say(&format!("{UNIT} is already running. If you have changed its settings, restart it."));
    } else {
        say(&format!("Started {UNIT}, which also starts at boot."));
    }
    Ok(())
}
