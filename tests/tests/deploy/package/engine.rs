//! A small replacement for a container engine, which runs the services of a compose file. Needs root.
//!
//! Each service gets a network namespace on a bridge. Our image runs under `systemd-nspawn`. In place
//! of another image, this machine's program runs with the files that the service mounts.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

use ppsw_tests::{
    cluster::PATIENCE,
    process::{GroupGuard, Guard},
    wait_for,
};
use serde_json::Value;

use super::buildah::Buildah;
use crate::{good, root, said};

/// The directory of the compose file, to which its paths are relative.
const DIR: &str = "deploy/container";

/// The settings of a service that are carried out here. Any other one would go untested.
const APPLIED: &str = "build cap_drop depends_on entrypoint environment healthcheck image network_mode \
                       networks ports read_only security_opt sysctls user volumes";

/// Settings that do not matter in a short run. `systemd-nspawn` always has a tmpfs in `/tmp`.
const IGNORED: &str = "restart stop_grace_period tmpfs ulimits";

pub(super) struct Engine {
    /// The first process of the namespaces for mounts, networks and processes. All others end with it.
    holder: GroupGuard,
    running: BTreeMap<String, Guard>,
    file: Value,
    image: Value,
    image_root: String,
    buildah: Buildah,
}

fn strings(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().map(|item| item.as_str().unwrap()).collect()
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

impl Engine {
    /// Builds the image, and creates the network.
    pub(super) fn new(file: Value) -> Self {
        let build =
            entries(&file["services"]).find_map(|(_, service)| service.get("build")).unwrap();
        let context = format!("{DIR}/{}", build["context"].as_str().unwrap());
        let recipe = format!("{context}/{}", build["dockerfile"].as_str().unwrap());
        let buildah = Buildah::with_image(&recipe, &context);
        let image_root = buildah.run(&["mount", &buildah.run(&["from", "ppswitch"])]);
        let subnet = file["networks"]["mail"]["ipam"]["config"][0]["subnet"].as_str().unwrap();
        let gateway = subnet.replace(".0/", ".1/");
        let log = buildah.path("holder.log");
        let prepared = buildah.path("prepared");
        let script = format!(
            "mount -t tmpfs tmpfs /run; ip link set lo up; ip link add mail up type bridge; \
             ip address add {gateway} dev mail; touch {}; exec sleep infinity",
            prepared.display()
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec"]);
        let mut holder = GroupGuard::spawn(unshare.arg(script), &log);
        wait_for("the namespaces", PATIENCE, || {
            assert!(holder.alive(), "{}", fs::read_to_string(&log).unwrap());
            prepared.exists().then_some(())
        });
        let image = buildah.configuration();
        Self { holder, running: BTreeMap::new(), file, image, image_root, buildah }
    }

    /// Prepares a program on the machine of the engine, which reaches all services.
    pub(super) fn command(&self, program: &str) -> Command {
        let namespaces = format!("/proc/{}/ns", self.holder.pid());
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount={namespaces}/mnt")).arg(format!("--net={namespaces}/net"));
        command
            .arg(format!("--pid={namespaces}/pid_for_children"))
            .arg(program)
            .stdin(Stdio::null());
        command
    }

    fn service(&self, name: &str) -> &Value {
        &self.file["services"][name]
    }

    fn address(&self, name: &str) -> Option<&str> {
        self.service(name)["networks"]["mail"]["ipv4_address"].as_str()
    }

    /// Returns the address and port to which an engine forwards a published port.
    pub(super) fn published(&self, port: u16) -> String {
        let prefix = format!("127.0.0.1:{port}:");
        let target = entries(&self.file["services"]).find_map(|(name, service)| {
            let inner =
                strings(&service["ports"]).into_iter().find_map(|p| p.strip_prefix(&prefix))?;
            Some(format!("{}:{inner}", self.address(name)?))
        });
        target.unwrap_or_else(|| panic!("no service publishes port {port}"))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.buildah.path(&format!("{name}.log"))
    }

    /// Returns what a service has printed.
    pub(super) fn output(&self, name: &str) -> String {
        fs::read_to_string(self.log(name)).unwrap()
    }

    pub(super) fn volume(&self, name: &str) -> PathBuf {
        assert!(self.file["volumes"].get(name).is_some(), "the volume {name} is not declared");
        self.buildah.path(&format!("volume-{name}"))
    }

    /// Returns the source and target of each mount, and whether it is read-only.
    fn mounts(&self, name: &str) -> Vec<(String, &str, bool)> {
        let mounts = strings(&self.service(name)["volumes"]).into_iter().map(|mount| {
            let parts: Vec<&str> = mount.split(':').collect();
            let is_file = parts[0].starts_with('.');
            let source =
                if is_file { root().join(DIR).join(parts[0]) } else { self.volume(parts[0]) };
            let is_read_only = parts.get(2).is_some_and(|flags| flags.contains("ro"));
            (source.display().to_string(), parts[1], is_read_only)
        });
        mounts.collect()
    }

    /// A new volume begins as a copy of the image's directory, or else empty and owned by root.
    fn create_volumes(&self, name: &str) {
        for (source, target, _) in self.mounts(name) {
            let in_image = format!("{}{target}", self.image_root);
            if fs::exists(&source).unwrap() {
                // An engine creates mount points, even in a read-only container.
                if fs::metadata(&source).unwrap().is_file() {
                    good("install", &["-D", "/dev/null", &in_image]);
                }
            } else if fs::exists(&in_image).unwrap() {
                good("cp", &["-a", &in_image, &source]);
            } else {
                fs::create_dir(&source).unwrap();
            }
        }
    }

    fn create_network(&self, name: &str) {
        let mut script = format!("ip netns add {name}; ip -n {name} link set lo up\n");
        if let Some(address) = self.address(name) {
            script += &format!(
                "ip link add {name} up master mail type veth peer name eth0 netns {name}
                 ip -n {name} address add {address}/24 dev eth0; ip -n {name} link set eth0 up\n"
            );
        }
        for (key, value) in entries(&self.service(name)["sysctls"]) {
            let path = key.replace('.', "/");
            script += &format!("ip netns exec {name} sh -c 'echo {value} >/proc/sys/{path}'\n");
        }
        let output = self.command("sh").args(["-ec", &script]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", said(&output));
    }

    /// Prepares a program of our image with the settings of a service.
    pub(super) fn container(&self, name: &str, words: &[&str]) -> Command {
        let service = self.service(name);
        let mut command = self.command("systemd-nspawn");
        command.args(["--quiet", "--register=no", "--keep-unit", "--console=pipe"]);
        command.args(["--resolv-conf=off", "--timezone=off", "--link-journal=no"]);
        // All containers share one copy of the image.
        command.env("SYSTEMD_NSPAWN_LOCK", "0").args(["--directory", &self.image_root]);
        command.arg(format!("--machine={name}-{}", rand::random::<u32>()));
        command.arg(format!("--network-namespace-path=/run/netns/{name}"));
        let user = service.get("user").unwrap_or_else(|| &self.image["User"]).as_str().unwrap();
        command.args(["--user", user.split(':').next().unwrap()]);
        command.args(["--chdir", self.image["WorkingDir"].as_str().unwrap()]);
        let has = |key: &str, item: &str| strings(&service[key]).contains(&item);
        command.args((service["read_only"] == true).then_some("--read-only"));
        command.args(has("cap_drop", "ALL").then_some("--drop-capability=all"));
        command.args(
            has("security_opt", "no-new-privileges:true").then_some("--no-new-privileges=yes"),
        );
        for variable in strings(&self.image["Env"]) {
            command.arg(format!("--setenv={variable}"));
        }
        for (variable, value) in entries(&service["environment"]) {
            command.arg(format!("--setenv={variable}={}", value.as_str().unwrap()));
        }
        for (source, target, is_read_only) in self.mounts(name) {
            command.args([
                if is_read_only { "--bind-ro" } else { "--bind" },
                &format!("{source}:{target}"),
            ]);
        }
        // Unlike an engine, systemd-nspawn names a socket for notifications.
        command.args(["env", "--unset=NOTIFY_SOCKET"]).args(words);
        command
    }

    /// Prepares this machine's program in place of a foreign image, with the default paths of that.
    fn substitute(&self, name: &str, image: &str) -> Command {
        let dir = self.buildah.path(name).display().to_string();
        for (source, target, _) in self.mounts(name).into_iter().filter(|mount| mount.2) {
            good("install", &["-D", &source, &format!("{dir}{target}")]);
        }
        let line = match image.rsplit_once(':').unwrap().0 {
            "docker.io/library/haproxy" => {
                format!("haproxy -f {dir}/usr/local/etc/haproxy/haproxy.cfg")
            }
            "docker.io/prom/prometheus" => format!(
                "prometheus --config.file={dir}/etc/prometheus/prometheus.yml --storage.tsdb.path={dir}/prometheus"
            ),
            other => panic!("no program stands in for {other}"),
        };
        let mut command = self.command("ip");
        command.args(["netns", "exec", name]).args(line.split(' '));
        command
    }

    /// Starts all services, each after those that it depends on.
    pub(super) fn up(&mut self) {
        for (name, _) in entries(&self.file["services"].clone()) {
            self.start(name);
        }
    }

    fn start(&mut self, name: &str) {
        if self.running.contains_key(name) {
            return;
        }
        let service = self.service(name).clone();
        for (key, _) in entries(&service) {
            let mut known = APPLIED.split(' ').chain(IGNORED.split(' '));
            assert!(known.any(|known| known == key), "{name}: the tests do not know {key}");
        }
        for (other, dependency) in entries(&service["depends_on"]) {
            self.start(other);
            match dependency["condition"].as_str().unwrap() {
                "service_started" => {}
                "service_healthy" => self.until_healthy(other),
                "service_completed_successfully" => {
                    let status = self.running.get_mut(other).unwrap().0.wait().unwrap();
                    assert!(status.success(), "{other}: {}", self.output(other));
                }
                unknown => panic!("{name}: the tests do not know {unknown}"),
            }
        }
        self.create_network(name);
        let mut command = match service["image"].as_str().unwrap() {
            "ppswitch" => {
                self.create_volumes(name);
                let entry = service.get("entrypoint").unwrap_or_else(|| &self.image["Entrypoint"]);
                self.container(name, &strings(entry))
            }
            image => self.substitute(name, image),
        };
        self.running.insert(name.to_owned(), Guard::spawn(&mut command, &self.log(name)));
    }

    /// Waits until the health check of a service succeeds.
    pub(super) fn until_healthy(&mut self, name: &str) {
        let test = strings(&self.service(name)["healthcheck"]["test"]);
        assert_eq!(test[0], "CMD-SHELL");
        let mut check = self.container(name, &["sh", "-c", &test[1].replace("$$", "$")]);
        wait_for(&format!("{name} to be healthy"), PATIENCE, || {
            assert!(self.running.get_mut(name).unwrap().alive(), "{name}: {}", self.output(name));
            check.output().unwrap().status.success().then_some(())
        });
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.running.keys().for_each(|name| println!("--- {name}\n{}", self.output(name)));
        }
    }
}
