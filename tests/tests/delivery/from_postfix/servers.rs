//! The two servers that are compared.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    hops::wait_for_listener,
    postfix::{self, Master, Setup},
    wait_for,
};
use regex::Regex;
use serde_json::Value;
use tempfile::TempDir;

use super::world::{POSTFIX, RESOLVER, id_in};

/// Settings that only take the waiting out of a test.
const WITHOUT_DELAYS: &str = "\
in_flow_delay = 0
smtpd_error_sleep_time = 0
smtp_connection_cache_on_demand = no
";

pub(super) trait Server {
    fn address(&self, submission: bool) -> SocketAddr;

    /// Waits until every message has been tried, and returns the ids of those that are still queued.
    fn settle(&self) -> BTreeSet<String>;
}

pub(super) struct Postfix {
    _master: Master,
    dir: TempDir,
}

impl Postfix {
    /// Starts Postfix with a configuration, to which only its paths and its address are added.
    pub(super) fn start(folder: &Path) -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-postfix-").tempdir().unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let (original, etc) = (dir.path().join("original"), dir.path().join("etc"));
        copy(folder, &original);
        let read = |name: &str| fs::read_to_string(folder.join(name));
        let stock = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../target/postfix/usr/share/postfix/master.cf.dist");
        let added =
            || fs::read_to_string(&stock).unwrap() + &read("master.cf.add").unwrap_or_default();
        let master_cf = read("master.cf").unwrap_or_else(|_| added());
        fs::write(original.join("master.cf"), &master_cf).unwrap();
        // A pause between deliveries would make the test take many minutes.
        let main_cf = replaced(&read("main.cf").unwrap(), r"(?m)(_rate_delay *=).*$", "$1 0");
        fs::write(original.join("main.cf"), &main_cf).unwrap();

        copy(&original, &etc);
        let moved = etc.display().to_string();
        for file in fs::read_dir(&etc).unwrap().map(|entry| entry.unwrap().path()) {
            fs::write(
                &file,
                replaced(&fs::read_to_string(&file).unwrap(), r"/etc(/postfix)?\b", &moved),
            )
            .unwrap();
        }
        let settings = format!(
            "{}\n{WITHOUT_DELAYS}inet_interfaces = 127.0.0.1\nproxy_interfaces = {POSTFIX}\n",
            fs::read_to_string(etc.join("main.cf")).unwrap()
        );
        let services = fs::read_to_string(etc.join("master.cf")).unwrap();
        // The fifth field asks for a chroot.
        let services = replaced(&services, r"(?m)^([^#\s]\S*(?:[ \t]+\S+){3}[ \t]+)\S+", "${1}n");
        let services = replaced(&services, r"(?m)^(\w+\s+inet\s)", &format!("{POSTFIX}:$1"));
        let setup = Setup {
            settings: &settings,
            services: &services,
            is_complete: true,
            ..Setup::default()
        };

        fs::write(
            etc.join("resolv.conf"),
            format!("nameserver {}\n", RESOLVER.trim_end_matches(":53")),
        )
        .unwrap();
        let master = setup.start_in(dir.path(), |master| {
            let script = r#"mount --bind "$MAIL_CONFIG/resolv.conf" /etc/resolv.conf && exec "$@""#;
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", script, "sh"]).arg(master);
            command
        });
        // Postfix opens its tables when the first client connects.
        compile_tables(&etc, &format!("{main_cf}\n{master_cf}"));
        let server = Self { _master: master, dir };
        wait_for_listener(server.address(false), &server.log());
        server
    }

    /// Returns the directory with the configuration as a postmaster would import it.
    pub(super) fn original(&self) -> PathBuf {
        self.dir.path().join("original")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.dir.path().join("mail.log")
    }

    fn queue(&self, name: &str) -> Vec<PathBuf> {
        files_below(&self.dir.path().join("queue").join(name))
    }
}

impl Server for Postfix {
    fn address(&self, submission: bool) -> SocketAddr {
        (POSTFIX, if submission { 587 } else { 25 }).into()
    }

    fn settle(&self) -> BTreeSet<String> {
        // An active message can put a bounce into `incoming`, from where it becomes active too.
        let is_idle =
            || ["active", "incoming"].repeat(3).iter().all(|name| self.queue(name).is_empty());
        wait_for("the queue of Postfix", PATIENCE, || is_idle().then_some(()));
        let files = [self.queue("deferred"), self.queue("hold")].concat();
        files
            .iter()
            .filter_map(|file| id_in(&String::from_utf8_lossy(&fs::read(file).unwrap())))
            .collect()
    }
}

/// Runs `postmap` or `postalias` for each indexed table that a configuration names.
fn compile_tables(etc: &Path, configuration: &str) {
    let tables = Regex::new(r"\b(hash|btree):\S*/([\w.-]+)").unwrap();
    let tables: BTreeSet<_> =
        tables.captures_iter(configuration).map(|found| found.extract::<2>().1).collect();
    for [kind, name] in tables {
        let mut command =
            postfix::command(if name.contains("aliases") { "postalias" } else { "postmap" });
        let output = command
            .env("MAIL_CONFIG", etc)
            .arg(format!("{kind}:{}", etc.join(name).display()))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

pub(super) struct Node {
    cluster: Cluster,
}

impl Node {
    pub(super) fn start() -> Self {
        let mut cluster = Cluster::start_with(&["--nodes", "1"]);
        let path = cluster.node_dir(1).join("ppswd.toml");
        let settings = fs::read_to_string(&path).unwrap();
        fs::write(path, settings.replace(&cluster.file.dns.to_string(), RESOLVER)).unwrap();
        cluster.terminate(1);
        cluster.restart(1);
        cluster.wait_ready(1);
        Self { cluster }
    }

    /// Imports a configuration, makes it the node's policy, and returns the policy directory.
    pub(super) fn import(&self, from: &Path) -> PathBuf {
        let (cluster, out) = (&self.cluster, self.cluster.dir().join("config"));
        cluster.ctl_json(&["queue", "drop", "--all", "--reason", "next configuration", "--yes"]);
        fs::remove_dir_all(&out).unwrap();
        let [from, to] = [from, &out].map(|path| path.to_str().unwrap());
        for arguments in [&["import", "postfix", from, "--out", to][..], &["policy", "check", to]] {
            let (code, text) = cluster.ctl(arguments);
            assert_eq!(code, 0, "{arguments:?}: {text}");
        }
        cluster.apply_config();
        // The policy of another site refuses the recent mail, which looks like a wrong push.
        if let Some(rule) = cluster.ctl_json(&["status"])["push_grace"]["rule"].as_u64() {
            cluster.ctl_json(&["queue", "cancel", &rule.to_string()]);
        }
        out
    }
}

impl Server for Node {
    fn address(&self, submission: bool) -> SocketAddr {
        let node = self.cluster.node(1);
        if submission { node.submission } else { node.mx }
    }

    fn settle(&self) -> BTreeSet<String> {
        let ids = |arguments: &[&str]| -> BTreeSet<String> {
            let list = self.cluster.ctl_json(&[&["queue", "list"], arguments].concat());
            let is_tried = |recipient: &Value| {
                recipient["last_error"].as_str().is_some_and(|error| !error.is_empty())
            };
            let rests = |message: &&Value| {
                let mut open = message["recipients"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|one| one["state"] != "delivered");
                arguments.is_empty()
                    || arguments[1] == "held"
                    || open.all(|one| is_tried(one) || one["state"] == "failed")
            };
            list.as_array()
                .unwrap()
                .iter()
                .filter(rests)
                .map(|message| message["id"].as_str().unwrap().to_owned())
                .collect()
        };
        let mut before = None;
        let waiting = wait_for("the queue of the node", PATIENCE, || {
            let resting = &ids(&["--state", "held"]) | &ids(&["--state", "deferred"]);
            let all = Some(ids(&[])).filter(|all| *all == resting);
            std::mem::replace(&mut before, all.clone())
                .filter(|before| Some(before) == all.as_ref())
        });
        waiting.iter().filter_map(|id| id_in(&self.cluster.ctl(&["queue", "cat", id]).1)).collect()
    }
}

fn replaced(text: &str, pattern: &str, replacement: &str) -> String {
    Regex::new(pattern).unwrap().replace_all(text, replacement).into_owned()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Replaces a directory by a copy of another.
pub(super) fn copy(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    for file in files_below(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, fs::read(file).unwrap()).unwrap();
    }
}
