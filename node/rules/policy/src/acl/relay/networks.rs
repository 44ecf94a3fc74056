//! Collects the networks with which lists and tables compare the address of a client.
//!
//! The networks form *groups* in which the first match wins, such as the entries of a table or
//! adjacent networks in a list. The module `address_classes` uses the groups to find the addresses
//! that the rules treat alike.

use std::{
    cmp::Reverse,
    collections::HashSet,
    hash::{DefaultHasher, Hash, Hasher as _},
    net::Ipv4Addr,
};

use ipnet::{IpNet, Ipv4Net};

use super::question::AccessRuling;
use crate::{
    acl::{
        access::source::{Key, Source},
        condition::{Condition, ListSubject},
        evaluate::Acls,
        rule::{Body, Rule, Step},
    },
    language::{
        definitions::Definitions,
        fact::Fact,
        list::{List, Matcher},
        template::{Piece, Template, found},
    },
    tables::{Order, Search, line::net},
};

/// A network that the policy or a table names.
#[derive(Debug)]
pub(crate) struct Network<'a> {
    pub(crate) net: IpNet,
    pub(crate) origin: Origin<'a>,
    /// The index of the first network of its group. Within a group, only the first network that
    /// contains an address counts.
    pub(super) group: usize,
    /// A hash of the group, and of what the rules learn if this network counts.
    pub(super) effect: u64,
}

/// The place where a network is written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin<'a> {
    Table {
        name: &'a str,
        line: usize,
    },
    /// The statement in this line has the network, or refers to it with an item such as `+inside`.
    Statement {
        line: usize,
        named_list: Option<&'a str>,
    },
}

/// The aspect of a table entry that a rule reads. Entries that agree in it have the same effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum EntryAspect {
    /// Whether there is an entry.
    Presence,
    /// The kind of action in an access table.
    Ruling,
    /// Whether the value counts as true for the condition `lookup`.
    Truth,
    /// The whole value.
    Value,
}

/// Returns the networks that decide whether a client gets the ACL named `personality`, and how that
/// ACL treats the client.
pub(crate) fn networks_of<'a>(acls: Acls<'a>, personality: &str) -> Vec<Network<'a>> {
    let mut collector = Collector {
        definitions: acls.definitions,
        networks: Vec::new(),
        seen_lists: HashSet::new(),
        seen_tables: HashSet::new(),
    };
    for acl in acls.list {
        // Access tables can call any subroutine by its name.
        if acl.name == personality || matches!(acl.body, Body::Rules(_)) {
            for rule in acl.rules() {
                collector.add_rule(rule);
            }
        }
    }
    for choice in &acls.definitions.server.choices {
        if let Some(hosts) = &choice.selector.hosts {
            collector.add_list(hosts, choice.line as usize, None);
        }
    }
    collector.networks
}

struct Collector<'a> {
    definitions: &'a Definitions,
    networks: Vec<Network<'a>>,
    /// The indices of the named lists that have been collected.
    seen_lists: HashSet<usize>,
    seen_tables: HashSet<(&'a str, Order, EntryAspect)>,
}

impl<'a> Collector<'a> {
    fn add_rule(&mut self, rule: &'a Rule) {
        for step in &rule.steps {
            match step {
                Step::Test(test) => self.add_condition(&test.condition, rule.place.line as usize),
                Step::Set(_, value) => self.add_lookups(value, EntryAspect::Value),
                _ => {}
            }
        }
        if let Some(check) = &rule.check
            && let Source::Table(Key::Client, search) = &check.source
        {
            self.add_search(search, EntryAspect::Ruling);
        }
    }

    fn add_condition(&mut self, condition: &'a Condition, line: usize) {
        match condition {
            Condition::All(tests) | Condition::Any(tests) => {
                for test in tests {
                    self.add_condition(&test.condition, line);
                }
            }
            Condition::InList(ListSubject::Client, list) => self.add_list(list, line, None),
            Condition::Lookup(template) if template.table_names().len() == 1 => {
                self.add_lookups(template, EntryAspect::Truth);
            }
            _ => {
                for template in condition.declaration(&self.definitions.lists).templates {
                    self.add_lookups(template, EntryAspect::Value);
                }
            }
        }
    }

    fn add_list(&mut self, list: &'a List, line: usize, named_list: Option<&'a str>) {
        let origin = Origin::Statement { line, named_list };
        let mut group = self.networks.len();
        for item in &list.items {
            match &item.matcher {
                Matcher::Net(net) => self.push(*net, origin, group, item.negated),
                Matcher::Named(index) => self.add_named_list(*index, &item.text, line),
                Matcher::Table { name, .. } => {
                    self.add_table(name, Order::Exact, EntryAspect::Presence);
                }
                Matcher::Search(search) => self.add_search(search, EntryAspect::Presence),
                _ => {}
            }
            // Any item other than a network ends the current group.
            if !matches!(item.matcher, Matcher::Net(_)) {
                group = self.networks.len();
            }
        }
    }

    /// Collects a named list at its first use. `reference` is the item that names it.
    fn add_named_list(&mut self, index: usize, reference: &'a str, line: usize) {
        let is_first_use = self.seen_lists.insert(index);
        if is_first_use {
            let name = reference.trim_start_matches(['!', ' ']);
            self.add_list(&self.definitions.lists[index], line, Some(name));
        }
    }

    fn add_lookups(&mut self, template: &'a Template, aspect: EntryAspect) {
        for piece in template.all_pieces() {
            match piece {
                Piece::Table { table, key } if may_be_client(key) => {
                    if let Some(name) = table.literal() {
                        self.add_table(name, Order::Exact, aspect);
                    }
                }
                Piece::Search { search, key } if may_be_client(key) => {
                    self.add_search(search, aspect);
                }
                _ => {}
            }
        }
    }

    fn add_search(&mut self, search: &'a Search, aspect: EntryAspect) {
        for name in &search.tables {
            self.add_table(name, search.order, aspect);
        }
    }

    fn add_table(&mut self, name: &'a str, order: Order, aspect: EntryAspect) {
        if !self.seen_tables.insert((name, order, aspect)) {
            return;
        }
        let mut groups = self.definitions.tables.pattern_networks(name);
        groups.push(self.networks_in_map(name, net));
        if matches!(order, Order::Host(_)) {
            groups.push(self.networks_in_map(name, leading_octets));
        }
        for entries in groups {
            let group = self.networks.len();
            for (net, value, line) in entries {
                let origin = Origin::Table { name, line };
                match aspect {
                    EntryAspect::Presence => self.push(net, origin, group, ()),
                    EntryAspect::Ruling => self.push(net, origin, group, AccessRuling::of(value)),
                    EntryAspect::Truth => self.push(net, origin, group, found(value)),
                    EntryAspect::Value => self.push(net, origin, group, value),
                }
            }
        }
    }

    /// Returns `(network, value, line)` for each entry of a map whose key is a network, with the
    /// longest prefixes first.
    fn networks_in_map(
        &self,
        name: &str,
        parse: fn(&str) -> Option<IpNet>,
    ) -> Vec<(IpNet, &'a str, usize)> {
        let mut entries = Vec::new();
        for (key, value, line) in self.definitions.tables.entries(name) {
            if let Some(net) = parse(key) {
                entries.push((net, value, line));
            }
        }
        entries.sort_by_key(|(net, _, line)| Reverse((net.prefix_len(), *line)));
        entries
    }

    /// Adds a network to a group. `result` is what a rule sees if this network matches.
    fn push(&mut self, net: IpNet, origin: Origin<'a>, group: usize, result: impl Hash) {
        let mut hasher = DefaultHasher::new();
        (group, result).hash(&mut hasher);
        self.networks.push(Network { net, origin, group, effect: hasher.finish() });
    }
}

/// Whether a lookup key may contain the client's address, directly or through a variable.
fn may_be_client(key: &Template) -> bool {
    key.facts().has(Fact::Client) || key.variables().next().is_some()
}

/// Parses a key such as `172.16`, with which access tables name a network.
fn leading_octets(key: &str) -> Option<IpNet> {
    let mut octets = [0; 4];
    let mut prefix_len = 0;
    for (index, octet) in key.split('.').enumerate() {
        // A key with four octets is a whole address, so only three are accepted.
        if index == 3 {
            return None;
        }
        octets[index] = octet.parse().ok()?;
        prefix_len += 8;
    }
    Ipv4Net::new(Ipv4Addr::from(octets), prefix_len).ok().map(IpNet::V4)
}
