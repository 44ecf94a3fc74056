//! Converts the files in which people keep aliases and members into the lines of a table
//! (docs/reference/imports.md). Every row is either used or named in a [`Report`]. Lines that
//! already have the form of the table stay as they are. This crate does no I/O.
//!
//! As a service, it must not know set-up or the demo.
//!
//! The modules, from the bottom up:
//!
//! * `source` turns bytes into a text or, with `workbook`, into rows.
//! * `delimited` splits a text into rows, and `heading` finds the one that names the columns.
//! * `scan` and `date` read single cells.
//! * `aliases` and `people` decide what the rows mean.

mod aliases;
mod date;
mod delimited;
mod error;
mod heading;
mod people;
mod report;
mod scan;
mod source;
mod table;
mod workbook;

pub use aliases::{UNTIL, alias_line, aliases};
pub use delimited::visible;
pub use error::ImportError;
pub use people::{people, words};
pub use report::{Remark, Report, RowStatus};
pub use scan::targets;
pub use table::{Author, Line, Table};

#[cfg(test)]
mod tests;
