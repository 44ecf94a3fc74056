//! Finds values that cannot work in the tables of `aliases`, `nexthop` and `map`.

use super::{
    next_hop::syntax::{self, BadValue, Disposition},
    redirect::{is_plain, items},
    router::{Action, Routes},
};
use crate::{
    language::mapping::{failure, targets},
    tables::Search,
};

/// The meaning of the values in a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueMeaning {
    /// A value is a list of addresses, or a failure.
    Aliases,
    /// A value is the single address that a rewriting rule `map` substitutes.
    Replacements,
    /// A value is a transport and next hops for a recipient.
    Routes,
    /// A value is a transport and next hops for a sender, or `dunno` for no choice.
    RoutesOfSenders,
    /// A value is a list of relay hosts for a sender.
    NextHops,
    /// A value is the TLS policy for a next hop.
    TlsLevels,
}

impl Routes<'_> {
    /// Calls `report` with the line and the fault of each unusable value in a table.
    pub(super) fn value_faults(&self, table: &str, mut report: impl FnMut(usize, String)) {
        let tables = &self.definitions.tables;
        let is_pattern_table = tables.is_patterns(table);
        for meaning in self.meanings(table) {
            // In a table of patterns, `$` inserts a capture, so such a value cannot be checked yet.
            let values = tables
                .values(table)
                .filter(|(_, value, _)| !is_pattern_table || !value.contains('$'));
            for (key, value, line) in values {
                // Postfix marks the domains of aliases with lines like `example.org anything`.
                let is_domain_marker = !is_pattern_table && key.contains('.') && !key.contains('@');
                let fault = match meaning {
                    ValueMeaning::Aliases
                        if is_domain_marker || failure(value.into()).is_some() =>
                    {
                        None
                    }
                    ValueMeaning::Aliases => address_fault(key, value, usize::MAX),
                    ValueMeaning::Replacements => address_fault(key, value, 1),
                    _ => self
                        .check_next_hop_value(meaning, value)
                        .err()
                        .map(|error| error.to_string()),
                };
                if let Some(what) = fault {
                    report(line, what);
                }
            }
        }
    }

    /// Returns the ways in which routers and rewriting rules interpret the values of a table.
    fn meanings(&self, table: &str) -> Vec<ValueMeaning> {
        let mut searches: Vec<(Option<&Search>, ValueMeaning)> = Vec::new();
        for router in &self.routing.routers {
            match &router.action {
                Action::Aliases(mapping) => {
                    searches.push((Some(&mapping.search), ValueMeaning::Aliases));
                }
                Action::NextHop(options) => searches.extend([
                    (options.routes.as_ref(), ValueMeaning::Routes),
                    (options.sender_transports.as_ref(), ValueMeaning::RoutesOfSenders),
                    (options.sender_relayhosts.as_ref(), ValueMeaning::NextHops),
                    (options.tls_levels.as_ref(), ValueMeaning::TlsLevels),
                ]),
                _ => {}
            }
        }
        searches.extend(
            self.rewrites.searches().map(|search| (Some(search), ValueMeaning::Replacements)),
        );

        let mut meanings = Vec::new();
        for (search, meaning) in searches {
            let reads_table =
                search.is_some_and(|search| search.tables.iter().any(|name| **name == *table));
            if reads_table && !meanings.contains(&meaning) {
                meanings.push(meaning);
            }
        }
        meanings
    }

    /// Checks the syntax of a value in one of the tables of a `nexthop` router.
    fn check_next_hop_value(&self, meaning: ValueMeaning, value: &str) -> Result<(), BadValue> {
        let transports = &self.routing.transports;
        match meaning {
            ValueMeaning::TlsLevels => {
                syntax::tls_policy(syntax::port_and_level(value).1).map(drop)
            }
            ValueMeaning::NextHops => syntax::hops(value.into()).map(drop),
            ValueMeaning::RoutesOfSenders if value.eq_ignore_ascii_case("dunno") => Ok(()),
            _ => match syntax::entry(value.into(), transports)? {
                // A transport that runs a command needs no hosts, so the rest is not checked.
                (Some(Disposition::Transport(index)), _) if transports[index].command.is_some() => {
                    Ok(())
                }
                (Some(Disposition::Transport(_)) | None, hops) => syntax::hops(hops).map(drop),
                _ => Ok(()),
            },
        }
    }
}

/// Checks a value that should have from 1 to `max_addresses` addresses.
fn address_fault(key: &str, value: &str, max_addresses: usize) -> Option<String> {
    if is_plain(value) {
        return None;
    }
    let targets = targets(value.into());
    let allow_fail = false;
    let fault = targets.iter().find_map(|target| {
        let target = target.shown();
        // `@domain` stands for the same local part in that domain.
        let full_address =
            if target.starts_with('@') { format!("user{target}") } else { target.to_owned() };
        items(&full_address).iter().find_map(|item| item.fault(allow_fail))
    });
    fault.or_else(|| match targets.len() {
        0 => Some(format!("{key:?} has no address; add one, or remove the line")),
        count if count > max_addresses => {
            Some(format!("{key:?} has {count} addresses; rewriting needs one"))
        }
        _ => None,
    })
}
