//! Reads the addresses that templates make.

use ppsw_mail::{
    AddrSpec,
    local_part::{has_specials, quoted},
    smtp::{
        address::{ADDRESS_BYTES_MAX, DOMAIN_BYTES_MAX},
        mailbox_fault,
    },
};

use super::{Domain, Meaning, Misfit, OpenName};
use crate::language::{
    filled::{Role, Span},
    listing::{ROUTE_MARKS, has_route},
};

/// An address that a policy or a table makes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewAddress {
    /// The local part, with the quotation marks that it needs. If it has no values, it is as it was
    /// written, and may be invalid.
    pub(crate) local: String,
    pub(crate) domain: Option<String>,
    /// Whether a value that is not from the recipient has put a source route, such as `user%host`
    /// or `host!user`, into the local part.
    pub(crate) adds_route: bool,
    /// Whether any value has done that. The recipient was checked only for the way that it would
    /// have taken by itself.
    pub(crate) carries_route: bool,
    /// The domain and the route in the local part, as far as they contain values.
    pub(crate) open_names: Vec<OpenName>,
    pub(crate) local_source: LocalSource,
    /// The length of a suffix such as `+news`, which the local part has kept from the old address.
    pub(crate) suffix_bytes: usize,
}

/// Says where the values in a local part come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LocalSource {
    /// It has none that a client can choose.
    #[default]
    Written,
    /// They are pieces of the recipient's local part.
    Recipient,
    Client,
}

impl LocalSource {
    fn of(local: Span<'_>) -> Self {
        let values = local.values().filter(|value| !value.text.is_empty());
        let sources = values.filter_map(|value| value.origin).map(|origin| match origin.role {
            _ if origin.is_spelled_out => Self::Written,
            Role::Local | Role::Delimiter | Role::Quoting if origin.is_recipient => Self::Recipient,
            _ => Self::Client,
        });
        sources.max().unwrap_or_default()
    }
}

impl NewAddress {
    /// Returns the address. If it has no domain, it gets `default_domain`.
    pub(crate) fn text(&self, default_domain: &str) -> String {
        [&self.local, "@", self.domain.as_deref().unwrap_or(default_domain)].concat()
    }

    /// Returns the address as it is, perhaps without a domain.
    pub(crate) fn without_default_domain(&self) -> String {
        if self.domain.is_some() { self.text("") } else { self.local.clone() }
    }

    /// Whether this is the null sender.
    pub(crate) const fn is_empty(&self) -> bool {
        self.local.is_empty() && self.domain.is_none()
    }

    /// Reads an address whose local part may be empty.
    pub(crate) fn of_parts(text: Span<'_>) -> Result<Self, Misfit> {
        if let Some(written) = text.written() {
            return Ok(Self::of_text(written));
        }

        let (local, domain) = match domain_separator(text) {
            Some(at) => {
                let (local, domain) = text.around(at, '@');
                (local, Some(domain))
            }
            None if holds_whole_address(text) => return Self::of_whole_value(text),
            None => (text, None),
        };

        let mut new_address = Self { local: local_part(local)?, ..Self::default() };
        new_address.local_source = LocalSource::of(local);
        new_address.adds_route = local.values().any(|value| {
            value.text.contains(ROUTE_MARKS) && value.origin.is_some_and(|it| !it.is_recipient)
        });
        new_address.carries_route = local.values().any(|value| value.text.contains(ROUTE_MARKS));
        new_address.open_names.extend(written_route(local).and_then(OpenName::of));
        if let Some(domain) = domain {
            new_address.domain = Some(Domain::read(domain)?.0);
            new_address.open_names.extend(OpenName::of(domain));
        }
        Ok(new_address)
    }

    fn of_text(text: &str) -> Self {
        let parts = AddrSpec::new(text).parts();
        let local = parts.map_or(text, |(local, _)| local).to_owned();
        Self { local, domain: parts.map(|(_, domain)| domain.to_owned()), ..Self::default() }
    }

    /// Reads a text whose only `@` is in a value that has no known parts, such as a header field.
    fn of_whole_value(text: Span<'_>) -> Result<Self, Misfit> {
        let address = text.shown().trim();
        if mailbox_fault(address).is_some() {
            return Err(Misfit::new(address, "an address"));
        }
        let new_address = Self::of_text(address);
        let name = OpenName::in_whole_address(AddrSpec::new(address).domain(), text);
        let adds_route = has_route(address);
        Ok(Self {
            adds_route,
            carries_route: adds_route,
            open_names: Vec::from_iter(name),
            local_source: LocalSource::of(text),
            ..new_address
        })
    }
}

impl Meaning for NewAddress {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let new_address = Self::of_parts(text)?;
        if new_address.local.is_empty() && !text.is_empty() && text.written().is_none() {
            return Err(Misfit::new(text.shown(), "an address, because it has no local part"));
        }
        Ok(new_address)
    }
}

/// One address with its domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OneAddress {
    Valid(NewAddress),
    /// The written text gives no address, whatever the values are.
    Invalid(String),
}

impl OneAddress {
    pub(crate) fn valid(self) -> Option<NewAddress> {
        match self {
            Self::Valid(new_address) => Some(new_address),
            Self::Invalid(_) => None,
        }
    }
}

impl Meaning for OneAddress {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let text = text.trim();
        let end_of_local = domain_separator(text).unwrap_or(text.len());
        if text.is_empty() || has_unquoted_specials(text, end_of_local) {
            return Ok(Self::Invalid(text.shown().to_owned()));
        }

        let new_address = NewAddress::read(text)?;
        if new_address.domain.is_none() {
            return Ok(Self::Invalid(text.shown().to_owned()));
        }

        let address = new_address.without_default_domain();
        if mailbox_fault(&address).is_none() {
            return Ok(Self::Valid(new_address));
        }
        // The fault is due either to the written text (`Invalid`) or to a value (`Misfit`).
        if text.written().is_some() || has_invalid_written_domain(text, end_of_local) {
            return Ok(Self::Invalid(text.shown().to_owned()));
        }
        let has_long_domain = AddrSpec::new(&address).domain().len() > DOMAIN_BYTES_MAX;
        if address.len() > ADDRESS_BYTES_MAX || has_long_domain {
            return Err(Misfit::evasive(&address, "an address, because it is too long"));
        }
        Err(Misfit::new(&address, "an address"))
    }
}

/// Whether the administrator has left special characters in the local part without quotes.
fn has_unquoted_specials(address: Span<'_>, end_of_local: usize) -> bool {
    let mut in_local = address.unquoted_chars().take_while(|(at, _)| *at < end_of_local);
    in_local.any(|(_, c)| has_specials(c.encode_utf8(&mut [0; 4])))
}

/// Whether the domain contains no value, and is invalid.
fn has_invalid_written_domain(address: Span<'_>, end_of_local: usize) -> bool {
    let Some(at_domain) = address.slice(end_of_local..address.len()).written() else {
        return false;
    };
    // The text includes the `@`, so a dummy local part makes it an address.
    mailbox_fault(&format!("x{at_domain}")).is_some()
}

/// Returns the address in `Name <address>`, as people often paste it.
pub(crate) fn bracketed(text: Span<'_>) -> Option<Span<'_>> {
    let (_, address) = text.strip_suffix(">")?.rsplit_once('<')?;
    Some(address.trim())
}

/// Finds the `@` before the domain.
fn domain_separator(text: Span<'_>) -> Option<usize> {
    let (at, _) = text.unquoted_chars().filter(|(_, c)| *c == '@').last()?;
    Some(at)
}

/// Whether a value that was not split into local part and domain contains an `@`.
fn holds_whole_address(text: Span<'_>) -> bool {
    text.values().any(|value| value.is(Role::Other) && value.text.contains('@'))
}

/// Returns a local part as it is sent. If it contains values, the quoting of its pieces is removed,
/// and the result is quoted as a whole where necessary.
fn local_part(text: Span<'_>) -> Result<String, Misfit> {
    if let Some(written) = text.written() {
        return Ok(written.to_owned());
    }

    // Unlike a missing local part, an empty one in the client's own quotes is valid.
    if text.shown() == "\"\"" && text.values().any(|value| value.is(Role::Quoting)) {
        return Ok(text.shown().to_owned());
    }

    let mut unquoted_local = String::new();
    let mut is_quoted = false;
    for run in text.runs().filter(|run| !run.is(Role::Quoting)) {
        if run.origin.is_none() {
            push_written(run.text, &mut is_quoted, &mut unquoted_local);
        } else {
            unquoted_local.push_str(run.text);
        }
    }
    if unquoted_local.contains(char::is_control) {
        return Err(Misfit::new(&unquoted_local, "a local part"));
    }

    // An address like `a..b@docomo.ne.jp` keeps its spelling, although the standard would quote it.
    let had_quotes = text.written_chars().any(|(_, c)| c == '"')
        || text.values().any(|value| value.is(Role::Quoting));
    let is_bare = !had_quotes && !has_specials(&unquoted_local);
    Ok(if is_bare || unquoted_local.is_empty() {
        unquoted_local
    } else {
        quoted(&unquoted_local).into_owned()
    })
}

/// Appends the meaning of a written piece of a local part. Its quotes need not enclose the whole local
/// part, because a table may supply `"anna berg"`, to which the policy appends a suffix.
fn push_written(written: &str, is_quoted: &mut bool, out: &mut String) {
    let mut chars = written.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => *is_quoted = !*is_quoted,
            '\\' if *is_quoted => out.push(chars.next().unwrap_or(c)),
            // Outside quotes, a backslash stays, and the quotation mark after it begins nothing.
            '\\' => out.extend(std::iter::once(c).chain(chars.next())),
            _ => out.push(c),
        }
    }
}

/// Returns the domain to which a written `%` or `!` in a local part leads.
fn written_route(local: Span<'_>) -> Option<Span<'_>> {
    let after_percent = local.rsplit_once('%').map(|(_, domain)| domain);
    after_percent.or_else(|| local.split_once(&['!']).map(|(domain, _)| domain))
}
