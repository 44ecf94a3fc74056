//! Numbers with their nouns.

use std::fmt::Display;

/// Returns "1 message" or "2 messages". The noun must have a regular plural.
pub(crate) fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}
