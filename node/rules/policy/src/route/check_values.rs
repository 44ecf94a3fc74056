//! Finds values that cannot work in the tables of `aliases`, `nexthop` and `map`.

use super::{
    next_hop::syntax::{self, BadValue, Disposition},
    redirect::{is_plain, items},
    router::{Action, Routes},
};
use crate::{
    language::mapping::{DEFER, failure, targets},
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

/// The number of addresses that a value must have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressCount {
    ExactlyOne,
    AtLeastOne,
}

impl Routes<'_> {
    /// Calls `report` with the line and the fault of each unusable value in a table.
    pub(super) fn value_faults(&self, table: &str, mut report: impl FnMut(usize, String)) {
        let tables = &self.definitions.tables;
        let is_pattern_table = tables.is_patterns(table);
        for meaning in self.meanings(table) {
            for (key, value, line) in tables.values(table) {
                // In a table of patterns, `$` inserts a capture, so the value is not known yet.
                if is_pattern_table && value.contains('$') {
                    continue;
                }
                // Postfix marks the domains of aliases with lines like `example.org anything`.
                let is_domain_marker = !is_pattern_table && key.contains('.') && !key.contains('@');
                if meaning == ValueMeaning::Aliases && is_domain_marker {
                    continue;
                }
                if let Some(what) = self.value_fault(meaning, key, value) {
                    report(line, what);
                }
            }
        }
    }

    /// Whether an `aliases` router reads a table.
    pub(super) fn has_aliases(&self, table: &str) -> bool {
        self.meanings(table).contains(&ValueMeaning::Aliases)
    }

    /// Whether a `nexthop` router reads a table for values of the form `TRANSPORT:NEXTHOP`.
    pub(crate) fn has_transports(&self, table: &str) -> bool {
        let meanings = self.meanings(table);
        meanings.iter().any(|it| matches!(it, ValueMeaning::Routes | ValueMeaning::RoutesOfSenders))
    }

    /// Describes why the value of one entry cannot have this meaning.
    fn value_fault(&self, meaning: ValueMeaning, key: &str, value: &str) -> Option<String> {
        match meaning {
            ValueMeaning::Aliases if value == DEFER || failure(value.into()).is_some() => None,
            ValueMeaning::Aliases => address_fault(key, value, AddressCount::AtLeastOne),
            ValueMeaning::Replacements => address_fault(key, value, AddressCount::ExactlyOne),
            ValueMeaning::RoutesOfSenders if value.eq_ignore_ascii_case("dunno") => None,
            ValueMeaning::Routes | ValueMeaning::RoutesOfSenders => {
                error_text(self.check_transport_and_hops(value))
            }
            ValueMeaning::NextHops => error_text(syntax::hops(value.into())),
            ValueMeaning::TlsLevels => {
                let (_port, level) = syntax::port_and_level(value);
                error_text(syntax::tls_policy(level))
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

    /// Checks the syntax of `TRANSPORT:NEXTHOP`.
    fn check_transport_and_hops(&self, value: &str) -> Result<(), BadValue> {
        let transports = &self.routing.transports;
        let (disposition, hops) = syntax::entry(value.into(), transports)?;
        let needs_hosts = match disposition {
            None => true,
            Some(Disposition::Transport(index)) => transports[index].command.is_none(),
            // Words such as `error` and `retry` send the mail to no host.
            Some(_) => false,
        };
        if needs_hosts {
            syntax::hops(hops)?;
        }
        Ok(())
    }
}

fn error_text<T>(parsed: Result<T, BadValue>) -> Option<String> {
    parsed.err().map(|error| error.to_string())
}

/// Checks the addresses in a value, and then their number.
fn address_fault(key: &str, value: &str, expected: AddressCount) -> Option<String> {
    if is_plain(value) {
        return None;
    }
    let targets = targets(value.into());
    if let Some(fault) = targets.iter().find_map(|target| target_fault(target.shown())) {
        return Some(fault);
    }
    match targets.len() {
        0 => Some(format!("{key:?} has no address; add one, or remove the line")),
        count if count > 1 && expected == AddressCount::ExactlyOne => {
            Some(format!("{key:?} has {count} addresses; rewriting needs one"))
        }
        _ => None,
    }
}

/// Checks one of the addresses in a value.
fn target_fault(target: &str) -> Option<String> {
    // `@domain` stands for the same local part in that domain.
    let full_address =
        if target.starts_with('@') { format!("user{target}") } else { target.to_owned() };
    let allow_fail = false;
    items(&full_address).iter().find_map(|item| item.fault(allow_fail))
}
