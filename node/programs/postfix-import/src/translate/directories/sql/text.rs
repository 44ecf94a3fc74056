//! Cuts the text of a query into parts, and finds its placeholders.
//!
//! There is no full parser of SQL, because most parts are only copied: [`outline`] masks all that
//! is in quotes or parentheses, and [`split`] cuts at the keywords that remain visible.

use std::collections::BTreeSet;

use crate::translate::directories::query::KeyPart;

/// Whether a text has a placeholder such as `%s`. `%%` is a literal percent sign.
pub(super) fn uses_key(text: &str) -> bool {
    text.replace("%%", "").contains('%')
}

/// Returns the part of the key for the letter after a percent sign.
pub(super) const fn part_for(letter: char) -> Option<KeyPart> {
    match letter.to_ascii_lowercase() {
        's' => Some(KeyPart::Whole),
        'u' => Some(KeyPart::Local),
        'd' => Some(KeyPart::Domain),
        _ => None,
    }
}

/// Returns the parts of the key for which a text has placeholders.
pub(super) fn parts_in(text: &str) -> BTreeSet<KeyPart> {
    let text = text.replace("%%", "");
    text.split('%').skip(1).filter_map(|rest| part_for(rest.chars().next()?)).collect()
}

/// Whether a text is a single name, literal or call, without operators. `ANY(…)` only looks like a
/// call, and belongs to the comparison before it.
pub(super) fn is_operand(text: &str) -> bool {
    let is_set = ["any", "some", "all"].iter().any(|word| strip_call(text, word).is_some());
    !text.is_empty() && !is_set && outline(text).chars().all(|c| is_word_char(c) || c == '?')
}

/// Whether one of these keywords or operators occurs outside quotes and parentheses.
pub(super) fn has_any(text: &str, separators: &[&str]) -> bool {
    separators.iter().any(|separator| split(text, separator).len() > 1)
}

/// Returns the text between the parentheses of `function(…)`.
pub(super) fn strip_call<'a>(text: &'a str, function: &str) -> Option<&'a str> {
    let is_call = outline(text).strip_prefix(function)?.trim_start().chars().all(|c| c == '?');
    let inner = text[function.len()..].trim_start().strip_circumfix('(', ')')?;
    if is_call { Some(inner.trim()) } else { None }
}

/// Removes the parentheses around an expression. Those of a subquery stay.
pub(super) fn unwrapped(mut text: &str) -> &str {
    while let Some(inner) = strip_call(text, "").filter(|inner| !has_any(inner, &["select"])) {
        text = inner;
    }
    text
}

/// Splits a text at a keyword or an operator, except in quotes and parentheses.
pub(super) fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let outline = outline(text);
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in outline.match_indices(separator) {
        let end = at + separator.len();
        let touches_word =
            outline[..at].ends_with(is_word_char) || outline[end..].starts_with(is_word_char);
        // A keyword must be a whole word, so the `or` in `forward` does not count. An operator such
        // as `=` may touch its operands.
        if !(touches_word && separator.starts_with(is_word_char)) {
            pieces.push(text[start..at].trim());
            start = end;
        }
    }
    pieces.push(text[start..].trim());
    pieces
}

/// Returns the text in lower case, with `?` for each byte in quotes or parentheses, including the
/// delimiters. The length stays the same, so offsets in the result also apply to `text`.
/// For example, `LOWER(a) = 'b'` becomes `lower??? = ???`.
pub(super) fn outline(text: &str) -> String {
    let mut quote = None;
    let mut depth = 0;
    let mut outline = String::new();
    for byte in text.bytes() {
        let mut symbol = '?';
        match byte {
            _ if quote == Some(byte) => quote = None,
            _ if quote.is_some() => {}
            b'\'' | b'"' | b'`' => quote = Some(byte),
            b'(' => depth += 1,
            b')' => depth -= 1,
            _ if depth != 0 => {}
            _ if byte.is_ascii() => symbol = char::from(byte.to_ascii_lowercase()),
            _ => symbol = '_',
        }
        outline.push(symbol);
    }
    outline
}

pub(super) fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '.'
}
