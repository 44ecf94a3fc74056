//! Compares alerts, the dashboard and the page about metrics with the code and with a scrape.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE, http_get},
    sink::ID_FIELD,
    wait_for,
};
use regex::Regex;
use serde_json::Value;

use super::{good, root, said, text};

/// Where the links of the alerts expect the manual.
const MANUAL: &str = "file:///usr/share/doc/ppswitch";

/// Finds names of metrics in a text. Removes the suffixes of histogram series.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let name = Regex::new(r"\bppsw_[a-z0-9_]+").unwrap();
    let base = |name: &str| {
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        base.filter(|base| base.ends_with("_seconds") || base.ends_with("_bytes"))
            .unwrap_or(name)
            .to_owned()
    };
    name.find_iter(text).map(|found| base(found.as_str())).collect()
}

/// A row of `docs/reference/metrics.md`.
struct Documented {
    kind: String,
    labels: BTreeSet<String>,
    meaning: String,
    appears: String,
}

fn documented() -> BTreeMap<String, Documented> {
    let values = Regex::new(r"\([^)]*\)").unwrap();
    let label = Regex::new(r"`(\w+)`").unwrap();
    let row = |line: &str| {
        let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let name = cells[0].trim_matches('`').to_owned();
        assert_eq!(cells.len(), 5, "docs/reference/metrics.md: {line}");
        let [_, kind, labels, meaning, appears] = cells.as_slice() else { unreachable!() };
        let labels = values.replace_all(labels, "");
        let row = Documented {
            kind: (*kind).to_owned(),
            labels: label.captures_iter(&labels).map(|found| found[1].to_owned()).collect(),
            meaning: (*meaning).to_owned(),
            appears: (*appears).to_owned(),
        };
        (name, row)
    };
    // An empty cell contains only one space.
    let page = text("docs/reference/metrics.md").replace("| | ", "|  | ");
    page.lines().filter(|line| line.starts_with("| `ppsw_")).map(row).collect()
}

/// Returns the text of all Rust files below a folder.
fn sources(folder: &Path) -> String {
    let mut all = String::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all += &sources(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            all += &std::fs::read_to_string(&path).unwrap();
        }
    }
    all
}

/// The alert rules, by name.
fn alerts() -> BTreeMap<String, String> {
    let rules = text("deploy/prometheus/rules.yml");
    let blocks = rules.split("- alert: ").skip(1);
    blocks.map(|block| (block.lines().next().unwrap().to_owned(), block.to_owned())).collect()
}

/// Runs each test of a file with only the recording rules and the alerts that it names. Otherwise, promtool would evaluate
/// all alerts in every step of every test.
fn run_rule_tests(file: &str) {
    const SEPARATOR: &str = "\n  - name: ";
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("test.yml");
    let alerts = alerts();
    let all = text("deploy/prometheus/rules.yml");
    let (recording, _) = all.split_once("\n      - alert: ").unwrap();
    let content = text(file);
    let (head, tests) = content.split_once(SEPARATOR).unwrap();
    for test in tests.split(SEPARATOR) {
        let mut rules = recording.to_owned();
        for (_, block) in alerts.iter().filter(|(alert, _)| test.contains(*alert)) {
            rules += "\n      - alert: ";
            // The last alert of a group is followed by the head of the next group.
            rules += block.split(SEPARATOR).next().unwrap();
        }
        std::fs::write(dir.path().join("rules.yml"), rules).unwrap();
        std::fs::write(&path, [head, SEPARATOR, test].concat()).unwrap();
        good("promtool", &["test", "rules", path.to_str().unwrap()]);
    }
}

#[test]
#[ignore = "needs promtool"]
fn alerts_have_tests_and_runbook_entries() {
    println!("{}", good("promtool", &["check", "rules", "deploy/prometheus/rules.yml"]));
    let files = ["deploy/prometheus/rules_test.yml", "deploy/prometheus/rules_slow_test.yml"];
    files.into_iter().for_each(run_rule_tests);

    let alerts = alerts();
    let tests = files.map(text).concat();
    let runbook = text("docs/runbook.md");
    let entries: BTreeSet<&str> =
        runbook.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    for (alert, block) in &alerts {
        assert!(entries.contains(alert.as_str()), "docs/runbook.md has no entry {alert}");
        let link = format!("runbook_url: {MANUAL}/runbook.md#{}\n", alert.to_lowercase());
        assert!(block.contains(&link), "{alert} has no runbook_url with {link}");
        let entry = runbook.split(&format!("### {alert}\n")).nth(1).unwrap();
        let entry = entry.split("\n#").next().unwrap();
        for part in ["**Means**", "**Look**", "**Do**", "**Over**"] {
            assert!(entry.contains(part), "{alert} has no {part} in the runbook");
        }
        let mine: Vec<&str> = tests
            .split("\n  - name: ")
            .filter(|test| test.starts_with(&format!("\"{alert}: ")))
            .collect();
        assert!(!mine.is_empty(), "{alert} is not tested");
        for test in mine {
            assert!(test.contains("exp_samples: []"), "{alert}: no silence is tested");
            assert!(test.contains("value: 1 }"), "{alert}: it never fires in its test");
        }
    }
    for entry in entries {
        assert!(alerts.contains_key(entry), "{entry} of docs/runbook.md is no alert");
    }
    // Check the links between entries.
    let link = Regex::new(r"\]\(#([a-z]+)\)").unwrap();
    for found in link.captures_iter(&runbook) {
        let known = alerts.keys().any(|alert| alert.to_lowercase() == found[1]);
        assert!(known, "docs/runbook.md: #{} leads nowhere", &found[1]);
    }
}

#[test]
#[ignore = "needs promtool"]
fn ordinary_day_fires_no_alert() {
    good("promtool", &["test", "rules", "deploy/prometheus/rules_quiet_test.yml"]);
}

#[test]
#[ignore = "needs promtool"]
fn alerts_do_not_depend_on_the_name_of_the_job() {
    good("promtool", &["test", "rules", "deploy/prometheus/rules_jobs_test.yml"]);
}

/// The anchors are compared with the runbook above.
#[test]
fn only_the_two_alerts_of_the_verdict_depend_on_it() {
    let all = text("deploy/prometheus/rules.yml");
    let rules = all.split("- alert: ").skip(1).filter_map(|rule| rule.split("labels:").next());
    let dependent = rules.filter(|rule| rule.contains("_flow_")).filter_map(|it| it.lines().next());
    assert_eq!(Vec::from_iter(dependent), ["PpswMailNotFlowing", "PpswMailNeedsAttention"]);
}

#[test]
#[ignore = "needs Alertmanager"]
fn one_outage_pages_once() {
    let dir = tempfile::tempdir().unwrap();
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut server = Command::new("prometheus-alertmanager")
        .arg("--config.file")
        .arg(root().join("deploy/prometheus/alertmanager.yml"))
        .arg("--storage.path")
        .arg(dir.path())
        .args([&format!("--web.listen-address={address}"), "--cluster.listen-address="])
        .spawn()
        .unwrap();
    let amtool = |words: &[&str]| {
        let url = format!("--alertmanager.url=http://{address}");
        let output = Command::new("amtool").arg(url).args(words).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    let stages = [
        ("PpswMailBounces", "PpswMailBounces"),
        ("PpswMailNotFlowing", "PpswMailNotFlowing"),
        ("PpswQueueStalled", "PpswMailNotFlowing"),
        ("PpswMajorityLost", "PpswMajorityLost"),
    ];
    let result = std::panic::catch_unwind(|| {
        for (fired, expected) in stages {
            assert!(alerts().contains_key(fired));
            let add = ["alert", "add", fired, "severity=critical"];
            wait_for("Alertmanager", PATIENCE, || amtool(&add));
            wait_for(&format!("only {expected} to be sent"), PATIENCE, || {
                let active = amtool(&["alert", "query", "--receiver=pager"])?;
                (active.matches("Ppsw").count() == 1 && active.contains(expected)).then_some(())
            });
        }
    });
    server.kill().unwrap();
    server.wait().unwrap();
    result.unwrap();
}

#[test]
fn runbook_links_lead_to_the_installed_manual_or_where_the_guide_moves_them() {
    let installed = format!("pages/manual/**/*\", \"{}/\"", MANUAL.trim_start_matches("file:///"));
    assert!(text("node/Cargo.toml").contains(&installed), "the package has no {installed}");

    let guide = text("docs/guides/monitoring.md");
    let script = guide.lines().find_map(|line| line.strip_prefix("sed '")?.split('\'').next());
    let moved = good("sed", &[script.unwrap(), "deploy/prometheus/rules.yml"]);
    let link = Regex::new(r"runbook_url: https://\S+/docs/runbook\.md#[a-z]+\n").unwrap();
    assert_eq!(link.find_iter(&moved).count(), alerts().len());
}

#[test]
fn rules_and_dashboard_use_documented_metrics() {
    let documented = documented();
    let known: BTreeSet<String> = documented.keys().cloned().collect();
    let rules = metrics_in(&text("deploy/prometheus/rules.yml"));
    assert!(rules.is_subset(&known), "rules: {:?}", rules.difference(&known));

    let dashboard: Value = serde_json::from_str(&text("deploy/grafana/ppswitch.json")).unwrap();
    let mut queries = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().unwrap();
            let names = metrics_in(query);
            let others = ["ppsw:node_up", "ALERTS{"].iter().any(|other| query.contains(other));
            assert!(others || !names.is_empty(), "{query}");
            assert!(names.is_subset(&known), "{}: {query}", panel["title"]);
            assert!(!query.contains("job="), "{query}");
            queries += 1;
        }
    }
    assert!(queries > 30, "{queries} queries");

    for (name, row) in &documented {
        assert_eq!(row.kind == "counter", name.ends_with("_total"), "{name} is a {}", row.kind);
    }
}

#[test]
fn page_matches_the_metrics_in_the_code() {
    let code = ["spool", "control", "node"].map(|folder| sources(&root().join(folder))).concat();
    let page = documented();

    // A unit may stand between the name and the description.
    let describe = r#"describe_(counter|gauge|histogram)!\(\s*"(\w+)",\s*(?:[\w:]+,\s*)?"([^"]*)""#;
    let describe = Regex::new(describe).unwrap();
    let in_code = describe.captures_iter(&code).map(|found| {
        let (_, [kind, name, meaning]) = found.extract();
        (name, kind, meaning)
    });
    let in_code: BTreeSet<_> = in_code.collect();
    let in_page = page.iter().map(|(name, row)| (name.as_str(), &*row.kind, &*row.meaning));
    let differ: Vec<_> = in_code.symmetric_difference(&in_page.collect()).copied().collect();
    assert!(
        differ.is_empty(),
        "docs/reference/metrics.md and the code describe differently: {differ:#?}"
    );

    let record = r#"\b(counter|gauge|histogram)!\(\s*"(\w+)"((?:,\s*"\w+"\s*=>[^,;]*)*)"#;
    let (record, label) = (Regex::new(record).unwrap(), Regex::new(r#""(\w+)"\s*=>"#).unwrap());
    let in_code = record.captures_iter(&code).map(|found| {
        let (_, [kind, name, labels]) = found.extract();
        let labels = label.captures_iter(labels).map(|found| found[1].to_owned());
        (name, kind, labels.collect::<BTreeSet<_>>())
    });
    // Unit tests of the exporter record their own metrics.
    let in_code: BTreeSet<_> =
        in_code.filter(|(name, ..)| !name.starts_with("ppsw_test_")).collect();
    let in_page = page.iter().map(|(name, row)| (name.as_str(), &*row.kind, row.labels.clone()));
    let in_page = in_page.collect();
    let differ: Vec<_> = in_code.symmetric_difference(&in_page).collect();
    assert!(
        differ.is_empty(),
        "docs/reference/metrics.md and the code differ in labels: {differ:#?}"
    );
}

/// Produces metrics: accepted, refused and delivered mail, and a command without permission.
fn use_it(cluster: &Cluster) {
    for node in &cluster.file.nodes {
        for recipient in ["b@example.org", "spqr1@hermes.cam.ac.uk"] {
            let content = format!("{ID_FIELD}: figures\r\n\r\nx\r\n");
            send_message(node.smart, "a@example.org", &[recipient], content.as_bytes()).unwrap();
        }
        let mut stranger = Client::connect_from([127, 200, 1, 1].into(), node.mx).unwrap();
        stranger.ehlo().unwrap();
        let refused = stranger.send("a@example.org", &["b@example.org"], b"x\r\n").unwrap();
        assert_eq!(refused.code, 550, "{refused:?}");
    }
    let (code, text) = cluster.ctl(&["--viewer", "drain", "1"]);
    assert_eq!(code, 1, "{text}");
}

#[test]
#[ignore = "needs promtool"]
fn scrape_matches_the_documentation() {
    let cluster = Cluster::start();
    use_it(&cluster);
    let documented = documented();
    let kinds = Regex::new(r"(?m)^# TYPE (ppsw_\w+) (\w+)$").unwrap();
    let meanings = Regex::new(r"(?m)^# HELP (ppsw_\w+) (.*)$").unwrap();
    let scrape = || -> Vec<String> {
        let nodes = cluster.file.nodes.iter();
        nodes.map(|node| http_get(node.http, "/metrics").unwrap().1).collect()
    };
    let always: BTreeSet<&String> = documented
        .iter()
        .filter(|(_, row)| row.appears == "always")
        .map(|(name, _)| name)
        .collect();
    let scrapes = wait_for("all metrics that are always there", PATIENCE, || {
        let scrapes = scrape();
        let all = scrapes.concat();
        always.iter().all(|name| all.contains(&format!("# TYPE {name} "))).then_some(scrapes)
    });
    let mut seen = BTreeSet::new();
    for (node, scrape) in scrapes.iter().enumerate() {
        for found in kinds.captures_iter(scrape) {
            let row = documented.get(&found[1]);
            let row = row
                .unwrap_or_else(|| panic!("docs/reference/metrics.md does not have {}", &found[1]));
            assert_eq!(row.kind, found[2], "{}", &found[1]);
            seen.insert(found[1].to_owned());
        }
        for found in meanings.captures_iter(scrape) {
            assert_eq!(documented[&found[1]].meaning, found[2], "{}", &found[1]);
        }
        for name in &always {
            let there = scrape.contains(&format!("# TYPE {name} "));
            assert!(there, "{name} should always be there, and is not at node {}", node + 1);
        }
        assert_eq!(
            metrics_in(scrape).difference(&documented.keys().cloned().collect()).next(),
            None
        );
    }
    println!("{} of {} documented metrics in the scrape", seen.len(), documented.len());
    for (name, row) in &documented {
        assert!(["always", "first"].contains(&row.appears.as_str()), "{name}");
    }
    // The messages above must have created these metrics.
    for name in [
        "ppsw_smtp_connections_total",
        "ppsw_smtp_commands_total",
        "ppsw_smtp_rejects_total",
        "ppsw_messages_accepted_total",
        "ppsw_control_refused_requests_total",
    ] {
        assert!(seen.contains(name), "{name}");
    }

    for scrape in &scrapes {
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        promtool.stdin.take().unwrap().write_all(scrape.as_bytes()).unwrap();
        let output = promtool.wait_with_output().unwrap();
        assert!(output.status.success(), "promtool check metrics: {}", said(&output));
    }
}

/// Remaining series would look like a group without a leader.
#[test]
fn removed_group_has_no_series() {
    let cluster = Cluster::start();
    let scrape = |id: u64| http_get(cluster.node(id).http, "/metrics").unwrap().1;
    for id in [1, 2] {
        wait_for("the replica of partition 3", PATIENCE, || {
            scrape(id).contains("ppsw_raft_leading{group=\"3\"} 0").then_some(())
        });
    }
    let (code, text) = cluster.ctl(&["node", "remove", "3", "--reason", "a test"]);
    assert_eq!(code, 0, "{text}");
    for id in [1, 2] {
        wait_for("partition 3 to be retired", PATIENCE, || {
            let text = scrape(id);
            let left = ["group=\"3\"", "partition=\"3\""].iter().any(|of| text.contains(of));
            (!left && text.contains("ppsw_raft_leading{group=\"1\"} ")).then_some(())
        });
    }
}
