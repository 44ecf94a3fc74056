//! Keeps `let (a, b) = (x, y);` out of the product, because one step on a line is easier to read.

use super::{CRATES, Crate, fs, tokens, without_tests};

const FOLDERS: [&str; 4] = ["control", "node", "proto", "spool"];

/// Returns the tokens after the parentheses at the beginning, and whether these hold several items.
fn after_parentheses(tokens: &[String]) -> Option<(&[String], bool)> {
    if tokens.first()? != "(" {
        return None;
    }
    let mut depth = 0;
    let mut has_comma = false;
    for (position, token) in tokens.iter().enumerate() {
        match token.as_str() {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            "," if depth == 1 => has_comma = true,
            _ => {}
        }
        if depth == 0 {
            return Some((&tokens[position + 1..], has_comma));
        }
    }
    None
}

/// Whether the tokens after `let` assign a new tuple to a tuple.
fn assigns_a_tuple(tokens: &[String]) -> bool {
    let Some(([equals, value @ ..], _)) = after_parentheses(tokens) else { return false };
    let Some(([end, ..], is_tuple)) = after_parentheses(value) else { return false };
    equals == "=" && is_tuple && end == ";"
}

fn has_double_assignment(source: &str) -> bool {
    let tokens = without_tests(tokens(source));
    (1..tokens.len()).any(|next| tokens[next - 1] == "let" && assigns_a_tuple(&tokens[next..]))
}

#[test]
fn each_let_has_one_value() {
    let mut found = Vec::new();
    for name in CRATES {
        for module in Crate::load(name).modules.into_values() {
            let is_checked = FOLDERS.iter().any(|folder| module.file.starts_with(folder));
            let path = format!("{}/../{}", env!("CARGO_MANIFEST_DIR"), module.file);
            if is_checked && has_double_assignment(&fs::read_to_string(path).unwrap()) {
                found.push(module.file);
            }
        }
    }
    assert!(
        found.is_empty(),
        "write two statements instead of `let (a, b) = (x, y)` in {found:#?}"
    );
}

#[test]
fn only_new_tuples_count() {
    assert!(has_double_assignment("let (a, mut b) = (f(x, 1), y);"));
    assert!(!has_double_assignment("let (a, b) = pair(x, y);"));
    assert!(!has_double_assignment("let (Some(a), Some(b)) = (x, y) else { return };"));
}
