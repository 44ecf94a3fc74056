//! Finds torn addresses: those in which a comma, a semicolon or a blank has taken the place of a
//! dot. One half is then a valid address of somebody else, and the other looks like a name.

use ppsw_mail::AddrSpec;

use crate::{report::quoted, scan::is_mistyped_address};

/// Top-level domains that are hardly ever names. Those of countries are recognized by their length.
const TOP_LEVEL: [&str; 9] = ["com", "org", "net", "edu", "gov", "mil", "int", "info", "biz"];

/// Labels that usually come before the domain of a country.
const SECOND_LEVEL: [&str; 2] = ["ac", "co"];

/// An address that may be only a part of what its author meant.
pub(super) struct Torn<'a> {
    pub(super) address: &'a str,
    /// The address with the other part.
    whole: String,
    /// The word next to the address cannot reasonably be anything else.
    pub(super) is_certain: bool,
}

impl Torn<'_> {
    pub(super) fn explanation(&self) -> String {
        let address = quoted(self.address);
        let whole = quoted(&self.whole);
        let verdict = if self.is_certain { "seems to be" } else { "is used, but may be" };
        format!(
            "{address} {verdict} only a part of {whole}; correct it, or write a name as Name <address>"
        )
    }
}

/// Checks the addresses in a text that have no brackets or quotation marks around them.
pub(super) fn find(text: &str) -> Vec<Torn<'_>> {
    let mut torn_addresses = Vec::new();
    // Nobody types a tab for a dot.
    for cell in text.split('\t') {
        let words: Vec<&str> =
            cell.split([',', ';', ' ']).filter(|word| !word.is_empty()).collect();
        for (at, word) in words.iter().enumerate().filter(|(_, word)| word.contains('@')) {
            if let Some(next) = words.get(at + 1)
                && let Some(torn) = in_domain(word, next)
            {
                torn_addresses.push(torn);
            } else if let Some(torn) = in_local_part(&words[..at], word) {
                torn_addresses.push(torn);
            }
        }
    }
    torn_addresses
}

/// Recognizes `bob@example.ac,uk`, where `word` is the address and `next` is the word after it.
pub(super) fn in_domain<'a>(word: &'a str, next: &str) -> Option<Torn<'a>> {
    let address = word.trim_end_matches('.');
    let next = next.trim_end_matches('.');
    if !is_fragment(next, address) || !next.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return None;
    }

    // There are two clues: `next` is a known ending of domains, and its case fits a domain rather
    // than a name. Both together are certain. The case alone counts only if `next` is very short
    // or follows a dot.
    let domain = AddrSpec::new(address).domain();
    let has_same_case = case_fits_domain(next, domain);
    let is_ending = is_known_ending(next, domain);
    let may_be_ending = has_same_case && (next.len() <= 2 || word.ends_with('.'));
    if !is_ending && !may_be_ending {
        return None;
    }
    Some(Torn {
        address,
        whole: format!("{address}.{next}"),
        is_certain: is_ending && has_same_case,
    })
}

/// Whether a word has no capitals, or is all in capitals like the domain.
fn case_fits_domain(word: &str, domain: &str) -> bool {
    if !word.contains(char::is_uppercase) {
        return true;
    }
    !word.contains(char::is_lowercase) && !domain.contains(char::is_lowercase)
}

/// Whether a word is a common top-level domain, or a country after a domain such as `example.ac`.
fn is_known_ending(word: &str, domain: &str) -> bool {
    let last_label = domain.rsplit('.').next().unwrap_or_default();
    let is_country = word.len() == 2 && is_among(&SECOND_LEVEL, last_label);
    is_country || is_among(&TOP_LEVEL, word)
}

fn is_among(labels: &[&str], label: &str) -> bool {
    labels.contains(&label.to_lowercase().as_str())
}

/// Recognizes `anna,smith@example.org`. A capital letter marks the previous word as a name, unless
/// it is the first of its cell and the address begins with a capital too.
fn in_local_part<'a>(words_before: &[&str], word: &'a str) -> Option<Torn<'a>> {
    let previous = *words_before.last()?;
    let previous_begins_cell = words_before.len() == 1;
    let address = word.trim_end_matches('.');
    let case_fits = previous.starts_with(char::is_lowercase)
        || previous_begins_cell && address.starts_with(char::is_uppercase);
    if !case_fits || !is_fragment(previous, address) {
        return None;
    }
    Some(Torn {
        address,
        whole: format!("{}.{address}", previous.trim_end_matches('.')),
        is_certain: false,
    })
}

/// Whether a word could be missing from an address. One that the address already has is the
/// person's name, and one with dots is reported as an address of its own.
fn is_fragment(word: &str, address: &str) -> bool {
    let mut parts = AddrSpec::new(address).local().split(['.', '_', '-', '+']);
    word.starts_with(char::is_alphabetic)
        && word.chars().all(|c| c.is_alphanumeric() || "._-'".contains(c))
        && word != "and"
        && !is_mistyped_address(word)
        && !parts.any(|part| part.eq_ignore_ascii_case(word))
}
