//! Reasons why no row of a file can be read.

use ppsw_documents::DocumentError;

/// Why a whole file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    #[error(
        "expected text, CSV or an Excel workbook (.xlsx), found {0}: save the addresses in one of these formats"
    )]
    Format(&'static str),
    #[error("the workbook is damaged, because {0}: save it again from Excel, or save it as CSV")]
    Damaged(&'static str),
    #[error("this {0} text is damaged or truncated: save the file again, as UTF-8")]
    Encoding(&'static str),
    #[error("expected at most {0} rows, found more: split the file")]
    Rows(usize),
    #[error("expected at most {0} cells, found more: remove the columns that are not needed")]
    Cells(usize),
    #[error(
        "expected a workbook with at most {0} MiB of content, found more: save the sheet with the addresses as CSV"
    )]
    Unpacked(usize),
}

impl From<DocumentError> for ImportError {
    fn from(error: DocumentError) -> Self {
        match error {
            DocumentError::Damaged(why) => Self::Damaged(why),
            DocumentError::Unpacked(mib_max) => Self::Unpacked(mib_max),
        }
    }
}
