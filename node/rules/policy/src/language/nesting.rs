//! Keeps the KDL parser from overflowing the stack. That parser recurses for each block, and for
//! each `*` and `/` in a comment.

use std::borrow::Cow;

use crate::limits::POLICY_DEPTH_MAX;

/// Maximum depth of nested blocks. It allows for the deepest conditions and the blocks around them.
pub(crate) const BLOCKS_MAX: usize = 2 * POLICY_DEPTH_MAX;

pub(super) const LINE_ENDS: [char; 7] =
    ['\n', '\r', '\u{b}', '\u{c}', '\u{85}', '\u{2028}', '\u{2029}'];

/// Checks the depth of blocks, and replaces each `*` and `/` inside a comment by a space. The result
/// has the same meaning and positions, and is safe to parse.
///
/// # Errors
/// The offset of a block that is nested too deeply.
pub(crate) fn shallow(source: &str) -> Result<Cow<'_, str>, usize> {
    let mut safe = Cow::Borrowed(source);
    let mut depth = 0_usize;
    let mut at = 0;
    while let Some(next) = source[at..].find(['{', '}', '"', '#', '/']) {
        at += next;
        let rest = &source[at..];
        let token_length = match rest.as_bytes() {
            [b'{', ..] if depth == BLOCKS_MAX => return Err(at),
            [b'{', ..] => {
                depth += 1;
                1
            }
            [b'}', ..] => {
                depth = depth.saturating_sub(1);
                1
            }
            [b'/', b'/', ..] => rest.find(LINE_ENDS).unwrap_or(rest.len()),
            [b'/', b'*', ..] => {
                let body = block_comment_body(&rest[2..]);
                let blanked_body = body.replace(['*', '/'], " ");
                safe.to_mut().replace_range(at + 2..at + 2 + body.len(), &blanked_body);
                (body.len() + "/**/".len()).min(rest.len())
            }
            [b'/', ..] => 1,
            _ => string_length(rest),
        };
        at += token_length;
    }
    Ok(safe)
}

/// Takes the text after a `/*`, and returns it up to the matching `*/`. Comments can be nested.
pub(super) fn block_comment_body(text: &str) -> &str {
    let mut depth = 1_usize;
    let mut at = 0;
    while let Some(pair) = text.as_bytes().get(at..at + 2) {
        match pair {
            b"*/" if depth == 1 => return &text[..at],
            b"*/" => {
                depth -= 1;
                at += 2;
            }
            b"/*" => {
                depth += 1;
                at += 2;
            }
            _ => at += 1,
        }
    }
    text
}

/// Returns the length of the string at the beginning of a text, or that of the `#` before a keyword.
pub(super) fn string_length(text: &str) -> usize {
    let (hashes, rest) = text.split_at(text.len() - text.trim_start_matches('#').len());
    let Some(quotes) = ["\"\"\"", "\""].into_iter().find(|quotes| rest.starts_with(quotes)) else {
        return hashes.len();
    };

    let closing_delimiter = format!("{quotes}{hashes}");
    let mut at = hashes.len() + quotes.len();
    while let Some(rest @ [first, ..]) = text.as_bytes().get(at..) {
        if rest.starts_with(closing_delimiter.as_bytes()) {
            return at + closing_delimiter.len();
        }
        // A backslash escapes the next byte, except in a raw string.
        at += if *first == b'\\' && hashes.is_empty() { 2 } else { 1 };
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Configuration;

    #[test]
    fn only_marks_in_comments_change() {
        let braces = "{".repeat(100);
        let kept = format!(
            "a \"image/* \\\" {braces}\" #true ##\"\\\"# /* {braces}\"## // /* ä {braces}\n\
             b \"\"\"\n \" /* {braces}\n \"\"\" /-c {{ d }}\n"
        );
        let source = format!("{kept}/* x/y /* ä* */ {braces} */ e \"*/\"");
        assert_eq!(
            shallow(&source).unwrap(),
            format!("{kept}/* x y    ä     {braces} */ e \"*/\"")
        );
        assert_eq!(shallow("/* open *").unwrap(), "/* open  ");
    }

    #[test]
    fn no_policy_overflows_the_stack() {
        let compile = |text: String| {
            let text = format!("// ä\nqualify_domain \"x.example\"\n{text}");
            Configuration::from_files(&[("policy.kdl".to_owned(), text.into_bytes())].into())
        };
        assert!(compile(format!("/{}/\n", "*".repeat(100_000))).is_ok());
        for (depth, is_too_deep) in [(BLOCKS_MAX, false), (100_000, true)] {
            let errors = compile("a {\n".repeat(depth) + &"}\n".repeat(depth)).err().unwrap();
            assert_eq!(errors[0].to_string().contains("blocks are nested"), is_too_deep);
        }
    }
}
