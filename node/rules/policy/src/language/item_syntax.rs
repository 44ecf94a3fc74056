//! The grammar of list items and of the names in table keys. Whatever falls outside it never matches.

use std::net::IpAddr;

use ipnet::IpNet;
use ppsw_mail::{
    AddrSpec,
    smtp::address::{is_domain, is_literal, mailbox_fault},
};

use super::{example::Example, list::Kind, text_syntax};
use crate::tables::Expression;

/// Private networks whose prefix lengths are often mistyped (RFC 1918).
const PRIVATE_NETWORKS: [&str; 3] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];

/// Describes what is wrong with an item that has no placeholder and is no regular expression.
pub(crate) fn fault(kind: Kind, word: &str) -> Option<String> {
    if is_valid(kind, word) {
        return too_wide_network_fault(word);
    }
    Some(format!("{word:?} never matches: {}", remedy(kind, word)))
}

/// Describes a network that reaches beyond the private one which it contains.
fn too_wide_network_fault(word: &str) -> Option<String> {
    let network = word.parse::<IpNet>().ok().filter(|network| network.prefix_len() > 1)?;
    let mut private = PRIVATE_NETWORKS.iter().filter_map(|it| it.parse::<IpNet>().ok());
    let inner = private.find(|it| network.contains(it) && network.trunc() != *it)?;
    Some(format!("{word:?} contains public addresses too; the private network is {inner}"))
}

/// Describes an unescaped dot that lets a stranger's domain match a regular expression.
pub(super) fn loose_dot(expression: &Expression) -> Option<String> {
    let domain = Example::lookalike_for(expression)?;
    Some(format!("a . matches any character, so this also matches {domain}; write \\. for a dot"))
}

/// Describes a regular expression that matches nothing which a list of this kind is asked about.
pub(super) fn expression_fault(kind: Kind, expression: &Expression) -> Option<&'static str> {
    let examples = Example::of_expression(expression);
    if examples.is_empty() {
        return None;
    }
    match kind {
        Kind::Hosts if examples.iter().all(|text| is_dotted_number(text)) => {
            Some("an expression sees only the host's name; write a network, like 192.0.2.0/24")
        }
        Kind::Domains | Kind::Hosts if examples.iter().all(|text| text.contains('@')) => {
            Some("this list has names of domains or hosts, not addresses")
        }
        _ => None,
    }
}

fn is_dotted_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Describes a `!` that a space separates from the item which it is meant to negate.
pub(super) fn lone_negation(next: Option<&str>) -> String {
    let item = next.unwrap_or("ITEM");
    format!("a \"!\" by itself negates nothing; write \"!{item}\" without a space")
}

/// Whether a word is a well-formed item for this kind of list. `@[]` stands for our own addresses.
pub(super) fn is_valid(kind: Kind, word: &str) -> bool {
    match kind {
        Kind::Domains => word == "@[]" || is_domain_pattern(word),
        Kind::Hosts => word == "@[]" || is_network(word) || is_host_pattern(word),
        Kind::LocalParts => is_local_pattern(word),
        Kind::Addresses => match AddrSpec::new(word).parts() {
            Some((local, domain)) => is_local_pattern(local) && is_domain_pattern(domain),
            // A word without `@` is a domain, but a single label was probably meant as a user.
            None => is_domain_pattern(word) && (word.contains(['.', '*']) || word == "localhost"),
        },
    }
}

/// Whether a pattern only looks for odd characters, as `*%*` does.
fn is_punctuation_pattern(word: &str) -> bool {
    word.contains('*') && !word.contains(char::is_alphanumeric) && !word.starts_with(".*")
}

fn is_domain_pattern(word: &str) -> bool {
    let name = word.strip_suffix('.').unwrap_or(word).replace('*', "x");
    let is_literal_pattern = word.starts_with('[') && word.contains('*');
    is_domain(&name) || is_literal(word) || is_literal_pattern || is_punctuation_pattern(word)
}

fn is_host_pattern(word: &str) -> bool {
    let last_label = word.rsplit('.').next().unwrap_or_default();
    let is_numeric = last_label.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    is_domain(&word.replace('*', "x")) && !is_numeric
}

fn is_network(word: &str) -> bool {
    let address = word.parse::<IpAddr>().ok().or_else(|| Some(word.parse::<IpNet>().ok()?.addr()));
    // Clients are compared in their canonical form.
    address.is_some_and(|address| address.to_canonical() == address)
}

fn is_local_pattern(word: &str) -> bool {
    // Logins may contain `@`. The other characters are valid, but come from other syntaxes.
    let has_foreign_syntax =
        word.starts_with(['!', '/', '$']) || word.starts_with(".*") || word.contains('|');
    let is_local_part = mailbox_fault(&format!("{}@x", word.replace('@', "x"))).is_none();
    is_local_part && !has_foreign_syntax || is_punctuation_pattern(word)
}

/// Guesses what the author of an invalid item meant, and says how to write that.
fn remedy(kind: Kind, word: &str) -> String {
    if let Some(remedy) = exim_syntax_remedy(word) {
        return remedy;
    }

    // An IP address in a host list is invalid if it is an IPv4-mapped IPv6 address.
    let address = word.split('/').next().and_then(|it| it.parse::<IpAddr>().ok());
    if kind == Kind::Hosts
        && let Some(mapped) = address
    {
        return format!("write the IPv4 form, {}", mapped.to_canonical());
    }

    if let Some(items) = rejoin_with_spaces(kind, word) {
        return match items.as_str() {
            "" if kind == Kind::Addresses => {
                "separate items by spaces; the null sender is an empty text, as in senders=\"\""
                    .to_owned()
            }
            "" => "separate items by spaces only".to_owned(),
            items => format!("separate items by spaces, as in {items:?}"),
        };
    }

    expected_form(kind, word)
}

/// Recognizes Exim's variables, regular expressions and lookups in files.
fn exim_syntax_remedy(word: &str) -> Option<String> {
    if let Some(remedy) = text_syntax::exim_variable(word, true) {
        return Some(remedy);
    }
    let is_expression =
        word.starts_with("\\N") || word.starts_with(".*") || word.contains(['(', '|', '\\']);
    let is_lookup = word.contains(";/") || word.contains("search") && word.contains(';');
    let remedy = if is_expression {
        "a regular expression must begin with ^, and has nothing around it"
    } else if is_lookup || word.starts_with('/') {
        "put the file into tables/, and name it in a list, as in domains \"NAME\" { table \"FILE\" }"
    } else {
        return None;
    };
    Some(remedy.to_owned())
}

/// Says how a single item of this kind is written.
fn expected_form(kind: Kind, word: &str) -> String {
    match (kind, AddrSpec::new(word).parts()) {
        (Kind::Addresses, Some((_, domain))) if domain.starts_with('+') => format!(
            "an address cannot name a list of domains; write sender-domains={domain:?}, or spell the domains out"
        ),
        (Kind::Addresses, _) if word == "<>" => {
            "the null sender is an empty text, as in senders=\"\"".to_owned()
        }
        (Kind::Addresses, _) if word.starts_with('<') => {
            format!("write {:?} without angle brackets", word.trim_matches(['<', '>']))
        }
        (Kind::Addresses, None) if is_domain(word) => {
            format!("a word without @ is a domain; for this user in any domain, write \"{word}@*\"")
        }
        (Kind::Addresses, _) => {
            "expected USER@DOMAIN or DOMAIN, in which * matches any text".to_owned()
        }
        (Kind::Domains, _) => "expected a domain, in which * matches any text".to_owned(),
        (Kind::LocalParts, _) => "expected a local part, in which * matches any text".to_owned(),
        (Kind::Hosts, _) => {
            "expected an IP address, a network like 192.0.2.0/24, or a host name".to_owned()
        }
    }
}

/// Turns a word such as `a:b` into `a b`, if it consists of valid items that are separated by
/// colons, semicolons or commas.
fn rejoin_with_spaces(kind: Kind, word: &str) -> Option<String> {
    let items =
        word.trim_start_matches("<;").split([':', ';', ',']).filter(|item| !item.is_empty());
    let items: Vec<&str> = items.collect();
    let are_valid = items.iter().all(|item| {
        let item = item.strip_prefix('!').unwrap_or(item);
        item.starts_with('+') || is_valid(kind, item)
    });
    if word.contains([':', ';', ',']) && are_valid { Some(items.join(" ")) } else { None }
}
