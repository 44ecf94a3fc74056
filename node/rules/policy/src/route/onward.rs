//! Finds out whether a route in a local part would reach a host that may follow it.
//!
//! A recipient such as `user%elsewhere.example@our.example` contains a source route. If we passed
//! it to an inner host that trusts us and follows the route, the two would form an open relay.

use super::{
    address::Address,
    ask::RouterOutput,
    destination::Protocol,
    resolver::AddressResolver,
    router::Routes,
    target::{MessageContext, RouteResult},
};
use crate::{
    dns::Dns,
    language::listing::{Listing, has_route},
    limits,
};

/// The fate of a route in the local part of a recipient, from the best to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Onward {
    /// The policy lists the address, replaces it, or delivers it to a known mailbox or list.
    Ends,
    /// The address cannot be routed at the moment.
    Unknown,
    /// Another host or a program would get the route, or nobody takes the address.
    Passes,
}

/// Follows a rewritten recipient for as long as its local part contains a source route. `listing`
/// says whether the rules have found the recipient in a table or list, and the routers add their
/// own findings to it.
pub(crate) async fn onward(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
    listing: &Listing,
) -> Onward {
    // Verify first, only to fill `listing`: a `verify-only` router may have the list of recipients.
    let mut resolver =
        AddressResolver::new(routes, dns, context).verifying(true).with_listing(listing);
    final_results(&resolver, address).await;

    resolver = AddressResolver::new(routes, dns, context).with_listing(listing);
    let results = final_results(&resolver, address).await;
    // If the whole local part is listed, it is a real name that only looks like a route.
    if listing.is_whole() {
        return Onward::Ends;
    }

    let mut onward = Onward::Ends;
    for result in results {
        match result {
            RouteResult::Deliver(to) => match to.protocol {
                Protocol::List | Protocol::Application | Protocol::Discard => {}
                // The mailbox is listed without its affix. As this is the final delivery, nobody
                // follows a route in the affix.
                Protocol::Lmtp | Protocol::Pipe if listing.is_mailbox() => {}
                Protocol::Smtp | Protocol::Lmtp | Protocol::Pipe => return Onward::Passes,
            },
            RouteResult::Defer(_) => onward = Onward::Unknown,
            RouteResult::Fail(_) | RouteResult::Expand(_) => return Onward::Passes,
        }
    }
    onward
}

/// Returns the results of all final addresses that still contain a route. Others are not followed,
/// so that a stranger cannot have a long list expanded with each RCPT.
async fn final_results(resolver: &AddressResolver<'_>, address: &str) -> Vec<RouteResult> {
    let qualify_domain = &resolver.routes.definitions.options.qualify_domain;
    let mut waiting = Vec::from_iter(Address::new(address, qualify_domain).filter(contains_route));
    let mut results = Vec::new();
    let mut steps = 0;
    while let Some(address) = waiting.pop() {
        steps += 1;
        if steps > limits::ROUTE_DEPTH_MAX {
            results.push(RouteResult::Defer("redirected too often: probably a loop".to_owned()));
            break;
        }
        for output in resolver.outputs(&address).await {
            match output {
                RouterOutput::Final(result) => results.push(result),
                RouterOutput::Children(children) => {
                    waiting.extend(children.into_iter().filter(contains_route));
                }
            }
        }
    }
    results
}

fn contains_route(address: &Address) -> bool {
    has_route(&address.text())
}
