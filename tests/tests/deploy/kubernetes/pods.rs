//! Runs the pods of the chart under Podman. Tests how they start and stop together, how a lost pod
//! is replaced, and which policy they use.

use std::{fs, thread::sleep, time::Duration};

use ppsw_tests::{cluster::PATIENCE, wait_for};
use serde_json::{Value, json};

use super::{
    example,
    kubelet::{Kubelet, container},
    render,
};
use crate::{good, said, yaml};

const ALL: [u8; 3] = [0, 1, 2];

const PUSH: &str = "tables push /usr/share/doc/ppswitch/examples/starter --reason first";

/// Something that must not happen is observed for this long.
const OBSERVATION: Duration = Duration::from_secs(8);

/// Runs `ppswctl` in a pod, without any option for the connection, until it succeeds.
fn ctl(kubelet: &Kubelet, pod: u8, line: &str) -> String {
    let words = Vec::from_iter(["ppswctl"].into_iter().chain(line.split(' ')));
    wait_for(line, PATIENCE, || {
        let output = kubelet.exec(pod, &words);
        if !output.status.success() {
            println!("{line}: {}", said(&output));
        }
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    })
}

/// Waits until exactly these nodes are up.
fn until_up(kubelet: &Kubelet, ids: &[u64]) {
    wait_for(&format!("the nodes {ids:?} to be up"), PATIENCE, || {
        let output = kubelet.exec(0, &["ppswctl", "--json", "status"]);
        let status: Value = serde_json::from_slice(&output.stdout).ok()?;
        let up = status["nodes"].as_array()?.iter().filter(|node| node["state"] == "up");
        up.map(|node| &node["id"]).eq(ids).then_some(())
    });
}

fn until_all_serve(kubelet: &Kubelet) {
    ALL.into_iter().for_each(|pod| kubelet.until_passes(pod, "readinessProbe"));
    until_up(kubelet, &[1, 2, 3]);
}

#[test]
#[ignore = "needs root and Podman"]
fn pods_form_a_cluster_and_recover_from_a_full_stop() {
    let mut objects =
        yaml(&["deploy/kubernetes/20-settings.yaml", "deploy/kubernetes/30-nodes.yaml"]);
    let settings = objects.iter_mut().find(|object| object["metadata"]["name"] == "ppsw-settings");
    settings.unwrap()["data"] = json!({"ppswd.toml": "threads = 2", "ppsw-1.toml": "threads = 3"});
    let mut kubelet = Kubelet::new(objects);
    form_a_cluster(&kubelet);
    start_again_with_new_addresses(&mut kubelet);
    end_the_drain_of_an_old_pod(&kubelet);
    replace_the_volume_of_the_founder(&kubelet);
}

fn form_a_cluster(kubelet: &Kubelet) {
    // The pod that is missing might belong to a cluster.
    kubelet.start(0);
    kubelet.start(1);
    sleep(OBSERVATION);
    assert!(!kubelet.volume(0).join("identity/identity.json").exists());
    kubelet.start(2);
    wait_for("the first node to lack only a policy", PATIENCE, || {
        let (code, why) = kubelet.probe(0, "readinessProbe")?;
        (code == 503 && why.starts_with("there is no policy yet")).then_some(())
    });
    for (pod, line) in [(0, "threads = 2\n"), (1, "threads = 3\n")] {
        let settings = fs::read_to_string(kubelet.volume(pod).join("ppswd.toml")).unwrap();
        assert!(settings.contains(line), "{settings}");
    }
    let token = ctl(kubelet, 0, "token create");
    kubelet.set_secret("ppsw-token", &json!({"token": token.trim()}));
    // As the guide says, the operator takes the credentials away.
    let credentials = kubelet.volume(0).join("credentials");
    good("mv", &[credentials.to_str().unwrap(), &kubelet.podman.path("credentials")]);
    until_up(kubelet, &[1, 2, 3]);
    ctl(kubelet, 1, PUSH);
    until_all_serve(kubelet);
}

fn start_again_with_new_addresses(kubelet: &mut Kubelet) {
    kubelet.delete(&ALL);
    kubelet.first_address = 11;
    // A single node is live, so that Kubernetes does not kill it, but not ready. If pods had to
    // start in order, the next one would wait forever.
    assert_eq!(kubelet.object("StatefulSet", "ppsw")["spec"]["podManagementPolicy"], "Parallel");
    kubelet.start(0);
    kubelet.until_passes(0, "startupProbe");
    sleep(OBSERVATION);
    assert_eq!(kubelet.probe(0, "livenessProbe").unwrap().0, 200);
    assert_eq!(kubelet.probe(0, "readinessProbe").unwrap().0, 503);
    kubelet.start(1);
    kubelet.start(2);
    // This includes the node that was drained by the stop.
    until_all_serve(kubelet);
    assert!(kubelet.volume(0).join("mail-log/mainlog").exists());
}

/// A pod of release 0.4 drains with the Secret `ppsw-admin`. Its successor must end that drain.
fn end_the_drain_of_an_old_pod(kubelet: &Kubelet) {
    let mark = kubelet.volume(2).join("drained-by-stop");
    wait_for("the last start to end", PATIENCE, || (!mark.exists()).then_some(()));
    let files = fs::read_dir(kubelet.podman.path("credentials/admin")).unwrap().map(|entry| {
        let entry = entry.unwrap();
        (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
    });
    kubelet.set_secret("ppsw-admin", &files.collect());
    wait_for("a drain", PATIENCE, || {
        kubelet.exec(2, &["/usr/lib/ppswitch/ppswd-drain", "stop"]).status.success().then_some(())
    });
    assert_eq!(fs::read(mark).unwrap(), b"", "the node has used its own certificate");
    kubelet.delete(&[2]);
    kubelet.start(2);
    until_all_serve(kubelet);
}

/// `PPSW_FOUND` is still set, and only the other pods can tell that a cluster exists.
fn replace_the_volume_of_the_founder(kubelet: &Kubelet) {
    for secret in ["ppsw-token", "ppsw-admin"] {
        kubelet.set_secret(secret, &json!({}));
    }
    kubelet.kill(0);
    kubelet.podman.run(&["volume", "rm", "data-ppsw-0"]);
    kubelet.start(0);
    kubelet.until_printed(0, "token");
    let token = ctl(kubelet, 1, "token create");
    kubelet.set_secret("ppsw-token", &json!({"token": token.trim()}));
    kubelet.until_passes(0, "readinessProbe");
    until_up(kubelet, &[2, 3, 4]);
}

/// Returns the dialogue in which a balancer offers a message to the first pod.
fn offer(kubelet: &Kubelet, recipient: &str) -> String {
    let node = kubelet.address(0);
    let line = format!(
        "--server {node}:3525 --from you@example.net --to {recipient} --helo client.example.net \
         --proxy-version 1 --proxy-family TCP4 --proxy-source 198.51.100.7 --proxy-source-port 1234 \
         --proxy-dest {node} --proxy-dest-port 25"
    );
    said(&kubelet.podman.command("swaks").args(line.split(' ')).output().unwrap())
}

#[test]
#[ignore = "needs root, Helm and Podman"]
fn values_give_the_policy_until_the_first_push() {
    let policy = example("Keep the policy in the chart");
    let values = format!("replicas: 1\nproxyFrom: [192.0.2.1/32]\nlogStdout: json\n{policy}");
    let mut kubelet = Kubelet::new(render(&values, "1.34.0"));
    kubelet.start(0);
    kubelet.until_passes(0, "readinessProbe");
    let accepts = |kubelet: &Kubelet, domain: &str| {
        let dialogue = offer(kubelet, &format!("anna@{domain}"));
        println!("{dialogue}");
        assert!(dialogue.contains("OK id=") || dialogue.contains("Relaying is not permitted"));
        dialogue.contains("OK id=")
    };
    assert!(accepts(&kubelet, "example.edu") && !accepts(&kubelet, "other.example"));
    kubelet.until_printed(0, "anna@example.edu");
    let printed = kubelet.podman.run(&["logs", &container(0)]);
    assert!(printed.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()), "{printed}");

    let upgrade = |kubelet: &mut Kubelet, domain: &str| {
        kubelet.objects = render(&values.replace("example.edu", domain), "1.34.0");
        kubelet.delete(&[0]);
        kubelet.start(0);
        kubelet.until_passes(0, "readinessProbe");
    };
    upgrade(&mut kubelet, "other.example");
    assert!(accepts(&kubelet, "other.example") && !accepts(&kubelet, "example.edu"));

    ctl(&kubelet, 0, "policy push /etc/ppswd/config --reason first");
    upgrade(&mut kubelet, "third.example");
    assert!(accepts(&kubelet, "other.example") && !accepts(&kubelet, "third.example"));
}
