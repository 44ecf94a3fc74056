//! Compares what two configurations do with the same mail. Both get the same assumed answers from
//! the DNS and from other hosts, so every difference is due to the configurations.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use ppsw_mail::{message::Status, smtp::reply::Reply};

use super::{
    simulator::{Envelope, Simulator},
    zone::OfflineDns,
};
use crate::{
    AddressPlace, Configuration, Stage,
    accounts::history::NAMES,
    route::{Destination, MessageContext, QueuedRecipient, RouteResult, Target, route_recipients},
};

/// The effect of a new configuration on a recipient that the old one could deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The recipient now fails, for this reason.
    Refused(String),
    /// Only a delivery can show whether the new route works.
    Rerouted,
}

impl Difference {
    /// Sums up the [`changed_targets`] of a recipient.
    #[must_use]
    pub fn of(changed: &[Target]) -> Option<Self> {
        let refused = changed.iter().find_map(|target| match &target.result {
            RouteResult::Fail(why) => Some(Self::Refused(why.clone())),
            _ => None,
        });
        refused.or_else(|| changed.first().map(|_| Self::Rerouted))
    }
}

/// Returns the final addresses that `new` routes differently. Recipients that already fail with
/// `old` are left out.
pub async fn changed_targets(
    old: &Configuration,
    new: &Configuration,
    context: &MessageContext<'_>,
    recipients: &[QueuedRecipient<'_>],
) -> Vec<Target> {
    let dns = OfflineDns::default();
    let before = route_recipients(old.routes(), &dns, context, recipients).await;
    let after = route_recipients(new.routes(), &dns, context, recipients).await;
    let mut changed = Vec::new();
    for (old_targets, mut new_targets) in before.into_iter().zip(after) {
        if old_targets.iter().all(|target| matches!(target.result, RouteResult::Fail(_))) {
            continue;
        }
        let old_targets: HashMap<_, _> = old_targets.into_iter().map(|it| (it.key(), it)).collect();
        new_targets.retain(|target| {
            old_targets.get(&target.key()).is_none_or(|old_target| {
                let before = Routed { configuration: old, target: old_target };
                may_harm_mail(before, Routed { configuration: new, target }, context.sender)
            })
        });
        changed.extend(new_targets);
    }
    changed
}

/// Returns for each recipient the keys of the final addresses that `new` routes differently, or has
/// replaced by others. Those that now fail or have merely gone are left out, because their table may
/// lack a row only for a moment.
pub async fn rerouted_keys(
    old: &Configuration,
    new: &Configuration,
    context: &MessageContext<'_>,
    recipients: &[QueuedRecipient<'_>],
) -> Vec<BTreeSet<String>> {
    let dns = OfflineDns::default();
    let before = route_recipients(old.routes(), &dns, context, recipients).await;
    let after = route_recipients(new.routes(), &dns, context, recipients).await;
    let fails = |target: &Target| matches!(target.result, RouteResult::Fail(_));
    let keys = before.into_iter().zip(after).map(|(old_targets, new_targets)| {
        let new_targets: HashMap<_, _> = new_targets.into_iter().map(|it| (it.key(), it)).collect();
        let old_keys = BTreeSet::from_iter(old_targets.iter().map(Target::key));
        let has_successor =
            new_targets.iter().any(|(key, it)| !old_keys.contains(key) && !fails(it));
        let changed = old_targets.iter().filter(|old_target| {
            let Some(target) = new_targets.get(&old_target.key()) else { return has_successor };
            let before = Routed { configuration: old, target: old_target };
            !fails(target)
                && (fails(old_target)
                    || may_harm_mail(before, Routed { configuration: new, target }, context.sender))
        });
        changed.map(Target::key).collect()
    });
    keys.collect()
}

/// Whether a target has changed in a way that could harm mail. A former failure cannot get worse.
fn may_harm_mail(old: Routed<'_>, new: Routed<'_>, sender: &str) -> bool {
    match (&old.target.result, &new.target.result) {
        (RouteResult::Fail(_), _) => false,
        (RouteResult::Deliver(from), RouteResult::Deliver(to)) => {
            !from.gets_same_answers(to) || old.envelope(from, sender) != new.envelope(to, sender)
        }
        (from, to) => std::mem::discriminant(from) != std::mem::discriminant(to),
    }
}

/// A target, with the configuration that has led to it.
#[derive(Clone, Copy)]
struct Routed<'a> {
    configuration: &'a Configuration,
    target: &'a Target,
}

/// The ways in which the envelope that the next hop gets differs from the queued one.
#[derive(PartialEq, Eq)]
struct EnvelopeChanges<'a> {
    errors_to: Option<&'a str>,
    is_sender_tagged: bool,
    sender: Option<String>,
    recipient: Option<String>,
}

impl<'a> Routed<'a> {
    fn envelope(self, destination: &Destination, sender: &str) -> EnvelopeChanges<'a> {
        let Self { configuration, target } = self;
        let rules = destination.client.changes.as_ref().and_then(|it| it.rewriting.as_ref());
        let rewritten =
            |address, place| Some(configuration.rewrite_with(rules?, address, place)?.new);
        let is_forwarded = !target.parents.is_empty();
        let tagged = configuration.tagged_sender(sender, "", &target.address, is_forwarded);
        EnvelopeChanges {
            errors_to: target.errors_to.as_deref(),
            is_sender_tagged: tagged.is_some(),
            sender: rewritten(sender, AddressPlace::EnvelopeSender),
            recipient: rewritten(&target.address, AddressPlace::EnvelopeRecipient),
        }
    }
}

/// Whether a refusal is permanent, and comes before `DATA`.
fn rejects_envelope((stage, reply): &(Stage, Reply)) -> bool {
    *stage != Stage::Predata && reply.code() >= 500
}

/// Two configurations that are asked the same questions.
#[derive(Debug)]
pub struct Comparison {
    old: Simulator,
    new: Simulator,
}

impl Comparison {
    #[must_use]
    pub fn new(old: &Arc<Configuration>, new: &Arc<Configuration>) -> Self {
        Self {
            old: Simulator::new(Arc::clone(old), Arc::default()),
            new: Simulator::new(Arc::clone(new), Arc::default()),
        }
    }

    /// Returns the permanent refusal up to `RCPT` that only the new configuration has. The envelope
    /// must have at most one recipient.
    pub async fn new_refusal(&self, envelope: &Envelope) -> Option<Reply> {
        let (_, reply) = self.new.refusal(envelope).await.filter(rejects_envelope)?;
        let was_refused = self.old.refusal(envelope).await.as_ref().is_some_and(rejects_envelope);
        if was_refused { None } else { Some(reply) }
    }

    /// Whether the new configuration defers a queued recipient because its address has changed
    /// owner. There is no comparison with the old configuration here: the history of accounts is
    /// recorded before the activation, so both configurations already have it.
    pub async fn withholds(
        &self,
        context: &MessageContext<'_>,
        recipient: &QueuedRecipient<'_>,
    ) -> bool {
        let new = self.new.configuration();
        if recipient.accepted.is_none() || !new.tables().has(NAMES) {
            return false;
        }
        let dns = OfflineDns::default();
        let recipients = std::slice::from_ref(recipient);
        let targets = route_recipients(new.routes(), &dns, context, recipients).await;
        targets.iter().flatten().any(|target| target.status == Some(Status::OWNER_CHANGED))
    }

    /// Compares the routes of a recipient.
    pub async fn route(
        &self,
        context: &MessageContext<'_>,
        recipient: &QueuedRecipient<'_>,
    ) -> Option<Difference> {
        let old = self.old.configuration();
        let new = self.new.configuration();
        Difference::of(&changed_targets(old, new, context, std::slice::from_ref(recipient)).await)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{POLICY, offline::Client};

    const RULES: &str = r#"qualify_domain "x.example"
acl "mx" { rcpt { accept domains="x.example" verify="recipient" } }
routers {
    redirect "aliases" domains="x.example" to="{table:aliases:{local_part}}"
    fail "unknown" domains="x.example" message="No such user"
    dnslookup "out" transport="smtp"
}
transports { smtp "smtp" }
"#;

    fn configuration(aliases: &str) -> Arc<Configuration> {
        let files = BTreeMap::from([
            (POLICY.to_owned(), RULES.into()),
            ("tables/addrparams".to_owned(), "192.0.2.1 name=mx.x.example acl=mx\n".into()),
            ("tables/aliases".to_owned(), aliases.into()),
        ]);
        Configuration::from_files(&files).unwrap()
    }

    #[tokio::test]
    async fn only_changes_for_the_worse_are_differences() {
        let old = configuration(
            "kept: a@a.example, dead@x.example\nlost: b@a.example\nmoved: c@a.example\n",
        );
        let new = configuration(
            "kept: a@a.example, dead@x.example\nadded: b@a.example\nmoved: c@b.example\n",
        );
        let comparison = Comparison::new(&old, &new);
        for name in ["kept", "lost", "moved", "added", "unknown"] {
            let address = format!("{name}@x.example");
            let recipient = QueuedRecipient::new(&address);
            let found = comparison.route(&MessageContext::default(), &recipient).await;
            assert_eq!(matches!(found, Some(Difference::Refused(_))), name == "lost", "{name}");
            assert_eq!(found == Some(Difference::Rerouted), name == "moved", "{name}");
            let client = Client::new([192, 0, 2, 7].into());
            let envelope = Envelope { recipients: vec![address], ..Envelope::new(client) };
            assert_eq!(comparison.new_refusal(&envelope).await.is_some(), name == "lost", "{name}");
        }
    }
}
