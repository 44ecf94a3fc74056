//! Aliases in lines: our own tables, `/etc/aliases`, and Postfix's `virtual`.

use super::collector::{Alias, Collector, UNTIL};
use crate::{
    delimited::SEPARATORS,
    heading::HEAD_ROWS,
    report::{Outcome, quoted},
    scan::{is_special, targets},
    table::{Author, report_comment},
};

/// Returns the separator of cells if a text without a heading is a spreadsheet. The character after the alias shows it.
pub(super) fn separator(text: &str) -> Option<char> {
    let has_addresses = text.contains('@');
    let first = text.lines().find(|line| without_comment(line).0.contains('@'));
    let is_table = first.is_some_and(|line| {
        indentation(line) == 0 && mark(without_comment(line).0).is_none_or(|mark| mark == ':')
    });
    // An indented line that begins with an address may continue an entry.
    let continues = |line: &str| {
        line.starts_with([' ', '\t'])
            && line
                .split_whitespace()
                .next()
                .is_some_and(|word| (is_table || word.ends_with(',')) && word.contains('@'))
    };
    let lines = text.lines().filter(|line| !continues(line)).map(|line| without_comment(line).0);
    let lines = lines
        .filter(|line| !line.is_empty() && line.contains('@') == has_addresses)
        .take(HEAD_ROWS);
    let marks: Vec<char> = lines.filter_map(mark).collect();
    let count = |wanted: char| marks.iter().filter(|mark| **mark == wanted).count();
    SEPARATORS.into_iter().max_by_key(|mark| count(*mark)).filter(|mark| count(*mark) > count(':'))
}

/// Returns the separator after the first word, which is a colon for all forms of tables. `None`: the line fits both.
fn mark(line: &str) -> Option<char> {
    let rest = line.trim_start_matches(|c: char| c != ' ' && c != ':' && !SEPARATORS.contains(&c));
    let after_blanks = rest.trim_start_matches(' ');
    match after_blanks.chars().next()? {
        '\t' => (line.starts_with('"') || after_blanks.trim().contains('\t')).then_some('\t'),
        '|' if rest.len() > after_blanks.len() && !after_blanks.starts_with("| ") => Some(':'),
        mark if SEPARATORS.contains(&mark) => Some(mark),
        _ => Some(':'),
    }
}

pub(super) fn read(text: &str, author: Author, aliases: &mut Collector<'_>) {
    let keep = |aliases: &mut Collector<'_>, (row, line): (usize, &str)| {
        report_comment(&mut aliases.report, author, row, line);
        aliases.keep(row, line);
    };
    let mut lines = (1..).zip(text.lines());
    while let Some((row, line)) = lines.next() {
        let (content, comment) = without_comment(line);
        if content.is_empty() {
            keep(aliases, (row, line));
            continue;
        }
        let (key, rest) = split_key(content);
        let is_virtual = !rest.trim_start().starts_with(':');
        let mut whole = content.to_owned();
        // Sendmail and Postfix continue an entry on indented lines, also after comments and empty lines.
        while let Some((next_row, next)) =
            lines.clone().find(|(_, next)| !without_comment(next).0.is_empty())
        {
            let more = without_comment(next).0;
            let (first, others) = split_key(more);
            let is_open = whole.ends_with([',', ':']) || more.starts_with(',');
            // Postfix needs no comma. In other tables, indentation without one may be an accident.
            let is_postfix = is_virtual
                && indentation(next) > indentation(line)
                && (key.contains('@') || first.contains('@'));
            if indentation(next) == 0 || more.contains(':') || !(is_open || is_postfix) {
                break;
            }
            if !is_open && !others.is_empty() && !first.ends_with(',') {
                let text = format!(
                    "this line is indented, so it continues {}; if it is an alias of its own, remove the indentation",
                    quoted(key)
                );
                aliases.report.add(next_row, Outcome::Used, text);
            }
            let between = lines.by_ref().take_while(|(row, _)| *row < next_row);
            between.for_each(|comment| keep(aliases, comment));
            whole.push(' ');
            whole.push_str(more);
        }
        let unchanged = (whole.len() == content.len()).then_some(line.trim());
        if let Err(faults) = entry((row, author), (&whole, comment), unchanged, aliases) {
            aliases.refuse(row, key, faults);
        }
    }
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches([' ', '\t']).len()
}

/// Splits an entry after its alias.
fn split_key(content: &str) -> (&str, &str) {
    content.split_at(content.find(|c: char| c == ':' || c.is_whitespace()).unwrap_or(content.len()))
}

/// Adds an entry. `line` is its text in the file, unless that has several lines.
fn entry(
    (row, author): (usize, Author),
    (content, comment): (&str, &str),
    line: Option<&str>,
    aliases: &mut Collector<'_>,
) -> Result<(), Vec<String>> {
    let (key, rest) = split_key(content);
    let value = match rest.trim_start().strip_prefix(':') {
        // In `gone :fail: moved`, the colon belongs to the value.
        Some(after) if rest.starts_with(':') || !begins_with_keyword(after) => after.trim(),
        _ => rest.trim(),
    };
    if key.eq_ignore_ascii_case(aliases.domain) && !value.contains('@') {
        aliases.report.add(
            row,
            Outcome::Skipped,
            "this line declares the domain for Postfix, and is not needed",
        );
        return Ok(());
    }
    let is_table_key = !key.is_empty() && !key.contains(['@', ',', ';']);
    let name =
        if is_table_key { key.to_owned() } else { aliases.name(key).map_err(|why| vec![why])? };
    let (until, note) = last_day(comment);
    if until.is_none() && comment.starts_with(UNTIL) {
        let text =
            format!("{} is only a note; write a last day like {UNTIL}2027-01-31", quoted(comment));
        aliases.report.add(row, Outcome::Used, text);
    }
    let line = line.filter(|_| is_table_key).map(str::to_owned);
    let mut alias = Alias { row, name, targets: Vec::new(), note: note.to_owned(), until, line };
    if value.is_empty() || is_special(value) {
        // Such as `:fail:`. Whether it is allowed depends on the policy and the author, so the caller decides.
        let comment = if comment.is_empty() { String::new() } else { format!("  # {comment}") };
        alias.line = alias.line.or_else(|| Some(format!("{}{rest}{comment}", alias.name)));
    } else if let Some(items) = table_items(value) {
        // Without a colon, the line may as well be a title, or a row whose first cell has a blank.
        if author == Author::Operator
            && !rest.contains(':')
            && let Some(user) = items.iter().find(|item| !item.contains('@'))
        {
            let text = format!(
                "{} is taken for an alias of the user {}; if that is right, put a colon after it",
                quoted(key),
                quoted(user)
            );
            aliases.report.add(row, Outcome::Used, text);
        }
        alias.targets = items;
    } else {
        (alias.targets, alias.line) = (targets(value)?, None);
    }
    aliases.add(alias);
    Ok(())
}

fn begins_with_keyword(text: &str) -> bool {
    text.split_once(':').is_some_and(|(word, _)| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphabetic())
    })
}

/// Splits a value if a table would understand it in the same way as its author.
fn table_items(value: &str) -> Option<Vec<String>> {
    let mut is_quoted = false;
    let items = value.split(|c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let items: Vec<&str> = items.map(str::trim).filter(|item| !item.is_empty()).collect();
    let is_word =
        |text: &str| !text.contains(|c: char| c.is_whitespace() || ";:|<>()\"".contains(c));
    let is_named = |item: &str| {
        let parts = item.strip_suffix('>').and_then(|rest| rest.split_once('<'));
        parts.is_some_and(|(name, address)| !name.contains(['@', ';']) && is_word(address))
    };
    // As in `Jones, Ben <ben@example.org>`.
    let is_surname = |pair: &[&str]| {
        pair[0].starts_with(char::is_uppercase)
            && !pair[0].contains(['@', '<'])
            && is_named(pair[1])
    };
    let fits = items.iter().all(|item| is_word(item) || is_named(item))
        && !items.windows(2).any(is_surname);
    (fits && !items.is_empty()).then(|| items.into_iter().map(str::to_owned).collect())
}

/// Splits off a comment, which begins with a `#` at the start of the line or after a blank.
fn without_comment(line: &str) -> (&str, &str) {
    let begins =
        |(at, _): &(usize, &str)| line[..*at].chars().next_back().is_none_or(char::is_whitespace);
    let found = line.match_indices('#').find(begins);
    found.map_or_else(|| (line.trim(), ""), |(at, _)| (line[..at].trim(), line[at + 1..].trim()))
}

/// Splits a comment into the last day and the note.
fn last_day(comment: &str) -> (Option<jiff::civil::Date>, &str) {
    let (first, note) = comment.split_once(char::is_whitespace).unwrap_or((comment, ""));
    let date = first.strip_prefix(UNTIL).and_then(|date| date.parse().ok());
    (date, if date.is_some() { note.trim() } else { comment })
}
