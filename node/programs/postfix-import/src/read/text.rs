//! Lines and words, which all files of Postfix have in common.

/// A logical line, or a comment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The number of its first physical line.
    pub(crate) number: usize,
    pub(crate) text: String,
}

impl Line {
    pub(crate) fn is_comment(&self) -> bool {
        self.text.starts_with('#')
    }
}

/// Joins each line that begins with white space to the one before. Comments and empty lines do not
/// end a logical line. White space remains at the start of a line that has nothing to continue.
pub(crate) fn logical_lines(text: &str) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    let mut continuable_index: Option<usize> = None;
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let number = index + 1;
        let trimmed = line.trim();
        if trimmed.is_empty() {
            continue;
        }
        if trimmed.starts_with('#') {
            lines.push(Line { number, text: trimmed.to_owned() });
        } else if let Some(continuable_index) = continuable_index
            && line.starts_with([' ', '\t'])
        {
            lines[continuable_index].text.push(' ');
            lines[continuable_index].text.push_str(trimmed);
        } else {
            continuable_index = Some(lines.len());
            lines.push(Line { number, text: line.trim_end().to_owned() });
        }
    }
    lines
}

/// Splits a text at commas and white space, except between braces.
pub(crate) fn words(text: &str) -> Vec<&str> {
    split_outside_braces(text, |c| c == ',' || c.is_whitespace())
}

pub(crate) fn split_outside_braces(text: &str, is_separator: impl Fn(char) -> bool) -> Vec<&str> {
    let mut depth = 0_usize;
    let pieces = text.split(|c| {
        match c {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0 && is_separator(c)
    });
    pieces.filter(|piece| !piece.is_empty()).collect()
}

/// Removes the braces around a text, if it has any, and the white space inside them.
pub(crate) fn unbraced(text: &str) -> &str {
    text.strip_circumfix('{', '}').map_or(text, str::trim)
}

/// Returns the first word, and the rest without the white space between them.
pub(crate) fn first_word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).map_or((text, ""), |(word, rest)| (word, rest.trim()))
}

/// Splits `name = value`.
pub(crate) fn assignment(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = name.trim_end();
    if name.is_empty() || name.contains(char::is_whitespace) {
        return None;
    }
    Some((name, value.trim()))
}

/// Returns the value of the first word of the form `name=value` or `{ name = value }`.
pub(crate) fn attribute<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    let mut assignments = words.iter().filter_map(|word| assignment(unbraced(word)));
    let (_, value) = assignments.find(|(key, _)| *key == name)?;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_do_not_end_a_logical_line() {
        let lines = logical_lines("a = 1,\r\n  # why\n\n\t2\nb = # 3\n");
        let found: Vec<_> = lines.iter().map(|line| (line.number, line.text.as_str())).collect();
        assert_eq!(found, [(1, "a = 1, 2"), (2, "# why"), (5, "b = # 3")]);
    }

    #[test]
    fn braces_keep_words_together() {
        assert_eq!(words("a,, inline:{ x=1, {y = 2} } b"), ["a", "inline:{ x=1, {y = 2} }", "b"]);
    }
}
