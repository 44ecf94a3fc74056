//! Applies the [relay guard](crate::language::guard) to the routers.
//!
//! [`AddressResolver::guard`] runs just before a transport gets an address. A *forecast* asks the
//! same routers and the same function before the message is accepted, but looks up no hosts.

use std::sync::Arc;

use ppsw_base::{Owner, SenderKind};
use ppsw_mail::{AddrSpec, canonical, message::Status};

use super::{
    address::{Address, View},
    ask::{RouterOutcome, RouterOutput},
    destination::Protocol,
    resolver::{AddressResolver, Forwards},
    router::{Action, Precondition, Router, Routes},
    target::{MessageContext, QueuedRecipient},
};
use crate::{
    dns::FixedDns,
    language::{
        guard::{Chosen, Evidence, Judge, Lineage, Statement, Violation},
        listing::{Listing, has_route},
        relayed::{Naming, Tested},
        slots::{NewAddress, OpenName},
    },
    limits,
    rewrite::RuleSet,
};

/// A question about the way that a stranger's mail for an address will take.
#[derive(Clone, Copy, Default)]
pub(crate) struct Forecast<'a> {
    /// The local parts that the rules or the verification have found listed.
    pub(crate) listed: &'a [String],
    /// The address has a route in its local part that nobody has vouched for.
    pub(crate) has_unchecked_route: bool,
    /// Receives the entries that the routers find.
    pub(crate) listing: Option<&'a Listing>,
    /// Ask the routers as in a verification.
    pub(crate) verifies: bool,
}

impl Forecast<'_> {
    /// Returns the first violation on the way of an address. Written addresses are not followed, so
    /// that a stranger cannot have a long list expanded with each `RCPT`.
    pub(crate) async fn violation(
        self,
        routes: Routes<'_>,
        context: &MessageContext<'_>,
        address: &str,
        lineage: Lineage,
    ) -> Option<Violation> {
        let address = Address::new(address, &routes.definitions.options.qualify_domain)?;
        let address = Address { lineage, has_unchecked_route: self.has_unchecked_route, ..address };
        let no_dns = FixedDns::default();
        let kind = Some(SenderKind::Stranger);
        let context = MessageContext { kind, is_guarded: true, awaits_filter: false, ..*context };
        let mut resolver = AddressResolver::new(routes, &no_dns, &context).verifying(self.verifies);
        resolver.is_forecast = true;
        resolver.forwards = Forwards::Always;
        resolver.listing = self.listing;
        resolver.evidence.local_parts = self.listed.to_vec();

        let mut waiting = vec![address];
        for _ in 0..limits::ROUTE_DEPTH_MAX {
            let Some(address) = waiting.pop() else { break };
            for output in resolver.outputs(&address).await {
                if let RouterOutput::Children(children) = output {
                    waiting.extend(children.into_iter().filter(Address::has_client_text));
                }
            }
        }
        resolver.violation.into_inner()
    }
}

impl AddressResolver<'_> {
    /// Whether the guard examines this mail. For a route trace, it only adds a note.
    pub(super) fn is_watched(&self, view: &View<'_>) -> bool {
        (self.is_forecast || !self.verify) && (view.context.is_guarded || view.notes.is_some())
    }

    /// Whether the guard would stop this mail.
    fn is_guarded(&self) -> bool {
        self.context.is_guarded && self.routes.definitions.guard.is_on()
    }

    /// Gives the address of a queued recipient the lineage that it had in the session.
    pub(super) fn restore_lineage(&self, recipient: &QueuedRecipient<'_>, address: &mut Address) {
        if !self.is_guarded() {
            return;
        }
        let is_by_operator = recipient.accepted.is_some_and(|it| *it.owner == Owner::Redirected);
        let judged = self.context.judged.iter().find(|it| it.address == recipient.address);
        if address.depth() > 0 {
            // The queue does not say which `one-time` router has made this address.
            if !self.routes.routing.routers.iter().any(Router::may_record_client_text) {
                address.lineage = Lineage::WRITTEN;
            }
        } else if is_by_operator {
            address.lineage = Lineage::WRITTEN;
        } else if let Some(judged) = judged {
            address.has_unchecked_route = judged.has_unchecked_route;
            address.lineage = Lineage::of_stored(judged, self.routes.definitions);
        } else {
            address.has_unchecked_route = has_route(recipient.address);
        }
    }

    /// Whether an address may be stored as a member of a `one-time` expansion, which forgets its
    /// violation.
    pub(super) fn may_record(&self, address: &Address, view: &View<'_>) -> bool {
        !(self.is_guarded() && address.lineage.violation.is_some()
            || address.has_unchecked_route && self.is_for_stranger(view))
    }

    /// Decides whether a transport may get an address. `names` are those that the router has made
    /// for it. Returns the router's outcome if it must not search for hosts.
    pub(super) fn guard(
        &self,
        router: &Router,
        view: &View<'_>,
        transport: usize,
        names: &[(Chosen, &OpenName)],
    ) -> Option<RouterOutcome> {
        let violation = self.violation_at_transport(router, view, transport, names);
        let deferral = violation.and_then(|violation| self.deferral(&violation, view));
        if deferral.is_none() && self.is_forecast {
            return Some(self.outcome_without_hosts(router, None, view, &[]));
        }
        deferral
    }

    fn violation_at_transport(
        &self,
        router: &Router,
        view: &View<'_>,
        transport: usize,
        names: &[(Chosen, &OpenName)],
    ) -> Option<Violation> {
        let transport = &self.routes.routing.transports[transport];
        // A content filter returns the message to us, so only its own host matters here.
        let leaves = !router.is_content_filter() && !transport.protocol.is_built_in();
        // Other protocols end at a mailbox or a program, which follow no route.
        let may_relay = leaves && transport.protocol == Protocol::Smtp;
        if let Some(violation) = self.violation_in_address(router, view, may_relay)
            && leaves
        {
            return Some(violation);
        }
        if !self.is_watched(view) {
            return None;
        }

        let command = transport.command.as_ref();
        let program = command.and_then(|it| it.program.value(view)?.ok()?.open_name);
        let program = program.as_ref().map(|name| (Chosen::Program, name));
        self.violation_in_names(router, view, names.iter().copied().chain(program)).or_else(|| {
            let set = transport.client.changes.as_ref()?.rewriting.as_ref().filter(|_| leaves)?;
            let lineage = self.rewritten_lineage(set, view.address);
            lineage.violation.filter(|it| it.chosen != Chosen::Recipient).map(Arc::unwrap_or_clone)
        })
    }

    /// Returns the first violation among the names that a router has made.
    pub(super) fn violation_in_names<'n>(
        &self,
        router: &Router,
        view: &View<'_>,
        names: impl IntoIterator<Item = (Chosen, &'n OpenName)>,
    ) -> Option<Violation> {
        names.into_iter().filter(|_| self.is_watched(view)).find_map(|(chosen, name)| {
            self.judged(router, view, |judge| judge.violation(chosen, name), Option::is_none)
        })
    }

    /// Returns the violation that an address has brought along. A route in its local part matters
    /// only if the next host `may_relay`.
    fn violation_in_address(
        &self,
        router: &Router,
        view: &View<'_>,
        may_relay: bool,
    ) -> Option<Violation> {
        let address = view.address;
        match address.lineage.violation.as_deref() {
            Some(Violation { chosen: Chosen::Recipient, name, accepted_by, .. }) => {
                let violation = router.statement().violation(Chosen::Recipient, name)?;
                Some(violation.accepted_by(*accepted_by))
            }
            Some(violation) => Some(violation.clone()),
            None if may_relay && address.has_unchecked_route && self.is_for_stranger(view) => {
                let judge = |judge: Judge<'_>| judge.is_known_local(&address.folded);
                if self.judged(router, view, judge, |is_known| *is_known) {
                    return None;
                }
                let maker = Statement { line: address.route_line, is_open: false };
                let blamed = if maker.line > 0 { maker } else { router.statement() };
                blamed.violation(Chosen::Route, &address.local)
            }
            None => None,
        }
    }

    /// Returns a deferral if a stranger has chosen the domain of a router's `errors-to`.
    pub(super) fn guard_errors_to(
        &self,
        router: &Router,
        view: &View<'_>,
    ) -> Option<RouterOutcome> {
        let template = router.errors_to.as_ref().filter(|_| self.is_watched(view))?;
        let new = template.value(view)?.ok()?;
        // Reports may go to the sender in any case.
        let of_sender = AddrSpec::new(view.context.sender).canonical_domain();
        let names = new.open_names.iter().filter(|name| canonical(&name.text()) != of_sender);
        let names = names.map(|name| (Chosen::ErrorsTo, name));
        self.deferral(&self.violation_in_names(router, view, names)?, view)
    }

    /// Defers an address for a violation, unless the guard does not apply to this mail.
    pub(super) fn deferral(&self, violation: &Violation, view: &View<'_>) -> Option<RouterOutcome> {
        let state = &self.routes.definitions.guard;
        // A route from the sender's address is stopped for all strangers, even at an open relay.
        if violation.chosen != Chosen::Route && !self.is_guarded() {
            if let Some(notes) = view.notes.filter(|_| state.is_on()) {
                notes.add(format!("unless the acl has found this name listed, a stranger's mail would be deferred: {violation}"));
            }
            return None;
        }
        if self.expands {
            state.record(violation);
        }
        self.violation.get_or_init(|| violation.clone());
        Some(RouterOutcome::Defer(format!("{} {violation}", Status::CONFIGURATION)))
    }

    /// Gives the address that a router has made from `new` its lineage.
    pub(super) fn descend(
        &self,
        router: &Router,
        view: &View<'_>,
        new: &NewAddress,
        child: &mut Address,
    ) {
        child.has_unchecked_route = new.adds_route && !router.is_open;
        child.route_line = router.place.line;
        if self.is_watched(view) {
            let lineage_of = |judge: Judge<'_>| judge.lineage_of(new, router.keeps_domain);
            child.lineage = self.judged(router, view, lineage_of, |it| it.violation.is_none());
        }
    }

    /// Returns the lineage that an address has after a block of rewriting rules.
    pub(super) fn rewritten_lineage(&self, set: &RuleSet, address: &Address) -> Lineage {
        let Routes { rewrites, definitions, .. } = self.routes;
        rewrites.lineage_after(set, definitions, &address.text(), &address.lineage, &self.evidence)
    }

    /// Asks a judge about a router. If the answer is not `is_good`, it asks again with the entries
    /// that the router's conditions find. Gathering those costs time, and most mail needs none.
    fn judged<T>(
        &self,
        router: &Router,
        view: &View<'_>,
        ask: impl Fn(Judge<'_>) -> T,
        is_good: impl Fn(&T) -> bool,
    ) -> T {
        let address = view.address;
        let judge = Judge {
            definitions: view.definitions,
            statement: router.statement(),
            local: &address.folded,
            domain: &address.domain,
            lineage: &address.lineage,
            evidence: &self.evidence,
        };
        let answer = ask(judge);
        if is_good(&answer) {
            return answer;
        }
        ask(Judge { evidence: &self.evidence_of(router, view), ..judge })
    }

    /// Whether a `fail` router makes an exception for the senders in a domain.
    fn is_spared(&self, domain: &str) -> bool {
        let failing = self
            .routes
            .routing
            .routers
            .iter()
            .filter(|it| matches!(it.action, Action::Fail { .. }));
        failing.flat_map(|router| &router.conditions).any(|(condition, _)| {
            matches!(condition, Precondition::Senders(list) if self.routes.definitions.admits_domain(list, false, domain))
        })
    }

    fn evidence_of<'r>(&self, router: &'r Router, view: &View<'_>) -> Evidence<'r> {
        let local_parts = self.evidence.local_parts.clone();
        let mut evidence = Evidence { local_parts, ..Evidence::default() };
        let listing = Listing::default();
        let view = View { listing: Some(&listing), notes: None, keys: None, ..*view };
        for (condition, _) in &router.conditions {
            match condition {
                // The router may be for a large provider, to which strangers must not write. So its
                // list vouches only for the domain that the address has already.
                Precondition::Domains(list)
                    if view.definitions.naming_in(list, &view.address.domain)
                        == Some(Naming::Exact) =>
                {
                    evidence.keys.push(view.address.domain.to_string());
                }
                Precondition::Senders(list) => evidence.lists.push(list),
                _ => {}
            }
            // The misses were passed on when the condition was first tested.
            let (_holds, _misses) = view.definitions.tables.watch(|| self.holds(condition, &view));
        }
        let sender = view.context.sender;
        let domain = AddrSpec::new(sender).canonical_domain().to_string();
        match view.definitions.test_of_sender(sender) {
            Some(Tested::RequiredSender) => evidence.keys.push(domain),
            None if !self.is_spared(&domain) => {}
            _ => evidence.named_sender = Some(domain),
        }
        evidence.add_findings(&listing, view.local, view.definitions);
        evidence
    }
}
