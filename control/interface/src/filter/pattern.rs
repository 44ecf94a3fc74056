//! Patterns for addresses, domains and hosts.

use ppsw_base::Glob;
use ppsw_mail::{AddrSpec, canonical};

/// A pattern with `*` for any characters. Upper and lower case, and both forms of an international
/// domain, are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    text: String,
    /// The pattern in lower case. It is the fallback for patterns such as `*bücher*`, because a
    /// fragment of an international name has no canonical form.
    lowercase: Glob,
    /// The pattern in the form of [`comparable`].
    comparable: Glob,
}

impl Pattern {
    /// Stands for the empty sender, or for no user.
    pub const NOBODY: &str = "<>";

    /// Takes a pattern literally, except that `<>` is the empty address. To parse the input of
    /// operators, use [`Pattern::sender`] and the others.
    #[must_use]
    pub fn new(text: &str) -> Self {
        // `<>` is the usual notation for the null sender.
        let address = if text == "<>" { "" } else { text };
        let lowercase = Glob::new(&address.to_lowercase());
        Self { text: text.to_owned(), lowercase, comparable: Glob::new(&comparable(address)) }
    }

    /// Returns the text of the pattern, for [`Pattern::new`]. Older versions can read it too.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// Whether the pattern matches the whole text.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        self.comparable.matches(&comparable(text))
            || (!text.is_ascii() && self.lowercase.matches(&text.to_lowercase()))
    }
}

/// Returns the same text for all spellings of an address, domain, host or pattern.
pub fn comparable(text: &str) -> String {
    match AddrSpec::new(text).parts() {
        Some((local, domain)) => format!("{}@{}", local.to_lowercase(), canonical_domain(domain)),
        None => canonical_domain(text),
    }
}

/// Returns the same text for all spellings of a domain or pattern. All comparisons in filters and
/// rules use this.
fn canonical_domain(domain: &str) -> String {
    canonical(domain).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_ignore_case() {
        for (pattern, text, fits) in [
            ("anna@example.org", "Anna@EXAMPLE.org", true),
            ("ANNA@Example.org", "anna@example.org", true),
            ("*@Example.*", "anna@example.org", true),
            ("example", "anna@example.org", false),
            ("a*a@*", "anna@example.org", true),
            ("a*a*a@*", "anna@example.org", false),
            ("ÉTÉ.example", "été.example", true),
            ("bücher.example", "xn--bcher-kva.example", true),
            ("xn--bcher-kva.example", "Bücher.example", true),
            ("*@bücher.example", "a@XN--bcher-kva.example", true),
            ("*@*bücher*", "a@bücher.example", true),
            ("bücher.example", "bucher.example", false),
            ("<>", "", true),
            ("<>", "anna@example.org", false),
            ("*", "", true),
        ] {
            assert_eq!(Pattern::new(pattern).matches(text), fits, "{pattern} {text}");
        }
    }
}
