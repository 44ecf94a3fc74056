//! Checks that only `AddrSpec` splits addresses, so that all code agrees on where a domain begins.

use super::{CRATES, Crate, fs, without_tests};

/// Files besides that of `AddrSpec` that may search for `@`, with the number of searches.
const ALLOWED: [(&str, usize); 3] = [
    // It looks for anything like a domain in a `From` field that cannot be parsed.
    ("node/rules/mail/src/message/authors.rs", 1),
    // It reads a search pattern.
    ("node/mail-path/log-search/src/needle.rs", 1),
    // It finds the addresses in raw lines of the log, because parsing each line would be too slow.
    ("node/mail-path/log-search/src/token.rs", 2),
];

/// Crates that check ppswitch, and therefore share no code with it.
const INDEPENDENT: [&str; 3] = ["node/programs/smtp-kit", "tests", "chaos"];

/// Counts the calls that split a text at `@` or search for its position, except in tests.
fn searches(source: &str) -> usize {
    // Literals are not tokens, so this one becomes a word.
    let source =
        source.replace("b'@'", "AT_SIGN").replace("'@'", "AT_SIGN").replace("(\"@\")", "(AT_SIGN)");
    let tokens = without_tests(super::tokens(&source));
    let is_search = |name: &String| {
        ["split", "find", "memchr", "memrchr"].iter().any(|part| name.contains(part))
    };
    let has_sign = |call: &[String]| call[2] == "AT_SIGN" || call[3] == "," && call[4] == "AT_SIGN";
    tokens.windows(5).filter(|call| is_search(&call[0]) && call[1] == "(" && has_sign(call)).count()
}

#[test]
fn only_one_type_splits_addresses() {
    let mut found = Vec::new();
    for folder in CRATES.iter().filter(|folder| !INDEPENDENT.contains(folder)) {
        for module in Crate::load(folder).modules.into_values() {
            let path = format!("{}/../{}", env!("CARGO_MANIFEST_DIR"), module.file);
            let allowed = ALLOWED.iter().find(|(file, _)| *file == module.file);
            if searches(&fs::read_to_string(path).unwrap()) != allowed.map_or(0, |(_, n)| *n) {
                found.push(module.file);
            }
        }
    }
    assert!(found.is_empty(), "use ppsw_mail::AddrSpec to split addresses in {found:#?}");
}

#[test]
fn searches_are_recognized() {
    let source = "fn f() { a.rsplit_once('@'); a.rfind(\"@\"); a.splitn(2, '@'); a.contains('@'); }
                  #[cfg(test)] mod tests { fn g() { a.split('@'); } }";
    assert_eq!(searches(source), 3);
}
