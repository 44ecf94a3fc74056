//! Expands `$name` and the conditional expressions of `main.cf`, as postconf(5) describes them.
//!
//! `${name?A}` yields A if the parameter is not empty, `${name:B}` yields B if it is empty, and
//! `${name?{A}:{B}}` combines both. A comparison such as `{X} == {Y}` can take the place of the
//! name. `$$` is a literal dollar sign. The results are expanded recursively.

use std::cmp::Ordering;

/// Maximum nesting of parameters and expressions. More is probably a loop.
const DEPTH_MAX: usize = 40;
/// Maximum number of expressions in one value, including those of the parameters that it names.
const STEPS_MAX: usize = 10_000;
/// Maximum length of an expanded value.
const BYTES_MAX: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadExpression {
    #[error("it refers to itself, or grows too large")]
    Endless,
    #[error("the expression at {0:?} is not valid")]
    Syntax(String),
}

/// Expands a value. `lookup` returns the unexpanded value of a parameter.
pub(super) fn expand(text: &str, lookup: &dyn Fn(&str) -> String) -> Result<String, BadExpression> {
    Expander { lookup, steps: 0 }.expand_text(text, 0)
}

/// The evaluated condition at the start of an expression.
struct Condition<'t> {
    holds: bool,
    /// The text after the condition, which contains the branches.
    rest: &'t str,
}

/// The two unexpanded results of a conditional expression. A missing one is empty.
struct Branches<'t> {
    if_true: &'t str,
    if_false: &'t str,
}

struct Expander<'a> {
    lookup: &'a dyn Fn(&str) -> String,
    /// The number of expressions so far, which [`STEPS_MAX`] limits.
    steps: usize,
}

impl Expander<'_> {
    fn expand_text(&mut self, mut text: &str, depth: usize) -> Result<String, BadExpression> {
        let mut out = String::new();
        while let Some((before, rest)) = text.split_once('$') {
            self.steps += 1;
            if depth > DEPTH_MAX || self.steps > STEPS_MAX || out.len() > BYTES_MAX {
                return Err(BadExpression::Endless);
            }
            out.push_str(before);
            if let Some(after) = rest.strip_prefix('$') {
                out.push('$');
                text = after;
                continue;
            }
            let (inner, after) = split_enclosed(rest).unwrap_or_else(|| split_name(rest));
            out.push_str(&self.expand_expression(inner.trim_start(), depth + 1)?);
            text = after;
        }
        Ok(out + text)
    }

    /// Expands the inside of `${…}`: a name or a comparison, and the branches that depend on it.
    fn expand_expression(&mut self, text: &str, depth: usize) -> Result<String, BadExpression> {
        let Condition { holds, rest } = if let Some((left, rest)) = split_enclosed(text) {
            self.evaluate_comparison(text, left, rest, depth)?
        } else {
            let (name, rest) = split_name(text);
            if name.is_empty() {
                return Err(syntax_error(text));
            }
            let value = (self.lookup)(name);
            if rest.trim().is_empty() {
                return self.expand_text(&value, depth);
            }
            // Postfix tests the value before its expansion.
            Condition { holds: !value.is_empty(), rest }
        };

        let Branches { if_true, if_false } =
            branches(rest.trim_start()).ok_or_else(|| syntax_error(text))?;
        self.expand_text(if holds { if_true } else { if_false }, depth)
    }

    /// Evaluates the `{LEFT} OPERATOR {RIGHT}` with which the expression `text` begins.
    fn evaluate_comparison<'t>(
        &mut self,
        text: &str,
        left: &str,
        after_left: &'t str,
        depth: usize,
    ) -> Result<Condition<'t>, BadExpression> {
        let right_start = after_left.find('{').ok_or_else(|| syntax_error(text))?;
        let (operator, rest) = after_left.split_at(right_start);
        let (right, rest) = split_enclosed(rest).ok_or_else(|| syntax_error(text))?;

        let left = self.expand_text(left, depth)?;
        let right = self.expand_text(right, depth)?;
        let holds = compare(&left, operator.trim(), &right).ok_or_else(|| syntax_error(text))?;
        Ok(Condition { holds, rest })
    }
}

fn syntax_error(expression: &str) -> BadExpression {
    BadExpression::Syntax(format!("${expression}"))
}

/// Parses `?A`, `:B` or `?{A}:{B}`.
fn branches(text: &str) -> Option<Branches<'_>> {
    if text.starts_with(':') {
        return Some(Branches { if_true: "", if_false: false_branch(text)? });
    }
    let rest = text.strip_prefix('?')?;
    let Some((if_true, rest)) = split_braced(rest) else {
        return Some(Branches { if_true: rest, if_false: "" });
    };
    let rest = rest.trim_start();
    let if_false = if rest.is_empty() { "" } else { false_branch(rest)? };
    Some(Branches { if_true, if_false })
}

/// Returns the `B` of `:B` or `:{B}`.
fn false_branch(text: &str) -> Option<&str> {
    let branch = text.strip_prefix(':')?;
    match split_braced(branch) {
        Some((inner, _)) => Some(inner),
        None => Some(branch),
    }
}

/// Like [`split_enclosed`], but skips leading white space and accepts only braces.
fn split_braced(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start();
    if text.starts_with('{') { split_enclosed(text) } else { None }
}

/// Splits a text after the parameter name at its start.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Returns the text inside the braces or parentheses at the start, and the text after them.
fn split_enclosed(text: &str) -> Option<(&str, &str)> {
    let (open, close) =
        [('{', '}'), ('(', ')')].into_iter().find(|pair| text.starts_with(pair.0))?;
    let mut depth = 0;
    let end = text.find(|c| {
        depth += i32::from(c == open) - i32::from(c == close);
        depth == 0
    })?;
    Some((&text[1..end], &text[end + 1..]))
}

/// Compares two compatibility levels, numbers or texts. Returns `None` for an invalid comparison.
fn compare(left: &str, operator: &str, right: &str) -> Option<bool> {
    if let Some(operator) = operator.strip_suffix("level") {
        return satisfies(parse_level(left)?.cmp(&parse_level(right)?), operator);
    }
    if let Ok(left) = left.parse::<u64>()
        && let Ok(right) = right.parse()
    {
        return satisfies(left.cmp(&right), operator);
    }
    satisfies(left.cmp(right), operator)
}

/// Parses a compatibility level such as `3.6`.
fn parse_level(text: &str) -> Option<Vec<u64>> {
    text.split('.').map(|part| part.parse().ok()).collect()
}

fn satisfies(order: Ordering, operator: &str) -> Option<bool> {
    match operator {
        "==" => Some(order.is_eq()),
        "!=" => Some(order.is_ne()),
        "<" => Some(order.is_lt()),
        "<=" => Some(order.is_le()),
        ">" => Some(order.is_gt()),
        ">=" => Some(order.is_ge()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Result<String, BadExpression> {
        let values = [("a", "1"), ("b", "$a$a"), ("level", "3.10"), ("loop", "$loop$loop")];
        let lookup = |name: &str| {
            values.iter().find(|(known, _)| *known == name).map_or("", |pair| pair.1).to_owned()
        };
        expand(text, &lookup)
    }

    #[test]
    fn expressions_are_expanded() {
        for (text, expected) in [
            ("$a.${b}.$(a) $$a $none", "1.11.1 $a "),
            ("${a?x$a}${none?y}${a:z}${none:w}", "x1w"),
            ("${a?{x}:{y}} ${none ? {x} : {y}}", "x y"),
            ("${{$level} <level {3.6} ? {old} : {new}}", "new"),
            ("${{$b} > {9}?{more}}${{x} == {y}:other}", "moreother"),
        ] {
            assert_eq!(expanded(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_end_the_expansion() {
        assert_eq!(expanded("$loop"), Err(BadExpression::Endless));
        for text in ["${a", "$", "${a!b}", "${{1} ~ {2}?x}"] {
            assert!(matches!(expanded(text), Err(BadExpression::Syntax(_))), "{text}");
        }
    }
}
