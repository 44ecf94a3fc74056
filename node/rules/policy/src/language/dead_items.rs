//! Finds items of lists that can never match.

use super::list::{Item, Kind, Matcher};
use crate::tables::line::looks_like_net;

/// Maximum number of earlier items with which an item is compared.
const COMPARED_MAX: usize = 200;

/// The prefixes with which Postfix names a table inside a list.
const POSTFIX_TABLE_TYPES: [&str; 6] = ["hash:", "btree:", "lmdb:", "cidr:", "regexp:", "pcre:"];

/// Returns the reason why no subject can match a word, which is neither a network nor an expression.
pub(super) fn fault(kind: Kind, word: &str) -> Option<String> {
    let remedy = match foreign_syntax_remedy(word) {
        Some(remedy) => remedy.to_owned(),
        None => remedy_for_kind(kind, word)?,
    };
    Some(format!("{word:?} never matches: {remedy}"))
}

/// Recognizes the syntax of other programs, which is wrong in every kind of list.
fn foreign_syntax_remedy(word: &str) -> Option<&'static str> {
    // With a star, odd characters may be meant: rules refuse HELO names and local parts for them.
    let is_separated = word.contains(',') && (!word.contains('*') || word.ends_with(','));
    if is_separated {
        Some("separate items by spaces, not by commas")
    } else if looks_like_regex(word) {
        Some("a regular expression must begin with ^, and has no slashes around it")
    } else if POSTFIX_TABLE_TYPES.iter().any(|prefix| word.starts_with(prefix)) {
        Some("name a table in a list of its own, as in domains \"NAME\" { table \"TABLE\" }")
    } else {
        None
    }
}

/// Says how to correct a word that does not suit this kind of list.
fn remedy_for_kind(kind: Kind, word: &str) -> Option<String> {
    let has_star = word.contains('*');
    let remedy = match kind {
        Kind::Hosts if word.starts_with('[') => "write the address without brackets".to_owned(),
        Kind::Hosts if is_malformed_network(word) => {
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
    Some(remedy)
}

fn looks_like_regex(word: &str) -> bool {
    let is_between_slashes = word.len() > 2 && word.starts_with('/') && word.ends_with('/');
    word.contains("\\.") || is_between_slashes
}

/// Whether a word names a network without a prefix length, as `192.0.2` and `192.0.2.*` do.
fn is_malformed_network(word: &str) -> bool {
    if looks_like_net(word) && !word.contains('/') {
        return true;
    }
    let is_octets = word.bytes().all(|byte| byte.is_ascii_digit() || b".*".contains(&byte));
    is_octets && word.contains('*') && word.contains('.') && !word.starts_with('*')
}

/// Describes the exceptions that have no effect, because an earlier item matches all that they do.
pub(super) fn shadowed(kind: Kind, items: &[Item]) -> impl Iterator<Item = String> {
    items.iter().enumerate().filter_map(move |(at, item)| {
        let mut earlier = items[..at].iter().take(COMPARED_MAX);
        let first = earlier.find(|earlier| covers(&earlier.matcher, &item.matcher))?;
        if first.negated == item.negated {
            return None;
        }
        // A `!` excludes bounces only at the end of a list, so it must stay there.
        let excludes_bounces =
            &*item.text == "!" && kind == Kind::Addresses && at + 1 == items.len();
        let remedy = if excludes_bounces {
            "remove that item, because a final \"!\" already matches every sender but the empty one"
        } else {
            "swap them"
        };
        Some(format!("{:?} never matches: {:?} decides first; {remedy}", item.text, first.text))
    })
}

/// Whether `wide` certainly matches everything that `narrow` does.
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

#[cfg(test)]
mod tests {
    use crate::{Configuration, files::POLICY};

    #[tokio::test]
    async fn advice_for_a_shadowed_exception_gives_a_good_list() {
        for (list, advice, corrected) in
            [("* !", "remove that item", "!"), ("* !a@b.example", "swap them", "!a@b.example *")]
        {
            let [problems, remaining] = [list, corrected].map(|list| {
                let policy = format!(
                    r#"acl "local" {{ mail {{ deny senders="{list}"; accept }}; rcpt {{ deny }} }}"#
                );
                Configuration::from_files(&[(POLICY.to_owned(), policy.into_bytes())].into())
            });
            let problems = Configuration::problems_of(&problems).await;
            assert!(matches!(&problems[..], [one] if one.what.contains(advice)), "{problems:?}");
            assert_eq!(Configuration::problems_of(&remaining).await, []);
        }
    }
}
