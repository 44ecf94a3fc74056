//! Reads the results of other hosts (RFC 8601 §2.2). They repeat text that the sender has chosen,
//! so nothing in a comment or a quoted string may count as a result.
//!
//! A value looks like `mx.example; spf=fail; dmarc=pass header.from=example.org`. It is split into
//! tokens, then at semicolons into results, and each result into `name=value` pairs. The first pair
//! is the method with its verdict, and the others are properties.

use crate::name;

/// Longer results are not read. Real ones have a few hundred bytes.
const RESULTS_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, PartialEq, Eq)]
enum Token {
    /// Text in lower case, with its quotes removed.
    Word(String),
    Equals,
    Semicolon,
}

/// Returns the author domains that have passed DMARC according to the value of an
/// `Authentication-Results` field. A domain that also has another DMARC result is left out.
pub(crate) fn confirmed_authors(value: &[u8]) -> Vec<String> {
    if value.len() > RESULTS_BYTES_MAX {
        return Vec::new();
    }
    let tokens = tokenize(&String::from_utf8_lossy(value).to_ascii_lowercase()).unwrap_or_default();
    // The first part names the host.
    let parts = tokens.split(|token| *token == Token::Semicolon).skip(1);

    let mut passed = Vec::new();
    let mut not_passed = Vec::new();
    for pairs in parts.map(parse_pairs) {
        let Some(((method, result), properties)) = pairs.split_first() else { continue };
        if method != "dmarc" && method != "dmarc/1" {
            continue;
        }
        if let Some((_, author)) = properties.iter().find(|(name, _)| name == "header.from") {
            let list = if *result == "pass" { &mut passed } else { &mut not_passed };
            list.push(name::normalized(author));
        }
    }
    passed.retain(|author| !not_passed.contains(author));
    passed
}

/// Returns the `name=value` pairs of one result. White space may surround the dot in a name.
fn parse_pairs(mut tokens: &[Token]) -> Vec<(String, &str)> {
    let mut pairs = Vec::new();
    let mut name = String::new();
    loop {
        tokens = match tokens {
            [Token::Word(word), rest @ ..] => {
                name.push_str(word);
                rest
            }
            [Token::Equals, Token::Word(value), rest @ ..] => {
                pairs.push((std::mem::take(&mut name), value.as_str()));
                rest
            }
            _ => return pairs,
        };
    }
}

/// Splits a value, and drops its comments. Returns `None` if a comment or a quote is not closed.
fn tokenize(value: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut chars = value.chars();
    let mut word: Option<String> = None;
    while let Some(c) = chars.next() {
        // A value may contain `=`, as SRS addresses and base64 do.
        let is_in_value = word.is_some() && tokens.last() == Some(&Token::Equals);
        match c {
            '"' => read_quoted(&mut chars, word.get_or_insert_default())?,
            '=' if is_in_value => word.get_or_insert_default().push(c),
            '=' | ';' | '(' | ' ' | '\t' | '\r' | '\n' => {
                tokens.extend(word.take().map(Token::Word));
                match c {
                    '=' => tokens.push(Token::Equals),
                    ';' => tokens.push(Token::Semicolon),
                    '(' => skip_comment(&mut chars)?,
                    _ => {}
                }
            }
            ')' => return None,
            _ => word.get_or_insert_default().push(c),
        }
    }
    tokens.extend(word.map(Token::Word));
    Some(tokens)
}

/// Appends a quoted string to `word`. The opening quote has already been read.
fn read_quoted(chars: &mut impl Iterator<Item = char>, word: &mut String) -> Option<()> {
    loop {
        match chars.next()? {
            '"' => return Some(()),
            '\\' => word.push(chars.next()?),
            c => word.push(c),
        }
    }
}

/// Skips a comment, which may contain others. The opening parenthesis has already been read.
fn skip_comment(chars: &mut impl Iterator<Item = char>) -> Option<()> {
    let mut depth = 1_usize;
    while depth > 0 {
        match chars.next()? {
            '(' => depth += 1,
            ')' => depth -= 1,
            '\\' => _ = chars.next()?,
            _ => {}
        }
    }
    Some(())
}
