//! Finds examples of the names and clients that a policy mentions, for simulated sessions.

use std::net::IpAddr;

use crate::{
    acl::{
        access::{
            action::Action,
            source::{Key, Source},
        },
        condition::Condition,
        rule::{Acl, Rule},
    },
    configuration::Configuration,
    language::{
        example::Example,
        list::{List, Matcher},
    },
    tables::line::net,
};

/// Maximum number of examples from one table. It may have thousands of entries, which the policy
/// treats alike, and the upload of a configuration waits for the simulations.
const EXAMPLES_OF_TABLE_MAX: usize = 4;
/// Maximum number of example names from all lists together.
const EXAMPLES_MAX: usize = 64;

impl Configuration {
    /// Returns the conditions of all rules, with those inside of `any` and `all`.
    pub(in crate::configuration) fn all_conditions(&self) -> Vec<&Condition> {
        let tests = self.acls.iter().flat_map(Acl::rules).flat_map(Rule::all_tests);
        tests.map(|test| &test.condition).collect()
    }

    /// Adds names that the items of a list match.
    pub(in crate::configuration) fn add_examples(&self, list: &List, names: &mut Vec<String>) {
        for item in list.all_items(&self.definitions.lists) {
            for name in self.examples_of(&item.matcher) {
                if names.len() < EXAMPLES_MAX && !names.contains(&name) {
                    names.push(name);
                }
            }
        }
    }

    fn examples_of(&self, matcher: &Matcher) -> Vec<String> {
        match matcher {
            Matcher::Glob(glob) => vec![glob.example("any")],
            Matcher::Expression(expression) => {
                Example::of_expression(expression).into_iter().take(1).collect()
            }
            _ => {
                let entries = matcher.tables().iter().flat_map(|name| self.tables().entries(name));
                entries.take(EXAMPLES_OF_TABLE_MAX).map(|(key, ..)| name_matching(key)).collect()
            }
        }
    }

    /// Returns examples of the addresses that `client-access` may accept.
    pub(in crate::configuration) fn accepted_clients(&self) -> Vec<IpAddr> {
        let checks = self.acls.iter().flat_map(Acl::rules).filter_map(|rule| rule.check.as_deref());
        let tables = checks.flat_map(|check| match &check.source {
            Source::Table(Key::Client, search) => &search.tables[..],
            _ => &[],
        });
        let mut clients = Vec::new();
        for table in tables {
            let entries = self
                .tables()
                .values(table)
                .filter(|(_, action, _)| Action::parse(*action).is_ok_and(Action::may_accept));
            let addresses = entries.filter_map(|(key, ..)| address_in(key));
            clients.extend(addresses.take(EXAMPLES_OF_TABLE_MAX));
        }
        clients
    }
}

/// Returns a name that a key matches, by filling in its wildcards.
fn name_matching(key: &str) -> String {
    match key.strip_prefix('.') {
        Some(parent) => format!("any.{parent}"),
        None => key.replace('*', "any"),
    }
}

/// Returns an address that the key of an access table matches.
fn address_in(key: &str) -> Option<IpAddr> {
    match net(key) {
        Some(net) => net.hosts().next(),
        // The key may be the leading octets of an address.
        None => (1..=3).find_map(|missing_octets| {
            format!("{key}{}", ".1".repeat(missing_octets)).parse().ok()
        }),
    }
}
