//! Gives the manifests and the chart to a real API server of Kubernetes. No pod runs.

use std::{fs, process::Command};

use ppsw_tests::{cluster::PATIENCE, process::Guard, wait_for};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{example, tool};
use crate::{good, root, said};

const ADDRESS: &str = "127.20.8.1";

/// Values that use every optional part of the templates.
pub(super) const VALUES: &str = r#"
image: {repository: registry.example.org/ppswitch, tag: next, pullSecrets: [login]}
replicas: 5
found: false
settings: |
  acme_http = "${PPSW_ADDRESS}:8080"
  [manage]
nodeSettings: {ppsw-0: 'site = "north"'}
logMaxBytes: 20000000000
logStdout: json
policy: {policy.kdl: "// empty", domains/bücher.example/aliases: "a: b", tables/a_b: "", tables/a b: ""}
drainSeconds: 300
nodeSelector: {role: mail}
tolerations: [{key: mail, operator: Exists}]
tlsSecrets: {mx.example.org: mx-tls}
priorityClassName: system-cluster-critical
podAnnotations: {prometheus.io/scrape: "false"}
podLabels: {team: mail}
affinity:
  podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: region}]}
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack}]
    preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: zone}}]
extraContainers:
  - {name: rspamd, image: registry.example.org/rspamd, startupProbe: {tcpSocket: {host: 127.0.0.1, port: 11333}}}
extraEnv: [{name: PPSW_JOIN_LIMIT, value: "60"}]
extraVolumes: [{name: oidc, secret: {secretName: oidc}}]
extraVolumeMounts: [{name: oidc, mountPath: /run/oidc}]
"#;

struct ApiServer {
    processes: [Guard; 2],
    dir: TempDir,
}

impl ApiServer {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display().to_string();
        let key = format!("{path}/accounts.key");
        good("openssl", &["genrsa", "-out", &key, "2048"]);
        fs::write(dir.path().join("tokens"), "secret,operator,1,system:masters\n").unwrap();
        let settings = json!({
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "operator"}}],
            "users": [{"name": "operator", "user": {"token": "secret"}}],
            "clusters": [{"name": "test", "cluster": {
                "server": format!("https://{ADDRESS}:6443"),
                "certificate-authority": format!("{path}/apiserver.crt"),
            }}],
        });
        fs::write(dir.path().join("kubeconfig"), settings.to_string()).unwrap();
        let etcd = format!(
            "--data-dir={path}/etcd --listen-peer-urls=http://{ADDRESS}:2380 \
             --listen-client-urls=http://{ADDRESS}:2379 --advertise-client-urls=http://{ADDRESS}:2379 \
             --initial-advertise-peer-urls=http://{ADDRESS}:2380 \
             --initial-cluster=default=http://{ADDRESS}:2380"
        );
        let server = format!(
            "--etcd-servers=http://{ADDRESS}:2379 --bind-address={ADDRESS} --cert-dir={path} \
             --advertise-address={ADDRESS} --endpoint-reconciler-type=none \
             --token-auth-file={path}/tokens --service-cluster-ip-range=10.96.0.0/24 \
             --service-account-issuer=test --service-account-key-file={key} \
             --service-account-signing-key-file={key}"
        );
        let log = dir.path().join("log");
        let processes = [("etcd", etcd), ("kube-apiserver", server)].map(|(name, arguments)| {
            Guard::spawn(Command::new(tool(name)).args(arguments.split(' ')), &log)
        });
        let mut server = Self { processes, dir };
        wait_for("the API server", PATIENCE, || {
            let is_alive = server.processes.iter_mut().all(Guard::alive);
            assert!(is_alive, "{}", fs::read_to_string(&log).unwrap());
            server
                .command("kubectl get --raw /readyz")
                .output()
                .unwrap()
                .status
                .success()
                .then_some(())
        });
        server
    }

    /// Prepares `kubectl` or `helm`.
    fn command(&self, line: &str) -> Command {
        let (name, arguments) = line.split_once(' ').unwrap();
        let mut command = Command::new(tool(name));
        command.args(arguments.split(' ')).current_dir(root()).env("HOME", self.dir.path());
        command.env("KUBECONFIG", self.dir.path().join("kubeconfig"));
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.run(&format!("kubectl get {what} --output json"))).unwrap()
    }

    /// Saves a text, and returns the path of the file.
    fn file(&self, text: &str) -> String {
        let path = self.dir.path().join("input.yaml");
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }
}

#[test]
#[ignore = "needs Helm, etcd and the API server of Kubernetes"]
fn kubernetes_accepts_installations_and_upgrades() {
    let server = ApiServer::start();
    server.run(&format!("kubectl apply -f {}", server.file(&example("Create the volumes"))));

    // The server refuses an update that touches an immutable field of the StatefulSet.
    server.run("kubectl apply -f tests/tests/deploy/kubernetes/released.yaml");
    server.run("kubectl apply -f deploy/kubernetes");
    let upgraded = server.get("-n mail statefulset ppsw");
    let pod = upgraded["spec"]["template"].to_string();
    assert!(pod.contains("ppsw-settings") && !pod.contains("emptyDir"), "{pod}");

    // Helm can take these objects over.
    server.run("helm install ppsw deploy/helm -n mail --take-ownership --server-side=false");
    let adopted = server.get("-n mail statefulset ppsw");
    assert_eq!(adopted["metadata"]["uid"], upgraded["metadata"]["uid"]);

    let values = server.file(&example("Install the chart"));
    server.run(&format!("helm install ppsw deploy/helm -n other --create-namespace -f {values}"));
    server.run(&format!("helm upgrade ppsw deploy/helm -n other -f {}", server.file(VALUES)));
    let variables = &server.get("-n other configmap ppsw")["data"];
    assert_eq!(variables["PPSW_PEER"], "ppsw.other.svc.cluster.local:2590");
    assert_eq!(variables["PPSW_LOG_MAX_BYTES"], "20000000000");
    assert_eq!(variables["PPSW_FOUND"], Value::Null);
    let peers = (0..5).map(|pod| format!("ppsw-{pod}.ppsw.other.svc.cluster.local"));
    let peers = Vec::from_iter(peers).join(" ");
    assert_eq!(server.get("-n other configmap ppsw-peers")["data"]["PPSW_PEERS"], peers);
    let policy = server.get("-n other configmap ppsw-initial-policy");
    assert_eq!(policy["data"].as_object().unwrap().len(), 4, "{policy}");
    let files = json!({
        "ppswd.toml": "acme_http = \"${PPSW_ADDRESS}:8080\"\n[manage]\n",
        "ppsw-0.toml": "site = \"north\"",
    });
    assert_eq!(server.get("-n other configmap ppsw-settings")["data"], files);

    // The server checks a pod more strictly than the template of a StatefulSet.
    let spec = &server.get("-n other statefulset ppsw")["spec"]["template"]["spec"];
    assert_eq!(spec["terminationGracePeriodSeconds"], 360);
    assert_eq!(spec["initContainers"][0]["restartPolicy"], "Always");
    let mut pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "ppsw-0"}, "spec": spec});
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-ppsw-0"}});
    pod["spec"]["volumes"].as_array_mut().unwrap().push(claim);
    server.run("kubectl -n mail create serviceaccount default");
    server.run(&format!("kubectl -n mail create -f {}", server.file(&pod.to_string())));
}
