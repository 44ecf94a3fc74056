//! Parses table files. The path of a file decides whether it is a map, a list or a pattern table.
//!
//! A fault is either an error, which keeps the table from loading, or a doubt, which is stored with
//! the table and reported when it is checked. Doubts exist because a table that an earlier version
//! has accepted must still load after an upgrade. So a fault is only a doubt where earlier versions
//! read the text differently: in a line that is not *plain*, or in an *ambiguous* file, such as one
//! with another encoding or with Unicode blanks.
//!
//! In this file, an "earlier version" is always a release of the program, and not a state of the
//! configuration. A line is plain if all releases read it alike. For example, `anna: a@x` is plain,
//! but `anna :a@x` is not, because earlier ones misread the blank before the colon. See
//! [`is_plain`] for the other cases.

use std::{borrow::Cow, cell::OnceCell, collections::BTreeMap};

use super::{
    Entries, List, Parsed, Table, TableError,
    line::{self, Kind, net, place},
    map::{Keys, Map},
    patterns::Patterns,
    plain::{is_plain, is_unicode_blank},
};
use crate::{
    files::{self, POLICY},
    limits,
};

/// The line number of an error that concerns a file as a whole.
const WHOLE_FILE: usize = 0;

/// Parses all files except the policy.
pub(super) fn tables(files: &BTreeMap<String, Vec<u8>>) -> Result<Vec<Parsed>, Vec<TableError>> {
    let mut tables = Vec::new();
    let mut errors = Vec::new();
    for (path, content) in files.iter().filter(|(path, _)| *path != POLICY) {
        match Parsed::of(path, content) {
            Ok(table) => tables.push(table),
            Err(file_errors) => errors.extend(file_errors),
        }
    }
    if errors.is_empty() {
        return Ok(tables);
    }
    errors.truncate(limits::CONFIGURATION_ERRORS_MAX);
    Err(errors)
}

/// Parses one file. Returns the name of the table and its content.
pub(super) fn file(path: &str, content: &[u8]) -> Result<(Box<str>, Table), Vec<TableError>> {
    let mut parser =
        FileParser { path, is_ambiguous: false, errors: Vec::new(), doubts: Vec::new() };
    match parser.parse(content) {
        Some((name, entries)) if parser.errors.is_empty() => {
            Ok((name, Table { entries, doubts: parser.doubts.into() }))
        }
        _ => Err(parser.errors),
    }
}

/// Whether a text may be the name of a table's file, or of a directory above it.
fn is_valid_name(name: &str) -> bool {
    !name.starts_with('.')
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
}

/// The format of a file, which follows from its path.
#[derive(Clone, Copy)]
enum Format {
    Lines(Kind),
    /// A pattern table, whose lines cannot be read one by one.
    Patterns,
}

/// An entry with its continuation lines, but without comments and surrounding blanks.
struct ContentLine<'t> {
    number: usize,
    content: Cow<'t, str>,
}

/// The original lines of a file.
struct OriginalLines<'t> {
    text: &'t str,
    kind: Kind,
    /// Filled on first use, because most tables never need it.
    lines: OnceCell<Vec<&'t str>>,
}

impl OriginalLines<'_> {
    /// Whether earlier versions of the program read this line in the same way.
    fn is_plain(&self, line: usize) -> bool {
        let lines = self.lines.get_or_init(|| self.text.lines().collect());
        let line = line.checked_sub(1).and_then(|at| lines.get(at));
        line.is_some_and(|line| is_plain(line.trim_end(), self.kind))
    }
}

/// A file that is being parsed, with the faults found so far.
struct FileParser<'a> {
    path: &'a str,
    /// Earlier versions may have read some lines differently, and such a table may be stored. So
    /// errors in these lines must not prevent it from loading.
    is_ambiguous: bool,
    errors: Vec<TableError>,
    /// The line number and the warning for each line that may not mean what its author intended.
    doubts: Vec<(usize, String)>,
}

impl<'a> FileParser<'a> {
    /// Returns the table's name and entries. If there are none, `errors` contains the reason.
    fn parse(&mut self, content: &[u8]) -> Option<(Box<str>, Entries)> {
        let (name, format) = self.name_and_format()?;
        let text = match files::text(content) {
            Ok(text) => text,
            Err(error) => {
                self.error(error.line, error.what);
                return None;
            }
        };
        // The text differs from the file if decoding has converted UTF-16 or bare carriage returns,
        // or has removed a byte order mark or invisible characters.
        self.is_ambiguous =
            text.as_bytes() != content || (!text.is_ascii() && text.contains(is_unicode_blank));
        let entries = match format {
            Format::Lines(kind @ (Kind::Map | Kind::Aliases)) => {
                Entries::Map(self.parse_map(&text, kind))
            }
            Format::Lines(Kind::List) => Entries::List(self.parse_list(&text)),
            // Nothing is looked up in a history, so its lines are not kept in memory.
            Format::Lines(Kind::History) => Entries::List(self.parse_list("")),
            Format::Patterns => Entries::Patterns(self.parse_patterns(&text)),
        };
        Some((name.into(), entries))
    }

    fn error(&mut self, line: usize, what: impl Into<String>) {
        if self.errors.len() < limits::CONFIGURATION_ERRORS_MAX {
            self.errors.push(TableError { file: self.path.to_owned(), line, what: what.into() });
        }
    }

    fn doubt(&mut self, line: usize, what: impl Into<String>) {
        if self.doubts.len() < limits::CONFIGURATION_ERRORS_MAX {
            self.doubts.push((line, what.into()));
        }
    }

    /// Reports a line that is skipped: as a doubt in an ambiguous file, and otherwise as an error.
    fn skip_line(&mut self, number: usize, what: impl Into<String>) {
        if self.is_ambiguous {
            self.doubt(number, what);
        } else {
            self.error(number, what);
        }
    }

    /// Returns the table's name and format, or reports that its path is invalid.
    fn name_and_format(&mut self) -> Option<(&'a str, Format)> {
        if !self.path.split('/').all(is_valid_name) {
            self.error(
                WHOLE_FILE,
                "names of tables, domains and lists may contain only a-z, 0-9, `.`, `_` and `-`",
            );
            return None;
        }
        if self.path.strip_prefix("patterns/").is_some_and(|name| !name.contains('/')) {
            return Some((self.path, Format::Patterns));
        }
        let Some((name, kind)) = place(self.path) else {
            self.error(
                WHOLE_FILE,
                "not a valid path for a table; expected tables/NAME, patterns/NAME, users/NAME, \
                 domains/DOMAIN/{aliases,managers} or lists/NAME/{members,moderators,managers,settings,bans}",
            );
            return None;
        };
        Some((name, Format::Lines(kind)))
    }

    /// Parses lines that each have a key and a value, and reports duplicate keys.
    fn parse_map(&mut self, text: &str, kind: Kind) -> Map {
        let lines = self.content_lines(text, kind);
        let bytes = lines.iter().map(|line| line.content.len()).sum();
        let keys = if self.path.starts_with("tables/") { Keys::Domains } else { Keys::LocalParts };
        let mut map = Map::builder(keys, lines.len(), bytes);
        let original = OriginalLines { text, kind, lines: OnceCell::new() };
        for ContentLine { number: line, content } in lines {
            let (key, value) = line::split(&content);
            if key.is_empty() || key.len() > limits::TABLE_KEY_BYTES_MAX {
                let max = limits::TABLE_KEY_BYTES_MAX;
                let what = format!("expected a key of 1 to {max} bytes, then its value");
                self.skip_line(line, what);
                continue;
            }
            if let Some(c) = files::typographic_quote(key) {
                let what = format!("{key:?} has {c} in it; write plain quotation marks, or none");
                self.doubt(line, what);
            }
            // The number of lines is less than 2^32, because the size of the file is.
            let number = u32::try_from(line).unwrap_or(u32::MAX);
            if let Err(duplicate) = map.insert(key, value, number) {
                let what = format!("{key:?} is already in line {}; remove one", duplicate.first);
                // An earlier version may have seen two different keys here, and stored the table.
                // If the first line had an invisible character in its key, for example, lookups
                // found only the second. So a plain line replaces one that may have been misread,
                // and the upgrade does not change the answer. Otherwise the first line wins.
                let is_first_ambiguous =
                    self.is_ambiguous || !original.is_plain(duplicate.first as usize);
                if is_first_ambiguous && original.is_plain(line) {
                    map.replace(duplicate, value, number);
                }
                // The duplicate is an error only if earlier versions saw it too. `differs` means
                // that one of the lines spells the key differently from its stored form.
                if is_first_ambiguous || duplicate.differs || !original.is_plain(line) {
                    self.doubt(line, what);
                } else {
                    self.error(line, what);
                }
            }
        }
        let map = map.finish(net);
        self.check_host_bits(&map, &original);
        map
    }

    fn parse_list(&mut self, text: &str) -> List {
        let lines = self.content_lines(text, Kind::List);
        List {
            // The number of lines is less than 2^32, because the size of the file is.
            numbers: lines.iter().map(|line| line.number as u32).collect(),
            lines: lines.into_iter().map(|line| line.content.into_owned()).collect(),
        }
    }

    fn parse_patterns(&mut self, text: &str) -> Patterns {
        Patterns::parse(self.path, text).unwrap_or_else(|errors| {
            errors.iter().for_each(|(line, what)| self.error(*line as usize, what.to_string()));
            Patterns::default()
        })
    }

    /// Reports networks with bits set after their prefix, such as `10.0.0.1/8`.
    ///
    /// Only a map whose keys are all networks is checked. The map is complete by now, so the entry
    /// stays in it, and `skip_line` merely chooses between an error and a doubt.
    fn check_host_bits(&mut self, map: &Map, original: &OriginalLines<'_>) {
        if !map.is_nets() {
            return;
        }
        for entry in map.entries() {
            if let Some(net) = net(entry.key).filter(|net| net.trunc() != *net) {
                let what = format!("{} has host bits set; write {}", entry.key, net.trunc());
                let line = entry.line as usize;
                if original.is_plain(line) {
                    self.skip_line(line, what);
                } else {
                    self.doubt(line, what);
                }
            }
        }
    }

    /// Returns the lines with content and their numbers, without comments and surrounding blanks.
    fn content_lines<'t>(&mut self, text: &'t str, kind: Kind) -> Vec<ContentLine<'t>> {
        let mut entries: Vec<ContentLine<'t>> = Vec::new();
        // Other tables are edited line by line, so their entries cannot span lines. Nor can those of
        // an ambiguous file, which may have been stored with indented lines that were skipped.
        let may_continue = self.path.starts_with("tables/") && !self.is_ambiguous;
        for (number, line) in (1..).zip(text.lines()) {
            // An indented line continues the previous entry only if that ends with a comma.
            // Otherwise a line that is indented by mistake would silently become part of a value.
            let is_continuation = may_continue
                && line.starts_with([' ', '\t'])
                && entries.last().is_some_and(|previous| previous.content.ends_with(','));
            let continued = if is_continuation { entries.last_mut() } else { None };
            let rest = if is_continuation { line.trim_start() } else { line };
            let content = match line::content(rest, kind) {
                Ok("") => continue,
                Ok(content) => content,
                Err(what) => {
                    self.skip_line(number, what);
                    continue;
                }
            };
            let length =
                line.len() + continued.as_ref().map_or(0, |previous| previous.content.len());
            if length > limits::TABLE_LINE_BYTES_MAX {
                let max = limits::TABLE_LINE_BYTES_MAX;
                self.error(number, format!("{length} bytes; a line has at most {max}"));
            } else if let Some(character) = files::control(content) {
                self.skip_line(number, files::control_character(character));
            } else if let Some(previous) = continued {
                previous.content.to_mut().extend([" ", content]);
            } else if entries.len() >= limits::TABLE_ENTRIES_MAX {
                let max = limits::TABLE_ENTRIES_MAX;
                self.error(number, format!("a table has at most {max} entries"));
                break;
            } else {
                entries.push(ContentLine { number, content: content.into() });
            }
        }
        entries
    }
}
