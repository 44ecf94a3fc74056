//! Regular expressions in the syntaxes that Postfix knows. They are translated for an engine that
//! needs linear time, because strangers choose the texts.
//!
//! A [`Translation`] first rewrites the expression, character by character, into the syntax of the
//! crate `regex`. That crate has no look-around, but tables often begin an expression with `^(?!…)`
//! or `^(?=…)`. Each such assertion is therefore split off and compiled as a *guard*: a separate
//! expression that must match the start of the text, or must not.
//!
//! For example, `^(?!owner-).*-out` becomes the expression `^.*-out` with the guard `^(?:owner-)`,
//! which must not match.

use std::{fmt::Write as _, sync::OnceLock};

use regex::bytes::{Captures, Regex, RegexBuilder};

use super::spellings::Spellings;

/// Maximum size of a compiled expression, and of the states that each thread caches for it.
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// The syntax of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Pcre,
    /// POSIX extended syntax, with the additions of the GNU C library.
    Extended,
    /// POSIX basic syntax, in which most operators need a backslash.
    Basic,
}

/// The flags of an expression.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flags {
    syntax: Syntax,
    ignores_case: bool,
    /// `^` and `$` also match at line breaks.
    multi_line: bool,
    /// `.` also matches a line break.
    dot_all: bool,
    /// White space in the expression is ignored.
    ignores_whitespace: bool,
    /// The expression matches only at the start of the text.
    anchored: bool,
    ungreedy: bool,
}

impl Flags {
    /// Returns the defaults of Postfix.
    pub(super) const fn new(syntax: Syntax) -> Self {
        Self {
            syntax,
            ignores_case: true,
            multi_line: false,
            dot_all: true,
            ignores_whitespace: false,
            anchored: false,
            ungreedy: false,
        }
    }

    /// Reverses the setting that a letter stands for.
    pub(super) fn toggle(&mut self, letter: char) -> Result<(), BadExpression> {
        match (letter, self.syntax) {
            ('i', _) => self.ignores_case ^= true,
            ('m', Syntax::Pcre) => self.multi_line ^= true,
            // In POSIX, exactly one of these two is set, and the flag reverses both.
            ('m', _) => std::mem::swap(&mut self.multi_line, &mut self.dot_all),
            ('x', Syntax::Pcre) => self.ignores_whitespace ^= true,
            ('x', Syntax::Extended) => self.syntax = Syntax::Basic,
            ('x', Syntax::Basic) => self.syntax = Syntax::Extended,
            ('s', Syntax::Pcre) => self.dot_all ^= true,
            ('A', Syntax::Pcre) => self.anchored ^= true,
            ('U', Syntax::Pcre) => self.ungreedy ^= true,
            // `E` (`$` matches only at the very end) and `X` (unknown escapes are errors) change
            // nothing: no key ends with a line break, and such escapes are always errors here.
            ('E' | 'X', Syntax::Pcre) => {}
            (_, Syntax::Pcre) => {
                return Err(BadExpression::Flag(letter, "i, m, s, x, A, E, U or X"));
            }
            _ => return Err(BadExpression::Flag(letter, "i, m or x")),
        }
        Ok(())
    }
}

/// The reason why an expression cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadExpression {
    #[error("unknown flag {0:?}; expected {1}")]
    Flag(char, &'static str),
    #[error("the regular expression ends after a backslash or inside [ ]")]
    Unfinished,
    #[error(
        "look-around is only possible as ^(?!…) or ^(?=…) at the start, without captures; use `if` and `!` in a pattern table"
    )]
    LookAround,
    #[error("POSIX has no \\{0}; write a class like [0-9], or drop .regexp from the file's name")]
    NotPosix(char),
    #[error("the regular expression is too large; repeat less, or divide it")]
    TooLarge,
    #[error("invalid regular expression: {0}")]
    Invalid(String),
}

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Expression {
    regex: Regex,
    guards: Box<[Guard]>,
    /// It has a POSIX operator such as `+?`, which means something else in PCRE.
    pub(crate) has_optional_repetition: bool,
    /// Found when first needed, because most expressions never choose a destination.
    spellings: OnceLock<Box<Spellings>>,
}

/// A look-ahead assertion from the start of an expression.
#[derive(Clone, Debug)]
struct Guard {
    regex: Regex,
    must_match: bool,
}

impl Expression {
    /// Compiles an expression in the syntax of PCRE. It ignores case.
    pub fn new(text: &str) -> Result<Self, BadExpression> {
        Self::with(text, Flags::new(Syntax::Pcre))
    }

    /// Compiles an expression with the syntax and the settings of `flags`.
    pub(super) fn with(text: &str, flags: Flags) -> Result<Self, BadExpression> {
        let Translation { out: mut text, has_optional_repetition, .. } = Translation {
            rest: text,
            out: String::new(),
            syntax: flags.syntax,
            has_optional_repetition: false,
        }
        .run()?;
        let mut guards = Vec::new();
        // An empty group stands in for each group of a guard, so that later ones keep their
        // numbers. For example, `^(?!(a|b)-)(.*)@` leaves `()^(.*)@`, in which `$2` is still the
        // local part.
        let mut placeholder_groups = String::new();
        // In multi-line mode, a guard and the rest could match on different lines, so no
        // assertion is split off.
        while !flags.multi_line
            && let Some(LookAhead { assertion, must_match, rest }) = split_look_ahead(&text)
        {
            let guard = build(&format!("^(?:{assertion})"), flags)?;
            // A table's value could refer to a group in `(?=…)`, but would only get the empty
            // placeholder. Groups in `(?!…)` are harmless, because they never capture anything when
            // the whole expression matches.
            if must_match && guard.captures_len() > 1 {
                return Err(BadExpression::LookAround);
            }
            placeholder_groups.push_str(&"()".repeat(guard.captures_len() - 1));
            guards.push(Guard { regex: guard, must_match });
            text = format!("^{rest}");
        }
        if ["(?=", "(?!", "(?<=", "(?<!"].iter().any(|start| text.contains(start)) {
            return Err(BadExpression::LookAround);
        }
        let text = if flags.anchored { format!("\\A(?:{text})") } else { text };
        let regex = build(&(placeholder_groups + &text), flags)?;
        Ok(Self {
            regex,
            guards: guards.into(),
            has_optional_repetition,
            spellings: OnceLock::new(),
        })
    }

    /// Whether the expression matches anywhere in the text.
    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        let text = text.as_bytes();
        self.guards.iter().all(|guard| guard.regex.is_match(text) == guard.must_match)
            && self.regex.is_match(text)
    }

    /// Returns the expression and its assertions in the syntax of the crate `regex`.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &str> {
        let guards = self.guards.iter().map(|guard| &guard.regex);
        std::iter::once(&self.regex).chain(guards).map(Regex::as_str)
    }

    pub(crate) fn spellings(&self) -> &Spellings {
        self.spellings.get_or_init(|| Box::new(Spellings::of(self.regex.as_str())))
    }

    /// Returns the groups for a text that matches.
    pub(super) fn captures<'t>(&self, text: &'t str) -> Option<Captures<'t>> {
        self.regex.captures(text.as_bytes())
    }

    /// Returns the number of capturing groups.
    pub(super) fn groups(&self) -> usize {
        self.regex.captures_len() - 1
    }
}

/// Compiles an expression that has been translated.
fn build(text: &str, flags: Flags) -> Result<Regex, BadExpression> {
    let built = RegexBuilder::new(text)
        // Postfix compares bytes. That also keeps classes such as `\w` small.
        .unicode(!text.is_ascii())
        .case_insensitive(flags.ignores_case)
        .multi_line(flags.multi_line)
        .dot_matches_new_line(flags.dot_all)
        .ignore_whitespace(flags.ignores_whitespace)
        .swap_greed(flags.ungreedy)
        .size_limit(COMPILED_BYTES_MAX)
        .dfa_size_limit(COMPILED_BYTES_MAX)
        .build();
    built.map_err(|error| match error {
        // The lines before the last show the translation, which the author does not know.
        regex::Error::Syntax(report) => {
            let reason = report.lines().last().unwrap_or_default();
            BadExpression::Invalid(reason.trim_start_matches("error: ").to_owned())
        }
        _ => BadExpression::TooLarge,
    })
}

/// The parts of `^(?=ASSERTION)REST` or `^(?!ASSERTION)REST`.
struct LookAhead<'t> {
    assertion: &'t str,
    /// True for `?=`, and false for `?!`.
    must_match: bool,
    rest: &'t str,
}

/// Splits off a leading assertion. Returns `None` if there is none, or if it cannot be tested
/// separately, as in `^(?!a)b|c` or `^(?!a)?b`.
///
/// The text must come from a [`Translation`], which writes literal parentheses and bars in
/// hexadecimal. All that remain are operators, so it is enough to count them.
fn split_look_ahead(text: &str) -> Option<LookAhead<'_>> {
    let must_match = text.starts_with("^(?=");
    let after = text.strip_prefix(if must_match { "^(?=" } else { "^(?!" })?;
    let mut depth = 1_usize;
    let mut end = None;
    for (at, c) in after.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth = depth.checked_sub(1)?,
            // The assertion would apply only to the first alternative.
            '|' if depth == 0 => return None,
            _ => {}
        }
        if depth == 0 && end.is_none() {
            end = Some(at);
        }
    }
    let (assertion, rest) = after.split_at(end?);
    let rest = &rest[1..];
    let is_repeated = rest.starts_with(['*', '+', '?', '{']);
    if is_repeated { None } else { Some(LookAhead { assertion, must_match, rest }) }
}

/// Counts the digits at the start of a text, up to the two that an escape sequence can still take.
fn leading_digits(text: &str, radix: u32) -> usize {
    text.chars().take(2).take_while(|c| c.is_digit(radix)).count()
}

fn has_only_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// A position inside `[…]`, which decides the meaning of `]` and `-`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClassPosition {
    /// In first place, `]` is a literal.
    Start,
    /// Only after a single character can `-` form a range.
    AfterChar,
    /// The `-` of a range has been read, and its end comes next.
    InRange,
    /// The last item was a whole range, or a set such as `\d`.
    AfterSet,
}

impl ClassPosition {
    const fn after_single_char(self) -> Self {
        match self {
            Self::InRange => Self::AfterSet,
            Self::Start | Self::AfterChar | Self::AfterSet => Self::AfterChar,
        }
    }
}

/// Translates an expression into the syntax of the crate `regex`.
struct Translation<'t> {
    /// The input that has not been read yet.
    rest: &'t str,
    out: String,
    syntax: Syntax,
    has_optional_repetition: bool,
}

impl Translation<'_> {
    fn run(mut self) -> Result<Self, BadExpression> {
        while let Ok(c) = self.next_char() {
            let is_escaped = c == '\\';
            let c = if is_escaped { self.next_char()? } else { c };
            // The basic syntax reverses the meaning of a backslash before these characters: `\(`
            // opens a group, and `(` is a literal. So `\(` is translated like the unescaped `(` of
            // the other syntaxes, and vice versa.
            let is_escape_reversed = self.syntax == Syntax::Basic && "(){}|+?".contains(c);
            if is_escaped == is_escape_reversed {
                self.translate_unescaped(c)?;
            } else {
                self.translate_escaped(c)?;
            }
        }
        Ok(self)
    }

    fn translate_unescaped(&mut self, c: char) -> Result<(), BadExpression> {
        match c {
            '[' => self.translate_class()?,
            '{' => self.translate_repetition(),
            '}' | ']' => self.push_literal(c),
            // POSIX has no lazy repetition: `.*?` means `(.*)?`.
            '?' if self.syntax != Syntax::Pcre && self.out.ends_with('*') => {}
            // Likewise, `.+?` means `(.+)?`. Literals are in hexadecimal, so these are operators.
            '?' if self.syntax != Syntax::Pcre && self.out.ends_with(['+', '?', '}']) => {
                self.out.push_str("{0,1}");
                self.has_optional_repetition = true;
            }
            _ => self.out.push(c),
        }
        Ok(())
    }

    fn translate_escaped(&mut self, c: char) -> Result<(), BadExpression> {
        if self.syntax == Syntax::Pcre {
            self.pcre_escape(c, false);
        } else if c.is_ascii_lowercase() && !"bsw".contains(c) {
            // Postfix accepts these silently, but they match nothing there.
            return Err(BadExpression::NotPosix(c));
        } else {
            self.posix_escape(c);
        }
        Ok(())
    }

    fn next_char(&mut self) -> Result<char, BadExpression> {
        let c = self.rest.chars().next().ok_or(BadExpression::Unfinished)?;
        self.rest = &self.rest[c.len_utf8()..];
        Ok(c)
    }

    /// Copies the next `length` bytes of the input unchanged.
    fn copy_input(&mut self, length: usize) {
        let (copied, rest) = self.rest.split_at(length);
        self.out.push_str(copied);
        self.rest = rest;
    }

    /// Writes a character that stands for itself. Punctuation is written in hexadecimal, so that
    /// [`split_look_ahead`] cannot take it for an operator.
    fn push_literal(&mut self, c: char) {
        match u8::try_from(c) {
            Ok(byte) if byte.is_ascii() && !byte.is_ascii_alphanumeric() => self.push_byte(byte),
            _ => self.out.push(c),
        }
    }

    fn push_byte(&mut self, byte: u8) {
        // Writing to a `String` cannot fail.
        let _ = write!(self.out, "\\x{byte:02x}");
    }

    fn posix_escape(&mut self, c: char) {
        match c {
            'w' | 'W' | 's' | 'S' | 'b' | 'B' | '<' | '>' | '1'..='9' => self.out.extend(['\\', c]),
            '`' => self.out.push_str("\\A"),
            '\'' => self.out.push_str("\\z"),
            _ => self.push_literal(c),
        }
    }

    /// Translates the escape sequence that begins with `\c`. `in_class` is set inside `[…]`.
    fn pcre_escape(&mut self, c: char, in_class: bool) {
        match c {
            'Q' => {
                let (quoted, rest) = self.rest.split_once("\\E").unwrap_or((self.rest, ""));
                quoted.chars().for_each(|c| self.push_literal(c));
                self.rest = rest;
            }
            'h' => self.out.push_str("[\\x20\\t]"),
            'e' => self.push_byte(0x1b),
            'b' if in_class => self.push_byte(0x08),
            'Z' => self.out.push_str("\\z"),
            // Digits after a backslash are either an octal byte or a back reference. They are read
            // as octal if they begin with 0, if there are three of them (`\200`), or inside a
            // class, where no reference can occur. A reference such as `\1` is copied by a later
            // arm, and the crate `regex` then refuses it.
            '0'..='3' if c == '0' || in_class || leading_digits(self.rest, 8) == 2 => {
                let (digits, rest) = self.rest.split_at(leading_digits(self.rest, 8));
                self.rest = rest;
                self.push_byte(u8::from_str_radix(&format!("{c}{digits}"), 8).unwrap_or_default());
            }
            'x' if !self.rest.starts_with('{') => {
                let (digits, rest) = self.rest.split_at(leading_digits(self.rest, 16));
                self.rest = rest;
                self.push_byte(u8::from_str_radix(digits, 16).unwrap_or_default());
            }
            'x' | 'p' | 'P' if self.rest.starts_with('{') => {
                self.out.extend(['\\', c]);
                self.copy_input(self.rest.find('}').map_or(0, |end| end + 1));
            }
            _ if c.is_ascii_alphanumeric() => self.out.extend(['\\', c]),
            _ => self.push_literal(c),
        }
    }

    /// Translates what follows `{`. Unless that is a count, the brace is an ordinary character.
    fn translate_repetition(&mut self) {
        let close = if self.syntax == Syntax::Basic { "\\}" } else { "}" };
        if let Some((count, rest)) = self.rest.split_once(close)
            && self.is_repetition_count(count)
        {
            self.out.extend(["{", if count.starts_with(',') { "0" } else { "" }, count, "}"]);
            self.rest = rest;
        } else {
            self.push_literal('{');
        }
    }

    /// Whether the text between two braces is a number or a range of repetitions.
    fn is_repetition_count(&self, text: &str) -> bool {
        let (min, max) = text.split_once(',').unwrap_or((text, ""));
        // POSIX syntax allows `{,MAX}`, whose lower bound is 0.
        let has_lower_bound = !min.is_empty() || self.syntax != Syntax::Pcre && !max.is_empty();
        has_lower_bound && has_only_digits(min) && has_only_digits(max)
    }

    /// Translates what follows `[`.
    ///
    /// A class cannot simply be copied, because the crate `regex` has nested classes and set
    /// operators such as `&&`, where PCRE and POSIX see ordinary characters. In POSIX, even a
    /// backslash is ordinary here, so `[\w]` matches `\` and `w`.
    fn translate_class(&mut self) -> Result<(), BadExpression> {
        self.out.push('[');
        if self.rest.starts_with('^') {
            self.copy_input(1);
        }
        let mut position = ClassPosition::Start;
        loop {
            // A named class such as `[:alpha:]` needs no translation.
            if let Some(rest) = self.rest.strip_prefix("[:")
                && let Some(name_length) = rest.find(":]")
            {
                self.copy_input(name_length + "[::]".len());
                position = ClassPosition::AfterSet;
                continue;
            }
            position = match self.next_char()? {
                ']' if position != ClassPosition::Start => break,
                '-' if position == ClassPosition::AfterChar && !self.rest.starts_with(']') => {
                    self.out.push('-');
                    ClassPosition::InRange
                }
                '\\' if self.syntax == Syntax::Pcre => {
                    let c = self.next_char()?;
                    self.pcre_escape(c, true);
                    let is_set = "dDwWsShpP".contains(c);
                    if is_set { ClassPosition::AfterSet } else { position.after_single_char() }
                }
                c => {
                    self.push_literal(c);
                    position.after_single_char()
                }
            };
        }
        self.out.push(']');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Syntax::*, *};

    #[test]
    fn each_syntax_keeps_its_meaning() {
        for (syntax, text, yes, no) in [
            (Pcre, r"^bad\d+@", "BAD12@x", "badd@x"),
            (Pcre, r"\<a\@b\>", "<a@b>", "a@b"),
            (Pcre, r"^{a}x{2}$", "{a}xx", "axx"),
            (Pcre, r"^[]\w.&&[-]+$", "]a.&[-", "a b"),
            (Pcre, r"^[a-c-e]$", "-", "d"),
            (Pcre, r"[\200-\377]{2}", "é", "e"),
            (Pcre, r"^\Qa.b\E\h\x41$", "a.b\tA", "axb A"),
            (Pcre, r"^a.b$", "a\nb", "ab"),
            (Pcre, r"^[äö]$", "Ö", "o"),
            (Pcre, r"^(?!owner-|x\))(?=.*@).*-out", "list-out@x", "owner-list-out@x"),
            (Extended, r"^[\w]\w$", r"\d", "a1"),
            (Extended, r"\<cheap\>", "so cheap!", "cheaper"),
            (Extended, r"^[[:digit:]]{,2}\.$", "12.", "123."),
            (Pcre, "^ab+?c$", "abbc", "ac"),
            (Extended, "^ab+?c$", "ac", "axc"),
            (Extended, "^ab{2}?c$", "ac", "abc"),
            (Extended, r"^a\+?[+]?}?c$", "a++}c", "a+++c"),
            (Basic, r"^ab\+\?c$", "ac", "axc"),
            (Basic, r"^\(ab\)\{2\}(c)+$", "abab(c)+", "ababc"),
        ] {
            let expression = Expression::with(text, Flags::new(syntax)).unwrap();
            assert!(expression.is_match(yes), "{text} {yes}");
            assert!(!expression.is_match(no), "{text} {no}");
        }
    }

    #[test]
    fn only_pcre_has_lazy_repetitions() {
        for (text, lazy, greedy) in [
            ("(a+?)", "a", "aaa"),
            ("(a*?)", "", "aaa"),
            ("(a??)", "", "a"),
            ("(a{1,2}?)", "a", "aa"),
        ] {
            for (syntax, expected) in [(Pcre, lazy), (Extended, greedy)] {
                let expression = Expression::with(text, Flags::new(syntax)).unwrap();
                assert_eq!(&expression.captures("aaa").unwrap()[1], expected.as_bytes(), "{text}");
            }
        }
    }

    #[test]
    fn groups_of_a_look_ahead_keep_their_numbers() {
        let expression = Expression::new("^(?!(a|b)-)(.*)@").unwrap();
        assert_eq!(&expression.captures("c-d@x").unwrap()[2], b"c-d");
    }

    #[test]
    fn unusable_expressions_have_a_reason() {
        for (text, expected) in [
            (r"(a)\1", "backreferences"),
            ("a(?!b)", "look-around"),
            ("^(?!a)b|c", "look-around"),
            ("^(?=(a))", "look-around"),
            ("[a", "inside [ ]"),
            ("a\\", "after a backslash"),
            ("(a", "unclosed group"),
            ("((a{100}){100}){100}", "too large"),
        ] {
            let error = Expression::new(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = Expression::with(r"^\d+", Flags::new(Extended)).unwrap_err();
        assert_eq!(error, BadExpression::NotPosix('d'));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in r"(\^\(\?!)?[\[\]\\(){}:,^|?*xQ01é-]{0,16}") {
            for syntax in [Pcre, Extended, Basic] {
                let _ = Expression::with(&text, Flags::new(syntax));
            }
        }
    }
}
