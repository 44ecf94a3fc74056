//! Routing leads a recipient to its final addresses and finds the hosts or the program for each. It
//! is pure logic over [`Routes`] and [`Dns`].
//!
//! As in Exim, an address is offered to each *router* of the policy in turn. A router can decline
//! it, fail or defer it, assign it to a *transport* for delivery, or redirect it to new addresses,
//! which are routed in the same way. Each final address becomes a [`Target`]. A *verification* asks
//! the routers during an SMTP session, only to learn whether an address is deliverable.

pub(crate) mod account_id;
pub(crate) mod address;
mod addressee;
mod aliases;
mod ask;
mod certificate_names;
pub(crate) mod check;
mod check_values;
pub(crate) mod compile;
pub(crate) mod destination;
pub(crate) mod forwarding;
mod guard;
mod hosts;
mod list_loops;
pub(crate) mod mailbox;
mod manual_route;
mod next_hop;
pub(crate) mod notes;
mod onward;
pub mod own;
mod owner;
mod reason;
pub mod redirect;
pub(crate) mod resolver;
pub(crate) mod router;
mod sources;
mod target;
mod trace;
mod trail;

pub use certificate_names::{CertificateName, NamePatterns};
pub use destination::{
    Auth, Changes, ClientOptions, Demands, Destination, Host, IpFamily, LongLines, OwnCertificate,
    PasswordMechanism, Program, Protocol, Sts, Tls,
};
pub(crate) use guard::Forecast;
pub use notes::service_addresses;
pub(crate) use onward::{Onward, onward};
pub use router::Routes;
pub use target::{
    Acceptance, MessageContext, QueuedRecipient, Reached, RouteResult, Target, TraceStep,
    TriedRouter, Verified,
};

use crate::dns::Dns;
pub use crate::language::listing::has_route;

/// Follows an address to all its final addresses. The result is never empty, has no duplicates and
/// is bounded by `limits`.
pub async fn route(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
) -> Vec<Target> {
    route_stored(routes, dns, context, &QueuedRecipient::new(address)).await
}

/// Like [`route`], for a recipient as a session would store it.
pub(crate) async fn route_stored(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    recipient: &QueuedRecipient<'_>,
) -> Vec<Target> {
    resolver::AddressResolver::new(routes, dns, context).route(recipient).await
}

/// Like [`route`], but ignores the forwarding that users have chosen. That changes neither who owns an
/// address nor where their mailbox is.
pub async fn route_to_mailboxes(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
) -> Vec<Target> {
    let mut resolver = resolver::AddressResolver::new(routes, dns, context);
    resolver.forwards = resolver::Forwards::Never;
    resolver.route(&QueuedRecipient::new(address)).await
}

/// Like [`route_to_mailboxes`], but ignores aliases too, which may hide a mailbox of the same name.
pub async fn route_past_aliases(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
) -> Vec<Target> {
    let mut resolver = resolver::AddressResolver::new(routes, dns, context);
    resolver.forwards = resolver::Forwards::Never;
    resolver.skips_aliases = true;
    resolver.route(&QueuedRecipient::new(address)).await
}

/// Routes the recipients of a queued message, and returns the targets of each.
///
/// Routing stops at a mailing list that is expanded only once, because the caller must record the
/// expansion first. The reason for each failure or deferral begins with its status code
/// ([`ppsw_mail::message::Status`]). Hosts are looked up in parallel, up to a limit, and with
/// `same-domain-copy` the recipients share the results.
pub async fn route_recipients(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    recipients: &[QueuedRecipient<'_>],
) -> Vec<Vec<Target>> {
    resolver::AddressResolver::new(routes, dns, context).for_delivery().route_all(recipients).await
}

/// Like [`route_recipients`], but defers every address that is still waiting for the DNS at
/// `deadline`. No other router or host is tried for it, as might happen after an error.
pub async fn route_recipients_until(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    recipients: &[QueuedRecipient<'_>],
    deadline: tokio::time::Instant,
) -> Vec<Vec<Target>> {
    let mut resolver = resolver::AddressResolver::new(routes, dns, context).for_delivery();
    resolver.deadline = Some(deadline);
    resolver.route_all(recipients).await
}

/// Like [`route`], but also returns a route trace. With `verify`, the routers are asked as in a
/// verification.
pub async fn explain(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
    verify: bool,
) -> (Vec<Target>, Vec<TraceStep>) {
    resolver::AddressResolver::new(routes, dns, context).verifying(verify).explain(address).await
}

/// Whether mail for an address (or replies to it) can be routed. Stops with yes at an address that
/// leads to several others.
pub async fn verify(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
) -> Verified {
    verify_for(routes, dns, context, address, Purpose::default()).await
}

/// The reason for a verification.
#[derive(Clone, Copy, Default)]
pub(crate) struct Purpose {
    /// A callout follows, which asks the destination server about the address. The hosts are then
    /// needed, whatever the router's option `verify-targets` says.
    pub(crate) calls_out: bool,
    /// The address is a sender, so `widen` must not complete its domain.
    pub(crate) is_sender: bool,
}

/// Verifies an address like [`verify`], with the adjustments that `purpose` asks for.
pub(crate) async fn verify_for(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
    purpose: Purpose,
) -> Verified {
    let mut resolver = resolver::AddressResolver::new(routes, dns, context).verifying(true);
    resolver.calls_out = purpose.calls_out;
    resolver.is_sender = purpose.is_sender;
    resolver.verify(address).await
}

#[cfg(test)]
mod golden;
#[cfg(test)]
mod search_list_tests;
#[cfg(test)]
mod slot_tests;
#[cfg(test)]
mod status_tests;
#[cfg(test)]
mod tabled_tests;
#[cfg(test)]
mod target_tests;
#[cfg(test)]
mod tests;
