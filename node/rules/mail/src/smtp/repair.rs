//! Repairs the paths that Postfix accepts because it reads them like addresses in a header field:
//! with blanks, comments, a display name or stray punctuation.

use super::address::parse_bare_path;
use crate::{
    AddrSpec,
    local_part::{has_specials, quoted},
};

/// Rewrites the text after `FROM:` or `TO:` so that it starts with a plain path, which must still
/// be parsed. Returns `None` unless the path names exactly one address.
pub(super) fn repair_path(text: &str) -> Option<String> {
    let (tokens, parameters) = tokenize(text)?;
    let address = join_address(address_tokens(&tokens)?)?;

    // If the path is still invalid, its local part may need quotes.
    let path = format!("<{address}>");
    if parse_bare_path(&path).is_err()
        && let Some((local, domain)) = AddrSpec::new(&address).parts()
        && has_specials(local)
        && !local.contains(['"', '['])
    {
        return Some(format!("<{}@{domain}>{parameters}", quoted(local)));
    }
    Some(path + parameters)
}

/// Joins the tokens of an address. Blanks within it are dropped next to `@` or a dot. Anywhere else
/// they separate two words, which cannot be one address.
fn join_address(tokens: &[Token<'_>]) -> Option<String> {
    let mut address = String::new();
    let mut follows_blank = false;
    for token in tokens {
        match token {
            Token::Blank => follows_blank = true,
            Token::Open | Token::Close | Token::Separator(_) => return None,
            Token::Text(text) => {
                let is_next_to_punctuation =
                    address.ends_with(['@', '.']) || text.starts_with(['@', '.']);
                if follows_blank && !address.is_empty() && !is_next_to_punctuation {
                    return None;
                }
                address.push_str(text);
                follows_blank = false;
            }
        }
    }
    Some(address)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// One character, or a quoted string.
    Text(&'a str),
    /// White space or a comment.
    Blank,
    /// An opening angle bracket.
    Open,
    /// A closing angle bracket.
    Close,
    /// A comma or a semicolon.
    Separator(char),
}

/// Splits the path, which ends at the first blank outside of brackets. Also returns the text after
/// it.
fn tokenize(text: &str) -> Option<(Vec<Token<'_>>, &str)> {
    let mut tokens = Vec::new();
    let mut depth = 0_usize;
    let mut rest = text;
    while !rest.is_empty() {
        if depth == 0 && rest.starts_with([' ', '\t']) {
            break;
        }
        let (token, after_token) = next_token(rest)?;
        match token {
            Token::Open => depth += 1,
            Token::Close => depth = depth.saturating_sub(1),
            Token::Text(_) | Token::Blank | Token::Separator(_) => {}
        }
        tokens.push(token);
        rest = after_token;
    }
    if depth > 0 || tokens.is_empty() {
        return None;
    }
    Some((tokens, rest))
}

/// Splits a text into its first token and the rest. Returns `None` if that token is malformed.
fn next_token(text: &str) -> Option<(Token<'_>, &str)> {
    let first = text.chars().next()?;
    let (first_as_text, rest) = text.split_at(first.len_utf8());
    Some(match first {
        ' ' | '\t' => (Token::Blank, rest),
        '<' => (Token::Open, rest),
        '>' => (Token::Close, rest),
        ',' | ';' => (Token::Separator(first), rest),
        '(' => (Token::Blank, &text[enclosed_length(text, ')')?..]),
        '"' => {
            let (quoted_string, rest) = text.split_at(enclosed_length(text, '"')?);
            (Token::Text(quoted_string), rest)
        }
        '\\' => {
            // The backslash is dropped, so a bracket or quote would regain its special meaning.
            let escaped = rest.chars().next()?;
            if matches!(escaped, '<' | '>' | '"') {
                return None;
            }
            let (escaped, rest) = rest.split_at(escaped.len_utf8());
            (Token::Text(escaped), rest)
        }
        _ => (Token::Text(first_as_text), rest),
    })
}

/// Returns the length of the comment or the quoted string at the start of a text, including its
/// closing character `end`. Comments can be nested.
fn enclosed_length(text: &str, end: char) -> Option<usize> {
    let mut depth = 0;
    let mut characters = text.char_indices().skip(1);
    while let Some((at, c)) = characters.next() {
        match c {
            '\\' => {
                characters.next();
            }
            '(' if end == ')' => depth += 1,
            _ if c == end && depth == 0 => return Some(at + 1),
            _ if c == end => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Removes the brackets, the name of a person or a group, and the punctuation at the end.
fn address_tokens<'t, 'a>(tokens: &'t [Token<'a>]) -> Option<&'t [Token<'a>]> {
    let start = tokens.iter().rposition(|token| *token == Token::Open).map_or(0, |at| at + 1);
    let (name, mut address) = tokens.split_at(start);
    // An address before the last bracket would be lost.
    if name.iter().any(|token| matches!(token, Token::Close | Token::Separator(_))) {
        return None;
    }

    // A group has the form `name: address;` (RFC 5322 §3.4).
    let is_group = address.contains(&Token::Separator(';'));
    if is_group && let Some(colon) = address.iter().position(|token| *token == Token::Text(":")) {
        address = &address[colon + 1..];
    }
    while let [rest @ .., Token::Blank | Token::Close | Token::Separator(_)] = address {
        address = rest;
    }
    Some(address)
}

#[cfg(test)]
mod tests {
    use crate::smtp::{
        address::Path,
        command::{Command, parse_sloppy},
    };

    fn sender(path: &str) -> Option<String> {
        match parse_sloppy(format!("MAIL FROM:{path}").as_bytes(), Some("own.example"))? {
            Command::Mail { sender: Path::Mailbox(address), .. } => Some(address),
            _ => Some(String::new()),
        }
    }

    /// The expected addresses are those that Postfix 3.7 passes on.
    #[test]
    fn paths_are_repaired_as_in_postfix() {
        for path in [
            "<d@h.example >",
            "<\td@h.example> SIZE=1",
            "<d @ h .example. >",
            "<d@h.example (Dora (D))>",
            "<(c)d@h.example>",
            "<Dora <d@h.example>>",
            r#"<"Dora, <D>" <d@h.example>>"#,
            "<<d@h.example>>",
            "d@h.example>",
            "<d@h.example>>",
            "<d@h.example,>",
            "<D: d@h.example;>",
            "<@r.example:d@h.example >",
            r"<\d@h.example>",
        ] {
            assert_eq!(sender(path).as_deref(), Some("d@h.example"), "{path}");
        }
        for (path, expected) in [
            ("<root@host.(none)>", "root@host"),
            ("<root >", "root@own.example"),
            ("< >", ""),
            ("<d@a@h.example>", r#""d@a"@h.example"#),
            ("<SMTP:d@h.example>", r#""SMTP:d"@h.example"#),
        ] {
            assert_eq!(sender(path).as_deref(), Some(expected), "{path}");
        }
    }

    #[test]
    fn nothing_is_guessed() {
        for path in [
            "",
            "<root@(none)>",
            "<d@h.example",
            "<d e@h.example>",
            "<d@h example>",
            "<d@h.example,e@h.example>",
            "<d@h.example, <e@h.example>>",
            "<d@h.example><e@h.example>",
            "<d@h..example>",
            "<d[1]@h.example>",
            "<d@h.example (>",
            "<d@h.example>SIZE=1",
            "<d@h.example > (Dora)",
            "<d@h.example (\r)>",
        ] {
            assert_eq!(sender(path), None, "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn repaired_addresses_are_valid(path in r#"[<>()"\\@.,;: aé]{0,12}"#) {
            if let Some(address) = sender(&path).filter(|address| !address.is_empty()) {
                assert_eq!(crate::smtp::mailbox_fault(&address), None, "{path}");
            }
        }
    }
}
