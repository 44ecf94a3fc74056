//! A single node of either release, which is set up and operated with that release's programs.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, Instant},
};

use ppsw_tests::{
    cluster::{PATIENCE, http_status},
    poll,
    process::Guard,
    wait_for, watch_for,
};
use serde_json::Value;

use crate::release::Release;

/// Each listener has the port of its service plus this number, and expects a PROXY header.
pub(crate) const PORT_OFFSET: u16 = 3_000;

pub(crate) const HTTP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2580);

/// A node looks for the ends of locks and suspensions each second.
const WAKE_UP_PATIENCE: Duration = Duration::from_secs(10);

/// A node also looks for changed routes each second, and nothing shows when it has done so.
const WAKE_UP_SILENCE: Duration = Duration::from_secs(3);

const SETTINGS: &str = r#"
name = "node.ppswitch.example"
data = "data"
log = "log"
config = "config"
certificates = "certs"
control = "127.0.0.1:2590"
http = "127.0.0.1:2580"
dns = ["127.0.0.1:53"]
local_smtp = "127.0.0.1:3026"
sts_ca_file = "certs/clients.pem"
threads = 2
listener = [
    { service = "smtp", address = "127.0.0.1:3025", proxy_from = ["127.0.0.1/32"] },
    { service = "submission", address = "127.0.0.1:3587", proxy_from = ["127.0.0.1/32"] },
    { service = "submissions", address = "127.0.0.1:3465", proxy_from = ["127.0.0.1/32"] },
    { service = "smtp", address = "127.0.0.1:3026" },
]
"#;

/// Keeps its arguments, its environment and its input in a file, and then acts as the list program.
const LIST_PROGRAM: &str = r#"#!/bin/sh
run=$(dirname "$0")
input=$(mktemp -p "$run")
cat >"$input"
{ echo "$RECIPIENT"; echo "$@"; env | sort; cat "$input"; } >"$(mktemp -p "$run/piped")"
exec "$run/ppswd" explode-list <"$input"
"#;

pub(crate) struct Node {
    ppswctl: PathBuf,
    dir: PathBuf,
    _process: Guard,
}

/// A recipient for whom a message is still queued.
#[derive(PartialEq)]
pub(crate) struct Waiting {
    pub(crate) id: String,
    pub(crate) sender: String,
    pub(crate) recipient: String,
    /// The state, and the reason for it.
    pub(crate) why: String,
    /// Roughly when the next attempt is due.
    pub(crate) next_retry: &'static str,
}

impl Node {
    /// Starts a node in a folder that has `config` and `certs`, and waits until it is ready.
    pub(crate) fn start(release: &Release, dir: &Path) -> Self {
        Self::start_with(release, dir, "")
    }

    /// Like [`Self::start`], with more lines for `ppswd.toml`.
    pub(crate) fn start_with(release: &Release, dir: &Path, settings: &str) -> Self {
        let ppswd = release.programs.join("ppswd");
        fs::write(dir.join("ppswd.toml"), [SETTINGS, settings].concat()).unwrap();
        fs::write(dir.join("relay-password"), "secret").unwrap();
        fs::write(dir.join("list-program"), LIST_PROGRAM).unwrap();
        fs::set_permissions(dir.join("list-program"), PermissionsExt::from_mode(0o755)).unwrap();
        std::os::unix::fs::symlink(&ppswd, dir.join("ppswd")).unwrap();
        for folder in ["log", "piped"] {
            fs::create_dir(dir.join(folder)).unwrap();
        }
        let config = dir.join("ppswd.toml");
        let mut init = Command::new(&ppswd);
        let output = init.args(["init", "--config"]).arg(&config).current_dir(dir).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{}: {output:?}", ppswd.display());

        let log = dir.join("log/process.log");
        let mut run = Command::new(&ppswd);
        run.args(["run", "--die-with-parent", "--config"]).arg(&config).env("TZ", "UTC");
        let mut process = Guard::spawn(&mut run, &log);
        watch_for("the node to be ready", PATIENCE, || {
            assert!(process.alive(), "the node has ended: {}", fs::read_to_string(&log).unwrap());
            (http_status(HTTP, "/readyz") == Some(200)).then_some(())
        });
        // A new node may be ready before it has enabled its features, and `status` does not show that.
        watch_for("the node to enable its features", PATIENCE, || {
            fs::read_to_string(&log).unwrap().contains("feature_level=").then_some(())
        });
        Self { ppswctl: release.programs.join("ppswctl"), dir: dir.to_owned(), _process: process }
    }

    /// Runs `ppswctl` in the policy directory. The command line is split as a shell would split it.
    pub(crate) fn ctl(&self, line: &str) -> Output {
        let script = format!("exec \"$0\" --address 127.0.0.1:2590 --credentials ../admin {line}");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(&self.ppswctl).current_dir(self.dir.join("config"));
        command.output().unwrap()
    }

    /// Runs a command that only serves the test. A busy node may need several attempts.
    pub(crate) fn json(&self, line: &str) -> Value {
        let mut last = None;
        poll(PATIENCE, || {
            let output = last.insert(self.ctl(&format!("--json {line}")));
            output.status.success().then_some(())
        });
        let output = last.unwrap();
        assert!(output.status.success(), "ppswctl {line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Ends the grace period of a push. Whether one begins depends on a sample that is limited in time.
    pub(crate) fn end_grace(&self) {
        if let Some(rule) = self.json("status")["push_grace"]["rule"].as_u64() {
            self.json(&format!("queue cancel {rule}"));
        }
    }

    /// Cancels the rules that have this reason, and returns their number.
    pub(crate) fn cancel_rules(&self, reason: &str) -> usize {
        let rules = self.json("queue rules");
        let mut rules = Vec::from_iter(rules.as_array().unwrap());
        rules.retain(|rule| rule["reason"] == reason);
        for rule in &rules {
            self.json(&format!("queue cancel {}", rule["id"]));
        }
        rules.len()
    }

    /// Waits until no mail waits for a lock or a suspension, and a push has had time to wake mail.
    /// If some still waits, the next look shows it.
    pub(crate) fn await_wake_ups(&self) {
        let mut previous = Vec::new();
        let mut changed_at = Instant::now();
        poll(WAKE_UP_PATIENCE, || {
            let asked_at = Instant::now();
            let waiting = self.settle(Duration::ZERO);
            if waiting != previous {
                previous = waiting;
                changed_at = Instant::now();
            }
            let is_silent = asked_at >= changed_at + WAKE_UP_SILENCE;
            (is_silent && !previous.iter().any(Waiting::is_paused)).then_some(())
        });
    }

    /// Waits until every message has been tried, and returns the recipients that remain.
    pub(crate) fn settle(&self, next_retry_min: Duration) -> Vec<Waiting> {
        // A listing is no snapshot: it can miss both a message and the bounce that replaces it.
        let mut previous = None;
        let what = format!("the queue to come to rest; see {}", self.dir.display());
        wait_for(&what, PATIENCE, || {
            let current = resting(&self.json("queue list"), next_retry_min);
            if current.is_some() && current == previous {
                return current;
            }
            previous = current;
            None
        })
    }
}

impl Waiting {
    fn is_paused(&self) -> bool {
        self.why.contains("suspended") || self.why.contains("locked")
    }
}

/// Returns the open recipients of a listing, or `None` if an attempt is still to come for one.
fn resting(listing: &Value, next_retry_min: Duration) -> Option<Vec<Waiting>> {
    let now = jiff::Timestamp::now();
    let soon = now + next_retry_min;
    let mut waiting = Vec::new();
    for message in listing.as_array().unwrap() {
        let before = waiting.len();
        for recipient in message["recipients"].as_array().unwrap() {
            if recipient["state"] == "delivered" || recipient["state"] == "failed" {
                continue;
            }
            let is_held = message["state"] == "held" || recipient["held"] == true;
            let next_retry: Option<jiff::Timestamp> = text(&recipient["next_retry"]).parse().ok();
            let why = if is_held {
                format!("held: {}", text(&message["reason"]))
            } else {
                let error = text(&recipient["last_error"]);
                if error.is_empty() || next_retry? < soon {
                    return None;
                }
                format!("{}: {error}", text(&recipient["state"]))
            };
            waiting.push(Waiting {
                id: text(&message["id"]).to_owned(),
                sender: text(&message["sender"]).to_owned(),
                recipient: text(&recipient["address"]).to_owned(),
                why,
                next_retry: roughly(next_retry.filter(|_| !is_held), now),
            });
        }
        if waiting.len() == before {
            return None;
        }
    }
    Some(waiting)
}

/// The limits are far from all intervals of the policies, so the duration of a run does not matter.
fn roughly(next_retry: Option<jiff::Timestamp>, now: jiff::Timestamp) -> &'static str {
    match next_retry.map(|time| time.duration_since(now).as_mins()) {
        None => "never",
        Some(..30) => "within half an hour",
        Some(30..240) => "within four hours",
        Some(_) => "in more than four hours",
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
