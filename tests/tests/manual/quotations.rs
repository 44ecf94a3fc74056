//! Compares the code blocks that quote a file, such as the starter policy, with that file.
//!
//! The line before such a block is `<!-- From PATH -->`. Indentation, empty lines and comments may
//! differ, and the line `// ...` stands for lines that are left out.

use std::fs;

use crate::{assert_none, pages, root};

fn statements(text: &str) -> Vec<&str> {
    let lines = text.lines().filter_map(|line| line.split(" // ").next()).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with("//")).collect()
}

fn is_quotation(block: &str, source: &str) -> bool {
    let source = statements(source);
    let mut rest = source.as_slice();
    for part in block.split("// ...").map(statements).filter(|part| !part.is_empty()) {
        let Some(start) = rest.windows(part.len()).position(|lines| lines == part) else {
            return false;
        };
        rest = &rest[start + part.len()..];
    }
    true
}

#[test]
fn quotations_match_their_sources() {
    let mut faults = Vec::new();
    let mut count = 0;
    for page in pages() {
        for block in page.split().0 {
            let before = page.text.lines().take(block.line - 1).last().unwrap_or_default();
            let Some(path) = before.trim().strip_prefix("<!-- From ") else { continue };
            let path = path.trim_end_matches(" -->");
            count += 1;
            if !is_quotation(&block.text, &fs::read_to_string(root().join(path)).unwrap()) {
                faults.push(format!("{}:{}: differs from {path}", page.name, block.line));
            }
        }
    }
    assert_none(&faults);
    assert!(count >= 4, "{count} quotations");
}

#[test]
fn changed_missing_and_reordered_lines_are_noticed() {
    let source = "rcpt {\n  warn\n  // Why.\n  defer\n  deny\n}\n";
    assert!(is_quotation("warn\ndefer\n", source));
    assert!(is_quotation("warn\n// ...\ndeny\n", source));
    for wrong in ["warn\ndrop\n", "warn\ndeny\n", "deny\n// ...\nwarn\n"] {
        assert!(!is_quotation(wrong, source), "{wrong}");
    }
}
