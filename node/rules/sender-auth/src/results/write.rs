//! Writes our results in a form that other programs understand: OpenDMARC, for example, needs
//! `header.d` for DKIM, and only the domain for SPF.

use std::fmt::Write as _;

use ppsw_mail::AddrSpec;

use crate::{
    arc::{Chain, ChainResult},
    dkim::Signature,
    dmarc::{Dmarc, DmarcResult, Policy},
    spf::Spf,
};

/// Longest text from a message that the field repeats. Domains are shorter.
const VALUE_CHARS_MAX: usize = 255;

/// Returns the value of `Authentication-Results`, folded, without a final CRLF.
#[must_use]
pub fn results(
    server: &str,
    spf: &Spf,
    signatures: &[Signature],
    dmarc: &[Dmarc],
    chain: &Chain,
) -> String {
    let mut field = sanitized_value(server);
    let identity = if spf.is_helo { "smtp.helo" } else { "smtp.mailfrom" };
    append_result(&mut field, "spf", spf.result.word(), &[(identity, &spf.domain)]);
    append_dkim_results(&mut field, signatures);
    append_dmarc_results(&mut field, dmarc);
    if chain.result != ChainResult::None {
        append_result(&mut field, "arc", chain.result.word(), &[]);
    }
    field
}

/// Adds one result for each signature, or `dkim=none`.
fn append_dkim_results(field: &mut String, signatures: &[Signature]) {
    for signature in signatures {
        let properties = [
            ("header.d", signature.domain.as_str()),
            ("header.s", &signature.selector),
            ("header.i", &signature.identity),
            ("header.b", &signature.start),
        ];
        append_result(field, "dkim", signature.result.word(), &properties);
    }
    if signatures.is_empty() {
        append_result(field, "dkim", "none", &[]);
    }
}

/// Adds one result for each domain in `From`, or `dmarc=none`.
fn append_dmarc_results(field: &mut String, dmarc: &[Dmarc]) {
    for author in dmarc {
        let policy = reported_policy(author);
        let properties = [("header.from", author.domain.as_str()), ("policy.dmarc", policy)];
        append_result(field, "dmarc", author.result.word(), &properties);
    }
    if dmarc.is_empty() {
        append_result(field, "dmarc", "none", &[]);
    }
}

/// Returns the value of `policy.dmarc`. It is empty if the property is to be left out.
fn reported_policy(author: &Dmarc) -> &'static str {
    match author.result {
        DmarcResult::Fail(applied) => applied.word(),
        DmarcResult::PermError => "",
        DmarcResult::TempError(_) => author.published.map_or("", Policy::word),
        DmarcResult::None | DmarcResult::Pass => author.published.unwrap_or(Policy::None).word(),
    }
}

/// Adds a result with those of its properties that have a value.
fn append_result(field: &mut String, method: &str, result: &str, properties: &[(&str, &str)]) {
    _ = write!(field, ";\r\n\t{method}={result}");
    for (name, text) in properties.iter().filter(|(_, text)| !text.is_empty()) {
        let text = if is_address(text) { (*text).to_owned() } else { sanitized_value(text) };
        _ = write!(field, " {name}={text}");
    }
}

/// Returns a token or a quoted string. Many readers ignore quotes, so even a quoted string has no
/// character that could end a value or a result.
fn sanitized_value(text: &str) -> String {
    let text: String = text.chars().take(VALUE_CHARS_MAX).map(safe_char).collect();
    if !text.is_empty() && text.chars().all(is_token_char) { text } else { format!("\"{text}\"") }
}

fn safe_char(c: char) -> char {
    if is_token_char(c) || "@/:[]".contains(c) { c } else { '_' }
}

fn is_token_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._+".contains(c)
}

/// Tells whether a text is `[local-part]@domain-name`, which needs no quotes.
fn is_address(text: &str) -> bool {
    let Some((local, domain)) = AddrSpec::new(text).parts() else { return false };
    text.len() <= VALUE_CHARS_MAX
        && (local.is_empty() || local.split('.').all(is_atom))
        && domain.contains('.')
        && domain.split('.').all(is_label)
}

fn is_atom(atom: &str) -> bool {
    !atom.is_empty() && atom.chars().all(is_token_char)
}

fn is_label(label: &str) -> bool {
    !label.is_empty()
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}
