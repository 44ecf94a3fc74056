//! References to the groups of a pattern, such as `$1`, in the values of pattern tables.

/// The reason why Postfix cannot fill in a value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadReference {
    #[error("a `$` in its value is neither doubled nor followed by the number of a group")]
    NoNumber,
    #[error("its value refers to a group, although its pattern is negated")]
    Negated,
}

/// Whether the value of a rule refers to a group of its pattern.
pub(crate) fn has_references(pattern: &str, value: &str) -> Result<bool, BadReference> {
    let mut found = false;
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
        found = true;
        rest = after;
    }
    if found && is_negated(pattern) { Err(BadReference::Negated) } else { Ok(found) }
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
            assert_eq!(has_references("/(a)/", value), Ok(true), "{value}");
        }
    }

    #[test]
    fn doubled_dollar_is_no_reference() {
        assert_eq!(has_references("!/a/", "costs $$1"), Ok(false));
    }

    #[test]
    fn other_dollars_are_errors() {
        for value in ["$", "$0", "$1a", "$name", "${1", "${}", "$ 1"] {
            assert_eq!(has_references("/(a)/", value), Err(BadReference::NoNumber), "{value}");
        }
    }
}
