//! Reads people from a text without named columns: our own tables, the lists of Mailman and Sympa,
//! and pasted `To` lines.

use ppsw_mail::smtp::mailbox_fault;

use super::{collector::Collector, sheet::is_heading, torn};
use crate::{
    report::{RowStatus, quoted},
    scan::is_mistyped_address,
    table::{Author, report_comment},
};

pub(super) fn read(text: &str, people: &mut Collector) {
    let mut has_heading = false;
    let mut is_before_addresses = true;
    for (row, line) in (1..).zip(text.lines()) {
        let (content, comment) = split_comment(line.trim());
        if content.is_empty() {
            report_comment(&mut people.report, people.author, row, line);
            people.keep(row, line);
        } else if content.trim_matches([',', ';', '\t', ' ', '"']).is_empty() {
            // An empty row of a spreadsheet.
        } else if is_before_addresses && is_heading(content) {
            has_heading = true;
        } else if is_plain_address(content) {
            people.add_line(row, content, line.trim());
        } else if !has_heading && is_user(content) {
            add_single_user(row, content, line, people);
        } else if !has_heading && is_list_with_users(content, people.author) {
            add_list_with_users(row, content, people);
        } else {
            people.add_row(row, content, comment);
        }
        is_before_addresses &= !content.contains('@');
    }
}

/// Splits off a comment, which begins with a `#` at the start of the line or between blanks.
fn split_comment(line: &str) -> (&str, &str) {
    if let Some(rest) = line.strip_prefix('#') {
        // Rows of a spreadsheet can be numbered `#1`, `#2`.
        let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let is_numbered = after.len() < rest.len() && after.starts_with([',', ';', '\t']);
        return if is_numbered { (after, "") } else { ("", rest) };
    }
    for (at, _) in line.match_indices('#') {
        let before = &line[..at];
        let after = &line[at + 1..];
        let has_blank_after = after.is_empty() || after.starts_with(char::is_whitespace);
        if before.ends_with(char::is_whitespace) && has_blank_after {
            return (before.trim_end(), after.trim());
        }
    }
    (line, "")
}

fn is_plain_address(text: &str) -> bool {
    !text.contains('|')
        && !text.starts_with(['/', '.'])
        && !text.ends_with('.')
        && mailbox_fault(text).is_none()
}

fn is_user(item: &str) -> bool {
    item.starts_with(char::is_alphanumeric)
        && item.chars().all(|c| c.is_alphanumeric() || "._+-".contains(c))
}

fn is_lower(item: &str) -> bool {
    item.starts_with(char::is_lowercase) && !item.contains(char::is_uppercase)
}

fn items(content: &str) -> impl Iterator<Item = &str> {
    content.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Whether a line lists users without their domain, as tables may, possibly among addresses.
fn is_list_with_users(content: &str, author: Author) -> bool {
    // Next to addresses, a word is more often a name. Only operators have a reason to mix them.
    author == Author::Operator
        && items(content).any(is_user)
        && items(content).all(|item| (is_user(item) && is_lower(item)) || is_plain_address(item))
        && !torn::find(content).iter().any(|torn| torn.is_certain)
}

/// Adds a user who has a line of their own, which is kept with its comment.
fn add_single_user(row: usize, user: &str, line: &str, people: &mut Collector) {
    if !is_lower(user) || is_mistyped_address(user) {
        report_doubtful_user(row, user, people);
    }
    people.add_line(row, user, line.trim());
}

/// Gives each item of a list its own line.
fn add_list_with_users(row: usize, content: &str, people: &mut Collector) {
    for item in items(content) {
        if is_user(item) {
            report_doubtful_user(row, item, people);
        }
        people.add_line(row, item, item);
    }
}

/// Tells an operator that a word is taken for a user, although it may be something else.
fn report_doubtful_user(row: usize, user: &str, people: &mut Collector) {
    if people.author == Author::Operator {
        let text = format!(
            "{} has no domain, so it is taken for a user in the qualify_domain",
            quoted(user)
        );
        people.report.add(row, RowStatus::Used, text);
    }
}
