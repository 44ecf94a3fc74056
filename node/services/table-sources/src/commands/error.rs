//! The reasons why a table source cannot update its table. The postmaster gets their texts by mail.

use ppsw_control::versions::VersionError;
use ppsw_policy::tables::TableError;
use ppsw_sys::command::{CommandError, OUTPUT_BYTES_MAX};

use super::skipped::Skipped;

/// Why a table has not become what its source has printed.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Output(#[from] OutputError),
    /// The cluster has refused the table for reasons that an operator can override.
    #[error(
        "{reasons}{}\nIf this is intended, use\nppswctl tables refresh {table} --force",
        skipped_as_cause(.skipped)
    )]
    NeedsForce { reasons: String, table: String, skipped: Skipped },
    /// The table has been changed so that mail for its old recipients waits.
    #[error("{0}\nIts recipients may have been removed, so their mail waits.")]
    RecipientsUnknown(OutputError),
    #[error(transparent)]
    Cluster(#[from] VersionError),
}

/// Returns the lines that name skipped values as a possible cause of a loss, if there are any.
fn skipped_as_cause(skipped: &Skipped) -> String {
    match skipped.count {
        0 => String::new(),
        count => skipped.explain(format!(
            "\nThe cause may be the bad rows or values that were skipped ({count}); correct them first:"
        )),
    }
}

/// Why the output of a command cannot be turned into a table.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum OutputError {
    #[error(
        "the command has printed no entries, but the table has {present}. If this is intended, \
         use `ppswctl tables refresh {table} --force`, or set `allow_empty = true` in its \
         [[table_source]]"
    )]
    Empty { present: u64, table: String },
    #[error(
        "the command has printed no entries, and this on standard error. If it is harmless, set \
         `allow_empty = true` in the [[table_source]]:\n{0}"
    )]
    OnlyErrors(String),
    #[error("expected entries or an empty output, found only other text")]
    OnlyOtherText,
    #[error("expected UTF-8")]
    NotUtf8,
    #[error("expected a table of less than {} MiB; narrow the query", OUTPUT_BYTES_MAX >> 20)]
    TooLarge,
    #[error("expected usable rows, found only these:{}", .0.example_lines())]
    NoUsableRows(Skipped),
    #[error("expected few bad rows, found over {}; check the query{}", .0.count, .0.example_lines())]
    TooManyBadRows(Skipped),
    /// The table has a fault that does not belong to a single row.
    #[error("{0}")]
    Table(TableError),
    #[error(
        "expected some of the {present} present keys, found none. If this is intended, use \
         `ppswctl tables refresh {table} --force`"
    )]
    NoKeyStays { present: usize, table: String },

    #[error("expected a complete search, found the result {0:?}")]
    IncompleteSearch(String),
    #[error("{entry}: expected a value, found a URL; omit -t from the command")]
    UrlValue { entry: String },
    #[error(
        "{entry}: expected all values of {attribute}, found only the range {ranges}; \
         search for the members instead, for example with (memberOf=GROUP)"
    )]
    PartialRange { entry: String, attribute: String, ranges: String },
    /// No entry has the attribute that `ldif_key` or `ldif_value` names.
    #[error(
        "expected entries with a usable attribute {attribute}, found only {found}; \
         check {setting}, and that the command requests this attribute{}",
        .skipped.example_lines()
    )]
    MissingAttribute { attribute: String, setting: &'static str, found: String, skipped: Skipped },

    #[error("expected fields such as {{mail}} in `entries`, found {0:?}")]
    MalformedTemplate(String),
    /// No entry has an attribute that a template names.
    #[error(
        "expected entries with a usable attribute {field}, found only {found}; \
         use the server's name for it in `entries`{}",
        .skipped.example_lines()
    )]
    MissingField { field: String, found: String, skipped: Skipped },
}
