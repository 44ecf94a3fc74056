//! The router `aliases`, which works like Postfix's `virtual_alias_maps`.

use super::{
    address::{Address, View, as_value},
    ask::{RouterOutcome, RouterOutput, declines, fails, misfits},
    redirect::Item,
    resolver::AddressResolver,
    router::Router,
};
use crate::language::mapping::{Mapped, Mapping};

impl AddressResolver<'_> {
    /// Replaces an address by its aliases. An address that is among its own aliases skips this
    /// router the next time. `taken` has the indexes of the routers that have handled the address.
    pub(super) fn aliases(
        &self,
        router: &Router,
        mapping: &Mapping,
        view: &View<'_>,
        taken: &[usize],
    ) -> RouterOutcome {
        let default_domain = self.domain_of_targets(router, view);
        let addresses = match mapping.apply(view, as_value(view.address).span()) {
            None => return declines("its tables have no such entry"),
            Some(Err(misfit)) => return misfits(&misfit),
            Some(Ok(Mapped::Fail(text))) => return fails(text),
            Some(Ok(Mapped::Defer)) => {
                let name = &router.name;
                return RouterOutcome::Defer(format!(
                    "no usable address in the data of router {name}"
                ));
            }
            Some(Ok(Mapped::Addresses(addresses))) => addresses,
        };
        if addresses.is_empty() {
            return declines("the entry is empty");
        }
        if self.trusts(router) {
            // This is only a verification, for which it is enough that the entry exists.
            return self.outcome_without_hosts(router, None, view, taken);
        }
        let ancestor = view.address.ancestor(taken);
        let mut children = Vec::new();
        for new in addresses {
            let text = new.text(default_domain);
            // As in Postfix, addresses are rewritten only before their aliases are looked up.
            let child = Address::new(&text, default_domain);
            let allow_fail = false;
            let Some(mut child) =
                child.filter(|_| Item::Address(&text).fault(allow_fail).is_none())
            else {
                return RouterOutcome::Defer(format!(
                    "5.3.5 {text:?} in the data of router {}",
                    router.name
                ));
            };
            self.descend(router, view, &new, &mut child);
            children.push(self.target(router, child, &ancestor));
        }
        RouterOutcome::Take(RouterOutput::Children(children))
    }
}
