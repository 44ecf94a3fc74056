//! Tests the manual: `README.md`, `CONTRIBUTING.md` and all pages in `docs/`.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod book;
mod commands;
mod examples;
mod generated;
mod links;
mod postfix;
mod quotations;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::process::program;

/// A Markdown file.
struct Page {
    /// Path from the root of the repository.
    name: String,
    text: String,
}

/// A fenced code block.
struct Block {
    /// Number of the line with the opening fence.
    line: usize,
    language: String,
    text: String,
}

impl Page {
    fn read(path: &Path) -> Self {
        let name = path.strip_prefix(root()).unwrap_or(path).display().to_string();
        Self { text: fs::read_to_string(path).unwrap(), name }
    }

    /// Splits the page into its fenced code blocks and the text around them. In the text, the lines
    /// of the blocks are empty, so that line numbers stay the same.
    fn split(&self) -> (Vec<Block>, String) {
        let (mut blocks, mut prose, mut open) = (Vec::new(), String::new(), None);
        for (index, line) in self.text.lines().enumerate() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => {
                    let language = language.to_owned();
                    open = Some(Block { line: index + 1, language, text: String::new() });
                }
                (Some(_), Some(_)) => blocks.extend(open.take()),
                (None, Some(block)) => block.text.extend([line, "\n"]),
                (None, None) => prose.push_str(line),
            }
            prose.push('\n');
        }
        assert!(open.is_none(), "{}: a code block is not closed", self.name);
        (blocks, prose)
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns all files below a folder, in the order of their names.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        if !entry.file_type().unwrap().is_dir() {
            found.push(entry.path());
        } else if entry.file_name() != "target" {
            found.extend(files(&entry.path()));
        }
    }
    found.sort();
    found
}

fn pages() -> Vec<Page> {
    let mut paths = files(&root().join("docs"));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.extend(["README.md", "CONTRIBUTING.md"].map(|name| root().join(name)));
    paths.iter().filter(|path| path.exists()).map(|path| Page::read(path)).collect()
}

/// Runs one of our programs. Returns its standard output if it succeeds, and otherwise all that it
/// printed.
fn run(name: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program(name)).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text + &String::from_utf8_lossy(&output.stderr))
    }
}

#[track_caller]
fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
