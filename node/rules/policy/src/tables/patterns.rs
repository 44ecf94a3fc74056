//! Pattern tables: rules with regular expressions or networks, of which the first that matches wins.
//! The format is that of Postfix's regexp_table(5), pcre_table(5) and cidr_table(5).
//!
//! A rule is `/EXPRESSION/FLAGS VALUE` or `NETWORK VALUE`, and `!` negates its pattern. The value
//! can use the captures of an expression, as in `$1`. The rules between `if PATTERN` and `endif`
//! apply only to the keys that match that pattern.
//!
//! Blocks can be nested, but all rules are stored in one flat list. An `if` is a rule that knows
//! where its block ends, and a lookup jumps there if the key does not match.
//!
//! ```text
//! if /@a\.example$/       rule 0: a block with `end` = 2
//! /^bug-(.*)@/ help+$1    rule 1
//! endif                   (not stored)
//! /^root@/ admin          rule 2
//! ```
//!
//! [`Patterns::parse`] builds that list, with [`Test::parse`] for each pattern and [`parse_value`]
//! for each value. [`Patterns::find`] performs a lookup. [`Patterns::rules`] serves the checks of a
//! policy, such as that for open relays, which derive example keys from the expressions.

mod networks;

use std::{net::IpAddr, ops::Range};

use ipnet::IpNet;

use super::{
    Capture, TableMatch,
    expression::{BadExpression, Expression, Flags, Syntax},
    line::{looks_like_net, net},
};
use crate::{files, limits};

/// The value of [`TableMatch::how`] for a rule.
pub(super) const HOW: &str = "pattern";

/// Maximum number of rules. A lookup may try all of them.
const RULES_MAX: usize = 100_000;

/// Maximum number of rules with regular expressions, which need far more time and memory.
const EXPRESSIONS_MAX: usize = 10_000;

/// An estimate of the memory that a regular expression needs.
const EXPRESSION_BYTES: usize = 8 << 10;

/// The end of a block until its `endif` has been read.
const END_UNKNOWN: usize = usize::MAX;

/// The rules of a table, in the order of its file.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    rules: Vec<Rule>,
    /// The number of rules that begin with a regular expression.
    expressions: usize,
}

#[derive(Debug)]
struct Rule {
    line: u32,
    /// The patterns as they are written.
    text: Box<str>,
    /// A key must pass all of these tests. Captures come from the first one.
    tests: Vec<Test>,
    then: Then,
    /// The index of the innermost `if` around it.
    block: Option<usize>,
}

/// One pattern of a rule, which the key must match or, if it is negated, must not match.
#[derive(Debug)]
struct Test {
    negated: bool,
    pattern: Pattern,
}

#[derive(Debug)]
enum Pattern {
    Expression(Expression),
    Net(IpNet),
}

/// The action of a rule for a key that passes its tests.
#[derive(Debug)]
enum Then {
    /// The rule yields a value. `text` is the value as it is written, and `pieces` is the same
    /// value split at each `$`. If `pieces` is empty, `text` is returned unchanged. That is so for
    /// a value without `$`, and for every value after a network.
    Value { text: Box<str>, pieces: Vec<Piece> },
    /// The rule is an `if`, and this is the index of the first rule after its `endif`.
    Block { end: usize },
}

/// A part of a value: literal text, or the capture with this number.
#[derive(Debug)]
enum Piece {
    Text(Box<str>),
    Group(usize),
}

/// An `if` whose `endif` has not been read yet.
struct OpenBlock {
    line: u32,
    /// Its position among the rules.
    index: usize,
}

/// A rule of a pattern table that has a value.
pub(crate) struct PatternRule<'a> {
    /// The patterns as they are written.
    pub(crate) text: &'a str,
    pub(crate) value: &'a str,
    pub(crate) line: usize,
    /// Its regular expressions and those of the `if` lines around it, and whether each must match.
    pub(crate) expressions: Vec<(&'a Expression, bool)>,
    rule: &'a Rule,
    table: &'a Patterns,
}

/// The reason why a line is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum BadRule {
    #[error(transparent)]
    Expression(#[from] BadExpression),
    #[error("expected /EXPRESSION/, a network, `if` or `endif`, but found {0:?}")]
    NoPattern(String),
    #[error("{0} is not a network; expected one like 192.0.2.0/24 or 2001:db8::/32")]
    NoNet(String),
    #[error("{0} has host bits set; write {good}", good = .0.trunc())]
    HostBits(IpNet),
    #[error("the regular expression lacks its closing {0}")]
    Unclosed(char),
    #[error("expected the number of a group after `$`, as in ${{1}}; a dollar sign is written $$")]
    Dollar,
    #[error("${0} is used, but the pattern captures {1} groups")]
    NoGroup(usize, usize),
    #[error(
        "{0:?} follows `if` or `endif`; a line that begins with a space continues the last one"
    )]
    Extra(String),
    #[error("`if` without `endif`")]
    NoEndif,
    #[error("`endif` without `if`")]
    NoIf,
    #[error("begins with a space, but there is no line to continue")]
    Indented,
    #[error("{}", files::control_character(*.0))]
    Control(char),
    #[error("a rule has at most {max} bytes", max = limits::TABLE_LINE_BYTES_MAX)]
    TooLong,
    #[error("a table has at most {RULES_MAX} rules, and {EXPRESSIONS_MAX} regular expressions")]
    TooMany,
}

impl Patterns {
    /// Parses the file at a path. Returns all errors, with their lines.
    pub(super) fn parse(path: &str, text: &str) -> Result<Self, Vec<(u32, BadRule)>> {
        let syntax = if path.ends_with(".regexp") { Syntax::Extended } else { Syntax::Pcre };
        let mut patterns = Self::default();
        let mut open_blocks = Vec::new();
        let mut errors = Vec::new();
        for (line, text) in logical_lines(text) {
            if patterns.rules.len() >= RULES_MAX || patterns.expressions >= EXPRESSIONS_MAX {
                errors.push((line, BadRule::TooMany));
                return Err(errors);
            }
            if errors.len() >= limits::CONFIGURATION_ERRORS_MAX {
                return Err(errors);
            }
            if let Err(error) = patterns.add(line, text.trim_end(), syntax, &mut open_blocks) {
                errors.push((line, error));
            }
        }
        errors.extend(open_blocks.into_iter().map(|block| (block.line, BadRule::NoEndif)));
        if errors.is_empty() { Ok(patterns) } else { Err(errors) }
    }

    /// Adds a line, which is a rule, an `if` or an `endif`.
    fn add(
        &mut self,
        line: u32,
        text: &str,
        syntax: Syntax,
        open_blocks: &mut Vec<OpenBlock>,
    ) -> Result<(), BadRule> {
        if text.len() > limits::TABLE_LINE_BYTES_MAX {
            return Err(BadRule::TooLong);
        } else if let Some(c) = files::control(text) {
            return Err(BadRule::Control(c));
        } else if text.starts_with(char::is_whitespace) {
            return Err(BadRule::Indented);
        }

        if let Some(rest) = after_keyword(text, "endif") {
            let OpenBlock { index, .. } = open_blocks.pop().ok_or(BadRule::NoIf)?;
            let end = self.rules.len();
            if let Some(rule) = self.rules.get_mut(index) {
                rule.then = Then::Block { end };
            }
            return expect_end(rest);
        }

        // The block is opened before its pattern is parsed, so an invalid `if` does not cause a
        // second error at its `endif`. No rule is stored for it then, and `index` is wrong. That
        // does no harm, because a table with errors is discarded.
        let condition = after_keyword(text, "if");
        let block = open_blocks.last().map(|block| block.index);
        if condition.is_some() {
            open_blocks.push(OpenBlock { line, index: self.rules.len() });
        }
        self.add_rule(line, text, condition, block, syntax)
    }

    /// Parses and stores a rule. For an `if`, `condition` is the text after that keyword.
    fn add_rule(
        &mut self,
        line: u32,
        text: &str,
        condition: Option<&str>,
        block: Option<usize>,
        syntax: Syntax,
    ) -> Result<(), BadRule> {
        let (first, mut rest) = Test::parse(condition.unwrap_or(text), syntax)?;
        // This is the number of captures that the value may use. A negated expression has none,
        // because its rule applies only if it does not match. `None` stands for a network, after
        // which `$` is an ordinary character.
        let group_count = match &first.pattern {
            Pattern::Expression(expression) => {
                self.expressions += 1;
                Some(if first.negated { 0 } else { expression.groups() })
            }
            Pattern::Net(_) => None,
        };
        let mut tests = vec![first];
        // The form `/A/!/B/` adds a second, negated pattern.
        if rest.starts_with('!') {
            let (second, after) = Test::parse(rest, syntax)?;
            tests.push(second);
            rest = after;
        }

        let text = &text[..text.len() - rest.len()];
        let value = rest.trim_start();
        let then = if condition.is_some() {
            expect_end(value)?;
            Then::Block { end: END_UNKNOWN }
        } else if let Some(group_count) = group_count {
            Then::Value { text: value.into(), pieces: parse_value(value, group_count)? }
        } else {
            Then::Value { text: value.into(), pieces: Vec::new() }
        };
        self.rules.push(Rule { line, text: text.into(), tests, then, block });
        Ok(())
    }

    /// Returns the result of the first rule that matches.
    pub(super) fn find(&self, key: &str) -> Option<TableMatch<'_>> {
        let address = key.parse::<IpAddr>().ok().map(|address| address.to_canonical());
        let mut next = 0;
        while let Some(rule) = self.rules.get(next) {
            next += 1;
            let holds = rule.tests.iter().all(|test| test.holds(key, address));
            match &rule.then {
                Then::Block { end } if !holds => next = *end,
                Then::Value { .. } if holds => return self.result_of(rule, key),
                _ => {}
            }
        }
        None
    }

    /// The pattern, the value as it is written, and the line of each rule that has a value.
    pub(super) fn values(&self) -> impl Iterator<Item = (&str, &str, usize)> {
        self.rules.iter().filter_map(|rule| match &rule.then {
            Then::Value { text, .. } => Some((&*rule.text, &**text, rule.line as usize)),
            Then::Block { .. } => None,
        })
    }

    /// Returns the rules that have values.
    pub(super) fn rules(&self) -> Vec<PatternRule<'_>> {
        let mut found = Vec::new();
        for rule in &self.rules {
            let Then::Value { text: value, .. } = &rule.then else { continue };
            let mut blocks = Vec::from_iter(self.blocks_around(rule));
            blocks.reverse();
            let expressions =
                std::iter::once(rule).chain(blocks).flat_map(Rule::expressions).collect();
            found.push(PatternRule {
                text: &rule.text,
                value,
                line: rule.line as usize,
                expressions,
                rule,
                table: self,
            });
        }
        found
    }

    pub(super) const fn len(&self) -> usize {
        self.rules.len()
    }

    /// An estimate of the memory that the table uses.
    pub(super) fn bytes(&self) -> usize {
        let text_bytes: usize =
            self.values().map(|(pattern, value, _)| pattern.len() + value.len()).sum();
        let bytes_per_rule = size_of::<Rule>() + size_of::<Test>();
        text_bytes + self.len() * bytes_per_rule + self.expressions * EXPRESSION_BYTES
    }

    /// Returns the `if` rules around a rule, the innermost first.
    fn blocks_around(&self, rule: &Rule) -> impl Iterator<Item = &Rule> {
        let around = |rule: &Rule| self.rules.get(rule.block?);
        std::iter::successors(around(rule), move |block| around(block))
    }

    /// Whether an `if` around a rule spells out this part of a key.
    fn is_spelled_out_by_block(&self, rule: &Rule, key: &str, part: &Range<usize>) -> bool {
        let expressions = self.blocks_around(rule).flat_map(Rule::expressions);
        expressions.filter(|(_, must_match)| *must_match).any(|(expression, _)| {
            let Some(found) = expression.captures(key).and_then(|all| all.get(0)) else {
                return false;
            };
            let Some(start) = part.start.checked_sub(found.start()) else { return false };
            // If the key would pass with any other part, a client has only copied the expression's text.
            expression.spellings().covers(found.as_bytes(), &(start..start + part.len()))
                && !expression.is_match(&[&key[..part.start], "\0", &key[part.end..]].concat())
        })
    }

    /// Returns the result for a key that matches, or `None` if the rule has no value.
    fn result_of<'a>(&self, rule: &'a Rule, key: &str) -> Option<TableMatch<'a>> {
        let Then::Value { text, pieces } = &rule.then else { return None };
        let mut found = TableMatch::plain(HOW, &rule.text, text, rule.line);
        if pieces.is_empty() {
            return Some(found);
        }
        let expression = rule.tests.first().and_then(|test| match &test.pattern {
            Pattern::Expression(expression) => Some(expression),
            Pattern::Net(_) => None,
        });
        let groups = expression.and_then(|expression| expression.captures(key));
        let mut value = String::new();
        for piece in pieces {
            match piece {
                Piece::Text(text) => value.push_str(text),
                Piece::Group(number) => {
                    let group = groups.as_ref().and_then(|groups| groups.get(*number));
                    // A group that took no part in the match, as `(-request)?` may, is empty.
                    let bytes = group.map_or(0..0, |group| group.range());
                    // An expression matches bytes, so a group may begin or end within a character.
                    let start = key.ceil_char_boundary(bytes.start);
                    let room = limits::TABLE_LINE_BYTES_MAX.saturating_sub(value.len());
                    let end = key.ceil_char_boundary(bytes.end.min(start + room));
                    let in_key = start..end;
                    let is_spelled_out = expression
                        .is_some_and(|it| it.spellings().has(*number, &key[start..end]))
                        || self.is_spelled_out_by_block(rule, key, &in_key);
                    found.captures.push(Capture { start: value.len(), in_key, is_spelled_out });
                    value.push_str(&key[start..end]);
                }
            }
        }
        found.value = value.into();
        Some(found)
    }
}

impl Rule {
    /// Returns its regular expressions, and whether each must match.
    fn expressions(&self) -> impl Iterator<Item = (&Expression, bool)> {
        self.tests.iter().filter_map(|test| match &test.pattern {
            Pattern::Expression(expression) => Some((expression, !test.negated)),
            Pattern::Net(_) => None,
        })
    }
}

impl<'a> PatternRule<'a> {
    /// Whether the value contains a part of the key.
    pub(crate) fn has_captures(&self) -> bool {
        matches!(&self.rule.then, Then::Value { pieces, .. }
            if pieces.iter().any(|piece| matches!(piece, Piece::Group(_))))
    }

    /// Returns the result for a key that matches the first expression. The others are not tested.
    pub(crate) fn apply(&self, key: &str) -> Option<TableMatch<'a>> {
        let (expression, _) = self.expressions.first()?;
        if expression.is_match(key) { self.table.result_of(self.rule, key) } else { None }
    }
}

impl Test {
    /// Parses the pattern at the start of a text. Also returns the rest.
    fn parse(text: &str, syntax: Syntax) -> Result<(Self, &str), BadRule> {
        let pattern_text = text.trim_start_matches(|c: char| c == '!' || c.is_whitespace());
        let negated = text[..text.len() - pattern_text.len()].matches('!').count() % 2 == 1;
        let (word, rest) = pattern_text
            .split_at(pattern_text.find(char::is_whitespace).unwrap_or(pattern_text.len()));
        if let Some(net) = parse_network(word)? {
            return Ok((Self { negated, pattern: Pattern::Net(net) }, rest));
        }

        // The pattern is not a network, so expect an expression between delimiters, then flags.
        let delimiter = pattern_text.chars().next().filter(char::is_ascii_punctuation);
        let delimiter = delimiter.ok_or_else(|| BadRule::NoPattern(excerpt(word)))?;
        let (source, rest) = split_at_unescaped(&pattern_text[1..], delimiter)
            .ok_or(BadRule::Unclosed(delimiter))?;
        let (flags, rest) = parse_flags(rest, syntax)?;
        Ok((Self { negated, pattern: Pattern::Expression(Expression::with(source, flags)?) }, rest))
    }

    /// Whether a key passes. `address` is the key as an IP address, if it is one.
    fn holds(&self, key: &str, address: Option<IpAddr>) -> bool {
        match &self.pattern {
            Pattern::Expression(expression) => expression.is_match(key) != self.negated,
            // As in Postfix, even a negated network matches only addresses of its own family.
            Pattern::Net(net) => address.is_some_and(|address| {
                address.is_ipv4() == net.addr().is_ipv4() && net.contains(&address) != self.negated
            }),
        }
    }
}

/// Parses a network, whose address may be in brackets. Returns `None` if the word is not meant as
/// a network.
fn parse_network(word: &str) -> Result<Option<IpNet>, BadRule> {
    let unbracketed =
        if word.starts_with('[') { word.replace(['[', ']'], "") } else { word.into() };
    match net(&unbracketed) {
        Some(net) if net.trunc() != net => Err(BadRule::HostBits(net)),
        Some(net) => Ok(Some(net)),
        // A word such as `10.0.0.0/33` is a mistyped network. The expression `/10.0.0/` consists of
        // the same kinds of characters, and only its leading slash tells it apart.
        None if looks_like_net(&unbracketed) && !word.starts_with('/') => {
            Err(BadRule::NoNet(unbracketed))
        }
        None => Ok(None),
    }
}

/// Parses the letters that follow an expression. Also returns the text after them.
fn parse_flags(text: &str, syntax: Syntax) -> Result<(Flags, &str), BadRule> {
    let end = text.find(|c: char| c.is_whitespace() || c == '!').unwrap_or(text.len());
    let (letters, rest) = text.split_at(end);
    let mut flags = Flags::new(syntax);
    letters.chars().try_for_each(|letter| flags.toggle(letter))?;
    Ok((flags, rest))
}

/// Splits a text at the first `delimiter` that no backslash escapes.
fn split_at_unescaped(text: &str, delimiter: char) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        if c == delimiter && !is_escaped {
            return Some((&text[..at], &text[at + c.len_utf8()..]));
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    None
}

fn expect_end(rest: &str) -> Result<(), BadRule> {
    if rest.is_empty() { Ok(()) } else { Err(BadRule::Extra(excerpt(rest))) }
}

fn has_content(line: &str) -> bool {
    line.trim_start().chars().next().is_some_and(|first| first != '#')
}

/// Joins each line that begins with a blank to the one before, and omits comments and empty lines.
fn logical_lines(text: &str) -> impl Iterator<Item = (u32, String)> {
    let mut lines = (1..).zip(text.lines()).filter(|(_, line)| has_content(line)).peekable();
    std::iter::from_fn(move || {
        let (number, first) = lines.next()?;
        let mut whole = first.to_owned();
        while let Some((_, more)) = lines.next_if(|(_, line)| line.starts_with([' ', '\t'])) {
            whole.push_str(more);
        }
        Some((number, whole))
    })
}

/// Returns the rest of a line that begins with this keyword, in any case.
fn after_keyword<'t>(text: &'t str, keyword: &str) -> Option<&'t str> {
    let (word, rest) = text.split_at_checked(keyword.len())?;
    let is_keyword = word.eq_ignore_ascii_case(keyword) && !rest.starts_with(char::is_alphanumeric);
    if is_keyword { Some(rest.trim_start()) } else { None }
}

/// Parses a value with `$1`, `${1}`, `$(1)` and `$$`. A value without `$` yields no pieces.
fn parse_value(mut value: &str, group_count: usize) -> Result<Vec<Piece>, BadRule> {
    let mut pieces = Vec::new();
    while let Some((before, after)) = value.split_once('$') {
        pieces.push(Piece::Text(before.into()));
        if let Some(rest) = after.strip_prefix('$') {
            pieces.push(Piece::Text("$".into()));
            value = rest;
            continue;
        }
        let (number, rest) = parse_group_number(after).ok_or(BadRule::Dollar)?;
        if number > group_count {
            return Err(BadRule::NoGroup(number, group_count));
        }
        pieces.push(Piece::Group(number));
        value = rest;
    }
    if !pieces.is_empty() {
        pieces.push(Piece::Text(value.into()));
    }
    Ok(pieces)
}

/// Parses the `1`, `{1}` or `(1)` after a dollar sign. Also returns the text after it.
fn parse_group_number(text: &str) -> Option<(usize, &str)> {
    let (name, rest) = match text.as_bytes().first() {
        Some(b'{') => text[1..].split_once('}')?,
        Some(b'(') => text[1..].split_once(')')?,
        _ => {
            let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            text.split_at(end.unwrap_or(text.len()))
        }
    };
    let number: usize = name.parse().ok()?;
    if number == 0 { None } else { Some((number, rest)) }
}

/// Shortens a text for an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(limits::DOMAIN_TEXT_SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results(path: &str, text: &str, cases: &[(&str, Option<&str>)]) {
        let patterns = Patterns::parse(path, text).unwrap();
        for (key, expected) in cases {
            assert_eq!(patterns.find(key).map(|found| found.value).as_deref(), *expected, "{key}");
        }
    }

    #[test]
    fn first_rule_that_matches_wins() {
        let text = "# Lists\n\
            /^(devel|users)(-request)?@a$/  ${1}$2@lists, $(1) $$ # kept\n\
            IF /@b$/\n\
            if !/^owner-/\n\
            /^Exact@/i exact\n\
            ~^(.*)/\\~@~ first\n# between\n\n\tand $1\n\
            endif\n\
            /^o/!/^owner-x/ owner\n\
            endif\n\
            !/@/ bare\n\
            /^devel/\n";
        let cases = [
            ("Devel@A", Some("Devel@lists, Devel $ # kept")),
            ("users-request@a", Some("users-request@lists, users $ # kept")),
            ("Exact@b", Some("exact")),
            ("exact@b", None),
            ("x/~@b", Some("first\tand x")),
            ("owner-/~@b", Some("owner")),
            ("owner-x@b", None),
            ("other@c", None),
            ("root", Some("bare")),
            ("devel@b", Some("")),
        ];
        results("patterns/t", text, &cases);
    }

    #[test]
    fn name_of_the_file_selects_the_syntax() {
        results("patterns/t.pcre", r"/^\d (a)$/x $1", &[("1a", Some("a")), ("d (a)", None)]);
        results("patterns/t.regexp", r"/^d (a)$/x y", &[("1a", None), ("d (a)", Some("y"))]);
    }

    #[test]
    fn networks_match_in_the_order_of_the_file() {
        let text = "10.0.0.0/8 wide $1\n10.1.0.0/16 narrow\n[2001:db8::]/32 six\n::1 own\n\
                    if 192.0.2.0/24\n!192.0.2.1 other\nendif\n!192.0.0.0/8 far\n";
        let cases = [
            ("10.1.2.3", Some("wide $1")),
            ("::ffff:10.1.2.3", Some("wide $1")),
            ("2001:DB8:0::1", Some("six")),
            ("::1", Some("own")),
            ("192.0.2.2", Some("other")),
            ("192.0.2.1", None),
            ("8.8.8.8", Some("far")),
            ("2001:db9::1", None),
            ("host.example", None),
        ];
        results("patterns/t", text, &cases);
    }

    #[test]
    fn errors_have_their_lines() {
        let lines = [
            (" /a/ x", "no line to continue"),
            ("a.example OK", "expected /EXPRESSION/"),
            ("/a x", "lacks its closing /"),
            ("/a/q x", "unknown flag 'q'"),
            ("/(a)/ $2", "captures 1 groups"),
            ("!/(a)/ $1", "captures 0 groups"),
            ("/(a)/ $1x", "number of a group"),
            ("10.0.0.1/8 x", "write 10.0.0.0/8"),
            ("10.0.0.0/33 x", "not a network"),
            ("endif", "without `if`"),
            ("if /a/", "without `endif`"),
        ];
        let errors = Patterns::parse("patterns/t", &lines.map(|(line, _)| line).join("\n"));
        let errors = errors.unwrap_err();
        assert_eq!(errors.len(), lines.len(), "{errors:?}");
        for ((number, (_, expected)), (line, error)) in (1..).zip(lines).zip(errors) {
            assert!(line == number && error.to_string().contains(expected), "{line}: {error}");
        }
        let many = Patterns::parse("patterns/t", &"10.0.0.1 x\n".repeat(RULES_MAX + 9));
        assert!(matches!(*many.unwrap_err(), [(_, BadRule::TooMany)]));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in r"(if |endif|[/!\\$(){}1é \n\[:.]){0,24}") {
            if let Ok(patterns) = Patterns::parse("patterns/t", &text) {
                patterns.find("é1");
            }
        }
    }
}
