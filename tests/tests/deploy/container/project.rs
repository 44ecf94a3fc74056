//! Runs a copy of `deploy/container/compose.yaml` with Compose, against the API of Podman.

use std::{
    fs::{self, File},
    io,
    path::Path,
    process::Command,
};

use ppsw_tests::{cluster::PATIENCE, process::Guard, wait_for};
use serde_json::{Map, json};

use crate::{
    good,
    podman::{Podman, limits},
    root, yaml,
};

pub(super) struct Project<'a> {
    pub(super) podman: &'a Podman,
    _api: Guard,
    /// The output of each container of the sink. An open file outlives its container.
    sink_logs: Vec<(String, File)>,
}

/// Returns the name of a service's container.
pub(super) fn container(service: &str) -> String {
    format!("ppswitch-{service}-1")
}

/// Makes a substitute for a public image from this machine's program, with the same defaults.
fn substitute(podman: &Podman, image: &str) {
    let (program, defaults) = match image.rsplit_once(':').unwrap().0 {
        "docker.io/library/haproxy" => (
            "/usr/sbin/haproxy",
            ["USER 99", "CMD /usr/sbin/haproxy -W -db -f /usr/local/etc/haproxy/haproxy.cfg"],
        ),
        "docker.io/prom/prometheus" => (
            "/usr/bin/prometheus",
            [
                "USER 65534",
                "CMD /usr/bin/prometheus --config.file=/etc/prometheus/prometheus.yml \
                 --storage.tsdb.path=/prometheus",
            ],
        ),
        other => panic!("no program stands in for {other}"),
    };
    let dir = podman.path("substitute");
    let libraries = good("ldd", &[program]);
    for file in libraries.split_whitespace().filter(|word| word.starts_with('/')).chain([program]) {
        good("install", &["-D", file, &format!("{dir}{file}")]);
    }
    let command = defaults[1].split(' ').skip(1).collect::<Vec<_>>();
    podman.import(image, Path::new(&dir), &[defaults[0], &format!("CMD {}", json!(command))]);
    fs::remove_dir_all(dir).unwrap();
}

impl<'a> Project<'a> {
    /// Prepares the files of a source tree.
    pub(super) fn new(podman: &'a Podman, source: &Path) -> Self {
        let socket = podman.path("api.sock");
        let mut api = podman.command("podman");
        api.args(["system", "service", "--time=0", &format!("unix://{socket}")]);
        let api = Guard::spawn(&mut api, Path::new(&podman.path("api.log")));
        wait_for("Podman's API", PATIENCE, || Path::new(&socket).exists().then_some(()));
        let project = Self { podman, _api: api, sink_logs: Vec::new() };
        project.take_files_of(source);
        project
    }

    /// Replaces the project's files, as an update of a clone does.
    pub(super) fn take_files_of(&self, source: &Path) {
        let copy = self.podman.path("deploy");
        fs::create_dir_all(&copy).unwrap();
        for folder in ["deploy/container", "deploy/prometheus"] {
            good("cp", &["-r", source.join(folder).to_str().unwrap(), &copy]);
        }
        good("chmod", &["-R", "a+rX", &copy]);
        // Podman's default limits do not apply to its API.
        let [files, processes] = limits();
        let lowered = json!({"ulimits": {"nofile": files, "nproc": processes}});
        let mut services = Map::new();
        let file = yaml(&[&self.file("compose.yaml")]).remove(0);
        for (name, service) in file["services"].as_object().unwrap() {
            let mut changes = lowered.clone();
            if service.get("healthcheck").is_some() {
                // The tests check more often than the file says, which would use up the retries.
                changes["healthcheck"] = json!({"start_period": "1h"});
            }
            services.insert(name.clone(), changes);
            let image = service["image"].as_str().unwrap();
            if !self.podman.attempt(&["image", "exists", image]).status.success() {
                substitute(self.podman, image);
            }
        }
        let overrides = json!({"services": services}).to_string();
        fs::write(self.file("compose.override.yaml"), overrides).unwrap();
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.podman.path(&format!("deploy/container/{name}"))
    }

    /// Prepares a line of shell in the project's directory, where `docker compose` is Compose.
    fn shell(&self, line: &str) -> Command {
        let compose = root().join("target/compose/bin/docker-compose");
        let line = line.replace("docker compose", compose.to_str().unwrap());
        let mut command = self.podman.command("sh");
        command.args(["-ec", &format!("cd {}; {line}", self.file(""))]);
        command.env("DOCKER_HOST", format!("unix://{}", self.podman.path("api.sock")));
        command
    }

    /// Runs a line of shell that must succeed, and returns what it prints.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        let output = self.shell(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", crate::said(&output));
        crate::said(&output)
    }

    /// Runs `up` with further arguments, and waits until the containers are healthy. With Podman,
    /// Compose also replaces containers that have not changed, unless it gets `--no-recreate`.
    #[track_caller]
    pub(super) fn up(&mut self, arguments: &str) {
        let line = format!("docker compose up --wait --no-build --pull never {arguments}");
        let log = self.podman.path("compose.log");
        fs::write(&log, "").unwrap();
        let mut compose = Guard::spawn(&mut self.shell(&line), Path::new(&log));
        let status = wait_for(&line, PATIENCE, || {
            // Without systemd, Podman has no timers for health checks.
            let starting = ["ps", "--quiet", "--filter=health=starting"];
            let ids = self.podman.attempt(&starting).stdout;
            for id in String::from_utf8_lossy(&ids).lines() {
                self.podman.attempt(&["healthcheck", "run", id]);
                let restarts = self.podman.attempt(&["inspect", "--format={{.RestartCount}}", id]);
                let has_failed = matches!(restarts.stdout.first(), Some(b'1'..=b'9'));
                assert!(!has_failed, "{line}: a container has failed");
            }
            compose.0.try_wait().unwrap()
        });
        assert!(status.success(), "{line}: {}", fs::read_to_string(log).unwrap());
        let sink = self.podman.inspect(&container("sink"));
        let path = sink["HostConfig"]["LogConfig"]["Path"].as_str().unwrap();
        if self.sink_logs.iter().all(|(known, _)| known != path) {
            self.sink_logs.push((path.to_owned(), File::open(path).unwrap()));
        }
    }

    /// Returns all that the sink has printed, also in containers that have been removed.
    pub(super) fn delivered(&self) -> String {
        let mut printed = String::new();
        for (_, file) in &self.sink_logs {
            let mut file = file;
            io::Seek::rewind(&mut file).unwrap();
            // A line has the time, the stream, `F` for a full line or `P` for a part, and the text.
            for line in io::read_to_string(file).unwrap().lines() {
                if let [_, _, kind, text] = line.splitn(4, ' ').collect::<Vec<_>>()[..] {
                    printed += text;
                    printed += if kind == "F" { "\n" } else { "" };
                }
            }
        }
        printed
    }

    pub(super) fn address(&self, service: &str) -> String {
        self.podman.address(&container(service))
    }
}
