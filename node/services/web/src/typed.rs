//! Reads addresses and domains as people type and paste them.

use percent_encoding::percent_decode_str;
use ppsw_spreadsheets::visible;

/// A list of addresses and domains that can be read in two ways.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AmbiguousList {
    #[error("an entry has a space before its @; remove it, or put a comma there")]
    SpaceBeforeAt,
    #[error(
        "put a comma between a domain and the next entry, or put the name before <…> in quotes"
    )]
    DomainOrName,
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || c == ',' || c == ';'
}

/// Whether a character can be trimmed from an address. Zero-width joiners and non-joiners are part
/// of some scripts, but never begin or end a word.
fn is_padding(c: char) -> bool {
    is_separator(c) || matches!(c, '\u{200c}' | '\u{200d}')
}

/// Removes what surrounds an address: a display name, a `mailto:` link and invisible characters.
pub(crate) fn bare(text: &str) -> String {
    let text = visible(text);
    let text = text.trim_matches(is_padding);
    without_mailto(bracketed_address(text).unwrap_or(text))
}

/// Returns the address in `Name <address>`.
fn bracketed_address(text: &str) -> Option<&str> {
    let (name, address) = text.strip_suffix('>')?.rsplit_once('<')?;
    // `<>` is the null sender, and the last of several addresses must not stand for them all.
    if address.is_empty() || name.contains('>') {
        return None;
    }
    Some(address.trim())
}

/// Decodes the address in a `mailto:` link. Any other text is returned as it is.
fn without_mailto(text: &str) -> String {
    match text.split_once(':') {
        Some((scheme, link)) if scheme.eq_ignore_ascii_case("mailto") => {
            let address = link.split_once('?').map_or(link, |(address, _)| address);
            percent_decode_str(address.trim()).decode_utf8_lossy().into_owned()
        }
        _ => text.to_owned(),
    }
}

/// Splits a list of addresses and domains into its entries, without the display names.
pub(crate) fn entries(text: &str) -> Result<Vec<String>, AmbiguousList> {
    let mut found = Vec::new();
    // Each part is a list of plain entries, which may end in one `Name <address>`.
    for part in visible(text).lines().flat_map(|line| line.split_inclusive('>')) {
        if let Some((before, address)) = part.rsplit_once('<') {
            add_list(without_display_name(before)?, &mut found)?;
            add_words(address.trim_end_matches('>'), &mut found)?;
        } else {
            add_list(part, &mut found)?;
        }
    }
    Ok(found)
}

/// Adds the entries of a list that has no display names.
fn add_list(list: &str, found: &mut Vec<String>) -> Result<(), AmbiguousList> {
    for item in list.split([',', ';']) {
        add_words(item, found)?;
    }
    Ok(())
}

/// Adds each word as an entry.
fn add_words(item: &str, found: &mut Vec<String>) -> Result<(), AmbiguousList> {
    let words: Vec<&str> = item.split_whitespace().collect();
    // `anna @x.example` could be one mistyped address, or two entries.
    if words.windows(2).any(|pair| !pair[0].contains('@') && pair[1].starts_with('@')) {
        return Err(AmbiguousList::SpaceBeforeAt);
    }
    found.extend(words.into_iter().map(bare));
    Ok(())
}

/// Removes the display name at the end of a text, such as `Smith, Anna` or `"Shop.example"`.
fn without_display_name(text: &str) -> Result<&str, AmbiguousList> {
    if let Some(unclosed) = text.trim_end().strip_suffix('"')
        && let Some((before, _)) = unclosed.rsplit_once('"')
    {
        return Ok(before);
    }

    // Words are taken off the end until one of them belongs to the previous entry.
    let mut rest = text;
    for piece in text.split_inclusive(is_separator).rev() {
        let word = piece.trim_end_matches(is_separator);
        if word.contains('@') || piece.ends_with(';') {
            break;
        }
        let piece_start = rest.len() - piece.len();
        let looks_like_domain = word.rsplit_once('.').is_some_and(|(_, ending)| ending.len() > 1);
        if looks_like_domain {
            // A later comma makes this word an entry of its own. Without one, it counts as part of
            // the name only if it is capitalised, like `J.Smith`.
            if text[piece_start..].contains(',') {
                break;
            }
            if !word.starts_with(char::is_uppercase) {
                return Err(AmbiguousList::DomainOrName);
            }
        }
        rest = &rest[..piece_start];
    }
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_found_in_what_people_paste() {
        for text in [
            " \u{200b}a+b@x.example,",
            "Smith, Anna <a+b@x.example>",
            "MAILTO:a%2Bb@x.example?subject=Hello",
            "Anna <mailto:a+b@x.example>",
        ] {
            assert_eq!(bare(text), "a+b@x.example", "{text}");
        }
        for text in ["<>", "Anna Smith", "<a@x.example>, <b@x.example>"] {
            assert_eq!(bare(text), text);
        }
    }
}
