//! The resolver, which follows an address through the routers.
//!
//! One *step* asks the routers about one address, in order, until one of them takes it. The result
//! is either final or a set of new addresses. The resolver follows those breadth first, and routes
//! the addresses of each level in parallel.
//!
//! A router that does not take an address either *declines* it, which leads to the next router, or
//! *passes* it, which may jump to the one that `pass-router` names. A router with `unseen` takes
//! only a *copy*, and the address itself goes on. A *blind* copy is one that the sender must not
//! learn about.
//!
//! The two central functions are `step`, which walks through the routers, and `resolve`, which
//! repeats it for each level and collects the [`Target`]s. `verify` is the cheaper counterpart of
//! `resolve` for SMTP sessions, and follows only a single chain of addresses. The work of an
//! individual router is in [`super::ask`].

use std::{
    collections::{HashMap, HashSet},
    future::Future,
    pin::{Pin, pin},
    sync::{Arc, Mutex, OnceLock},
};

use ppsw_base::{MessageId, MutexExt as _};
use ppsw_mail::message::Status;
use sha2::{Digest, Sha256};
use tokio::{
    sync::{OnceCell, Semaphore},
    time::{Instant, timeout_at},
};

use super::{
    address::{Address, View},
    ask::{RouterOutcome, RouterOutput, UNROUTEABLE, describe_output},
    hosts::HostOutcome,
    notes::Notes,
    reason::status_of,
    router::{Action, Router, Routes},
    target::{
        MessageContext, QueuedRecipient, Reached, RouteResult, Target, TraceStep, TriedRouter,
        Verified,
    },
    trace::RouteTrace,
};
use crate::{
    dns::{Dns, concurrently},
    language::{
        guard::{Evidence, Violation},
        listing::Listing,
    },
    limits,
    rewrite::AddressForm,
};

/// Maximum number of addresses of one message that are routed in parallel. Each may wait for the
/// DNS. With this limit, a list with 50,000 members in as many domains, each of which takes 100 ms,
/// is routed in less than three minutes, while the load on the DNS resolver stays bounded.
pub(crate) const ROUTE_CONCURRENT: usize = 32;

/// Reason for all addresses while a node has no policy.
const NO_ROUTERS: &str = "the policy has no routers yet";

/// Reason for an address while the policy waits for its first user.
const USERS_AWAITED: &str = "the policy has no users yet";

/// The resolver, with the state that the recipients of one message share.
pub(crate) struct AddressResolver<'a> {
    pub(super) routes: Routes<'a>,
    pub(super) dns: &'a dyn Dns,
    pub(super) context: &'a MessageContext<'a>,
    /// The address is only being verified, as during an SMTP session.
    pub(super) verify: bool,
    /// A callout follows the verification, so it must find the final address and its hosts.
    pub(super) calls_out: bool,
    /// `keep-suffix` may ask the routers about its new address. This is off while they answer.
    pub(super) looks_ahead: bool,
    pub(super) skips_aliases: bool,
    /// The address to verify is a sender.
    pub(super) is_sender: bool,
    /// Set for deliveries: stop at an expansion that must be recorded, and begin each reason with
    /// its status code.
    pub(super) expands: bool,
    pub(super) forwards: Forwards,
    /// Addresses that are not routed by then are deferred.
    pub(super) deadline: Option<Instant>,
    /// Records whether the routers find the address in a table or list.
    pub(super) listing: Option<&'a Listing>,
    /// Only the relay guard is asking, so no host is looked up.
    pub(super) is_forecast: bool,
    /// The local parts that the session has found listed for the recipients.
    pub(super) evidence: Evidence<'a>,
    /// The first violation for which an address was deferred.
    pub(super) violation: OnceLock<Violation>,
    /// Hosts that were found, by router and by domain or route.
    hosts: LookupCache<(usize, String), HostOutcome>,
    /// For each address from `errors-to`, the reason why it cannot be routed, if there is one.
    errors_to_faults: LookupCache<String, Option<String>>,
    /// Limits the parallel work for one message.
    permits: Semaphore,
}

/// Whether a resolver follows the forwarding that users have chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwards {
    Never,
    UnlessLooping,
    /// Forwarding is followed without a check for loops. That check itself uses this mode.
    Always,
}

/// A cache in which concurrent callers share one lookup.
struct LookupCache<K, V>(Mutex<HashMap<K, Arc<OnceCell<V>>>>);

/// The result of a step for an address, or for one of its copies.
pub(super) struct StepResult {
    /// Index of the router that made this copy. `None` for the address itself.
    copy_router: Option<usize>,
    errors_to: Option<Arc<str>>,
    pub(super) output: RouterOutput,
    /// Status code of the reason, if the address cannot be delivered.
    status: Status,
    /// See [`Target::missing_hop`].
    missing_hop: Option<String>,
}

impl StepResult {
    /// Returns a final result that does not come from a router.
    pub(super) fn unrouted(address: &Address, result: RouteResult, status: Status) -> Self {
        let output = RouterOutput::Final(result);
        let errors_to = address.errors_to.clone();
        Self { copy_router: None, errors_to, output, status, missing_hop: None }
    }

    pub(super) const fn is_failure(&self) -> bool {
        matches!(self.output, RouterOutput::Final(RouteResult::Fail(_)))
    }

    /// Defers an address that was not routed before the deadline.
    fn timed_out(address: &Address) -> Self {
        let result = RouteResult::Defer("the DNS has not answered yet".to_owned());
        Self::unrouted(address, result, Status::DIRECTORY)
    }
}

/// An address after its step.
struct RoutedAddress {
    address: Address,
    results: Vec<StepResult>,
    /// The routers that were tried, if a trace is kept.
    tried: Option<Vec<TriedRouter>>,
}

/// The findings about an address from the routers that declined it.
#[derive(Default)]
struct DeclineReasons {
    /// The last reason that was meant for the sender, with its status code.
    for_sender: Option<(String, Status)>,
    /// The status code from the last `dnslookup` router.
    dns_status: Option<Status>,
}

impl<'a> AddressResolver<'a> {
    pub(crate) fn new(
        routes: Routes<'a>,
        dns: &'a dyn Dns,
        context: &'a MessageContext<'a>,
    ) -> Self {
        Self {
            routes,
            dns,
            context,
            verify: false,
            calls_out: false,
            looks_ahead: true,
            skips_aliases: false,
            is_sender: false,
            expands: false,
            forwards: Forwards::UnlessLooping,
            deadline: None,
            listing: None,
            is_forecast: false,
            evidence: Evidence::of_stored(context.judged),
            violation: OnceLock::new(),
            hosts: LookupCache::default(),
            errors_to_faults: LookupCache::default(),
            permits: Semaphore::new(ROUTE_CONCURRENT),
        }
    }

    pub(super) fn verifying(self, verify: bool) -> Self {
        Self { verify, ..self }
    }

    /// Whether this is a verification that accepts the router's entry without checking its targets.
    ///
    /// The option `verify-targets=#false` asks for this. A callout overrides it, because it needs
    /// the final address and a host to ask.
    pub(super) const fn trusts(&self, router: &Router) -> bool {
        self.verify && !self.calls_out && !router.verifies_targets
    }

    /// Prepares the resolver for queued mail. See the field `expands`.
    pub(super) fn for_delivery(self) -> Self {
        Self { expands: true, ..self }
    }

    /// Records in `listing` whether routers find an address in a table or list.
    pub(super) fn with_listing(self, listing: &'a Listing) -> Self {
        Self { listing: Some(listing), ..self }
    }

    /// Returns what the routers make of one address, including copies.
    pub(super) async fn outputs(&self, address: &Address) -> Vec<RouterOutput> {
        let mut results = self.step(address, None).await;
        // A forecast refuses the recipient, who must not suffer for a blind copy.
        results.retain(|it| {
            !self.is_forecast || self.blind_router_of(address, it.copy_router).is_none()
        });
        results.into_iter().map(|result| result.output).collect()
    }

    /// Returns the final addresses of a recipient, which must have been rewritten already.
    pub(super) async fn route(&self, recipient: &QueuedRecipient<'_>) -> Vec<Target> {
        self.resolve(recipient, None).await
    }

    /// Rewrites and routes an address, and returns its targets with a route trace.
    pub(super) async fn explain(&self, address: &str) -> (Vec<Target>, Vec<TraceStep>) {
        let mut steps = Vec::new();
        // Incoming messages are rewritten before they are routed.
        let rewritten = match self.routes.rewrite(address) {
            Ok(rewritten) => rewritten,
            Err(misfit) => {
                return (vec![direct_target(address, RouteResult::Fail(misfit.reason()))], steps);
            }
        };
        if let Some(rewriting) = &rewritten {
            let tried = TriedRouter {
                name: "rewrite".to_owned(),
                place: self.routes.rewrites.place_of(rewriting.rule),
                outcome: format!("rewrites it to {}", rewriting.new),
                lookups: Vec::new(),
                decides: true,
            };
            let address = address.to_owned();
            steps.push(TraceStep { address, parent: None, routers: vec![tried] });
        }
        let address = rewritten.as_ref().map_or(address, |rewriting| &rewriting.new);
        let recipient = QueuedRecipient::new(address);
        let targets = self.resolve(&recipient, Some(&mut steps)).await;
        // If the address was rewritten, step 0 shows that and is the parent of the first real step.
        if rewritten.is_some()
            && let Some(first) = steps.get_mut(1)
        {
            first.parent = Some(0);
        }
        (targets, steps)
    }

    /// Finds out whether an address is deliverable. Follows it for as long as it leads to exactly
    /// one other address.
    pub(super) async fn verify(&self, address: &str) -> Verified {
        let qualify_domain = &self.routes.definitions.options.qualify_domain;
        let Some(mut address) = Address::new(address, qualify_domain) else {
            return Verified::No(format!("{address:?} is not an address"));
        };
        for _ in 0..=limits::ROUTE_DEPTH_MAX {
            let results = self.step(&address, None).await;
            // A client must not learn about copies.
            let original = results.into_iter().find(|result| result.copy_router.is_none());
            let Some(StepResult { errors_to, output, status, missing_hop, .. }) = original else {
                return Verified::Yes(None);
            };
            // `Status::DIRECTORY` is the code for a DNS lookup that has failed temporarily. It is
            // kept apart from other deferrals, because the ACL may accept such an address from our
            // own clients, which often cannot retry. A smarthost without an address is no fault of
            // theirs either.
            let is_unresolved = status == Status::DIRECTORY
                || (missing_hop.is_some() && status == Status::UNROUTEABLE);
            match output {
                RouterOutput::Final(RouteResult::Deliver(destination)) => {
                    return Verified::Yes(Some(Reached {
                        address: address.text(),
                        destination,
                        redirected: !address.parents().is_empty(),
                        errors_to: errors_to.map(|text| text.to_string()),
                    }));
                }
                // Without its code, a value that does not fit would be refused as an unknown address.
                // A sender has other codes, which the rules choose.
                RouterOutput::Final(RouteResult::Fail(why))
                    if status == Status::BAD_SYNTAX
                        && !self.is_sender
                        && Status::split(&why).0.is_none() =>
                {
                    return Verified::No(format!("{status} {why}"));
                }
                RouterOutput::Final(RouteResult::Fail(why)) => return Verified::No(why),
                RouterOutput::Final(RouteResult::Defer(why)) if is_unresolved => {
                    return Verified::Unresolved(why);
                }
                RouterOutput::Final(RouteResult::Defer(why)) => return Verified::Later(why),
                RouterOutput::Children(mut children) => {
                    // Some of several addresses may be invalid, but the client is not responsible
                    // for them.
                    if children.len() != 1 {
                        return Verified::Yes(None);
                    }
                    address = children.swap_remove(0);
                    address.errors_to = errors_to;
                }
                RouterOutput::Final(RouteResult::Expand(_)) => return Verified::Yes(None),
            }
        }
        Verified::Later("redirected too often: probably a loop".to_owned())
    }

    /// Follows a recipient to all its final addresses. `steps` receives the route trace.
    async fn resolve(
        &self,
        recipient: &QueuedRecipient<'_>,
        mut steps: Option<&mut Vec<TraceStep>>,
    ) -> Vec<Target> {
        let routing = &self.routes.routing;
        let qualify_domain = &self.routes.definitions.options.qualify_domain;
        let Some(address) = Address::new(recipient.address, qualify_domain) else {
            let why = self.with_status(
                Status::BAD_SYNTAX,
                format!("{:?} is not an address", recipient.address),
            );
            return vec![direct_target(recipient.address, RouteResult::Fail(why))];
        };
        let mut address = address.expanded(&recipient.ancestors, &routing.routers);
        self.restore_lineage(recipient, &mut address);

        let mut targets = Targets::default();
        // An address that is reached twice, such as a member of two nested lists, is routed only
        // once. The key also has the routers that it skips, because those can change the result,
        // and the router of its blind copy, because a copy must not replace the real delivery.
        let mut seen = HashSet::new();
        let mut level = vec![address];
        let is_traced = steps.is_some();
        while !level.is_empty() {
            if level.iter().any(|address| address.depth() > limits::ROUTE_DEPTH_MAX) {
                let max = limits::ROUTE_DEPTH_MAX;
                let why = format!("redirected more than {max} times: probably a loop");
                return self.defer_recipient(recipient.address, Status::LOOP, why);
            }

            let routed = concurrently(level, ROUTE_CONCURRENT, |address| {
                self.step_within_limits(address, is_traced)
            })
            .await;

            // Final results become targets, and new addresses form the next level.
            level = Vec::new();
            for RoutedAddress { address, results, tried } in routed {
                let step = add_trace_step(steps.as_deref_mut(), &address, tried);
                for StepResult { copy_router, errors_to, output, status, missing_hop } in results {
                    let blind_router = self.blind_router_of(&address, copy_router);
                    match output {
                        RouterOutput::Final(result) => {
                            let result = self.finish_result(result, status, blind_router);
                            let errors_to = errors_to.map(|text| text.to_string());
                            let target = self.final_target(
                                &address,
                                result,
                                status,
                                copy_router,
                                blind_router,
                            );
                            targets.add(Target { errors_to, missing_hop, ..target });
                        }
                        RouterOutput::Children(children) => {
                            for mut child in children {
                                child.errors_to.clone_from(&errors_to);
                                child.step = step;
                                child.blind = blind_router;
                                if seen.insert((child.text(), child.skip.clone(), blind_router)) {
                                    level.push(child);
                                }
                            }
                        }
                    }
                }
                if level.len() + targets.list.len() > limits::ROUTE_CHILDREN_MAX {
                    let max = limits::ROUTE_CHILDREN_MAX;
                    let why = format!("leads to more than {max} addresses; shorten its lists");
                    return self.defer_recipient(recipient.address, Status::LIST, why);
                }
            }
        }
        targets.list
    }

    /// Runs one step within the concurrency limit and the deadline.
    async fn step_within_limits(&self, address: Address, is_traced: bool) -> RoutedAddress {
        // An error is impossible, because the semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let mut tried = if is_traced { Some(Vec::new()) } else { None };
        let mut results = match self.deadline {
            None => self.step(&address, tried.as_mut()).await,
            Some(deadline) => {
                // Boxed, so that the future of every address does not grow.
                let step = Box::pin(timeout_at(deadline, self.step(&address, None)));
                step.await.unwrap_or_else(|_| vec![StepResult::timed_out(&address)])
            }
        };
        if let Some(own) = results.last_mut().filter(|it| it.is_failure())
            && self.closes_list_loop(&address)
        {
            // Only a recorded expansion finishes a queued address that leads to nobody.
            own.output = if self.expands {
                RouterOutput::Final(RouteResult::Expand(Vec::new()))
            } else {
                RouterOutput::Children(Vec::new())
            };
            own.status = Status::SUCCESS;
            if let Some(last) = tried.iter_mut().flatten().last() {
                "leaves it out, because it has been redirected already"
                    .clone_into(&mut last.outcome);
            }
        }
        RoutedAddress { address, results, tried }
    }

    /// Returns the index of the router whose blind copy has led to a result for `address`, in an
    /// earlier step or, as `copy_router`, in this one.
    fn blind_router_of(&self, address: &Address, copy_router: Option<usize>) -> Option<usize> {
        if address.blind.is_some() {
            return address.blind;
        }
        copy_router.filter(|index| self.routes.routing.routers[*index].is_blind)
    }

    /// Returns the target for a final address, without `errors_to`. `copy_router` is the index of
    /// the router that has copied it in this step, and `blind_router` that of the router that has
    /// made a blind copy in any step.
    fn final_target(
        &self,
        address: &Address,
        result: RouteResult,
        status: Status,
        copy_router: Option<usize>,
        blind_router: Option<usize>,
    ) -> Target {
        // An expansion is not marked as a blind copy, because that would change the key under which
        // it is recorded.
        let blind_router =
            if matches!(result, RouteResult::Expand(_)) { None } else { blind_router };
        let copy_router =
            copy_router.or(blind_router).and_then(|index| self.routes.routing.routers.get(index));
        Target {
            address: address.text(),
            copy: copy_router.map(|router| router.name.clone()),
            is_blind: blind_router.is_some(),
            parents: address.parents(),
            errors_to: None,
            result,
            status: if status == Status::SUCCESS { None } else { Some(status) },
            missing_hop: None,
        }
    }

    /// Defers a recipient as a whole, in place of all the targets that it may have.
    fn defer_recipient(&self, address: &str, status: Status, why: String) -> Vec<Target> {
        let result = RouteResult::Defer(self.with_status(status, why));
        vec![Target { status: Some(status), ..direct_target(address, result) }]
    }

    /// Completes a final result. `blind_router` is the index of the router whose blind copy led
    /// to it.
    fn finish_result(
        &self,
        result: RouteResult,
        status: Status,
        blind_router: Option<usize>,
    ) -> RouteResult {
        match result {
            RouteResult::Fail(why) => RouteResult::Fail(self.with_status(status, why)),
            RouteResult::Defer(why) => RouteResult::Defer(self.with_status(status, why)),
            RouteResult::Deliver(mut to) => {
                let routers = &self.routes.routing.routers;
                to.client.names_envelope =
                    blind_router.is_some_and(|index| routers[index].names_envelope);
                RouteResult::Deliver(to)
            }
            RouteResult::Expand(_) => result,
        }
    }

    /// Adds the status code to a reason if the caller wants it (see [`super::route_recipients`]).
    fn with_status(&self, status: Status, why: String) -> String {
        if self.expands { format!("{status} {why}") } else { why }
    }

    /// Turns failures into deferrals if the routers have looked for the address among the users of
    /// a new site, whose administrator has yet to enter them (`await_users`).
    fn defer_if_users_awaited(&self, address: &Address, results: &mut [StepResult]) {
        let definitions = self.routes.definitions;
        for result in results {
            if result.is_failure()
                && definitions.awaits_users()
                && self.searched_tables(address).iter().any(|table| definitions.lists_users(table))
            {
                result.output = RouterOutput::Final(RouteResult::Defer(USERS_AWAITED.to_owned()));
                result.status = Status::CONFIGURATION;
            }
        }
    }

    /// Asks the routers about an address, in order. Returns a result for each copy, and last the
    /// one for the address itself. `tried` receives the route trace.
    async fn step(
        &self,
        address: &Address,
        tried: Option<&mut Vec<TriedRouter>>,
    ) -> Vec<StepResult> {
        if self.routes.definitions.tables.has_sources() {
            // Boxed, so that other sites do not pay for the size of this future.
            return Box::pin(self.step_with_sources(address, tried)).await;
        }
        self.ask_routers(address, tried).await
    }

    /// The part of [`Self::step`] that takes the tables as they are.
    pub(super) async fn ask_routers(
        &self,
        address: &Address,
        tried: Option<&mut Vec<TriedRouter>>,
    ) -> Vec<StepResult> {
        let routers = &self.routes.routing.routers;
        if routers.is_empty() {
            // This says nothing about the address, so its mail must wait for a policy.
            let result = RouteResult::Defer(NO_ROUTERS.to_owned());
            return vec![StepResult::unrouted(address, result, Status::CONFIGURATION)];
        }

        let notes = Notes::default();
        let notes = if tried.is_some() { Some(&notes) } else { None };
        let mut trace = RouteTrace { tried, notes };
        let mut results = Vec::with_capacity(1);
        // The routers that have taken a copy, followed by the one that is being asked.
        let mut taking_routers = Vec::new();
        let mut declines = DeclineReasons::default();
        let mut last_router = None;
        let mut last_test = None;
        let mut next_index = 0;
        while let Some(router) = routers.get(next_index) {
            let index = next_index;
            next_index += 1;
            last_router = Some(router);
            let view =
                match self.view(index, router, self.unaltered(address, notes), &mut last_test) {
                    Ok(view) => view,
                    Err(why) => {
                        trace.record(router, false, || format!("not asked: {why}"));
                        continue;
                    }
                };

            taking_routers.push(index);
            let mut outcome = self.ask(index, router, &view, &taking_routers).await;
            if matches!(outcome, RouterOutcome::Take(_)) {
                outcome = self.guard_errors_to(router, &view).unwrap_or(outcome);
            }
            let (outcome, status) = status_of(router, outcome);
            let mut missing_hop = None;
            let output = match outcome {
                RouterOutcome::Take(output) => output,
                RouterOutcome::Fail(why) => RouterOutput::Final(RouteResult::Fail(why)),
                RouterOutcome::Defer(why) => RouterOutput::Final(RouteResult::Defer(why)),
                RouterOutcome::MissingHop { name, why } => {
                    missing_hop = Some(name);
                    RouterOutput::Final(RouteResult::Defer(why))
                }
                RouterOutcome::Decline { why, is_for_sender } => {
                    trace.record(router, router.no_more, || format!("declines: {why}"));
                    if is_for_sender {
                        declines.for_sender = Some((why.into_owned(), status));
                    }
                    if matches!(router.action, Action::Dns(_)) {
                        declines.dns_status = Some(status);
                    }
                    taking_routers.pop();
                    if router.no_more {
                        break;
                    }
                    continue;
                }
                RouterOutcome::Pass(why) => {
                    trace.record(router, false, || format!("passes: {why}"));
                    next_index = router.pass_router.unwrap_or(next_index);
                    taking_routers.pop();
                    continue;
                }
            };

            // If this router works on a copy, even its failure or deferral affects only that copy,
            // and the address itself goes on. `unseen` has no effect on the last router, after
            // which the address could only fail. A blind copy stays a copy even there, since it
            // must never stand in for the real delivery.
            let is_copy = router.is_blind || (router.unseen && next_index < routers.len());
            let errors_to = self.errors_to(router, &view).await;
            trace.record(router, !is_copy, || describe_output(&output, is_copy));
            let copy_router = if is_copy { Some(index) } else { None };
            results.push(StepResult { copy_router, errors_to, output, status, missing_hop });
            if !is_copy {
                self.defer_if_users_awaited(address, &mut results);
                return results;
            }
            declines = DeclineReasons::default();
        }

        results.push(self.fail_unrouteable(address, last_router, declines));
        self.defer_if_users_awaited(address, &mut results);
        results
    }

    /// Fails an address that no router has taken, with the most specific reason available.
    fn fail_unrouteable(
        &self,
        address: &Address,
        last_router: Option<&Router>,
        declines: DeclineReasons,
    ) -> StepResult {
        if let Some((why, status)) = declines.for_sender {
            return StepResult::unrouted(address, RouteResult::Fail(why), status);
        }
        let message = last_router.and_then(|router| self.cannot_route_message(router, address));
        let why = message.unwrap_or_else(|| UNROUTEABLE.to_owned());
        let status = self.unrouteable_status(address, &why, declines.dns_status);
        StepResult::unrouted(address, RouteResult::Fail(why), status)
    }

    /// Fills in a router's `cannot-route-message`, if it has one.
    fn cannot_route_message(&self, router: &Router, address: &Address) -> Option<String> {
        let template = router.cannot_route.as_ref()?;
        let view = self.unaltered(address, None).without(router.affix.as_ref());
        let view = view.unwrap_or_else(|| self.unaltered(address, None));
        let wording = template.value(&view)?.ok()?;
        Some(wording.0)
    }

    /// Returns a view of an address with all its affixes.
    pub(super) fn unaltered<'b>(
        &'b self,
        address: &'b Address,
        notes: Option<&'b Notes>,
    ) -> View<'b> {
        let view = View::whole(self.routes.definitions, self.context, address, notes);
        View { listing: self.listing, ..view }
    }

    /// Returns the envelope sender for the results of a router: its `errors-to` if that can be
    /// routed, else the previous one.
    async fn errors_to(&self, router: &Router, view: &View<'_>) -> Option<Arc<str>> {
        let previous_sender = view.address.errors_to.clone();
        let qualify_domain = &self.routes.definitions.options.qualify_domain;
        let Some(template) = &router.errors_to else { return previous_sender };
        let text = match template.value(view) {
            None => return previous_sender,
            // An empty `errors-to` asks for the null sender.
            Some(Ok(new)) if new.is_empty() => return Some("".into()),
            Some(Ok(new)) => new.text(qualify_domain),
            Some(Err(misfit)) => {
                if let Some(notes) = view.notes {
                    notes.add(format!("errors-to is left out: {misfit}"));
                }
                return previous_sender;
            }
        };
        // The check below is itself a verification. Stopping here keeps it from recursing forever
        // if the `errors-to` address passes through a router with `errors-to` too.
        if self.verify || self.is_forecast {
            return Some(text.into());
        }

        // Bounces will go to this address, so verify it as a bounce would be routed: rewritten, and
        // with the null sender.
        let context = MessageContext { sender: "", ..*self.context };
        let verification = pin!(async {
            let Routes { rewrites, definitions, .. } = self.routes;
            let rewritten = rewrites.apply_to_own_mail(definitions, &text, AddressForm::Original);
            let address = rewritten.as_ref().unwrap_or(&text);
            let resolver = AddressResolver::new(self.routes, self.dns, &context).verifying(true);
            match Box::pin(resolver.verify(address)).await {
                Verified::Yes(_) => None,
                Verified::No(why) | Verified::Later(why) | Verified::Unresolved(why) => Some(why),
            }
        });
        let fault = if self.shares_lookups() {
            self.errors_to_faults.get(text.clone(), verification).await
        } else {
            verification.await
        };
        match fault {
            None => Some(text.as_str().into()),
            Some(why) => {
                if let Some(notes) = view.notes {
                    notes.add(format!("errors-to {text} is left out, it cannot be routed: {why}"));
                }
                previous_sender
            }
        }
    }

    /// Searches for hosts. With `same-domain-copy`, all recipients of a message share the result.
    /// The caller pins the search, so that its future is not stored several times.
    pub(super) async fn shared_search(
        &self,
        index: usize,
        router: &Router,
        key: &str,
        search: Pin<&mut (impl Future<Output = HostOutcome> + Send)>,
    ) -> HostOutcome {
        let is_shared = match &router.action {
            Action::Manual { same_domain_copy, .. } => *same_domain_copy,
            Action::Dns(options) => options.same_domain_copy,
            Action::NextHop(options) => options.defaults.same_domain_copy,
            _ => false,
        };
        // A verification follows one address, so it has nobody to share with.
        if is_shared && !self.verify && self.shares_lookups() {
            self.hosts.get((index, key.to_owned()), search).await
        } else {
            search.await
        }
    }
}

impl<K: std::hash::Hash + Eq, V: Clone> LookupCache<K, V> {
    /// Returns the value for a key. `find` runs only if no other caller provides it.
    async fn get(&self, key: K, find: impl Future<Output = V>) -> V {
        let cell = {
            let mut cells = self.0.locked();
            Arc::clone(cells.entry(key).or_default())
        };
        cell.get_or_init(|| find).await.clone()
    }
}

impl<K, V> Default for LookupCache<K, V> {
    fn default() -> Self {
        Self(Mutex::new(HashMap::new()))
    }
}

/// Adds the routers that were tried for an address to the trace, if one is kept. Returns the index
/// of the new step.
fn add_trace_step(
    steps: Option<&mut Vec<TraceStep>>,
    address: &Address,
    tried: Option<Vec<TriedRouter>>,
) -> Option<usize> {
    let steps = steps?;
    steps.push(TraceStep { address: address.text(), parent: address.step, routers: tried? });
    Some(steps.len() - 1)
}

/// Whether a message belongs to a sample of one in `one_in`. The answer for a message never changes.
pub(super) fn is_sampled(id: MessageId, one_in: u64) -> bool {
    let hash = Sha256::digest(id.to_string());
    let number = hash.iter().take(8).fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    number.checked_rem(one_in) == Some(0)
}

/// Targets in the order in which they were found, without duplicates.
#[derive(Default)]
struct Targets {
    list: Vec<Target>,
    /// Index of each target in `list`, by key.
    keys: HashMap<String, usize>,
}

impl Targets {
    /// Adds a target. If the address is known already, keeps only one target, preferably one that
    /// can be delivered.
    fn add(&mut self, target: Target) {
        let key = target.key();
        match self.keys.get(&key).and_then(|at| self.list.get_mut(*at)) {
            Some(existing) => {
                if !matches!(existing.result, RouteResult::Deliver(_))
                    && matches!(target.result, RouteResult::Deliver(_))
                {
                    *existing = target;
                }
            }
            None => {
                self.keys.insert(key, self.list.len());
                self.list.push(target);
            }
        }
    }
}

/// Returns a target for an address that no router has changed or copied.
pub(super) fn direct_target(address: &str, result: RouteResult) -> Target {
    let address = address.to_owned();
    Target {
        address,
        copy: None,
        is_blind: false,
        parents: Vec::new(),
        errors_to: None,
        result,
        status: None,
        missing_hop: None,
    }
}
