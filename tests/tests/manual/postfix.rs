//! Checks that each statement that compares ppswitch with Postfix has a test that runs Postfix.
//!
//! `postfix.toml` maps the statements to their tests.

use std::{collections::BTreeMap, fs, sync::LazyLock};

use regex::Regex;
use serde::Deserialize;

use crate::{Page, assert_none, pages, root};

/// The phrases that make a sentence a statement about Postfix.
static COMPARISON: LazyLock<Regex> = LazyLock::new(|| {
    let phrases = [
        r"\b(as|(un)?like) (in |with )?Postfix",
        r"(^|\b(as|(un)?like) [^,]* )in Postfix",
        r"\b(those|that|format|defaults?( \S+)?) of Postfix",
        r"\bdiffer\w* from Postfix",
        r"Postfix's (`|action|behaviour|level|policy)",
        r"Postfix (does|did|would|ignores|skips|bounces|delivers|refuses|accepts)\b",
    ];
    Regex::new(&format!("(?i){}", phrases.join("|"))).unwrap()
});

/// The end of a sentence, a paragraph, an item of a list or a row of a table.
static BOUNDARY: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"[.?!]\s|\n\s*(\n|[|#]|[*-] )").unwrap());

/// These pages describe measurements and the code, not the behaviour of a mail server.
const OTHER_PAGES: [&str; 3] = ["docs/benchmarks.md", "docs/internals/", "CONTRIBUTING.md"];

/// The entries of each page.
type Entries = BTreeMap<String, Vec<Entry>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// A part of the statement.
    says: String,
    /// The path of the test, beginning with its program.
    test: Option<String>,
    /// Cases in the file `TEST.toml` beside the test.
    #[serde(default)]
    cases: Vec<String>,
    /// The reason why there is no test.
    untested: Option<String>,
}

fn entries() -> Entries {
    let text = fs::read_to_string(root().join("tests/tests/manual/postfix.toml")).unwrap();
    toml::from_str(&text).unwrap()
}

fn statements(page: &Page) -> Vec<String> {
    let (_, prose) = page.split();
    let mut statements = Vec::new();
    for sentence in BOUNDARY.split(&prose) {
        let sentence = Vec::from_iter(sentence.split_whitespace()).join(" ");
        if COMPARISON.is_match(&sentence) {
            statements.push(sentence);
        }
    }
    statements
}

/// Describes the statements of a page that have no entry, and its entries that have no statement.
fn mismatches(page: &Page, entries: &[Entry]) -> Vec<String> {
    let statements = statements(page);
    let mut faults = Vec::new();
    for statement in &statements {
        if !entries.iter().any(|entry| statement.contains(&entry.says)) {
            faults.push(format!("{}: postfix.toml has no test for: {statement}", page.name));
        }
    }
    for Entry { says, .. } in entries {
        let count = statements.iter().filter(|statement| statement.contains(says)).count();
        if count != 1 {
            faults.push(format!("{}: {count} statements say: {says}", page.name));
        }
    }
    faults
}

/// Whether there is such a test that needs Postfix, with all these cases.
fn exists(test: &str, cases: &[String]) -> bool {
    let Some((module, name)) = test.rsplit_once("::") else { return false };
    let module = root().join("tests/tests").join(module.replace("::", "/"));
    let paths = [module.with_extension("rs"), module.join("mod.rs")];
    let source = paths.iter().find_map(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let definition = format!(r#"#\[test\]\n#\[ignore = "needs [^"]*Postfix[^"]*"\]\nfn {name}\("#);
    let defined_cases = fs::read_to_string(module.join(format!("{name}.toml"))).unwrap_or_default();
    let defined_cases: toml::Table = toml::from_str(&defined_cases).unwrap();
    Regex::new(&definition).unwrap().is_match(&source)
        && cases.iter().all(|case| defined_cases.contains_key(case))
}

#[test]
fn each_statement_about_postfix_has_an_entry() {
    let mut entries = entries();
    let mut faults = Vec::new();
    for page in pages() {
        if !OTHER_PAGES.iter().any(|other| page.name.starts_with(other)) {
            faults.extend(mismatches(&page, &entries.remove(&page.name).unwrap_or_default()));
        }
    }
    faults.extend(entries.keys().map(|page| format!("{page}: there is no such page")));
    assert_none(&faults);
}

#[test]
fn each_entry_has_a_test_that_runs_postfix() {
    let mut faults = Vec::new();
    for Entry { says, test, cases, untested } in entries().into_values().flatten() {
        match (test, untested) {
            (Some(test), None) if exists(&test, &cases) => {}
            (Some(test), None) => faults.push(format!("{says}: there is no test {test} {cases:?}")),
            (None, Some(_)) => {}
            _ => faults.push(format!("{says}: expected either `test` or `untested`")),
        }
    }
    assert_none(&faults);
}

#[test]
fn new_and_vanished_statements_are_noticed() {
    let text = "Stop Postfix. Mail expires, as in\nPostfix. Unlike in Postfix, case matters.\n";
    let page = Page { name: "page".to_owned(), text: text.to_owned() };
    let entries: Entries =
        toml::from_str(r#"page = [{ says = "case matters" }, { says = "Stop" }]"#).unwrap();
    assert_eq!(
        mismatches(&page, &entries["page"]),
        [
            "page: postfix.toml has no test for: Mail expires, as in Postfix",
            "page: 0 statements say: Stop"
        ]
    );
}

#[test]
fn missing_tests_and_cases_are_noticed() {
    let test = "delivery::from_postfix::claims::lifetimes";
    assert!(exists(test, &["usual-end".to_owned()]));
    assert!(!exists(test, &["unusual-end".to_owned()]));
    assert!(!exists("delivery::from_postfix::claims::check", &[]));
    assert!(!exists("delivery::tables::aliases_copies_and_routes_come_from_tables", &[]));
}
