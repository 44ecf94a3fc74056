//! Reads people from the rows of a spreadsheet or an address book. The heading says which column
//! has their addresses.

use std::collections::HashSet;

use ppsw_mail::AddrSpec;

use super::{
    collector::Collector,
    status::{self, StatusColumns},
    torn,
};
use crate::{
    delimited::Row,
    heading::{self, MAIL, Names},
    report::{RowStatus, quoted},
    scan::{Mailbox, Scan},
};

/// Names of a column that may have mail addresses, but also postal ones or names.
const VAGUE: [&str; 8] = [
    "address",
    "addresses",
    "adresse",
    "member",
    "members",
    "subscriber",
    "subscribers",
    "recipient",
];

const FULL_NAME: [&str; 5] = ["name", "fullname", "displayname", "realname", "gecos"];
const GIVEN_NAME: [&str; 5] = ["firstname", "givenname", "forename", "vorname", "prénom"];
const FAMILY_NAME: [&str; 5] = ["lastname", "familyname", "surname", "nachname", "nom"];

/// Columns with addresses that are considered. Address books have three or four.
const ADDRESS_COLUMNS_MAX: usize = 16;

/// The indexes of the columns, by their meaning.
pub(super) struct Columns {
    /// The columns with addresses. In each row, the first one with content is used.
    addresses: Vec<usize>,
    /// The columns that are joined to form the person's name.
    name: Vec<usize>,
    /// Outlook's "E-mail Display Name", which has the real address of an Exchange contact.
    display: Option<usize>,
    status: StatusColumns,
}

impl Columns {
    /// Returns `None` unless a column has mail addresses.
    pub(super) fn recognize(names: &Names, below: &[Row]) -> Option<Self> {
        let display = names.preferred_column(&["emaildisplayname"]);
        let mut addresses = names.columns_named(&MAIL);
        addresses.truncate(ADDRESS_COLUMNS_MAX);
        if addresses.is_empty() {
            // Take the first column with a name such as "College e-mail". A second one may be that
            // of a parent or a supervisor.
            let mut likely = names
                .columns_named(&VAGUE)
                .into_iter()
                .chain(names.matching(|name| name.contains("mail")));
            addresses.push(likely.find(|column| has_addresses(below, *column))?);
        }

        let mut name: Vec<usize> =
            [names.preferred_column(&GIVEN_NAME), names.preferred_column(&FAMILY_NAME)]
                .into_iter()
                .flatten()
                .collect();
        if name.len() < 2 {
            name.extend(names.preferred_column(&FULL_NAME));
        }
        Some(Self { addresses, name, display, status: StatusColumns::recognize(names) })
    }
}

fn has_addresses(rows: &[Row], column: usize) -> bool {
    rows.iter().take(heading::HEADING_SEARCH_ROWS).any(|row| row.cell(column).contains('@'))
}

/// Whether a line is the heading of a single column.
pub(super) fn is_heading(line: &str) -> bool {
    let rows = [Row { number: 1, cells: vec![line.to_owned()] }];
    heading::find(&rows, |names, _| {
        names.preferred_column(&MAIL).or_else(|| names.preferred_column(&VAGUE))
    })
    .is_some()
}

/// Adds the people of a sheet. Without a heading, all cells are searched for addresses.
pub(super) fn read(rows: &[Row], people: &mut Collector) {
    let Some((at, columns)) = heading::find(rows, Columns::recognize) else {
        for row in rows {
            people.add_row(row.number, &row.text("\t"), "");
        }
        return;
    };

    heading::report_titles(&rows[..at], &mut people.report);
    let heading = &rows[at];
    // Exports of several pages repeat their heading.
    for row in rows[at + 1..].iter().filter(|row| row.cells != heading.cells) {
        if row.is_comment() {
            let text =
                format!("{} is a comment, because it begins with #", quoted(&row.text(", ")));
            people.report.add(row.number, RowStatus::Skipped, text);
        } else {
            add_person(row, heading, &columns, people);
        }
    }
}

/// Adds the person in a row, unless it has no usable address, or says that they should get no mail.
fn add_person(row: &Row, heading: &Row, columns: &Columns, people: &mut Collector) {
    let parts = columns.name.iter().map(|column| row.cell(*column)).filter(|part| !part.is_empty());
    let name = parts.collect::<Vec<_>>().join(" ");
    let Some(mut column) =
        columns.addresses.iter().copied().find(|column| !row.cell(*column).is_empty())
    else {
        let column_title =
            quoted(columns.addresses.first().map_or("", |column| heading.cell(*column)));
        let text =
            format!("{} has no address in the column {column_title}", quoted(&row.text(", ")));
        return people.report.add(row.number, RowStatus::Skipped, text);
    };
    if let Some(status_column) = columns.status.column_forbidding_mail(row) {
        let state = format!("{}: {}", heading.cell(status_column), row.cell(status_column));
        let text = status::explanation(row.cell(column), &state);
        return people.report.add(row.number, RowStatus::Skipped, text);
    }

    // A separator in an address moves its end into the next cell.
    if let Some(torn) = torn::in_domain(row.cell(column), row.cell(column + 1)) {
        if torn.is_certain {
            return people.report.add(row.number, RowStatus::Invalid, torn.explanation());
        }
        // A doubtful case is reported only if the row is wider than the heading.
        if row.filled_cells().any(|(column, _)| column >= heading.cells.len()) {
            people.report.add(row.number, RowStatus::Used, torn.explanation());
        }
    }

    if is_exchange_address(row.cell(column)) {
        let Some(display) = columns.display.filter(|column| row.cell(*column).contains('@')) else {
            let text = format!(
                "{} has only an internal Exchange address; enter the mail address instead",
                quoted(&name)
            );
            return people.report.add(row.number, RowStatus::Invalid, text);
        };
        column = display;
    }

    let cell = row.cell(column);
    let added = if Some(column) == columns.display {
        let found = Scan::new(cell).found;
        let field = found.first().map_or(cell, |mailbox| mailbox.address.as_str());
        people.add_field(row.number, field, &name)
    } else {
        people.add_field(row.number, cell, &name)
    };
    report_other_addresses(row, heading, column, &added, people);
}

/// Whether a cell has an X.500 name, by which Exchange knows its own users.
fn is_exchange_address(cell: &str) -> bool {
    cell.starts_with("/o=") || cell.starts_with("/O=")
}

fn address_key(mailbox: &Mailbox) -> String {
    AddrSpec::new(&mailbox.address).key()
}

/// Reports the cells of a row that have addresses other than those `added` from `column`.
fn report_other_addresses(
    row: &Row,
    heading: &Row,
    column: usize,
    added: &[Mailbox],
    people: &mut Collector,
) {
    let used: HashSet<String> = added.iter().map(address_key).collect();
    for (other, cell) in
        row.filled_cells().filter(|(other, cell)| *other != column && cell.contains('@'))
    {
        let found = Scan::new(cell).found;
        if let Some(unused) = found.iter().find(|mailbox| !used.contains(&address_key(mailbox))) {
            let address = quoted(&unused.address);
            let column_title = quoted(heading.cell(column));
            let text = format!(
                "{address} in column {} is left out, because the column {column_title} is used",
                other + 1
            );
            people.report.add(row.number, RowStatus::Used, text);
        }
    }
}
