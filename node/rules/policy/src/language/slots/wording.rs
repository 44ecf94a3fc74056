//! The texts of refusals, which may begin with their codes.

use ppsw_mail::{message::Status, smtp::codes::Codes};

use super::{Meaning, Misfit};
use crate::language::filled::{Role, Span};

/// The text of a refusal, such as `550 5.7.1 Go away`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wording(pub(crate) String);

impl Wording {
    /// Checks the codes at the start of the text. The first that comes from a value is put in
    /// quotation marks, so that a client cannot choose the codes. The answer of a filter, a DNS
    /// list or another server ([`Role::Answer`]) keeps its codes.
    pub(crate) fn of(text: Span<'_>) -> Self {
        let whole = text.shown();
        // A text that consists only of values may bring its own codes, so nothing is checked.
        let mut unchecked = if text.has_only_values() { "" } else { whole.trim_start() };
        while Codes::split(unchecked).is_some() || Status::split(unchecked).0.is_some() {
            let start = whole.len() - unchecked.len();
            let (code, after) =
                unchecked.split_at(unchecked.find(char::is_whitespace).unwrap_or(unchecked.len()));
            let mut values = text.slice(start..start + 1).values();
            if values.any(|value| !value.text.is_empty() && !value.is(Role::Answer)) {
                return Self(format!("{}\"{code}\"{after}", &whole[..start]));
            }
            unchecked = after.trim_start();
        }
        Self(whole.to_owned())
    }
}

impl Meaning for Wording {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        Ok(Self::of(text))
    }
}
