//! Addresses and names in ASCII, so that nothing that we add makes a message need SMTPUTF8 (RFC 6531).

use std::borrow::Cow;

use crate::{AddrSpec, canonical_address};

/// Returns an address in ASCII, with the domain as the DNS has it; `None` if there is no such form.
#[must_use]
pub fn ascii_address(address: &str) -> Option<Cow<'_, str>> {
    if address.is_ascii() {
        return Some(Cow::Borrowed(address));
    }
    let (local, domain) = AddrSpec::new(address).parts()?;
    // `url::Host` takes `%` for the beginning of an encoded byte.
    if domain.contains('%') {
        return None;
    }
    match url::Host::parse(domain) {
        Ok(url::Host::Domain(domain)) if local.is_ascii() => {
            Some(Cow::Owned(format!("{local}@{domain}")))
        }
        _ => None,
    }
}

/// Returns an address in ASCII if it has such a form, and otherwise as it is.
#[must_use]
pub fn preferably_ascii(address: &str) -> Cow<'_, str> {
    ascii_address(address).unwrap_or(Cow::Borrowed(address))
}

/// Returns an address in ASCII for people to read. A local part that has no such form is escaped.
#[must_use]
pub fn escaped_address(address: &str) -> Cow<'_, str> {
    if let Some(ascii) = ascii_address(address) {
        return ascii;
    }
    Cow::Owned(percent_escaped(&canonical_address(address)).into_owned())
}

/// Converts text to ASCII, with `%C3%A9` for `é`.
#[must_use]
pub fn percent_escaped(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(3 * text.len());
    for byte in text.bytes() {
        if byte.is_ascii() {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_an_ascii_form_if_their_local_part_has() {
        for (address, expected) in [
            ("a@b.example", Some("a@b.example")),
            ("", Some("")),
            ("a+b@Bücher.example", Some("a+b@xn--bcher-kva.example")),
            ("a@my_dept.bücher.example", Some("a@my_dept.xn--bcher-kva.example")),
            ("pelé@b.example", None),
            ("pelé@bücher.example", None),
            ("a@%41ü.example", None),
            ("pelé", None),
        ] {
            assert_eq!(ascii_address(address).as_deref(), expected, "{address}");
        }
        assert_eq!(escaped_address("pelé@bücher.example"), "pel%C3%A9@xn--bcher-kva.example");
    }
}
