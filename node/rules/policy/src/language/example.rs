//! Example texts that patterns match. An example records which of its characters the pattern leaves
//! to the client, because that tells whether a stranger can own such a domain.
//!
//! For instance, `*.example.org` gives `relay-test.example.org`, in which `relay-test` is *chosen*
//! and the rest is *fixed*. The registered name `example.org` is fixed, so no stranger can own it.
//! With `*example.org`, a part of the registered name is chosen, which makes the example foreign.
//!
//! For a regular expression, the examples are built along its syntax tree: one for each
//! alternative, and a few typical ones for each class and repetition.

use std::ops::Range;

use ppsw_mail::{AddrSpec, smtp::address::is_domain};
use regex_syntax::{
    ParserBuilder,
    hir::{Hir, HirKind, Repetition},
};

use crate::tables::{Expression, spellings::class_characters};

/// Texts for the place of a wildcard. They differ, so that no rule excludes them all by accident.
const FILLERS: [&str; 5] =
    ["relay-test", "relay-test.example", "mail.ppswitch-relay-test.com", "x7", "7"];

/// Further texts for a repeated class, which may stand for a top-level domain.
const TOP_LEVELS: [&str; 2] = ["com", "de"];

/// The length of a long example for a repeated class, because rules often refuse short texts.
const LONG_EXAMPLE_BYTES: usize = 24;

/// Maximum number of examples for one regular expression, before its open ends are filled.
const ALTERNATIVES_MAX: usize = 256;

/// A class with at most this many characters counts as a list of alternatives.
const SMALL_CLASS_CHARS_MAX: usize = 4;

/// No name or address is longer than this.
const EXAMPLE_BYTES_MAX: usize = 512;

/// The entries of the Public Suffix List below which a stranger is assumed to get a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Suffixes {
    /// Those of the registries.
    #[default]
    Icann,
    /// Also those of the private section. Some of these give names to anybody, such as `eu.org`.
    All,
}

/// A text that a pattern may match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Example {
    text: String,
    /// For each byte, whether the client could have chosen another.
    chosen: Vec<bool>,
    /// The position of the last `x` that stands for a *loose dot*: an unescaped `.` in a regular
    /// expression, which matches any character although its author probably meant a dot.
    loose_dot: Option<usize>,
    /// Whether the example represents other matching texts besides itself.
    has_variants: bool,
}

impl Example {
    /// Creates a text that the pattern spells out.
    pub(crate) fn fixed(text: &str) -> Self {
        Self { text: text.to_owned(), chosen: vec![false; text.len()], ..Self::default() }
    }

    /// Creates a text that stands for whatever the client chooses.
    pub(crate) fn chosen(text: &str) -> Self {
        Self { chosen: vec![true; text.len()], has_variants: true, ..Self::fixed(text) }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Splits the text where it changes between chosen and fixed. Returns the offset and the text
    /// of each part, and whether it is chosen.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (usize, &str, bool)> {
        let mut start = 0;
        self.chosen.chunk_by(|one, next| one == next).map(move |run| {
            let range = start..start + run.len();
            start = range.end;
            (range.start, &self.text[range], run[0])
        })
    }

    /// Whether the example stands only for itself.
    pub(crate) const fn is_exact(&self) -> bool {
        !self.has_variants
    }

    /// Returns the example followed by another.
    pub(crate) fn followed_by(&self, next: &Self) -> Self {
        Self {
            text: [&*self.text, &*next.text].concat(),
            chosen: [&*self.chosen, &*next.chosen].concat(),
            loose_dot: next.loose_dot.map(|at| self.text.len() + at).or(self.loose_dot),
            has_variants: self.has_variants || next.has_variants,
        }
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        let text = self.text[range.clone()].to_owned();
        Self { text, chosen: self.chosen[range].to_vec(), loose_dot: None, ..*self }
    }

    /// Counts the character for a lone `.` as the client's choice.
    ///
    /// For example, `^smtp.partner.com$` also matches `smtpxpartner.com`, which anybody could
    /// register. That example becomes foreign only once its `x` counts as chosen.
    pub(crate) fn with_open_dot(mut self) -> Self {
        if let Some(at) = self.loose_dot {
            self.chosen[at] = true;
        }
        self
    }

    pub(crate) fn in_upper_case(&self) -> Self {
        Self { text: self.text.to_ascii_uppercase(), ..self.clone() }
    }

    /// Returns the text after the last chosen byte, such as `.example.org` for `*.example.org`.
    pub(crate) fn fixed_end(&self) -> &str {
        let start = self.chosen.iter().rposition(|chosen| *chosen).map_or(0, |last| last + 1);
        &self.text[start..]
    }

    /// Whether a stranger can own this name, or the domain of this address: the pattern does not
    /// spell out the name that has to be registered.
    pub(crate) fn is_foreign(&self) -> bool {
        let domain = self.domain();
        let fixed_bytes = self.fixed_end().trim_end_matches('.').len();
        // An address literal is foreign if the client chooses any part of it.
        if domain.starts_with('[') {
            return fixed_bytes < domain.len();
        }
        let domain = domain.trim_end_matches('.').to_ascii_lowercase();
        // Both lengths are counted from the end. If the registered name is longer than the fixed
        // end, it reaches into the text that the client chooses.
        registered_name_len(&domain).is_some_and(|bytes| bytes > fixed_bytes) && is_domain(&domain)
    }

    /// Like [`Self::is_foreign`], for a choice of suffixes.
    pub(crate) fn is_foreign_below(&self, suffixes: Suffixes) -> bool {
        self.is_foreign() || suffixes == Suffixes::All && self.private_suffix().is_some()
    }

    /// Returns the suffix from the private section of the Public Suffix List that the pattern
    /// spells out, if it leaves the name below that suffix open.
    pub(crate) fn private_suffix(&self) -> Option<String> {
        let domain = self.domain().trim_end_matches('.').to_ascii_lowercase();
        let registered = psl::domain(domain.as_bytes())?;
        let suffix = registered.suffix();
        let is_open = registered.as_bytes().len() > self.fixed_end().trim_end_matches('.').len();
        if suffix.typ() != Some(psl::Type::Private) || !is_open || !is_domain(&domain) {
            return None;
        }
        Some(String::from_utf8_lossy(suffix.as_bytes()).into_owned())
    }

    /// Returns the name, or the domain of the address.
    fn domain(&self) -> &str {
        AddrSpec::new(&self.text).parts().map_or(&*self.text, |(_, domain)| domain)
    }

    /// Returns examples for a pattern in which `*` matches any text.
    pub(crate) fn of_glob(pattern: &str) -> Vec<Self> {
        if !pattern.contains('*') {
            return vec![Self::fixed(pattern)];
        }
        let mut examples = Vec::new();
        for filler in FILLERS {
            let mut parts = pattern.split('*').map(Self::fixed);
            let first = parts.next().unwrap_or_default();
            examples.push(parts.fold(first, |all, part| {
                all.followed_by(&Self::chosen(filler)).followed_by(&part)
            }));
        }
        examples
    }

    /// Returns a domain that anybody can register, and that an expression matches only because a
    /// dot in it is not escaped.
    pub(crate) fn lookalike_for(expression: &Expression) -> Option<String> {
        let examples = expression.sources().flat_map(|source| Self::of_regex(source).0);
        for example in examples {
            if example.loose_dot.is_none()
                || example.is_foreign()
                || !expression.is_match(&example.text)
            {
                continue;
            }
            let lookalike = example.with_open_dot();
            if lookalike.is_foreign() {
                return Some(lookalike.domain().to_owned());
            }
        }
        None
    }

    /// Returns some texts that an expression matches.
    pub(crate) fn of_expression(expression: &Expression) -> Vec<String> {
        let examples = expression.sources().flat_map(|source| Self::of_regex(source).0);
        examples.map(|example| example.text).filter(|text| expression.is_match(text)).collect()
    }

    /// Returns texts that a regular expression probably matches, and whether they represent all its
    /// alternatives. The caller has to test them, because assertions are ignored.
    pub(crate) fn of_regex(source: &str) -> (Vec<Self>, bool) {
        let Some(tree) =
            parse_regex(source, !source.is_ascii()).or_else(|| parse_regex(source, true))
        else {
            return (Vec::new(), false);
        };
        let mut is_complete = true;
        let mut examples = Vec::new();
        // An expression without anchors also matches inside of longer texts.
        let prefix = Self::chosen(FILLERS[0]);
        let suffix = Self::chosen(".relay-test.example");
        for example in alternatives(&tree, &mut is_complete) {
            let prefixed = prefix.followed_by(&example);
            let mut longer =
                vec![example.followed_by(&suffix), prefixed.followed_by(&suffix), prefixed];
            // For an expression such as `^mail\.`, the suffix above would make two dots in a row,
            // which is no valid domain.
            if example.text.ends_with('.') {
                longer.push(example.followed_by(&Self::chosen(FILLERS[1])));
            }
            examples.push(example);
            examples.extend(longer);
        }
        (examples, is_complete)
    }
}

fn parse_regex(source: &str, unicode: bool) -> Option<Hir> {
    ParserBuilder::new().utf8(false).unicode(unicode).build().parse(source).ok()
}

/// Returns the length of the name that somebody must register to own a domain, if anybody can.
/// For `mail.example.co.uk`, that name is `example.co.uk`: the public suffix and one more label.
pub(super) fn registered_name_len(domain: &str) -> Option<usize> {
    let top_level = domain.rsplit('.').next()?;
    let suffix = psl::suffix(domain.as_bytes())?;
    // This suffix is reserved for private networks (RFC 8375).
    if suffix.as_bytes() == b"home.arpa" {
        return None;
    }
    let suffix_bytes = match suffix.typ() {
        Some(psl::Type::Icann) => suffix.as_bytes().len(),
        // The private section lists the domains of providers, such as `github.io`. We assume that
        // mail for names below them goes to the provider, so they count as ordinary domains here.
        // `Example::private_suffix` serves the callers that do not want to assume this.
        Some(psl::Type::Private) => top_level.len(),
        // `.example` stands for the public top-level domains in documentation (RFC 2606).
        None if top_level == "example" => top_level.len(),
        None => return None,
    };
    let dot_before_suffix = domain.len().checked_sub(suffix_bytes + 1)?;
    let registered_label = domain.get(..dot_before_suffix)?.rsplit('.').next()?;
    Some(registered_label.len() + 1 + suffix_bytes)
}

/// Returns examples for each branch of an expression. Clears `is_complete` if there are too many.
fn alternatives(tree: &Hir, is_complete: &mut bool) -> Vec<Example> {
    let mut examples = match tree.kind() {
        HirKind::Empty | HirKind::Look(_) => vec![Example::default()],
        HirKind::Literal(literal) => vec![Example::fixed(&String::from_utf8_lossy(&literal.0))],
        HirKind::Class(class) => class_examples(&class_characters(class)),
        HirKind::Capture(group) => alternatives(&group.sub, is_complete),
        HirKind::Repetition(repetition) => repetition_examples(repetition, is_complete),
        HirKind::Alternation(branches) => {
            branches.iter().flat_map(|branch| alternatives(branch, is_complete)).collect()
        }
        HirKind::Concat(parts) => concatenation_examples(parts, is_complete),
    };
    enforce_limits(&mut examples, is_complete);
    examples
}

/// Combines each example of a part with each example of the parts after it.
fn concatenation_examples(parts: &[Hir], is_complete: &mut bool) -> Vec<Example> {
    let mut starts = vec![Example::default()];
    for part in parts {
        let ends = alternatives(part, is_complete);
        let joined = starts.iter().flat_map(|start| ends.iter().map(|end| start.followed_by(end)));
        starts = joined.collect();
        enforce_limits(&mut starts, is_complete);
    }
    starts
}

/// Drops examples beyond the limits. Those that a stranger could own are dropped last.
fn enforce_limits(examples: &mut Vec<Example>, is_complete: &mut bool) {
    examples.retain(|example| example.text.len() <= EXAMPLE_BYTES_MAX);
    if examples.len() > ALTERNATIVES_MAX {
        examples.sort_by_key(|example| (example.is_exact(), example.fixed_end().len()));
        examples.truncate(ALTERNATIVES_MAX);
        *is_complete = false;
    }
}

/// Returns examples for a class that occurs once.
fn class_examples(characters: &[char]) -> Vec<Example> {
    if characters.len() <= SMALL_CLASS_CHARS_MAX {
        return characters.iter().map(|c| Example::fixed(&c.to_string())).collect();
    }
    // The syntax tree turns `.` into a class, which we recognize by its having both a dot and a
    // letter. Between the labels of a name it is nearly always meant as a dot, so neither example
    // counts as chosen. The second one remembers the position for `Example::with_open_dot`.
    if characters.contains(&'.') && characters.contains(&'x') {
        let other = Example { has_variants: true, loose_dot: Some(0), ..Example::fixed("x") };
        return vec![Example::fixed("."), other];
    }
    typical_characters(characters).iter().map(|c| Example::chosen(&c.to_string())).collect()
}

/// Returns the first and the last letter or digit of a class, or else of all its characters.
fn typical_characters(characters: &[char]) -> Vec<char> {
    let mut candidates: Vec<char> =
        characters.iter().copied().filter(char::is_ascii_alphanumeric).collect();
    if candidates.is_empty() {
        candidates = characters.to_vec();
    }
    candidates.last().into_iter().chain(candidates.first()).copied().collect()
}

/// Returns examples for a repetition. A large class, as in `[a-z]+`, gives words that the client
/// chooses. Anything else is repeated as few times as possible, but also once if it is optional.
fn repetition_examples(repetition: &Repetition, is_complete: &mut bool) -> Vec<Example> {
    let min_count = (repetition.min as usize).clamp(1, EXAMPLE_BYTES_MAX);
    let max = repetition.max.map_or(usize::MAX, |max| max as usize);
    let mut examples = Vec::new();
    if repetition.min == 0 {
        examples.push(Example::default());
    }
    if let HirKind::Class(class) = repetition.sub.kind()
        && let characters = class_characters(class)
        && characters.len() > SMALL_CLASS_CHARS_MAX
        && max > 1
    {
        add_chosen_words(&characters, min_count, max, &mut examples);
        return examples;
    }
    for single in alternatives(&repetition.sub, is_complete) {
        let copies = std::iter::repeat_n(&single, min_count);
        let repeated = copies.fold(Example::default(), |repeated, copy| repeated.followed_by(copy));
        examples.push(Example { has_variants: repeated.has_variants || max > 1, ..repeated });
    }
    examples
}

/// Adds realistic words that consist of `characters`, and then a short and a long artificial one.
fn add_chosen_words(
    characters: &[char],
    min_len: usize,
    max_len: usize,
    examples: &mut Vec<Example>,
) {
    for word in FILLERS.into_iter().take(2).chain(TOP_LEVELS) {
        let has_length = (min_len..=max_len).contains(&word.len());
        if has_length && word.chars().all(|c| characters.contains(&c)) {
            examples.push(Example::chosen(word));
        }
    }
    let lengths = [min_len, LONG_EXAMPLE_BYTES.min(max_len).max(min_len)];
    for (character, length) in typical_characters(characters).into_iter().zip(lengths) {
        examples.push(Example::chosen(&character.to_string().repeat(length)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_are_foreign_if_they_leave_the_registered_name_open() {
        for (pattern, expected) in [
            ("corp.example", false),
            ("*.corp.example", false),
            ("mx*.corp.com", false),
            ("*.cam.ac.uk", false),
            ("*.internal", false),
            ("*@corp.example", false),
            ("*", true),
            ("*.com", true),
            ("*.ac.uk", true),
            ("*corp.example", true),
            ("mail.*", true),
            ("postmaster@*", true),
        ] {
            let is_foreign = Example::of_glob(pattern).iter().any(Example::is_foreign);
            assert_eq!(is_foreign, expected, "{pattern}");
        }
    }

    #[test]
    fn expressions_are_foreign_if_they_leave_the_registered_name_open() {
        for (source, expected) in [
            (r"^(.*\.)?corp\.example$", false),
            (r"(?i)^mx[0-9]+\.corp\.(com|de)\.?$", false),
            (r"@mail.corp.co.uk$", false),
            (r"^[^.]+$", false),
            (r"\.corp\.example$", false),
            (r"corp\.example$", true),
            (r"\.corp\.example", true),
            (r"^mail\.", true),
            (r"^(a|b)\.corp\.example$|^[a-z]+\.org$", true),
        ] {
            let regex = regex::Regex::new(source).unwrap();
            let (mut examples, is_complete) = Example::of_regex(source);
            examples.retain(|example| regex.is_match(example.text()));
            assert!(is_complete && !examples.is_empty(), "{source}");
            assert_eq!(examples.iter().any(Example::is_foreign), expected, "{source}");
        }
    }
}
