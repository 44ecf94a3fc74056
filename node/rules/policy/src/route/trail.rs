//! Follows an address through the redirections of the routers, without asking the DNS.
//!
//! The resulting [`Trail`] tells to which mailbox an address belongs. Unlike real routing, it
//! ignores copies, stops where an address leads to several others, and records the table entries
//! that name the final address.

use ppsw_mail::AddrSpec;

use super::{
    address::{Address, View},
    ask::{RouterOutcome, RouterOutput},
    notes::{Keys, TableKey},
    resolver::AddressResolver,
    router::{Action, Routes},
    target::MessageContext,
};
use crate::{dns::FixedDns, limits};

/// One address of a [`Trail`].
pub(super) struct Hop {
    pub(super) address: Address,
    /// An alias has exactly this name, so it is not reached by a suffix or a catch-all.
    pub(super) is_named: bool,
}

/// The place at which a trail ends.
pub(super) enum End {
    /// A router delivers the last address. These entries name it, with or without its suffix.
    Delivered(Vec<TableKey>),
    /// It is redirected to several addresses.
    Redirected(Vec<Address>),
    /// It is refused, discarded, or taken by no router.
    Unknown,
}

/// A chain of addresses, each of which is redirected to the next one and to no other.
pub(super) struct Trail {
    pub(super) hops: Vec<Hop>,
    pub(super) end: End,
}

impl AddressResolver<'_> {
    /// Returns the tables in which routers look for an address, up to the router that decides.
    pub(super) fn searched_tables(&self, address: &Address) -> Vec<String> {
        let keys = Keys::with_tables();
        for (index, router) in self.routes.routing.routers.iter().enumerate() {
            let whole = View { keys: Some(&keys), listing: None, ..self.unaltered(address, None) };
            let Ok(view) = self.view(index, router, whole, &mut None) else { continue };
            let has_answered = match &router.action {
                Action::Fail { .. } => true,
                Action::Redirect { .. } => is_answer(&self.redirect(router, &view, &[index])),
                Action::Aliases(mapping) => {
                    is_answer(&self.aliases(router, mapping, &view, &[index]))
                }
                Action::Manual { route, .. } => route.value(&view).is_some(),
                Action::NextHop(options) => !self.is_unlisted(options, &view),
                _ => false,
            };
            if has_answered && !router.unseen && !router.is_blind {
                break;
            }
        }
        keys.tables()
    }
}

const fn is_answer(outcome: &RouterOutcome) -> bool {
    !matches!(outcome, RouterOutcome::Decline { .. })
}

impl Routes<'_> {
    /// Returns the trail of an address. The forwarding of users is no part of it.
    pub(super) fn trail(&self, text: &str) -> Trail {
        let rewritten = self.rewrite(text).unwrap_or_default();
        let text = rewritten.as_ref().map_or(text, |it| &it.new);
        let mut next = Address::new(text, &self.definitions.options.qualify_domain);
        let mut trail = Trail { hops: Vec::new(), end: End::Unknown };
        while let Some(address) = next.take().filter(|it| it.depth() <= limits::ROUTE_DEPTH_MAX) {
            let alias_keys = Keys::default();
            match self.first_answer(&address, Some(&alias_keys)) {
                End::Redirected(mut children) if children.len() == 1 => next = children.pop(),
                end => trail.end = end,
            }
            let is_named = alias_keys
                .take_found()
                .iter()
                .any(|entry| AddrSpec::new(&entry.key).local() == address.folded);
            trail.hops.push(Hop { address, is_named });
        }
        trail
    }

    /// Returns the table entries by which an address would be delivered if no router redirected it.
    pub(super) fn mailbox_keys_ignoring_aliases(&self, address: &Address) -> Vec<TableKey> {
        match self.first_answer(address, None) {
            End::Delivered(keys) => keys,
            _ => Vec::new(),
        }
    }

    /// Returns the tables in which the aliases of a domain are looked up.
    pub(crate) fn alias_tables(&self, domain: &str) -> Vec<String> {
        let keys = Keys::with_tables();
        // Route a made-up address only to record the tables that are searched for it.
        if let Some(address) = Address::new("no.such.name", domain) {
            self.first_answer(&address, Some(&keys));
        }
        keys.tables()
    }

    /// Whether the routers take `plain`, but do not know its form `tagged`. An alias that refuses
    /// that form does know it.
    pub(super) fn is_known_only_as(&self, plain: &str, tagged: &str) -> bool {
        let is_known = |text| {
            let keys = Keys::default();
            let address = Address::new(text, &self.definitions.options.qualify_domain);
            address.is_some_and(|it| !matches!(self.answer(&it, Some(&keys), false), End::Unknown))
                || !keys.take_found().is_empty()
        };
        !is_known(tagged) && is_known(plain)
    }

    /// Asks the routers as a verification does, and returns the answer of the first that decides.
    /// `alias_keys` records the lookups of redirecting routers. If it is `None`, they are skipped.
    pub(super) fn first_answer(&self, address: &Address, alias_keys: Option<&Keys>) -> End {
        self.answer(address, alias_keys, true)
    }

    fn answer(&self, address: &Address, alias_keys: Option<&Keys>, looks_ahead: bool) -> End {
        let context = MessageContext::default();
        let no_dns = FixedDns::default();
        let mut resolver = AddressResolver::new(*self, &no_dns, &context).verifying(true);
        // No callout is made. The flag only makes routers ignore `verify-targets=#false`.
        resolver.calls_out = true;
        resolver.looks_ahead = looks_ahead;
        let mailbox_keys = Keys::default();
        let mut last_test = None;

        for (index, router) in self.routing.routers.iter().enumerate() {
            let redirects = matches!(router.action, Action::Redirect { .. } | Action::Aliases(_));
            let keys = if redirects { alias_keys } else { Some(&mailbox_keys) };
            // A `verify-only` redirection moves no mail. It only checks another address, such as
            // that of the managers of a list.
            let only_verifies = redirects && router.verify_only;
            if keys.is_none() || router.unseen || router.is_blind || only_verifies {
                continue;
            }

            let whole = View { keys, ..View::whole(self.definitions, &context, address, None) };
            let Ok(view) = resolver.view(index, router, whole, &mut last_test) else { continue };
            // Only redirections are run in full. For the other routers, it is enough to know
            // whether they would take the address. `None` means that the router declines.
            let outcome = match &router.action {
                Action::Fail { .. } | Action::Discard => return End::Unknown,
                Action::Forwarding => None,
                Action::Redirect { .. } => Some(resolver.redirect(router, &view, &[index])),
                Action::Aliases(mapping) => {
                    Some(resolver.aliases(router, mapping, &view, &[index]))
                }
                Action::Manual { route, .. } => match route.value(&view) {
                    Some(Ok(route)) if !route.is_blank() => {
                        return End::Delivered(mailbox_keys.take_found());
                    }
                    Some(Err(_)) => return End::Unknown,
                    _ => None,
                },
                Action::NextHop(options) if resolver.is_unlisted(options, &view) => None,
                Action::NextHop(options) if resolver.is_refused(options, &view) => {
                    return End::Unknown;
                }
                _ => return End::Delivered(mailbox_keys.take_found()),
            };

            match outcome {
                Some(RouterOutcome::Take(RouterOutput::Children(to))) => {
                    return End::Redirected(to);
                }
                Some(RouterOutcome::Decline { .. }) | None if !router.no_more => {}
                // A faulty entry must not make it look as if the person had left.
                Some(RouterOutcome::Defer(_)) => return End::Delivered(Vec::new()),
                _ => return End::Unknown,
            }
        }

        // Without any routers, mail waits for a policy, so no address counts as unknown.
        if self.routing.routers.is_empty() { End::Delivered(Vec::new()) } else { End::Unknown }
    }
}
