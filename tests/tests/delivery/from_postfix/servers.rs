//! The Postfix that is compared with a node.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    cluster::PATIENCE,
    folders::{copy, files_below},
    hops::wait_for_listener,
    postfix::{self, Master, Setup},
    wait_for,
};
use regex::Regex;
use tempfile::TempDir;

use crate::comparison::{
    Server,
    world::{PEER, RESOLVER, id_in},
};

/// Settings that only take the waiting out of a test.
const WITHOUT_DELAYS: &str = "\
in_flow_delay = 0
smtpd_error_sleep_time = 0
smtp_connection_cache_on_demand = no
";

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
            "{}\n{WITHOUT_DELAYS}inet_interfaces = 127.0.0.1\nproxy_interfaces = {PEER}\n",
            fs::read_to_string(etc.join("main.cf")).unwrap()
        );
        let services = fs::read_to_string(etc.join("master.cf")).unwrap();
        // The fifth field asks for a chroot.
        let services = replaced(&services, r"(?m)^([^#\s]\S*(?:[ \t]+\S+){3}[ \t]+)\S+", "${1}n");
        let services = replaced(&services, r"(?m)^(\w+\s+inet\s)", &format!("{PEER}:$1"));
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
        (PEER, if submission { 587 } else { 25 }).into()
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

fn replaced(text: &str, pattern: &str, replacement: &str) -> String {
    Regex::new(pattern).unwrap().replace_all(text, replacement).into_owned()
}
