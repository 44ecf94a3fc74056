//! Finds the regular expressions of a pattern, and their groups.
//!
//! The expressions are scanned, not compiled, because Postfix accepts some that a policy does not.

use super::table::Form;

/// The beginnings of the named groups of PCRE, after their parenthesis.
const NAMED: [&str; 3] = ["?<", "?P<", "?'"];

/// These look like the beginnings of named groups, but are assertions.
const LOOK_BEHIND: [&str; 2] = ["?<=", "?<!"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    Pcre,
    Extended,
    /// The basic syntax of POSIX, in which `\(` opens a group.
    Basic,
}

/// An expression such as `/^a/i`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expression<'a> {
    /// The text between the delimiters.
    source: &'a str,
    flags: &'a str,
}

impl<'a> Expression<'a> {
    /// Splits a text into its first expression, which may be negated, and the rest.
    pub(super) fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let text = text.trim_start_matches(['!', ' ', '\t']);
        let delimiter = text.chars().next().filter(char::is_ascii_punctuation)?;
        let body = &text[1..];
        let mut chars = body.char_indices();
        let end = loop {
            let (at, c) = chars.next()?;
            if c == delimiter {
                break at;
            }
            if c == '\\' {
                // An escaped character cannot end the expression.
                chars.next();
            }
        };
        let after = chars.as_str();
        let flags_end = after.find(|c: char| c == '!' || c.is_whitespace());
        let (flags, rest) = after.split_at(flags_end.unwrap_or(after.len()));
        Some((Self { source: &body[..end], flags }, rest))
    }

    /// Returns the expressions of a pattern, which may have the form `/this/!/but not that/`.
    pub(super) fn all(pattern: &'a str) -> impl Iterator<Item = Self> {
        let splits = std::iter::successors(Self::split(pattern), |(_, rest)| Self::split(rest));
        splits.map(|(expression, _)| expression)
    }

    /// Counts the capturing groups. Rare forms of PCRE, such as `(?|…)`, make the count too high.
    /// The check of the policy then refuses the rule, so that the import reports it.
    pub(super) fn groups(self, form: Form) -> usize {
        let syntax = if form == Form::Pcre { Syntax::Pcre } else { self.posix_syntax() };
        let openings = self.openings(syntax).into_iter();
        openings.filter(|opening| syntax != Syntax::Pcre || captures_in_pcre(opening)).count()
    }

    /// Whether a group begins with `?`, which has nothing to repeat in the extended syntax.
    pub(super) fn has_invalid_posix_group(self) -> bool {
        self.posix_syntax() == Syntax::Extended
            && self.openings(Syntax::Extended).iter().any(|opening| opening.starts_with('?'))
    }

    /// Each flag `x` switches between the two syntaxes.
    fn posix_syntax(self) -> Syntax {
        if self.flags.matches('x').count() % 2 == 1 { Syntax::Basic } else { Syntax::Extended }
    }

    /// Returns the text after each parenthesis that opens a group.
    fn openings(self, syntax: Syntax) -> Vec<&'a str> {
        let mut openings = Vec::new();
        let mut chars = self.source.chars();
        while let Some(c) = chars.next() {
            let escaped = if c == '\\' { chars.next() } else { None };
            let rest = chars.as_str();
            match (c, escaped, syntax) {
                ('(', _, Syntax::Pcre | Syntax::Extended) | (_, Some('('), Syntax::Basic) => {
                    openings.push(rest);
                }
                ('[', ..) => chars = after_class(rest, syntax).chars(),
                (_, Some('Q'), Syntax::Pcre) => {
                    chars = rest.split_once("\\E").unwrap_or_default().1.chars();
                }
                _ => {}
            }
        }
        openings
    }
}

fn captures_in_pcre(opening: &str) -> bool {
    let is_named = NAMED.iter().any(|start| opening.starts_with(start))
        && !LOOK_BEHIND.iter().any(|start| opening.starts_with(start));
    is_named || !opening.starts_with(['?', '*'])
}

/// Skips the rest of a class such as `[a-z]`. `text` follows its opening bracket.
fn after_class(text: &str, syntax: Syntax) -> &str {
    let text = text.strip_prefix('^').unwrap_or(text);
    // In first place, `]` is an ordinary character.
    let mut chars = text.strip_prefix(']').unwrap_or(text).chars();
    while let Some(c) = chars.next() {
        match c {
            ']' => break,
            // In POSIX, a backslash is an ordinary character here.
            '\\' if syntax == Syntax::Pcre => {
                chars.next();
            }
            '[' => chars = after_class_name(chars.as_str()).chars(),
            _ => {}
        }
    }
    chars.as_str()
}

/// Skips the rest of a name such as `[:alpha:]`, if the text after a bracket is one.
fn after_class_name(text: &str) -> &str {
    let Some(name) = text.strip_prefix(':') else { return text };
    let after = name.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '^');
    after.strip_prefix(":]").unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_capturing_groups_count() {
        for (pattern, in_posix, in_pcre) in [
            ("/((a)|b)()/", 3, 3),
            (r"/\(a\)\\(b)/", 1, 1),
            (r"/\(a\)\(b\)(c)/x", 2, 1),
            (r"/\(a\)/xx", 0, 0),
            ("/[(][]()][^](][[:alpha:](]/", 0, 0),
            (r"/[\](a)]/", 1, 0),
            (r"/\Q(a)[\E(b)]/", 1, 1),
        ] {
            let (expression, _) = Expression::split(pattern).unwrap();
            assert_eq!(expression.groups(Form::Posix), in_posix, "{pattern}");
            assert_eq!(expression.groups(Form::Pcre), in_pcre, "{pattern}");
        }
    }

    #[test]
    fn named_groups_of_pcre_have_numbers_too() {
        for (pattern, expected) in
            [("/(?<a>.)(?P<b>.)(?'c'.)/", 3), ("/(?i)(?:a)(?!b)(?<=c)(?<!d)(*ACCEPT)/", 0)]
        {
            assert_eq!(Expression::split(pattern).unwrap().0.groups(Form::Pcre), expected);
        }
    }

    #[test]
    fn question_mark_after_a_literal_parenthesis_is_valid() {
        for (pattern, is_invalid) in
            [("/(?:a)/", true), (r"/\(?a/", false), ("/[(?]/", false), ("/(?a/x", false)]
        {
            let (expression, _) = Expression::split(pattern).unwrap();
            assert_eq!(expression.has_invalid_posix_group(), is_invalid, "{pattern}");
        }
    }
}
