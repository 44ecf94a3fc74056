//! A real Prometheus with the shipped configuration and rules. Only its intervals are shorter.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use ppsw_tests::{cluster::PATIENCE, poll, process::Guard, wait_for};
use serde_json::Value;

use crate::{package::machine::Machine, run, text};

const ADDRESS: &str = "127.0.0.1:9090";

/// A drain that is forgotten for hours deserves an alert.
const LONG_DRAIN: &str = "PpswDrainedLong";

/// These are pending from the start, because the test makes no backup and publishes no records.
const OF_A_NEW_SITE: [&str; 2] = ["PpswBackupOld", "PpswDnsWrong"];

pub(super) struct Prometheus {
    _server: Guard,
}

impl Prometheus {
    pub(super) fn start(dir: &Path, nodes: &[Machine]) -> Self {
        let mut settings = text("deploy/prometheus/prometheus.yml").replace(": 15s", ": 3s");
        for (index, node) in nodes.iter().enumerate() {
            settings = settings.replace(&format!("ppsw-{}.example.org", index + 1), &node.address);
        }
        fs::write(dir.join("prometheus.yml"), settings).unwrap();
        fs::write(dir.join("ppswitch.yml"), text("deploy/prometheus/rules.yml")).unwrap();
        let mut server = Command::new("prometheus");
        server.args(["--config.file", "prometheus.yml", "--storage.tsdb.path", "prometheus"]);
        server.args(["--web.listen-address", ADDRESS]).current_dir(dir);
        let _server = Guard::spawn(&mut server, &dir.join("prometheus.log"));
        wait_for("Prometheus to watch all nodes", PATIENCE, || {
            let watched = query("ppsw:node_up == 1", "instance")?;
            (watched.len() == nodes.len()).then_some(())
        });
        Self { _server }
    }

    /// A drain in a test is too short for most alerts to fire, so those that are pending count too.
    pub(super) fn wait_until_only_the_drain_is_pending(&self) {
        let mut alerts = Vec::new();
        poll(PATIENCE, || {
            // The verdict takes a few seconds to notice the drain.
            let active = query("ALERTS and on () ppsw:mail_flow_level > 0", "alertname")?;
            alerts = active.into_iter().filter(|it| !OF_A_NEW_SITE.contains(&&**it)).collect();
            (alerts == [LONG_DRAIN]).then_some(())
        });
        assert_eq!(alerts, [LONG_DRAIN]);
    }

    pub(super) fn assert_none_has_fired(&self) {
        let fired = query(r#"count_over_time(ALERTS{alertstate="firing"}[1d])"#, "alertname");
        assert_eq!(fired, Some(BTreeSet::new()));
    }

    pub(super) fn wait_until_firing(&self, alert: &str, node: &Machine) {
        let firing = format!(r#"ALERTS{{alertstate="firing",alertname="{alert}"}}"#);
        let instance = format!("{}:2580", node.address);
        wait_for(&format!("{alert} for {instance}"), 3 * PATIENCE, || {
            query(&firing, "instance")?.contains(&instance).then_some(())
        });
    }
}

/// Returns the values of one label in the result, or `None` if Prometheus does not answer.
fn query(expression: &str, label: &str) -> Option<BTreeSet<String>> {
    let url = format!("http://{ADDRESS}/api/v1/query");
    let query = format!("query={expression}");
    let output = run("curl", &["--silent", "--noproxy", "*", "--data-urlencode", &query, &url]);
    let reply: Value = serde_json::from_slice(&output.stdout).ok()?;
    let series = reply["data"]["result"].as_array()?.iter();
    series.map(|series| series["metric"][label].as_str().map(str::to_owned)).collect()
}
