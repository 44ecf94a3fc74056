//! References to the groups of a pattern, such as `$1`, in the values of pattern tables.

use super::{expression::Expression, table::Form};

/// The reason why Postfix cannot fill in a value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadReference {
    #[error("a `$` in its value is neither doubled nor followed by the number of a group")]
    NoNumber,
    #[error("its value refers to a group, although its pattern is negated")]
    Negated,
    #[error("its value refers to group {0}, which its pattern lacks")]
    Missing(usize),
}

/// Whether the value of a rule refers to a group of its pattern.
pub(crate) fn has_references(value: &str) -> bool {
    matches!(highest_reference(value), Ok(Some(_)))
}

/// Checks that Postfix can fill in the value of a rule. Otherwise it skips the rule.
pub(crate) fn check_references(pattern: &str, value: &str, form: Form) -> Result<(), BadReference> {
    let Some(highest) = highest_reference(value)? else { return Ok(()) };
    if is_negated(pattern) {
        return Err(BadReference::Negated);
    }
    // In `/this/!/but not that/`, only the first expression captures.
    match Expression::split(pattern) {
        Some((first, _)) if highest > first.groups(form) => Err(BadReference::Missing(highest)),
        _ => Ok(()),
    }
}

/// Returns the highest number of a group to which a value refers.
fn highest_reference(value: &str) -> Result<Option<usize>, BadReference> {
    let mut highest = None;
    let mut rest = value;
    while let Some((_, after)) = rest.split_once('$') {
        if let Some(after) = after.strip_prefix('$') {
            rest = after;
            continue;
        }
        let (name, after) = split_name(after).ok_or(BadReference::NoNumber)?;
        let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number || name.trim_start_matches('0').is_empty() {
            return Err(BadReference::NoNumber);
        }
        highest = highest.max(Some(name.parse().unwrap_or(usize::MAX)));
        rest = after;
    }
    Ok(highest)
}

/// Splits the text after a `$` into a name and the rest.
fn split_name(text: &str) -> Option<(&str, &str)> {
    if let Some(inner) = text.strip_prefix('{') {
        return inner.split_once('}');
    }
    if let Some(inner) = text.strip_prefix('(') {
        return inner.split_once(')');
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    Some(text.split_at(end.unwrap_or(text.len())))
}

fn is_negated(pattern: &str) -> bool {
    let prefix = pattern.chars().take_while(|c| *c == '!' || c.is_whitespace());
    prefix.filter(|c| *c == '!').count() % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_have_three_forms() {
        for value in ["$1", "a${1}b", "$(12)", "$$$1"] {
            assert!(has_references(value), "{value}");
        }
    }

    #[test]
    fn doubled_dollar_is_no_reference() {
        assert_eq!(check_references("!/a/", "costs $$1", Form::Pcre), Ok(()));
    }

    #[test]
    fn other_dollars_are_errors() {
        for value in ["$", "$0", "$1a", "$name", "${1", "${}", "$ 1"] {
            assert_eq!(highest_reference(value), Err(BadReference::NoNumber), "{value}");
        }
    }

    #[test]
    fn highest_reference_must_be_a_group_of_the_first_expression() {
        for (pattern, value, expected) in [
            ("/(a)(b)/", "$2 $01", Ok(())),
            ("!!/(a)/", "$1", Ok(())),
            ("/(a)/!/b/", "$1", Ok(())),
            ("/(a)/", "$2 $1", Err(BadReference::Missing(2))),
            ("/a/!/(b)/", "$1", Err(BadReference::Missing(1))),
            ("/(a)/", "$99999999999999999999", Err(BadReference::Missing(usize::MAX))),
        ] {
            assert_eq!(check_references(pattern, value, Form::Posix), expected, "{pattern}");
        }
    }
}
