//! Lists of domains, hosts, local parts and addresses. The first item that matches decides, as in
//! Exim.
//!
//! A [`List`] is asked whether it contains a [`Subject`]. Each [`Item`] has a [`Matcher`], such as a
//! pattern, a network, a table or another list, and says yes if that matches, or no if it is negated.
//!
//! An item that names an address exactly, and not by a wildcard, is also reported to
//! [`Facts::found_entry`]. The check for source routes uses this to tell known recipients from
//! those that only a catch-all takes.

use std::{borrow::Cow, net::IpAddr};

use ipnet::IpNet;
use ppsw_base::Glob;
use ppsw_mail::{AddrSpec, canonical, canonical_address, local_part::unquoted};

use super::{
    domain_answers::DomainAnswers,
    personality::Personalities,
    template::{Facts, Placeholder, Template, lookup_reporter},
};
use crate::{
    accounts::ORIGIN,
    tables::{Expression, Misses, Search, Tables, line::folded, local_part::without_suffix},
};

/// The kind of items in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Domains,
    Hosts,
    LocalParts,
    Addresses,
}

/// A compiled list.
#[derive(Clone, Debug, Default)]
pub(crate) struct List {
    pub(crate) items: Vec<Item>,
}

/// An item of a list. If a negated item matches, the list does not contain the subject.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// The text of the item in the policy.
    pub(crate) text: Box<str>,
    pub(crate) negated: bool,
    pub(crate) matcher: Matcher,
}

impl Item {
    /// Creates an item. It is negated if `text` begins with `!`.
    pub(crate) fn new(text: &str, matcher: Matcher) -> Self {
        Self { text: text.into(), negated: text.starts_with('!'), matcher }
    }
}

/// The test that an item applies to a subject.
#[derive(Clone, Debug)]
pub(crate) enum Matcher {
    Glob(NamePattern),
    /// Patterns for the local part and the domain of an address.
    Address(NamePattern, NamePattern),
    Net(IpNet),
    /// The named list of the same kind with this index.
    Named(usize),
    /// The keys of a table.
    Table {
        name: Box<str>,
        /// Keys such as `*.example.org` count as wildcards for domains.
        partial: bool,
    },
    /// Whatever a search in one of Postfix's orders finds.
    Search(Search),
    Expression(Expression),
    /// `@[]`: for domains, a literal of one of our addresses; for hosts, the machine itself.
    Own,
    /// Exactly the text that a template gives.
    Placeholder(Template),
    /// The domains that match the pattern, and that the help desk has created.
    Created(NamePattern),
}

/// A value that is searched for in a list.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject<'a> {
    Domain(&'a str),
    LocalPart(&'a str),
    /// A local part such as `anna+news`, and the characters that can begin its suffix. An item may
    /// match it with or without the suffix.
    Subaddress(&'a str, &'a str),
    Address(&'a str),
    /// Address and name of a host, and our address that it is connected to.
    Host(IpAddr, Option<&'a str>, Option<IpAddr>),
}

/// The data that matching needs besides the list.
#[derive(Clone, Copy)]
pub(crate) struct World<'a> {
    pub(crate) lists: &'a [List],
    pub(crate) tables: &'a Tables,
    pub(crate) personalities: &'a Personalities,
    pub(crate) facts: &'a dyn Facts,
    /// The earlier answers of these lists with these tables.
    pub(crate) domain_answers: Option<&'a DomainAnswers>,
}

impl World<'_> {
    /// Whether the named list with this index contains the subject.
    pub(super) fn is_in_named(&self, index: usize, subject: Subject<'_>) -> bool {
        match (subject, self.domain_answers) {
            (Subject::Domain(domain), Some(answers)) => answers.contains(index, domain, self),
            _ => self.search_named(index, subject),
        }
    }

    pub(super) fn search_named(&self, index: usize, subject: Subject<'_>) -> bool {
        self.lists.get(index).is_some_and(|list| list.holds(subject, self))
    }
}

impl List {
    /// Whether the list contains the subject. If no item matches, it does so only if the last item
    /// is negated: `!a.example` alone contains every other domain.
    pub(crate) fn holds(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        if world.tables.has_sources() {
            return self.holds_with_sources(subject, world);
        }
        let decider = self.items.iter().find(|item| item.matcher.takes(subject, world));
        self.result_of(decider)
    }

    /// Whether both lists consist of the same named lists, and neither depends on who asks, as
    /// placeholders and searches do.
    pub(crate) fn always_agrees_with(&self, other: &Self, named: &[Self]) -> bool {
        let is_same = |(a, b): (&Item, &Item)| {
            a.negated == b.negated
                && matches!((&a.matcher, &b.matcher), (Matcher::Named(a), Matcher::Named(b)) if a == b)
        };
        let is_dependent =
            |item: &Item| matches!(item.matcher, Matcher::Placeholder(_) | Matcher::Search(_));
        self.items.len() == other.items.len()
            && self.items.iter().zip(&other.items).all(is_same)
            && !self.all_items(named).into_iter().any(is_dependent)
    }

    /// Whether the list only joins named lists, so that it contains exactly what any of them does.
    pub(crate) fn is_union_of_named(&self) -> bool {
        self.items.iter().all(|item| !item.negated && matches!(item.matcher, Matcher::Named(_)))
    }

    /// Like [`Self::holds`], but passes on only the misses that could change the result. A subject
    /// that a later item contains is in the list, whether an earlier table has it or not.
    fn holds_with_sources(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        let mut may_include = Misses::default();
        let mut may_exclude = Misses::default();
        let decider = self.items.iter().find(|item| {
            let (is_match, misses) = world.tables.watch(|| item.matcher.takes(subject, world));
            if !is_match {
                let open = if item.negated { &mut may_exclude } else { &mut may_include };
                open.add(misses);
            } else if item.matcher.tables().is_empty() {
                // An entry of a table is certain, but a named list can match because of a miss.
                misses.pass_on();
            }
            is_match
        });
        let is_contained = self.result_of(decider);
        if is_contained {
            may_exclude.pass_on()
        } else {
            may_include.pass_on()
        }
        is_contained
    }

    /// Whether the list contains a subject for which this is the first item that matches.
    fn result_of(&self, decider: Option<&Item>) -> bool {
        match decider {
            Some(item) => !item.negated,
            None => self.items.last().is_some_and(|item| item.negated),
        }
    }

    /// Whether the list contains a host whose name is not known, or `None` if the name matters.
    ///
    /// This lets rules decide while the client's name is unavailable. Take the client 192.0.2.1.
    /// The list `*.example.org 192.0.2.0/24` contains it whichever item matches first. With
    /// `!*.example.org 192.0.2.0/24`, the first item might exclude it, so the result is `None`.
    pub(crate) fn holds_for_any_name(&self, host: Subject<'_>, world: &World<'_>) -> Option<bool> {
        let mut is_contained = self.items.last().is_some_and(|item| item.negated);
        // The results of the earlier items that may match, depending on the name.
        let mut name_dependent_results = Vec::new();
        for item in &self.items {
            match item.matcher.matches_for_any_name(host, world) {
                Some(true) => {
                    is_contained = !item.negated;
                    break;
                }
                Some(false) => {}
                None => name_dependent_results.push(!item.negated),
            }
        }
        if name_dependent_results.contains(&!is_contained) { None } else { Some(is_contained) }
    }

    /// Returns the item that decides. If it refers to another list, also returns the deciding item
    /// of that one.
    ///
    /// The result is a text for explanations, such as `+local → *.example.org`. It is `None` if no
    /// item matches.
    pub(crate) fn decider(&self, subject: Subject<'_>, world: &World<'_>) -> Option<String> {
        let item = self.items.iter().find(|item| item.matcher.matches(subject, world))?;
        let inner = match &item.matcher {
            Matcher::Named(index) => {
                world.lists.get(*index).and_then(|list| list.decider(subject, world))
            }
            _ => None,
        };
        let text = if item.text.is_empty() { "\"\"" } else { &*item.text };
        Some(inner.map_or_else(|| text.to_owned(), |inner| format!("{text} → {inner}")))
    }

    /// Returns the items, with those of the named lists in the place of the references to them.
    ///
    /// Each named list is expanded only once, and a `!` before its reference is lost. The result
    /// therefore shows which items are mentioned, but not which subjects the list contains.
    pub(crate) fn all_items<'a>(&'a self, named: &'a [Self]) -> Vec<&'a Item> {
        let mut items = Vec::new();
        let mut seen = vec![false; named.len()];
        let mut waiting: Vec<&Item> = self.items.iter().rev().collect();
        while let Some(item) = waiting.pop() {
            let Matcher::Named(index) = item.matcher else {
                items.push(item);
                continue;
            };
            if seen.get(index) == Some(&false) {
                seen[index] = true;
                waiting.extend(named[index].items.iter().rev());
            }
        }
        items
    }

    /// Indexes of the named lists that this one refers to.
    pub(crate) fn named(&self) -> impl Iterator<Item = usize> {
        self.items.iter().filter_map(|item| match item.matcher {
            Matcher::Named(index) => Some(index),
            _ => None,
        })
    }
}

impl Matcher {
    /// The names of the tables in which this looks for the subject.
    pub(crate) fn tables(&self) -> &[Box<str>] {
        match self {
            Self::Table { name, .. } => std::slice::from_ref(name),
            Self::Search(search) => &search.tables,
            _ => &[],
        }
    }

    /// The template of an item that is a placeholder.
    pub(crate) const fn template(&self) -> Option<&Template> {
        match self {
            Self::Placeholder(template) => Some(template),
            _ => None,
        }
    }

    /// Whether this matches. If so, it also reports an entry that names the subject exactly.
    fn takes(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        let is_match = self.matches(subject, world);
        if is_match {
            self.report_exact_entry(subject, world);
        }
        is_match
    }

    /// After a match, calls [`Facts::found_entry`] if this names the subject exactly.
    fn report_exact_entry(&self, subject: Subject<'_>, world: &World<'_>) {
        if let Subject::LocalPart(key) | Subject::Address(key) = subject
            && self.names_exactly(key, world.tables)
        {
            world.facts.found_entry(key);
        }
        // A subaddress may have matched only after its suffix was removed, so we match it again as
        // a whole. Otherwise, an item for `anna` would make `anna+user%b.example` a known
        // recipient, although its suffix hides a source route to `b.example`.
        if let Subject::Subaddress(key, _) = subject
            && self.names_exactly(key, world.tables)
            && self.matches(Subject::LocalPart(key), world)
        {
            world.facts.found_entry(key);
        }
    }

    /// Whether a local part or address that matches is named, and not only part of a pattern.
    fn names_exactly(&self, key: &str, tables: &Tables) -> bool {
        match self {
            // A pattern with only one part has no star.
            Self::Glob(glob) | Self::Address(glob, _) => glob.folded.parts().len() == 1,
            Self::Table { name, .. } => tables.get(name, key).is_some(),
            Self::Expression(expression) => expression.spellings().has(0, key),
            // A search reports its entry itself.
            Self::Search(_) | Self::Created(_) => false,
            Self::Net(_) | Self::Named(_) | Self::Own | Self::Placeholder(_) => false,
        }
    }

    /// Whether this matches a host whose name is not known. `None` if that depends on the name.
    fn matches_for_any_name(&self, host: Subject<'_>, world: &World<'_>) -> Option<bool> {
        match self {
            Self::Named(index) => world.lists.get(*index)?.holds_for_any_name(host, world),
            Self::Glob(_) | Self::Search(_) | Self::Expression(_) => {
                if self.matches(host, world) {
                    Some(true)
                } else {
                    None
                }
            }
            _ => Some(self.matches(host, world)),
        }
    }

    /// Whether this matches any spelling of the subject, so that quotes cannot get an address past
    /// an item that names it.
    pub(crate) fn matches(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        let has_one_spelling = matches!(subject, Subject::Domain(_) | Subject::Host(..));
        self.matches_as_written(subject, world)
            || !has_one_spelling && self.matches_other_spelling(subject, world)
    }

    /// Tries a local part or an address with other quoting, and a subaddress without its suffix.
    fn matches_other_spelling(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        // A named list has already tried all spellings for each of its items. Asking it again could
        // undo an exclusion: `!anna+news anna` excludes `anna+news`, but contains `anna`.
        if matches!(self, Self::Named(_)) {
            return false;
        }
        match subject {
            Subject::LocalPart(text) => {
                let mut spellings = AddrSpec::new(text).other_spellings().into_iter();
                spellings.any(|other| self.matches_as_written(Subject::LocalPart(&other), world))
            }
            Subject::Address(text) => {
                let mut spellings = AddrSpec::new(text).other_spellings().into_iter();
                spellings.any(|other| self.matches_as_written(Subject::Address(&other), world))
            }
            Subject::Subaddress(text, delimiters) => {
                self.matches(Subject::LocalPart(text), world)
                    || without_suffix(text, delimiters)
                        .is_some_and(|base| self.matches(Subject::LocalPart(&base), world))
            }
            Subject::Domain(_) | Subject::Host(..) => false,
        }
    }

    fn matches_as_written(&self, subject: Subject<'_>, world: &World<'_>) -> bool {
        match self {
            Self::Glob(glob) => glob_matches(glob, subject),
            Self::Address(local, domain) => address_matches(local, domain, subject),
            Self::Net(net) => match subject {
                Subject::Host(address, ..) => net.contains(&address.to_canonical()),
                _ => false,
            },
            // The recursion ends: lists that contain themselves do not compile.
            Self::Named(index) => world.is_in_named(*index, subject),
            Self::Table { name, partial } => in_table(name, *partial, subject, world.tables),
            Self::Search(search) => search_matches(search, subject, world),
            Self::Expression(expression) => expression_matches(expression, subject),
            Self::Created(glob) => is_created_domain(glob, subject, world.tables),
            Self::Own => is_own(subject, world.personalities),
            Self::Placeholder(template) => template_matches(template, subject, world),
        }
    }
}

fn glob_matches(glob: &NamePattern, subject: Subject<'_>) -> bool {
    match subject {
        Subject::Domain(text) => glob.matches_domain(text),
        Subject::LocalPart(text) | Subject::Subaddress(text, _) => glob.matches_local_part(text),
        Subject::Address(text) => glob.matches(&folded(text)),
        Subject::Host(_, name, _) => {
            glob.is_any() || name.is_some_and(|name| glob.matches_domain(name))
        }
    }
}

fn address_matches(
    local_glob: &NamePattern,
    domain_glob: &NamePattern,
    subject: Subject<'_>,
) -> bool {
    let Subject::Address(text) = subject else { return false };
    let Some((local, domain)) = AddrSpec::new(text).parts() else { return false };
    local_glob.matches_local_part(local) && domain_glob.matches_domain(domain)
}

/// Implements [`Matcher::Created`]. The table `origin` marks a domain of the help desk.
fn is_created_domain(glob: &NamePattern, subject: Subject<'_>, tables: &Tables) -> bool {
    let Subject::Domain(text) = subject else { return false };
    glob.matches_domain(text) && tables.has(&format!("domains/{}/{ORIGIN}", canonical(text)))
}

fn expression_matches(expression: &Expression, subject: Subject<'_>) -> bool {
    match subject {
        Subject::Domain(text) => expression.is_match(&canonical(text)),
        Subject::LocalPart(text) | Subject::Subaddress(text, _) => {
            expression.is_match(&unquoted(text))
        }
        Subject::Address(text) => expression.is_match(&canonical_address(text)),
        Subject::Host(_, name, _) => name.is_some_and(|name| expression.is_match(name)),
    }
}

fn template_matches(template: &Template, subject: Subject<'_>, world: &World<'_>) -> bool {
    let Some(filled) = template.fill(world.facts) else { return false };
    match subject {
        Subject::Domain(text) => canonical(&filled) == canonical(text),
        Subject::Address(text) => AddrSpec::new(&filled).is_same(text),
        Subject::LocalPart(text) | Subject::Subaddress(text, _) => {
            filled.eq_ignore_ascii_case(text)
        }
        Subject::Host(..) => false,
    }
}

fn search_matches(search: &Search, subject: Subject<'_>, world: &World<'_>) -> bool {
    match subject {
        Subject::Domain(key)
        | Subject::LocalPart(key)
        | Subject::Subaddress(key, _)
        | Subject::Address(key) => search_finds(world, search, key),
        Subject::Host(address, name, _) => {
            name.is_some_and(|name| search_finds(world, search, name))
                || search_finds(world, search, &address.to_canonical().to_string())
        }
    }
}

fn search_finds(world: &World<'_>, search: &Search, key: &str) -> bool {
    world.tables.search_with(search, key, lookup_reporter(world.facts)).is_some()
}

fn has_domain(table: &str, partial: bool, domain: &str, tables: &Tables) -> bool {
    let found = if partial { tables.get_partial(table, domain) } else { tables.get(table, domain) };
    found.is_some()
}

/// Whether a table has a key for the subject. An address is also found by its domain.
fn in_table(name: &str, partial: bool, subject: Subject<'_>, tables: &Tables) -> bool {
    match subject {
        Subject::Domain(text) => has_domain(name, partial, text, tables),
        Subject::LocalPart(text) | Subject::Subaddress(text, _) => tables.get(name, text).is_some(),
        Subject::Address(text) => {
            tables.get(name, text).is_some()
                || AddrSpec::new(text)
                    .parts()
                    .is_some_and(|(_, domain)| has_domain(name, partial, domain, tables))
        }
        Subject::Host(address, ..) => tables.get_net(name, address).is_some(),
    }
}

/// Implements [`Matcher::Own`].
fn is_own(subject: Subject<'_>, personalities: &Personalities) -> bool {
    match subject {
        Subject::Domain(text) => {
            domain_literal(text).is_some_and(|address| personalities.has_address(address))
        }
        Subject::Host(client, _, server) => {
            server.is_some_and(|server| server.to_canonical() == client.to_canonical())
        }
        Subject::LocalPart(_) | Subject::Subaddress(..) | Subject::Address(_) => false,
    }
}

/// Parses a domain literal: `[192.0.2.1]` or `[IPv6:2001:db8::1]` (RFC 5321 §4.1.3).
pub(crate) fn domain_literal(domain: &str) -> Option<IpAddr> {
    let inner = domain.strip_circumfix('[', ']')?;
    match inner.get(..5) {
        Some(tag) if tag.eq_ignore_ascii_case("ipv6:") => inner[5..].parse().ok().map(IpAddr::V6),
        _ => inner.parse().ok().map(IpAddr::V4),
    }
}

/// A pattern in lower case, in which `*` matches any text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamePattern {
    folded: Glob,
    /// The pattern for domains, if their canonical form differs. For example, `bücher.example` is
    /// compared with domains as `xn--bcher-kva.example`, but a local part is never converted.
    for_domains: Option<Glob>,
}

impl NamePattern {
    pub(crate) fn new(text: &str) -> Self {
        let folded = folded(text);
        let domain = canonical(text);
        let for_domains = if *domain == *folded { None } else { Some(Glob::new(&domain)) };
        Self { folded: Glob::new(&folded), for_domains }
    }

    /// Whether a domain matches. Either may be in Unicode or in ASCII form.
    pub(crate) fn matches_domain(&self, domain: &str) -> bool {
        self.for_domains.as_ref().unwrap_or(&self.folded).matches(&canonical(domain))
    }

    /// Whether a local part matches, with or without its quotes, even if it needs them.
    fn matches_local_part(&self, local: &str) -> bool {
        self.matches(&folded(local))
            || local.starts_with('"') && self.matches(&folded(&unquoted(local)))
    }

    /// Returns the text after the last star, in the form for domains.
    pub(super) fn domain_end(&self) -> &str {
        self.for_domains.as_ref().unwrap_or(&self.folded).parts().last().map_or("", |end| end)
    }

    /// Returns a text that matches, with `word` for each star.
    pub(crate) fn example(&self, word: &str) -> String {
        self.folded.parts().join(word)
    }

    /// Whether the pattern consists only of stars, and so matches everything.
    pub(super) fn is_any(&self) -> bool {
        self.folded.stars() > 0 && self.folded.parts().iter().all(|part| part.is_empty())
    }

    /// Whether a text in lower case matches.
    pub(crate) fn matches(&self, text: &str) -> bool {
        self.folded.matches(text)
    }
}

/// Provides no facts, for lists outside of sessions.
pub(crate) struct NoFacts<'a>(pub(crate) &'a Tables);

impl Facts for NoFacts<'_> {
    fn placeholder(&self, _: Placeholder) -> Cow<'_, str> {
        Cow::Borrowed("")
    }
    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }
    fn tables(&self) -> &Tables {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(items: &[&str], domain: &str) -> bool {
        let items = items.iter().map(|text| match text.strip_prefix('!') {
            Some(glob) => Item::new(text, Matcher::Glob(NamePattern::new(glob))),
            None => Item::new(text, Matcher::Glob(NamePattern::new(text))),
        });
        let list = List { items: items.collect() };
        let tables = Tables::default();
        let world = World {
            lists: &[],
            tables: &tables,
            personalities: &Personalities::default(),
            facts: &NoFacts(&tables),
            domain_answers: None,
        };
        list.holds(Subject::Domain(domain), &world)
    }

    #[test]
    fn first_match_decides_and_a_final_negation_inverts_the_default() {
        assert!(holds(&["a.example", "*.b.example"], "X.b.example"));
        assert!(!holds(&["a.example", "*.b.example"], "b.example"));
        assert!(holds(&["!a.example"], "other"));
        assert!(!holds(&["!a.example"], "A.example"));
        assert!(!holds(&["!a.example", "*.example"], "other"));
        assert!(holds(&["!a.example", "*.example"], "b.example"));
        assert!(!holds(&[], "a"));
        assert!(holds(&[""], ""));
        assert!(!holds(&[""], "a"));
        assert!(holds(&["*"], "a"));
    }

    #[test]
    fn both_forms_of_a_domain_match() {
        for (item, domain) in [
            ("bücher.example", "xn--bcher-kva.example"),
            ("xn--bcher-kva.example", "Bücher.example"),
            ("*.bücher.example", "mail.XN--bcher-kva.example"),
            ("my_dept.example", "My_Dept.example."),
        ] {
            assert!(holds(&[item], domain), "{item} {domain}");
        }
        assert!(!holds(&["bücher.example"], "bucher.example"));
        assert!(NamePattern::new("jürgen").matches("jürgen"), "a local part is no domain");
    }

    #[test]
    fn stars_match_any_text() {
        for (glob, text, matches) in [
            ("*a*b*", "xxayybzz", true),
            ("*a*b*", "xxbyyazz", false),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("list-*", "list-x", true),
        ] {
            assert_eq!(NamePattern::new(glob).matches(text), matches, "{glob} {text}");
        }
    }

    #[test]
    fn domain_literals_are_parsed() {
        assert_eq!(domain_literal("[192.0.2.1]"), "192.0.2.1".parse().ok());
        assert_eq!(domain_literal("[IPv6:2001:db8::1]"), "2001:db8::1".parse().ok());
        assert_eq!(domain_literal("192.0.2.1"), None);
        assert_eq!(domain_literal("[é€]"), None);
    }
}
