//! Asks a single router about an address.
//!
//! The router's conditions are tested first. If they hold, its action yields a [`RouterOutcome`].
//! In this module, `taken` lists the indexes of the routers that have taken the address so far.
//! A [`Misfit`] is client input that is not allowed where a template puts it. A reason may begin
//! with a status code, which [`super::reason`] splits off.
//!
//! A router *takes* an address when it redirects it or chooses its destination. Several routers can
//! take one address, because those with `unseen` take only a copy. New addresses remember these
//! routers, so that a redirection back to the same address is not repeated forever.
//!
//! The resolver calls `view` to test the conditions, and then `ask` to run the action. From there,
//! `redirect` makes new addresses, while the routers that deliver search for hosts and hand the
//! result to `outcome_for_hosts`, which builds the [`Destination`].

use std::{borrow::Cow, collections::HashSet, pin::pin, sync::Arc};

use ppsw_base::SenderKind;
use ppsw_mail::{
    AddrSpec,
    local_part::{quoted, unquoted},
};

use super::{
    ClientOptions,
    address::{Address, Ancestor, View},
    destination::{Destination, Host, LongLines, Program, Protocol, Tls},
    hosts::{HostOutcome, RouteOptions, Search},
    manual_route::ManualRoute,
    notes::Lookups,
    redirect::{Redirection, address_for_domain},
    resolver::AddressResolver,
    router::{Action, Command, NotFound, OwnHost, Precondition, Router, Routes, To, Transport},
    target::RouteResult,
};
use crate::{
    language::{
        guard::Chosen,
        list::{List, Subject},
        slots::{Argument, Misfit, NewAddress, Operand, TableName, Wording},
        template::{Template, found},
    },
    limits,
    rewrite::RuleSet,
};

/// Default reason if no router takes an address.
pub(super) const UNROUTEABLE: &str = "Unrouteable address";

/// Maximum number of new addresses that a route trace shows for a redirection.
const ROUTE_SHOWN_MAX: usize = 8;

/// The result of a router for an address.
pub(super) enum RouterOutcome {
    /// The router handles the address, by redirecting it or by giving it a final result.
    Take(RouterOutput),
    Fail(String),
    Defer(String),
    /// Like `Defer`, because a next hop that the policy names was not found.
    MissingHop {
        name: String,
        why: String,
    },
    /// The next router is asked, except after `no-more`.
    Decline {
        why: Cow<'static, str>,
        /// If no router takes the address, the sender gets this reason.
        is_for_sender: bool,
    },
    /// The next router is asked, or the one in `pass-router`.
    Pass(String),
}

impl RouterOutcome {
    /// Notes that this is the outcome of a search for the hosts of a named hop, if there is one.
    pub(super) fn for_hop(self, name: Option<&str>) -> Self {
        match (self, name) {
            (Self::Defer(why), Some(name)) => {
                Self::MissingHop { name: name.trim_end_matches('.').to_ascii_lowercase(), why }
            }
            (outcome, _) => outcome,
        }
    }
}

/// The new addresses or the final result that a router makes from an address.
pub(super) enum RouterOutput {
    Children(Vec<Address>),
    Final(RouteResult),
}

/// Describes the output of a router for a route trace. An `unseen` router takes only a copy, and
/// leaves the address to the following routers.
///
/// Typical results are `redirects a copy to a@example.org, b@example.org` and
/// `takes it for transport smtp`.
pub(super) fn describe_output(output: &RouterOutput, unseen: bool) -> String {
    let copy = if unseen { " a copy" } else { "" };
    match output {
        RouterOutput::Children(children) => {
            let shown = children.iter().take(ROUTE_SHOWN_MAX).map(Address::text);
            let hidden = children.len().saturating_sub(ROUTE_SHOWN_MAX);
            let more = if hidden > 0 { format!(" and {hidden} more") } else { String::new() };
            format!("redirects{copy} to {}{more}", shown.collect::<Vec<_>>().join(", "))
        }
        RouterOutput::Final(result) if unseen => format!("takes a copy: {result}"),
        RouterOutput::Final(result) => result.to_string(),
    }
}

/// Fails an address because a value from the client is not allowed where a template puts it.
pub(super) fn misfits(misfit: &Misfit) -> RouterOutcome {
    RouterOutcome::Fail(misfit.reason())
}

/// Fails an address with the text after `:fail:`.
pub(super) fn fails(Wording(text): Wording) -> RouterOutcome {
    RouterOutcome::Fail(if text.is_empty() { UNROUTEABLE.to_owned() } else { text })
}

/// Defers an address whose entry is `:defer:`.
fn defers(router: &Router) -> RouterOutcome {
    RouterOutcome::Defer(format!("4.3.5 the table of router {} says `:defer:`", router.name))
}

/// Returns the table that a template names. A value that does not fit names none.
fn table_name(name: &Template<TableName>, view: &View<'_>) -> Option<String> {
    Some(name.value(view)?.ok()?.0)
}

/// Whether a template names a table for which `test` holds.
fn has_table(name: &Template<TableName>, view: &View<'_>, test: impl Fn(&str) -> bool) -> bool {
    let Some(name) = table_name(name, view).filter(|name| test(name)) else { return false };
    if let Some(listing) = view.listing {
        listing.note_hit(&name, "");
    }
    true
}

pub(super) fn declines(why: &'static str) -> RouterOutcome {
    RouterOutcome::Decline { why: Cow::Borrowed(why), is_for_sender: false }
}

impl AddressResolver<'_> {
    /// Returns the address as the router at `index` sees it, or the reason why that router is
    /// skipped. `whole` still has the prefix and suffix of the local part.
    ///
    /// Neighbours often begin with the same `domains`. `last_test` keeps the index of the router
    /// that was last asked about this address, and the result of its first condition.
    pub(super) fn view<'b>(
        &self,
        index: usize,
        router: &'b Router,
        whole: View<'b>,
        last_test: &mut Option<(usize, bool)>,
    ) -> Result<View<'b>, &'b str> {
        if whole.address.skip.contains(&index) {
            return Err(if router.repeat_use {
                "it has already handled this address, or `targets-skip` names it"
            } else {
                "it has already handled this address or one of its ancestors"
            });
        }
        if self.skips_aliases
            && matches!(router.action, Action::Redirect { .. } | Action::Aliases(_))
        {
            return Err("aliases are ignored");
        }
        let view = whole.without(router.affix.as_ref());
        let view = view.ok_or("the local part lacks its prefix or suffix")?;
        if router.verify_only && !self.verify {
            return Err("only for verification");
        }
        if router.no_verify && self.verify {
            return Err("not for verification");
        }
        if self.routes.definitions.tables.has_sources() {
            return self.unmet_with_sources(router, &view).map_or(Ok(view), Err);
        }
        let Some(((first, source_text), others)) = router.conditions.split_first() else {
            return Ok(view);
        };
        let holds = match *last_test {
            Some((last, holds)) if last + 1 == index && self.repeats_domains(index) => holds,
            _ => self.holds(first, &view),
        };
        *last_test = Some((index, holds));
        if !holds {
            return Err(source_text);
        }
        for (condition, source_text) in others {
            if !self.holds(condition, &view) {
                return Err(source_text);
            }
        }
        Ok(view)
    }

    /// Whether a router begins with the same test of domains as the one before it.
    fn repeats_domains(&self, index: usize) -> bool {
        let routers = &self.routes.routing.routers;
        *routers[index].repeats_domains.get_or_init(|| {
            match [index - 1, index].map(|it| routers[it].conditions.first()) {
                [
                    Some((Precondition::Domains(before), _)),
                    Some((Precondition::Domains(list), _)),
                ] => list.always_agrees_with(before, &self.routes.definitions.lists),
                _ => false,
            }
        })
    }

    /// Evaluates one condition of a router for an address.
    pub(crate) fn holds(&self, condition: &Precondition, view: &View<'_>) -> bool {
        let tables = &self.routes.definitions.tables;
        let world = self.routes.definitions.world(view);
        match condition {
            Precondition::Domains(list) => {
                list.holds(Subject::Domain(&view.address.domain), &world)
            }
            Precondition::LocalParts(list) => {
                list.holds(view.definitions.recipient_subject(view.local), &world)
            }
            Precondition::Senders(list) => {
                list.holds(Subject::Address(view.context.sender), &world)
            }
            Precondition::Personality { negated, names } => {
                names.iter().any(|name| name == view.context.personality) != *negated
            }
            Precondition::Label { negated, names } => {
                names.iter().any(|name| name == view.context.label) != *negated
            }
            Precondition::ListApproved(wanted) => self.is_list_approved(view) == *wanted,
            Precondition::Spam(wanted) => view.context.is_spam == *wanted,
            Precondition::Fraction(one_in) => {
                view.context.id.is_some_and(|id| super::resolver::is_sampled(id, *one_in))
            }
            Precondition::Lookup { negated, text } => {
                view.definitions.look_up(text, view).is_some_and(|text| found(&text)) != *negated
            }
            Precondition::HasTable { negated, name } => {
                has_table(name, view, |name| tables.has(name)) != *negated
            }
            Precondition::HasLines { negated, name } => {
                has_table(name, view, |name| tables.len(name) > 0) != *negated
            }
            // An address without `from` is a recipient of the envelope. A content filter gets only
            // those, because aliases apply after it has returned the message.
            Precondition::AwaitsFilter => view.context.awaits_filter && view.address.from.is_none(),
            // This is the implicit condition of `bcc` routers, which copy neither the targets of
            // aliases nor our own reports, such as bounces.
            Precondition::Original => {
                view.address.from.is_none() && view.context.kind != Some(SenderKind::Notice)
            }
            Precondition::TakesReports => crate::return_path::takes_reports_at(
                view.definitions.return_paths.get(),
                view.local,
            ),
            Precondition::FromParent(parent) => {
                let Some(Ok(wanted)) = parent.value(view) else { return false };
                let wanted = wanted.text(&view.definitions.options.qualify_domain);
                view.address.parent().is_some_and(|actual| AddrSpec::new(&wanted).is_same(actual))
            }
        }
    }

    /// Whether the message may go to the members of a list.
    fn is_list_approved(&self, view: &View<'_>) -> bool {
        match view.context.kind {
            // A post is approved for one list only. A changed local part means that it came here
            // through another list, whose managers can make any address a member.
            Some(SenderKind::ListPost) => !view.address.has_changed_local_part(),
            // A stranger can choose the recipient of a bounce.
            Some(SenderKind::Notice) => false,
            // An external list program hands its posts back by SMTP.
            _ => self.routes.definitions.is_for_programs(view.context.personality),
        }
    }

    /// Asks a router whose conditions hold. `taken` must include this router already.
    pub(super) async fn ask(
        &self,
        index: usize,
        router: &Router,
        view: &View<'_>,
        taken: &[usize],
    ) -> RouterOutcome {
        match &router.action {
            Action::Fail { message } => match message.value(view) {
                Some(Ok(Wording(text))) => RouterOutcome::Fail(text),
                _ => RouterOutcome::Fail(UNROUTEABLE.to_owned()),
            },
            Action::Redirect { .. } => self.redirect(router, view, taken),
            Action::Manual { route, transport, randomize, not_found, ignore_hosts, .. } => {
                let route = match route.value(view) {
                    Some(Ok(route)) if !route.is_blank() => route,
                    Some(Err(misfit)) => return misfits(&misfit),
                    _ => return declines("a table has no such entry"),
                };
                if route.defers() {
                    return defers(router);
                }
                let hosts = Vec::from_iter(route.open_names.iter().map(|it| (Chosen::Host, it)));
                if let Some(outcome) = self.guard(router, view, *transport, &hosts) {
                    return outcome;
                }
                let route_options = RouteOptions { randomize: *randomize, not_found: *not_found };
                let search = self.search(view, *transport, ignore_hosts);
                let found = self
                    .shared_search(
                        index,
                        router,
                        &route.cache_key(),
                        pin!(search.manual(&route, route_options)),
                    )
                    .await;
                let mut outcome =
                    self.outcome_for_hosts(router, Some(*transport), view, taken, found);
                if let RouterOutcome::Take(RouterOutput::Final(RouteResult::Deliver(to))) =
                    &mut outcome
                {
                    to.has_fixed_route = route.open_names.is_empty();
                }
                outcome.for_hop(route.fixed_name())
            }
            Action::Dns(options) => {
                if let Some(outcome) = self.guard(router, view, options.transport, &[]) {
                    return outcome;
                }
                let search = self.search(view, options.transport, &options.ignore_hosts);
                let domain = &view.address.domain;
                let found = self
                    .shared_search(index, router, domain, pin!(search.by_dns(domain, options)))
                    .await;
                self.outcome_for_hosts(router, Some(options.transport), view, taken, found)
            }
            Action::Aliases(mapping) => self.aliases(router, mapping, view, taken),
            // Boxed, so that routing without this router does not pay for the size of its future.
            Action::NextHop(options) => {
                Box::pin(self.next_hop((index, router), options, view, taken)).await
            }
            Action::Discard => self.discarded(router, view),
            Action::Forwarding => match self.forwarding_of(view) {
                Some(forwarding) => Box::pin(self.forward(forwarding, view, taken)).await,
                None => declines("no user has chosen a forwarding for it"),
            },
            // This router is only for verification, so it needs no destination.
            Action::Accept { transport: None } => {
                self.outcome_without_hosts(router, None, view, taken)
            }
            Action::Accept { transport: Some(transport) } => {
                if let Some(outcome) = self.guard(router, view, *transport, &[]) {
                    return outcome;
                }
                let found = self.hosts_of_transport(*transport, view).await;
                let hosts = self.routes.routing.transports[*transport].hosts.as_ref();
                self.outcome_for_hosts(router, Some(*transport), view, taken, found)
                    .for_hop(hosts.and_then(ManualRoute::fixed_name))
            }
        }
    }

    /// Resolves the option `hosts` of the transport with this index. Without it, the list is empty.
    async fn hosts_of_transport(&self, transport: usize, view: &View<'_>) -> HostOutcome {
        let Some(hosts) = &self.routes.routing.transports[transport].hosts else {
            return HostOutcome::Hosts(Vec::new());
        };
        let no_ignored_hosts = List::default();
        let route_options = RouteOptions { randomize: true, not_found: NotFound::Defer };
        self.search(view, transport, &no_ignored_hosts).manual(hosts, route_options).await
    }

    /// Prepares a search for the hosts of the transport with this index.
    pub(super) fn search<'b>(
        &'b self,
        view: &View<'b>,
        transport: usize,
        ignored: &'b List,
    ) -> Search<'b> {
        Search {
            definitions: self.routes.definitions,
            lookups: Lookups { dns: self.dns, notes: view.notes },
            transport: &self.routes.routing.transports[transport],
            ignore_hosts: ignored,
        }
    }

    /// Returns what a redirection makes of an address, or `None` if a table or an entry is missing.
    fn redirection(&self, to: &To, view: &View<'_>) -> Option<Result<Redirection, Misfit>> {
        match to {
            To::Text(template) => template.value(view),
            To::Lines(name) => {
                let name = table_name(name, view)?;
                self.routes.definitions.tables.need_whole(&name);
                let lines = self.routes.definitions.tables.lines(&name);
                if let Some(notes) = view.notes {
                    let found = lines
                        .map_or_else(|| "no such table".into(), |l| format!("{} lines", l.len()));
                    notes.add(format!("{name}: {found}"));
                }
                lines.map(Redirection::of_lines)
            }
        }
    }

    /// Asks a `redirect` router.
    pub(super) fn redirect(
        &self,
        router: &Router,
        view: &View<'_>,
        taken: &[usize],
    ) -> RouterOutcome {
        let Action::Redirect { ref to, allow_fail, .. } = router.action else {
            return declines("it is not a redirection");
        };
        match self.redirection(to, view) {
            None => declines("a table has no such entry"),
            Some(Err(misfit)) => misfits(&misfit),
            Some(Ok(Redirection::Addresses(new))) => {
                if let To::Text(to) = to
                    && new.iter().any(|address| address.local.contains('@'))
                    && let Some(value) = address_for_domain(to, view)
                {
                    let name = &router.name;
                    return RouterOutcome::Defer(format!(
                        "router {name} expected a domain in its table, but found {value:?}"
                    ));
                }
                self.redirect_to_addresses(router, view, taken, &new)
            }
            Some(Ok(Redirection::Blackhole)) => self.discarded(router, view),
            Some(Ok(Redirection::Defer)) => defers(router),
            Some(Ok(Redirection::Fail(text))) if allow_fail => fails(text),
            Some(Ok(Redirection::Fail(_) | Redirection::Forbidden(_))) => {
                // The entry has something that this router does not allow, such as a pipe or a
                // file. The mistake is in our table, so the mail waits until it is corrected.
                RouterOutcome::Defer(format!("bad item in the data of router {}", router.name))
            }
        }
    }

    /// Replaces an address by those of a redirection, after qualifying and rewriting each. For a
    /// `one-time` router during a delivery, returns them as an expansion for the caller to record.
    fn redirect_to_addresses(
        &self,
        router: &Router,
        view: &View<'_>,
        taken: &[usize],
        addresses: &[NewAddress],
    ) -> RouterOutcome {
        let name = &router.name;
        let is_list = matches!(router.action, Action::Redirect { to: To::Lines(_), .. });
        let checks_ancestor =
            matches!(router.action, Action::Redirect { check_ancestor: true, .. });
        let default_domain = self.domain_of_targets(router, view);
        let from = view.address.ancestor(taken);

        let mut children = Vec::new();
        let mut members = HashSet::new();
        for new in addresses {
            let text = self.with_suffix(router, view, new.text(default_domain));
            if text.len() > limits::ROUTE_ADDRESS_BYTES_MAX {
                let max = limits::ROUTE_ADDRESS_BYTES_MAX;
                return RouterOutcome::Defer(format!(
                    "router {name} makes an address of more than {max} bytes: probably a loop"
                ));
            }
            let Some(mut child) = Address::new(&text, default_domain) else {
                return RouterOutcome::Defer(format!("{text:?} in the data of router {name}"));
            };
            self.descend(router, view, new, &mut child);
            let mut child = match self.rewritten(child, view) {
                Ok(child) => child,
                // The other members must not lose their mail, and an administrator can correct this.
                Err(misfit) if is_list => return RouterOutcome::Defer(misfit.to_string()),
                Err(misfit) => return misfits(&misfit),
            };

            // Two spellings of a member are one entry of the table.
            if is_list && !members.insert(child.key()) {
                continue;
            }
            // If `a` redirects to `b` and `b` back to `a`, `check-ancestor` replaces that second
            // `a` by `b`. As its own child, `b` then skips this router, so that a later one can
            // deliver to its mailbox.
            if checks_ancestor && view.address.has_ancestor(&child) {
                child = view.address.without_history(None);
            }
            children.push(self.target(router, child, &from));
            if children.len() > limits::ROUTE_CHILDREN_MAX {
                let max = limits::ROUTE_CHILDREN_MAX;
                return RouterOutcome::Defer(format!(
                    "5.2.4 more than {max} addresses in router {name}"
                ));
            }
        }
        self.outcome_for_children(router, view, children)
    }

    /// Passes on the new addresses of a redirection, to be either routed or recorded.
    fn outcome_for_children(
        &self,
        router: &Router,
        view: &View<'_>,
        children: Vec<Address>,
    ) -> RouterOutcome {
        if children.is_empty() {
            return declines("the entry is empty");
        }
        // During a delivery, the addresses from a `one-time` router are stored with the message
        // before they are routed, so that later attempts see the same members even if the list
        // changes. Verifications and traces have no message to store them with, and simply go on.
        let is_recorded = self.expands
            && router.expands_once()
            && children.iter().all(|child| self.may_record(child, view));
        if !is_recorded {
            return RouterOutcome::Take(RouterOutput::Children(children));
        }
        let texts = children.iter().map(Address::text).collect();
        RouterOutcome::Take(RouterOutput::Final(RouteResult::Expand(texts)))
    }

    /// Applies `keep-suffix` to a new address in a user domain. Another site may not know suffixes,
    /// and would refuse the mail.
    fn with_suffix(&self, router: &Router, view: &View<'_>, address: String) -> String {
        let keeps_suffix = matches!(router.action, Action::Redirect { keeps_suffix: true, .. });
        let spec = AddrSpec::new(&address);
        if !keeps_suffix || !self.routes.is_user_domain(&spec.canonical_domain()) {
            return address;
        }
        // A client could otherwise put a route into the local part.
        if !view.suffix.chars().all(|c| c.is_ascii_alphanumeric() || "+-_=.".contains(c)) {
            return address;
        }
        let local = [&*unquoted(spec.local()), view.suffix].concat();
        let tagged = format!("{}@{}", quoted(&local), spec.domain());
        // Some addresses, such as those of lists, take no suffix.
        if self.looks_ahead && self.routes.is_known_only_as(&address, &tagged) {
            return address;
        }
        tagged
    }

    /// Returns the domain that a router gives to new addresses which have none.
    pub(super) fn domain_of_targets<'b>(&self, router: &Router, view: &View<'b>) -> &'b str {
        if router.keeps_domain {
            &view.address.domain
        } else {
            &view.definitions.options.qualify_domain
        }
    }

    /// Gives a new address of a router its history, which determines the routers that it skips.
    pub(super) fn target(&self, router: &Router, new: Address, from: &Arc<Ancestor>) -> Address {
        let mut target = new.child_of(from, &self.routes.routing.routers);
        let Some(skipped) = router.targets_skip else { return target };

        // `targets-skip` applies only to new addresses that meet this router's `domains` condition.
        let view = View { listing: None, ..self.unaltered(&target, None) };
        let matches_domains = router.conditions.iter().all(|(condition, _)| {
            !matches!(condition, Precondition::Domains(_)) || self.holds(condition, &view)
        });
        if matches_domains && !target.skip.contains(&skipped) {
            target.skip.push(skipped);
        }
        target
    }

    /// Applies the rewriting rules for recipients to a new address.
    pub(super) fn rewritten(&self, address: Address, view: &View<'_>) -> Result<Address, Misfit> {
        let rewriting = self.routes.rewrite(&address.text())?;
        let default_domain = &self.routes.definitions.options.qualify_domain;
        let Some(mut new) = rewriting.and_then(|it| Address::new(&it.new, default_domain)) else {
            return Ok(address);
        };
        new.has_unchecked_route = address.has_unchecked_route;
        new.route_line = address.route_line;
        if self.is_watched(view) {
            new.lineage = self.rewritten_lineage(&RuleSet::default(), &address);
        }
        Ok(new)
    }

    /// Turns the result of a search for hosts into the outcome of the router.
    pub(super) fn outcome_for_hosts(
        &self,
        router: &Router,
        transport: Option<usize>,
        view: &View<'_>,
        taken: &[usize],
        found: HostOutcome,
    ) -> RouterOutcome {
        match found {
            HostOutcome::Hosts(hosts) => match self.destination(router, transport, view, hosts) {
                Ok(Some(to)) => {
                    RouterOutcome::Take(RouterOutput::Final(RouteResult::Deliver(Box::new(to))))
                }
                Ok(None) => RouterOutcome::Defer(format!(
                    "5.3.5 a table has no entry for the command of router {}",
                    router.name
                )),
                Err(misfit) => misfits(&misfit),
            },
            // Widening completes an abbreviated domain. The sender of the message would stay
            // abbreviated, so no other host could reply to it.
            HostOutcome::Widened(_) if self.is_sender && view.address.from.is_none() => {
                declines("the domain of a sender is not widened")
            }
            HostOutcome::Widened(domain) => {
                let routers = &self.routes.routing.routers;
                let from = view.address.ancestor(taken);
                let child = view.address.without_history(Some(&domain)).child_of(&from, routers);
                RouterOutcome::Take(RouterOutput::Children(vec![child]))
            }
            HostOutcome::Own(why) => match router.own_host {
                OwnHost::Defer => RouterOutcome::Defer(why),
                OwnHost::Fail => RouterOutcome::Fail(why),
                OwnHost::Pass => RouterOutcome::Pass(why),
            },
            HostOutcome::NotFound(why) => {
                RouterOutcome::Decline { why: why.into(), is_for_sender: false }
            }
            HostOutcome::NoMailHost(why) => {
                RouterOutcome::Decline { why: why.into(), is_for_sender: true }
            }
            HostOutcome::Fail(why) => RouterOutcome::Fail(why),
            HostOutcome::Defer(why) => RouterOutcome::Defer(why),
            HostOutcome::TemporaryFailure(why) if router.pass_on_timeout => {
                RouterOutcome::Pass(why)
            }
            HostOutcome::TemporaryFailure(why) => RouterOutcome::Defer(why),
            HostOutcome::Pass(why) => RouterOutcome::Pass(why),
        }
    }

    /// Takes an address whose destination needs no search for hosts.
    pub(super) fn outcome_without_hosts(
        &self,
        router: &Router,
        transport: Option<usize>,
        view: &View<'_>,
        taken: &[usize],
    ) -> RouterOutcome {
        self.outcome_for_hosts(router, transport, view, taken, HostOutcome::Hosts(Vec::new()))
    }

    /// Takes an address in order to drop its mail.
    pub(super) fn discarded(&self, router: &Router, view: &View<'_>) -> RouterOutcome {
        let mut outcome = self.outcome_without_hosts(router, None, view, &[]);
        if let RouterOutcome::Take(RouterOutput::Final(RouteResult::Deliver(to))) = &mut outcome {
            to.protocol = Protocol::Discard;
            to.transport = "discard".to_owned();
        }
        outcome
    }

    /// Whether the message comes from an untrusted client. A verification does not know yet who sends
    /// the message, and must not refuse our own clients.
    pub(super) fn is_for_stranger(&self, view: &View<'_>) -> bool {
        view.context.kind.map_or(!self.verify, |it| it == SenderKind::Stranger)
    }

    /// Checks that a transport can make its changes for an address.
    fn check_changes(&self, transport: &Transport, view: &View<'_>) -> Result<(), Misfit> {
        self.need_own_domains(view);
        if let Some(changes) = &transport.client.changes {
            self.need_tables_of(changes, view);
        }
        if let Some(set) = transport.client.changes.as_ref().and_then(|it| it.rewriting.as_ref()) {
            let Routes { rewrites, definitions, .. } = self.routes;
            // The transport rewrites the recipient when it sends the message, but there a misfit
            // would just leave the address unchanged. We try the rules now in order to fail the
            // address instead, and have no use for their result.
            rewrites.apply_to_recipient(set, definitions, &view.address.text())?;
        }
        Ok(())
    }

    /// Creates the destination. Returns `None` if a table has no entry for the transport's command.
    fn destination(
        &self,
        router: &Router,
        transport: Option<usize>,
        view: &View<'_>,
        hosts: Vec<Host>,
    ) -> Result<Option<Destination>, Misfit> {
        let transport = transport.and_then(|index| self.routes.routing.transports.get(index));
        // A content filter returns the message to us. The address is checked when it is routed
        // again, to its real destination.
        if let Some(transport) = transport
            && !router.is_content_filter()
        {
            self.check_changes(transport, view)?;
        }

        let mut program = None;
        if let Some(command) = transport.and_then(|transport| transport.command.as_ref()) {
            let Some(words) = command_words(command, view) else { return Ok(None) };
            program = Some(program_of(command, words?, view));
        }

        let client = client_options(router, transport);
        let mut hosts = client.socket.as_deref().map_or(hosts, |path| vec![Host::of_socket(path)]);
        if let Some(patterns) = &client.tls_match {
            for host in &mut hosts {
                host.require_names(patterns, &view.address.domain);
            }
        }

        Ok(Some(Destination {
            router: router.name.clone(),
            transport: transport.map_or_else(String::new, |transport| transport.name.clone()),
            protocol: transport.map_or(Protocol::Smtp, |transport| transport.protocol),
            hosts,
            has_fixed_route: false,
            strip_nul: transport.is_some_and(|transport| transport.strip_nul),
            tls: transport.map_or_else(Tls::default, |transport| transport.tls),
            client,
            program,
        }))
    }
}

/// Returns a transport's options for the SMTP client, adjusted if the router feeds a filter.
fn client_options(router: &Router, transport: Option<&Transport>) -> ClientOptions {
    let mut client = transport.map(|transport| transport.client.clone()).unwrap_or_default();
    if router.is_content_filter() {
        client.is_content_filter = true;
        // These belong to the delivery after the filter.
        client.changes = None;
        client.long_lines = LongLines::Send;
        // A filter has few processes, and an idle connection would occupy one.
        client.connection_max_messages = 1;
    }
    client
}

/// Returns the program and its arguments, or `None` if a table entry is missing.
fn command_words(command: &Command, view: &View<'_>) -> Option<Result<Vec<String>, Misfit>> {
    let mut words = vec![command.program.value(view)?.map(|program| program.path)];
    for argument in &command.arguments {
        words.push(argument.value(view)?.map(|Argument(word)| word));
    }
    for operand in &command.operands {
        words.push(operand.value(view)?.map(|Operand(word)| word));
    }
    Some(words.into_iter().collect())
}

/// Creates the command for an address. Its environment describes the address, with the variable
/// names of Exim.
fn program_of(command: &Command, words: Vec<String>, view: &View<'_>) -> Program {
    let address = view.address;
    Program {
        words,
        user: command.user.clone(),
        via: command.via.clone(),
        timeout: command.timeout,
        max_output: command.max_output,
        return_fail_output: command.return_fail_output,
        temp_errors: command.temp_errors.clone(),
        prefix: command.prefix.clone(),
        suffix: command.suffix.clone(),
        environment: vec![
            ("LOCAL_PART", view.local.to_owned()),
            ("LOCAL_PART_PREFIX", view.prefix.to_owned()),
            ("LOCAL_PART_SUFFIX", view.suffix.to_owned()),
            ("DOMAIN", address.domain.to_string()),
            ("RECIPIENT", address.text()),
            ("QUALIFY_DOMAIN", view.definitions.options.qualify_domain.clone()),
        ],
    }
}
