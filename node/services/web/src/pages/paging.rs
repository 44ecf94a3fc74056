//! Splits long tables into pages, and renders their page links and search form.

use maud::{Html, html};
use ppsw_base::units::counted;

use super::query;

/// Entries of a table on one page.
const TABLE_ROWS: usize = 200;

/// The part of a table that is shown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Paging {
    /// The number of the page, counted from 1.
    pub(crate) number: usize,
    /// The number of entries on all pages together.
    pub(crate) found: usize,
    page_size: usize,
}

impl Paging {
    /// Selects the existing page that is nearest to `requested_page`, a number from the URL.
    pub(crate) fn new(requested_page: &str, found: usize, page_size: usize) -> Self {
        let first = Self { number: 1, found, page_size };
        Self { number: requested_page.parse().unwrap_or(1).clamp(1, first.last_page()), ..first }
    }

    pub(crate) fn for_table(requested_page: &str, found: usize) -> Self {
        Self::new(requested_page, found, TABLE_ROWS)
    }

    fn last_page(self) -> usize {
        self.found.div_ceil(self.page_size).max(1)
    }

    /// Returns the entries of this page.
    pub(crate) fn slice<T>(self, all: &[T]) -> &[T] {
        all.chunks(self.page_size).nth(self.number - 1).unwrap_or_default()
    }

    /// Says how many entries there are, and which of them are shown.
    pub(crate) fn caption(self, noun: &str) -> String {
        let all = counted(self.found, noun);
        let end = self.number * self.page_size;
        match self.last_page() {
            1 => all,
            _ => format!("{} to {} of {all}", end - self.page_size + 1, end.min(self.found)),
        }
    }

    /// Links to the other pages of the table at `path`.
    pub(crate) fn links(self, path: &str, search: &str) -> Html {
        html! {
            @if self.last_page() > 1 {
                p.row.pages {
                    @if self.number > 1 {
                        (link(path, search, 1, "First"))
                        (link(path, search, self.number - 1, "Previous"))
                    }
                    span.soft { "Page " (self.number) " of " (self.last_page()) }
                    @if self.number < self.last_page() {
                        (link(path, search, self.number + 1, "Next"))
                        (link(path, search, self.last_page(), "Last"))
                    }
                }
            }
        }
    }
}

fn link(path: &str, search: &str, number: usize, label: &str) -> Html {
    let query = query(&[("q", search), ("page", &number.to_string())]);
    html! { a href={ (path) "?" (query) } { (label) } }
}

/// The form that searches the table at `path`.
pub(crate) fn search(path: &str, text: &str, label: &str) -> Html {
    html! {
        form.row method="get" action=(path) role="search" {
            input type="search" name="q" value=(text) aria-label=(label) placeholder=(label);
            button.quiet { "Search" }
            @if !text.is_empty() { a href=(path) { "Show all" } }
        }
    }
}
