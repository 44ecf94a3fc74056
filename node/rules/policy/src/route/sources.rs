//! Defers an address whose route depends on a table that its source has not filled yet, and decides
//! which other misses could turn a failure into a delivery.

use ppsw_base::SenderKind;
use ppsw_mail::{AddrSpec, canonical, message::Status};

use super::{
    address::{Address, View},
    ask::RouterOutput,
    destination::Changes,
    resolver::{AddressResolver, StepResult},
    router::{Action, Router, Routes},
    target::{RouteResult, TriedRouter},
};
use crate::{language::list::Subject, rewrite::AddressPlace, tables::Misses};

impl Routes<'_> {
    /// Returns the position of the first router that finds hosts in a table.
    #[must_use]
    pub fn first_router_with_hosts_in(self, table: &str) -> Option<usize> {
        let table = table.strip_prefix("tables/").unwrap_or(table);
        self.routing.routers.iter().position(|router| match &router.action {
            Action::Manual { route, .. } => route.table_names().contains(&table),
            Action::NextHop(it) => {
                let searches =
                    [&it.routes, &it.sender_transports, &it.sender_relayhosts, &it.tls_levels];
                let mut names = searches.into_iter().flatten().flat_map(|search| &search.tables);
                names.any(|name| **name == *table)
            }
            _ => false,
        })
    }
}

impl AddressResolver<'_> {
    /// Asks the routers about an address, and passes on the misses that could change the results.
    pub(super) async fn step_with_sources(
        &self,
        address: &Address,
        tried: Option<&mut Vec<TriedRouter>>,
    ) -> Vec<StepResult> {
        let tables = &self.routes.definitions.tables;
        let (results, misses) =
            tables.watch_async(Box::pin(self.ask_routers(address, tried))).await;
        let fails = results.iter().any(StepResult::is_failure);
        let awaited = if fails { misses.against_refusal() } else { misses.unknown() };
        if let Some(awaited) = awaited {
            misses.pass_on();
            // An address that is valid by the other tables counts like one whose DNS fails, so
            // that the mail of the site's own clients can wait in the queue.
            let status =
                if self.verify && !fails { Status::DIRECTORY } else { Status::CONFIGURATION };
            let result = RouteResult::Defer(awaited.to_string());
            return vec![StepResult::unrouted(address, result, status)];
        }

        // An address that is delivered has no part in the failure of another recipient.
        let redirects = results.iter().any(|it| matches!(it.output, RouterOutput::Children(_)));
        if fails || redirects || !self.expands {
            misses.pass_on();
        }
        results
    }

    /// Returns the text of the first condition of a router that does not hold. A condition that is
    /// certainly false makes the misses of the others irrelevant.
    pub(super) fn unmet_with_sources<'b>(
        &self,
        router: &'b Router,
        view: &View<'_>,
    ) -> Option<&'b str> {
        let tables = &self.routes.definitions.tables;
        let mut unmet = None;
        let mut open = Misses::default();
        for (condition, source_text) in &router.conditions {
            // The later conditions are tested only for their misses, so they record no entries.
            let later = View { listing: None, keys: None, notes: None, ..*view };
            let view = if unmet.is_some() { &later } else { view };
            let (holds, misses) = tables.watch(|| self.holds(condition, view));
            if !holds {
                unmet = unmet.or(Some(&**source_text));
                if misses.is_empty() {
                    return unmet;
                }
            }
            open.add(misses);
        }
        // No key could make this router save the address.
        if unmet.is_some() && matches!(router.action, Action::Fail { .. }) {
            open = open.only_unknown();
        }
        open.pass_on();
        unmet
    }

    /// Makes the route of a message depend on the tables in which its transport looks when it sends.
    pub(super) fn need_tables_of(&self, changes: &Changes, view: &View<'_>) {
        let Routes { rewrites, definitions, .. } = self.routes;
        let tables = &definitions.tables;
        if !self.expands || !tables.awaits_any() {
            return;
        }
        // The header is not known here, so any key of these tables may be needed.
        let searches = changes.header_checks.iter().chain(&changes.disclaimers);
        searches.flat_map(|search| &search.tables).for_each(|table| tables.need_whole(table));
        if let Some(set) = &changes.rewriting {
            rewrites.header_tables(set).into_iter().for_each(|table| tables.need_whole(table));
            rewrites.apply_set(set, definitions, view.context.sender, AddressPlace::EnvelopeSender);
        }
    }

    /// Makes the route of forwarded mail depend on `own_domains`, which decides about SRS.
    pub(super) fn need_own_domains(&self, view: &View<'_>) {
        let definitions = self.routes.definitions;
        let tables = &definitions.tables;
        if !self.expands || !tables.awaits_any() || definitions.options.srs_domain.is_none() {
            return;
        }
        let context = view.context;
        // One of our own clients may be forwarding the message itself.
        let may_be_forwarded = view.address.from.is_some()
            || matches!(context.kind, Some(SenderKind::RelayHost | SenderKind::User));
        if !may_be_forwarded || context.sender.is_empty() {
            return;
        }

        let own_domains = &definitions.option_lists.own_domains;
        let sender_domain = canonical(AddrSpec::new(context.sender).domain());
        let mut open = Misses::default();
        for domain in [&*sender_domain, view.address.domain.as_str()] {
            let (is_own, misses) =
                tables.watch(|| definitions.holds(own_domains, Subject::Domain(domain)));
            // Mail from or to our domains needs no SRS.
            if is_own && misses.unknown().is_none() {
                return;
            }
            open.add(misses);
        }
        open.only_unknown().pass_on();
    }

    /// Whether addresses may share the result of a search. Only the first would see its misses.
    pub(super) fn shares_lookups(&self) -> bool {
        !self.routes.definitions.tables.awaits_any()
    }
}
