//! Replays the log of a real Postfix: against the imported policy, and against policies with mistakes.

use std::{fs, path::Path, process::Command};

use ppsw_tests::{folders::copy, process::program};
use serde_json::Value;

use super::servers::Postfix;

/// Mistakes in the configuration `gateway`: a file, a text and its replacement, and the kind of
/// change that a replay must report.
const MISTAKES: [(&str, &str, &str, &str); 7] = [
    ("main.cf", "127.40.0.0/24, ", "", "refused"),
    ("recipients", "anna@firm.example ", "ana@firm.example ", "refused"),
    ("senders", "junk.example          REJECT", "", "accepted"),
    ("senders", "loop@home.example     DISCARD", "", "not_discarded"),
    ("transport", "[exchange.firm.example]", "[mail.firm.example]", "other_host"),
    ("canonical", "anna@firm.example", "ben@firm.example", "other_addresses"),
    ("clients", "DEFER Come", "REJECT Come", "other_refusal"),
];

pub(super) fn check(name: &str, postfix: &Postfix, policy: &Path) {
    let report = replay(policy, &postfix.log());
    println!("{name}: replay: {report}");
    assert_eq!(report["changes"], serde_json::json!([]), "{report:#}");
    assert_eq!(report["lines"]["unreadable"], 0, "{report:#}");
    let number = |value: &Value| value.as_u64().unwrap();
    let not_compared: u64 = report["not_compared"].as_object().unwrap().values().map(number).sum();
    assert!(
        not_compared * 3 < number(&report["recipients"]),
        "too little was compared: {report:#}"
    );
    for (file, old, new, kind) in MISTAKES.into_iter().filter(|_| name == "gateway") {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("postfix"), dir.path().join("policy"));
        copy(&postfix.original(), &from);
        let text = fs::read_to_string(from.join(file)).unwrap();
        assert!(text.contains(old), "{old} in {file}");
        fs::write(from.join(file), text.replacen(old, new, 1)).unwrap();
        let mut import = Command::new(program("ppswctl"));
        let imported =
            import.args(["import", "postfix"]).arg(&from).arg("--out").arg(&to).output().unwrap();
        assert!(imported.status.success(), "{imported:?}");
        let report = replay(&to, &postfix.log());
        let changes = report["changes"].as_array().unwrap();
        assert!(changes.iter().any(|change| change["kind"] == kind), "{old}: {report:#}");
    }
}

fn replay(policy: &Path, log: &Path) -> Value {
    let mut command = Command::new(program("ppswctl"));
    let output = command.args(["--json", "policy", "replay"]).args([policy, log]).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(i32::from(report["changed"] != 0)), "{output:?}");
    report
}
