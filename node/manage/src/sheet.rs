//! Tables as spreadsheets save them (CSV, RFC 4180).

use csv::{ReaderBuilder, Terminator, WriterBuilder};

/// A cell that begins with one of these is a formula for a spreadsheet.
const FORMULA: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];

/// Prefix that prevents CSV injection: spreadsheets show the rest of the cell as text.
const TEXT: char = '\'';

/// Rows of a file that people upload. A whole university has fewer people.
const ROWS_MAX: usize = 500_000;

/// Cells of such a file. Each takes memory, even if it is empty. Address books have about a hundred in each row.
const CELLS_MAX: usize = 5_000_000;

/// Mistakes after which a file is not read any further.
pub(crate) const MISTAKES_MAX: usize = 1_000;

/// Checks that an uploaded text or spreadsheet is not absurdly long.
///
/// # Errors
/// A text that names the limit that was exceeded.
pub(crate) fn check_size(text: &str) -> Result<(), String> {
    let count = |marks: &[u8]| text.bytes().filter(|byte| marks.contains(byte)).count();
    let (rows, cells) = (count(b"\n").max(count(b"\r")), count(b",;\t"));
    match (rows > ROWS_MAX, cells > CELLS_MAX) {
        (true, _) => Err(format!("expected at most {ROWS_MAX} rows, found {rows}: split the file")),
        (_, true) => Err(format!(
            "expected at most {CELLS_MAX} cells, found {cells}: remove the columns that are not needed"
        )),
        _ => Ok(()),
    }
}

/// Formats rows. No cell begins a formula.
pub(crate) fn write<'a>(rows: impl IntoIterator<Item = Vec<&'a str>>) -> String {
    let mut writer =
        WriterBuilder::new().flexible(true).terminator(Terminator::CRLF).from_writer(Vec::new());
    for row in rows {
        let safe = |cell: &str| match cell.starts_with(FORMULA) {
            true => format!("{TEXT}{cell}"),
            false => cell.to_owned(),
        };
        // Writing to memory cannot fail.
        let _ = writer.write_record(row.into_iter().map(safe));
    }
    String::from_utf8(writer.into_inner().unwrap_or_default()).unwrap_or_default()
}

/// Reads rows whose cells are separated by commas, semicolons or tabs: the first line decides.
///
/// # Errors
/// The line that cannot be read, or the file is too long.
pub(crate) fn read(text: &str) -> Result<Vec<Vec<String>>, String> {
    check_size(text)?;
    let first = text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let count = |mark: char| first.matches(mark).count();
    let mark = [',', ';', '\t'].into_iter().max_by_key(|mark| (count(*mark), *mark != ','));
    let delimiter = u8::try_from(mark.unwrap_or(',')).unwrap_or(b',');
    let mut reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .from_reader(text.as_bytes());
    let cell = |cell: &str| {
        let inner = cell.strip_prefix(TEXT).filter(|inner| inner.starts_with(FORMULA));
        inner.unwrap_or(cell).trim().to_owned()
    };
    let row = |row: Result<csv::StringRecord, csv::Error>| {
        row.map(|row| row.iter().map(cell).collect()).map_err(|error| error.to_string())
    };
    reader.records().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_are_written_as_text_and_read_back() {
        let rows = vec![
            vec!["alias", "targets"],
            vec!["-x", "=cmd|' /C calc'!A0"],
            vec!["a", "b@x.example, \"c\"\nd"],
            vec!["'quoted'", "+44"],
        ];
        let text = write(rows.clone());
        for line in text.lines().flat_map(|line| line.split(',')) {
            assert!(!line.trim_start_matches('"').starts_with(['=', '+', '-', '@']), "{text}");
        }
        assert_eq!(read(&text).unwrap(), rows);
    }

    #[test]
    fn separators_of_other_countries_are_known() {
        assert_eq!(read("a;b, c\r\nd;e\r\n").unwrap(), [["a", "b, c"], ["d", "e"]]);
        assert_eq!(read("a\tb\n").unwrap(), [["a", "b"]]);
        assert_eq!(read("a@x.example\nb@x.example").unwrap().len(), 2);
        assert!(read("").unwrap().is_empty());
    }
}
