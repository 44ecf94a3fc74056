//! The router `aliases`, which works like Postfix's `virtual_alias_maps`.

use super::{
    address::{Address, View},
    ask::{Outcome, Product, UNROUTEABLE, declines},
    hosts::Found,
    redirect::Item,
    resolver::AddressResolver,
    router::Router,
};
use crate::language::mapping::{Mapped, Mapping};

impl AddressResolver<'_> {
    /// Replaces an address by its aliases. One that is among its own aliases skips this router the
    /// next time, like after any redirection.
    pub(super) fn aliases(
        &self,
        router: &Router,
        mapping: &Mapping,
        view: &View<'_>,
        taken: &[usize],
    ) -> Outcome {
        let qualify = self.domain_of_targets(router, view);
        let addresses = match mapping.apply(view, &view.address.text(), qualify) {
            None => return declines("its tables have no such entry"),
            Some(Mapped::Fail(text)) if text.is_empty() => {
                return Outcome::Fail(UNROUTEABLE.into());
            }
            Some(Mapped::Fail(text)) => return Outcome::Fail(text),
            Some(Mapped::Addresses(addresses)) => addresses,
        };
        if addresses.is_empty() {
            return declines("the entry is empty");
        }
        if self.trusts(router) {
            return self.found(router, None, view, taken, Found::Hosts(Vec::new()));
        }
        let from = view.address.ancestor(taken);
        let mut children = Vec::new();
        for text in addresses {
            // The new addresses are not rewritten: Postfix, too, does that only before it looks up aliases.
            let child = Address::new(&text, qualify);
            let Some(child) = child.filter(|_| Item::Address(&text).fault(false).is_none()) else {
                return Outcome::Defer(format!(
                    "5.3.5 {text:?} in the data of router {}",
                    router.name
                ));
            };
            children.push(self.target(router, child, &from));
        }
        Outcome::Take(Product::Children(children))
    }
}
