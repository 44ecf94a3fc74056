//! Says in words where the routers send a user's mail.

use std::collections::BTreeSet;

use maud::{Markup, html};
use ppsw_policy::{AddressRoute, Delivery, Destinations};

/// The most addresses that one sentence names.
const NAMED_MAX: usize = 10;

/// Renders one paragraph for each group of the user's addresses that share a route.
pub(crate) fn describe(delivery: &Delivery) -> Markup {
    html! {
        @for AddressRoute { addresses, ordinary, spam } in &delivery.routes {
            p {
                "Mail "
                @if delivery.routes.len() > 1 { "for " bdi { (addresses.join(", ")) } " " }
                (predicate(ordinary, !spam.has_mailbox))
                @if spam != ordinary { " Mail that is marked as spam " (predicate(spam, false)) }
            }
        }
    }
}

/// Continues a sentence that begins with "Mail". `is_all` says that no other mail reaches the mailbox.
fn predicate(destinations: &Destinations, is_all: bool) -> Markup {
    let Destinations { has_mailbox, forwarded, failing } = destinations;
    html! {
        @if !forwarded.is_empty() {
            "is forwarded to " (named(forwarded))
            @if *has_mailbox { ", and a copy stays in the mailbox." }
            @else if is_all { ", and no copy is kept." }
            @else { "." }
        }
        @else if *has_mailbox { "is not forwarded, and stays in the mailbox." }
        @else if failing.is_empty() { "is discarded." }
        @else { "does not arrive." }
        @if !failing.is_empty() { " It cannot be delivered to " (named(failing)) "." }
    }
}

fn named(addresses: &BTreeSet<String>) -> Markup {
    html! {
        @for (index, address) in addresses.iter().take(NAMED_MAX).enumerate() {
            @if index > 0 { ", " }
            strong { bdi { (address) } }
        }
        @if addresses.len() > NAMED_MAX { " and " (addresses.len() - NAMED_MAX) " more" }
    }
}
