//! Reads the cells of an Excel workbook (Office Open XML, ECMA-376). Formulas are not run: their
//! last results are used.
//!
//! A workbook is a ZIP archive of XML *parts*. `workbook.xml` lists the sheets, and a part with
//! relationships gives their paths. A cell is written like `<c r="B3" t="s" s="1"><v>7</v></c>`,
//! with its position `r`, its type `t`, its style `s` and its value `v`. The value of a text is
//! usually an index into `sharedStrings.xml`. A date is a number of days, and only its style in
//! `styles.xml` tells it from other numbers.

use std::collections::HashMap;

use jiff::{
    Span,
    civil::{Date, date},
};
use ppsw_documents::{
    xml::{Attributes, Event, Reader},
    zip::Archive,
};

use crate::{
    delimited::{CELLS_MAX, Row, visible},
    error::ImportError,
    report::{Report, RowStatus, quoted},
};

/// The ids of the built-in number formats that show a date.
const DATE_FORMATS: [usize; 5] = [14, 15, 16, 17, 22];

/// Returns the rows of the first visible sheet that has addresses, and reports the other sheets
/// that have some.
pub(crate) fn read(
    file: &[u8],
    rows_max: usize,
    report: &mut Report,
) -> Result<Vec<Row>, ImportError> {
    let mut archive = Archive::open(file)?;
    let Some(workbook_xml) = archive.text("xl/workbook.xml")? else {
        return Err(ImportError::Format(describe_other_format(&archive)));
    };
    let paths = part_paths(&archive.text("xl/_rels/workbook.xml.rels")?.unwrap_or_default())?;
    let properties = Reader::new(&workbook_xml).find("workbookPr")?;
    let is_1904 = properties.is_some_and(|properties| properties.is_set("date1904"));
    let mut book = Workbook {
        strings: shared_strings(&archive.text("xl/sharedStrings.xml")?.unwrap_or_default())?,
        date_styles: date_styles(&archive.text("xl/styles.xml")?.unwrap_or_default())?,
        // Excel has two date systems. In the usual one, day 1 is 1 January 1900, but it also counts
        // a 29 February 1900, which did not exist. Starting a day early, on 30 December, gives the
        // right result for all later dates.
        epoch: if is_1904 { date(1904, 1, 1) } else { date(1899, 12, 30) },
        cell_count: 0,
        rows_max,
        archive,
    };
    choose_sheet(&mut book, &workbook_xml, &paths, report)
}

/// Reads each sheet that `workbook_xml` lists, and returns the rows of the one to import.
fn choose_sheet(
    book: &mut Workbook<'_>,
    workbook_xml: &str,
    paths: &HashMap<String, String>,
    report: &mut Report,
) -> Result<Vec<Row>, ImportError> {
    // Until a sheet with addresses turns up, the first visible one with content is the fallback.
    let mut chosen: Option<Vec<Row>> = None;
    let mut chosen_has_addresses = false;
    let mut sheets = Reader::new(workbook_xml);
    while let Some(sheet) = sheets.find("sheet")? {
        let content =
            book.sheet_xml(&sheet, paths)?.ok_or(ImportError::Damaged("a sheet is missing"))?;
        let name = quoted(&sheet.get("name").unwrap_or_default());
        let Sheet { rows, hides_rows } = book.read_sheet(&content)?;

        let has_addresses = rows.iter().any(Row::has_at_sign);
        let is_hidden = sheet.get("state").is_some_and(|state| state != "visible");
        if !has_addresses {
            if !is_hidden && chosen.as_ref().is_none_or(Vec::is_empty) {
                chosen = Some(rows);
            }
        } else if is_hidden || chosen_has_addresses {
            let text = format!(
                "the sheet {name} has addresses, but only the first visible sheet with addresses is read"
            );
            report.add(None, RowStatus::Skipped, text);
        } else {
            if hides_rows {
                report.add(
                    None,
                    RowStatus::Used,
                    format!("the sheet {name} has hidden or filtered rows, which are read too"),
                );
            }
            chosen = Some(rows);
            chosen_has_addresses = true;
        }
    }
    chosen.ok_or(ImportError::Damaged("it has no visible sheet"))
}

/// Says what an archive without a workbook seems to be.
fn describe_other_format(archive: &Archive<'_>) -> &'static str {
    if archive.has("content.xml") {
        "an OpenDocument file"
    } else if archive.has("word/document.xml") {
        "a Word document"
    } else if archive.has("xl/workbook.bin") {
        "a binary workbook (.xlsb)"
    } else {
        "a ZIP archive without a workbook"
    }
}

/// Returns the paths of the workbook's parts by their ids.
fn part_paths(relationships: &str) -> Result<HashMap<String, String>, ImportError> {
    let mut paths = HashMap::new();
    let mut reader = Reader::new(relationships);
    while let Some(relationship) = reader.find("Relationship")? {
        let Some(target) = relationship.get("Target") else { continue };
        // A target is either absolute within the archive, or relative to the folder of
        // `workbook.xml`, like `worksheets/sheet1.xml`.
        let path = target.strip_prefix('/').map_or_else(|| format!("xl/{target}"), str::to_owned);
        paths.extend(relationship.get("Id").map(|id| (id, path)));
    }
    Ok(paths)
}

/// Collects the value of a cell or a shared string, which may consist of several runs.
///
/// A *run* is a stretch of text with its own formatting. An address that is partly bold, for
/// example, arrives in several `t` elements, which have to be joined.
#[derive(Default)]
struct Value {
    text: String,
    /// Whether the reader is within an element whose text belongs to the value.
    is_open: bool,
    /// Within a reading aid for Japanese, which is not part of the text.
    is_phonetic: bool,
}

impl Value {
    fn add(&mut self, event: Event<'_, '_>) {
        match event {
            Event::Start("t" | "v", _) => self.is_open = !self.is_phonetic,
            Event::End("t" | "v") => self.is_open = false,
            Event::Start("rPh", _) => self.is_phonetic = true,
            Event::End("rPh") => self.is_phonetic = false,
            Event::Text(text) if self.is_open => self.text.push_str(&text),
            _ => {}
        }
    }

    fn take(&mut self) -> String {
        let text = std::mem::take(&mut self.text);
        // Excel writes the carriage return of a line break in this way.
        visible(&text).replace("_x000D_", "").trim().to_owned()
    }
}

/// Reads the texts to which cells refer by number.
fn shared_strings(document: &str) -> Result<Vec<String>, ImportError> {
    let mut all = Vec::new();
    let mut value = Value::default();
    let mut reader = Reader::new(document);
    while let Some(event) = reader.read()? {
        match event {
            Event::End("si") if all.len() == CELLS_MAX => {
                return Err(ImportError::Cells(CELLS_MAX));
            }
            Event::End("si") => all.push(value.take()),
            event => value.add(event),
        }
    }
    Ok(all)
}

/// Returns for the id of each known number format whether it shows a date.
fn date_formats(document: &str) -> Result<HashMap<usize, bool>, ImportError> {
    // A workbook may add formats, and redefine the built-in ones.
    let mut is_date_format = HashMap::from(DATE_FORMATS.map(|id| (id, true)));
    let mut reader = Reader::new(document);
    while let Some(format) = reader.find("numFmt")? {
        if let Some(code) = format.get("formatCode")
            && let Some(id) = format.number("numFmtId")
        {
            let code = code.to_lowercase();
            // The code is a pattern such as `dd/mm/yyyy`. `mm` alone does not show a date, because
            // it also stands for the minutes in `hh:mm`.
            is_date_format.insert(id, ["yy", "mmm", "dd"].iter().any(|part| code.contains(part)));
        }
    }
    Ok(is_date_format)
}

/// Returns for each style whether it shows numbers as dates.
fn date_styles(document: &str) -> Result<Vec<bool>, ImportError> {
    let is_date_format = date_formats(document)?;
    let mut styles = Vec::new();
    let mut reader = Reader::new(document);
    // Skip to the styles of cells, each of which is an `xf` element.
    reader.find("cellXfs")?;
    while let Some(event) = reader.read()? {
        match event {
            Event::Start("xf", style) => {
                let is_date = style.number("numFmtId").and_then(|id| is_date_format.get(&id));
                styles.push(is_date == Some(&true));
            }
            Event::End("cellXfs") => break,
            _ => {}
        }
    }
    Ok(styles)
}

/// The data that all sheets of a workbook share.
struct Workbook<'a> {
    archive: Archive<'a>,
    /// The shared strings, to which cells refer by index.
    strings: Vec<String>,
    /// For each style, whether it shows numbers as dates.
    date_styles: Vec<bool>,
    /// The day from which dates are counted.
    epoch: Date,
    /// Cells of all sheets so far, including the empty ones before a cell with content.
    cell_count: usize,
    rows_max: usize,
}

struct Sheet {
    rows: Vec<Row>,
    /// Excel does not show some of these rows.
    hides_rows: bool,
}

impl Workbook<'_> {
    /// Returns the part to which a `sheet` element refers, if the archive has it.
    fn sheet_xml(
        &mut self,
        sheet: &Attributes<'_>,
        paths: &HashMap<String, String>,
    ) -> Result<Option<String>, ImportError> {
        let Some(id) = sheet.get("id") else { return Ok(None) };
        let Some(path) = paths.get(&id) else { return Ok(None) };
        Ok(self.archive.text(path)?)
    }

    /// Reads the rows with content from the XML of a sheet.
    fn read_sheet(&mut self, sheet: &str) -> Result<Sheet, ImportError> {
        let mut rows = Vec::new();
        let mut row = Row::default();
        let mut value = Value::default();
        let mut open_cell = None;
        let mut next_column = 0;
        let mut is_row_hidden = false;
        let mut hides_rows = false;
        let mut in_sheet_data = false;
        let mut reader = Reader::new(sheet);
        while let Some(event) = reader.read()? {
            match event {
                Event::Start("sheetData", _) => in_sheet_data = true,
                Event::End("sheetData") => in_sheet_data = false,
                Event::Start("row", attributes) => {
                    row.number =
                        attributes.number("r").unwrap_or_else(|| row.number.saturating_add(1));
                    is_row_hidden = attributes.is_set("hidden");
                    next_column = 0;
                }
                Event::End("row") if !row.cells.is_empty() => {
                    if rows.len() == self.rows_max {
                        return Err(ImportError::Rows(self.rows_max));
                    }
                    hides_rows |= is_row_hidden;
                    rows.push(Row { number: row.number, cells: std::mem::take(&mut row.cells) });
                }
                Event::Start("c", attributes) => open_cell = Some(attributes),
                Event::End("c") => {
                    let Some(attributes) = open_cell.take() else { continue };
                    let column = attributes
                        .get("r")
                        .and_then(|name| column_index(&name))
                        .unwrap_or(next_column);
                    next_column = column + 1;
                    let text = self.cell_text(attributes, value.take())?;
                    self.put_cell(&mut row, column, text)?;
                }
                event if open_cell.is_some() => value.add(event),
                _ => {}
            }
        }
        // The XML reader does not complain about elements that are still open at the end. Without
        // this check, a truncated sheet would be imported with its last rows missing.
        if in_sheet_data {
            Err(ImportError::Damaged("a sheet is incomplete"))
        } else {
            Ok(Sheet { rows, hides_rows })
        }
    }

    /// Adds a cell to a row, after empty ones for the columns that the file has left out.
    fn put_cell(&mut self, row: &mut Row, column: usize, text: String) -> Result<(), ImportError> {
        if text.is_empty() {
            return Ok(());
        }
        let Some(gap) = column.checked_sub(row.cells.len()) else {
            return Err(ImportError::Damaged("the cells of a row are out of order"));
        };
        // The empty cells count too, because they take memory: a single cell in the column `XFD`
        // needs more than 16,000 of them.
        self.cell_count += gap + 1;
        if self.cell_count > CELLS_MAX {
            return Err(ImportError::Cells(CELLS_MAX));
        }
        row.cells.resize(column, String::new());
        row.cells.push(text);
        Ok(())
    }

    /// Returns the text of a cell with this value.
    fn cell_text(&mut self, cell: Attributes<'_>, value: String) -> Result<String, ImportError> {
        let is_date =
            cell.number("s").is_some_and(|style| self.date_styles.get(style) == Some(&true));
        match cell.get("t").as_deref() {
            // The type `s` is a shared string, and `n`, the default, is a number.
            Some("s") if !value.is_empty() => {
                let text = value.parse().ok().and_then(|number: usize| self.strings.get(number));
                let text = text.ok_or(ImportError::Damaged("the text of a cell is missing"))?;
                // Many cells can refer to one long text, so a small file could fill the memory.
                // Each copy therefore counts towards the limit on the archive's unpacked size.
                self.archive.charge_budget(text.len())?;
                Ok(text.clone())
            }
            None | Some("n") if is_date => match self.parse_date(&value) {
                Some(date) => Ok(date.to_string()),
                None => Ok(value),
            },
            _ => Ok(value),
        }
    }

    /// Reads a number of days since the epoch. Its fraction is the time of day, which is ignored.
    fn parse_date(&self, number: &str) -> Option<Date> {
        let days: i32 = number.split('.').next()?.parse().ok()?;
        let span = Span::new().try_days(days).ok()?;
        self.epoch.checked_add(span).ok()
    }
}

/// Returns the column of a cell: 0 for `A12`, 25 for `Z12`, and 27 for `AB12`.
fn column_index(name: &str) -> Option<usize> {
    let letters = name.bytes().take_while(u8::is_ascii_uppercase).take(4);
    let mut number = 0_usize;
    for letter in letters {
        number = number * 26 + usize::from(letter - b'A') + 1;
    }
    number.checked_sub(1)
}
