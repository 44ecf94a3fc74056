//! `deploy/microsoft365` and the other ways to deliver to Microsoft 365, against `tests/web/microsoft.py`.

mod gateway;
mod logins;

use std::{fs, net::TcpStream, path::PathBuf, process::Command};

use ppsw_tests::{cluster::PATIENCE, process::Guard, sink::field, wait_for, web::Authority};
use serde_json::Value;
use tempfile::TempDir;

const TENANT: &str = "127.30.36.1";
const SUBMISSION: &str = "127.30.36.2";
const INTERNET: &str = "127.30.36.3";
const ENTRA: &str = "127.30.36.4";

/// The imitation of Microsoft's services, and a CA that it trusts.
struct Microsoft {
    authority: Authority,
    _process: Guard,
    dir: TempDir,
}

impl Microsoft {
    fn start() -> Self {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("a public CA"));
        authority.store(&dir.path().join("ca.pem"));
        let names = ["*.mail.protection.outlook.com", SUBMISSION, ENTRA];
        authority.issue_for_servers(dir.path(), "server", &names);
        let mut command = Command::new("/usr/bin/python3");
        command.arg(super::root().join("tests/web/microsoft.py")).arg(dir.path());
        let process = Guard::spawn(&mut command, &dir.path().join("log"));
        wait_for("the mock", PATIENCE, || TcpStream::connect((ENTRA, 443)).ok());
        Self { authority, _process: process, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn seen(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.path("seen")).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits until the message with this subject has arrived in `count` transactions.
    fn received(&self, subject: &str, count: usize) -> Vec<Value> {
        wait_for(subject, PATIENCE, || {
            let mut seen = self.seen();
            seen.retain(|it| header(it, "Subject").is_some_and(|found| found.ends_with(subject)));
            (seen.len() >= count).then_some(seen)
        })
    }
}

fn header(message: &Value, name: &str) -> Option<String> {
    field(message["content"].as_str()?.as_bytes(), name)
}
