//! The actions in tables for `header-checks` (Postfix's header_checks(5)).

use super::action::{BadAction, Effect, Field, Wording, first_word};

/// The action for a header field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAction<'a> {
    /// Goes on with the next field.
    Dunno,
    /// Leaves the remaining fields unchecked.
    Pass,
    Reject(Wording<'a>),
    Effect(Effect<'a>),
    /// Removes the field.
    Ignore,
    /// Removes the field, and logs that with this text.
    Strip(&'a str),
    Replace(Field<'a>),
    /// Inserts this field before the one that has matched.
    Prepend(Field<'a>),
}

impl<'a> HeaderAction<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, BadAction> {
        let (word, rest) = first_word(text.trim());
        let keyword = word.to_ascii_uppercase();
        if let Some(effect) = Effect::parse(&keyword, rest)? {
            return Ok(Self::Effect(effect));
        }
        Ok(match keyword.as_str() {
            "DUNNO" | "OK" => Self::Dunno,
            "PASS" => Self::Pass,
            "REJECT" => Self::Reject(Wording::parse(rest)),
            "IGNORE" => Self::Ignore,
            "STRIP" => Self::Strip(rest),
            "REPLACE" => Self::Replace(Field::parse(rest)?),
            "PREPEND" => Self::Prepend(Field::parse(rest)?),
            "FILTER" => return Err(BadAction::Filter),
            _ => return Err(BadAction::NotForHeaders(word.to_owned())),
        })
    }
}
