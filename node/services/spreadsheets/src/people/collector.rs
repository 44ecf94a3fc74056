//! Builds a table of people, in which each address appears once.
//!
//! The readers of the file formats pass on as much as they know: a finished line, a field that is
//! meant for addresses, or a whole row of unknown columns. The latter two go through [`Scan`],
//! which may leave strays. In a field, these are mistakes, while in a row they may be the person's
//! name or state.

use std::collections::{HashMap, HashSet, hash_map::Entry};

use ppsw_mail::AddrSpec;

use super::{status, torn};
use crate::{
    error::ImportError,
    heading::Titles,
    report::{Report, RowStatus, quoted},
    scan::{Mailbox, Scan, is_mistyped_address, missing_domain_remark},
    table::{Author, Line, Table, one_line},
};

/// Longest name that is kept.
const NAME_CHARS_MAX: usize = 200;

pub(super) struct Collector {
    pub(super) author: Author,
    pub(super) report: Report,
    lines: Vec<Line>,
    /// The row in which each address first appears.
    row_by_address: HashMap<String, usize>,
    /// The rows without an address at the top of the file, which may be its titles.
    titles: Titles,
}

impl Collector {
    pub(super) fn new(author: Author, report: Report) -> Self {
        Self {
            author,
            report,
            lines: Vec::new(),
            row_by_address: HashMap::new(),
            titles: Titles::default(),
        }
    }

    /// Keeps a comment or an empty line.
    pub(super) fn keep(&mut self, row: usize, line: &str) {
        self.lines.push(Line { row, text: line.to_owned() });
    }

    /// Adds a person whose line is ready.
    pub(super) fn add_line(&mut self, row: usize, address: &str, line: &str) {
        self.titles.report_as_titles(&mut self.report);
        if self.row_by_address.len() > self.author.rows_max() {
            // `finish` will refuse the whole file.
            return;
        }
        match self.row_by_address.entry(AddrSpec::new(address).key()) {
            Entry::Occupied(first) => {
                let text = format!("{} is already in row {}", quoted(address), first.get());
                return self.report.add(row, RowStatus::Skipped, text);
            }
            Entry::Vacant(free) => free.insert(row),
        };

        self.report_if_unusual(row, address);
        self.keep(row, line);
    }

    /// Asks a manager to check an address with unusual characters in its local part.
    fn report_if_unusual(&mut self, row: usize, address: &str) {
        // Such an address is valid, but usually comes from a bullet or a wrong keyboard layout.
        let local = AddrSpec::new(address).local();
        let is_unusual =
            !local.is_ascii() || !local.starts_with(|c: char| c.is_ascii_alphanumeric());
        if is_unusual && self.author == Author::Manager {
            self.report.add(
                row,
                RowStatus::Used,
                format!("{} has unusual characters; check that it is right", quoted(address)),
            );
        }
    }

    /// Adds a person, whose name becomes the comment of their line.
    pub(super) fn add(&mut self, row: usize, address: &str, name: &str) {
        let name: String = one_line(name).chars().take(NAME_CHARS_MAX).collect();
        match name.trim_matches(['\'', ' ']) {
            "" => self.add_line(row, address, address),
            name => self.add_line(row, address, &format!("{address}  # {name}")),
        }
    }

    /// Scans a text, and reports the addresses that a mistyped dot may have [`torn`] in two, such
    /// as `bob@example.ac,uk`. Those that are certainly torn become faults.
    fn scan(&mut self, row: usize, text: &str) -> Scan {
        let mut scan = Scan::new(text);
        // A text without an address may be too long to be read.
        if scan.found.is_empty() {
            return scan;
        }

        let found: HashSet<&str> =
            scan.found.iter().map(|mailbox| mailbox.address.as_str()).collect();
        let mut certainly_torn = HashSet::new();
        for torn in torn::find(text).iter().filter(|torn| found.contains(torn.address)) {
            if torn.is_certain {
                certainly_torn.insert(torn.address);
                scan.faults.push(torn.explanation());
            } else {
                self.report.add(row, RowStatus::Used, torn.explanation());
            }
        }
        scan.found.retain(|mailbox| !certainly_torn.contains(mailbox.address.as_str()));
        scan
    }

    /// Adds everybody in a field that is meant for addresses. `name` is from another field. Returns
    /// the valid mailboxes of the field.
    pub(super) fn add_field(&mut self, row: usize, field: &str, name: &str) -> Vec<Mailbox> {
        let Scan { found, mut faults, strays, .. } = self.scan(row, field);
        faults.extend(strays.iter().map(|stray| missing_domain_remark(stray)));
        if found.is_empty() && faults.is_empty() {
            faults.push(missing_domain_remark(field));
        }
        for fault in faults {
            self.report.add(row, RowStatus::Invalid, fault);
        }

        if found.len() > 1 && !name.is_empty() {
            let text =
                format!("{} has {} addresses, and all of them are used", quoted(name), found.len());
            self.report.add(row, RowStatus::Used, text);
        }
        for mailbox in &found {
            self.add(row, &mailbox.address, if name.is_empty() { &mailbox.name } else { name });
        }
        found
    }

    /// Adds everybody in a row whose columns have no names.
    pub(super) fn add_row(&mut self, row: usize, text: &str, comment: &str) {
        let Scan { found, mut faults, strays, has_brackets, .. } = self.scan(row, text);
        if let [mailbox] = found.as_slice()
            && faults.is_empty()
            && let Some(state) = strays.iter().find(|stray| status::is_inactive(stray))
        {
            let text = status::explanation(&mailbox.address, state);
            return self.report.add(row, RowStatus::Skipped, text);
        }

        let (mistyped, strays): (Vec<_>, Vec<_>) =
            strays.into_iter().partition(|stray| is_mistyped_address(stray));
        faults.extend(mistyped.iter().map(|word| missing_domain_remark(word)));
        if found.is_empty() && faults.is_empty() {
            return self.titles.add(row, text, &mut self.report);
        }
        for fault in faults {
            self.report.add(row, RowStatus::Invalid, fault);
        }

        let is_list_of_people = has_brackets || found.len() > 1;
        if is_list_of_people {
            self.report_missing_addresses(row, &strays);
        }
        let name = if is_list_of_people || !comment.is_empty() {
            comment.to_owned()
        } else {
            guess_name(&strays)
        };
        for mailbox in &found {
            self.add(
                row,
                &mailbox.address,
                if mailbox.name.is_empty() { &name } else { &mailbox.name },
            );
        }
    }

    /// Reports the strays in a list of people, where each is somebody whose address is missing.
    fn report_missing_addresses(&mut self, row: usize, strays: &[String]) {
        for stray in possible_names(strays) {
            let text = format!("{} has no mail address", quoted(stray));
            self.report.add(row, RowStatus::Skipped, text);
        }
    }

    /// Returns the table, unless it has more people than its author may import.
    pub(super) fn finish(mut self) -> Result<Table, ImportError> {
        if self.row_by_address.len() > self.author.rows_max() {
            return Err(ImportError::Rows(self.author.rows_max()));
        }
        self.titles.report_as_invalid(&mut self.report);
        Ok(Table { lines: self.lines, report: self.report, ..Table::default() })
    }
}

/// Guesses a person's name from the other cells of their row. It is usually in the first two.
fn guess_name(strays: &[String]) -> String {
    possible_names(strays).take(2).collect::<Vec<_>>().join(" ")
}

fn possible_names(strays: &[String]) -> impl Iterator<Item = &str> {
    strays.iter().map(String::as_str).filter(|stray| stray.contains(char::is_alphabetic))
}
