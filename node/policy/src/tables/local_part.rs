//! The forms of a local part: with and without quotes, and with and without its suffix.

use std::borrow::Cow;

/// Removes unnecessary quotes: `"postmaster"` is the same local part as `postmaster` (RFC 5321
/// §4.1.2).
pub(crate) fn unquoted(local: &str) -> Cow<'_, str> {
    let Some(inner) = local.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) else {
        return Cow::Borrowed(local);
    };
    let mut out = String::with_capacity(inner.len());
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        out.push(if c == '\\' { chars.next().unwrap_or('\\') } else { c });
    }
    Cow::Owned(out)
}

/// Whether a local part has characters that separate or enclose addresses.
pub(crate) fn has_specials(plain: &str) -> bool {
    plain.contains(|c: char| c.is_whitespace() || "()<>[]:;@\\,\"".contains(c))
}

/// Adds quotes to a local part that needs them.
pub(crate) fn quoted(plain: &str) -> Cow<'_, str> {
    if !has_specials(plain) && !plain.split('.').any(str::is_empty) {
        return Cow::Borrowed(plain);
    }
    Cow::Owned(format!("\"{}\"", plain.replace('\\', "\\\\").replace('"', "\\\"")))
}

/// Splits a local part before the first of the delimiters. As in Postfix, the names of some roles
/// have no suffix.
pub(crate) fn split_suffix<'l>(plain: &'l str, delimiters: &str) -> Option<(&'l str, &'l str)> {
    let at = plain.find(|c| delimiters.contains(c)).filter(|at| *at > 0)?;
    let name = plain.to_ascii_lowercase();
    let is_role = matches!(&*name, "postmaster" | "mailer-daemon" | "double-bounce")
        || delimiters.contains('-') && (name.starts_with("owner-") || name.ends_with("-request"));
    (!is_role).then(|| plain.split_at(at))
}
