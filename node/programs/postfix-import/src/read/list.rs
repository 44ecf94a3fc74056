//! Reads the lists of parameters such as `mynetworks` and `relay_domains`, whose items are names,
//! files and tables.

use super::{
    source::{self, Tree},
    text::words,
};
use crate::report::{Origin, Report};

/// Maximum number of files that one list may include. More is probably a loop.
const FILES_MAX: usize = 100;

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) negated: bool,
    pub(crate) text: String,
    pub(crate) origin: Origin,
}

impl Item {
    /// Whether the item has the form `type:name`. An IPv6 address in brackets does not count.
    pub(crate) fn is_table(&self) -> bool {
        self.text.contains(':') && !self.text.starts_with('[')
    }
}

/// Returns the items of a list, with the content of each `/file` in its place.
pub(crate) fn items(
    text: &str,
    origin: &Origin,
    directory: &Tree<'_>,
    report: &Report,
) -> Vec<Item> {
    let mut reader = Reader { directory, report, included_file_count: 0, items: Vec::new() };
    reader.read_line(text, false, origin);
    reader.items
}

struct Reader<'a> {
    directory: &'a Tree<'a>,
    report: &'a Report,
    included_file_count: usize,
    items: Vec<Item>,
}

impl Reader<'_> {
    fn read_line(&mut self, text: &str, negated: bool, origin: &Origin) {
        for word in words(text).into_iter().take_while(|word| !word.starts_with('#')) {
            let text = word.trim_start_matches('!');
            // Each `!` inverts the item, as does a negation of the file that contains it.
            let negation_count = word.len() - text.len();
            let negated = negated ^ !negation_count.is_multiple_of(2);
            if text.starts_with('/') {
                self.read_file(text, negated, origin);
            } else {
                self.items.push(Item { negated, text: text.to_owned(), origin: origin.clone() });
            }
        }
    }

    fn read_file(&mut self, path: &str, negated: bool, origin: &Origin) {
        self.included_file_count += 1;
        if self.included_file_count > FILES_MAX {
            let what = format!("the list includes more than {FILES_MAX} files");
            return self.report.blocker(origin, &what, "Look for a file that includes itself.");
        }
        match source::open(self.directory, path) {
            Ok(file) => {
                for (index, line) in file.text.lines().enumerate() {
                    self.read_line(line, negated, &Origin::new(&file.name, index + 1));
                }
            }
            Err(error) => {
                let advice = "Copy the file into the directory, and import again.";
                self.report.blocker(origin, &error.to_string(), advice);
            }
        }
    }
}
