//! The names of labels, which rules put on a message and routers test.

use super::template::is_name;

/// A text that is not the name of a label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected the name of a label, with up to 64 letters, digits, \"-\" and \"_\" and without \
     placeholders or captures, but found {0:?}"
)]
pub(crate) struct BadLabel(pub(crate) String);

/// Checks the name of a label. Names are literal, so that a client cannot choose one.
pub(crate) fn name(text: &str) -> Result<&str, BadLabel> {
    if is_name(text) { Ok(text) } else { Err(BadLabel(text.to_owned())) }
}

/// Reads one or more names that are separated by spaces.
pub(crate) fn names(text: &str) -> Result<Vec<String>, BadLabel> {
    if text.trim().is_empty() {
        return Err(BadLabel(text.to_owned()));
    }
    text.split_whitespace().map(|word| name(word).map(str::to_owned)).collect()
}
