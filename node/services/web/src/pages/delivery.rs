//! Says in words where the routers send a user's mail.

use std::collections::BTreeSet;

use maud::{Html, html};
use ppsw_policy::{AddressRoute, Delivery, Destinations};

/// The most addresses that one sentence names.
const NAMED_MAX: usize = 10;

/// Renders one paragraph for each group of the user's addresses that share a route.
pub(crate) fn describe(delivery: &Delivery) -> Html {
    html! {
        @for AddressRoute { addresses, ordinary, spam } in &delivery.routes {
            p {
                "Mail "
                @if delivery.routes.len() > 1 { "for " bdi { (addresses.join(", ")) } " " }
                (describe_fate(ordinary, !spam.has_mailbox))
                @if spam != ordinary { " Mail that is marked as spam " (describe_fate(spam, false)) }
            }
        }
    }
}

/// Continues a sentence that begins with "Mail". `mention_no_copy` allows the remark that no copy
/// is kept, which would mislead if spam still reached the mailbox.
fn describe_fate(destinations: &Destinations, mention_no_copy: bool) -> Html {
    let Destinations { has_mailbox, forwarded, failing } = destinations;
    html! {
        @if !forwarded.is_empty() {
            "is forwarded to " (address_list(forwarded))
            @if *has_mailbox { ", and a copy stays in the mailbox." }
            @else if mention_no_copy { ", and no copy is kept." }
            @else { "." }
        }
        @else if *has_mailbox { "is not forwarded, and stays in the mailbox." }
        @else if failing.is_empty() { "is discarded." }
        @else { "does not arrive." }
        @if !failing.is_empty() { " It cannot be delivered to " (address_list(failing)) "." }
    }
}

fn address_list(addresses: &BTreeSet<String>) -> Html {
    html! {
        @for (index, address) in addresses.iter().take(NAMED_MAX).enumerate() {
            @if index > 0 { ", " }
            strong { bdi { (address) } }
        }
        @if addresses.len() > NAMED_MAX { " and " (addresses.len() - NAMED_MAX) " more" }
    }
}
