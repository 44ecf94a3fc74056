//! Collects the rows of a source that its table cannot contain.

/// Limits for the description of skipped rows.
pub(super) const EXAMPLES_MAX: usize = 10;
const EXAMPLE_CHARS_MAX: usize = 300;

/// The rows and values that are left out, so that one bad row does not block the whole update.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    pub(super) count: usize,
    /// Descriptions of the first few skipped items, each with its entry and the reason.
    pub(super) examples: Vec<String>,
}

impl Skipped {
    /// Records that a value of `entry` was skipped because it did not have the `expected` form.
    pub(super) fn add(&mut self, entry: &str, expected: &str, found: &str) {
        self.note(&format!("{entry}: expected {expected}, found {found:?}"));
    }

    /// Counts one skipped item, and keeps its description as an example if there is room.
    pub(super) fn note(&mut self, text: &str) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(text.chars().take(EXAMPLE_CHARS_MAX).collect());
        }
    }

    /// Returns a summary with the examples below it.
    pub(super) fn explain(&self, summary: String) -> String {
        summary + &self.example_lines()
    }

    /// Returns the examples, each preceded by a line break.
    pub(super) fn example_lines(&self) -> String {
        self.examples.iter().flat_map(|example| ["\n", example]).collect()
    }
}
