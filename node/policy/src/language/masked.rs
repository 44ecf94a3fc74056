//! Keeps a stranger's local part from adding addresses to a redirection. A quoted local part may contain
//! commas and `@`, so `{local_part}@example.edu` could otherwise become a list with a foreign address.
//!
//! While a template is filled in and split, such characters are replaced by private-use characters that
//! no syntax knows. Afterwards they return inside quotation marks.

use std::borrow::Cow;

use ppsw_mail::{
    AddrSpec,
    local_part::{has_specials, unquoted},
};

use super::template::Placeholder;

/// The start of a plane for private use. A masked character has its ASCII code as its offset there.
const MASK: u32 = 0xF_0000;

fn is_special(c: char) -> bool {
    c.is_ascii() && !c.is_control() && has_specials(c.encode_utf8(&mut [0; 4]))
}

fn masked(local: &str) -> String {
    let mask = |c: char| char::from_u32(MASK + u32::from(c)).filter(|_| is_special(c));
    local.chars().map(|c| mask(c).unwrap_or(c)).collect()
}

fn original(c: char) -> Option<char> {
    char::from_u32(u32::from(c).checked_sub(MASK)?).filter(|c| is_special(*c))
}

/// Returns the value of a placeholder in a form that cannot end an address or begin another.
pub(super) fn value(placeholder: Placeholder, value: Cow<'_, str>) -> Cow<'_, str> {
    match placeholder {
        Placeholder::LocalPart | Placeholder::Prefix | Placeholder::Suffix
            if has_specials(&value) =>
        {
            masked(&value).into()
        }
        Placeholder::SenderLocalPart if has_specials(&value) => masked(&unquoted(&value)).into(),
        Placeholder::Address | Placeholder::Sender => match AddrSpec::new(&value).parts() {
            Some((local, domain)) if has_specials(&unquoted(local)) => {
                format!("{}@{domain}", masked(&unquoted(local))).into()
            }
            _ => value,
        },
        _ => value,
    }
}

pub(crate) fn is_masked(text: &str) -> bool {
    !text.is_ascii() && text.chars().any(|c| original(c).is_some())
}

pub(crate) fn unmasked(text: &str) -> String {
    text.chars().map(|c| original(c).unwrap_or(c)).collect()
}
