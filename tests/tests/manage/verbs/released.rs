//! Compares what the programs show with what released versions showed: fields of JSON output,
//! metrics and HTTP paths. Scripts and monitoring rely on them, so none may disappear.

use std::{collections::BTreeSet, fs, path::Path};

use ppsw_tests::cluster::http_get;
use serde_json::Value;

use super::stage::Stage;

/// One file for each released version, with the lines that it has added. Each test run writes the lines of the current version to
/// `target/tmp/released.txt`.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");

/// The fields of a verb's JSON output, with their types. `null` has no type, and no line.
pub(crate) fn fields(verb: &str, value: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    add_fields(&format!("json {verb}"), value, &mut found);
    found
}

fn add_fields(path: &str, value: &Value, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(all) => {
            all.iter().for_each(|one| add_fields(&format!("{path}[]"), one, found));
            "array"
        }
        Value::Object(all) => {
            for (name, one) in all {
                add_fields(&format!("{path}.{name}"), one, found);
            }
            "object"
        }
    };
    found.insert(format!("{path} {kind}"));
}

/// The metrics of a node, with the names of their labels, and its HTTP paths. Not every metric has a
/// value, but docs/reference/metrics.md describes all, as another test checks.
fn pages(stage: &Stage) -> BTreeSet<String> {
    let node = stage.cluster.node(1).http;
    let mut found = BTreeSet::new();
    for path in ["/", "/livez", "/readyz", "/metrics"] {
        let (status, _) = http_get(node, path).unwrap();
        found.insert(format!("http {path} {status}"));
    }
    let reference = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let reference = fs::read_to_string(reference).unwrap();
    let quoted = reference.split('`').skip(1).step_by(2);
    let words =
        quoted.flat_map(|code| code.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')));
    found.extend(
        words.filter(|word| word.starts_with("ppsw_")).map(|name| format!("described {name}")),
    );
    let (_, metrics) = http_get(node, "/metrics").unwrap();
    for line in metrics.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        let series = line.rsplit_once(' ').unwrap().0;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        // Values are quoted, so every second part contains names.
        let names: Vec<&str> = labels
            .split('"')
            .step_by(2)
            .filter_map(|part| part.strip_suffix('=')?.rsplit(',').next())
            .collect();
        found.insert(format!("metric {name} {}", names.join(",")).trim_end().to_owned());
    }
    found
}

/// Fails if something is missing that a released version showed in the same situation.
pub(crate) fn nothing_has_disappeared(stage: &Stage) {
    let now: BTreeSet<String> = stage.fields().union(&pages(stage)).cloned().collect();
    let lines: String = now.iter().map(|line| format!("{line}\n")).collect();
    fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join("released.txt"), lines).unwrap();
    for file in fs::read_dir(RELEASED).unwrap() {
        let path = file.unwrap().path();
        let released = fs::read_to_string(&path).unwrap();
        let gone: Vec<&str> = released.lines().filter(|line| !now.contains(*line)).collect();
        assert!(!released.is_empty(), "{} is empty", path.display());
        assert!(
            gone.is_empty(),
            "{} has, but this version has not:\n{}",
            path.display(),
            gone.join("\n")
        );
    }
}
