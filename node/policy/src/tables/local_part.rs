//! The forms of a local part with and without its suffix.

use ppsw_mail::local_part::{quoted, unquoted};

/// Splits a local part before the first of the delimiters. As in Postfix, the names of some roles
/// have no suffix.
pub(crate) fn split_suffix<'l>(plain: &'l str, delimiters: &str) -> Option<(&'l str, &'l str)> {
    let at = plain.find(|c| delimiters.contains(c)).filter(|at| *at > 0)?;
    let name = plain.to_ascii_lowercase();
    let is_role = matches!(&*name, "postmaster" | "mailer-daemon" | "double-bounce")
        || delimiters.contains('-') && (name.starts_with("owner-") || name.ends_with("-request"));
    if is_role { None } else { Some(plain.split_at(at)) }
}

/// Returns a local part without its suffix, if it has one.
pub(crate) fn without_suffix(local: &str, delimiters: &str) -> Option<String> {
    let plain = unquoted(local);
    let (base, _) = split_suffix(&plain, delimiters)?;
    Some(if plain == local { base.to_owned() } else { quoted(base).into_owned() })
}
