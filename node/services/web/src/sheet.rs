//! Exports tables for spreadsheets (CSV, RFC 4180).

use csv::{Terminator, WriterBuilder};

use crate::{document::Document, entry::Entry, person};

/// A cell that begins with one of these is a formula for a spreadsheet.
const FORMULA_STARTS: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];

/// Prefix that prevents CSV injection: spreadsheets show the rest of the cell as text.
const TEXT_PREFIX: char = '\'';

/// The program that opens an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// It needs a byte order mark to recognize UTF-8, and people want to see names in it.
    Spreadsheet,
    /// It uses a token, and relies on the documented columns.
    Script,
}

/// Formats the table with this name.
pub(crate) fn export(table: &str, document: &Document, reader: Reader) -> String {
    let text = if table == "aliases" {
        let heading = ["alias", "targets", "note", "until"].map(str::to_owned).to_vec();
        let rows = document.entries().into_iter().map(|(_, line)| alias_row(line));
        to_csv(std::iter::once(heading).chain(rows))
    } else {
        to_csv(person::active(document).into_iter().map(|person| match reader {
            Reader::Spreadsheet if !person.name.is_empty() => {
                vec![person.key.to_owned(), person.name.to_owned()]
            }
            _ => vec![person.key.to_owned()],
        }))
    };
    if reader == Reader::Spreadsheet { format!("\u{feff}{text}") } else { text }
}

fn alias_row(line: &str) -> Vec<String> {
    let Entry { alias, targets, note, until } = Entry::read(line);
    vec![alias, targets, note, until.map(|date| date.to_string()).unwrap_or_default()]
}

fn escape_formula(cell: String) -> String {
    if cell.starts_with(FORMULA_STARTS) { format!("{TEXT_PREFIX}{cell}") } else { cell }
}

/// Formats rows as CSV, such that no cell is taken for a formula.
fn to_csv(rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut writer =
        WriterBuilder::new().flexible(true).terminator(Terminator::CRLF).from_writer(Vec::new());
    for row in rows {
        // Writing to memory cannot fail.
        let _ = writer.write_record(row.into_iter().map(escape_formula));
    }
    String::from_utf8(writer.into_inner().unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use ppsw_policy::tables::line::Kind;
    use ppsw_spreadsheets::Author;

    use super::*;

    #[test]
    fn exports_begin_no_formula_and_are_read_back() {
        let text = "-x: a@x.example, b@x.example  # =cmd|' /C calc'!A0\ny: c@x.example  # until=2027-01-31 \"Zoë\", +44\n";
        let file = export("aliases", &Document::parse(Kind::Aliases, text), Reader::Spreadsheet);
        assert!(
            file.starts_with("\u{feff}alias,")
                && file.contains("\r\n'-x,")
                && file.contains(",'=cmd"),
            "{file}"
        );
        assert_eq!(
            ppsw_spreadsheets::aliases(file.as_bytes(), "d.example", Author::Manager)
                .unwrap()
                .text(),
            text
        );

        let text = "a@x.example  # Lee, Zoë\nb@x.example\n";
        let document = Document::parse(Kind::List, text);
        let file = export("members", &document, Reader::Spreadsheet);
        assert_eq!(
            ppsw_spreadsheets::people(file.as_bytes(), Author::Manager).unwrap().text(),
            text
        );
        assert_eq!(export("members", &document, Reader::Script), "a@x.example\r\nb@x.example\r\n");
    }
}
