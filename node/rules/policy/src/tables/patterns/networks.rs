//! Lists the networks in pattern tables.

use std::collections::HashSet;

use ipnet::IpNet;

use super::{Pattern, Test, Then};
use crate::tables::Tables;

impl Tables {
    /// Returns the networks of a pattern table with their values and lines, in groups. Within a
    /// group, only the first network that contains an address can affect its lookup.
    pub(crate) fn pattern_networks(&self, table: &str) -> Vec<Vec<(IpNet, &str, usize)>> {
        let Some(patterns) = self.patterns(table) else { return Vec::new() };
        // Consecutive rules of the form `NETWORK VALUE` share a group. The group ends at any other
        // rule, and at the end of an `if` block.
        let mut block_ends = HashSet::new();
        let mut groups = Vec::new();
        let mut current_group = Vec::new();
        for (index, rule) in patterns.rules.iter().enumerate() {
            let line = rule.line as usize;
            if block_ends.contains(&index) {
                groups.push(std::mem::take(&mut current_group));
            }
            match (&rule.then, &rule.tests[..]) {
                (
                    Then::Value { text, .. },
                    [Test { negated: false, pattern: Pattern::Net(net) }],
                ) => {
                    current_group.push((*net, &**text, line));
                    continue;
                }
                (Then::Value { .. }, _) => {}
                (Then::Block { end }, _) => {
                    block_ends.insert(*end);
                }
            }
            groups.push(std::mem::take(&mut current_group));
            // Each network of any other rule forms a group of its own, with an empty value.
            for test in &rule.tests {
                if let Pattern::Net(net) = test.pattern {
                    groups.push(vec![(net, "", line)]);
                }
            }
        }
        groups.push(current_group);
        groups
    }
}
