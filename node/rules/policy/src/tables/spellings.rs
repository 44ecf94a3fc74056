//! The texts that a regular expression spells out.
//!
//! In `^(.+)@(north|south)\.example$`, a client can make the first group anything, whereas the
//! administrator has written both texts of the second. The expression also spells out how every
//! match ends: with `@north.example` or `@south.example`.

use std::ops::Range;

use regex_syntax::{
    ParserBuilder,
    hir::{Class, Hir, HirKind, Repetition},
};

/// A part with more texts than this counts as a wildcard. Three digits still spell out a number.
const TEXTS_MAX: usize = 1_000;

/// Maximum number of texts between wildcards that are kept for one expression.
const RUNS_MAX: usize = 10_000;

/// A class with more characters than the digits counts as a wildcard.
const CLASS_CHARS_MAX: usize = 10;

/// Stands for the digits of a numbered name such as `store\d+`. No address contains it.
const NUMBER: char = '\0';

/// The texts that one expression spells out, in lower case.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spellings {
    /// The texts of each group. Group 0 is the whole match.
    groups: Vec<Vec<String>>,
    /// The texts with which a match ends.
    ends: Vec<String>,
    /// The texts between its wildcards.
    runs: Vec<String>,
    /// Any run of digits counts as written, in the form of [`NUMBER`].
    writes_numbers: bool,
}

/// The written end of a text that a part of an expression matches.
#[derive(Clone)]
struct End {
    text: String,
    /// No wildcard comes before it.
    is_whole: bool,
}

impl Spellings {
    /// Examines an expression in the syntax of the crate `regex`. An invalid one spells out nothing.
    pub(crate) fn of(source: &str) -> Self {
        let parse =
            |unicode| ParserBuilder::new().utf8(false).unicode(unicode).build().parse(source).ok();
        let Some(tree) = parse(!source.is_ascii()).or_else(|| parse(true)) else {
            return Self::default();
        };
        let mut spellings = Self { writes_numbers: true, ..Self::default() };
        let whole = spellings.ends_of(&tree);
        spellings.record(0, &whole);
        spellings.record_runs(&[whole]);
        spellings.ends = Self::default().ends_of(&tree).into_iter().map(|end| end.text).collect();
        spellings
    }

    /// Whether the expression spells out this text for a group.
    pub(crate) fn has(&self, group: usize, text: &str) -> bool {
        self.groups.get(group).is_some_and(|all| all.iter().any(|it| spells(it, text)))
    }

    /// Whether the expression spells out any text for one of its capturing groups.
    pub(crate) fn has_any_capture(&self) -> bool {
        self.groups.iter().skip(1).any(|texts| !texts.is_empty())
    }

    /// Whether a part of a text that has matched lies within one that the expression spells out.
    pub(crate) fn covers(&self, matched: &[u8], part: &Range<usize>) -> bool {
        self.runs.iter().any(|run| {
            let ends_at = |start| Some(start + length_at(run, matched.get(start..)?)?);
            (0..=part.start).filter_map(ends_at).any(|end| end >= part.end)
        })
    }

    pub(crate) fn ends(&self) -> impl Iterator<Item = &str> {
        self.ends.iter().map(String::as_str)
    }

    fn record(&mut self, group: usize, ends: &[End]) {
        if self.groups.len() <= group {
            self.groups.resize(group + 1, Vec::new());
        }
        let whole = ends.iter().filter(|end| end.is_whole);
        self.groups[group] = whole.map(|end| end.text.clone()).collect();
    }

    /// Records the texts of each run of neighbouring parts that have no wildcard.
    fn record_runs(&mut self, parts: &[Vec<End>]) {
        for run in parts.split(|ends| !ends.iter().all(|end| end.is_whole)) {
            let texts = concatenated(run).into_iter().map(|end| end.text);
            let room = RUNS_MAX.saturating_sub(self.runs.len());
            self.runs.extend(texts.filter(|text| !text.is_empty()).take(room));
        }
    }

    /// Returns the ends of a part, and records the groups in it. The parser limits the depth.
    fn ends_of(&mut self, part: &Hir) -> Vec<End> {
        match part.kind() {
            HirKind::Empty | HirKind::Look(_) => vec![whole("")],
            HirKind::Literal(literal) => vec![whole(&String::from_utf8_lossy(&literal.0))],
            HirKind::Class(class) => class_ends(class),
            HirKind::Capture(group) => {
                let ends = self.ends_of(&group.sub);
                self.record(group.index as usize, &ends);
                ends
            }
            HirKind::Repetition(repetition) => {
                let once = self.ends_of(&repetition.sub);
                let is_digit = |end: &End| end.is_whole && is_number(&end.text);
                if self.writes_numbers && repetition.max.is_none() && once.iter().all(is_digit) {
                    return vec![whole(&NUMBER.to_string())];
                }
                repeated(&once, repetition)
            }
            HirKind::Alternation(branches) => {
                let ends: Vec<End> = branches.iter().flat_map(|it| self.ends_of(it)).collect();
                if ends.len() > TEXTS_MAX.max(branches.len()) { wildcard() } else { ends }
            }
            HirKind::Concat(parts) => {
                let parts = Vec::from_iter(parts.iter().map(|part| self.ends_of(part)));
                self.record_runs(&parts);
                concatenated(&parts)
            }
        }
    }
}

/// Whether a text is this spelling. A number counts only after a name, as `(\d+)` can be any port.
fn spells(spelling: &str, text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let Some((name, end)) = spelling.split_once(NUMBER) else { return spelling == text };
    let number = text.strip_prefix(name).and_then(|rest| rest.strip_suffix(end));
    name.contains(|c: char| c.is_ascii_alphabetic()) && number.is_some_and(is_number)
}

/// Returns the length of a spelling with which a text begins.
fn length_at(spelling: &str, text: &[u8]) -> Option<usize> {
    let mut length = 0;
    for (index, literal) in spelling.split(NUMBER).enumerate() {
        if index > 0 {
            // As in `spells`, a number counts only after a name.
            text[..length].last().filter(|byte| byte.is_ascii_alphabetic())?;
            length += text[length..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        }
        let found = text.get(length..length + literal.len())?;
        length += found.eq_ignore_ascii_case(literal.as_bytes()).then_some(literal.len())?;
    }
    Some(length)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn whole(text: &str) -> End {
    End { text: text.to_ascii_lowercase(), is_whole: true }
}

fn wildcard() -> Vec<End> {
    vec![End { text: String::new(), is_whole: false }]
}

fn concatenated(parts: &[Vec<End>]) -> Vec<End> {
    parts.iter().rev().fold(vec![whole("")], |ends, part| joined(part, ends))
}

/// Returns the ends of one part that is followed by another.
fn joined(first: &[End], second: Vec<End>) -> Vec<End> {
    let is_too_many = first.len() * second.len() > TEXTS_MAX.max(first.len()).max(second.len());
    let mut ends = Vec::new();
    for end in second {
        if is_too_many || !end.is_whole {
            ends.push(End { is_whole: false, ..end });
        } else {
            let join = |start: &End| End { text: [&*start.text, &end.text].concat(), ..*start };
            ends.extend(first.iter().map(join));
        }
    }
    ends
}

fn repeated(once: &[End], repetition: &Repetition) -> Vec<End> {
    let Some(max) = repetition.max.filter(|max| *max <= TEXTS_MAX.ilog10()) else {
        return wildcard();
    };
    let mut ends = Vec::new();
    let mut current = vec![whole("")];
    for count in 0..=max {
        if count >= repetition.min {
            ends.extend(current.iter().cloned());
        }
        current = joined(once, current);
    }
    ends
}

fn class_ends(class: &Class) -> Vec<End> {
    let mut characters = class_characters(class);
    if characters.len() > CLASS_CHARS_MAX {
        // People often leave a dot unescaped. That spells out the dot, but no other character.
        if !characters.contains(&'.') {
            return wildcard();
        }
        characters = vec!['.'];
    }
    characters.iter().map(|c| whole(c.encode_utf8(&mut [0; 4]))).collect()
}

/// Returns the visible ASCII characters of a class. A letter that it has in both cases counts once.
pub(crate) fn class_characters(class: &Class) -> Vec<char> {
    let mut characters = Vec::new();
    for byte in b' '..=b'~' {
        let is_repeated = byte.is_ascii_uppercase() && contains(class, byte.to_ascii_lowercase());
        if contains(class, byte) && !is_repeated {
            characters.push(char::from(byte));
        }
    }
    characters
}

fn contains(class: &Class, byte: u8) -> bool {
    match class {
        Class::Bytes(class) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&byte))
        }
        Class::Unicode(class) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&char::from(byte)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternatives_and_short_numbers_are_spelled_out() {
        let spellings = Spellings::of(r"^(.+)-(\d{1,3})-(\d+)@(North|south)([a-z]{2})$");
        let has = [(1, "a"), (2, "417"), (3, "417"), (4, "north"), (4, "east"), (5, "de")]
            .map(|(group, text)| spellings.has(group, text));
        assert_eq!(has, [false, true, false, true, false, false]);
    }

    #[test]
    fn numbered_name_is_spelled_out() {
        let spellings = Spellings::of(r"^.+@(store\d+)\.example$");
        let has = ["Store1234", "store", "store1x"].map(|text| spellings.has(1, text));
        assert_eq!(has, [true, false, false]);
        assert_eq!(Vec::from_iter(spellings.ends()), [".example"]);
    }

    #[test]
    fn texts_between_wildcards_cover_their_parts() {
        let spellings = Spellings::of(r"^(north|south)-.+\.store\d+\..+:\d+$");
        let covered = [0..5, 1..6, 0..7, 6..7, 8..15, 16..17, 18..20]
            .map(|part| spellings.covers(b"North-a.store12.b:25", &part));
        assert_eq!(covered, [true, true, false, false, true, false, false]);
    }

    #[test]
    fn unescaped_dot_spells_out_only_a_dot() {
        let spellings = Spellings::of("@(mx.example.org)$");
        assert!(spellings.has(1, "mx.example.org") && !spellings.has(1, "mx-example.org"));
    }

    #[test]
    fn ends_reach_back_to_the_last_wildcard() {
        let spellings = Spellings::of(r"^.+@(.*\.)?(north|south)\.example$");
        let mut ends = Vec::from_iter(spellings.ends());
        ends.sort_unstable();
        assert_eq!(ends, [".north.example", ".south.example", "@north.example", "@south.example"]);
    }
}
