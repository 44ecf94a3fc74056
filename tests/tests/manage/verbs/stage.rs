//! A cluster for the cases, and a record of the verbs that were called.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
};

use ppsw_tests::{cluster::Cluster, process::program};
use regex::Regex;
use serde_json::Value;
use tempfile::TempDir;

use super::released;

/// The form of a verb's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    Human,
    Json,
}

pub(crate) struct Stage {
    pub(crate) cluster: Cluster,
    /// All verbs of the program, such as `queue-hold`.
    pub(crate) verbs: BTreeSet<String>,
    /// Ids of messages, tokens and rules that later calls need.
    pub(crate) names: BTreeMap<&'static str, String>,
    /// Directory for files.
    dir: TempDir,
    called: Mutex<BTreeSet<(String, Form)>>,
    /// Fields of the JSON output so far (see `released`).
    fields: Mutex<BTreeSet<String>>,
    /// Whether nodes of a released version belong to the cluster. Their texts may differ.
    mixed: bool,
    lacks_features: bool,
    predates_0_3: bool,
    predates_0_4: bool,
    predates_0_5: bool,
    predates_0_6: bool,
}

impl Stage {
    pub(crate) fn new(cluster: Cluster) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (called, fields) = (Mutex::default(), Mutex::default());
        let (verbs, names) = (verbs(), BTreeMap::new());
        Self {
            cluster,
            verbs,
            names,
            dir,
            called,
            fields,
            mixed: false,
            lacks_features: false,
            predates_0_3: false,
            predates_0_4: false,
            predates_0_5: false,
            predates_0_6: false,
        }
    }

    /// Creates a stage with a cluster in which nodes of two versions work together.
    pub(crate) fn mixed(cluster: Cluster, released: &Path) -> Self {
        let lacks = |verb: &[&str]| Self::lacks(released, verb);
        // One command stands for all that a version added.
        let (lacks_features, predates_0_3) = (lacks(&["user", "lock"]), lacks(&["soft-bounce"]));
        let predates_0_4 = lacks(&["destination"]);
        let predates_0_5 = lacks(&["traffic"]);
        Self {
            mixed: true,
            lacks_features,
            predates_0_3,
            predates_0_4,
            predates_0_5,
            predates_0_6: lacks(&["policy", "pull"]),
            ..Self::new(cluster)
        }
    }

    /// Whether a released version does not know a command.
    pub(crate) fn lacks(released: &Path, verb: &[&str]) -> bool {
        let help = Command::new(released.join("ppswctl")).args(verb).arg("--help").output();
        !help.unwrap().status.success()
    }

    /// Whether nodes of a released version belong to the cluster.
    pub(crate) const fn is_mixed(&self) -> bool {
        self.mixed
    }

    /// Whether nodes of a version before 0.6.0 belong to the cluster.
    pub(crate) const fn predates_0_6(&self) -> bool {
        self.predates_0_6
    }

    /// Whether nodes of a version before 0.5.0 belong to the cluster.
    pub(crate) const fn predates_0_5(&self) -> bool {
        self.predates_0_5
    }

    /// Whether nodes of a version before 0.4.0 belong to the cluster.
    pub(crate) const fn predates_0_4(&self) -> bool {
        self.predates_0_4
    }

    /// Whether nodes of a version before 0.3.0 belong to the cluster.
    pub(crate) const fn predates_0_3(&self) -> bool {
        self.predates_0_3
    }

    /// Whether nodes of version 0.1.0 belong to the cluster, so that later features are refused.
    pub(crate) const fn lacks_features(&self) -> bool {
        self.lacks_features
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file for a verb and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        fs::write(self.path(name), text).unwrap();
        self.path(name).display().to_string()
    }

    /// Copies the configuration of the cluster and adds an entry to a table.
    pub(crate) fn changed_config(&self, name: &str) -> String {
        let copy = self.path(name);
        let mut cp = Command::new("cp");
        cp.arg("-r").arg(self.cluster.dir().join("config")).arg(&copy);
        assert!(cp.status().unwrap().success());
        let table = copy.join("tables/nocallout");
        let text = fs::read_to_string(&table).unwrap();
        fs::write(table, format!("{text}{name}.example.org\n")).unwrap();
        copy.display().to_string()
    }

    pub(crate) fn config(&self) -> String {
        self.cluster.dir().join("config").display().to_string()
    }

    /// Runs `ppswctl` with empty standard input.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        self.run_with(arguments, "")
    }

    /// Starts `ppswctl` without waiting for it.
    pub(crate) fn start(&self, arguments: &[&str]) -> Child {
        Command::new(program("ppswctl"))
            .arg("--cluster")
            .arg(self.cluster.dir().join("cluster.json"))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    fn run_with(&self, arguments: &[&str], input: &str) -> Output {
        let mut process = self.start(arguments);
        // The process may have ended without reading its input.
        let _ = process.stdin.take().unwrap().write_all(input.as_bytes());
        process.wait_with_output().unwrap()
    }

    /// Runs a verb with output for people, which must contain all `expected` texts.
    pub(crate) fn human(&self, code: i32, arguments: &[&str], expected: &[&str]) -> String {
        self.human_with(code, arguments, "", expected)
    }

    pub(crate) fn human_with(
        &self,
        code: i32,
        arguments: &[&str],
        input: &str,
        expected: &[&str],
    ) -> String {
        let output = self.run_with(arguments, input);
        let text = said(&output);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
        self.expect(arguments, &text, expected);
        self.note(arguments, Form::Human);
        text
    }

    fn expect(&self, arguments: &[&str], text: &str, expected: &[&str]) {
        if self.mixed {
            return;
        }
        for expected in expected {
            assert!(text.contains(expected), "{arguments:?}: no {expected:?} in {text}");
        }
        assert_readable(text);
    }

    /// Runs a verb with JSON output. Each object must have all `fields`.
    pub(crate) fn json(&self, code: i32, arguments: &[&str], fields: &[&str]) -> Value {
        self.json_with(code, arguments, "", fields)
    }

    pub(crate) fn json_with(
        &self,
        code: i32,
        arguments: &[&str],
        input: &str,
        fields: &[&str],
    ) -> Value {
        let output = self.run_with(&[arguments, &["--json"]].concat(), input);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
        let value: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{arguments:?}: {error}: {output:?}"));
        let objects = match &value {
            Value::Array(all) => all.iter().collect(),
            one => vec![one],
        };
        for object in objects {
            for field in fields {
                assert!(object.get(field).is_some(), "{arguments:?}: no {field:?} in {value}");
            }
        }
        self.note_fields(arguments, &value);
        value
    }

    /// Runs a verb that fails. The reason in the JSON output must contain the `expected` text.
    pub(crate) fn failure(&self, code: i32, arguments: &[&str], expected: &str) {
        let error = self.json(code, arguments, &["error", "code"]);
        assert_eq!(error["code"], code, "{arguments:?}: {error}");
        self.expect(arguments, error["error"].as_str().unwrap(), &[expected]);
    }

    /// Records a call. Cases call this for verbs that they run themselves, because these run until
    /// they are stopped. Returns the verb.
    pub(crate) fn note(&self, arguments: &[&str], form: Form) -> String {
        let longest = (1..=arguments.len()).rev().map(|end| arguments[..end].join("-"));
        let verb = longest.into_iter().find(|verb| self.verbs.contains(verb));
        let verb = verb.unwrap_or_else(|| panic!("{arguments:?} is no verb"));
        self.called.lock().unwrap().insert((verb.clone(), form));
        verb
    }

    /// Records a call with JSON output.
    pub(crate) fn note_fields(&self, arguments: &[&str], value: &Value) {
        let verb = self.note(arguments, Form::Json);
        self.fields.lock().unwrap().extend(released::fields(&verb, value));
    }

    pub(crate) fn fields(&self) -> BTreeSet<String> {
        self.fields.lock().unwrap().clone()
    }

    pub(crate) fn was_called(&self, verb: &str, form: Form) -> bool {
        self.called.lock().unwrap().contains(&(verb.to_owned(), form))
    }
}

/// Finds all verbs without subcommands, using the man pages of the program.
pub(crate) fn verbs() -> BTreeSet<String> {
    let dir = tempfile::tempdir().unwrap();
    let made = Command::new(program("ppswctl")).arg("man").arg(dir.path()).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let pages = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let names: BTreeSet<String> = pages
        .filter_map(|page| Some(page.to_str()?.strip_circumfix("ppswctl-", ".1")?.to_owned()))
        .collect();
    let has_others = |verb: &String| {
        let below = format!("{verb}-");
        names.iter().any(|other| other.starts_with(&below))
    };
    names.iter().filter(|verb| !has_others(verb)).cloned().collect()
}

/// The verbs that docs/security.md lists for a role.
pub(crate) fn documented_for(role: &str) -> BTreeSet<String> {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/security.md");
    let page = fs::read_to_string(page).unwrap();
    let row = page.lines().find(|line| line.starts_with(&format!("| `{role}` |"))).unwrap();
    let row = row.replace("\\|", "/");
    let row = row.trim_end_matches('|').rsplit_once('|').unwrap().1;
    let mut verbs = BTreeSet::new();
    for code in row.split('`').skip(1).step_by(2) {
        let words: Vec<&str> = code.split(' ').take_while(|word| !word.starts_with("--")).collect();
        match words[..] {
            [verb] => drop(verbs.insert(verb.to_owned())),
            [verb, rest] => verbs.extend(rest.split('/').map(|below| format!("{verb}-{below}"))),
            _ => panic!("{code}"),
        }
    }
    verbs
}

/// Fails if a text contains debug output or, in a pipe, colours.
pub(crate) fn assert_readable(text: &str) {
    let debug =
        Regex::new(r"\b(Some|Ok|Err)\(|\bNone\b|[A-Z][A-Za-z]+ \{ |\x1b\[|status: \w+, message:")
            .unwrap();
    assert!(!debug.is_match(text), "this is for no operator: {text}");
}

pub(crate) fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}
