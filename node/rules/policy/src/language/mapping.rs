//! Replaces an address by those in a table, as Postfix does for virtual(5) and canonical(5).

use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
};

use super::{
    filled::Span,
    slots::{LocalSource, Misfit, NewAddress, Wording, bracketed},
    template::{Facts, entry, search},
};
use crate::tables::Search;

/// The value of an entry whose recipients are not known, so that its mail waits.
pub const DEFER: &str = ":defer:";

/// Tables whose values are addresses.
#[derive(Debug)]
pub(crate) struct Mapping {
    pub(crate) search: Search,
    /// Whether a suffix such as `+news` is added to the new addresses, if the key lacks it.
    pub(crate) keeps_suffix: bool,
}

/// The meaning of an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Mapped {
    /// The new addresses, whose syntax has not been checked.
    Addresses(Vec<NewAddress>),
    /// The text after `:fail:`.
    Fail(Wording),
    /// The value is [`DEFER`].
    Defer,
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
        if value.span().strip_prefix(DEFER).is_some() {
            return Some(Ok(Mapped::Defer));
        }
        let local_part = unquoted(AddrSpec::new(address.shown()).local());
        let suffix = hit.suffix.as_deref().unwrap_or_default();
        let user = local_part.strip_suffix(suffix).unwrap_or(&local_part);
        let kept_suffix = if self.keeps_suffix { suffix } else { "" };
        let addresses =
            targets(value.span()).into_iter().map(|it| complete_target(it, user, kept_suffix));
        Some(addresses.collect::<Result<_, _>>().map(Mapped::Addresses))
    }
}

/// Reads a target, in which `@DOMAIN` stands for the same user, and adds the suffix.
fn complete_target(target: Span<'_>, user: &str, suffix: &str) -> Result<NewAddress, Misfit> {
    let mut new = NewAddress::of_parts(target)?;
    if new.local.is_empty() {
        new.local_source = LocalSource::Recipient;
    }
    new.suffix_bytes = suffix.len();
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
    let mut addresses = Vec::new();
    for part in value.split_outside_quotes(|c| c == ',') {
        match bracketed(part.trim()) {
            Some(address) => addresses.push(address),
            None => addresses.extend(part.split_outside_quotes(char::is_whitespace)),
        }
    }
    addresses.retain(|target| !target.is_empty());
    addresses
}
