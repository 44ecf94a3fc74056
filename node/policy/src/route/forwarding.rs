//! The router `forwarding`, which follows the choice that a user has made on their web page.

use ppsw_base::SenderKind;

use super::{
    address::{Address, View},
    ask::{Outcome, Product, declines, misfits},
    resolver::{AddressResolver, Forwards},
    router::Routes,
    target::{MessageContext, QueuedRecipient},
};
use crate::{
    accounts::{Account, Forwarding, MAILBOX_NOTICE},
    dns::Dns,
};

/// Whether mail for an address would come to an address of an account.
pub(crate) async fn leads_to(
    routes: Routes<'_>,
    dns: &dyn Dns,
    context: &MessageContext<'_>,
    address: &str,
    account: &Account,
) -> bool {
    let mut resolver = AddressResolver::new(routes, dns, context);
    resolver.forwards = Forwards::Always;
    let targets = resolver.route(&QueuedRecipient::new(address)).await;
    let originals = targets.iter().filter(|target| target.copy.is_none());
    originals.flat_map(|target| target.parents.iter().chain([&target.address])).any(|address| {
        routes.mailbox_for_mail(address).is_some_and(|it| it.address == account.address)
    })
}

impl AddressResolver<'_> {
    pub(super) fn forwarding_of(&self, view: &View<'_>) -> Option<(Account, Forwarding)> {
        let routes = self.routes;
        let is_for_mailbox = view.context.kind == Some(SenderKind::Notice)
            && view.context.personality == MAILBOX_NOTICE;
        let applies = self.forwards != Forwards::Never && !is_for_mailbox;
        if !applies
            || !routes.definitions.has_records()
            || !routes.is_user_domain(&view.address.domain)
        {
            return None;
        }
        let address = view.address.text();
        let record = routes.record_at(&address)?;
        let forwarding = record.forwarding?;
        let account = routes.owner_of(&routes.mailbox_for_mail(&address)?.address)?;
        // An alias comes here again as the address to which it leads.
        let is_own = view.local.to_lowercase().starts_with(routes.mailbox(&address)?.local());
        let is_lost = routes.has_lost_deputy(&forwarding.address, record.deputy.as_deref());
        (is_own && !is_lost).then_some((account, forwarding))
    }

    pub(super) async fn forward(
        &self,
        (account, forwarding): (Account, Forwarding),
        view: &View<'_>,
        taken: &[usize],
    ) -> Outcome {
        // A forwarding must not keep the address of a removed user alive.
        if !self.routes.is_routed(&view.address.text()) {
            return declines("the address of this user does not exist any more");
        }
        let qualify = &self.routes.definitions.options.qualify_domain;
        let Some(target) = Address::new(&forwarding.address, qualify) else {
            return Outcome::Defer("5.3.5 the forwarding address of this user is invalid".into());
        };
        let target = match self.rewritten(target) {
            Ok(target) => target,
            Err(misfit) => return misfits(&misfit),
        };
        // The page refuses loops, but an alias can change afterwards.
        if self.forwards == Forwards::UnlessLooping
            && Box::pin(leads_to(self.routes, self.dns, view.context, &target.text(), &account))
                .await
        {
            return declines("the forwarding address leads back to this user");
        }
        let (from, routers) = (view.address.ancestor(taken), &self.routes.routing.routers);
        let copy = forwarding.keeps_copy.then(|| view.address.again(None));
        let children = [target].into_iter().chain(copy);
        Outcome::Take(Product::Children(children.map(|it| it.child_of(&from, routers)).collect()))
    }
}
