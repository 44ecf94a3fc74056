//! Asks the routers where a user's mail goes, so that the web pages can describe it.

use std::collections::BTreeSet;

use ppsw_base::SenderKind;

use crate::{
    accounts::Account,
    configuration::{
        Configuration,
        simulated::{Permissive, SENDER},
    },
    rewrite::AddressPlace,
    route::{self, MessageContext, Protocol, RouteResult, Target},
};

/// Maximum number of a user's addresses that are routed for a page.
const ADDRESSES_MAX: usize = 100;

/// The routes of the mail that comes to a user from the Internet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// The route of the main address comes first.
    pub routes: Vec<AddressRoute>,
}

/// Addresses whose mail goes the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRoute {
    pub addresses: Vec<String>,
    pub ordinary: Destinations,
    pub spam: Destinations,
}

/// The places that a message reaches. It is discarded if there are none.
///
/// Each path ends at the first address that is not the user's, because a colleague's forwarding
/// and the members of a group are private.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Destinations {
    pub has_mailbox: bool,
    pub forwarded: BTreeSet<String>,
    /// The routers fail or defer these addresses.
    pub failing: BTreeSet<String>,
}

impl Configuration {
    /// Routes an ordinary message and a spam message to each address of an account.
    pub async fn delivery_of(&self, account: &Account) -> Delivery {
        let mut routes: Vec<AddressRoute> = Vec::new();
        for address in self.addresses_of(account).await.into_iter().take(ADDRESSES_MAX) {
            let new = self.address_route(account, address).await;
            match routes.iter_mut().find(|it| it.ordinary == new.ordinary && it.spam == new.spam) {
                Some(existing) => existing.addresses.extend(new.addresses),
                None => routes.push(new),
            }
        }
        Delivery { routes }
    }

    /// Whether an address leads only to users of this site. Their own forwarding does not count,
    /// because they have confirmed it.
    pub async fn leads_only_to_users(&self, address: &str) -> bool {
        let context = self.message_from_internet();
        let targets =
            route::route_to_mailboxes(self.routes(), &Permissive, &context, address).await;
        targets.iter().filter(|target| target.copy.is_none()).all(|target| {
            matches!(&target.result, RouteResult::Deliver(to) if !to.protocol.is_built_in())
                && self.owner_of(&target.address).is_some()
        })
    }

    fn message_from_internet(&self) -> MessageContext<'_> {
        MessageContext {
            sender: SENDER,
            personality: self.connection_from_internet().map_or("", |(acl, _)| acl),
            kind: Some(SenderKind::Stranger),
            ..MessageContext::default()
        }
    }

    async fn address_route(&self, account: &Account, address: String) -> AddressRoute {
        let rewritten = self.rewrite(&address, AddressPlace::EnvelopeRecipient);
        let recipient = rewritten.as_ref().map_or(&address, |it| &it.new);
        let context = self.message_from_internet();
        let ordinary = route::route(self.routes(), &Permissive, &context, recipient).await;
        let context = MessageContext { is_spam: true, ..context };
        let mut spam = route::route(self.routes(), &Permissive, &context, recipient).await;

        // A router may divert spam from an outside address, which then does not get it.
        let final_addresses = ordinary.iter().map(|target| &target.address);
        let outside: BTreeSet<_> =
            final_addresses.filter(|end| self.owner_of(end).is_none()).collect();
        for target in &mut spam {
            target.parents.retain(|parent| !outside.contains(parent));
        }
        AddressRoute {
            ordinary: self.destinations_among(account, &ordinary),
            spam: self.destinations_among(account, &spam),
            addresses: vec![address],
        }
    }

    fn is_owned_by(&self, address: &str, account: &Account) -> bool {
        self.owner_of(address).as_ref() == Some(account)
    }

    /// Summarizes the targets of an address as its owner may see them.
    fn destinations_among(&self, account: &Account, targets: &[Target]) -> Destinations {
        let mut destinations = Destinations::default();
        for target in targets.iter().filter(|target| target.copy.is_none()) {
            // `parents` is the chain of redirected addresses, beginning with the original one.
            let foreign =
                target.parents.iter().skip(1).find(|parent| !self.is_owned_by(parent, account));
            let shown = foreign.unwrap_or(&target.address).clone();
            match &target.result {
                RouteResult::Deliver(to) if to.protocol == Protocol::Discard => {}
                RouteResult::Deliver(_) if self.is_owned_by(&target.address, account) => {
                    destinations.has_mailbox = true
                }
                RouteResult::Deliver(_) | RouteResult::Expand(_) => {
                    destinations.forwarded.insert(shown);
                }
                RouteResult::Fail(_) | RouteResult::Defer(_) => {
                    destinations.failing.insert(shown);
                }
            }
        }
        destinations.failing.retain(|address| !destinations.forwarded.contains(address));
        destinations
    }
}
