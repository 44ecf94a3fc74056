//! The forms of a local part with and without its suffix.

/// Splits a local part before the first of the delimiters. As in Postfix, the names of some roles
/// have no suffix.
pub(crate) fn split_suffix<'l>(plain: &'l str, delimiters: &str) -> Option<(&'l str, &'l str)> {
    let at = plain.find(|c| delimiters.contains(c)).filter(|at| *at > 0)?;
    let name = plain.to_ascii_lowercase();
    let is_role = matches!(&*name, "postmaster" | "mailer-daemon" | "double-bounce")
        || delimiters.contains('-') && (name.starts_with("owner-") || name.ends_with("-request"));
    (!is_role).then(|| plain.split_at(at))
}
