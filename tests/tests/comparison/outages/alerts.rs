//! The metrics of a node, and the alerts that `promtool` derives from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::RangeInclusive,
    process::Command,
    sync::LazyLock,
};

use memchr::memmem;
use ppsw_tests::cluster::http_get;
use regex::Regex;
use serde_json::json;

use crate::release::Release;

/// The labels that Prometheus adds with `deploy/prometheus/prometheus.yml`.
const TARGET: &str = r#"job="ppswitch",instance="node:2580",ppswitch="node""#;

/// These metrics measure the speed of the machine, and the leaps of the clock.
const OF_THE_MACHINE: [&str; 2] = ["ppsw_log_sync_seconds", "ppsw_raft_commit_seconds"];

/// The answer to one request for `/metrics`.
pub(super) struct Scrape(String);

pub(super) struct Period {
    pub(super) when: &'static str,
    pub(super) minutes: RangeInclusive<usize>,
}

impl Scrape {
    pub(super) fn take() -> Option<Self> {
        let (status, text) = http_get(([127, 0, 0, 1], 2580).into(), "/metrics")?;
        (status == 200).then_some(Self(text))
    }

    /// Adds up the series that begin with this text.
    pub(super) fn sum(&self, prefix: &str) -> usize {
        self.sum_with(prefix, "")
    }

    /// Adds up those of them that have this label.
    pub(super) fn sum_with(&self, prefix: &str, label: &str) -> usize {
        let samples = self.samples(prefix).filter(|(series, _)| series.contains(label));
        samples.map(|(_, value)| value.parse::<f64>().unwrap() as usize).sum()
    }

    /// Returns the series that begin with this text, each with its value. Unlike a loop over all lines,
    /// the search is fast in an unoptimised test.
    fn samples(&self, prefix: &str) -> impl Iterator<Item = (&str, &str)> {
        let starts = Vec::from_iter(memmem::find_iter(self.0.as_bytes(), &format!("\n{prefix}")));
        starts.into_iter().filter_map(|start| self.0[start + 1..].lines().next()?.rsplit_once(' '))
    }
}

/// Returns, for each period, the alerts of a release that fire at any time in it. There is one scrape
/// for each minute.
pub(super) fn firing(
    release: &Release,
    scrapes: &[Scrape],
    periods: &[Period],
) -> Vec<BTreeSet<String>> {
    let rules = release.files.join("deploy/prometheus/rules.yml");
    let series = input_series(scrapes, &fs::read_to_string(&rules).unwrap());
    // promtool prints a result only if it is unexpected, so the test expects none.
    let questions = periods.iter().enumerate().map(|(number, Period { minutes, .. })| {
        let seconds = (minutes.end() - minutes.start()) * 60 + 30;
        let alerts = format!("max_over_time(ALERTS{{alertstate='firing'}}[{seconds}s])");
        let expression = format!("count by (alertname) ({alerts}) * 0 + {number}");
        json!({ "expr": expression, "eval_time": format!("{}m", minutes.end()) })
    });
    let test = json!({
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": Vec::from_iter(questions),
    });
    let file = json!({ "rule_files": [rules], "evaluation_interval": "1m", "tests": [test] });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alerts.yml");
    fs::write(&path, file.to_string()).unwrap();
    let output = Command::new("promtool").args(["test", "rules"]).arg(&path).output();
    let output = output.expect("promtool is needed; `tests/install all` installs it");
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let found = alerts_in(&printed, periods.len());
    assert!(
        output.status.success() || found.iter().any(|alerts| !alerts.is_empty()),
        "promtool cannot evaluate {}: {printed}",
        rules.display()
    );
    found
}

/// Returns the series that the rules mention, in the form of promtool's tests.
fn input_series(scrapes: &[Scrape], rules: &str) -> Vec<serde_json::Value> {
    let mut values = BTreeMap::from([("up", vec!["1"; scrapes.len()])]);
    for (minute, scrape) in scrapes.iter().enumerate() {
        for (series, value) in scrape.samples("ppsw_") {
            let of_series = values.entry(series).or_insert_with(|| vec!["_"; scrapes.len()]);
            of_series[minute] = value;
            // Prometheus marks a series that has gone. The next scrape replaces this if it has not.
            if let Some(next) = of_series.get_mut(minute + 1) {
                *next = "stale";
            }
        }
    }
    let mut input = Vec::new();
    for (series, values) in values {
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        if rules.contains(name) && !OF_THE_MACHINE.iter().any(|prefix| name.starts_with(prefix)) {
            let series = format!("{name}{{{TARGET},{labels}");
            input.push(json!({ "series": series, "values": values.join(" ") }));
        }
    }
    input
}

/// Reads the samples that promtool has printed. Their value is the number of the period.
fn alerts_in(printed: &str, periods: usize) -> Vec<BTreeSet<String>> {
    static SAMPLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"(?-u)\{alertname="(\w+)"\} ([0-9.E+]+)"#).unwrap());
    let mut alerts = vec![BTreeSet::new(); periods];
    for sample in SAMPLE.captures_iter(printed) {
        let period: f64 = sample[2].parse().unwrap();
        alerts[period as usize].insert(sample[1].to_owned());
    }
    alerts
}
