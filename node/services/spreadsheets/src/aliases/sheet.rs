//! Reads aliases from the rows of a spreadsheet.
//!
//! If a row has known column titles, it is the heading, and gives each column its meaning.
//! Otherwise, the first used column has the aliases, and the other cells are judged by their looks.
//! Both ways sort a row into [`Cells`], which [`add`] then validates.

use std::collections::BTreeSet;

use super::collector::{Alias, Collector, UNTIL};
use crate::{
    date::{DateOrder, is_date},
    delimited::Row,
    heading::{self, MAIL, Names, Titles},
    report::{RowStatus, quoted},
    scan::{is_mistyped_address, targets},
    table::one_line,
};

// The known titles of each column, reduced to their letters in lower case.
const ALIAS: [&str; 9] = [
    "alias",
    "aliases",
    "aliasname",
    "aliasaddress",
    "localpart",
    "source",
    "from",
    "virtual",
    "role",
];
const TARGETS: [&str; 19] = [
    "target",
    "targets",
    "targetaddress",
    "forwardsto",
    "forwardto",
    "forward",
    "forwards",
    "forwarding",
    "forwardingaddress",
    "destination",
    "destinations",
    "goto",
    "to",
    "recipient",
    "recipients",
    "members",
    "deliverto",
    "ziel",
    "weiterleitung",
];
/// Names that fit both the alias and its targets.
const ADDRESS: [&str; 4] = ["address", "addresses", "adresse", "mailbox"];
const NOTE: [&str; 7] = ["note", "notes", "comment", "comments", "description", "notiz", "name"];
const LAST_DAY: [&str; 10] = [
    "until",
    "validuntil",
    "lastday",
    "expires",
    "expiry",
    "expirydate",
    "expiration",
    "expirationdate",
    "enddate",
    "bis",
];

/// Without a heading, the last day is in the fourth column, as in our own exports.
const LAST_DAY_OFFSET: usize = 3;

/// The indexes of the columns, by their meaning.
pub(super) struct Columns {
    alias: usize,
    /// In ascending order.
    targets: Vec<usize>,
    note: Option<usize>,
    until: Option<usize>,
}

impl Columns {
    /// Returns `None` unless the names include an alias and its targets.
    ///
    /// A title such as "Address" or "Email" can mean either, so the other titles decide:
    ///
    /// ```text
    /// heading           alias     targets
    /// Alias, Email      Alias     Email
    /// Address, Goto     Address   Goto
    /// Name, Email       Name      Email
    /// Address, Email    Address   Email
    /// ```
    pub(super) fn recognize(names: &Names, _below: &[Row]) -> Option<Self> {
        let mut addresses = names.matching(|name| ADDRESS.contains(&name) || MAIL.contains(&name));
        let mut targets = names.columns_named(&TARGETS);
        let name = names.preferred_column(&["name"]);
        let alias = match names.preferred_column(&ALIAS) {
            Some(alias) => alias,
            // The only column of addresses is needed for the targets.
            None if targets.is_empty() && addresses.len() == 1 => name?,
            None => addresses.first().copied().or(name)?,
        };

        if targets.is_empty() {
            addresses.retain(|column| *column != alias);
            targets = addresses;
        }
        if targets.is_empty() {
            return None;
        }

        let note = names.preferred_column(&NOTE).filter(|column| *column != alias);
        Some(Self { alias, targets, note, until: names.preferred_column(&LAST_DAY) })
    }

    fn last_day<'a>(&self, row: &'a Row) -> &'a str {
        self.until.map_or("", |column| row.cell(column))
    }

    fn is_known(&self, column: usize) -> bool {
        [Some(self.alias), self.note, self.until].contains(&Some(column))
            || self.targets.binary_search(&column).is_ok()
    }
}

/// The cells of a row by their meaning.
#[derive(Default)]
struct Cells<'a> {
    alias: &'a str,
    targets: Vec<&'a str>,
    notes: Vec<&'a str>,
    /// The last day on which the alias is valid, as it was typed. It is empty if there is none.
    until: &'a str,
}

/// Adds the aliases of a sheet, and reports the rows that cannot be used.
pub(super) fn read(rows: &[Row], aliases: &mut Collector<'_>) {
    match heading::find(rows, Columns::recognize) {
        Some((at, columns)) => {
            heading::report_titles(&rows[..at], &mut aliases.report);
            read_with_heading(&rows[at], &columns, &rows[at + 1..], aliases);
        }
        None => read_without_heading(rows, aliases),
    }
}

fn read_with_heading(heading: &Row, columns: &Columns, rows: &[Row], aliases: &mut Collector<'_>) {
    // A date such as 05/11/2027 is ambiguous. The whole column is read first, because another date,
    // such as 31/03/2027, may show whether the day or the month comes first.
    let date_order = DateOrder::infer(rows.iter().map(|row| columns.last_day(row)));
    let mut unused_columns = BTreeSet::new();
    // Exports of several pages repeat their heading.
    for row in rows.iter().filter(|row| row.cells != heading.cells) {
        if row.is_comment() {
            report_comment(row, aliases);
            continue;
        }
        let cells = cells_by_heading(row, heading, columns, &mut unused_columns);
        if cells.notes.iter().any(|note| targets(note).is_ok()) {
            aliases.report.add(
                row.number,
                RowStatus::Used,
                "the note is an address, which gets no mail; if it should, move it to the targets",
            );
        }
        add(row.number, &cells, date_order, aliases);
    }

    for column in unused_columns {
        let text = format!(
            "column {} ({}) is left out; the known headings are alias, targets, note and until",
            column + 1,
            quoted(heading.cell(column))
        );
        aliases.report.add(heading.number, RowStatus::Used, text);
    }
}

/// Sorts the cells of a row by their columns, and adds those without a meaning to `unused_columns`.
fn cells_by_heading<'a>(
    row: &'a Row,
    heading: &Row,
    columns: &Columns,
    unused_columns: &mut BTreeSet<usize>,
) -> Cells<'a> {
    let mut cells =
        Cells { alias: row.cell(columns.alias), until: columns.last_day(row), ..Cells::default() };
    for (column, cell) in row.filled_cells() {
        // Under the heading `alias,targets`, the CSV row `office,anna@example.org,ben@example.org`
        // has its second target in a column without a title.
        let spills =
            !columns.is_known(column) && heading.cell(column).is_empty() && cell.contains('@');
        if spills || columns.targets.binary_search(&column).is_ok() {
            cells.targets.push(cell);
        } else if Some(column) == columns.note {
            cells.notes.push(cell);
        } else if !columns.is_known(column) {
            unused_columns.insert(column);
        }
    }
    cells
}

/// Reads rows whose first used column has the aliases.
fn read_without_heading(rows: &[Row], aliases: &mut Collector<'_>) {
    let alias_column = first_used_column(rows);
    let order = DateOrder::infer(rows.iter().map(|row| row.cell(alias_column + LAST_DAY_OFFSET)));
    let mut titles = Titles::default();
    for row in rows {
        if row.is_comment() {
            report_comment(row, aliases);
            continue;
        }
        // A row with nothing like an address is a title at the top, and a mistake further down.
        if !row.has_at_sign() && !has_mistyped_target(row, alias_column) {
            // The row may be an alias whose targets are missing. Recording its name keeps the
            // import from deleting the existing entry of that alias.
            aliases.record_refused_alias(row.cell(alias_column));
            titles.add(row.number, &row.text(", "), &mut aliases.report);
            continue;
        }

        titles.report_as_titles(&mut aliases.report);
        if row.cell(alias_column).contains('@')
            && let Err(why) = aliases.parse_name(row.cell(alias_column))
        {
            let hint =
                "if the aliases are not in the first column, add a heading such as targets, alias";
            aliases.refuse(
                row.number,
                row.cell(alias_column),
                vec![why.to_string(), hint.to_owned()],
            );
            continue;
        }
        let cells = guess_cells(row, alias_column, aliases);
        add(row.number, &cells, order, aliases);
    }
    titles.report_as_invalid(&mut aliases.report);
}

fn has_mistyped_target(row: &Row, alias_column: usize) -> bool {
    row.filled_cells().any(|(column, cell)| column > alias_column && is_mistyped_address(cell))
}

/// Returns the leftmost column that has content in any row with an address.
fn first_used_column(rows: &[Row]) -> usize {
    rows.iter()
        .filter(|row| row.has_at_sign())
        .filter_map(|row| row.filled_cells().next())
        .map(|(column, _)| column)
        .min()
        .unwrap_or_default()
}

/// Sorts the cells after the alias by what they look like.
fn guess_cells<'a>(row: &'a Row, alias_column: usize, aliases: &mut Collector<'_>) -> Cells<'a> {
    let mut cells = Cells { alias: row.cell(alias_column), ..Cells::default() };
    for (column, cell) in row.filled_cells().filter(|(column, _)| *column > alias_column) {
        if looks_like_target(cell, &cells) {
            cells.targets.push(cell);
        } else if is_date(cell) && column == alias_column + LAST_DAY_OFFSET {
            cells.until = cell;
        } else {
            if is_date(cell) || cell.contains('@') {
                let text = format!(
                    "{} is taken for a note; name the columns in a first row, such as alias, targets, until",
                    quoted(cell)
                );
                aliases.report.add(row.number, RowStatus::Used, text);
            }
            cells.notes.push(cell);
        }
    }
    cells
}

/// Whether a cell is meant as a target, given the `earlier` cells of its row. A faulty address also
/// counts, so that it is reported as a mistake.
///
/// The exceptions are cells that may well be notes: `ask anna@example.org first` after a target,
/// and a word such as `example.org` after another note.
fn looks_like_target(cell: &str, earlier: &Cells<'_>) -> bool {
    if targets(cell).is_ok() {
        return true;
    }
    let may_be_note = !earlier.targets.is_empty() && cell.contains(' ');
    if cell.contains('@') && !may_be_note {
        return true;
    }
    is_mistyped_address(cell) && earlier.notes.is_empty()
}

fn report_comment(row: &Row, aliases: &mut Collector<'_>) {
    let text = format!("{} is a comment, because it begins with #", quoted(&row.text(", ")));
    aliases.report.add(row.number, RowStatus::Skipped, text);
}

/// Adds the alias of a row, or reports all its mistakes.
fn add(row: usize, cells: &Cells<'_>, order: DateOrder, aliases: &mut Collector<'_>) {
    let mut faults = Vec::new();
    let mut alias = Alias { row, note: one_line(&cells.notes.join("\n")), ..Alias::default() };
    match aliases.parse_name(cells.alias) {
        _ if cells.alias.is_empty() => {
            faults.push("expected an alias, found an empty cell".to_owned())
        }
        Ok(name) => alias.name = name.to_lowercase(),
        Err(error) => faults.push(error.to_string()),
    }

    for cell in &cells.targets {
        match targets(cell) {
            Ok(more) => alias.targets.extend(more),
            Err(more) => faults.extend(more),
        }
    }
    if cells.targets.is_empty() {
        faults.push(format!("{} has no address to forward to", quoted(cells.alias)));
    }

    if !cells.until.is_empty() {
        match order.read(cells.until) {
            Ok(date) => alias.until = Some(date),
            Err(error) => faults.push(error.to_string()),
        }
    }
    // The table stores the last day and the note in one comment, `# until=2027-01-31 note`. A note
    // that begins in this way could later be read as the last day.
    if alias.until.is_none() && alias.note.starts_with(UNTIL) {
        faults
            .push(format!("a note cannot begin with {UNTIL}; put the date into the column until"));
    }

    if faults.is_empty() { aliases.add(alias) } else { aliases.refuse(row, cells.alias, faults) }
}
