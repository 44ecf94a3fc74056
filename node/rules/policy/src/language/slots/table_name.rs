//! The names of tables that are made from values.

use ppsw_mail::canonical_path;

use super::{Meaning, Misfit};
use crate::{accounts::PASSWORDS, language::filled::Span, tables::line::folded};

/// The name of a table. A value fills one name in its path, and never selects the passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableName(pub(crate) String);

impl Meaning for TableName {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let name = text.shown();
        let value_chooses_file = text.written().is_none() && !text.written_end().contains('/');
        let value_has_slash = text.values().any(|value| value.text.contains('/'));
        if value_has_slash || (value_chooses_file && folded(&canonical_path(name)) == PASSWORDS) {
            return Err(Misfit::new(name, "the name of a table"));
        }
        Ok(Self(name.to_owned()))
    }
}
