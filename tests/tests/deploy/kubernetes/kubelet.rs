//! Runs the pods of a StatefulSet with `podman kube play`. Needs root.
//!
//! Podman 4.3 takes the pod's image, security context, resources, host network and `envFrom` as they
//! are. This module does the rest of the work of Kubernetes:
//!
//! * It makes a Pod of the template, and gives it a volume for the claim.
//! * It fills in `status.hostIP` and `$(POD_NAME)`. All pods share one machine, and each gets its own
//!   address there.
//! * It runs Knot as the cluster's DNS, with a name for each pod that exists.
//! * It writes the volumes of ConfigMaps and Secrets with the links that a kubelet makes, and mounts
//!   them as `hostPath`. Everybody may read these files, because Podman ignores `fsGroup`.
//! * It asks the probes and runs the `preStop` hook itself. It removes `livenessProbe`, for which
//!   Podman needs curl in the image, and `ports`, which Podman refuses on the host network.
//!
//! Podman would wait for a sidecar to end, so none is run here.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use ppsw_tests::{
    cluster::{PATIENCE, http_get},
    wait_for,
};
use serde_json::{Map, Value, json};

use crate::{
    good,
    podman::{IMAGE, Podman},
};

const EMPTY_ZONE: &str =
    "$TTL 1\n. SOA ns.example. postmaster.example. 1 60 60 60 1\n. NS ns.example.\n";

pub(super) struct Kubelet {
    pub(super) podman: Podman,
    pub(super) objects: Vec<Value>,
    /// The last number in the address of the first pod's machine.
    pub(super) first_address: u8,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap()
}

pub(super) fn container(pod: u8) -> String {
    format!("ppsw-{pod}-ppswd")
}

/// Replaces the files of a volume as a kubelet does. The names at the top are links through `..data`.
fn project(dir: &Path, files: &Map<String, Value>) {
    let version = format!("..{}", rand::random::<u64>());
    fs::create_dir_all(dir.join(&version)).unwrap();
    for (path, text) in files {
        let file = dir.join(&version).join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, string(text)).unwrap();
    }
    good("chmod", &["-R", "a+rX", dir.to_str().unwrap()]);
    symlink(&version, dir.join("..data_tmp")).unwrap();
    fs::rename(dir.join("..data_tmp"), dir.join("..data")).unwrap();
    for name in files.keys().map(|path| path.split('/').next().unwrap()) {
        if !dir.join(name).is_symlink() {
            symlink(format!("..data/{name}"), dir.join(name)).unwrap();
        }
    }
}

impl Kubelet {
    pub(super) fn new(objects: Vec<Value>) -> Self {
        let kubelet = Self { podman: Podman::new(), objects, first_address: 1 };
        let image = string(&kubelet.template()["spec"]["containers"][0]["image"]);
        kubelet.podman.run(&["tag", IMAGE, image]);
        kubelet.start_dns();
        kubelet
    }

    pub(super) fn object(&self, kind: &str, name: &str) -> &Value {
        let is_it = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
        self.objects.iter().find(is_it).unwrap_or(&Value::Null)
    }

    fn template(&self) -> &Value {
        &self.object("StatefulSet", "ppsw")["spec"]["template"]
    }

    pub(super) fn address(&self, pod: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.first_address + pod)
    }

    /// Returns the directory of a pod's persistent volume.
    pub(super) fn volume(&self, pod: u8) -> PathBuf {
        self.podman.volume(&format!("data-ppsw-{pod}"))
    }

    fn secret(&self, name: &str) -> PathBuf {
        self.podman.path(&format!("secret-{name}")).into()
    }

    /// Creates or replaces a Secret, which running pods see at once.
    pub(super) fn set_secret(&self, name: &str, files: &Value) {
        project(&self.secret(name), files.as_object().unwrap());
    }

    /// Returns the directory that takes the place of a ConfigMap's or a Secret's volume.
    fn directory_for(&self, volume: &Value) -> PathBuf {
        if let Some(secret) = volume.get("secret") {
            assert_eq!(secret["optional"], true);
            let dir = self.secret(string(&secret["secretName"]));
            fs::create_dir_all(&dir).unwrap();
            return dir;
        }
        let source = &volume["configMap"];
        let data = &self.object("ConfigMap", string(&source["name"]))["data"];
        let files = match source.get("items") {
            None => data.as_object().unwrap().clone(),
            Some(list) => items(list)
                .map(|item| (string(&item["path"]).to_owned(), data[string(&item["key"])].clone()))
                .collect(),
        };
        let dir = PathBuf::from(self.podman.path(string(&source["name"])));
        project(&dir, &files);
        dir
    }

    /// Runs a program on the machine, which must succeed.
    fn on_machine(&self, program: &str, arguments: &[&str]) {
        let status = self.podman.command(program).args(arguments).status().unwrap();
        assert!(status.success(), "{program} {arguments:?}");
    }

    /// Starts the machine's name server, which ends with Podman's namespaces.
    fn start_dns(&self) {
        let (zone, settings) = (self.podman.path("root.zone"), self.podman.path("knot.conf"));
        let text = format!(
            "server:\n  rundir: /run\n  listen: 192.0.2.53@53\ndatabase:\n  storage: /run\n\
             zone:\n  - domain: .\n    file: {zone}\n    journal-content: none\n"
        );
        fs::write(&settings, text).unwrap();
        fs::write(zone, EMPTY_ZONE).unwrap();
        self.on_machine("/usr/sbin/knotd", &["--config", &settings, "--daemonize"]);
    }

    /// Gives a pod the two names that it would get from the headless Service, or takes them away.
    fn publish(&self, pod: u8, address: Option<Ipv4Addr>) {
        let set = self.object("StatefulSet", "ppsw");
        let service = string(&set["spec"]["serviceName"]);
        assert_eq!(self.object("Service", service)["spec"]["publishNotReadyAddresses"], true);
        let namespace = string(&set["metadata"]["namespace"]);
        let shared = format!("{service}.{namespace}.svc.cluster.local.");
        let name = format!("ppsw-{pod}.{shared}");
        let zone = self.podman.path("root.zone");
        let old = fs::read_to_string(&zone).unwrap();
        let mark = format!("; {name}\n");
        let mut new =
            String::from_iter(old.split_inclusive('\n').filter(|it| !it.ends_with(&mark)));
        new.extend(address.map(|it| format!("{name} A {it} {mark}{shared} A {it} {mark}")));
        fs::write(zone, new).unwrap();
        let settings = self.podman.path("knot.conf");
        wait_for("the name server", PATIENCE, || {
            let mut reload = self.podman.command("/usr/sbin/knotc");
            reload.args(["--config", &settings, "--blocking", "--force", "zone-reload"]);
            reload.output().unwrap().status.success().then_some(())
        });
    }

    fn pod(&self, pod: u8) -> Value {
        let name = format!("ppsw-{pod}");
        let text = self.template()["spec"].to_string().replace("$(POD_NAME)", &name);
        let mut spec: Value = serde_json::from_str(&text).unwrap();
        let node = &mut spec["containers"][0];
        for variable in node["env"].as_array_mut().unwrap() {
            if variable["valueFrom"]["fieldRef"]["fieldPath"] == "status.hostIP" {
                *variable = json!({"name": variable["name"], "value": self.address(pod)});
            }
        }
        for field in ["ports", "livenessProbe"] {
            node.as_object_mut().unwrap().remove(field);
        }
        let volumes = spec["volumes"].as_array_mut().unwrap();
        for volume in volumes.iter_mut() {
            let path = self.directory_for(volume);
            *volume = json!({"name": volume["name"], "hostPath": {"path": path}});
        }
        let claim = json!({"claimName": format!("data-{name}")});
        volumes.push(json!({"name": "data", "persistentVolumeClaim": claim}));
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
    }

    pub(super) fn start(&self, pod: u8) {
        let address = format!("{}/32", self.address(pod));
        self.on_machine("ip", &["address", "replace", &address, "dev", "lo"]);
        let maps = self.objects.iter().filter(|object| object["kind"] == "ConfigMap");
        let documents = Vec::from_iter(maps.chain([&self.pod(pod)]).map(Value::to_string));
        let file = self.podman.path("pod.yaml");
        fs::write(&file, documents.join("\n---\n")).unwrap();
        self.podman.run(&["kube", "play", &file]);
        self.publish(pod, Some(self.address(pod)));
    }

    /// Prepares a command in a pod, like `kubectl exec`.
    fn command(&self, pod: u8, words: &[&str]) -> Command {
        let mut command = self.podman.command("podman");
        command.args(["exec", &container(pod)]).args(words);
        command
    }

    pub(super) fn exec(&self, pod: u8, words: &[&str]) -> Output {
        self.command(pod, words).output().unwrap()
    }

    /// Deletes pods at the same time: runs their `preStop` hooks, and then sends SIGTERM.
    pub(super) fn delete(&self, pods: &[u8]) {
        let hook = &self.template()["spec"]["containers"][0]["lifecycle"]["preStop"];
        let words = Vec::from_iter(items(&hook["exec"]["command"]).map(string));
        let hooks = Vec::from_iter(pods.iter().map(|pod| self.command(*pod, &words).spawn()));
        for hook in hooks {
            // Only one node can be drained. The other hooks are refused.
            hook.unwrap().wait().unwrap();
        }
        for pod in pods {
            self.podman.run(&["stop", "--time=60", &container(*pod)]);
            assert_eq!(self.podman.inspect(&container(*pod))["State"]["ExitCode"], 0);
            self.kill(*pod);
        }
    }

    /// Removes a pod without a warning, and keeps its volume.
    pub(super) fn kill(&self, pod: u8) {
        self.podman.run(&["pod", "rm", "--force", "--time=0", &format!("ppsw-{pod}")]);
        self.publish(pod, None);
    }

    /// Returns the status and the text with which a pod answers a probe.
    pub(super) fn probe(&self, pod: u8, name: &str) -> Option<(u16, String)> {
        let node = &self.template()["spec"]["containers"][0];
        let request = &node[name]["httpGet"];
        let port = items(&node["ports"]).find(|port| port["name"] == request["port"]).unwrap();
        let port = u16::try_from(port["containerPort"].as_u64().unwrap()).unwrap();
        let address = (self.address(pod), port).into();
        self.podman.on_network(|| http_get(address, string(&request["path"])))
    }

    pub(super) fn until_passes(&self, pod: u8, probe: &str) {
        wait_for(&format!("the {probe} of ppsw-{pod}"), PATIENCE, || {
            self.probe(pod, probe).filter(|(status, _)| *status == 200)
        });
    }

    pub(super) fn until_printed(&self, pod: u8, text: &str) {
        wait_for(&format!("ppsw-{pod} to print {text:?}"), PATIENCE, || {
            self.podman.logs(&container(pod)).contains(text).then_some(())
        });
    }
}
