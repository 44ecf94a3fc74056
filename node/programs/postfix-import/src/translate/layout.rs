//! Shortens the text of a policy without changing its statements.

/// Maximum length of a line that several others are joined into.
const LINE_BYTES_MAX: usize = 140;

/// A statement, or a part of one, and the comment behind it. Either may be empty.
struct Line<'a> {
    code: String,
    comment: &'a str,
}

impl Line<'_> {
    fn text(&self) -> String {
        if self.comment.is_empty() {
            self.code.clone()
        } else {
            format!("{}  {}", self.code, self.comment)
        }
    }
}

/// Moves comments behind their statements, and writes a block with one statement on one line.
pub(super) fn compact(policy: &str) -> String {
    let mut lines: Vec<Line<'_>> = Vec::new();
    let mut input = policy.lines().peekable();
    while let Some(text) = input.next() {
        let comment = text.trim_start();
        let mut line = Line { code: text.to_owned(), comment: "" };
        // A TODO comment stays on a line of its own, because the postmaster must resolve it.
        if comment.starts_with("//")
            && !comment.starts_with("// TODO")
            && let Some(code) = input.next_if(|code| can_append_comment(code, comment))
        {
            line = Line { code: code.to_owned(), comment };
        }
        if line.code == "}"
            && let [.., opening, body] = &lines[..]
            && let Some(block) = one_line_block(opening, body)
        {
            lines.truncate(lines.len() - 2);
            line = block;
        }
        lines.push(line);
    }
    lines.iter().map(|line| line.text() + "\n").collect()
}

/// Whether `code` begins a statement, and leaves room for two spaces and the comment.
fn can_append_comment(code: &str, comment: &str) -> bool {
    let is_statement = code.trim_start().starts_with(|c: char| c.is_ascii_alphabetic());
    is_statement && code.len() + 2 + comment.len() <= LINE_BYTES_MAX
}

/// Joins the opening line of a top-level block, its only statement and the closing brace. Returns
/// `None` for other lines, or if the result would be too long or lose a comment.
fn one_line_block<'a>(opening: &Line<'a>, body: &Line<'a>) -> Option<Line<'a>> {
    let has_two_comments = !opening.comment.is_empty() && !body.comment.is_empty();
    let statement = body.code.trim_start();
    if !opening.code.ends_with('{')
        || has_two_comments
        || statement.starts_with("//")
        || opening.code.starts_with([' ', '/'])
    {
        return None;
    }
    let comment = if opening.comment.is_empty() { body.comment } else { opening.comment };
    let line = Line { code: format!("{} {statement} }}", opening.code), comment };
    if line.text().len() <= LINE_BYTES_MAX { Some(line) } else { None }
}
