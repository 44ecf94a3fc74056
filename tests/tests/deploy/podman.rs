//! Runs Podman with its own storage, and its own namespaces for mounts, networks and processes.
//! Nothing in them can reach another machine. Needs root.

use std::{
    fs::{self, File},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use ppsw_tests::{
    cluster::PATIENCE,
    process::{GroupGuard, program},
    wait_for,
};
use rustix::{
    process::{Resource, getrlimit},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{good, root, said};

/// The image with the programs under test.
pub(crate) const IMAGE: &str = "localhost/ppswitch:latest";

/// The Debian system of these tests, which takes the place of the Containerfile's base.
pub(crate) const DEBIAN: &str = "localhost/debian:latest";

/// Prepares the namespaces, and then reaps the orphans in them.
///
/// The machine's resolver is replaced by a local address at which nothing listens. A
/// bridge changes its MAC address when a container leaves, and `arp_notify` tells the others.
const PREPARE: &str = "
    for folder in /run /dev/shm /var/lib/containers; do mkdir -p $folder; mount -t tmpfs tmpfs $folder; done
    ip link set lo up
    ip address add 192.0.2.53/32 dev lo
    echo nameserver 192.0.2.53 >resolv.conf
    resolver=$(realpath -m /etc/resolv.conf)
    [ -e $resolver ] || install -D /dev/null $resolver
    mount --bind resolv.conf $resolver
    echo 1 >/proc/sys/net/ipv4/conf/all/arp_notify
    touch prepared
    sleep infinity & wait";

pub(crate) struct Podman {
    /// The first process of the namespaces. All others end with it.
    holder: GroupGuard,
    dir: TempDir,
}

/// Returns the most open files and processes that a container can get. Podman asks for more by
/// default, which not even root may have on every machine.
pub(crate) fn limits() -> [u64; 2] {
    [Resource::Nofile, Resource::Nproc]
        .map(|resource| getrlimit(resource).maximum.unwrap_or(u64::MAX).min(65536))
}

/// These settings need no systemd. The crun of Debian 12 refuses machines with hybrid cgroups.
fn configure(dir: &Path) {
    let [files, processes] = limits();
    let place = dir.display();
    let engine = format!(
        r#"[containers]
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "{place}/networks"
"#
    );
    let storage = format!(
        r#"[storage]
driver = "overlay"
graphroot = "{place}/storage"
runroot = "/run/containers/storage"
"#
    );
    fs::write(dir.join("containers.conf"), engine).unwrap();
    fs::write(dir.join("storage.conf"), storage).unwrap();
}

impl Podman {
    /// Starts Podman with the images [`DEBIAN`] and [`IMAGE`].
    pub(crate) fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-podman-").tempdir().unwrap();
        configure(dir.path());
        let log = dir.path().join("holder.log");
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"]);
        unshare.args(["sh", "-ec", PREPARE]).current_dir(&dir);
        let mut holder = GroupGuard::spawn(&mut unshare, &log);
        wait_for("the namespaces", PATIENCE, || {
            assert!(holder.alive(), "{}", fs::read_to_string(&log).unwrap());
            dir.path().join("prepared").exists().then_some(())
        });
        let podman = Self { holder, dir };
        podman.import(DEBIAN, &root().join("target/debian-root"), &[]);
        podman.build(IMAGE, &root(), program("ppswd").parent().unwrap());
        podman
    }

    /// Makes an image of a directory. `changes` are lines of a Containerfile, such as `USER 99`.
    pub(crate) fn import(&self, image: &str, dir: &Path, changes: &[&str]) {
        let archive = self.path("import.tar");
        good("tar", &["-cf", &archive, "-C", dir.to_str().unwrap(), "."]);
        let changes = changes.iter().flat_map(|change| ["--change", change]);
        let words = ["import"].into_iter().chain(changes).chain([archive.as_str(), image]);
        self.run(&words.collect::<Vec<_>>());
        fs::remove_file(archive).unwrap();
    }

    /// Builds the Containerfile of a source tree, with finished programs as its first stage.
    pub(crate) fn build(&self, image: &str, source: &Path, programs: &Path) {
        let stage = self.path("stage");
        fs::create_dir_all(format!("{stage}/out")).unwrap();
        for name in ["ppswd", "ppswctl"] {
            // The programs are copied several times, which is much faster without the symbols.
            let copy = format!("{stage}/out/{name}");
            good("strip", &["-o", &copy, programs.join(name).to_str().unwrap()]);
        }
        let source = source.to_str().unwrap();
        self.run(&[
            "build",
            "--pull-never",
            "--layers=false",
            "--network=none",
            &format!("--build-arg=BASE={DEBIAN}"),
            &format!("--build-context=build={stage}"),
            &format!("--file={source}/deploy/container/Containerfile"),
            &format!("--tag={image}"),
            source,
        ]);
    }

    /// Returns the path for a file of the test, which containers can mount.
    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn namespace(&self, kind: &str) -> String {
        format!("/proc/{}/ns/{kind}", self.holder.pid())
    }

    /// Prepares a program on Podman's machine, which reaches all containers and published ports.
    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount={}", self.namespace("mnt")));
        command.arg(format!("--net={}", self.namespace("net")));
        command.arg(format!("--pid={}", self.namespace("pid_for_children")));
        // Podman would pass this machine's proxies on to the containers.
        command.arg(program).stdin(Stdio::null()).env_clear();
        command.envs(std::env::vars().filter(|(name, _)| name == "PATH" || name == "PPSW_JOB"));
        command.env("HOME", self.dir.path());
        command.env("CONTAINERS_CONF", self.path("containers.conf"));
        command.env("CONTAINERS_STORAGE_CONF", self.path("storage.conf"));
        command
    }

    /// Calls `work` on a thread in the network of Podman's machine. Its threads stay there too.
    pub(crate) fn on_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let network = File::open(self.namespace("net")).unwrap();
        let result = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let kind = Some(LinkNameSpaceType::Network);
                move_into_link_name_space(network.as_fd(), kind).unwrap();
                work()
            });
            thread.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a command of Podman that may fail.
    pub(crate) fn attempt(&self, arguments: &[&str]) -> Output {
        self.command("podman").args(arguments).output().unwrap()
    }

    /// Runs a command of Podman that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        let output = self.attempt(arguments);
        assert!(output.status.success(), "podman {arguments:?}: {}", said(&output));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    pub(crate) fn inspect(&self, container: &str) -> Value {
        let list = self.run(&["container", "inspect", container]);
        serde_json::from_str::<Value>(&list).unwrap()[0].take()
    }

    /// Returns the IP address of a container that has one network.
    pub(crate) fn address(&self, container: &str) -> String {
        let format = "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        self.run(&["container", "inspect", format, container])
    }

    /// Returns all that a container has printed.
    pub(crate) fn logs(&self, container: &str) -> String {
        said(&self.attempt(&["logs", container]))
    }

    /// Returns the directory of a named volume.
    pub(crate) fn volume(&self, name: &str) -> PathBuf {
        self.run(&["volume", "inspect", "--format={{.Mountpoint}}", name]).into()
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let list = self.attempt(&["ps", "--all", "--format={{.Names}} {{.Status}}"]);
            for line in String::from_utf8_lossy(&list.stdout).lines() {
                let name = line.split(' ').next().unwrap();
                println!("--- {line}\n{}", said(&self.attempt(&["logs", "--tail=60", name])));
            }
        }
        // The containers would end with the namespaces, but their cgroups would stay.
        self.attempt(&["pod", "rm", "--all", "--force", "--time=0"]);
        self.attempt(&["rm", "--all", "--force", "--time=0"]);
    }
}
