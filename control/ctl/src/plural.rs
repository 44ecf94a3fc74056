//! Numbers with their nouns.

use std::fmt::Display;

/// Returns "1 message", "2 messages", "2 aliases" or "2 entries". The noun must have a regular plural.
pub(crate) fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        _ if number == "1" => format!("1 {noun}"),
        Some(stem) => format!("{number} {stem}ies"),
        None if noun.ends_with('s') => format!("{number} {noun}es"),
        None => format!("{number} {noun}s"),
    }
}

#[test]
fn nouns_follow_their_numbers() {
    let all =
        [(1, "entry"), (2, "entry"), (0, "alias"), (2, "day")].map(|(n, noun)| counted(n, noun));
    assert_eq!(all, ["1 entry", "2 entries", "0 aliases", "2 days"]);
}
