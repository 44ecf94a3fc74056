//! Lints for templates that parse, but probably do not mean what their author intended, such as
//! one with Exim's `$local_part` in place of `{local_part}`.
//!
//! Each check returns the text of a warning, or `None` if it finds nothing. To judge the syntax of
//! a result in advance, the checks fill the template with dummy values (see [`sample`]).

use ppsw_mail::smtp::address::{is_domain, mailbox_fault};

use super::template::{Piece, Placeholder, Scope, Template};
use crate::tables::Tables;

/// Variables of Exim, and the placeholders that correspond to them.
const EXIM_VARIABLES: [(&str, &str); 20] = [
    ("local_part", "local_part"),
    ("local_part_data", "local_part"),
    ("original_local_part", "local_part"),
    ("local_part_prefix", "prefix"),
    ("local_part_suffix", "suffix"),
    ("domain", "domain"),
    ("domain_data", "domain"),
    ("original_domain", "domain"),
    ("qualify_domain", "qualify_domain"),
    ("primary_hostname", "name"),
    ("sender_address", "sender"),
    ("sender_address_domain", "sender_domain"),
    ("sender_address_local_part", "sender_local_part"),
    ("sender_helo_name", "helo"),
    ("sender_host_address", "client"),
    ("sender_host_name", "client_name"),
    ("authenticated_id", "user"),
    ("acl_verify_message", "reason"),
    ("dnslist_domain", "dnslist"),
    ("dnslist_text", "text"),
];

/// Says how to write a variable of Exim that a text contains. If the text becomes an address or a
/// key, any word after a dollar sign is suspicious.
pub(super) fn exim_variable(text: &str, is_address_or_key: bool) -> Option<String> {
    for (at, _) in text.match_indices('$') {
        let rest = &text[at + 1..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let name = &rest[..end];
        if let Some((_, ours)) = EXIM_VARIABLES.iter().find(|(known, _)| *known == name) {
            return Some(format!("${name} is no variable here; write {{{ours}}}"));
        }
        if !is_address_or_key || name.is_empty() {
            continue;
        }
        let is_capture_number = name.parse::<u8>().is_ok();
        if is_capture_number {
            return Some(format!("${name} is no variable here; a rewriting rule has {{{name}}}"));
        }
        return Some(format!("${name} is no variable here; write a placeholder in braces"));
    }
    None
}

/// Runs the checks that apply to every template: for dollar signs, for spaces around the key of a
/// lookup, and for lookups in list tables.
pub(super) fn fault(template: &Template, scope: Scope, tables: &Tables) -> Option<String> {
    if let Some(fault) = dollar_sign_fault(template, scope == Scope::Rewrite) {
        return Some(fault);
    }

    for piece in template.all_pieces() {
        let (Piece::Table { key, .. } | Piece::Search { key, .. }) = piece else { continue };
        if let Some(fault) = key_fault(key) {
            return Some(fault);
        }
    }

    let list = template.table_names().into_iter().find(|name| tables.lines(name).is_some())?;
    Some(list_table(list))
}

/// Checks the key of a lookup for dollar signs and for surrounding spaces.
fn key_fault(key: &Template) -> Option<String> {
    if let Some(fault) = dollar_sign_fault(key, /* is_address_or_key */ true) {
        return Some(fault);
    }
    let sample = sample(key);
    if sample.trim() != sample {
        return Some(
            "the space around the key belongs to it, so no entry matches; remove it".to_owned(),
        );
    }
    None
}

/// Describes the lookup of a key in a table that has only lines.
pub(super) fn list_table(name: &str) -> String {
    format!(
        "{name:?} is a list table, in which no key is found; put the keys into a file in tables/"
    )
}

/// Finds `$name` and `${name}` in a template. For `is_address_or_key`, see [`exim_variable`].
fn dollar_sign_fault(template: &Template, is_address_or_key: bool) -> Option<String> {
    let pieces = template.pieces();
    for (at, piece) in pieces.iter().enumerate() {
        let Piece::Text(text) = piece else { continue };
        if let Some(fault) = exim_variable(text, is_address_or_key) {
            return Some(fault);
        }
        let is_before_placeholder =
            matches!(pieces.get(at + 1), Some(Piece::Placeholder(_) | Piece::Wildcard(_)));
        if text.ends_with('$') && is_before_placeholder {
            return Some(
                "the dollar sign before a placeholder stays in the text; remove it".to_owned(),
            );
        }
    }
    None
}

/// Describes what is wrong with a template that gives one address.
pub(crate) fn address_fault(template: &Template) -> Option<String> {
    if let Some(fault) = dollar_sign_fault(template, /* is_address_or_key */ true) {
        return Some(fault);
    }
    let sample = sample(template);
    if sample.starts_with("*@") {
        return Some(
            "the * stays in the address; write a placeholder for the local part".to_owned(),
        );
    }
    // A placeholder may provide the domain.
    let address = if sample.contains('@') { sample.clone() } else { format!("{sample}@x") };
    let is_percent_macro = ["%s", "%u", "%d"].iter().any(|it| sample.contains(it));
    let fault = match mailbox_fault(&address) {
        Some(fault) => fault,
        None if is_percent_macro => "% begins no placeholder".to_owned(),
        None => return None,
    };
    Some(format!(
        "this gives no valid address ({fault}); write a text like \"{{local_part}}@example.org\""
    ))
}

/// Describes what is wrong with a template that gives the addresses of a redirection.
pub(crate) fn redirection_fault(template: &Template) -> Option<String> {
    let sample = sample(template);
    // Special items and several addresses are checked when they are known.
    if sample.is_empty() || sample.starts_with([':', '|', '/']) {
        return None;
    }
    if sample.contains([',', '\n', '<'])
        || template.literal().is_some_and(|it| !it.contains(['$', '%']))
    {
        return dollar_sign_fault(template, /* is_address_or_key */ true);
    }
    address_fault(template)
}

/// Describes what is wrong with a setting that is an address, or one or more domains.
pub(crate) fn name_fault(text: &str, is_address: bool) -> Option<String> {
    if is_address {
        let fault = mailbox_fault(text)?;
        // A header field may have a display name.
        if text.contains('<') {
            return None;
        }
        return Some(format!("expected an address like postmaster@example.org ({fault})"));
    }
    let word = text.split_whitespace().find(|word| !is_domain_pattern(word))?;
    Some(format!(
        "expected a domain like example.org, but found {word:?}; only spaces separate several"
    ))
}

fn is_domain_pattern(word: &str) -> bool {
    is_domain(&word.trim_end_matches('.').replace('*', "x"))
}

/// Describes a template that is compared with a name as a whole, although it looks like a pattern.
pub(crate) fn literal_star(template: &Template) -> Option<String> {
    let what = "* is no wildcard here; use a list without placeholders, or `matches`";
    if sample(template).contains('*') { Some(what.to_owned()) } else { None }
}

/// Describes a `lookup` whose result is always the same.
pub(crate) fn constant_lookup(template: &Template) -> Option<String> {
    let text = template
        .literal()
        .filter(|text| !["", "0", "1", "no", "yes", "false", "true"].contains(text))?;
    Some(format!(
        "this looks nothing up, and is always true; write \"{{table:{text}:KEY}}\" with a placeholder for KEY"
    ))
}

/// Returns the text of a template with a word or an address for each placeholder.
fn sample(template: &Template) -> String {
    template.pieces().iter().map(sample_of_piece).collect()
}

fn sample_of_piece(piece: &Piece) -> &str {
    match piece {
        Piece::Text(text) => text,
        Piece::Placeholder(Placeholder::Address | Placeholder::Sender) | Piece::Wildcard(0) => {
            "x@x"
        }
        _ => "x",
    }
}
