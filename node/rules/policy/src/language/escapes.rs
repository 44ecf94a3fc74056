//! Explains backslashes in strings. The parser of KDL loses its way after one that it does not
//! expect, and then reports many errors in other places.

use super::{
    diagnostic::Errors,
    nesting::{LINE_ENDS, block_comment_body, string_length},
};

const HELP: &str = "write a regular expression as a raw string, as in #\"^mx\\.example$\"#, \
                    or write each backslash twice";

/// Reports each string with a backslash that begins no escape sequence, and the first stray backslash
/// outside the strings.
pub(crate) fn check(source: &str, errors: &mut Errors) {
    let mut at = 0;
    while let Some(next) = source[at..].find(['"', '#', '/', '\\']) {
        at += next;
        let rest = &source[at..];
        // Only white space and a comment may follow the backslash that continues a line.
        if let Some(after) = rest.strip_prefix('\\')
            && after.starts_with(|c: char| !c.is_whitespace() && c != '/')
        {
            let what = "outside a string, a backslash can only continue a line";
            let help = "remove it, or check the quotation marks before it";
            errors.help((at, 1).into(), what, help);
            // It is unknown whether a quotation mark after it begins a string or ends one.
            return;
        }
        let length = token_length(rest);
        if rest.starts_with('"') {
            let scan = scan_string(&rest[..length]);
            report_worst_fault(&scan, at, errors);
            // Without its closing quote, the beginnings and ends of all later strings are confused.
            if !scan.is_closed {
                return;
            }
        }
        at += length;
    }
}

/// Returns the number of bytes to skip for the comment, slash, backslash or string that begins `rest`.
fn token_length(rest: &str) -> usize {
    match rest.as_bytes() {
        [b'/', b'/', ..] => rest.find(LINE_ENDS).unwrap_or(rest.len()),
        [b'/', b'*', ..] => (block_comment_body(&rest[2..]).len() + "/**/".len()).min(rest.len()),
        [b'/' | b'\\', ..] => 1,
        _ => string_length(rest),
    }
}

/// The suspicious backslashes of a string, by their positions in it.
struct Scan {
    /// Whether the string ends where its author meant it to.
    is_closed: bool,
    /// The first backslash that begins no escape sequence, and the character after it.
    invalid_escape: Option<(usize, char)>,
    /// The last `\"`, which is a fault only if the string does not end.
    escaped_quote: Option<usize>,
    /// The first `\b`.
    backspace: Option<usize>,
}

fn scan_string(string: &str) -> Scan {
    let is_multi_line = string.starts_with("\"\"\"");
    let mut is_closed = true;
    let mut invalid_escape = None;
    let mut escaped_quote = None;
    let mut backspace = None;

    let mut characters = string.char_indices().peekable();
    while let Some((at, c)) = characters.next() {
        if LINE_ENDS.contains(&c) && !is_multi_line {
            is_closed = false;
            break;
        }
        if c != '\\' {
            continue;
        }
        match characters.next().map(|(_, c)| c) {
            Some('"') => escaped_quote = Some(at),
            Some('b') => backspace = backspace.or(Some(at)),
            Some('u') if string[at..].starts_with("\\u{") => {}
            Some('\\' | 'f' | 'n' | 'r' | 's' | 't') | None => {}
            // A backslash escapes all the white space after it, including line ends.
            Some(c) if c.is_whitespace() => {
                while characters.next_if(|(_, c)| c.is_whitespace()).is_some() {}
            }
            Some(c) => invalid_escape = invalid_escape.or(Some((at, c))),
        }
    }

    Scan { is_closed, invalid_escape, escaped_quote, backspace }
}

/// Reports at most one fault of the string that begins at `offset`.
fn report_worst_fault(scan: &Scan, offset: usize, errors: &mut Errors) {
    if let Some((at, c)) = scan.invalid_escape {
        let what =
            format!("a backslash in a string begins an escape sequence, but \\{c} is not one");
        errors.help((offset + at, 1).into(), what, HELP);
    } else if !scan.is_closed
        && let Some(at) = scan.escaped_quote
    {
        let what = "this backslash escapes the quotation mark, so the string does not end";
        errors.help((offset + at, 1).into(), what, HELP);
    } else if let Some(at) = scan.backspace {
        let what = format!("with a backslash, b is a backspace and not a word boundary; {HELP}");
        errors.doubt((offset + at, 1).into(), what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(source: &str) -> Vec<(usize, usize)> {
        let mut errors = Errors::new("policy.kdl", source);
        check(source, &mut errors);
        errors.into_found().iter().map(|error| (error.line, error.column)).collect()
    }

    #[test]
    fn each_string_gets_one_error_at_its_first_wrong_backslash() {
        assert_eq!(found("a \"x\\.y\\.z\"\nb \"\\\\ \\d\""), [(1, 5), (2, 7)]);
        assert_eq!(found("a \"C:\\\"\nb \"x\" \\\n c"), [(1, 6)]);
        assert_eq!(found("a \"\\bword\\b\" \"\\ü\""), [(1, 4), (1, 15)]);
    }

    #[test]
    fn backslash_outside_a_string_is_reported_where_it_is() {
        for (line, column) in
            [(r#"b=\"x""#, 3), (r#"b=\"x\""#, 3), (r#"b="x" \""#, 7), (r"b=\d", 3)]
        {
            assert_eq!(found(&format!("a \"x\"\n{line}\nc \"x\"\n")), [(2, column)], "{line}");
        }
        assert_eq!(found("a \\\n b \\ \r\n c \\// d\n e \\/* f */\n g \\"), []);
    }

    #[test]
    fn valid_escapes_raw_strings_and_comments_pass() {
        let source = "a \"\\\"\\n\\\\.\\u{e9} \\\n  b\" #\"\\.\"# #true // \"\\.\"\n/* \"\\.\" */ \"\"\"\n x\n \"\"\"";
        assert_eq!(found(source), []);
    }

    #[test]
    fn policy_with_a_backslash_has_one_error() {
        let policy =
            "acl \"a\" {\n  helo {\n    deny helo-matches=\"^(mx\\.)?a\\.example$\"\n  }\n}\n";
        let files = [("policy.kdl".to_owned(), policy.into())].into();
        let errors = crate::Configuration::from_files(&files).unwrap_err();
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(matches!(&errors[..], [one] if one.contains(":3:28: a backslash")), "{errors:?}");
    }
}
