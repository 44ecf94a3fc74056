//! A cluster grows into two sites and a witness, and then loses one site.

use std::{collections::BTreeSet, fs, net::TcpStream, thread};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE, http_get},
    wait_for,
};
use serde_json::{Value, json};

/// Restarts a node with more settings.
fn reconfigure(cluster: &mut Cluster, node: u64, lines: &str) {
    cluster.configure(node, lines);
    cluster.terminate(node);
    cluster.restart(node);
}

/// Waits until `ppswctl status` has this line, and returns the status.
fn wait_line(cluster: &Cluster, line: &str) -> Value {
    wait_for(line, PATIENCE, || {
        let status = cluster.ctl_json(&["status"]);
        (status["survives"]["text"] == line).then_some(status)
    })
}

fn numbers(list: &Value) -> BTreeSet<u64> {
    list.as_array().unwrap().iter().map(|node| node.as_u64().unwrap()).collect()
}

/// Restarts nodes with `ppswctl rolling-restart`, and returns its output.
fn roll(cluster: &mut Cluster, nodes: &[u64]) -> String {
    let dir = cluster.dir();
    let ask = format!(
        "cd {} && touch want-{{id}} && while [ ! -e done-{{id}} ]; do sleep 0.05; done",
        dir.display()
    );
    let list = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let mut command = std::process::Command::new(ppsw_tests::process::program("ppswctl"));
    command.arg("--cluster").arg(dir.join("cluster.json"));
    command.args(["rolling-restart", "--timeout", "100s", "--nodes", &list, "--exec", &ask]);
    let running = thread::spawn(move || command.output().unwrap());
    for node in nodes {
        let is_wanted = || dir.join(format!("want-{node}")).exists();
        wait_for("a restart", PATIENCE, || (is_wanted() || running.is_finished()).then_some(()));
        cluster.terminate(*node);
        cluster.restart(*node);
        fs::write(dir.join(format!("done-{node}")), "").unwrap();
    }
    let output = running.join().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn two_sites_and_a_witness_survive_the_loss_of_a_site() {
    let mut cluster = Cluster::start();
    wait_line(&cluster, "survives the loss of any one node");
    for (node, site) in [(1, "a"), (2, "A"), (3, "b")] {
        reconfigure(&mut cluster, node, &format!("site = \"{site}\""));
        cluster.wait_ready(node);
    }
    wait_line(
        &cluster,
        "survives the loss of any one node or site b, but not site a: it has two of three voters of the control group and \
         partitions 1, 2 and 3",
    );

    // A witness that joins gets no partition, and one vote of site a in every group.
    let witness = cluster.join_with(4, "witness = true");
    let status = wait_line(&cluster, "survives the loss of any one site");
    let node = &status["nodes"][3];
    assert_eq!((&node["site"], &node["witness"]), (&json!("witness"), &json!(true)));
    let partitions = status["partitions"].as_array().unwrap();
    let voters: Vec<_> = partitions.iter().map(|partition| numbers(&partition["voters"])).collect();
    assert_eq!(voters, [[1, 3, 4], [2, 3, 4], [1, 3, 4]].map(BTreeSet::from));
    assert_eq!(numbers(&status["control"]["voters"]), BTreeSet::from([1, 3, 4]));
    assert!(cluster.ctl(&["status"]).1.contains("the cluster survives the loss of any one site"));
    let (code, why) =
        wait_for("the witness", PATIENCE, || http_get(cluster.node(witness).http, "/readyz"));
    assert!(code == 503 && why.contains("witness"), "{why}");
    assert!(TcpStream::connect(cluster.node(witness).smart).is_err());

    // Node 2 has no vote in the control group any more.
    let text = roll(&mut cluster, &[witness, 2]);
    assert!(text.contains("while it is stopped, the cluster"), "{text}");

    // A whole site can be drained, but no node of another one beside it.
    for (node, expected) in [("1", 0), ("3", 1), ("4", 1), ("2", 0)] {
        let (code, text) = cluster.ctl(&["drain", node]);
        assert_eq!(code, expected, "drain {node}: {text}");
    }
    for node in ["1", "2"] {
        assert_eq!(cluster.ctl(&["undrain", node]).0, 0);
    }

    // Only site a and the witness store this message, so only the witness can be elected next.
    cluster.kill_sink();
    cluster.kill(3);
    let content = b"Subject: outlives its site\r\n\r\nx\r\n";
    wait_for("node 1 to accept a message", PATIENCE, || {
        send_message(cluster.node(1).smart, "a@example.org", &["b@example.org"], content).ok()
    });
    cluster.kill(1);
    cluster.kill(2);
    cluster.restart_sink();
    cluster.restart(3);
    cluster.wait_ready(3);
    wait_for("node 3 to lead everything", PATIENCE, || {
        (cluster.leaders() == [(1, 3), (2, 3), (3, 3)]).then_some(())
    });
    let mut maildir = cluster.maildir();
    wait_for("the message", PATIENCE, || {
        cluster.ctl(&["queue", "retry", "--all"]);
        maildir.messages().next().map(|_| ())
    });
    let log = fs::read_to_string(cluster.process_log(witness)).unwrap();
    assert!(log.contains("the witness has passed on a group"), "{log}");
    let mail_log = fs::read_to_string(cluster.node_dir(witness).join("log/mainlog"));
    assert!(!mail_log.unwrap_or_default().contains("b@example.org"));

    let (code, text) = cluster.ctl(&["drain", "4"]);
    assert!(code == 1 && text.contains("nodes 1, 2 are down"), "{text}");
}

#[test]
fn witness_that_no_group_needs_keeps_its_number() {
    let mut cluster = Cluster::start();
    for (node, site) in [(1, "a"), (2, "b"), (3, "c")] {
        reconfigure(&mut cluster, node, &format!("site = \"{site}\""));
        cluster.wait_ready(node);
    }
    wait_line(&cluster, "survives the loss of any one site");
    let witness = cluster.join_with(4, "site = \"c\"\nwitness = true");
    let is_healthy = |cluster: &Cluster| {
        let status = cluster.ctl_json(&["status"]);
        let node = status["nodes"].as_array()?.last()?;
        (node["witness"] == true && node["not_ready"] == json!([])).then(|| node["id"].clone())
    };
    wait_for("the witness", PATIENCE, || is_healthy(&cluster));
    cluster.terminate(witness);
    cluster.restart(witness);
    assert_eq!(wait_for("its return", PATIENCE, || is_healthy(&cluster)), witness);
}
