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
    let mut rest = policy.lines().peekable();
    while let Some(text) = rest.next() {
        let comment = text.trim_start();
        let mut line = Line { code: text.to_owned(), comment: "" };
        // What the postmaster must resolve stays on a line of its own.
        if comment.starts_with("//")
            && !comment.starts_with("// TODO")
            && let Some(code) = rest.next_if(|code| takes_comment(code, comment))
        {
            line = Line { code: code.to_owned(), comment };
        }
        if line.code == "}"
            && let [.., head, only] = &lines[..]
            && let Some(block) = joined(head, only)
        {
            lines.truncate(lines.len() - 2);
            line = block;
        }
        lines.push(line);
    }
    lines.iter().map(|line| line.text() + "\n").collect()
}

fn takes_comment(code: &str, comment: &str) -> bool {
    let is_statement = code.trim_start().starts_with(|c: char| c.is_ascii_alphabetic());
    is_statement && code.len() + 2 + comment.len() <= LINE_BYTES_MAX
}

/// Returns a whole block as one line, unless it would be too long or lose a comment.
fn joined<'a>(head: &Line<'a>, only: &Line<'a>) -> Option<Line<'a>> {
    let has_two_comments = !head.comment.is_empty() && !only.comment.is_empty();
    let statement = only.code.trim_start();
    if !head.code.ends_with('{')
        || has_two_comments
        || statement.starts_with("//")
        || head.code.starts_with([' ', '/'])
    {
        return None;
    }
    let comment = if head.comment.is_empty() { only.comment } else { head.comment };
    let line = Line { code: format!("{} {statement} }}", head.code), comment };
    if line.text().len() <= LINE_BYTES_MAX { Some(line) } else { None }
}
