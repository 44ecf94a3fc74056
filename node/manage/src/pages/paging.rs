//! Searches and pages for long tables.

use maud::{Markup, html};
use ppsw_base::units::counted;

use super::query;

/// Entries of a table on one page.
const TABLE_ROWS: usize = 200;

/// The part of a table that is shown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Paging {
    /// The number of the page, counted from 1.
    pub(crate) number: usize,
    /// Entries on all pages.
    pub(crate) found: usize,
    size: usize,
}

impl Paging {
    /// `asked` is the number of a page in a query. The nearest page that exists is shown.
    pub(crate) fn new(asked: &str, found: usize, size: usize) -> Self {
        let first = Self { number: 1, found, size };
        Self { number: asked.parse().unwrap_or(1).clamp(1, first.last()), ..first }
    }

    pub(crate) fn for_table(asked: &str, found: usize) -> Self {
        Self::new(asked, found, TABLE_ROWS)
    }

    fn last(self) -> usize {
        self.found.div_ceil(self.size).max(1)
    }

    /// Returns the entries of this page.
    pub(crate) fn slice<T>(self, all: &[T]) -> &[T] {
        all.chunks(self.size).nth(self.number - 1).unwrap_or_default()
    }

    /// Says how many entries there are, and which of them are shown.
    pub(crate) fn caption(self, noun: &str) -> String {
        let all = counted(self.found, noun);
        let end = self.number * self.size;
        match self.last() {
            1 => all,
            _ => format!("{} to {} of {all}", end - self.size + 1, end.min(self.found)),
        }
    }

    /// Links to the other pages of the table at `path`.
    pub(crate) fn links(self, path: &str, search: &str) -> Markup {
        html! {
            @if self.last() > 1 {
                p.row.pages {
                    @if self.number > 1 {
                        (link(path, search, 1, "First"))
                        (link(path, search, self.number - 1, "Previous"))
                    }
                    span.soft { "Page " (self.number) " of " (self.last()) }
                    @if self.number < self.last() {
                        (link(path, search, self.number + 1, "Next"))
                        (link(path, search, self.last(), "Last"))
                    }
                }
            }
        }
    }
}

fn link(path: &str, search: &str, number: usize, label: &str) -> Markup {
    let query = query(&[("q", search), ("page", &number.to_string())]);
    html! { a href={ (path) "?" (query) } { (label) } }
}

/// The form that searches the table at `path`.
pub(crate) fn search(path: &str, text: &str, label: &str) -> Markup {
    html! {
        form.row method="get" action=(path) role="search" {
            input type="search" name="q" value=(text) aria-label=(label) placeholder=(label);
            button.quiet { "Search" }
            @if !text.is_empty() { a href=(path) { "Show all" } }
        }
    }
}
