//! Finds recipients that a rule or a `fail` router closes, but that a router still takes with a
//! suffix or prefix. For example, a rule may refuse `anna` while `anna+x` reaches her mailbox.
//!
//! Such a rule is a [`Barrier`], and an affix that a router ignores is a [`Disguise`]. The check
//! takes sample addresses that a barrier closes, and adds each disguise to them. It warns if the
//! result passes the barriers and is delivered in a simulation.
//!
//! A rule *closes* an address if its test of the local part goes against that address. It may
//! refuse the address outright, or merely not accept it and leave it to the rules below.

use futures::FutureExt as _;
use ppsw_mail::AddrSpec;

use crate::{
    acl::barriers::{self, Barrier, Selector},
    configuration::{
        Configuration,
        simulated::{Permissive, SENDER},
    },
    files::POLICY,
    language::{
        list::{List, Matcher},
        template::Piece,
    },
    route::{
        self, MessageContext, RouteResult, Target,
        router::{Action, Precondition, Prefix, Router, Suffix},
    },
    tables::TableError,
};

/// Maximum number of names that are taken from one list or table. Its entries are mostly alike.
const NAMES_MAX: usize = 200;

/// Maximum number of addresses from one source that are tried for a barrier.
const TRIES_MAX: usize = 1_000;

/// Maximum number of barriers that are examined in one ACL.
const BARRIERS_MAX: usize = 100;

/// Stands for the text that a sender is free to choose.
const ANY_TEXT: &str = "x";

/// A way to write a local part that a router undoes.
struct Disguise<'a> {
    router: &'a Router,
    /// The fixed part of the prefix or suffix.
    mark: &'a str,
    prefix: String,
    suffix: String,
    /// It is a suffix that `recipient_delimiter` can describe.
    is_subaddress: bool,
}

impl Disguise<'_> {
    /// Returns the disguised address, such as `anna+x@example.org` for `anna`.
    fn apply(&self, local: &str, domain: &str) -> String {
        format!("{}{local}{}@{domain}", self.prefix, self.suffix)
    }
}

impl Configuration {
    /// Returns a warning for each rule that a sender can get past in this way.
    pub(in crate::configuration) fn bypass_warnings(&self) -> Vec<TableError> {
        let disguises: Vec<_> = self.routing.routers.iter().flat_map(disguises).collect();
        // Sample addresses normally come from the barrier's own lists and tables. A regular
        // expression provides none, so the names of the site's users and aliases are tried too.
        let site_names = self.known_names();
        let mut warnings = Vec::new();
        for acl in self.personality_names() {
            let mut acl_barriers = barriers::of_acl(self.acls(), &acl);
            acl_barriers.truncate(BARRIERS_MAX);
            for barrier in &acl_barriers {
                let Some(what) =
                    self.bypass_of_rule(&acl, barrier, &acl_barriers, &disguises, &site_names)
                else {
                    continue;
                };
                let line = barrier.rule.place.line as usize;
                warnings.push(TableError { file: POLICY.to_owned(), line, what });
            }
            for router in self.routing.routers.iter().take(BARRIERS_MAX) {
                let Some(what) = self.bypass_of_router(&acl, router, &disguises) else { continue };
                let line = router.place.line as usize;
                warnings.push(TableError { file: POLICY.to_owned(), line, what });
            }
        }
        warnings
    }

    /// Describes an address that gets past one of the barriers of an ACL.
    fn bypass_of_rule(
        &self,
        acl: &str,
        barrier: &Barrier<'_>,
        acl_barriers: &[Barrier<'_>],
        disguises: &[Disguise<'_>],
        site_names: &[String],
    ) -> Option<String> {
        let barrier_names = self.names_of(barrier.selector);
        for disguise in disguises {
            // The disguises share the limit on tries, so that each of them gets its turn.
            let tries = TRIES_MAX / disguises.len() + 1;
            let domains = self.candidate_domains(barrier, disguise.router);
            let from_barrier = addresses(&barrier_names, domains.clone()).take(tries);
            let from_site = addresses(site_names, domains).take(tries);
            for address in from_barrier.chain(from_site) {
                if let Some(disguised) =
                    self.disguised_past_barriers(&address, disguise, barrier, acl_barriers)
                    && self.is_taken_by(disguise.router, &disguised, acl)
                {
                    let what = self.describe_bypass(
                        Some(barrier.selector),
                        &address,
                        &disguised,
                        disguise,
                    );
                    return Some(format!("this rule {what}"));
                }
            }
        }
        None
    }

    /// Returns the disguised form of an address that `barrier` closes, if that form passes both
    /// this barrier and those of the ACL that refuse.
    fn disguised_past_barriers(
        &self,
        address: &str,
        disguise: &Disguise<'_>,
        barrier: &Barrier<'_>,
        acl_barriers: &[Barrier<'_>],
    ) -> Option<String> {
        let definitions = &self.definitions;
        let (local, domain) = AddrSpec::new(address).parts_or("");
        // A rule for `anna+shop` is not meant to close the other addresses of `anna`.
        if local.contains(disguise.mark) || !barrier.closes(address, definitions) {
            return None;
        }
        let disguised = disguise.apply(local, domain);
        // Another rule may already refuse the disguised form, in which case there is no gap. One
        // that merely does not accept it is no protection, because a later rule still can.
        let is_closed = barrier.closes(&disguised, definitions)
            || acl_barriers.iter().any(|it| it.refuses && it.closes(&disguised, definitions));
        if is_closed { None } else { Some(disguised) }
    }

    /// Describes an address that gets past a `fail` router for particular local parts.
    fn bypass_of_router(
        &self,
        acl: &str,
        router: &Router,
        disguises: &[Disguise<'_>],
    ) -> Option<String> {
        let Action::Fail { .. } = router.action else { return None };
        let names = self.names_in_conditions(router);
        for address in addresses(&names, self.router_domains(router)).take(NAMES_MAX) {
            let (local, domain) = AddrSpec::new(&address).parts_or("");
            if self.targets_via(router, &address, acl).is_none() {
                continue;
            }
            for disguise in disguises.iter().filter(|it| !local.contains(it.mark)) {
                let disguised = disguise.apply(local, domain);
                if self.is_taken_by(disguise.router, &disguised, acl) {
                    let what = self.describe_bypass(None, &address, &disguised, disguise);
                    return Some(format!("this router {what}"));
                }
            }
        }
        None
    }

    /// Explains that `address` is closed but `disguised` is not. `selector` is that of the barrier
    /// that closes it, or `None` if a router does.
    ///
    /// The caller puts "this rule" or "this router" before the result, which reads:
    ///
    /// ```text
    /// closes all@example.org, but not all+x@example.org, which the router "aliases" also takes;
    /// write `recipient_delimiter "+" everywhere=#true`
    /// ```
    fn describe_bypass(
        &self,
        selector: Option<Selector<'_>>,
        address: &str,
        disguised: &str,
        disguise: &Disguise<'_>,
    ) -> String {
        let options = self.options();
        let delimiters = options.recipient_delimiter.as_str();
        let is_access = matches!(selector, Some(Selector::Access(_)));
        let is_delimiter = delimiters.contains(disguise.mark);
        // Access tables always try an address without its suffix, and other conditions do so with
        // `everywhere`. If the address got through in spite of that, the barrier is something like
        // a pattern table, which sees only the whole address. Advising the option would not help.
        let is_applied = is_delimiter && (options.is_delimiter_everywhere || is_access);
        let advice = if disguise.is_subaddress && !is_applied {
            let wanted = [delimiters, if is_delimiter { "" } else { disguise.mark }].concat();
            format!("write `recipient_delimiter {wanted:?} everywhere=#true`")
        } else {
            "make it match such addresses too".to_owned()
        };
        format!(
            "closes {address}, but not {disguised}, which the router {:?} also takes; {advice}",
            disguise.router.name
        )
    }

    /// Whether a router takes an address, or one that it leads to, and the mail is then delivered.
    fn is_taken_by(&self, router: &Router, address: &str, acl: &str) -> bool {
        let targets = self.targets_via(router, address, acl).unwrap_or_default();
        let mut originals = targets.iter().filter(|target| target.copy.is_none());
        originals.any(|target| matches!(target.result, RouteResult::Deliver(_)))
    }

    /// Returns the targets of an address, if a router decides about it or about one that it leads to.
    fn targets_via(&self, router: &Router, address: &str, acl: &str) -> Option<Vec<Target>> {
        let context = MessageContext { sender: SENDER, personality: acl, ..<_>::default() };
        // The simulated DNS answers at once.
        let routed = route::explain(self.routes(), &Permissive, &context, address, false);
        let (targets, steps) = routed.now_or_never()?;
        let mut tried = steps.iter().flat_map(|step| &step.routers);
        let has_decided = tried.any(|it| it.decides && it.name == router.name);
        if has_decided { Some(targets) } else { None }
    }

    /// Returns the local parts and addresses that a barrier names.
    fn names_of(&self, selector: Selector<'_>) -> Vec<String> {
        match selector {
            Selector::LocalParts(list) => self.sample_members(list),
            Selector::Access(search) => self.sample_keys(search.tables.iter().map(|name| &**name)),
            Selector::Lookup(text) => {
                let mut tables = Vec::new();
                for piece in text.all_pieces() {
                    match piece {
                        Piece::Table { table, .. } => tables.extend(table.literal()),
                        Piece::Search { search, .. } => {
                            tables.extend(search.tables.iter().map(|name| &**name));
                        }
                        _ => {}
                    }
                }
                self.sample_keys(tables.into_iter())
            }
        }
    }

    /// Returns the local parts and addresses that the conditions of a router name.
    fn names_in_conditions(&self, router: &Router) -> Vec<String> {
        let mut names = Vec::new();
        for (condition, _) in &router.conditions {
            match condition {
                Precondition::LocalParts(list) => {
                    names.extend(self.names_of(Selector::LocalParts(list)))
                }
                Precondition::Lookup { negated: false, text } => {
                    names.extend(self.names_of(Selector::Lookup(text)));
                }
                _ => {}
            }
        }
        names
    }

    /// Returns keys of the tables of users and domains.
    fn known_names(&self) -> Vec<String> {
        let mut tables: Vec<&str> = self.tables().names().collect();
        tables.retain(|name| name.starts_with("domains/") || name.starts_with("users/"));
        tables.sort_unstable();
        self.sample_keys(tables.into_iter().take(NAMES_MAX))
    }

    /// Returns the domains in which a barrier and a router may meet.
    fn candidate_domains(&self, barrier: &Barrier<'_>, router: &Router) -> Vec<String> {
        let mut domains = self.router_domains(router);
        domains.extend(barrier.domain_lists().flat_map(|(list, _)| self.sample_members(list)));
        domains
    }

    /// Returns `qualify_domain`, and examples of the domains in a router's conditions.
    fn router_domains(&self, router: &Router) -> Vec<String> {
        let mut domains = vec![self.options().qualify_domain.clone()];
        for (condition, _) in &router.conditions {
            if let Precondition::Domains(list) = condition {
                domains.extend(self.sample_members(list));
            }
        }
        domains
    }

    /// Returns texts that the items of a list match.
    fn sample_members(&self, list: &List) -> Vec<String> {
        let mut members = Vec::new();
        for item in list.all_items(&self.definitions.lists).into_iter().take(NAMES_MAX) {
            match &item.matcher {
                Matcher::Glob(pattern) => members.push(pattern.example(ANY_TEXT)),
                other => {
                    members.extend(self.sample_keys(other.tables().iter().map(|name| &**name)))
                }
            }
        }
        members
    }

    /// Returns the first keys of each table.
    fn sample_keys<'t>(&self, tables: impl Iterator<Item = &'t str>) -> Vec<String> {
        let entries = tables.flat_map(|table| self.tables().entries(table).take(NAMES_MAX));
        entries.map(|(key, ..)| key.to_owned()).collect()
    }
}

/// Returns the names that are addresses, and then each of the others in each domain.
fn addresses(names: &[String], domains: Vec<String>) -> impl Iterator<Item = String> {
    let (complete, bare): (Vec<_>, Vec<_>) =
        names.iter().partition(|name| !AddrSpec::new(name).domain().is_empty());
    let completed = domains.into_iter().flat_map(move |domain| {
        let locals = bare.clone().into_iter().map(|name| AddrSpec::new(name).local());
        locals.map(move |local| format!("{local}@{domain}"))
    });
    complete.into_iter().cloned().chain(completed)
}

/// Returns the prefixes and suffixes with which a router still reaches the same recipient.
///
/// Every optional affix is such a disguise. A required one usually is not: `staff-request` is a
/// different recipient from `staff`, and a rule for one is not meant for the other. The exception
/// is a single separator next to free text, as in `anna+x`, which counts even if it is required.
fn disguises(router: &Router) -> Vec<Disguise<'_>> {
    let Some(affix) = &router.affix else { return Vec::new() };
    let mut found = Vec::new();
    for suffix in &affix.suffixes {
        let (marks, free_text) = match suffix {
            Suffix::Exact(end) => (vec![end.as_str()], ""),
            Suffix::From(start) => (vec![start.as_str()], ANY_TEXT),
            // Each character is a delimiter of its own.
            Suffix::Delimited(delimiters) => (delimiters.matches(|_| true).collect(), ANY_TEXT),
        };
        for mark in marks {
            let is_subaddress = mark.len() == 1 && !free_text.is_empty();
            if affix.optional || is_subaddress {
                let suffix = [mark, free_text].concat();
                found.push(Disguise { router, mark, prefix: String::new(), suffix, is_subaddress });
            }
        }
    }
    for prefix in &affix.prefixes {
        let (mark, free_text) = match prefix {
            Prefix::Exact(start) => (start.as_str(), ""),
            Prefix::UpTo(end) => (end.as_str(), ANY_TEXT),
        };
        if affix.optional || mark.len() == 1 && !free_text.is_empty() {
            let prefix = [free_text, mark].concat();
            let suffix = String::new();
            found.push(Disguise { router, mark, prefix, suffix, is_subaddress: false });
        }
    }
    found
}
