//! The router `forwarding`, which follows the choice that a user has made on their web page.

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;

use super::{
    address::{Address, View},
    ask::{Outcome, Product, declines},
    resolver::{AddressResolver, Forwards},
    router::Routes,
    target::{MessageContext, QueuedRecipient, Verified},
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
    let targets = resolver.route(&QueuedRecipient { address, ancestors: Vec::new() }).await;
    let domains = routes.definitions.options.user_domains();
    let originals = targets.iter().filter(|target| target.copy.is_none());
    originals
        .flat_map(|target| target.parents.iter().chain([&target.address]))
        .filter_map(|address| AddrSpec::new(address).parts())
        .any(|(local, domain)| {
            Account::of_address(local, domain, domains).as_ref() == Some(account)
        })
}

impl AddressResolver<'_> {
    pub(super) fn forwarding_of(&self, view: &View<'_>) -> Option<(Account, Forwarding)> {
        let definitions = self.routes.definitions;
        let domains = definitions.options.user_domains();
        let account = Account::of_address(view.local, &view.address.domain, domains)?;
        let is_for_mailbox = view.context.kind == Some(SenderKind::Notice)
            && view.context.personality == MAILBOX_NOTICE;
        let forwarding = account.record(&definitions.tables)?.forwarding?;
        (self.forwards != Forwards::Never && !is_for_mailbox).then_some((account, forwarding))
    }

    pub(super) async fn forward(
        &self,
        (account, forwarding): (Account, Forwarding),
        view: &View<'_>,
        taken: &[usize],
    ) -> Outcome {
        // A forwarding must not keep the address of a removed user alive. This asks all other routers.
        let verifier = AddressResolver::new(self.routes, self.dns, view.context).verifying(true);
        if let Verified::No(_) = Box::pin(verifier.verify(&view.address.text())).await {
            return declines("the address of this user does not exist any more");
        }
        let qualify = &self.routes.definitions.options.qualify_domain;
        let Some(target) = Address::new(&forwarding.address, qualify) else {
            return Outcome::Defer("5.3.5 the forwarding address of this user is invalid".into());
        };
        let target = self.rewritten(target);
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
