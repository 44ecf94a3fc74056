//! Finds out whether header checks react to the fields that SpamAssassin writes.
//!
//! Those fields are called marks here. The checks are tried on examples of them.

use ppsw_policy::tables::{Parsed, Tables};

use super::{
    output::{table_path, table_text},
    site::Site,
};
use crate::read::text::first_word;

/// The only one of those fields that the imported policy still adds.
pub(super) const FLAG: &str = "X-Spam-Flag: YES";

/// SpamAssassin writes at most this many stars into `X-Spam-Level`.
const STARS_MAX: usize = 50;

/// Fields without a mark. A rule that also matches one of these is not about SpamAssassin.
const UNMARKED: [&str; 2] = ["Comments: Hello", "Subject: Hello"];

/// Returns examples of the marks that mail no longer gets, which are all but [`FLAG`].
pub(super) fn lost_marks() -> Vec<String> {
    let mut marks = Vec::from(
        [
            "X-Spam-Checker-Version: SpamAssassin 4.0.1 (2024-03-25) on mail.example",
            "X-Spam-Prev-Subject: Hello",
            "X-Spam-Report: * 3.5 BAYES_99",
            "Subject: *****SPAM***** Hello",
            "Subject: ***SPAM*** Hello",
            "Subject: [SPAM] Hello",
        ]
        .map(str::to_owned),
    );
    for points in (0..=STARS_MAX).chain([100, 1000]) {
        let verdict = if points < 5 { "No" } else { "Yes" };
        marks.push(format!("X-Spam-Level: {}", "*".repeat(points.min(STARS_MAX))));
        marks.push(format!("X-Spam-Score: {points}.0"));
        marks.push(format!(
            "X-Spam-Status: {verdict}, score={points}.0 required=5.0 tests=BAYES_99 autolearn=no version=4.0.1"
        ));
    }
    marks
}

impl Site<'_> {
    /// Whether one of these translated tables has an action for one of the marks.
    pub(super) fn reacts_to(&self, tables: &str, marks: &[String]) -> bool {
        tables.split_whitespace().any(|name| {
            // A table with errors is corrected, and comes here again in the next round.
            self.parse_translated_table(name)
                .is_some_and(|table| table_reacts_to(&table, name, marks))
        })
    }

    fn parse_translated_table(&self, name: &str) -> Option<Tables> {
        let path = table_path(name);
        let lines = self.out.tables.get(&path)?;
        let text = table_text(lines);
        Some(Tables::from_parsed([Parsed::of(&path, text.as_bytes()).ok()?]))
    }
}

/// Whether the table `name` has an effective rule that matches a mark but no ordinary field, or
/// whose pattern names an `X-Spam-` field other than the flag.
fn table_reacts_to(tables: &Tables, name: &str, marks: &[String]) -> bool {
    let catch_all_lines = UNMARKED.map(|field| tables.lookup(name, field).map(|rule| rule.line));
    let mut matched = marks.iter().filter_map(|mark| tables.lookup(name, mark));
    matched.any(|rule| has_effect(&rule.value) && !catch_all_lines.contains(&Some(rule.line)))
        || tables
            .values(name)
            .any(|(pattern, value, _)| has_effect(value) && names_other_spam_field(pattern))
}

/// Whether the action of a header check does anything.
fn has_effect(value: &str) -> bool {
    !matches!(first_word(value).0.to_ascii_lowercase().as_str(), "dunno" | "ok")
}

/// Whether a pattern names a field other than the flag. A site can define its own, and some list
/// the names of tests, so no set of examples covers them.
fn names_other_spam_field(pattern: &str) -> bool {
    let text = pattern.to_ascii_lowercase().replace('\\', "");
    let mut names = text.split("x-spam-").skip(1);
    names.any(|name| name.starts_with(char::is_alphabetic) && !name.starts_with("flag"))
}
