//! Runs the pods of `deploy/kubernetes` as processes on this machine. Tests how they start and stop
//! together, and how a lost pod is replaced.

use std::{
    net::Ipv4Addr,
    path::PathBuf,
    process::{Command, Output},
    time::Duration,
};

use ppsw_tests::{
    cluster::{PATIENCE, http_get, http_status},
    process::{Guard, program, signal},
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{good, root, said, service::with_programs, text};

/// A pod that must not become ready is observed for this long.
const UNREADY_FOR: Duration = Duration::from_secs(8);

/// A minimal replacement for Kubernetes.
struct Kubernetes {
    objects: Vec<Value>,
    /// The volumes of the pods, and `secrets`, which all pods share.
    dir: TempDir,
    pods: Vec<Option<Guard>>,
}

impl Kubernetes {
    fn new() -> Self {
        let parse = "import json, sys, yaml\n\
                     print(json.dumps([o for f in sys.argv[1:] for o in yaml.safe_load_all(open(f))]))";
        let files = ["deploy/kubernetes/20-settings.yaml", "deploy/kubernetes/30-nodes.yaml"];
        let objects = good("/usr/bin/python3", &["-c", parse, files[0], files[1]]);
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("secrets/token")).unwrap();
        Self { objects: serde_json::from_str(&objects).unwrap(), dir, pods: Vec::new() }
    }

    fn object(&self, kind: &str) -> &Value {
        self.objects.iter().find(|object| object["kind"] == kind).unwrap()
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
        text.replace("$(POD_NAME)", &format!("ppsw-{pod}"))
            .replace("ppsw.mail.svc.cluster.local", &self.address(peer).to_string())
            .replace("/usr/lib/ppswitch", &root().join("deploy/systemd").display().to_string())
            .replace("/run/ppswd", &secrets)
            .replace("/var/lib/ppswd", &volume)
            .replace("/var/log/ppswd", &format!("{volume}/log"))
            .replace("/etc/ppswd", &format!("{volume}/etc"))
    }

    /// Prepares a script of the image with the environment of a pod.
    fn command(&self, pod: usize, script: &str) -> Command {
        let name = script.rsplit('/').next().unwrap();
        let copy = self.dir.path().join(format!("ppsw-{pod}-{name}"));
        std::fs::write(&copy, self.here(pod, &text(script))).unwrap();
        let mut command = Command::new("sh");
        with_programs(command.arg(copy));
        for (name, value) in self.object("ConfigMap")["data"].as_object().unwrap() {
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

    fn start(&mut self, pod: usize) {
        let config = self.volume(pod).join("etc/config");
        for dir in [&config, &self.volume(pod).join("etc/certs"), &self.volume(pod).join("log")] {
            std::fs::create_dir_all(dir).unwrap();
        }
        std::fs::copy(root().join("deploy/debian/policy.kdl"), config.join("policy.kdl")).unwrap();
        let mut command = self.command(pod, "deploy/container/ppswd-entry");
        let process = Guard::spawn(&mut command, &self.dir.path().join(format!("ppsw-{pod}.log")));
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
            .map(|pod| self.command(pod, "deploy/systemd/ppswd-drain").arg("stop").spawn().unwrap())
            .collect();
        for mut hook in hooks {
            // Only one node can be drained. The other hooks are refused.
            hook.wait().unwrap();
        }
        for process in self.pods.iter().flatten() {
            signal(process.pid(), Signal::TERM);
        }
        for pod in &mut self.pods {
            pod.take().unwrap().stop();
        }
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
        let secret = self.dir.path().join("secrets/admin");
        let founded = self.volume(0).join("credentials/admin");
        Command::new(program("ppswctl"))
            .args(["--json", "--address", &format!("{}:2590", self.address(pod)), "--credentials"])
            .arg(if secret.exists() { secret } else { founded })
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

#[test]
#[ignore = "needs python3-yaml"]
fn pods_form_a_cluster_and_recover_from_a_full_stop() {
    let mut kubernetes = Kubernetes::new();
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
    let token = kubernetes.ctl(0, &["token", "create"])["token"].as_str().unwrap().to_owned();
    // Create the secrets as the comment in the file describes.
    let secrets = kubernetes.dir.path().join("secrets");
    let founded = kubernetes.volume(0).join("credentials");
    std::fs::rename(founded.join("admin"), secrets.join("admin")).unwrap();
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
