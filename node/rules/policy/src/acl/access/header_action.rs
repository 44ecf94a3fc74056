//! The actions in tables for `header-checks` (Postfix's header_checks(5)).

use ppsw_mail::message::{name_and_value, verbatim_field};

use super::action::{BadAction, Effect, Field, RefusalText, first_word, whole_action};
use crate::language::filled::Span;

/// The fields that belong to the class `mime` in every header.
const MIME_FIELDS: [&str; 6] = [
    "Content-Description",
    "Content-Disposition",
    "Content-ID",
    "Content-Transfer-Encoding",
    "Content-Type",
    "MIME-Version",
];

/// Characters of a field that the log quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The action for a header field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAction<'a> {
    /// Goes on with the next field.
    Dunno,
    /// Leaves the remaining fields unchecked.
    Pass,
    Reject(RefusalText<'a>),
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
    pub(crate) fn parse(text: impl Into<Span<'a>>) -> Result<Self, BadAction> {
        let (word, rest) = first_word(whole_action(text.into()));
        let keyword = word.to_ascii_uppercase();
        if let Some(effect) = Effect::parse(&keyword, rest)? {
            return Ok(Self::Effect(effect));
        }
        Ok(match keyword.as_str() {
            "DUNNO" | "OK" => Self::Dunno,
            "PASS" => Self::Pass,
            "REJECT" => Self::Reject(RefusalText::parse(rest)),
            "IGNORE" => Self::Ignore,
            "STRIP" => Self::Strip(rest.shown().trim()),
            "REPLACE" => Self::Replace(Field::parse(rest.shown().trim())?),
            "PREPEND" => Self::Prepend(Field::parse(rest.shown().trim())?),
            "FILTER" => return Err(BadAction::Filter),
            _ => return Err(BadAction::NotForHeaders(word.to_owned())),
        })
    }

    /// Returns the fields that take the place of `field`, if the action changes it.
    pub(crate) fn replacement(self, field: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Ignore | Self::Strip(_) => Some(Vec::new()),
            Self::Replace(new) => Some(field_bytes(new)),
            Self::Prepend(new) => Some([&field_bytes(new), field].concat()),
            Self::Dunno | Self::Pass | Self::Reject(_) | Self::Effect(_) => None,
        }
    }

    /// Parses an action for a line of the body, which is stored before the rules run.
    pub(crate) fn parse_for_body(text: impl Into<Span<'a>>) -> Result<Self, BadAction> {
        match Self::parse(text) {
            Ok(Self::Ignore | Self::Strip(_) | Self::Replace(_) | Self::Prepend(_))
            | Err(BadAction::Field(_)) => Err(BadAction::NotForBodies),
            other => other,
        }
    }
}

fn field_bytes(field: Field<'_>) -> Vec<u8> {
    verbatim_field(field.name, field.value.as_bytes())
}

pub(crate) fn is_mime_field(field: &[u8]) -> bool {
    let Some((name, _)) = name_and_value(field) else { return false };
    MIME_FIELDS.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Returns a field as patterns see it: with LF between its lines, and no blank before the colon.
pub(crate) fn as_key(field: &[u8]) -> String {
    let text = String::from_utf8_lossy(field).replace("\r\n", "\n");
    let text = text.strip_suffix('\n').unwrap_or(&text);
    match text.split_once(':') {
        Some((name, value)) => format!("{}:{value}", name.trim_end()),
        None => text.to_owned(),
    }
}

/// Returns the beginning of a key as one line, for the log.
pub(crate) fn key_for_log(key: &str) -> String {
    key.chars().take(QUOTED_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
