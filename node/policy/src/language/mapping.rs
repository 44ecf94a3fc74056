//! Replaces an address by those in a table, as Postfix does for virtual(5) and canonical(5).

use std::borrow::Cow;

use ppsw_mail::{
    AddrSpec,
    local_part::{has_specials, quoted, unquoted},
};

use super::template::{Facts, search};
use crate::tables::Search;

/// Tables whose values are addresses.
#[derive(Debug)]
pub(crate) struct Mapping {
    pub(crate) search: Search,
    /// Add the suffix of an address to the new ones, if the key lacks it.
    pub(crate) keeps_suffix: bool,
}

/// The meaning of an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Mapped {
    /// They have a domain, but may be invalid.
    Addresses(Vec<String>),
    /// The text after `:fail:`.
    Fail(String),
}

impl Mapping {
    /// Looks up an address. New addresses without a domain get `qualify`.
    pub(crate) fn apply(&self, facts: &dyn Facts, address: &str, qualify: &str) -> Option<Mapped> {
        let hit = search(facts, &self.search, address)?;
        let value = hit.found.value.trim();
        if let Some(text) = failure(value) {
            return Some(Mapped::Fail(text.to_owned()));
        }
        let plain = unquoted(AddrSpec::new(address).local());
        let suffix = hit.suffix.as_deref().unwrap_or_default();
        let user = plain.strip_suffix(suffix).unwrap_or(&plain);
        let suffix = if self.keeps_suffix { suffix } else { "" };
        // A stranger must not add recipients with a comma or a space that a pattern captures.
        let is_one = matches!(hit.found.value, Cow::Owned(_)) && has_specials(&plain);
        let complete = |target: &str| {
            let (local, domain) = AddrSpec::new(target).parts_or(qualify);
            let local = if local.is_empty() { Cow::Borrowed(user) } else { unquoted(local) };
            format!("{}@{domain}", quoted(&[&*local, suffix].concat()))
        };
        let targets = if is_one { vec![value] } else { targets(value) };
        Some(Mapped::Addresses(targets.into_iter().map(complete).collect()))
    }
}

/// Returns the text of a value that begins with `:fail:`.
pub(crate) fn failure(value: &str) -> Option<&str> {
    let (word, text) = value.split_at_checked(":fail:".len())?;
    word.eq_ignore_ascii_case(":fail:").then(|| text.trim())
}

/// Splits a value at commas and blanks. Of `Name <address>`, only the address remains.
pub(crate) fn targets(value: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for part in outside_quotes(value, |c| c == ',') {
        match part.trim_end().strip_suffix('>').and_then(|part| part.rsplit_once('<')) {
            Some((_, address)) => found.push(address.trim()),
            None => found.extend(outside_quotes(part, char::is_whitespace)),
        }
    }
    found.retain(|target| !target.is_empty());
    found
}

fn outside_quotes(text: &str, separates: fn(char) -> bool) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.split(move |c| {
        let was_escaped = is_escaped;
        is_escaped = c == '\\' && !was_escaped;
        is_quoted ^= c == '"' && !was_escaped;
        !is_quoted && !was_escaped && separates(c)
    })
}
