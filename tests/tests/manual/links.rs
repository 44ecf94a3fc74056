//! Resolves the links of the manual, and the references to it in the rest of the repository.

use std::{collections::BTreeSet, fs, path::Path};

use regex::Regex;

use crate::{Page, assert_none, files, pages, root};

/// Folders whose files may refer to the manual.
const SOURCES: [&str; 8] = [".ci", "chaos", "control", "deploy", "node", "proto", "spool", "tests"];

/// Returns the anchors that GitHub gives to the headings of a page.
fn anchors(page: &Page) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in page.split().1.lines().filter(|line| line.starts_with('#')) {
        let mut plain = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        plain.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let (mut anchor, mut repeats) = (plain.clone(), 0);
        while !found.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
    found
}

fn resolves(file: &Path, anchor: Option<&str>) -> bool {
    file.exists() && anchor.is_none_or(|anchor| anchors(&Page::read(file)).contains(anchor))
}

#[test]
fn links_resolve() {
    let link = Regex::new(r"\]\(([^)#\s]*)(?:#([^)\s]+))?\)").unwrap();
    let code = Regex::new("`[^`]*`").unwrap();
    let (mut faults, mut count) = (Vec::new(), 0);
    for page in pages().into_iter().chain([Page::read(&root().join("CHANGELOG.md"))]) {
        let path = root().join(&page.name);
        for (index, line) in page.split().1.lines().enumerate() {
            let line = code.replace_all(line, "");
            for found in link.captures_iter(&line).filter(|found| !found[1].contains(':')) {
                let target = match &found[1] {
                    "" => path.clone(),
                    relative => path.parent().unwrap().join(relative),
                };
                count += 1;
                if !resolves(&target, found.get(2).map(|anchor| anchor.as_str())) {
                    faults.push(format!("{}:{}: {}", page.name, index + 1, &found[0]));
                }
            }
        }
    }
    assert_none(&faults);
    println!("{count} links");
    assert!(count > 200, "{count} links");
}

#[test]
fn references_from_sources_resolve() {
    let reference = Regex::new(r"\b(docs/[\w./-]+\.(?:md|png))(?:#([\w-]+))?").unwrap();
    let mut faults = Vec::new();
    for path in SOURCES.iter().flat_map(|folder| files(&root().join(folder))) {
        // Links to programs that are not built yet have no content.
        if path.is_symlink() {
            continue;
        }
        for found in reference.captures_iter(&String::from_utf8_lossy(&fs::read(&path).unwrap())) {
            if !resolves(&root().join(&found[1]), found.get(2).map(|anchor| anchor.as_str())) {
                faults.push(format!("{}: {}", path.display(), &found[0]));
            }
        }
    }
    assert_none(&faults);
}
