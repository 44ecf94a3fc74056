//! Reads the entries that a manager has typed or uploaded for a table.
//!
//! `ppsw_spreadsheets` converts the input to the lines of a table. This module then moves the lines that
//! managers may not make into the report. The resulting [`Upload`] either replaces the table, or is
//! added to it.
//!
//! A browser cannot send a file again after a preview, so the converted lines travel with the form
//! in the hidden field [`CONVERTED`].

use std::collections::{BTreeSet, HashSet};

use ppsw_list_rules::membership::Suspended;
use ppsw_policy::{
    aliases::{self, Aliases},
    files,
    route::redirect::{Item, items},
    tables::line::Kind,
};
use ppsw_spreadsheets::{Author, ImportError, Line, Report, RowStatus, Table};

use crate::{
    document::{Document, key},
    entry::{Entry, Problem},
    form::Form,
    person::Person,
};

/// The field in which a preview carries the uploaded files, as the lines of a table.
pub(crate) const CONVERTED: &str = "converted";

/// The most problems that a form lists.
const PROBLEMS_MAX: usize = 20;

/// The kind of table that an upload is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Content<'a> {
    /// The aliases of the domain with this name.
    Aliases(&'a str),
    People,
    Bans,
}

impl<'a> Content<'a> {
    /// Returns the kind of a table that belongs to the domain or list `name`.
    pub(crate) fn for_table(name: &'a str, table: &str) -> Self {
        match table {
            "aliases" => Self::Aliases(name),
            ppsw_list_rules::membership::BANS => Self::Bans,
            _ => Self::People,
        }
    }

    const fn kind(self) -> Kind {
        match self {
            Self::Aliases(_) => Kind::Aliases,
            Self::People | Self::Bans => Kind::List,
        }
    }

    fn convert(self, file: &[u8]) -> Result<Table, ImportError> {
        match self {
            Self::Aliases(domain) => ppsw_spreadsheets::aliases(file, domain, Author::Manager),
            Self::People => ppsw_spreadsheets::people(file, Author::Manager),
            Self::Bans => ppsw_spreadsheets::words(file, Author::Manager),
        }
    }

    /// Explains why a manager may not add a line. `old` is the present line of its entry: whatever
    /// an operator has put there may stay, so that exports can be imported.
    fn fault(self, line: &str, old: Option<&str>) -> Option<String> {
        if let Some(character) = files::control(line) {
            return Some(files::control_character(character));
        }
        let address = Person::read("", line).address;
        match self {
            Self::Aliases(_) => alias_fault(&Entry::read(line), old.map(Entry::read).as_ref()),
            Self::People if old.is_some() || address.is_empty() => None,
            Self::People => aliases::address(address).err(),
            Self::Bans if ppsw_list_rules::ban(address).is_some() => None,
            Self::Bans => {
                Some(format!("expected an address or a domain, found {}", aliases::shown(line)))
            }
        }
    }
}

fn item_address(item: Item<'_>) -> Option<&str> {
    match item {
        Item::Address(address) => Some(address),
        Item::Fail(_) | Item::Forbidden(_) => None,
    }
}

/// Explains why a manager may not give an alias these targets.
fn alias_fault(new: &Entry, old: Option<&Entry>) -> Option<String> {
    if old.is_some_and(|old| old.targets == new.targets) {
        return None;
    }

    // The parser for managers accepts no display names, so the targets are reduced to addresses.
    let addresses: Option<Vec<&str>> = items(&new.targets).into_iter().map(item_address).collect();
    let targets = addresses.map_or_else(|| new.targets.clone(), |addresses| addresses.join(", "));
    let errors = Aliases::parse(format!("{}:{targets}", new.alias).as_bytes()).err()?;
    errors.into_iter().next().map(|error| format!("{}: {}", aliases::shown(&new.alias), error.what))
}

/// The usable entries of an upload, and a report about the others.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) entries: Document,
    pub(crate) report: Report,
    /// Whether any row can be used. `entries` also has the present lines of the aliases whose rows
    /// cannot.
    has_usable_rows: bool,
}

impl Upload {
    /// Reads one file for a table that now has the content `present`.
    pub(crate) fn read(
        file: &[u8],
        content: Content<'_>,
        present: &Document,
    ) -> Result<Self, ImportError> {
        let mut table = content.convert(file)?;
        refuse_forbidden_lines(&mut table, content, present);

        let mut entries = Document::parse(content.kind(), &table.text());
        let has_usable_rows = !entries.entries().is_empty();
        if matches!(content, Content::Aliases(_)) {
            keep_refused_aliases(&mut table, present, &mut entries);
        }
        Ok(Self { entries, report: table.report, has_usable_rows })
    }

    /// Reads the box `text` and the files of a form. The files move into the field [`CONVERTED`],
    /// which a preview can send again.
    ///
    /// # Errors
    /// A file cannot be read, or there is no entry at all.
    pub(crate) fn from_form(
        form: &mut Form,
        content: Content<'_>,
        present: &Document,
    ) -> Result<Self, Vec<Problem>> {
        let mut combined =
            Self::read(form.get("text").as_bytes(), content, present).map_err(unreadable)?;
        let mut files = form.take_files();
        files.push(form.get(CONVERTED).to_owned().into());
        let mut converted = String::new();
        for file in files {
            let upload = Self::read(&file, content, present).map_err(unreadable)?;
            converted += &upload.entries.to_text();
            combined.has_usable_rows |= upload.has_usable_rows;
            combined.report.append(upload.report);
        }

        if !converted.is_empty() {
            // An entry can be both in the text box and in a file, so they are converted again
            // together.
            let text = combined.entries.to_text() + &converted;
            let both = content.convert(text.as_bytes()).map_err(unreadable)?;
            for remark in both.report.remarks() {
                if remark.outcome == RowStatus::Invalid {
                    combined.report.add(None, remark.outcome, remark.text.as_str());
                }
            }
            combined.entries = Document::parse(content.kind(), &both.text());
            form.set(CONVERTED, converted);
        }
        if combined.has_usable_rows { Ok(combined) } else { Err(combined.explain_emptiness()) }
    }

    /// Returns the reasons why no entry can be used.
    fn explain_emptiness(&self) -> Vec<Problem> {
        let remarks = self.report.remarks().into_iter().take(PROBLEMS_MAX).map(ToString::to_string);
        let mut problems: Vec<_> = remarks.map(|text| Problem::new("text", text)).collect();
        if problems.is_empty() {
            problems.push(Problem::new(
                "text",
                "found no addresses: type some, or choose a file that has them",
            ));
        }
        problems
    }

    /// Replaces a table by the entries, and returns the report. Suspended members whom the upload
    /// names stay suspended, because a roster does not know whose mail bounces.
    pub(crate) fn replace(self, document: &mut Document) -> Report {
        let Self { mut entries, mut report, .. } = self;
        let text = document.to_text();
        // Earlier versions kept the line of a suspension when the address was added again. A member
        // who has both lines counts as active.
        let lines = text.lines().filter(|line| Suspended::read(line).is_none());
        let active: HashSet<String> = lines.filter_map(|line| key(Kind::List, line)).collect();
        for (address, old) in document.entries() {
            if Suspended::read(old).is_some()
                && !active.contains(address)
                && let Some(new) = entries.get(address)
            {
                if new != old {
                    let text = format!(
                        "{address} stays suspended, because mail to it has bounced; resume it on the page Members"
                    );
                    report.add(None, RowStatus::Used, text);
                }
                entries.set(address, Some(old));
            }
        }
        *document = entries;
        report
    }

    /// Adds the entries to a table, or replaces those with the same key. A person keeps a name that
    /// the upload does not have.
    pub(crate) fn add_to(&self, document: &mut Document) {
        for (key, line) in self.entries.entries() {
            let old = document.get(key).map(|old| Person::read(key, old));
            let is_known = old.is_some_and(|old| old.address.eq_ignore_ascii_case(line));
            let is_bare_address = !line.contains(' ');
            if !is_known || !is_bare_address {
                document.set(key, Some(line));
            }
        }
    }
}

/// Removes the lines that a manager may not add. Each is reported, and its key is noted as refused.
fn refuse_forbidden_lines(table: &mut Table, content: Content<'_>, present: &Document) {
    let Table { lines, report, refused } = table;
    lines.retain(|Line { row, text }| {
        let fault =
            key(content.kind(), text).and_then(|key| content.fault(text, present.get(&key)));
        let Some(why) = fault else { return true };
        report.add(*row, RowStatus::Invalid, why);
        refused.extend(key(content.kind(), text));
        false
    });
}

/// Copies the present line of each alias with a refused row into `entries`, because a mistake in
/// a row must not delete its alias.
fn keep_refused_aliases(table: &mut Table, present: &Document, entries: &mut Document) {
    // The dummy target turns the name into a line, from which its key can be read.
    let refused = table.refused.iter().filter_map(|name| key(Kind::Aliases, &format!("{name}: x")));
    for alias in refused.collect::<BTreeSet<_>>() {
        if let Some(line) = present.get(&alias) {
            entries.set(&alias, Some(line));
            let text = format!("{alias} stays as it is, because a row for it is skipped");
            table.report.add(None, RowStatus::Used, text);
        }
    }
}

fn unreadable(error: ImportError) -> Vec<Problem> {
    vec![Problem::new("text", error)]
}

/// Returns the text for the box of a form to which the user returns from a preview.
pub(crate) fn typed(form: &Form) -> String {
    match (form.get("text"), form.get(CONVERTED)) {
        (text, "") | ("", text) => text.to_owned(),
        (text, converted) => format!("{}\n{converted}", text.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{person, sheet};

    fn replaced(present: &str, file: &str, content: Content<'_>) -> (String, Report) {
        let mut document = Document::parse(content.kind(), present);
        let upload = Upload::read(file.as_bytes(), content, &document).unwrap();
        let report = upload.replace(&mut document);
        (document.to_text(), report)
    }

    #[test]
    fn skipped_row_leaves_its_alias_alone() {
        let dean = "dean: d@x.example  # ours\n";
        for file in [
            "new: n@x.example\nDean: a@x.example, b@@x.example\n",
            "new: n@x.example\ndean@d.example a@x.example fred\n",
            "alias,target\nnew,n@x.example\ndean,a@x.example\ndean,b.x.example\n",
        ] {
            let present = format!("{dean}old: o@x.example\n");
            let (text, report) = replaced(&present, file, Content::Aliases("d.example"));
            assert_eq!(text, format!("new: n@x.example\n{dean}"), "{file}");
            assert_eq!(report.count(RowStatus::Invalid), 1, "{file}");
        }
    }

    #[test]
    fn suspension_outlasts_an_export_and_a_replacement() {
        let present =
            "al@x.example\n# no mail since 2027-01-02, because it bounces: jo@x.example\n";
        let combined = person::with_suspended(&Document::parse(Kind::List, present));
        let file = sheet::export("members", &combined, sheet::Reader::Script);
        assert_eq!(file, "al@x.example\r\njo@x.example\r\n");
        let (text, report) = replaced(present, &file, Content::People);
        assert_eq!(text, present);
        assert!(matches!(report.remarks()[..], [one] if one.text.contains("stays suspended")));
        assert_eq!(replaced(present, "al@x.example", Content::People).0, "al@x.example\n");
    }
}
