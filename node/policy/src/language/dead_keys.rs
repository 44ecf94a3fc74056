//! Finds keys of maps that no lookup of the policy can ever match.

use std::{collections::BTreeMap, net::IpAddr};

use ppsw_mail::AddrSpec;

use super::{diagnostic::Problem, list::Kind, template::Placeholder};
use crate::tables::{NULL_SENDER, Order, Parents, TableError, Tables, line::net};

/// Maximum number of keys of one table that are reported.
const REPORTED_MAX: usize = 10;

/// The form of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// A domain, a host name or a local part.
    Word,
    Address,
    /// `*@domain` or `user@*`
    StarredAddress,
    /// `@domain`
    CatchAll,
    /// `user@`
    User,
    /// `.domain`
    Dotted,
    /// `*.domain`
    Wildcard,
    Star,
    NullSender,
    Ip,
    Net,
    Expression,
}

impl Form {
    fn of(key: &str) -> Self {
        match AddrSpec::new(key).parts() {
            _ if key.starts_with('^')
                || key.strip_prefix('/').is_some_and(|rest| rest.contains('/')) =>
            {
                Self::Expression
            }
            Some((local, domain)) if local == "*" || domain.contains('*') => Self::StarredAddress,
            Some(("", _)) => Self::CatchAll,
            Some((_, "")) => Self::User,
            Some(_) => Self::Address,
            None if key == "*" => Self::Star,
            None if key == NULL_SENDER => Self::NullSender,
            None if key.starts_with("*.") => Self::Wildcard,
            None if key.starts_with('.') => Self::Dotted,
            None if key.parse::<IpAddr>().is_ok() => Self::Ip,
            None if net(key).is_some() => Self::Net,
            None => Self::Word,
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Word => {
                "the policy looks up only addresses here; to find domains, use the search order `access`"
            }
            Self::Address => "the policy looks up no addresses here; remove the entry",
            Self::StarredAddress => {
                "* is no wildcard in an address; write DOMAIN or USER@ in an access table, or use a table in patterns/"
            }
            Self::CatchAll => "only the search order `address` tries @DOMAIN",
            Self::User => "only the search order `access` tries USER@",
            Self::Dotted => {
                "only `transport` and the search orders that end in `-dotted` try .DOMAIN"
            }
            Self::Wildcard => "only a list with partial=#true tries *.DOMAIN",
            Self::Star => "only the search order `transport` and a list with partial=#true try *",
            Self::NullSender => "only a search finds the null sender under this key",
            Self::Ip | Self::Net => "the policy looks up no IP addresses here; remove the entry",
            Self::Expression => "regular expressions belong in a table in patterns/",
        }
    }
}

/// A way in which the policy uses a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// The key is this placeholder.
    Key(Placeholder),
    List {
        kind: Kind,
        partial: bool,
    },
    Search(Order),
    /// Any key may be looked up.
    Unknown,
}

impl Use {
    /// Whether a router that uses a table in this way may find recipients in it.
    pub(super) fn finds_recipients(self) -> bool {
        match self {
            Self::Key(Placeholder::Sender) => false,
            Self::Key(Placeholder::LocalPart) | Self::List { kind: Kind::LocalParts, .. } => true,
            _ => self.finds(Form::Address),
        }
    }

    fn finds(self, form: Form) -> bool {
        use Form::{Address, CatchAll, Dotted, Ip, Net, NullSender, Star, User, Wildcard, Word};
        use Placeholder as P;
        let is_parent = |parents| form == Word || form == Dotted && parents == Parents::Dotted;
        match self {
            Self::Key(P::Address | P::Sender | P::Author) => form == Address,
            Self::Key(P::Client | P::Server) => matches!(form, Ip | Net),
            Self::Key(P::Helo) => matches!(form, Word | Ip | Net),
            Self::Key(P::Domain | P::SenderDomain | P::AuthorDomain | P::ClientName)
            | Self::Key(P::LocalPart | P::SenderLocalPart)
            | Self::List { kind: Kind::LocalParts, .. } => matches!(form, Word | Ip),
            Self::List { kind: Kind::Hosts, .. } => matches!(form, Ip | Net),
            Self::List { kind, partial } => {
                matches!(form, Word | Ip)
                    || kind == Kind::Addresses && form == Address
                    || partial && matches!(form, Wildcard | Star)
            }
            Self::Search(Order::Address) => matches!(form, Word | Address | CatchAll | NullSender),
            Self::Search(Order::Access(parents)) => {
                is_parent(parents) || matches!(form, Address | User | NullSender)
            }
            Self::Search(Order::Transport(parents)) => {
                is_parent(parents) || matches!(form, Address | Star)
            }
            Self::Search(Order::Domain(parents) | Order::Host(parents)) => {
                is_parent(parents) || matches!(form, Ip | Net)
            }
            Self::Search(Order::Exact) => form != Form::Expression,
            Self::Key(_) | Self::Unknown => true,
        }
    }
}

/// The uses of each table whose name the policy spells out.
#[derive(Debug, Default)]
pub(crate) struct Uses(BTreeMap<Box<str>, Vec<Use>>);

impl Uses {
    pub(crate) fn add(&mut self, table: &str, usage: Use) {
        let uses = self.0.entry(table.into()).or_default();
        if !uses.contains(&usage) {
            uses.push(usage);
        }
    }

    pub(crate) fn has(&self, table: &str) -> bool {
        self.0.contains_key(table)
    }

    /// Reports the keys `*.DOMAIN` that add the domain itself to a list.
    pub(crate) fn wide_wildcards(&self, tables: &Tables) -> Vec<TableError> {
        let is_partial = |usage: &Use| matches!(usage, Use::List { partial: true, .. });
        let mut found = Vec::new();
        for (name, _) in self.0.iter().filter(|(_, uses)| uses.iter().any(is_partial)) {
            let file = if name.contains('/') { name.to_string() } else { format!("tables/{name}") };
            let wide = tables.entries(name).filter_map(|(key, _, line)| {
                let domain = key.strip_prefix("*.")?;
                let (_, parent) = domain.split_once('.')?;
                let is_listed = tables.get(name, domain).is_some()
                    || tables.get_partial(name, &format!("*.{parent}")).is_some();
                let what = format!(
                    "{key:?} also matches {domain} itself, which it did not before version 0.4; \
                     add that key to confirm this, or put \"!{domain}\" first in the list"
                );
                (!is_listed).then(|| TableError { file: file.clone(), line, what })
            });
            found.extend(wide.take(REPORTED_MAX));
        }
        found
    }

    /// Reports the entries that cannot do what their author meant.
    pub(crate) fn problems(&self, tables: &Tables) -> Vec<Problem> {
        let mut problems = Vec::new();
        // The nodes read other tables themselves, and by names with placeholders.
        let own = self.0.iter().filter(|(name, _)| !name.contains('/') && &***name != "addrparams");
        for (name, uses) in own {
            let dead = tables.entries(name).filter_map(|(key, _, line)| {
                let form = Form::of(key);
                let is_dead = !uses.iter().any(|usage| usage.finds(form));
                is_dead.then(|| (line, format!("{key:?} never matches: {}", form.remedy())))
            });
            let found = dead.take(REPORTED_MAX).chain(ignored_action(tables, name, uses));
            problems.extend(found.map(|(line, what)| {
                let file = format!("tables/{name}");
                let problem = Problem::plain(format!("{file}:{line}: {what}"));
                Problem { file: Some(file), line: Some(line), ..problem }
            }));
        }
        problems
    }
}

/// Finds the first exception in an access table that only lists use.
fn ignored_action(tables: &Tables, name: &str, uses: &[Use]) -> Option<(usize, String)> {
    if !uses.iter().all(|usage| matches!(usage, Use::List { .. })) {
        return None;
    }
    let with = |words: &[&str]| {
        tables.entries(name).find(|(_, value, _)| {
            value.split_whitespace().next().is_some_and(|word| words.contains(&word))
        })
    };
    let (key, value, line) = with(&["OK", "DUNNO"])?;
    with(&["REJECT", "DEFER", "DISCARD", "450", "550", "554"])?;
    let what = format!(
        "{key:?} says {value}, but matches like the entries that refuse: a list ignores actions; use the verb `check`"
    );
    Some((line, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stars_in_addresses_are_no_wildcards() {
        let access = Use::Search(Order::Access(Parents::Dotted));
        for (key, is_found) in [
            ("*@a.example", false),
            ("anna@*", false),
            ("anna@*.example", false),
            ("anna@a.example", true),
            ("a*b@a.example", true),
        ] {
            assert_eq!(access.finds(Form::of(key)), is_found, "{key}");
        }
    }
}
