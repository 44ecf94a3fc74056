//! The router `forwarding`, which follows the choice that a user has made on their web page.

use ppsw_base::SenderKind;

use super::{
    address::{Address, View},
    ask::{RouterOutcome, RouterOutput, declines, misfits},
    resolver::{AddressResolver, Forwards},
    router::Routes,
    target::{MessageContext, QueuedRecipient},
};
use crate::{
    accounts::{Account, Forwarding, MAILBOX_NOTICE},
    dns::Dns,
    language::guard::Lineage,
};

/// Whether mail for `address` would reach `account` at any step of its routing, so that forwarding
/// the account's mail there would make a loop. Copies from `unseen` routers do not count.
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
    /// Returns the account of an address and its forwarding, if one applies to this message.
    pub(super) fn forwarding_of(&self, view: &View<'_>) -> Option<(Account, Forwarding)> {
        let routes = self.routes;
        // Some of our own notices are meant for the user's mailbox, and are never forwarded.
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

        // Ignore aliases of the user. This router is asked again about the address they lead to.
        let is_own_address =
            view.local.to_lowercase().starts_with(routes.mailbox(&address)?.local());
        // The deputy is the person to whom the user has forwarded. If they leave, forwarding ends.
        let has_deputy_left = routes.has_lost_deputy(&forwarding.address, record.deputy.as_deref());
        if !is_own_address || has_deputy_left {
            return None;
        }
        Some((account, forwarding))
    }

    /// Redirects an address to its forwarding address, and also to itself if the user keeps a copy.
    /// `taking_routers` has the indexes of the routers that have taken a copy, and of this router.
    pub(super) async fn forward(
        &self,
        (account, forwarding): (Account, Forwarding),
        view: &View<'_>,
        taking_routers: &[usize],
    ) -> RouterOutcome {
        // A forwarding must not keep the address of a removed user alive.
        if !self.routes.is_routed(&view.address.text()) {
            return declines("the address of this user does not exist any more");
        }
        if self.routes.is_dormant(&account) {
            return declines("the password of this user has been removed");
        }
        let qualify_domain = &self.routes.definitions.options.qualify_domain;
        let Some(target) = Address::new(&forwarding.address, qualify_domain) else {
            return RouterOutcome::Defer(
                "5.3.5 the forwarding address of this user is invalid".into(),
            );
        };
        let target = match self.rewritten(Address { lineage: Lineage::WRITTEN, ..target }, view) {
            Ok(target) => target,
            Err(misfit) => return misfits(&misfit),
        };

        // The web page refuses loops, but an alias can change afterwards. The future is boxed
        // because the check calls the routers recursively.
        if self.forwards == Forwards::UnlessLooping
            && Box::pin(leads_to(self.routes, self.dns, view.context, &target.text(), &account))
                .await
        {
            return declines("the forwarding address leads back to this user");
        }

        let ancestor = view.address.ancestor(taking_routers);
        let routers = &self.routes.routing.routers;
        let copy =
            if forwarding.keeps_copy { Some(view.address.without_history(None)) } else { None };
        let children = [target].into_iter().chain(copy);
        RouterOutcome::Take(RouterOutput::Children(
            children.map(|it| it.child_of(&ancestor, routers)).collect(),
        ))
    }
}
