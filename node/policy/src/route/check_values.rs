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
enum Values {
    Aliases,
    /// One address each.
    Replacements,
    Routes,
    RoutesOfSenders,
    NextHops,
    TlsLevels,
}

impl Routes<'_> {
    /// Calls `report` with the line and the fault of each unusable value in a table.
    pub(super) fn value_faults(&self, table: &str, mut report: impl FnMut(usize, String)) {
        let tables = &self.definitions.tables;
        let is_patterns = tables.is_patterns(table);
        for meaning in self.meanings(table) {
            // The captures of a pattern are not known yet.
            let values =
                tables.values(table).filter(|(_, value, _)| !is_patterns || !value.contains('$'));
            for (key, value, line) in values {
                // Postfix marks the domains of aliases with lines like `example.org anything`.
                let is_mark = !is_patterns && key.contains('.') && !key.contains('@');
                let fault = match meaning {
                    Values::Aliases if is_mark || failure(value.into()).is_some() => None,
                    Values::Aliases => address_fault(key, value, usize::MAX),
                    Values::Replacements => address_fault(key, value, 1),
                    _ => self.route_values(meaning, value).err().map(|error| error.to_string()),
                };
                if let Some(what) = fault {
                    report(line, what);
                }
            }
        }
    }

    /// Returns the ways in which routers and rewriting rules interpret the values of a table.
    fn meanings(&self, table: &str) -> Vec<Values> {
        let mut searches: Vec<(Option<&Search>, Values)> = Vec::new();
        for router in &self.routing.routers {
            match &router.action {
                Action::Aliases(mapping) => searches.push((Some(&mapping.search), Values::Aliases)),
                Action::NextHop(options) => searches.extend([
                    (options.routes.as_ref(), Values::Routes),
                    (options.sender_transports.as_ref(), Values::RoutesOfSenders),
                    (options.sender_relayhosts.as_ref(), Values::NextHops),
                    (options.tls_levels.as_ref(), Values::TlsLevels),
                ]),
                _ => {}
            }
        }
        searches
            .extend(self.rewrites.searches().map(|search| (Some(search), Values::Replacements)));

        let mut meanings = Vec::new();
        for (search, meaning) in searches {
            let uses =
                search.is_some_and(|search| search.tables.iter().any(|name| **name == *table));
            if uses && !meanings.contains(&meaning) {
                meanings.push(meaning);
            }
        }
        meanings
    }

    /// Checks the syntax of a value in one of the tables of a `nexthop` router.
    fn route_values(&self, meaning: Values, value: &str) -> Result<(), BadValue> {
        let transports = &self.routing.transports;
        match meaning {
            Values::TlsLevels => syntax::tls_policy(syntax::port_and_level(value).1).map(drop),
            Values::NextHops => syntax::hops(value.into()).map(drop),
            Values::RoutesOfSenders if value.eq_ignore_ascii_case("dunno") => Ok(()),
            _ => match syntax::entry(value.into(), transports)? {
                (Some(Disposition::Transport(index)), _) if transports[index].command.is_some() => {
                    Ok(())
                }
                (Some(Disposition::Transport(_)) | None, hops) => syntax::hops(hops).map(drop),
                _ => Ok(()),
            },
        }
    }
}

/// Checks a value that should have from 1 to `max` addresses.
fn address_fault(key: &str, value: &str, max: usize) -> Option<String> {
    if is_plain(value) {
        return None;
    }
    let targets = targets(value.into());
    let fault = targets.iter().find_map(|target| {
        let target = target.shown();
        // `@domain` stands for the same local part in that domain.
        let whole =
            if target.starts_with('@') { format!("user{target}") } else { target.to_owned() };
        items(&whole).iter().find_map(|item| item.fault(false))
    });
    fault.or_else(|| match targets.len() {
        0 => Some(format!("{key:?} has no address; add one, or remove the line")),
        count if count > max => Some(format!("{key:?} has {count} addresses; rewriting needs one")),
        _ => None,
    })
}
