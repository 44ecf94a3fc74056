//! Patterns in which `*` matches any text.

use std::ops::Range;

/// A pattern in which `*` matches any text, and every other character matches itself. Matching
/// never backtracks, so it takes linear time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Glob {
    parts: Box<[Box<str>]>,
}

impl Glob {
    #[must_use]
    pub fn new(pattern: &str) -> Self {
        Self { parts: pattern.split('*').map(Into::into).collect() }
    }

    /// Returns the texts before, between and after the stars.
    #[must_use]
    pub fn parts(&self) -> &[Box<str>] {
        &self.parts
    }

    /// Returns the number of stars.
    #[must_use]
    pub fn stars(&self) -> usize {
        self.parts.len() - 1
    }

    /// Whether the pattern matches the whole text. Case is significant.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        self.scan(text, |_| ()).is_some()
    }

    /// Matches the text in ASCII lower case, and returns the place of the text that each star has
    /// matched. Each star matches as little as possible.
    #[must_use]
    pub fn captures(&self, text: &str) -> Option<Vec<Range<usize>>> {
        let has_upper_case = text.bytes().any(|byte| byte.is_ascii_uppercase());
        let text = if has_upper_case { &text.to_ascii_lowercase() } else { text };
        let mut ranges = Vec::new();
        self.scan(text, |range| ranges.push(range))?;
        Some(ranges)
    }

    /// Calls `capture` with the range of each star. Returns `None` if the text does not match.
    fn scan(&self, text: &str, mut capture: impl FnMut(Range<usize>)) -> Option<()> {
        let [first, middle @ .., last] = &*self.parts else {
            // The pattern has no star.
            return if *self.parts[0] == *text { Some(()) } else { None };
        };

        let inner = text.strip_prefix(&**first)?.strip_suffix(&**last)?;
        let mut start = first.len();
        let end = start + inner.len();
        for part in middle {
            let found = start + text[start..end].find(&**part)?;
            capture(start..found);
            start = found + part.len();
        }
        capture(start..end);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The definition of a match, which takes exponential time.
    fn backtracks(pattern: &str, text: &str) -> bool {
        let Some((start, more)) = pattern.split_once('*') else { return pattern == text };
        let Some(rest) = text.strip_prefix(start) else { return false };
        (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|end| backtracks(more, end))
    }

    #[test]
    fn all_short_patterns_agree_with_the_definition() {
        let mut words = vec![String::new()];
        // This makes all words of up to five characters.
        for at in 0..121 {
            words.extend(['a', 'ö', '*'].map(|last| format!("{}{last}", words[at])));
        }
        for pattern in &words {
            let glob = Glob::new(pattern);
            for text in &words {
                assert_eq!(glob.matches(text), backtracks(pattern, text), "{pattern} {text}");
            }
        }
    }

    #[test]
    fn captures_are_short_and_ignore_case() {
        let glob = Glob::new("x*.*");
        assert_eq!(glob.captures("XÖ.B.c"), Some(vec![1..3, 4..7]));
        assert_eq!(glob.captures("x"), None);
        assert!(!glob.matches("X."));
    }

    #[test]
    fn many_stars_do_not_backtrack() {
        let glob = Glob::new(&format!("{}b*", "a*".repeat(1_000)));
        assert!(!glob.matches(&"a".repeat(100_000)));
    }
}
