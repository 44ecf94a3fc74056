//! Finds out whether a list or a table spells out a domain.
//!
//! To *spell out* a domain is more than to match it. `corp.example` and `*.corp.example` spell out
//! the names that they match, because nobody else can register one. `*`, `*.com` and `!corp.example`
//! match a stranger's domain too, and so spell out none.

use ppsw_mail::AddrSpec;

use super::{
    definitions::Definitions,
    example::{Example, Suffixes},
    list::{List, Matcher, NamePattern, Subject},
};
use crate::tables::{Expression, TableMatch};

/// The way in which a domain is spelled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Naming {
    /// A wildcard covers its first labels, which a client can therefore choose.
    Subdomain,
    Exact,
}

/// A list with which a rule tests the domain of a recipient, or the sender.
#[derive(Debug)]
pub(crate) struct RelayList {
    pub(crate) list: List,
    /// The rule lets those domains pass that the list contains, and not those that it excludes.
    pub(crate) admits_members: bool,
    pub(crate) subject: Tested,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tested {
    Recipient,
    /// The sender, and mail from others does not get past the rule.
    RequiredSender,
    /// The sender, but other rules may accept mail from others.
    ExemptSender,
}

impl Definitions {
    /// Says whether the policy lists a canonical domain as ours, or as one that we relay for.
    pub(crate) fn relayed(&self, domain: &str) -> Option<Naming> {
        let options = &self.options;
        if options.qualify_domain == domain || options.user_domains().iter().any(|it| it == domain)
        {
            return Some(Naming::Exact);
        }
        let own = [&self.option_lists.own_domains, &self.option_lists.local_domains];
        let of_rules = self
            .relay_lists
            .iter()
            .filter(|it| it.subject == Tested::Recipient)
            .map(|it| (&it.list, it.admits_members));
        let mut best = None;
        for (list, admits_members) in of_rules.chain(own.map(|list| (list, true))) {
            if let Some((naming, is_member)) = self.first_naming(list, domain)
                && is_member == admits_members
            {
                if naming == Naming::Exact {
                    return Some(naming);
                }
                best = Some(naming);
            }
        }
        best
    }

    /// Says how the rules single out the domain of a sender, if they do. An entry for one address
    /// does not open the rest of its domain.
    pub(crate) fn test_of_sender(&self, sender: &str) -> Option<Tested> {
        let domain = AddrSpec::new(sender).canonical_domain();
        let lists = self.relay_lists.iter().filter(|it| it.subject != Tested::Recipient);
        let tests = lists.filter_map(|it| {
            if self.admits_domain(&it.list, it.admits_members, &domain) {
                return Some(it.subject);
            }
            let (has_entry, _misses) =
                self.tables.watch(|| self.has_entry_for(&it.list, sender, &domain));
            (it.admits_members && has_entry).then_some(Tested::ExemptSender)
        });
        tests.min()
    }

    pub(crate) fn admits_domain(&self, list: &List, admits_members: bool, domain: &str) -> bool {
        self.first_naming(list, domain).is_some_and(|(_, is_member)| is_member == admits_members)
    }

    /// Whether a table of a list has an entry for a whole address that spells out its domain.
    fn has_entry_for(&self, list: &List, address: &str, domain: &str) -> bool {
        list.items.iter().filter(|item| !item.negated).any(|item| match &item.matcher {
            Matcher::Named(index) => {
                self.lists.get(*index).is_some_and(|it| self.has_entry_for(it, address, domain))
            }
            Matcher::Table { name, .. } => (self.tables.lookup(name, address))
                .is_some_and(|entry| self.naming_by_entry(name, &entry, domain).is_some()),
            Matcher::Search(search) => (self.tables.search(search, address))
                .is_some_and(|hit| self.naming_by_entry(hit.table, &hit.found, domain).is_some()),
            _ => false,
        })
    }

    /// Says whether a list of domains or addresses spells out a domain, other than to exclude it.
    pub(crate) fn naming_in(&self, list: &List, domain: &str) -> Option<Naming> {
        let (naming, is_member) = self.first_naming(list, domain)?;
        is_member.then_some(naming)
    }

    /// Finds the first item that spells out a domain, and says whether it makes the domain a member.
    fn first_naming(&self, list: &List, domain: &str) -> Option<(Naming, bool)> {
        // A table that has not been loaded spells out nothing, which can only defer mail.
        let (found, _) = self.tables.watch(|| {
            list.items.iter().find_map(|item| {
                let (naming, is_member) = match &item.matcher {
                    Matcher::Named(index) => self.first_naming(self.lists.get(*index)?, domain)?,
                    other => (self.naming_by(other, domain)?, true),
                };
                Some((naming, is_member != item.negated))
            })
        });
        found
    }

    fn naming_by(&self, matcher: &Matcher, domain: &str) -> Option<Naming> {
        match matcher {
            Matcher::Glob(pattern) | Matcher::Address(_, pattern) => {
                naming_by_glob(pattern, domain)
            }
            Matcher::Expression(expression) => naming_by_expression(expression, domain),
            Matcher::Table { name, partial } => match self.tables.lookup(name, domain) {
                Some(entry) => self.naming_by_entry(name, &entry, domain),
                None if *partial => {
                    self.tables.get_partial(name, domain).map(|_| Naming::Subdomain)
                }
                None => None,
            },
            Matcher::Search(search) => {
                let hit = self.tables.search(search, domain)?;
                self.naming_by_entry(hit.table, &hit.found, domain)
            }
            Matcher::Own | Matcher::Created(_) => {
                self.matches(matcher, Subject::Domain(domain)).then_some(Naming::Exact)
            }
            Matcher::Net(_) | Matcher::Named(_) | Matcher::Placeholder(_) => None,
        }
    }

    /// Says whether the key or the pattern of an entry spells out a domain.
    pub(crate) fn naming_by_entry(
        &self,
        table: &str,
        entry: &TableMatch<'_>,
        domain: &str,
    ) -> Option<Naming> {
        if entry.is_pattern() {
            let expressions = self.tables.expressions_of(table, entry);
            return expressions.into_iter().filter_map(|it| naming_by_expression(it, domain)).max();
        }
        let key = AddrSpec::new(entry.key).parts().map_or(entry.key, |(_, domain)| domain);
        let parent = key.trim_start_matches(['*', '.']);
        match domain.strip_suffix(parent)? {
            "" => Some(Naming::Exact),
            start if start.ends_with('.') => naming_by_end(&domain[start.len() - 1..], domain),
            _ => None,
        }
    }
}

fn naming_by_glob(pattern: &NamePattern, domain: &str) -> Option<Naming> {
    if pattern.matches_domain(domain) { naming_by_end(pattern.domain_end(), domain) } else { None }
}

fn naming_by_expression(expression: &Expression, domain: &str) -> Option<Naming> {
    let namings =
        expression.spellings().ends().filter_map(|end| match AddrSpec::new(end).parts() {
            Some((_, whole)) => (whole == domain).then_some(Naming::Exact),
            None => naming_by_end(end, domain),
        });
    namings.max()
}

/// Says whether a pattern spells out a domain, if `end` is its text after the last wildcard.
fn naming_by_end(end: &str, domain: &str) -> Option<Naming> {
    match domain.strip_suffix(end)? {
        "" => Some(Naming::Exact),
        start if end.is_empty() || can_be_registered(start, end) => None,
        _ => Some(Naming::Subdomain),
    }
}

/// Whether somebody who chooses the `start` of a name can make it one of their own.
pub(super) fn can_be_registered(start: &str, end: &str) -> bool {
    Example::chosen(start).followed_by(&Example::fixed(end)).is_foreign_below(Suffixes::All)
}
