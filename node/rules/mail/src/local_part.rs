//! The quoting of local parts, which does not change their meaning (RFC 5321 §4.1.2).

use std::borrow::Cow;

/// Returns the meaning of a local part: `"postmaster"` is the same as `postmaster`.
#[must_use]
pub fn unquoted(local: &str) -> Cow<'_, str> {
    let Some(inner) = local.strip_circumfix('"', '"') else {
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
#[must_use]
pub fn has_specials(plain: &str) -> bool {
    plain.contains(|c: char| c.is_whitespace() || "()<>[]:;@\\,\"".contains(c))
}

/// Adds quotes to a local part that needs them.
#[must_use]
pub fn quoted(plain: &str) -> Cow<'_, str> {
    if !has_specials(plain) && !plain.split('.').any(str::is_empty) {
        return Cow::Borrowed(plain);
    }
    Cow::Owned(format!("\"{}\"", plain.replace('\\', "\\\\").replace('"', "\\\"")))
}

/// Removes the quotes of a local part that is valid without them. One without quotes stays as it is.
#[must_use]
pub fn without_needless_quotes(local: &str) -> Cow<'_, str> {
    match unquoted(local) {
        Cow::Borrowed(local) => Cow::Borrowed(local),
        Cow::Owned(plain) => Cow::Owned(quoted(&plain).into_owned()),
    }
}
