//! Replaces an address by those in a table, as Postfix does for virtual(5) and canonical(5).

use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
};

use super::{
    filled::Span,
    slots::{Misfit, NewAddress, Wording, bracketed},
    template::{Facts, entry, search},
};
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
    /// The new addresses, whose syntax has not been checked.
    Addresses(Vec<NewAddress>),
    /// The text after `:fail:`.
    Fail(Wording),
}

impl Mapping {
    /// Looks up an address. Returns `None` if there is no entry.
    pub(crate) fn apply(
        &self,
        facts: &dyn Facts,
        address: Span<'_>,
    ) -> Option<Result<Mapped, Misfit>> {
        let hit = search(facts, &self.search, address.shown())?;
        let value = entry(&hit, address);
        if let Some(text) = failure(value.span().trim()) {
            return Some(Ok(Mapped::Fail(Wording::of(text))));
        }
        let plain = unquoted(AddrSpec::new(address.shown()).local());
        let suffix = hit.suffix.as_deref().unwrap_or_default();
        let user = plain.strip_suffix(suffix).unwrap_or(&plain);
        let suffix = if self.keeps_suffix { suffix } else { "" };
        let addresses = targets(value.span()).into_iter().map(|it| completed(it, user, suffix));
        Some(addresses.collect::<Result<_, _>>().map(Mapped::Addresses))
    }
}

/// Reads a target, in which `@DOMAIN` stands for the same user, and adds the suffix.
fn completed(target: Span<'_>, user: &str, suffix: &str) -> Result<NewAddress, Misfit> {
    let mut new = NewAddress::of_parts(target)?;
    let local = if new.local.is_empty() { user.into() } else { unquoted(&new.local) };
    new.local = quoted(&[&*local, suffix].concat()).into_owned();
    Ok(new)
}

/// Returns the text of a value that begins with `:fail:`.
pub(crate) fn failure(value: Span<'_>) -> Option<Span<'_>> {
    Some(value.strip_prefix(":fail:")?.trim())
}

/// Splits a value at commas and blanks. Of `Name <address>`, only the address remains.
pub(crate) fn targets(value: Span<'_>) -> Vec<Span<'_>> {
    let mut found = Vec::new();
    for part in value.split_outside_quotes(|c| c == ',') {
        match bracketed(part.trim()) {
            Some(address) => found.push(address),
            None => found.extend(part.split_outside_quotes(char::is_whitespace)),
        }
    }
    found.retain(|target| !target.is_empty());
    found
}
