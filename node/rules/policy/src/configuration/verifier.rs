//! Verifies addresses for rules, by routing them and by callouts to the hosts on the route.
//!
//! In a callout, we send `MAIL` and `RCPT` to the next host without a message, to learn whether it
//! would accept the address.

use std::borrow::Cow;

use async_trait::async_trait;
use ppsw_mail::AddrSpec;

use super::simulated::Permissive;
use super::{
    Configuration, EvaluationContext,
    callouts::{Answer, CalloutRequest, Callouts},
    senders,
};
use crate::{
    accounts::{Account, Record},
    acl::{
        access::service::{PolicyService, ServiceAnswer},
        callout::{CalloutOptions, ReversePath},
        connection::Connection,
        context::{Request, Verification, Verifier},
    },
    dns::Dns,
    language::list::Subject,
    rewrite::AddressPlace,
    route::{
        self, MessageContext, Purpose, Reached, Routes, Verified,
        router::{Action, Precondition, Router},
    },
};

/// Verifies addresses with the routes of a configuration.
pub(super) struct RouteVerifier<'a> {
    pub(super) routes: Routes<'a>,
    pub(super) dns: &'a dyn Dns,
    pub(super) callouts: &'a dyn Callouts,
    /// The input for the simulations of `is_own_client`. `None` within a simulation, which must
    /// not start another one.
    pub(super) trust: Option<(&'a Configuration, &'a EvaluationContext)>,
}

#[async_trait]
impl Verifier for RouteVerifier<'_> {
    async fn ask_service(&self, service: &PolicyService, request: &str) -> ServiceAnswer {
        self.callouts.ask_service(service, request).await
    }

    async fn is_own_client(&self, connection: &Connection, sender: &str) -> bool {
        let Some((configuration, eval_context)) = self.trust else { return false };
        configuration.is_own_client(connection, Some(sender), eval_context).await
    }

    async fn verify(
        &self,
        request: &Request<'_>,
        callout: Option<&CalloutOptions>,
    ) -> Verification {
        // Messages to the sender, such as bounces, have the null sender.
        let sender = if request.is_sender { "" } else { request.sender };
        let context = MessageContext { sender, personality: request.personality, ..<_>::default() };
        let address = self.address_to_verify(request);
        let purpose = Purpose { calls_out: callout.is_some(), is_sender: request.is_sender };
        match route::verify_for(self.routes, self.dns, &context, &address, purpose).await {
            Verified::Yes(Some(reached)) => match callout {
                Some(options) => self.call_out(request, &reached, options).await,
                None => Verification::Yes,
            },
            Verified::Yes(None) => Verification::Yes,
            Verified::No(why) => Verification::No { why, by_host: false },
            Verified::Unresolved(why) if callout.is_none_or(|options| options.defer_ok) => {
                Verification::Unresolved(why)
            }
            Verified::Later(why) | Verified::Unresolved(why) => Verification::Later(why),
        }
    }

    /// Whether routing the address reaches or passes through `mailbox`. Extra copies that routers
    /// make with `unseen` do not count.
    async fn leads_to(&self, request: &Request<'_>, mailbox: &str) -> bool {
        let context = MessageContext { personality: request.personality, ..<_>::default() };
        // Only the redirections matter, so no host is looked up.
        let targets =
            route::route_to_mailboxes(self.routes, &Permissive, &context, request.address).await;
        targets.iter().filter(|target| target.copy.is_none()).any(|target| {
            let mut path = target.parents.iter().chain([&target.address]);
            path.any(|address| AddrSpec::new(address).is_same(mailbox))
        })
    }

    fn owner_of(&self, name: &str) -> Option<Account> {
        self.routes.owner_of(name)
    }

    fn record_at(&self, address: &str) -> Option<Record> {
        self.routes.record_at(address)
    }

    fn may_use(&self, user: &str, grant: &str) -> bool {
        self.routes.may_use(user, grant)
    }

    /// Returns the domain of the address if a DNS router applies to it, unless an earlier router
    /// fails the whole domain.
    fn domain_in_dns(&self, request: &Request<'_>) -> Option<String> {
        let address = self.address_to_verify(request);
        let domain = AddrSpec::new(&address).domain();
        for router in &self.routes.routing.routers {
            if !self.applies_to_domain(router, domain) {
                continue;
            }
            if fails_whole_domains(router) {
                return None;
            }
            if matches!(router.action, Action::Dns(_)) {
                return Some(domain.to_owned());
            }
        }
        None
    }
}

/// Whether no address in a router's domains gets past it.
fn fails_whole_domains(router: &Router) -> bool {
    matches!(router.action, Action::Fail { .. })
        && router.affix.is_none()
        && router.conditions.iter().all(|(test, _)| matches!(test, Precondition::Domains(_)))
}

impl RouteVerifier<'_> {
    /// Whether a domain meets the `domains` conditions of a router.
    fn applies_to_domain(&self, router: &Router, domain: &str) -> bool {
        router.conditions.iter().all(|(condition, _)| match condition {
            Precondition::Domains(list) => {
                self.routes.definitions.holds(list, Subject::Domain(domain))
            }
            _ => true,
        })
    }

    /// Rewrites the address as for an accepted message. A sender that we have tagged is as valid
    /// as the address that a bounce to it would reach.
    fn address_to_verify<'r>(&self, request: &Request<'r>) -> Cow<'r, str> {
        let is_untagged_sender =
            request.is_sender && self.routes.definitions.restore(request.address).is_none();
        let place = if is_untagged_sender {
            AddressPlace::EnvelopeSender
        } else {
            AddressPlace::EnvelopeRecipient
        };
        self.rewrite(request.address, place)
    }

    /// Returns the sender with which the message would be delivered. The host may treat another
    /// one differently, for example because of SPF.
    fn delivery_sender(&self, request: &Request<'_>, reached: &Reached) -> String {
        let Routes { rewrites, definitions, .. } = self.routes;
        let rewriting =
            rewrites.apply(definitions, request.address, AddressPlace::EnvelopeRecipient);
        let is_srs_reply = request.user.is_empty() && rewriting.is_some_and(|it| it.reverses_srs);
        if request.sender.is_empty() || is_srs_reply {
            return String::new();
        }
        let sender = self.rewrite(request.sender, AddressPlace::EnvelopeSender);
        if let Some(errors_to) =
            reached.errors_to.as_ref().filter(|errors_to| **errors_to != sender)
        {
            return errors_to.clone();
        }
        let tagged = senders::tagged(
            self.routes,
            &sender,
            request.user,
            &reached.address,
            reached.redirected,
        );
        tagged.unwrap_or_else(|| sender.into_owned())
    }

    fn rewrite<'r>(&self, address: &'r str, place: AddressPlace) -> Cow<'r, str> {
        let rewriting = self.routes.rewrites.apply(self.routes.definitions, address, place);
        rewriting.map_or(Cow::Borrowed(address), |rewriting| Cow::Owned(rewriting.new))
    }

    /// Applies the rewriting of the transport for `reached`. Returns `None` if nothing changes.
    fn rewrite_for_transport(
        &self,
        reached: &Reached,
        address: &str,
        place: AddressPlace,
    ) -> Option<String> {
        let rule_set = reached.destination.client.changes.as_ref()?.rewriting.as_ref()?;
        Some(self.routes.rewrites.apply_set(rule_set, self.routes.definitions, address, place)?.new)
    }

    /// Asks the next hop that routing has found, `reached`, whether it accepts the address.
    async fn call_out(
        &self,
        request: &Request<'_>,
        reached: &Reached,
        options: &CalloutOptions,
    ) -> Verification {
        let reverse_path = match options.reverse_path {
            ReversePath::Null => String::new(),
            ReversePath::Sender => self.delivery_sender(request, reached),
            ReversePath::Postmaster => {
                format!("postmaster@{}", self.routes.definitions.options.qualify_domain)
            }
        };
        let destination = &*reached.destination;
        // The host is asked about the addresses that a delivery would give it.
        let rewritten_path =
            self.rewrite_for_transport(reached, &reverse_path, AddressPlace::EnvelopeSender);
        let reverse_path = &*rewritten_path.unwrap_or(reverse_path);
        let address =
            self.rewrite_for_transport(reached, &reached.address, AddressPlace::EnvelopeRecipient);
        let address = address.as_deref().unwrap_or(&reached.address);

        let calls_back = request.is_sender;
        let callout_request =
            CalloutRequest { address, destination, reverse_path, calls_back, options };
        match self.callouts.ask(callout_request).await {
            Answer::Yes => Verification::Yes,
            Answer::No(why) => Verification::No { why, by_host: true },
            Answer::Later(_) if options.defer_ok => Verification::Yes,
            Answer::Later(why) => Verification::Later(why),
        }
    }
}
