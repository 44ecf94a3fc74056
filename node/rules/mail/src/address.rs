//! Splits and compares addresses, and gives domains their canonical form: ASCII (RFC 5890) in lower
//! case, so that `Bücher.example` and `xn--bcher-kva.example` are the same domain.

use std::borrow::Cow;

use ppsw_base::ascii;
use url::Host;

use crate::local_part::{has_specials, quoted, unquoted, without_needless_quotes};

/// An address without a name or angle brackets (RFC 5322 §3.4.1). It is not validated, and may lack a
/// domain. The last `@` separates its parts, because a quoted local part may contain others.
#[derive(Clone, Copy, Debug)]
pub struct AddrSpec<'a>(&'a str);

impl<'a> AddrSpec<'a> {
    #[must_use]
    pub const fn new(text: &'a str) -> Self {
        Self(text)
    }

    /// Returns the address at the start of a text that may go on after a space.
    #[must_use]
    pub fn leading(text: &'a str) -> &'a str {
        let after_at = Self(text).domain();
        let Some(domain_length) = after_at.find(' ') else { return text };
        let domain_start = text.len() - after_at.len();
        &text[..domain_start + domain_length]
    }

    /// Returns the local part and the domain, if there is an `@`.
    #[inline]
    #[must_use]
    pub fn parts(self) -> Option<(&'a str, &'a str)> {
        // `rsplit_once` spends more on setting up its search than a domain takes to scan.
        let at = self.0.bytes().rposition(|byte| byte == b'@')?;
        Some((&self.0[..at], &self.0[at + 1..]))
    }

    /// Returns the local part and the domain, which is `default` if there is no `@`.
    #[inline]
    #[must_use]
    pub fn parts_or(self, default: &'a str) -> (&'a str, &'a str) {
        self.parts().unwrap_or((self.0, default))
    }

    /// Returns the local part, which is the whole text if there is no `@`.
    #[must_use]
    pub fn local(self) -> &'a str {
        self.parts_or("").0
    }

    /// Returns the domain as it is written. It is empty if there is no `@`.
    #[must_use]
    pub fn domain(self) -> &'a str {
        self.parts_or("").1
    }

    #[must_use]
    pub fn canonical_domain(self) -> Cow<'a, str> {
        canonical(self.domain())
    }

    /// Returns the address without quotes that it does not need. A valid address stays valid.
    #[must_use]
    pub fn without_needless_quotes(self) -> Cow<'a, str> {
        self.with_local(without_needless_quotes(self.local()))
    }

    /// Returns a text that is the same for all ways of quoting the address. It is only for comparisons,
    /// because `a..b@x` loses the quotes that the standard requires.
    #[must_use]
    pub fn meaning(self) -> Cow<'a, str> {
        if !self.0.starts_with('"') {
            return Cow::Borrowed(self.0);
        }
        let plain = unquoted(self.local());
        if plain.is_empty() || has_specials(&plain) {
            return self.without_needless_quotes();
        }
        self.with_local(plain)
    }

    /// Returns the other ways in which a table or a pattern is likely to write the address: with the
    /// quotes that the standard requires, and without them. Ordinary addresses have none.
    #[must_use]
    pub fn other_spellings(self) -> Vec<Cow<'a, str>> {
        let local = self.local();
        let has_odd_dots = local.starts_with('.') || local.ends_with('.') || local.contains("..");
        if !has_odd_dots && !local.starts_with('"') {
            return Vec::new();
        }
        let standard = self.with_local(Cow::Owned(quoted(&unquoted(local)).into_owned()));
        let mut spellings = vec![standard, self.meaning()];
        spellings.dedup();
        spellings.retain(|spelling| spelling != self.0);
        spellings
    }

    /// Replaces the local part. The quoting functions return `Cow::Borrowed` only if they have
    /// changed nothing, so the address is then returned as it is.
    fn with_local(self, local: Cow<'a, str>) -> Cow<'a, str> {
        match local {
            Cow::Borrowed(_) => Cow::Borrowed(self.0),
            Cow::Owned(local) => Cow::Owned(local + &self.0[self.local().len()..]),
        }
    }

    /// Returns the canonical address in lower case, by which members and users are looked up.
    #[must_use]
    pub fn key(self) -> String {
        canonical_address(&self.without_needless_quotes()).to_lowercase()
    }

    /// Compares two addresses by their meaning, ignoring the case of ASCII letters.
    #[must_use]
    pub fn is_same(self, other: &str) -> bool {
        let own = self.meaning();
        let other = AddrSpec(other).meaning();
        canonical_address(&own).eq_ignore_ascii_case(&canonical_address(&other))
    }

    /// Compares two addresses as they are written, ignoring the case of ASCII letters.
    #[must_use]
    pub const fn is_spelled_like(self, other: &str) -> bool {
        self.0.eq_ignore_ascii_case(other)
    }
}

/// Returns the canonical form of a domain. Borrows it if nothing changes, which is the usual case.
///
/// Everything that can be in an address stays valid: underscores, address literals, and labels that
/// no registry would accept only become lower case. In a pattern, labels with `*` are kept.
#[must_use]
pub fn canonical(domain: &str) -> Cow<'_, str> {
    let domain = without_final_dot(domain);
    if ascii::is_lowercase(domain) {
        return Cow::Borrowed(domain);
    }
    if domain.is_ascii() {
        return Cow::Owned(domain.to_ascii_lowercase());
    }
    let name = to_dns(domain);
    Cow::Owned(without_final_dot(&name).to_owned())
}

/// Returns an address with the canonical form of its domain. Only the destination knows the meaning
/// of the local part, so that is kept.
#[must_use]
pub fn canonical_address(address: &str) -> Cow<'_, str> {
    let Some((local, domain)) = AddrSpec(address).parts() else { return Cow::Borrowed(address) };
    match canonical(domain) {
        // A borrowed domain may still have lost its final dot, which the length reveals.
        Cow::Borrowed(same) if same.len() == domain.len() => Cow::Borrowed(address),
        other => Cow::Owned([local, "@", &other].concat()),
    }
}

/// Removes the final dot, which is optional.
fn without_final_dot(domain: &str) -> &str {
    match domain.strip_suffix('.') {
        Some(rest) if !rest.is_empty() && !rest.ends_with('.') => rest,
        _ => domain,
    }
}

/// Converts each label of an internationalised domain to its ASCII form, where it has one.
fn to_dns(domain: &str) -> String {
    // Ideographic full stops separate labels too (UTS 46).
    let labels = domain.split(['.', '\u{3002}', '\u{ff0e}', '\u{ff61}']);
    labels.map(label_to_dns).collect::<Vec<_>>().join(".")
}

/// Converts a label to its A-label. One that has none only becomes lower case.
fn label_to_dns(label: &str) -> String {
    a_label(label).unwrap_or_else(|| label.to_lowercase())
}

/// Returns the ASCII form of an internationalised label, such as `xn--bcher-kva` for `bücher`.
fn a_label(label: &str) -> Option<String> {
    // `%41` would be decoded to "A", because this is the parser for URLs.
    if label.is_ascii() || label.contains(['*', '%']) {
        return None;
    }
    // The suffix keeps a numeric label from being parsed as an IPv4 address.
    let Ok(Host::Domain(host)) = Host::parse(&format!("{label}.x")) else { return None };
    let converted = host.strip_suffix(".x")?;
    if converted.is_empty() { None } else { Some(converted.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domains_have_one_canonical_form() {
        for (domain, expected) in [
            ("bücher.example", "xn--bcher-kva.example"),
            ("BÜCHER.Example.", "xn--bcher-kva.example"),
            // "u" and a combining diaeresis, as in file names on macOS.
            ("bu\u{308}cher.example", "xn--bcher-kva.example"),
            ("XN--BCHER-KVA.example", "xn--bcher-kva.example"),
            ("*.bücher.example", "*.xn--bcher-kva.example"),
            ("bü*.bücher.example", "bü*.xn--bcher-kva.example"),
            ("例え。テスト", "xn--r8jz45g.xn--zckzah"),
            ("my_dept.bücher.example", "my_dept.xn--bcher-kva.example"),
            ("bü_cher.example", "xn--b_cher-3ya.example"),
            ("My_Dept.Example", "my_dept.example"),
            ("bü%41.example", "bü%41.example"),
            ("１２.example", "12.example"),
            ("[IPv6:2001:DB8::1]", "[ipv6:2001:db8::1]"),
            ("-odd-.example", "-odd-.example"),
            (".", "."),
            ("", ""),
        ] {
            assert_eq!(canonical(domain), expected, "{domain}");
            assert_eq!(canonical(expected), expected, "twice is as good as once");
        }
    }

    #[test]
    fn canonical_domains_are_borrowed() {
        assert!(matches!(canonical("cam.ac.uk"), Cow::Borrowed("cam.ac.uk")));
        assert!(matches!(canonical("cam.ac.uk."), Cow::Borrowed("cam.ac.uk")));
        assert!(matches!(canonical_address("A.b@cam.ac.uk"), Cow::Borrowed("A.b@cam.ac.uk")));
    }

    #[test]
    fn only_the_domain_becomes_canonical() {
        assert_eq!(canonical_address("Müller@Bücher.example"), "Müller@xn--bcher-kva.example");
        assert_eq!(canonical_address("a@b@X.example."), "a@b@x.example");
        assert_eq!(canonical_address("Postmaster"), "Postmaster");
    }

    #[test]
    fn last_at_sign_separates_the_parts() {
        let quoted = AddrSpec::new("\"a@b\"@X.example");
        assert_eq!((quoted.local(), quoted.domain()), ("\"a@b\"", "X.example"));
        assert_eq!(quoted.canonical_domain(), "x.example");
        let bare = AddrSpec::new("postmaster");
        assert_eq!((bare.parts(), bare.local(), bare.domain()), (None, "postmaster", ""));
        assert_eq!(AddrSpec::leading("\"a b\"@x via copy"), "\"a b\"@x");
        assert_eq!(AddrSpec::leading("no address"), "no address");
    }

    #[test]
    fn spellings_of_a_domain_are_the_same_address() {
        let (one, other) = (AddrSpec::new("Anna@Bücher.example"), "anna@xn--bcher-kva.example");
        assert!(one.is_same(other) && !one.is_spelled_like(other));
        assert_eq!(one.key(), other);
    }

    #[test]
    fn quoting_does_not_change_the_meaning() {
        for (one, other) in [
            ("taro..yamada@x", r#""Taro..yamada"@x"#),
            ("anna@x", r#""an\na"@X."#),
            (r#""a b"@x"#, r#""a\ b"@x"#),
        ] {
            assert!(AddrSpec::new(one).is_same(other), "{other}");
        }
        assert!(!AddrSpec::new(r#""a@x""#).is_same("a@x"));
        assert!(!AddrSpec::new(r#""\"a\""@x"#).is_same("a@x"));
        assert_eq!(AddrSpec::new(r#""Anna"@x"#).key(), "anna@x");
        for (one, other) in [("a..b@x", r#""a..b"@x"#), (r#""a..b"@x"#, "a..b@x")] {
            assert_eq!(AddrSpec::new(one).key(), one, "stored keys stay valid");
            assert_eq!(AddrSpec::new(one).other_spellings(), [other]);
        }
        for only in ["a.b@x", r#""a b"@x"#, ""] {
            assert!(AddrSpec::new(only).other_spellings().is_empty(), "{only}");
        }
    }

    proptest::proptest! {
        #[test]
        fn canonical_form_is_stable(text in "([a-zA-Z0-9._*%-]|[üßÜ例。١]|\\PC){0,20}") {
            let once = canonical(&text).into_owned();
            proptest::prop_assert_eq!(canonical(&once), once.as_str());
        }
    }
}
