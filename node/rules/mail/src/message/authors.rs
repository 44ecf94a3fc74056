//! Parses `From`. DMARC, signing, rules and mailing lists all use this parser, so that they agree
//! about who the author is.
//!
//! Mail programs show something for almost any `From`. So this parser never guesses: a field either
//! has a clear meaning, or it is unreadable, and every domain in it counts as a claim.
//!
//! A *claim* is a domain that is not part of a valid address, but that a reader could take for the
//! author's. [`Authors::domains`] includes these, so that a malformed field cannot evade DMARC.

use super::{
    addresses::{Entry, entries},
    reader::field_values,
    values::decoded,
};
use crate::AddrSpec;

/// The maximum number of authors, and of their domains. Real mail has one, and each domain costs
/// DNS queries.
const AUTHORS_MAX: usize = 8;

/// Longest field that is parsed: more than eight addresses with encoded names need.
const FIELD_BYTES_MAX: usize = 16 * 1024;

/// Longest address (RFC 5321 §4.5.3.1.3), domain and label (RFC 1035 §2.3.4).
const ADDRESS_BYTES_MAX: usize = 254;
const DOMAIN_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The form of the `From` fields of a header, from harmless to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FromForm {
    /// There is no such field.
    #[default]
    Missing,
    /// There is one field, with one or more addresses.
    Valid,
    /// There are several readable fields. Mail programs differ in which one they show.
    Repeated,
    /// A field has no address, or something that only resembles one.
    Unreadable,
    /// The fields name more domains than can be checked.
    Excessive,
}

/// The authors of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authors {
    form: FromForm,
    addresses: Vec<String>,
    /// Domains outside the addresses that a reader could take for the author's.
    claimed_domains: Vec<String>,
    /// Mail programs may show a domain that is not among those found.
    is_ambiguous: bool,
}

/// The kind of text in which claims are looked for.
#[derive(Clone, Copy)]
enum ClaimSource {
    DisplayName,
    UnreadableField,
}

impl Authors {
    /// Reads the `From` fields of a header.
    #[must_use]
    pub fn of(header: &[u8]) -> Self {
        let mut authors = Self::default();
        for value in field_values(header, "From") {
            authors.add_field(value);
        }
        authors
    }

    #[must_use]
    pub const fn form(&self) -> FromForm {
        self.form
    }

    /// Returns the addresses without duplicates, comments or white space, and with their domains in
    /// lower case. There are none unless all fields are readable.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        if self.form <= FromForm::Repeated { &self.addresses } else { &[] }
    }

    /// Returns every domain that the fields claim, without duplicates, even if they are unreadable.
    #[must_use]
    pub fn domains(&self) -> Vec<&str> {
        let mut domains = Vec::new();
        for domain in self.domains_with_duplicates() {
            if !domains.contains(&domain) {
                domains.push(domain);
            }
        }
        domains
    }

    /// Whether every mail program shows the same single domain, even if the field is unreadable.
    #[must_use]
    pub fn names_one_domain(&self) -> bool {
        !self.is_ambiguous && self.domains().len() == 1
    }

    /// Returns the first of [`Self::domains`].
    #[must_use]
    pub fn first_domain(&self) -> Option<&str> {
        self.domains_with_duplicates().next()
    }

    fn domains_with_duplicates(&self) -> impl Iterator<Item = &str> {
        self.addresses
            .iter()
            .filter_map(|address| AddrSpec::new(address).parts())
            .map(|(_, domain)| domain)
            .filter(|domain| !domain.starts_with('['))
            .chain(self.claimed_domains.iter().map(String::as_str))
    }

    /// Adds the addresses and claims in the value of one field.
    pub(super) fn add_field(&mut self, value: &[u8]) {
        let is_first = self.form == FromForm::Missing;
        self.worsen(if is_first { FromForm::Valid } else { FromForm::Repeated });
        self.is_ambiguous |= !is_first;
        if self.form == FromForm::Excessive {
            return;
        }
        if value.len() > FIELD_BYTES_MAX {
            return self.worsen(FromForm::Excessive);
        }

        let repaired = without_stray_quote(value);
        let field_form = self.add_addresses(repaired.as_deref().unwrap_or(value));
        if field_form == FromForm::Unreadable {
            self.worsen(FromForm::Unreadable);
            self.add_claims(&decoded(value), ClaimSource::UnreadableField);
        }
        if self.addresses.len() > 1 || !self.claimed_domains.is_empty() {
            self.enforce_limit();
        }
    }

    /// Adds the addresses in the value of a field, and returns the form of that field alone.
    fn add_addresses(&mut self, value: &[u8]) -> FromForm {
        let Some(entries) = entries(value, usize::MAX) else { return FromForm::Unreadable };
        let mut has_address = false;
        let mut are_all_valid = true;
        for entry in entries {
            match entry {
                Entry::Address(located) => match normalised(located.address) {
                    Some(address) => {
                        has_address = true;
                        self.add_address(address);
                    }
                    None => are_all_valid = false,
                },
                // `anna@bank.example <x@other.example>` is common, although it needs quotes.
                Entry::NameWithAt(range) => {
                    self.add_claims(
                        &String::from_utf8_lossy(&value[range]),
                        ClaimSource::DisplayName,
                    );
                }
                Entry::Malformed => are_all_valid = false,
            }
        }
        if has_address && are_all_valid { FromForm::Valid } else { FromForm::Unreadable }
    }

    fn add_address(&mut self, address: String) {
        let is_known =
            self.addresses.iter().any(|known| AddrSpec::new(known).is_spelled_like(&address));
        // One more than the maximum is stored, so that `enforce_limit` sees the excess.
        if !is_known && self.addresses.len() <= AUTHORS_MAX {
            self.addresses.push(address);
        }
    }

    /// Adds the domain after each `@` of a text. In a display name, `Team @ Acme` claims nothing.
    fn add_claims(&mut self, text: &str, source: ClaimSource) {
        for after_at_sign in text.split('@').skip(1) {
            let word = first_word(after_at_sign).to_lowercase();
            let domain = longest_domain_suffix(word.trim_end_matches(|c| !is_domain_char(c)));
            if matches!(source, ClaimSource::UnreadableField) {
                self.is_ambiguous |= !begins_with_whole_domain(after_at_sign);
            }
            let is_claim = match source {
                ClaimSource::DisplayName => domain.contains('.'),
                ClaimSource::UnreadableField => !domain.is_empty(),
            };
            let is_new = !self.claimed_domains.iter().any(|known| known == domain);
            if is_claim && is_new && self.claimed_domains.len() <= AUTHORS_MAX {
                self.claimed_domains.push(domain.to_owned());
            }
        }
    }

    /// Marks the fields as excessive, and forgets their content, if they name too many authors.
    fn enforce_limit(&mut self) {
        if self.addresses.len() > AUTHORS_MAX || self.domains().len() > AUTHORS_MAX {
            self.worsen(FromForm::Excessive);
            self.addresses = Vec::new();
            self.claimed_domains = Vec::new();
        }
    }

    /// Records `form`, unless a worse one has been recorded already.
    fn worsen(&mut self, form: FromForm) {
        self.form = self.form.max(form);
    }
}

/// Removes the quotation mark from a name such as `Offers for 24" screens`, if the field has no other
/// one. Only one domain may appear, so that no mail program can show another author.
fn without_stray_quote(value: &[u8]) -> Option<Vec<u8>> {
    let quote = memchr::memchr(b'"', value)?;
    let name = &value[..quote];
    let rest = &value[quote + 1..];
    let is_stray = name.last().is_some_and(u8::is_ascii_alphanumeric)
        && !rest.contains(&b'"')
        && !name.contains(&b'<')
        && rest.contains(&b'<');
    if !is_stray || decoded(value).matches('@').count() != 1 {
        return None;
    }
    Some([name, rest].concat())
}

/// Whether a text begins with a domain that cannot be read as the start of a longer one, as
/// `bank.exa(x)mple` and `mail.bank .example` can.
fn begins_with_whole_domain(after_at_sign: &str) -> bool {
    let word = first_word(after_at_sign);
    let rest = &after_at_sign.trim_start()[word.len()..];
    let rest_of_address = rest.split(['>', ',', ';', '<']).next().unwrap_or_default();
    let domain = word.strip_suffix('.').unwrap_or(word);
    domain.contains('.')
        && longest_domain_suffix(domain) == domain
        && !rest_of_address.contains(char::is_alphanumeric)
}

/// Returns an address with its domain in lower case and without a final dot, if it is valid.
fn normalised(mut address: String) -> Option<String> {
    if address.ends_with('.') {
        address.pop();
    }
    let (local, _) = AddrSpec::new(&address).parts()?;
    let domain_start = local.len() + 1;
    address[domain_start..].make_ascii_lowercase();

    let domain = &address[domain_start..];
    let is_literal = domain.starts_with('[') && domain.ends_with(']');
    let is_valid = address.len() <= ADDRESS_BYTES_MAX
        && !address.contains(char::is_control)
        && (is_literal || !domain.is_empty() && longest_domain_suffix(domain) == domain);
    if is_valid { Some(address) } else { None }
}

/// Returns the longest run of labels at the end of a text that is a valid domain.
/// For `a!b.example.org`, that is `example.org`.
fn longest_domain_suffix(text: &str) -> &str {
    let mut length = 0;
    for label in text.rsplit('.') {
        let length_with_label = length + usize::from(length > 0) + label.len();
        if !is_valid_label(label) || length_with_label > DOMAIN_BYTES_MAX {
            break;
        }
        length = length_with_label;
    }
    &text[text.len() - length..]
}

fn is_valid_label(label: &str) -> bool {
    // The limit applies to the ASCII form, which can be shorter than the UTF-8.
    let fits = !label.is_ascii() || label.len() <= LABEL_BYTES_MAX;
    !label.is_empty() && fits && label.chars().all(is_domain_char)
}

/// Skips white space, and returns the text up to the first character that ends a domain.
fn first_word(text: &str) -> &str {
    text.trim_start().split(ends_domain).next().unwrap_or_default()
}

fn ends_domain(c: char) -> bool {
    c.is_whitespace() || "<>()[],;:\"".contains(c)
}

fn is_domain_char(c: char) -> bool {
    if c.is_ascii() {
        return c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    }
    !c.is_control() && !c.is_whitespace() && c != char::REPLACEMENT_CHARACTER
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: &str) -> Authors {
        Authors::of(format!("To: x@y.example\r\nFrom: {value}\r\n").as_bytes())
    }

    #[test]
    fn unreadable_field_names_one_domain_only_if_no_other_can_be_seen() {
        for (value, is_one) in [
            (r#""Offers for 24" screens" <a@shop.example>"#, true),
            ("Shop <a@shop.example", true),
            (r#""a@bank.example" x" <a@shop.example>"#, false),
            ("Bank <a@bank.exa(x)mple", false),
            ("Bank <a@mail.bank .example", false),
            ("Bank <a@(x)bank.example <a@shop.example", false),
            ("Bank\r\nFrom: a@shop.example", false),
            ("Bank", false),
        ] {
            assert_eq!(read(value).form(), FromForm::Unreadable, "{value}");
            assert_eq!(read(value).names_one_domain(), is_one, "{value}");
        }
    }

    #[test]
    fn odd_but_clear_forms_have_one_author() {
        for value in [
            "a@bank.example",
            "Bank <a@BANK.example>",
            "a@bank.example.",
            "a @ bank.example",
            "Bank <a@ bank . example >",
            "Bank <a@(x)bank.example(y)>",
            "(Bank) a@bank.example (x@other.example)",
            "Bank: a@bank.example;",
            "\r\n Bank\r\n <a@bank.example>",
            "\"x@other.example\" <a@bank.example>",
            "Bank, The <a@bank.example>",
            "Offers for 24\" screens <a@bank.example>",
            "Team @ Bank <a@bank.example>",
            "a@bank.example <a@bank.example>",
            "Bank <@relay.example,@b.example:a@bank.example>",
            "=?utf-8?q?B=C3=A4nk?= <a@bank.example>,",
        ] {
            let authors = read(value);
            assert_eq!(authors.form(), FromForm::Valid, "{value}");
            assert_eq!(authors.addresses(), ["a@bank.example"], "{value}");
            assert_eq!(authors.domains(), ["bank.example"], "{value}");
        }
        assert_eq!(Authors::of(b"From : Andr\xe9 <A@x.example>\r\n").addresses(), ["A@x.example"]);
        assert_eq!(read("\"a@b\"@bücher.example").domains(), ["bücher.example"]);
        assert_eq!(read("root@[192.0.2.1]").domains(), [""; 0]);
        assert_eq!(Authors::of(b"Sender: a@x.example\r\n").form(), FromForm::Missing);
    }

    #[test]
    fn every_author_counts() {
        for (value, form) in [
            ("x@other.example, a@bank.example", FromForm::Valid),
            ("x@other.example\r\nfrom: a@bank.example", FromForm::Repeated),
            ("a@bank.example <x@other.example>", FromForm::Valid),
            ("a@bank.example: x@other.example;", FromForm::Valid),
        ] {
            let authors = read(value);
            assert_eq!(authors.form(), form, "{value}");
            assert_eq!(authors.domains(), ["other.example", "bank.example"], "{value}");
        }
    }

    #[test]
    fn unreadable_fields_still_claim_their_domains() {
        let long = format!("a@{}.bank.example", "x".repeat(250));
        for value in [
            "<a@bank.example> <x@other.example>",
            "<a@bank.example> junk",
            "a@x..bank.example",
            "a@pay!.bank.example",
            "a@bank.example\0",
            "a b@bank.example",
            "\"a@bank.example\"",
            "Bank <a@bank.example",
            "\"Bank <a@bank.example>",
            "a@bank.example\" <x@other.example>",
            "=?utf-8?q?a=40bank.example?=",
            "x@other.example, a@@bank.example",
            "x@other.example\r\nFrom: <a@bank.example",
            &long,
        ] {
            let authors = read(value);
            assert_eq!((authors.form(), authors.addresses()), (FromForm::Unreadable, &[][..]));
            assert!(authors.domains().contains(&"bank.example"), "{value}: {authors:?}");
        }
        for value in ["", "<>", "MAILER-DAEMON", "nobody:;"] {
            assert_eq!(read(value).form(), FromForm::Unreadable, "{value}");
        }
    }

    #[test]
    fn many_domains_cannot_hide_one() {
        let many = |count, between| {
            let all: Vec<String> = (0..count).map(|n| format!("a@d{n}.example")).collect();
            read(&all.join(between))
        };
        assert_eq!(many(AUTHORS_MAX, ", ").domains().len(), AUTHORS_MAX);
        for between in [", ", " ", "\r\nFrom: "] {
            for count in [AUTHORS_MAX + 1, 50_000] {
                assert_eq!(many(count, between).form(), FromForm::Excessive, "{between:?}");
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_causes_a_panic(value in "([ a.@<>(),:;\"\\\\\\[\\]ä]|=\\?|\r\n ){0,40}") {
            let authors = read(&value);
            proptest::prop_assert_eq!(authors.form() == FromForm::Valid, !authors.addresses().is_empty());
        }
    }
}
