//! Runs the scrape configuration, the rules and the dashboard's queries in a real Prometheus, while nodes fail.

use std::{fs, process::Command};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    poll,
    process::Guard,
};
use serde_json::Value;

use super::{good, run, said, text};

const ADDRESS: &str = "127.10.9.1:9090";

/// Another program in the job of the nodes, which is down.
const STRANGER: &str = "127.10.9.2:9100";

struct Prometheus {
    _process: Guard,
    _dir: tempfile::TempDir,
    panels: Vec<Value>,
}

impl Prometheus {
    /// Starts it with the shipped files, except that the nodes are found as annotated pods would be: without a
    /// label, and in a job that they share with others.
    fn start(cluster: &Cluster) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("prometheus.yml");
        let mut settings = text("deploy/prometheus/prometheus.yml");
        let nodes = (1..=3)
            .map(|n| (format!("ppsw-{n}.example.org:2580"), cluster.node(n).http.to_string()));
        let changes = [
            ("job_name: ppswitch", "job_name: kubernetes-pods".to_owned()),
            ("ppswitch: node", format!("a: b\n      - targets: [\"{STRANGER}\"]")),
            ("[\"localhost:9093\"]", "[]".to_owned()),
            ("15s", "1s".to_owned()),
        ];
        for (old, new) in nodes.chain(changes.map(|(old, new)| (old.to_owned(), new))) {
            assert!(settings.contains(&old), "{old}");
            settings = settings.replace(&old, &new);
        }
        fs::write(&config, settings).unwrap();
        fs::write(dir.path().join("ppswitch.yml"), text("deploy/prometheus/rules.yml")).unwrap();
        good("promtool", &["check", "config", config.to_str().unwrap()]);
        let mut command = Command::new("prometheus");
        command.arg("--config.file").arg(config).args(["--web.listen-address", ADDRESS]);
        command.arg("--storage.tsdb.path").arg(dir.path().join("data"));
        let process = Guard::spawn(&mut command, &dir.path().join("log"));
        let dashboard: Value = serde_json::from_str(&text("deploy/grafana/ppswitch.json")).unwrap();
        Self {
            _process: process,
            _dir: dir,
            panels: dashboard["panels"].as_array().unwrap().clone(),
        }
    }

    /// Returns the values of a query, in which Grafana's variables select all nodes.
    fn ask(query: &str) -> Result<Vec<f64>, String> {
        let query = query.replace("$instance", ".*").replace("$__rate_interval", "1m");
        let url = format!("http://{ADDRESS}");
        let output = run("promtool", &["query", "instant", "-o", "json", &url, &query]);
        let series: Vec<Value> =
            serde_json::from_slice(&output.stdout).map_err(|_| said(&output))?;
        Ok(series.iter().map(|one| one["value"][1].as_str().unwrap().parse().unwrap()).collect())
    }

    fn await_values(what: &str, query: &str, is_right: impl Fn(&[f64]) -> bool) {
        let mut last = Ok(Vec::new());
        let found = poll(PATIENCE, || {
            last = Self::ask(query);
            last.as_deref().is_ok_and(&is_right).then_some(())
        });
        assert!(found.is_some(), "{what}: {query} gives {last:?}");
    }

    fn query_of(&self, title: &str) -> &str {
        let panel = self.panels.iter().find(|panel| panel["title"] == title).expect(title);
        panel["targets"][0]["expr"].as_str().unwrap()
    }

    fn await_panel(&self, title: &str, is_right: impl Fn(&[f64]) -> bool) {
        Self::await_values(title, self.query_of(title), is_right);
    }

    fn await_figures(&self, figures: &[(&str, f64)]) {
        for (title, figure) in figures {
            self.await_panel(title, |values| values == [*figure]);
        }
    }

    /// Waits until an alert is pending or firing for so many series.
    fn await_alerts(name: &str, count: usize) {
        Self::await_values(name, &format!("ALERTS{{alertname=\"{name}\"}}"), |all| {
            all.len() == count
        });
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn dashboard_and_alerts_are_right_while_nodes_are_down() {
    let mut cluster = Cluster::start();
    let prometheus = Prometheus::start(&cluster);
    for (node, count) in [(1, 9), (2, 8), (3, 6)] {
        for _ in 0..count {
            let smart = cluster.node(node).smart;
            send_message(smart, "a@example.org", &["defer1@example.org"], b"\r\nx\r\n").unwrap();
        }
    }
    let figures = |up: f64, spare: f64, leaderless: f64| {
        [
            ("Nodes up", up),
            ("Nodes down", 3.0 - up),
            ("Spare nodes", spare),
            ("Groups without leader", leaderless),
            ("Messages that wait", 23.0),
        ]
    };
    prometheus.await_figures(&figures(3.0, 1.0, 0.0));
    prometheus.await_figures(&[("Node faults", 0.0), ("Last backup", -1.0)]);
    prometheus.await_panel("Oldest mail", |age| matches!(age, [0.001..600.0]));
    prometheus.await_panel("Next certificate expiry", |left| matches!(left, [1e5..1e9]));
    Prometheus::await_alerts("PpswNodeDown", 0);
    Prometheus::await_alerts("PpswMajorityLost", 0);
    let targets = prometheus.panels.iter().filter_map(|panel| panel["targets"].as_array());
    for target in targets.flatten() {
        Prometheus::ask(target["expr"].as_str().unwrap()).unwrap();
    }
    let [backup, phrase] =
        ["backup", "phrase"].map(|name| cluster.dir().join(name).display().to_string());
    fs::write(&phrase, "a passphrase that is long enough for a test\n").unwrap();
    let (code, said) = cluster.ctl(&["backup", "--passphrase-file", &phrase, &backup]);
    assert_eq!(code, 0, "{said}");
    prometheus.await_panel("Last backup", |age| matches!(age, [0.0..600.0]));

    cluster.kill(3);
    prometheus.await_figures(&figures(2.0, 0.0, 0.0));
    Prometheus::await_alerts("PpswNodeDown", 1);
    Prometheus::await_alerts("PpswMajorityLost", 0);

    cluster.kill(1);
    prometheus.await_figures(&figures(1.0, 0.0, 4.0));
    // The oldest message is in the partition of node 1, of which node 2 has only a replica.
    let older =
        format!("{} > max(ppsw_queue_oldest_age_seconds)", prometheus.query_of("Oldest mail"));
    Prometheus::await_values("the oldest mail", &older, |age| age.len() == 1);
    Prometheus::await_alerts("PpswNodeDown", 2);
    Prometheus::await_alerts("PpswMajorityLost", 1);

    // Zero would look like good news.
    cluster.kill(2);
    prometheus.await_figures(&[("Nodes up", 0.0), ("Nodes down", 3.0), ("Spare nodes", 0.0)]);
    for title in ["Groups without leader", "Messages that wait", "Oldest mail", "Node faults"] {
        prometheus.await_panel(title, <[f64]>::is_empty);
    }
}
