//! Reads the expressions that contain the lookup key, and puts other expressions in its place.

use std::collections::BTreeMap;

use super::{
    dialect::Dialect,
    text::{is_operand, is_word_char, part_for, split, strip_call, unwrapped, uses_key},
};
use crate::translate::directories::query::{DEPTH_MAX, KeyPart};

/// The expressions that take the place of the parts of the key.
pub(super) type Bindings = BTreeMap<KeyPart, String>;

/// An operand of a concatenation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Part(KeyPart),
    /// Characters of a literal, without its quotes.
    Text(String),
    /// An operand that does not depend on the key.
    Field(String),
}

/// Parses a concatenation such as `CONCAT('%u', '@', target)`, or a single operand.
pub(super) fn parse(text: &str, dialect: Dialect) -> Option<Vec<Piece>> {
    let mut pieces = Vec::new();
    for piece in flatten(text, dialect, 0)? {
        match (&mut pieces[..], piece) {
            ([.., Piece::Text(before)], Piece::Text(more)) => before.push_str(&more),
            ([.., Piece::Part(KeyPart::Local), Piece::Text(at)], Piece::Part(KeyPart::Domain))
                if at == "@" =>
            {
                pieces.truncate(pieces.len() - 2);
                pieces.push(Piece::Part(KeyPart::Whole));
            }
            (_, piece) => pieces.push(piece),
        }
    }
    Some(pieces)
}

fn flatten(text: &str, dialect: Dialect, depth: usize) -> Option<Vec<Piece>> {
    let text = unwrapped(text);
    if depth > DEPTH_MAX {
        return None;
    }
    if let Some(pieces) = literal(text, dialect) {
        return Some(pieces);
    }
    if !uses_key(text) && is_operand(text) {
        return Some(vec![Piece::Field(text.to_owned())]);
    }
    // Postfix has turned the key into lower case already.
    if let Some(inner) = strip_call(text, "lower") {
        return parse_only_key(inner, dialect);
    }

    let operands = match strip_call(text, "concat") {
        Some(arguments) => split(arguments, ","),
        None if dialect == Dialect::Mysql => return None,
        None => Some(split(text, "||")).filter(|operands| operands.len() > 1)?,
    };
    let mut pieces = Vec::new();
    for operand in operands {
        pieces.extend(flatten(operand, dialect, depth + 1)?);
    }
    Some(pieces)
}

/// Parses a literal that has nothing but the key or a part of it.
fn parse_only_key(text: &str, dialect: Dialect) -> Option<Vec<Piece>> {
    let pieces = literal(text, dialect)?;
    let at_sign = Piece::Text("@".to_owned());
    let is_key = pieces.iter().all(|piece| matches!(piece, Piece::Part(_)) || *piece == at_sign);
    is_key.then_some(pieces)
}

/// Parses a literal such as `'@%d'`. A doubled percent sign stays doubled.
pub(super) fn literal(text: &str, dialect: Dialect) -> Option<Vec<Piece>> {
    let mark = text.chars().next().filter(|mark| dialect.quotes_text(*mark))?;
    let content = text.strip_prefix(mark)?.strip_suffix(mark)?;
    // Without a placeholder, double quotes may enclose a name.
    if content.contains(['\'', '"']) || mark == '"' && !uses_key(content) {
        return None;
    }

    let mut pieces = Vec::new();
    let mut characters = String::new();
    let mut rest = content.chars();
    while let Some(character) = rest.next() {
        if character != '%' {
            characters.push(character);
            continue;
        }
        match rest.next()? {
            '%' => characters.push_str("%%"),
            letter => {
                pieces.push(Piece::Text(std::mem::take(&mut characters)));
                pieces.push(Piece::Part(part_for(letter)?));
            }
        }
    }
    pieces.push(Piece::Text(characters));
    pieces.retain(|piece| !matches!(piece, Piece::Text(text) if text.is_empty()));
    Some(pieces)
}

/// Writes a concatenation. Returns `None` if it needs a part of the key that is not bound.
pub(super) fn write(pieces: &[Piece], bindings: &Bindings, dialect: Dialect) -> Option<String> {
    let mut operands = Vec::new();
    for piece in pieces {
        operands.push(match piece {
            Piece::Part(part) => bindings.get(part)?.clone(),
            Piece::Text(text) => format!("'{text}'"),
            Piece::Field(field) => dialect.text(field),
        });
    }
    if operands.is_empty() { None } else { Some(dialect.concat(&operands)) }
}

/// Replaces each literal that has a placeholder. Returns `None` if a placeholder is in any other
/// place, or stands for a part that is not bound.
pub(super) fn substitute(text: &str, bindings: &Bindings, dialect: Dialect) -> Option<String> {
    const MARKS: [char; 3] = ['\'', '"', '`'];

    let mut result = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(MARKS) {
        let (before, from_mark) = rest.split_at(start);
        let length = from_mark[1..].find(&from_mark[..1])? + 2;
        let quoted;
        (quoted, rest) = from_mark.split_at(length);
        result.push_str(before);
        if !uses_key(quoted) {
            result.push_str(quoted);
            continue;
        }
        // A prefix such as `_utf8` belongs to the literal, and so does a doubled quotation mark.
        if result.ends_with(is_word_char) || result.ends_with(MARKS) || rest.starts_with(MARKS) {
            return None;
        }
        result.push_str(&write(&literal(quoted, dialect)?, bindings, dialect)?);
        if rest.starts_with(is_word_char) {
            result.push(' ');
        }
    }
    result.push_str(rest);
    if uses_key(&result) { None } else { Some(result) }
}
