//! A saslauthd that knows one user, `anna`, with the password `secret`. Like PAM, it ignores realms.

use std::{fs, os::unix::net::UnixStream, process::Command};

use tempfile::TempDir;

use super::{START, open_directory};
use crate::{process::GroupGuard, wait_for};

/// The hash is from `openssl passwd -5 -salt salt secret`.
const PASSWD: &str =
    "anna:$5$salt$kpa26zwgX83BPSR8d7w93OIXbFt/d3UOTZaAu5vsTM6:1234:1234::/:/bin/false\n";

/// Runs in a mount namespace, so that the accounts of this machine play no part.
const SCRIPT: &str = r#"mount --bind "$0/passwd" /etc/passwd && exec /usr/sbin/saslauthd -d -n 1 -a getpwent -m "$0""#;

pub struct Saslauthd {
    _process: GroupGuard,
    dir: TempDir,
}

impl Saslauthd {
    pub fn start() -> Self {
        let dir = open_directory("saslauthd");
        fs::write(dir.path().join("passwd"), PASSWD).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c", SCRIPT]).arg(dir.path());
        let process = GroupGuard::spawn(&mut command, &dir.path().join("log"));
        let server = Self { _process: process, dir };
        wait_for("saslauthd", START, || UnixStream::connect(server.socket()).ok());
        server
    }

    pub fn socket(&self) -> String {
        self.dir.path().join("mux").display().to_string()
    }
}
