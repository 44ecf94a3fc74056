//! Searches for envelopes with which a stranger can choose where mail goes.
//!
//! This is a form of taint analysis. A *probe* is a made-up envelope in which the characters that a
//! client is free to choose are marked as values. Characters that a pattern of the policy dictates
//! count as written by the administrator. Templates preserve these marks, so running a statement on
//! a probe shows whether a chosen character reaches the domain of a recipient. Such a finding is a
//! [`Choice`].
//!
//! The [`Prober`] searches breadth first. It varies an initial probe with *examples*, which are
//! texts that the statement's patterns match. Whenever a probe makes the statement consult a new
//! table, that probe is varied in turn with keys of the table.
//!
//! For example, a router that redirects to `info@{local_part}` lets the probe
//! `relay-test.example@our.example` pick any domain. With `info@{local_part}.our.example`, every
//! domain is within the site's own, so there is no finding.

mod rewriting;
mod routers;

use std::collections::{BTreeMap, HashSet, VecDeque};

use ppsw_mail::{AddrSpec, local_part::quoted, smtp::mailbox_fault};

pub(super) use self::routers::ProbedRouter;
use crate::language::{
    example::{Example, Suffixes},
    filled::{Filled, Origin, Role, Span},
    list::{List, Matcher},
    slots::{NewAddress, OpenName},
    template::Placeholder,
};
use crate::tables::{Expression, PatternRule, Tables};

/// A label and a domain that no policy names.
pub(crate) const LABEL: &str = "relay-test";
pub(crate) const DOMAIN: &str = "relay-test.example";

/// Maximum number of probes for one statement and one first probe.
const PROBES_MAX: usize = 2_000;

/// Maximum number of examples from the captures of one table. The most suspicious come first.
const EXAMPLES_MAX: usize = 200;

/// Maximum number of entries without captures that are sampled from a table.
const ENTRIES_MAX: usize = 3;

/// Maximum number of examples from one rule of a table, so that other rules get their turn.
const RULE_EXAMPLES_MAX: usize = EXAMPLES_MAX / 10;

/// Maximum number of examples of an `if` line that are combined with a key.
const GUARD_EXAMPLES_MAX: usize = ENTRIES_MAX * 4;

/// A domain that a probe has chosen.
#[derive(Clone, Debug)]
pub(crate) struct Choice {
    pub(crate) domain: String,
    pub(crate) probe: Probe,
    /// The tables that the statement has consulted for the probe.
    pub(crate) tables: Vec<String>,
}

/// Returns the first domain of an address that is certainly a stranger's choice.
pub(crate) fn chosen_domain(address: &NewAddress) -> Option<String> {
    // If the chosen part ends with a digit, as in `store7.com`, the site may own the whole series.
    let is_numbered = |name: &OpenName| name.start.ends_with(|c: char| c.is_ascii_digit());
    let mut names = address.open_names.iter();
    let chosen = names.find(|it| it.is_whole || !is_numbered(it) && example_of(it).is_foreign());
    chosen.map(OpenName::text)
}

/// Whether a stranger can make the name one of their own.
fn stranger_can_own(name: &OpenName) -> bool {
    name.is_whole || example_of(name).is_foreign_below(Suffixes::All)
}

fn example_of(name: &OpenName) -> Example {
    Example::chosen(&name.start).followed_by(&Example::fixed(&name.end))
}

/// An envelope of a stranger.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) sender: Filled,
    pub(crate) recipient: Filled,
}

impl Probe {
    /// Returns the first probes for a domain, in which everything else is chosen.
    ///
    /// One has a single label as its local part, and the other a whole domain name, because a
    /// statement may use the local part either inside a name or as the entire name.
    pub(crate) fn for_domain(domain: &str) -> [Self; 2] {
        [LABEL, DOMAIN].map(|local| {
            let local = Example::chosen(local).followed_by(&Example::fixed("@"));
            let sender = as_address(&local.followed_by(&Example::chosen(DOMAIN)));
            Self { sender, recipient: as_address(&local.followed_by(&Example::fixed(domain))) }
        })
    }

    pub(crate) fn with_null_sender(&self) -> Self {
        Self { sender: Filled::default(), recipient: self.recipient.clone() }
    }

    /// Returns a copy whose recipient has another local part.
    pub(crate) fn with_local_part(&self, local: &str) -> Self {
        let recipient = join_address(local.into(), domain_of(self.recipient.span()));
        Self { sender: self.sender.clone(), recipient }
    }

    /// Returns the value of a placeholder that stands for a part of the envelope.
    pub(crate) fn part(&self, placeholder: Placeholder) -> Option<Span<'_>> {
        let sender = self.sender.span();
        let recipient = self.recipient.span();
        Some(match placeholder {
            Placeholder::Address => recipient,
            Placeholder::LocalPart => local_part_of(recipient),
            Placeholder::Domain => domain_of(recipient),
            Placeholder::Sender => sender,
            Placeholder::SenderLocalPart => local_part_of(sender),
            Placeholder::SenderDomain => domain_of(sender),
            _ => return None,
        })
    }

    /// Returns a copy whose recipient has these texts around its local part.
    pub(crate) fn with_affixes(&self, prefix: &Example, suffix: &Example) -> Self {
        let (local, domain) = split_address(self.recipient.span());
        let mut whole = as_address(prefix);
        whole.push_span(local);
        whole.push_span(as_address(suffix).span());
        Self { sender: self.sender.clone(), recipient: join_address(whole.span(), domain) }
    }

    /// Whether `name` is the recipient's chosen domain or a subdomain of it. That is no finding,
    /// because the ACL rules decide which recipient domains are accepted.
    fn is_in_chosen_domain(&self, name: &str) -> bool {
        let domain = AddrSpec::new(self.recipient.shown()).domain();
        let is_chosen = domain_of(self.recipient.span()).written().is_none();
        is_chosen && name.strip_suffix(domain).is_some_and(|it| it.is_empty() || it.ends_with('.'))
    }

    /// Returns the probes that have an example in the place of an address, or of one of its parts.
    pub(crate) fn variations(&self, example: &Example) -> Vec<Self> {
        let mut probes = Vec::new();
        for recipient in address_variations(self.recipient.span(), example) {
            probes.push(Self { sender: self.sender.clone(), recipient });
        }
        for sender in address_variations(self.sender.span(), example) {
            probes.push(Self { sender, recipient: self.recipient.clone() });
        }
        probes
    }
}

/// The result of running one statement on a probe.
#[derive(Debug, Default)]
pub(crate) struct Trial {
    /// The chosen domains, each with the exact envelope that has led to it.
    pub(crate) domains: Vec<(String, Probe)>,
    /// The tables that the statement has consulted. Their keys lead to further probes.
    pub(crate) tables: Vec<String>,
}

/// A statement of the policy that makes addresses.
pub(crate) trait Probed {
    /// Returns texts that its own patterns match.
    fn examples(&self) -> Vec<Example>;

    /// Runs the statement on a probe, and reports what the probe was able to choose.
    fn try_probe(&self, probe: &Probe) -> Trial;
}

/// Finds envelopes with which a statement lets the client choose.
pub(crate) struct Prober<'a> {
    tables: &'a Tables,
    /// A cache of [`keys_of`], by the name of the table.
    keys_by_table: BTreeMap<String, Vec<Example>>,
}

impl<'a> Prober<'a> {
    pub(crate) const fn new(tables: &'a Tables) -> Self {
        Self { tables, keys_by_table: BTreeMap::new() }
    }

    /// Tries `first`, and its variations with the examples of the statement and of its tables.
    pub(crate) fn choices(&mut self, statement: &dyn Probed, first: &Probe) -> Vec<Choice> {
        let mut waiting = VecDeque::from([first.clone()]);
        waiting.extend(statement.examples().iter().flat_map(|it| first.variations(it)));
        let mut visited_tables = HashSet::new();
        let mut choices = Vec::new();
        for _ in 0..PROBES_MAX {
            let Some(probe) = waiting.pop_front() else { break };
            let trial = statement.try_probe(&probe);
            for (domain, probe) in trial.domains {
                if !probe.is_in_chosen_domain(&domain) {
                    choices.push(Choice { domain, probe, tables: trial.tables.clone() });
                }
            }
            for table in trial.tables {
                if visited_tables.insert(table.clone()) {
                    waiting.extend(
                        self.cached_keys_of(table).iter().flat_map(|it| probe.variations(it)),
                    );
                }
            }
        }
        choices
    }

    fn cached_keys_of(&mut self, table: String) -> &[Example] {
        self.keys_by_table.entry(table).or_insert_with_key(|table| keys_of(self.tables, table))
    }
}

/// Returns texts that the items of a list match.
pub(crate) fn examples_of(list: &List, named: &[List], tables: &Tables) -> Vec<Example> {
    let mut examples = Vec::new();
    for item in list.all_items(named).into_iter().take(EXAMPLES_MAX) {
        match &item.matcher {
            // Putting a star in the place of each star gives back the text of the pattern.
            Matcher::Glob(glob) => examples.extend(Example::of_glob(&glob.example("*"))),
            Matcher::Address(local, domain) => {
                let pattern = format!("{}@{}", local.example("*"), domain.example("*"));
                examples.extend(Example::of_glob(&pattern));
            }
            Matcher::Expression(expression) => {
                examples.extend(expression.sources().flat_map(|it| Example::of_regex(it).0));
            }
            other => examples.extend(other.tables().iter().flat_map(|it| keys_of(tables, it))),
        }
    }
    examples.truncate(EXAMPLES_MAX);
    examples
}

/// Returns keys that have entries in a table: a few of any kind, and those whose captures are chosen.
fn keys_of(tables: &Tables, table: &str) -> Vec<Example> {
    let entries = tables.entries(table).take(ENTRIES_MAX);
    let mut keys: Vec<Example> = entries.map(|(key, ..)| Example::fixed(key)).collect();

    // Keys that may put a chosen name into a rule's value come first. Each other rule contributes
    // at most one key, which goes to the end, where the limit may cut it off.
    let mut harmless = Vec::new();
    for (index, rule) in tables.pattern_rules(table).iter().enumerate() {
        let is_redundant = index >= ENTRIES_MAX && !rule.has_captures();
        if is_redundant || keys.len() >= EXAMPLES_MAX {
            continue;
        }
        let examples = matching_keys(rule);
        let mut suspicious = examples.iter().filter(|key| may_choose_name(rule, key)).peekable();
        if suspicious.peek().is_some() {
            keys.extend(suspicious.take(RULE_EXAMPLES_MAX).cloned());
        } else if harmless.len() < EXAMPLES_MAX {
            // The rule's value is no stranger's name by itself, but the statement may make it a
            // part of one. So we still try one key, preferably one that has a whole chosen domain.
            let mut with_probe_domain = examples.iter().filter(|key| key.text().contains(DOMAIN));
            harmless.extend(with_probe_domain.next().or_else(|| examples.first()).cloned());
        }
    }

    keys.extend(harmless);
    keys.truncate(EXAMPLES_MAX);
    keys
}

/// Returns keys that the expression of a rule matches. If possible, they also match the `if` lines
/// around it.
fn matching_keys(rule: &PatternRule<'_>) -> Vec<Example> {
    // A negated expression (`false`) gives no examples.
    let Some((expression, true)) = rule.expressions.first() else { return Vec::new() };
    let mut keys: Vec<_> = expression.sources().flat_map(|it| Example::of_regex(it).0).collect();
    keys.retain(|key| expression.is_match(key.text()));
    // The caller may use only the first ones, and a name with a dot is the most telling.
    keys.sort_by_key(|key| std::cmp::Reverse(key.text().matches(DOMAIN).count().min(2)));

    // The other expressions are the `if` lines that guard the rule.
    for (guard, must_match) in rule.expressions.iter().skip(1) {
        if *must_match {
            keys.truncate(EXAMPLES_MAX);
            adapt_to_guard(&mut keys, expression, guard);
        }
    }
    keys
}

/// Puts an example of `guard` before or after each key that fails it, so that both expressions
/// match. A key for which that is impossible stays, because the guard may hold in another domain.
fn adapt_to_guard(keys: &mut [Example], expression: &Expression, guard: &Expression) {
    let guard_examples: Vec<_> = guard.sources().flat_map(|it| Example::of_regex(it).0).collect();
    for key in keys.iter_mut().filter(|key| !guard.is_match(key.text())) {
        let matching_both = guard_examples
            .iter()
            .take(GUARD_EXAMPLES_MAX)
            .flat_map(|it| [it.followed_by(key), key.followed_by(it)])
            .find(|it| guard.is_match(it.text()) && expression.is_match(it.text()));
        if let Some(extended) = matching_both {
            *key = extended;
        }
    }
}

/// Whether the value of a rule has a word that may be a name which the key has chosen.
fn may_choose_name(rule: &PatternRule<'_>, key: &Example) -> bool {
    let Some(found) = rule.apply(key.text()) else { return false };
    let mut value = Filled::default();
    value.push_entry(&found, as_address(key).span());
    let words = value.span().split(&[' ', '\t', ',', '[', ']', ':', '<', '>']);
    let mut names = words.flat_map(|word| [domain_of(word), source_route_domain(word)]);
    names.any(|name| OpenName::of(name).is_some_and(|name| stranger_can_own(&name)))
}

/// Returns the domain of a source route (`user%domain` or `domain!user@host`). A word with neither
/// `%` nor `@` is returned whole, since it may be a host name. Otherwise the result is empty.
fn source_route_domain(word: Span<'_>) -> Span<'_> {
    let (local, _) = split_address(word);
    match local.rsplit_once('%') {
        Some((_, domain)) => domain,
        None if local.len() == word.len() => word,
        None => local.split_once(&['!']).unwrap_or_default().0,
    }
}

/// Marks the chosen characters of an example as the values of an address.
fn as_address(example: &Example) -> Filled {
    let end_of_local = AddrSpec::new(example.text()).local().len();
    let mut filled = Filled::default();
    for (start, text, is_chosen) in example.runs() {
        let role = if start <= end_of_local { Role::Local } else { Role::Domain };
        let origin = if is_chosen { Some(Origin::of_recipient(role)) } else { None };
        filled.push(text, origin);
    }
    filled
}

/// Returns the local part and the domain, which is empty if there is none.
fn split_address(address: Span<'_>) -> (Span<'_>, Span<'_>) {
    match AddrSpec::new(address.shown()).parts() {
        Some((local, _)) => address.around(local.len(), '@'),
        None => (address, Span::default()),
    }
}

fn local_part_of(address: Span<'_>) -> Span<'_> {
    split_address(address).0
}

fn domain_of(address: Span<'_>) -> Span<'_> {
    split_address(address).1
}

fn join_address(local: Span<'_>, domain: Span<'_>) -> Filled {
    let mut address = Filled::from(local);
    address.push("@", None);
    address.push_span(domain);
    address
}

/// Returns the valid addresses that have an example in the place of the whole or of a part.
fn address_variations(address: Span<'_>, example: &Example) -> Vec<Filled> {
    let (local, domain) = split_address(address);
    let whole = as_address(example);
    let (new_local, new_domain) = split_address(whole.span());

    // First use the example as the local part.
    let mut addresses = vec![join_address(new_local, domain)];
    // If the old local part mixes written and chosen text, an earlier pattern may have demanded the
    // written part, such as `list-` in `list-relay-test`. Also try replacing only the chosen text,
    // so that the probe still gets past that pattern.
    if local.written().is_none() && !local.has_only_values() {
        let mut inserted = Filled::from(Span::from(local.written_start()));
        inserted.push_span(new_local);
        inserted.push(local.written_end(), None);
        addresses.push(join_address(inserted.span(), domain));
    }

    // Then use it as the domain if it has the form `domain` or `@domain`, and otherwise as the
    // whole address.
    if new_local.len() == whole.span().len() {
        addresses.push(join_address(local, new_local));
    } else if new_local.is_empty() {
        addresses.push(join_address(local, new_domain));
    } else {
        addresses.push(join_address(new_local, new_domain));
    }
    addresses.retain(|it| is_valid_unquoted(it.shown()));
    addresses
}

/// Whether an address is valid without quotes. A table search would add missing quotes, and thereby
/// lose track of which characters are chosen.
fn is_valid_unquoted(address: &str) -> bool {
    let local = AddrSpec::new(address).local();
    mailbox_fault(address).is_none() && quoted(local) == local
}
