//! Runs the pods of `deploy/kubernetes` as processes on this machine. Tests how they start and stop
//! together, and how a lost pod is replaced.

use std::{
    fs::Permissions,
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Command, Output},
    time::Duration,
};

use ppsw_tests::{
    cluster::{PATIENCE, http_get, http_status},
    process::{GroupGuard, program, signal},
    wait_for,
};
use rustix::process::Signal;
use serde_json::{Map, Value};
use tempfile::TempDir;

use crate::{root, said, service::with_programs, text, yaml};

/// A pod that must not become ready is observed for this long.
const UNREADY_FOR: Duration = Duration::from_secs(8);

/// A minimal replacement for Kubernetes.
struct Kubernetes {
    objects: Vec<Value>,
    /// The volumes of the pods, and `secrets`, which all pods share.
    dir: TempDir,
    /// As in a container, background processes end with the node.
    pods: Vec<Option<GroupGuard>>,
}

impl Kubernetes {
    fn new() -> Self {
        let objects =
            yaml(&["deploy/kubernetes/20-settings.yaml", "deploy/kubernetes/30-nodes.yaml"]);
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("secrets/token")).unwrap();
        Self { objects, dir, pods: Vec::new() }
    }

    fn object(&self, kind: &str) -> &Value {
        self.objects.iter().find(|object| object["kind"] == kind).unwrap()
    }

    fn config_map(&self, name: &str) -> &Map<String, Value> {
        let is_it = |o: &&Value| o["kind"] == "ConfigMap" && o["metadata"]["name"] == name;
        self.objects.iter().find(is_it).unwrap()["data"].as_object().unwrap()
    }

    /// Returns the definition of the volume that is mounted at a path.
    fn mounted(&self, path: &str) -> Option<&Value> {
        let mounts = self.container()["volumeMounts"].as_array().unwrap();
        let mount = mounts.iter().find(|mount| mount["mountPath"] == path)?;
        let volumes = self.spec()["template"]["spec"]["volumes"].as_array().unwrap();
        volumes.iter().find(|volume| volume["name"] == mount["name"])
    }

    fn spec(&self) -> &Value {
        &self.object("StatefulSet")["spec"]
    }

    fn container(&self) -> &Value {
        &self.spec()["template"]["spec"]["containers"][0]
    }

    /// The address of the machine that runs a pod.
    fn address(&self, pod: usize) -> Ipv4Addr {
        Ipv4Addr::new(127, 20, 7, u8::try_from(pod + 1).unwrap())
    }

    fn volume(&self, pod: usize) -> PathBuf {
        self.dir.path().join(format!("ppsw-{pod}"))
    }

    fn log(&self, pod: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("ppsw-{pod}.log"))).unwrap()
    }

    /// Replaces variables, addresses and paths in a text of a container by those of this machine.
    fn here(&self, pod: usize, text: &str) -> String {
        let peer = (0..self.pods.len()).find(|pod| self.is_ready(*pod)).unwrap_or(0);
        let secrets = self.dir.path().join("secrets").display().to_string();
        let volume = self.volume(pod).display().to_string();
        let admin = "/run/ppswd/admin";
        text.replace("$(POD_NAME)", &format!("ppsw-{pod}"))
            .replace(admin, if self.mounted(admin).is_some() { admin } else { "/nonexistent" })
            .replace("ppsw.mail.svc.cluster.local", &self.address(peer).to_string())
            .replace("/usr/lib/ppswitch", &self.scripts(pod).display().to_string())
            .replace("/run/ppswd", &secrets)
            .replace("/var/lib/ppswd", &volume)
            .replace("/var/log/ppswd", "/nonexistent")
            .replace("/etc/ppswd", &format!("{volume}/etc"))
    }

    fn scripts(&self, pod: usize) -> PathBuf {
        self.dir.path().join(format!("ppsw-{pod}-scripts"))
    }

    /// Prepares a script of the image with the environment of a pod.
    fn command(&self, pod: usize, script: &str) -> Command {
        let mut command = Command::new("sh");
        with_programs(command.arg(self.scripts(pod).join(script)));
        // A pod cannot write to `/tmp`.
        command.env("TMPDIR", "/nonexistent");
        for (name, value) in self.config_map("ppsw") {
            command.env(name, self.here(pod, value.as_str().unwrap()));
        }
        for variable in self.container()["env"].as_array().unwrap() {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => format!("ppsw-{pod}"),
                Some("status.hostIP") => self.address(pod).to_string(),
                Some(other) => panic!("{other}"),
                None => self.here(pod, variable["value"].as_str().unwrap()),
            };
            command.env(variable["name"].as_str().unwrap(), value);
        }
        command
    }

    /// Creates the files that a pod gets from its image and from its ConfigMap.
    fn prepare(&self, pod: usize) {
        let etc = self.volume(pod).join("etc");
        for dir in [etc.join("config"), etc.join("certs"), etc.join("settings"), self.scripts(pod)]
        {
            std::fs::create_dir_all(dir).unwrap();
        }
        std::fs::write(etc.join("config/policy.kdl"), text("deploy/debian/policy.kdl")).unwrap();
        for script in ["container/ppswd-entry", "container/ppswd-settings", "systemd/ppswd-drain"] {
            let copy = self.scripts(pod).join(script.rsplit('/').next().unwrap());
            std::fs::write(&copy, self.here(pod, &text(&format!("deploy/{script}")))).unwrap();
            std::fs::set_permissions(copy, Permissions::from_mode(0o755)).unwrap();
        }
        let settings = &self.mounted("/etc/ppswd/settings").unwrap()["configMap"]["name"];
        for (name, text) in self.config_map(settings.as_str().unwrap()) {
            std::fs::write(etc.join("settings").join(name), text.as_str().unwrap()).unwrap();
        }
    }

    fn start(&mut self, pod: usize) {
        self.prepare(pod);
        let mut command = self.command(pod, "ppswd-entry");
        let process =
            GroupGuard::spawn(&mut command, &self.dir.path().join(format!("ppsw-{pod}.log")));
        self.pods.resize_with(self.pods.len().max(pod + 1), || None);
        self.pods[pod] = Some(process);
    }

    /// Starts missing pods, as the controller of a StatefulSet does.
    fn reconcile(&mut self) {
        let ordered = self.spec()["podManagementPolicy"] != "Parallel";
        let replicas = self.spec()["replicas"].as_u64().unwrap();
        for pod in 0..usize::try_from(replicas).unwrap() {
            if self.pods.get(pod).is_none_or(Option::is_none) {
                self.start(pod);
            }
            if ordered {
                self.until_ready(pod);
            }
        }
    }

    /// Stops all pods as Kubernetes does: runs all `preStop` hooks, then sends SIGTERM.
    fn stop_all(&mut self) {
        let hook = &self.container()["lifecycle"]["preStop"]["exec"]["command"];
        assert_eq!(hook, &serde_json::json!(["/usr/lib/ppswitch/ppswd-drain", "stop"]));
        let hooks: Vec<_> = (0..self.pods.len())
            .map(|pod| self.command(pod, "ppswd-drain").arg("stop").spawn().unwrap())
            .collect();
        for mut hook in hooks {
            // Only one node can be drained. The other hooks are refused.
            hook.wait().unwrap();
        }
        for process in self.pods.iter().flatten() {
            signal(process.pid(), Signal::TERM);
        }
        (0..self.pods.len()).for_each(|pod| self.until_ended(pod));
    }

    fn until_ended(&mut self, pod: usize) {
        let mut process = self.pods[pod].take().unwrap();
        wait_for("a pod to end", PATIENCE, || (!process.alive()).then_some(()));
    }

    fn probe(&self, pod: usize, name: &str) -> Option<u16> {
        let path = self.container()[name]["httpGet"]["path"].as_str().unwrap();
        http_status((self.address(pod), 2580).into(), path)
    }

    fn is_ready(&self, pod: usize) -> bool {
        self.probe(pod, "readinessProbe") == Some(200)
    }

    fn until_ready(&self, pod: usize) {
        let what = format!("ppsw-{pod} to be ready");
        wait_for(&what, PATIENCE, || self.is_ready(pod).then_some(()));
    }

    /// Runs `ppswctl` with the administrator's credentials against the node in a pod.
    fn run_ctl(&self, pod: usize, arguments: &[&str]) -> Output {
        let kept = self.dir.path().join("admin");
        let founded = self.volume(0).join("credentials/admin");
        Command::new(program("ppswctl"))
            .args(["--json", "--address", &format!("{}:2590", self.address(pod)), "--credentials"])
            .arg(if kept.exists() { kept } else { founded })
            .args(arguments)
            .output()
            .unwrap()
    }

    /// Like [`Self::run_ctl`], for a command that must succeed.
    fn ctl(&self, pod: usize, arguments: &[&str]) -> Value {
        let output = self.run_ctl(pod, arguments);
        // 5: a partition has no leader yet.
        assert!(matches!(output.status.code(), Some(0 | 5)), "{arguments:?}: {}", said(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Ids and states of all nodes, as the node in a pod sees them.
    fn states(&self, pod: usize) -> Vec<(u64, String)> {
        let status = self.ctl(pod, &["status"]);
        let nodes = status["nodes"].as_array().unwrap().iter();
        nodes.map(|n| (n["id"].as_u64().unwrap(), n["state"].as_str().unwrap().into())).collect()
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (0..self.pods.len()).for_each(|pod| println!("--- ppsw-{pod}\n{}", self.log(pod)));
        }
    }
}

#[test]
#[ignore = "needs python3-yaml"]
fn pods_form_a_cluster_and_recover_from_a_full_stop() {
    let mut kubernetes = Kubernetes::new();
    let settings = kubernetes.objects.iter_mut().find(|o| o["metadata"]["name"] == "ppsw-settings");
    settings.unwrap()["data"] =
        serde_json::json!({"ppswd.toml": "threads = 2", "ppsw-1.toml": "threads = 3"});
    // Start all pods at once. One creates the cluster, the others wait for a token.
    kubernetes.reconcile();
    wait_for("the first node to lack only a policy", PATIENCE, || {
        let (code, why) = http_get((kubernetes.address(0), 2580).into(), "/readyz")?;
        (code == 503 && why.starts_with("there is no policy yet")).then_some(())
    });
    for pod in [1, 2] {
        wait_for("a pod to ask for a token", PATIENCE, || {
            kubernetes.log(pod).contains("waits for a token").then_some(())
        });
    }
    for (pod, line) in [(0, "threads = 2\n"), (1, "threads = 3\n")] {
        let settings = std::fs::read_to_string(kubernetes.volume(pod).join("ppswd.toml")).unwrap();
        assert!(settings.contains(line), "{settings}");
    }
    let token = kubernetes.ctl(0, &["token", "create"])["token"].as_str().unwrap().to_owned();
    // As the guide says, the operator takes the credentials away, and the pods get only a token.
    let secrets = kubernetes.dir.path().join("secrets");
    let founded = kubernetes.volume(0).join("credentials");
    let admin = kubernetes.dir.path().join("admin");
    std::fs::rename(founded.join("admin"), &admin).unwrap();
    std::fs::remove_dir_all(founded).unwrap();
    std::fs::write(secrets.join("token/token"), token).unwrap();
    let up = |ids: &[u64]| ids.iter().map(|id| (*id, "up".to_owned())).collect::<Vec<_>>();
    // No pod is ready before the first push, so the others must find one that is not.
    assert_eq!(kubernetes.object("Service")["spec"]["publishNotReadyAddresses"], true);
    wait_for("three nodes", PATIENCE, || (kubernetes.states(0) == up(&[1, 2, 3])).then_some(()));
    let starter = root().join("deploy/starter").display().to_string();
    wait_for("the first push", PATIENCE, || {
        let push = kubernetes.run_ctl(0, &["tables", "push", &starter, "--reason", "first"]);
        push.status.success().then_some(())
    });
    (0..3).for_each(|pod| kubernetes.until_ready(pod));

    kubernetes.stop_all();
    // A single node is live, so that Kubernetes does not kill it, but not ready. If pods had to
    // start in order, the next one would wait forever.
    kubernetes.start(0);
    wait_for("a node to answer", PATIENCE, || {
        (kubernetes.probe(0, "startupProbe") == Some(200)).then_some(())
    });
    std::thread::sleep(UNREADY_FOR);
    assert_eq!(kubernetes.probe(0, "livenessProbe"), Some(200));
    assert_eq!(kubernetes.probe(0, "readinessProbe"), Some(503));
    kubernetes.reconcile();
    (0..3).for_each(|pod| kubernetes.until_ready(pod));
    // This includes the node that was drained by the stop.
    wait_for("all to be up", PATIENCE, || (kubernetes.states(0) == up(&[1, 2, 3])).then_some(()));
    for path in ["mail-log/mainlog", "tmp"] {
        assert!(kubernetes.volume(0).join(path).exists(), "{path}");
    }

    // A pod of release 0.4 drains with the Secret `ppsw-admin`. Its successor must end that drain.
    std::os::unix::fs::symlink(&admin, secrets.join("admin")).unwrap();
    wait_for("the last start to end", PATIENCE, || {
        (!kubernetes.volume(2).join("drained-by-stop").exists()).then_some(())
    });
    wait_for("a drain", PATIENCE, || {
        let mut hook = kubernetes.command(2, "ppswd-drain");
        hook.arg("stop").env("CREDENTIALS", &admin).status().unwrap().success().then_some(())
    });
    signal(kubernetes.pods[2].as_ref().unwrap().pid(), Signal::TERM);
    kubernetes.until_ended(2);
    kubernetes.reconcile();
    kubernetes.until_ready(2);
    wait_for("all to be up", PATIENCE, || (kubernetes.states(0) == up(&[1, 2, 3])).then_some(()));
    std::fs::remove_file(secrets.join("admin")).unwrap();

    // The first pod loses its volume, and `PPSW_FOUND` is still set. It must join the existing
    // cluster.
    drop(kubernetes.pods[0].take());
    std::fs::remove_dir_all(kubernetes.volume(0)).unwrap();
    for pod in [1, 2] {
        let (code, why) = http_get((kubernetes.address(pod), 2580).into(), "/readyz").unwrap();
        assert_eq!(code, 200, "ppsw-{pod}: {why}");
    }
    kubernetes.reconcile();
    kubernetes.until_ready(0);
    let states = kubernetes.states(1);
    assert!(states.contains(&(4, "up".to_owned())), "{states:?}: {}", kubernetes.log(0));
}
