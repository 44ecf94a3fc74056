//! Reads aliases from a *table*, which is a text in one of these forms:
//!
//! ```text
//! office: anna@example.org, ben   # our own tables, and /etc/aliases
//! office@example.org  anna@example.org   # Postfix's virtual
//! ```
//!
//! [`separator`] first tells such a text from CSV. [`read`] then joins each entry with its indented
//! continuation lines. A line that our tables already understand is kept as it is, and any other is
//! rebuilt from its alias and its targets.

use super::collector::{Alias, Collector, UNTIL};
use crate::{
    delimited::SEPARATORS,
    heading::HEADING_SEARCH_ROWS,
    report::{RowStatus, quoted},
    scan::{has_special_target, targets},
    table::{Author, report_comment},
};

/// An alias as the file has it.
struct Entry<'a> {
    row: usize,
    /// The alias and its value, including any continuation lines.
    content: &'a str,
    comment: &'a str,
    /// Its whole line, unless it has several.
    line: Option<&'a str>,
}

/// Returns the separator of cells if a text without a heading is a spreadsheet, or `None` if it is
/// a table.
///
/// Both forms can be full of commas, so only the character after the alias counts. The line
/// `office,anna@example.org` is a vote for the comma, while `office: anna@example.org, ben` is one
/// for a table. A tie goes to the table. If any line has an address, those without one do not vote,
/// because they may be titles.
pub(super) fn separator(text: &str) -> Option<char> {
    let has_addresses = text.contains('@');
    let first_address_line = text.lines().find(|line| content_of(line).contains('@'));
    let is_table = first_address_line.is_some_and(|line| {
        indentation(line) == 0 && matches!(first_separator(content_of(line)), None | Some(':'))
    });

    let separators: Vec<char> = text
        .lines()
        .filter(|line| !may_continue_entry(line, is_table))
        .map(content_of)
        .filter(|line| !line.is_empty() && line.contains('@') == has_addresses)
        .take(HEADING_SEARCH_ROWS)
        .filter_map(first_separator)
        .collect();
    let commonest = SEPARATORS.into_iter().max_by_key(|c| count(&separators, *c))?;
    if count(&separators, commonest) > count(&separators, ':') { Some(commonest) } else { None }
}

fn count(separators: &[char], wanted: char) -> usize {
    separators.iter().filter(|separator| **separator == wanted).count()
}

/// Whether a line is indented and begins with an address that may belong to the entry above.
///
/// Such a line is left out when the separator is chosen. An indented `anna@example.org, ben` would
/// otherwise look like a row of CSV.
fn may_continue_entry(line: &str, is_table: bool) -> bool {
    let Some(word) = line.split_whitespace().next() else { return false };
    indentation(line) > 0 && word.contains('@') && (is_table || word.ends_with(','))
}

/// Returns the separator after the first word, which counts as a colon for all forms of tables.
/// Returns `None` if the line fits both a table and a spreadsheet.
fn first_separator(line: &str) -> Option<char> {
    let rest = line.trim_start_matches(|c: char| c != ' ' && c != ':' && !SEPARATORS.contains(&c));
    let after_blanks = rest.trim_start_matches(' ');
    match after_blanks.chars().next()? {
        // A single tab also occurs in tables, but quotes or further tabs indicate a spreadsheet.
        '\t' if line.starts_with('"') || after_blanks.trim().contains('\t') => Some('\t'),
        '\t' => None,
        // In `name |program`, the bar begins the value.
        '|' if rest.len() > after_blanks.len() && !after_blanks.starts_with("| ") => Some(':'),
        mark if SEPARATORS.contains(&mark) => Some(mark),
        _ => Some(':'),
    }
}

/// Adds the entries and the comments of a table, and reports the entries that cannot be used.
pub(super) fn read(text: &str, author: Author, aliases: &mut Collector<'_>) {
    let mut lines = (1..).zip(text.lines());
    while let Some((row, line)) = lines.next() {
        let (content, comment) = split_comment(line);
        if content.is_empty() {
            keep_comment(row, line, author, aliases);
            continue;
        }

        let whole = join_continuations(line, &mut lines, author, aliases);
        let line = if whole.len() == content.len() { Some(line.trim()) } else { None };
        let entry = Entry { row, content: &whole, comment, line };
        if let Err(faults) = add_entry(entry, author, aliases) {
            let (key, _) = split_key(content);
            aliases.refuse(row, key, faults);
        }
    }
}

/// Returns the content of `line` with that of its continuation lines, which it takes from `lines`.
/// Sendmail and Postfix continue an entry on indented lines, also after comments and empty lines.
fn join_continuations<'a>(
    line: &str,
    lines: &mut (impl Iterator<Item = (usize, &'a str)> + Clone),
    author: Author,
    aliases: &mut Collector<'_>,
) -> String {
    let content = content_of(line);
    let (key, rest) = split_key(content);
    let start = EntryStart {
        key,
        indentation: indentation(line),
        is_virtual: !rest.trim_start().starts_with(':'),
    };
    let mut joined = content.to_owned();
    while let Some((next_row, next)) = lines.clone().find(|(_, next)| !content_of(next).is_empty())
    {
        match classify_next_line(&start, &joined, next) {
            NextLine::NewEntry => break,
            NextLine::Continuation => {}
            NextLine::DoubtfulContinuation => report_doubtful_continuation(next_row, key, aliases),
        }

        // This also consumes the continuation line itself.
        for (row, line) in lines.by_ref().take_while(|(row, _)| *row < next_row) {
            keep_comment(row, line, author, aliases);
        }
        joined.push(' ');
        joined.push_str(content_of(next));
    }
    joined
}

/// The facts about the first line of an entry that decide which lines continue it.
struct EntryStart<'a> {
    key: &'a str,
    indentation: usize,
    /// No colon follows the key, as in Postfix's virtual table.
    is_virtual: bool,
}

/// The relation of a line to the entry above it.
enum NextLine {
    NewEntry,
    Continuation,
    /// It continues the entry, but also looks like an alias with its own targets.
    DoubtfulContinuation,
}

/// Classifies the line `next`. `joined` is the content of the entry so far.
fn classify_next_line(start: &EntryStart<'_>, joined: &str, next: &str) -> NextLine {
    let content = content_of(next);
    if indentation(next) == 0 || content.contains(':') {
        return NextLine::NewEntry;
    }
    if joined.ends_with([',', ':']) || content.starts_with(',') {
        return NextLine::Continuation;
    }

    // No comma links the two lines. Postfix's virtual table needs none, but in other tables the
    // indentation may be an accident, and joining the lines would send one alias's mail to the
    // targets of the next. So the entry must look like Postfix's: it has no colon, one of the two
    // lines begins with a full address, and this line is indented further than the first.
    let (first_word, other_words) = split_key(content);
    let is_postfix_continuation = start.is_virtual
        && indentation(next) > start.indentation
        && (start.key.contains('@') || first_word.contains('@'));
    if !is_postfix_continuation {
        NextLine::NewEntry
    } else if other_words.is_empty() || first_word.ends_with(',') {
        NextLine::Continuation
    } else {
        NextLine::DoubtfulContinuation
    }
}

fn report_doubtful_continuation(row: usize, key: &str, aliases: &mut Collector<'_>) {
    let text = format!(
        "this line is indented, so it continues {}; if it is an alias of its own, remove the indentation",
        quoted(key)
    );
    aliases.report.add(row, RowStatus::Used, text);
}

fn keep_comment(row: usize, line: &str, author: Author, aliases: &mut Collector<'_>) {
    report_comment(&mut aliases.report, author, row, line);
    aliases.keep(row, line);
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches([' ', '\t']).len()
}

/// Splits an entry after its alias.
fn split_key(content: &str) -> (&str, &str) {
    content.split_at(content.find(|c: char| c == ':' || c.is_whitespace()).unwrap_or(content.len()))
}

/// Adds an entry, or returns an explanation of each of its mistakes.
fn add_entry(
    entry: Entry<'_>,
    author: Author,
    aliases: &mut Collector<'_>,
) -> Result<(), Vec<String>> {
    let Entry { row, content, comment, line } = entry;
    let (key, rest) = split_key(content);
    let value = value_after_key(rest);
    if key.eq_ignore_ascii_case(aliases.domain) && !value.contains('@') {
        aliases.report.add(
            row,
            RowStatus::Skipped,
            "this line declares the domain for Postfix, and is not needed",
        );
        return Ok(());
    }

    // A plain name such as `office` is already a key of our tables, so the original line can be
    // kept. `parse_name` reduces `office@example.org` to that name, or explains why it cannot.
    let is_table_key = !key.is_empty() && !key.contains(['@', ',', ';']);
    let name = if is_table_key {
        key.to_owned()
    } else {
        aliases.parse_name(key).map_err(|error| vec![error.to_string()])?
    };
    let (until, note) = last_day(comment);
    if until.is_none() && comment.starts_with(UNTIL) {
        let text =
            format!("{} is only a note; write a last day like {UNTIL}2027-01-31", quoted(comment));
        aliases.report.add(row, RowStatus::Used, text);
    }

    // If `alias.line` is set, that text goes into the table as it is. `None` makes the collector
    // write a new line from the name, the targets and the comment.
    let line = if is_table_key { line.map(str::to_owned) } else { None };
    let mut alias = Alias { row, name, targets: Vec::new(), note: note.to_owned(), until, line };
    if value.is_empty() || has_special_target(value) {
        // The caller decides whether the policy and the author allow a value such as `:fail:`.
        let comment = if comment.is_empty() { String::new() } else { format!("  # {comment}") };
        if alias.line.is_none() {
            alias.line = Some(format!("{}{rest}{comment}", alias.name));
        }
    } else if let Some(items) = table_items(value) {
        // Only operators may name local users without a domain. So in their files, a title such as
        // `Staff aliases` is a valid entry that forwards `Staff` to the user `aliases`. Unless a
        // colon shows that an entry is meant, they get a warning.
        if author == Author::Operator && !rest.contains(':') {
            report_doubtful_user(row, key, &items, aliases);
        }
        alias.targets = items;
    } else {
        alias.targets = targets(value)?;
        alias.line = None;
    }
    aliases.add(alias);
    Ok(())
}

/// Returns the value in the `rest` of an entry, without the colon that may follow the alias.
fn value_after_key(rest: &str) -> &str {
    match rest.trim_start().strip_prefix(':') {
        // In `gone :fail: moved`, the colon belongs to the value.
        Some(after) if rest.starts_with(':') || !begins_with_keyword(after) => after.trim(),
        _ => rest.trim(),
    }
}

/// Reports the first target that has no domain, and is therefore taken for a user.
fn report_doubtful_user(row: usize, key: &str, items: &[String], aliases: &mut Collector<'_>) {
    let Some(user) = items.iter().find(|item| !item.contains('@')) else { return };
    let text = format!(
        "{} is taken for an alias of the user {}; if that is right, put a colon after it",
        quoted(key),
        quoted(user)
    );
    aliases.report.add(row, RowStatus::Used, text);
}

/// Whether a text begins with a word and a colon, such as `fail:`.
fn begins_with_keyword(text: &str) -> bool {
    text.split_once(':').is_some_and(|(word, _)| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphabetic())
    })
}

/// Splits a value at its unquoted commas. Returns `None` unless each item is a single word or a
/// complete `Name <address>`, because any other value has to be rewritten for our tables.
fn table_items(value: &str) -> Option<Vec<String>> {
    let mut is_quoted = false;
    let items = value.split(|c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let items: Vec<&str> = items.map(str::trim).filter(|item| !item.is_empty()).collect();

    let are_simple = items.iter().all(|item| is_word(item) || is_named_address(item));
    let splits_name = items.windows(2).any(|pair| is_split_name(pair[0], pair[1]));
    if items.is_empty() || !are_simple || splits_name {
        return None;
    }
    Some(items.into_iter().map(str::to_owned).collect())
}

fn is_word(text: &str) -> bool {
    !text.contains(|c: char| c.is_whitespace() || ";:|<>()\"".contains(c))
}

/// Whether an item has the form `Name <address>`.
fn is_named_address(item: &str) -> bool {
    let parts = item.strip_suffix('>').and_then(|rest| rest.split_once('<'));
    parts.is_some_and(|(name, address)| !name.contains(['@', ';']) && is_word(address))
}

/// Whether two items are the halves of `Jones, Ben <ben@example.org>`.
fn is_split_name(first: &str, second: &str) -> bool {
    first.starts_with(char::is_uppercase) && !first.contains(['@', '<']) && is_named_address(second)
}

/// Returns a line without its comment and the surrounding blanks.
fn content_of(line: &str) -> &str {
    split_comment(line).0
}

/// Splits off a comment, which begins with a `#` at the start of the line or after a blank.
fn split_comment(line: &str) -> (&str, &str) {
    for (at, _) in line.match_indices('#') {
        if at == 0 || line[..at].ends_with(char::is_whitespace) {
            return (line[..at].trim(), line[at + 1..].trim());
        }
    }
    (line.trim(), "")
}

/// Splits a comment such as `until=2027-01-31 summer intern` into the last day on which the alias
/// is valid, and the note. Without a valid date, the whole comment is the note.
fn last_day(comment: &str) -> (Option<jiff::civil::Date>, &str) {
    let (first, note) = comment.split_once(char::is_whitespace).unwrap_or((comment, ""));
    if let Some(text) = first.strip_prefix(UNTIL)
        && let Ok(date) = text.parse()
    {
        return (Some(date), note.trim());
    }
    (None, comment)
}
