//! `balancer config --install`: gives the configuration to the BIRD of this machine.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use super::ORIGIN;
use crate::{Failure, address};

pub(super) const PATH: &str = "/etc/bird/bird.conf";

/// The file that Debian's package copies to `PATH`.
const PACKAGED: &str = "/usr/share/bird2/bird.conf";

#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error("cannot write {PATH}: {0}. Install BIRD 2 first, and run this command as root")]
    Write(#[from] io::Error),
    #[error(
        "{PATH} has settings of your own, on which this machine's routes may depend. Run the \
         command without --install and merge its output into that file, or move the file away"
    )]
    Foreign,
    #[error("{PATH} is written, but `systemctl reload-or-restart bird` failed: {0}")]
    Reload(String),
}

impl From<InstallError> for Failure {
    fn from(error: InstallError) -> Self {
        Self::Refused(error.to_string())
    }
}

pub(super) fn for_bird(text: &str) -> Result<(), Failure> {
    let path = Path::new(PATH);
    if path.exists() {
        let packaged = address::read(Path::new(PACKAGED)).ok();
        if !is_replaceable(&address::read(path)?, packaged.as_deref()) {
            return Err(InstallError::Foreign.into());
        }
    }
    write(path, text)?;
    Ok(reload()?)
}

fn is_replaceable(found: &str, packaged: Option<&str>) -> bool {
    // A shell empties the file if a command whose output goes there fails.
    found.is_empty() || found.starts_with(&format!("# {ORIGIN}")) || Some(found) == packaged
}

fn write(path: &Path, text: &str) -> Result<(), InstallError> {
    ppsw_control::write_public_file(path, text.as_bytes())?;
    // BIRD reads the file as its own user, whatever the umask of root is.
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o644))?)
}

fn reload() -> Result<(), InstallError> {
    let mut systemctl = Command::new("systemctl");
    systemctl.args(["reload-or-restart", "bird"]).stdin(Stdio::null());
    match systemctl.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(InstallError::Reload(status.to_string())),
        Err(error) => Err(InstallError::Reload(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_file_and_that_of_the_package_are_replaced() {
        let packaged = Some("protocol device {}\n");
        assert!(is_replaceable("protocol device {}\n", packaged));
        assert!(is_replaceable(&format!("# {ORIGIN} for node 1.\n"), None));
        assert!(!is_replaceable("protocol device {}\nprotocol ospf {}\n", packaged));
        assert!(!is_replaceable(&format!("protocol ospf {{}}\n# {ORIGIN}\n"), packaged));
    }
}
