//! Finds items of lists that can never match.

use super::list::{Item, Kind, Matcher};
use crate::tables::line::looks_like_net;

/// Maximum number of earlier items with which an item is compared.
const COMPARED_MAX: usize = 200;

/// Returns the reason why no subject can match a word, which is neither a network nor an expression.
pub(super) fn fault(kind: Kind, word: &str) -> Option<String> {
    let has_star = word.contains('*');
    let is_octets = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || b".*".contains(&b));
    // With a star, odd characters may be meant: rules refuse HELO names and local parts for them.
    let is_separated = word.contains(',') && (!has_star || word.ends_with(','));
    let remedy = match kind {
        _ if is_separated => "separate items by spaces, not by commas".to_owned(),
        _ if word.contains("\\.")
            || word.len() > 2 && word.starts_with('/') && word.ends_with('/') =>
        {
            "a regular expression must begin with ^, and has no slashes around it".to_owned()
        }
        _ if ["hash:", "btree:", "lmdb:", "cidr:", "regexp:", "pcre:"]
            .iter()
            .any(|kind| word.starts_with(kind)) =>
        {
            "name a table in a list of its own, as in domains \"NAME\" { table \"TABLE\" }"
                .to_owned()
        }
        Kind::Hosts if word.starts_with('[') => "write the address without brackets".to_owned(),
        Kind::Hosts
            if looks_like_net(word) && !word.contains('/')
                || has_star && word.contains('.') && is_octets(word) && !word.starts_with('*') =>
        {
            "write a network, like 192.0.2.0/24".to_owned()
        }
        Kind::LocalParts if !has_star && word.contains('@') => {
            "this list has local parts, without a domain".to_owned()
        }
        Kind::LocalParts => return None,
        Kind::Addresses if word.starts_with('@') => format!("write *{word}"),
        Kind::Addresses if word.ends_with('@') => format!("write {word}*"),
        _ if has_star => return None,
        _ if word.len() > 1 && word.starts_with('.') => {
            format!("for its subdomains, write *{word}")
        }
        Kind::Domains | Kind::Hosts if word.contains('@') => {
            "this list has names of domains or hosts, not addresses".to_owned()
        }
        _ => return None,
    };
    Some(format!("{word:?} never matches: {remedy}"))
}

/// Describes the exceptions that have no effect, because an earlier item matches all that they do.
pub(super) fn shadowed(items: &[Item]) -> impl Iterator<Item = String> {
    items.iter().enumerate().filter_map(|(at, item)| {
        let mut earlier = items[..at].iter().take(COMPARED_MAX);
        let first = earlier.find(|earlier| covers(&earlier.matcher, &item.matcher))?;
        (first.negated != item.negated).then(|| {
            format!("{:?} never matches: {:?} decides first; swap them", item.text, first.text)
        })
    })
}

fn covers(wide: &Matcher, narrow: &Matcher) -> bool {
    // No pattern contains this character, so only a star matches it.
    const ANY: &str = "\0";
    match (wide, narrow) {
        (Matcher::Glob(wide), _) if wide.is_any() => true,
        (Matcher::Glob(wide), Matcher::Glob(narrow)) => wide.matches(&narrow.example(ANY)),
        (Matcher::Address(local, domain), Matcher::Address(other_local, other_domain)) => {
            local.matches(&other_local.example(ANY)) && domain.matches(&other_domain.example(ANY))
        }
        (Matcher::Net(wide), Matcher::Net(narrow)) => wide.contains(narrow),
        _ => false,
    }
}
