//! Searches a sequence of tables for ever less specific keys, in the orders of Postfix.

use std::{fmt, net::IpAddr};

use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
};

use super::{TableMatch, Tables, local_part::split_suffix, sources::canonical_name};

/// The key of the null sender.
pub(crate) const NULL_SENDER: &str = "<>";

/// The form of the keys that match subdomains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Parents {
    /// `example.com`
    Bare,
    /// `.example.com`
    Dotted,
}

/// The keys that a search tries, here for `user+suffix@domain`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// Only the whole key.
    Exact,
    /// The address, `user@domain`, the local part of a local domain, and `@domain`.
    Address,
    /// The address, `user@domain`, the domain, its parents, `user+suffix@` and `user@`.
    Access(Parents),
    /// The address, `user@domain`, the domain, its parents, and `*`.
    Transport(Parents),
    /// A domain and its parents.
    Domain(Parents),
    /// A name and its parents, or an IP address and its leading octets.
    Host(Parents),
}

impl Order {
    /// The orders by their names in a policy.
    pub const NAMES: [(&'static str, Self); 10] = [
        ("exact", Self::Exact),
        ("address", Self::Address),
        ("access", Self::Access(Parents::Bare)),
        ("access-dotted", Self::Access(Parents::Dotted)),
        ("transport", Self::Transport(Parents::Dotted)),
        ("transport-undotted", Self::Transport(Parents::Bare)),
        ("domain", Self::Domain(Parents::Bare)),
        ("domain-dotted", Self::Domain(Parents::Dotted)),
        ("host", Self::Host(Parents::Bare)),
        ("host-dotted", Self::Host(Parents::Dotted)),
    ];

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(known, _)| *known == name).map(|(_, order)| *order)
    }
}

/// A sequence of tables, and the order of the keys. Each key is tried in all tables before the next.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Search {
    pub order: Order,
    pub tables: Box<[Box<str>]>,
}

impl Search {
    /// Creates a search of the tables whose names are separated by blanks or commas.
    #[must_use]
    pub fn new(order: Order, names: &str) -> Self {
        let names = names.split(|c: char| c.is_whitespace() || c == ',');
        Self { order, tables: names.filter(|name| !name.is_empty()).map(Into::into).collect() }
    }
}

/// The entry that a search has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit<'a> {
    pub table: &'a str,
    pub found: TableMatch<'a>,
    /// The key with which it was found.
    pub(crate) key: String,
    /// The suffix of the address with its delimiter, if the key of the entry lacks it.
    pub suffix: Option<String>,
}

/// The options of a policy that determine the keys of an address.
pub(crate) trait Conventions: fmt::Debug + Send + Sync {
    /// The characters that begin a suffix.
    fn delimiters(&self) -> &str;
    /// Whether the addresses in a domain are also looked up by their local parts alone.
    fn is_local(&self, domain: &str, tables: &Tables) -> bool;
}

/// One key of a search.
struct Key {
    text: String,
    /// Whether the key stands for the whole input, rather than a part such as its domain. Pattern
    /// tables see only whole keys, because a pattern cannot tell the two apart.
    is_whole: bool,
    /// The suffix that was removed from the address to form this key.
    suffix: Option<String>,
}

impl Key {
    fn whole(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_whole: true, suffix: None }
    }

    fn part(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_whole: false, suffix: None }
    }
}

impl Tables {
    /// Returns the first entry that a search finds for a key.
    pub fn search<'a>(&'a self, search: &'a Search, key: &str) -> Option<Hit<'a>> {
        self.search_with(search, key, |_, _, _| {})
    }

    /// Like [`Self::search`], but reports the table, the key and the result of each lookup.
    pub fn search_with<'a>(
        &'a self,
        search: &'a Search,
        key: &str,
        on_lookup: impl FnMut(&str, &str, Option<&TableMatch<'_>>),
    ) -> Option<Hit<'a>> {
        let (hit, mut misses) = self.watch(|| self.first_hit(search, key, on_lookup));
        if let Some(hit) = &hit {
            misses.cover(|table| canonical_name(table) == canonical_name(hit.table));
        }
        misses.pass_on();
        hit
    }

    fn first_hit<'a>(
        &'a self,
        search: &'a Search,
        key: &str,
        mut on_lookup: impl FnMut(&str, &str, Option<&TableMatch<'_>>),
    ) -> Option<Hit<'a>> {
        for key in self.keys(search.order, key) {
            for table in search.tables.iter().filter(|t| key.is_whole || !self.is_patterns(t)) {
                let found = self.lookup(table, &key.text);
                on_lookup(table, &key.text, found.as_ref());
                if let Some(found) = found {
                    return Some(Hit { table, found, key: key.text, suffix: key.suffix });
                }
            }
        }
        None
    }

    /// Returns the keys to try, from the most to the least specific.
    fn keys(&self, order: Order, key: &str) -> Vec<Key> {
        let whole = std::iter::once(Key::whole(key));
        match (order, key.parse::<IpAddr>()) {
            (Order::Address | Order::Access(_) | Order::Transport(_), _) => {
                self.address_keys(order, key)
            }
            (Order::Host(_), Ok(IpAddr::V4(_))) => {
                whole.chain(key.rmatch_indices('.').map(|(at, _)| Key::part(&key[..at]))).collect()
            }
            (Order::Domain(form) | Order::Host(form), Err(_)) => {
                whole.chain(parents(key, form)).collect()
            }
            _ => whole.collect(),
        }
    }

    /// Returns the keys for an address. All orders begin with the address, with and without its
    /// suffix, and differ in what follows.
    fn address_keys(&self, order: Order, address: &str) -> Vec<Key> {
        let Some((local, domain)) = AddrSpec::new(address).parts() else {
            return vec![Key::whole(if address.is_empty() { NULL_SENDER } else { address })];
        };
        let conventions = self.conventions.as_deref();
        let unquoted_local = unquoted(local);
        let user_and_suffix =
            split_suffix(&unquoted_local, conventions.map_or("", Conventions::delimiters));

        let at_domain = format!("@{domain}");
        // As in Postfix, patterns see the quotes that a local part needs.
        let quoted_local = quoted(&unquoted_local);
        let mut keys = vec![Key::whole([&*quoted_local, &*at_domain].concat())];
        // Without quotes, the first of the following keys would repeat the whole one.
        let duplicate_count = usize::from(quoted_local == unquoted_local);
        keys.extend(
            local_part_keys(&unquoted_local, user_and_suffix, &at_domain).skip(duplicate_count),
        );
        match order {
            Order::Access(form) => {
                keys.push(Key::part(domain));
                keys.extend(parents(domain, form).chain(local_part_keys(
                    &unquoted_local,
                    user_and_suffix,
                    "@",
                )));
            }
            Order::Transport(form) => {
                keys.push(Key::part(domain));
                keys.extend(parents(domain, form).chain([Key::whole("*")]));
            }
            _ => {
                if conventions.is_some_and(|conventions| conventions.is_local(domain, self)) {
                    keys.extend(local_part_keys(&unquoted_local, user_and_suffix, ""));
                }
                keys.push(Key::part(at_domain));
            }
        }
        keys
    }
}

/// Returns the keys for a local part with and without its suffix, each followed by `end`.
/// `user_and_suffix` is `None` if the local part has no suffix.
fn local_part_keys(
    local: &str,
    user_and_suffix: Option<(&str, &str)>,
    end: &str,
) -> impl Iterator<Item = Key> {
    let without_suffix = user_and_suffix.map(|(user, suffix)| Key {
        suffix: Some(suffix.to_owned()),
        ..Key::part([user, end].concat())
    });
    std::iter::once(Key::part([local, end].concat())).chain(without_suffix)
}

/// Returns the keys for the parents of a domain, the nearest first.
fn parents(domain: &str, form: Parents) -> impl Iterator<Item = Key> {
    let dots = domain.match_indices('.').filter(|(at, _)| *at > 0 && at + 1 < domain.len());
    let skipped_dot = usize::from(form == Parents::Bare);
    dots.map(move |(at, _)| Key::part(&domain[at + skipped_dot..]))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[derive(Debug)]
    struct Fixed;

    impl Conventions for Fixed {
        fn delimiters(&self) -> &str {
            "+-"
        }
        fn is_local(&self, domain: &str, _: &Tables) -> bool {
            domain == "own"
        }
    }

    fn tables(files: &[(&str, &str)]) -> Tables {
        let files = files.iter().map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec()));
        Tables::from_files(&files.collect()).unwrap().with_conventions(Arc::new(Fixed))
    }

    #[test]
    fn keys_are_tried_in_the_orders_of_postfix() {
        for (order, key, expected) in [
            ("exact", "u+x@a.b", "u+x@a.b"),
            ("address", "u+x-y@a.b", "u+x-y@a.b u@a.b @a.b"),
            ("address", "u-x@own", "u-x@own u@own u-x u @own"),
            ("address", "\"u\"@a", "u@a @a"),
            ("address", "\"u,v+x\"@a", "\"u,v+x\"@a u,v+x@a u,v@a @a"),
            ("address", "+x@a", "+x@a @a"),
            ("address", "Owner-l@a", "Owner-l@a @a"),
            ("address", "l-request@a", "l-request@a @a"),
            ("access", "", "<>"),
            ("access", "u+x@a.b.c", "u+x@a.b.c u@a.b.c a.b.c b.c c u+x@ u@"),
            ("access-dotted", "u@a.b.c", "u@a.b.c a.b.c .b.c .c u@"),
            ("transport", "u+x@a.b", "u+x@a.b u@a.b a.b .b *"),
            ("transport-undotted", "u@a.b", "u@a.b a.b b *"),
            ("domain", "a.b.", "a.b. b."),
            ("domain", "192.0.2.1", "192.0.2.1"),
            ("host-dotted", "a.b.c", "a.b.c .b.c .c"),
            ("host", "192.0.2.1", "192.0.2.1 192.0.2 192.0 192"),
        ] {
            let keys = tables(&[]).keys(Order::named(order).unwrap(), key);
            let keys: Vec<&str> = keys.iter().map(|key| &*key.text).collect();
            assert_eq!(keys.join(" "), expected, "{order}");
        }
    }

    #[test]
    fn each_key_is_tried_in_all_tables_and_patterns_see_the_whole() {
        let tables = tables(&[
            ("tables/first", "@a all\nanna@a anna\n10.0.0.0/8 net\n"),
            ("tables/second", "ben@a ben\n"),
            ("patterns/p", "/^anna\\+(vip)@/ $1\n/^(carl@|@)/ carl\n"),
        ]);
        let search = Search::new(Order::Address, "first, second patterns/p");
        for (key, expected) in [
            ("Anna+x@A", Some(("first", "anna", Some("+x")))),
            ("anna+vip@a", Some(("patterns/p", "vip", None))),
            ("ben@a", Some(("second", "ben", None))),
            ("carl+x@a", Some(("first", "all", None))),
            ("carl+x@b", None),
        ] {
            let hit = tables.search(&search, key);
            let hit = hit.as_ref().map(|hit| (hit.table, &*hit.found.value, hit.suffix.as_deref()));
            assert_eq!(hit, expected, "{key}");
        }
        assert_eq!(tables.lookup("first", "10.1.2.3").unwrap().value, "net");
    }
}
