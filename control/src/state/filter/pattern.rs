//! Patterns for addresses, domains and hosts.

use ppsw_mail::AddrSpec;

use crate::state::canonical;

/// A pattern with `*` for any characters. Upper and lower case, and both forms of an international domain, are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    text: String,
    /// The parts between the stars, in lower case. A part of a name such as `*bücher*` has no canonical form.
    given: Vec<String>,
    /// The parts between the stars, in the form of [`comparable`].
    parts: Vec<String>,
}

impl Pattern {
    /// Takes a pattern literally, except that `<>` is the empty address. To parse the input of operators, use
    /// [`Pattern::sender`] and the others.
    #[must_use]
    pub fn new(text: &str) -> Self {
        // `<>` is the usual notation for the null sender.
        let address = if text == "<>" { "" } else { text };
        let between = |text: &str| text.split('*').map(str::to_owned).collect();
        let (given, parts) = (between(&address.to_lowercase()), between(&comparable(address)));
        Self { text: text.to_owned(), given, parts }
    }

    /// Returns the text of the pattern, for [`Pattern::new`]. Older versions can read it too.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the pattern matches the whole text.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        fits(&self.parts, &comparable(text))
            || (!text.is_ascii() && fits(&self.given, &text.to_lowercase()))
    }
}

fn fits(parts: &[String], text: &str) -> bool {
    let Some((first, rest)) = parts.split_first() else { return true };
    let Some((last, middle)) = rest.split_last() else { return text == *first };
    let Some(mut left) = text.strip_prefix(first.as_str()) else { return false };
    for part in middle {
        match left.find(part.as_str()) {
            Some(at) => left = &left[at + part.len()..],
            None => return false,
        }
    }
    left.ends_with(last.as_str())
}

/// Returns the same text for all spellings of an address, domain, host or pattern.
pub(crate) fn comparable(text: &str) -> String {
    match AddrSpec::new(text).parts() {
        Some((local, domain)) => format!("{}@{}", local.to_lowercase(), same_domain(domain)),
        None => same_domain(text),
    }
}

/// Returns the same text for all spellings of a domain or pattern. All comparisons in filters and rules use this.
fn same_domain(domain: &str) -> String {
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
