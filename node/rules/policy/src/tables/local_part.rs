//! The forms of a local part with and without its suffix.

use ppsw_mail::local_part::{quoted, unquoted};

/// Splits a local part before the first of the delimiters, so that `anna+tag` becomes `anna` and
/// `+tag`. Returns `None` if there is no suffix. As in Postfix, role names such as `mailer-daemon`
/// are never split.
pub(crate) fn split_suffix<'l>(
    unquoted_local: &'l str,
    delimiters: &str,
) -> Option<(&'l str, &'l str)> {
    let at = unquoted_local.find(|c| delimiters.contains(c)).filter(|at| *at > 0)?;
    let lowercase = unquoted_local.to_ascii_lowercase();
    let is_role = matches!(&*lowercase, "postmaster" | "mailer-daemon" | "double-bounce")
        || delimiters.contains('-')
            && (lowercase.starts_with("owner-") || lowercase.ends_with("-request"));
    if is_role { None } else { Some(unquoted_local.split_at(at)) }
}

/// Returns a local part without its suffix, if it has one.
pub(crate) fn without_suffix(local: &str, delimiters: &str) -> Option<String> {
    let unquoted_local = unquoted(local);
    let (base, _) = split_suffix(&unquoted_local, delimiters)?;
    Some(if unquoted_local == local { base.to_owned() } else { quoted(base).into_owned() })
}
