//! The texts of refusals, which may begin with their codes.

use ppsw_mail::{message::Status, smtp::codes::Codes};

use super::{Meaning, Misfit};
use crate::language::filled::{Role, Span};

/// The text of a refusal. A value in a written text cannot choose its codes: if it looks like a code in
/// that place, it is in quotation marks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wording(pub(crate) String);

impl Wording {
    pub(crate) fn of(text: Span<'_>) -> Self {
        let whole = text.shown();
        // A value that stands alone fills the slot of the whole text, with its codes.
        let mut rest = if text.has_only_values() { "" } else { whole.trim_start() };
        while Codes::split(rest).is_some() || Status::split(rest).0.is_some() {
            let start = whole.len() - rest.len();
            let (code, after) = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
            let mut values = text.slice(start..start + 1).values();
            if values.any(|value| !value.text.is_empty() && !value.is(Role::Answer)) {
                return Self(format!("{}\"{code}\"{after}", &whole[..start]));
            }
            rest = after.trim_start();
        }
        Self(whole.to_owned())
    }
}

impl Meaning for Wording {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        Ok(Self::of(text))
    }
}
