//! Builds the manual with mdBook, and checks the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use regex::Regex;
use serde_json::Value;
use tempfile::TempDir;

use crate::{assert_none, files, pages, root};

const GUIDE_WORDS_MAX: usize = 1500;

struct Book {
    /// Canonical path of the folder with `index.html`.
    folder: PathBuf,
    warnings: String,
    _temporary: TempDir,
}

impl Book {
    fn build() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let out = temporary.path().canonicalize().unwrap().join("manual");
        let output = Command::new(root().join("deploy/book/build")).arg(&out).output().unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{warnings}");
        Self { folder: out.join("html"), warnings, _temporary: temporary }
    }

    /// Returns the path and the text of each file that has this extension.
    fn texts(&self, extension: &str) -> BTreeMap<PathBuf, String> {
        let mut paths = files(&self.folder);
        paths.retain(|path| path.extension().is_some_and(|found| found == extension));
        paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
    }

    /// Returns the file of the book to which a link on a page leads.
    fn follow(&self, page: &Path, link: &str) -> Option<PathBuf> {
        let target = if link.is_empty() { page.to_owned() } else { page.with_file_name(link) };
        target.canonicalize().ok().filter(|path| path.starts_with(&self.folder) && path.is_file())
    }
}

/// mdBook warns about a placeholder in angle brackets, for example, which a browser would hide.
#[test]
#[ignore = "needs mdBook"]
fn book_builds_without_warnings_and_has_every_page() {
    let book = Book::build();
    assert!(!book.warnings.contains("WARN"), "{}", book.warnings);
    let mut faults = Vec::new();
    for name in pages().iter().map(|page| page.name.as_str()).chain(["CHANGELOG.md"]) {
        let built = match name {
            "README.md" => "overview.md",
            "docs/README.md" => "index.md",
            "docs/SUMMARY.md" => "contents.md",
            other => other.trim_start_matches("docs/"),
        };
        if !book.folder.join(built).with_extension("html").exists() {
            faults.push(format!("{name} is not listed in docs/SUMMARY.md"));
        }
    }
    assert_none(&faults);
}

#[test]
#[ignore = "needs mdBook"]
fn links_and_anchors_resolve_within_the_book() {
    let id = Regex::new(r#"<\w[^<>]*\sid="([^"]*)""#).unwrap();
    let link = Regex::new(r##"<(\w+)[^<>]*\s(?:href|src)="([^"#]*)(?:#([^"]+)?)?""##).unwrap();
    let book = Book::build();
    let texts = book.texts("html");
    let mut anchors = BTreeSet::new();
    for (page, text) in &texts {
        anchors.extend(id.captures_iter(text).map(|found| (page.clone(), found[1].to_owned())));
    }
    let (mut faults, mut count) = (Vec::new(), 0);
    for (page, text) in &texts {
        for found in link.captures_iter(text) {
            // A reader may follow a link to another site, but a page must load nothing from there.
            if &found[1] == "a" && found[2].contains(':') {
                continue;
            }
            count += 1;
            let anchor = found.get(3).map(|anchor| anchor.as_str().to_owned());
            let resolves = book.follow(page, &found[2]).is_some_and(|target| {
                anchor.is_none_or(|anchor| anchors.contains(&(target, anchor)))
            });
            if !resolves {
                faults.push(format!("{}: {}", page.display(), &found[0]));
            }
        }
    }
    assert_none(&faults);
    println!("{count} links");
    assert!(count > 2000, "{count} links");
}

#[test]
#[ignore = "needs mdBook"]
fn search_index_leads_from_a_term_to_its_guide() {
    let scripts = Book::build().texts("js");
    let (_, script) =
        scripts.iter().find(|(path, _)| path.to_string_lossy().contains("/searchindex")).unwrap();
    // The script has the index as JSON in a string literal.
    let literal = script.split_once('\'').unwrap().1.rsplit_once('\'').unwrap().0;
    let json = Regex::new(r"\\(.)").unwrap().replace_all(literal, "$1");
    let search: Value = serde_json::from_str(&json).unwrap();
    // The terms form a tree with one level for each letter.
    let sections = search.pointer("/index/index/body/root/r/s/p/a/m/d/docs").unwrap();
    let numbers = sections.as_object().unwrap().keys();
    let urls: Vec<&str> = numbers
        .filter_map(|number| search.pointer(&format!("/doc_urls/{number}"))?.as_str())
        .collect();
    assert!(urls.iter().any(|url| url.starts_with("guides/spam-and-viruses.html")), "{urls:?}");
}

#[test]
fn guides_are_short() {
    let mut faults = Vec::new();
    for page in pages().iter().filter(|page| page.name.starts_with("docs/guides/")) {
        let words = page.text.split_whitespace().count();
        if words > GUIDE_WORDS_MAX {
            faults
                .push(format!("{}: {words} words, but the limit is {GUIDE_WORDS_MAX}", page.name));
        }
    }
    assert_none(&faults);
}
