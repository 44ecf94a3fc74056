//! Finds the routers that may take an address in any domain.
//!
//! A rule that accepts all verified recipients is safe only if every router that delivers is
//! *confined*: its condition `domains`, or the keys of its table, list the domains that it takes.
//! Examples cannot show that, so a router counts as confined only if its form proves it.

use crate::{
    configuration::Configuration,
    language::template::{Key, Piece, Placeholder, Template},
    route::router::{Action, Precondition, Prefix, Router, Suffix},
};

impl Configuration {
    pub(super) fn unconfined_routers(&self) -> impl Iterator<Item = &Router> {
        let verifying =
            self.routing.routers.iter().filter(|router| !router.no_verify && !router.is_open);
        verifying.filter(|router| !self.is_confined(router))
    }

    /// Returns the routers that pass any local part to a transport whose program it names.
    pub(super) fn routers_to_any_program(&self) -> impl Iterator<Item = &Router> {
        self.routing.routers.iter().filter(|router| {
            let Action::Accept { transport: Some(transport), .. } = router.action else {
                return false;
            };
            let Some(command) = &self.routing.transports[transport].command else { return false };
            let lists_names = router.conditions.iter().any(|(condition, _)| {
                matches!(
                    condition,
                    Precondition::LocalParts(_)
                        | Precondition::Lookup { negated: false, .. }
                        | Precondition::HasTable { negated: false, .. }
                        | Precondition::HasLines { negated: false, .. }
                        | Precondition::FromParent(_)
                )
            });
            let is_named_by_client = command.program.pieces().iter().any(|piece| match piece {
                Piece::Placeholder(Placeholder::LocalPart | Placeholder::Address) => !lists_names,
                Piece::Placeholder(Placeholder::Domain) => false,
                Piece::Placeholder(Placeholder::Prefix | Placeholder::Suffix) => {
                    has_open_affix(router)
                }
                Piece::Placeholder(other) => !other.facts().is_empty(),
                _ => false,
            });
            is_named_by_client && !router.is_open && !router.verify_only
        })
    }

    fn is_confined(&self, router: &Router) -> bool {
        let is_listed = router.conditions.iter().any(|(condition, _)| match condition {
            // The search for open relays tries the patterns of this list.
            Precondition::Domains(_) => true,
            Precondition::Lookup { negated: false, text } => self.needs_listed_domain(text),
            Precondition::HasTable { negated: false, name }
            | Precondition::HasLines { negated: false, name } => name.uses(Placeholder::Domain),
            // Such a router never takes a recipient while it is verified.
            Precondition::FromParent(_) | Precondition::AwaitsFilter => true,
            _ => false,
        });
        is_listed
            || match &router.action {
                Action::Manual { route, .. } => self.needs_listed_domain(route),
                Action::NextHop(options) => {
                    let mut tables = options.routes.iter().flat_map(|search| &search.tables);
                    options.tables_only
                        && options.sender_transports.is_none()
                        && tables.all(|table| !self.tables().is_patterns(table))
                }
                Action::Dns(_) | Action::Accept { .. } => false,
                // These pass no mail to the domain that the client has written.
                Action::Redirect { .. }
                | Action::Aliases(_)
                | Action::Forwarding
                | Action::Discard
                | Action::Fail { .. } => true,
            }
    }

    /// Whether a template has a value only if the recipient or its domain is a key of a plain table.
    fn needs_listed_domain<M>(&self, template: &Template<M>) -> bool {
        let uses_domain = template.uses(Placeholder::Domain) || template.uses(Placeholder::Address);
        let uses = template.table_uses();
        let is_by_domain = |(table, key): &(&str, Key)| {
            let is_keyed = match key {
                Key::Placeholder(key) => matches!(key, Placeholder::Domain | Placeholder::Address),
                Key::Search(_) | Key::Other => uses_domain,
            };
            is_keyed && !self.tables().is_patterns(table)
        };
        // The domain may also select the table, as in `{table:domains/{domain}/routes:{local_part}}`.
        uses.iter().any(is_by_domain) || (uses.is_empty() && uses_domain)
    }
}

/// Whether a router removes a prefix or a suffix that the policy has not written out.
fn has_open_affix(router: &Router) -> bool {
    router.affix.as_ref().is_some_and(|affix| {
        affix.prefixes.iter().any(|it| !matches!(it, Prefix::Exact(_)))
            || affix.suffixes.iter().any(|it| !matches!(it, Suffix::Exact(_)))
    })
}
