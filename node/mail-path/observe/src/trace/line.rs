//! Prepares lines for display: without secrets and control characters, and of limited length.

use ppsw_mail::message::clean;

use super::filter::TRACE_PATTERN_BYTES_MAX;

/// Maximum length of a line, without the mark for a truncated one. A verb with the longest address
/// fits.
pub(crate) const TRACE_LINE_BYTES_MAX: usize = 512;

const _: () = assert!(TRACE_LINE_BYTES_MAX > TRACE_PATTERN_BYTES_MAX);

/// Replaces text that only the two ends of the session may see.
pub(super) const SECRET: &str = "(secret)";

/// SASL mechanisms that are shown. Any other word after `AUTH` may be a password.
const MECHANISMS: [&str; 12] = [
    "PLAIN",
    "LOGIN",
    "EXTERNAL",
    "ANONYMOUS",
    "CRAM-MD5",
    "DIGEST-MD5",
    "NTLM",
    "GSSAPI",
    "XOAUTH2",
    "OAUTHBEARER",
    "SCRAM-SHA-1",
    "SCRAM-SHA-256",
];

/// Verbs that are shown after an AUTH command. Any other line may be a password sent at the wrong
/// time.
const VERBS: [&str; 19] = [
    "BDAT", "DATA", "EHLO", "ETRN", "EXPN", "HELO", "HELP", "LHLO", "MAIL", "NOOP", "QUIT", "RCPT",
    "RSET", "STARTTLS", "TURN", "VRFY", "XCLIENT", "XFORWARD", ".",
];

/// Meaning of a command for the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// A transaction begins.
    Mail(&'a str),
    Rcpt(&'a str),
    Other,
}

/// Formats a command of either end. `has_seen_auth` records that the session had an AUTH command:
/// from then on, lines with unknown verbs may be responses to it.
pub(super) fn command(line: &[u8], has_seen_auth: &mut bool) -> String {
    let text = String::from_utf8_lossy(line);
    let text = text.trim();
    let mut words = text.split([' ', '\t']).filter(|word| !word.is_empty());
    let verb = words.next().unwrap_or_default();

    if strip_verb(text, "AUTH").is_some() {
        *has_seen_auth = true;
        let argument = words.next();
        let mechanism =
            argument.filter(|word| MECHANISMS.iter().any(|m| m.eq_ignore_ascii_case(word)));
        let has_secret = words.next().is_some() || (argument.is_some() && mechanism.is_none());

        let mut shown = vec!["AUTH"];
        shown.extend(mechanism);
        if has_secret {
            shown.push(SECRET);
        }
        return shown.join(" ");
    }

    if *has_seen_auth && !VERBS.iter().any(|known| known.eq_ignore_ascii_case(verb)) {
        return SECRET.to_owned();
    }
    printable(text)
}

/// Removes control characters and limits the length.
pub(super) fn printable(text: &str) -> String {
    let mut text = clean(text).into_owned();
    if text.len() > TRACE_LINE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TRACE_LINE_BYTES_MAX));
        text.push_str(" ...");
    }
    text
}

/// Recognizes MAIL and RCPT.
pub(super) fn step(line: &str) -> Step<'_> {
    if let Some(argument) = strip_verb(line, "MAIL FROM:") {
        Step::Mail(path_address(argument))
    } else if let Some(argument) = strip_verb(line, "RCPT TO:") {
        Step::Rcpt(path_address(argument))
    } else {
        Step::Other
    }
}

/// Returns the rest of a line that begins with `verb`, in any case.
fn strip_verb<'a>(line: &'a str, verb: &str) -> Option<&'a str> {
    let (head, rest) = line.split_at_checked(verb.len())?;
    if head.eq_ignore_ascii_case(verb) { Some(rest) } else { None }
}

/// Returns the address in a path, without the source route (RFC 5321 §4.1.1.3).
fn path_address(text: &str) -> &str {
    let text = text.trim_start();
    let Some(inner) = text.strip_prefix('<') else {
        return text.split(' ').next().unwrap_or_default();
    };
    // A quoted local part may itself contain `>`.
    let quoted = inner.starts_with('"');
    let end = if quoted { inner.rfind('>') } else { inner.find('>') };
    let inner = end.map_or(inner, |end| &inner[..end]);
    match inner.split_once(':') {
        Some((route, address)) if route.starts_with('@') => address,
        _ => inner,
    }
}
