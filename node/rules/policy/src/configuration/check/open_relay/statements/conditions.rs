//! Follows a stranger through routers that take only certain senders or local parts.
//!
//! Such a condition keeps nobody out, because a stranger chooses both. But the plain probes of
//! [`super`] do not meet it, and so they never see the domain to which the router passes
//! mail. This search has its own limits, so that it cannot use up those of the plain probes.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;

use super::{DOMAINS_MAX, Entrance, SESSIONS_MAX, TRACED_LOCAL_PART, context_of, domain_of};
use crate::{
    configuration::{
        Configuration,
        check::open_relay::probe::{Choice, LABEL, Probe, ProbedRouter, Prober},
        simulated::Permissive,
    },
    language::{example::Example, filled::Span},
    route,
};

/// A way into a domain that only certain senders or local parts reach.
pub(super) struct ConditionalPath {
    /// The envelope that the stranger sends. Its recipient contains [`TRACED_LOCAL_PART`].
    outer: Probe,
    /// The text before the traced part, in the address that arrives in the domain.
    prefix: String,
    /// The rest of that address's local part.
    suffix: String,
    domain: String,
}

impl ConditionalPath {
    /// Returns `None` if the address that `outer` has led to has lost the traced part.
    fn new(outer: &Probe, inner_address: &str) -> Option<Self> {
        let (local, domain) = AddrSpec::new(inner_address).parts()?;
        let (prefix, suffix) = local.split_once(TRACED_LOCAL_PART)?;
        Some(Self {
            outer: outer.clone(),
            prefix: prefix.to_owned(),
            suffix: suffix.to_owned(),
            domain: domain.to_owned(),
        })
    }

    /// Returns the choices that a router offers at the end of the path, with their outer envelopes.
    pub(super) async fn choices(
        &self,
        prober: &mut Prober<'_>,
        probed: &ProbedRouter<'_>,
    ) -> Vec<Choice> {
        let inner =
            Vec::from_iter(self.inner_probes().iter().flat_map(|it| prober.choices(probed, it)));
        let with_outer = inner.into_iter().filter_map(|choice| {
            Some((self.outer_recipient(choice.probe.recipient.shown())?, choice))
        });
        let mut choices = Vec::new();
        for (recipient, mut choice) in with_outer.take(SESSIONS_MAX) {
            if arrives(probed, &recipient, &choice.probe).await {
                choice.probe.recipient = Span::from(&*recipient).into();
                choices.push(choice);
            }
        }
        choices
    }

    /// Returns the first probes for the routers at the end of the path.
    fn inner_probes(&self) -> [Probe; 2] {
        let prefix = Example::fixed(&self.prefix);
        let suffix = Example::fixed(&self.suffix);
        Probe::for_domain(&self.domain).map(|probe| Probe {
            sender: self.outer.sender.clone(),
            recipient: probe.with_affixes(&prefix, &suffix).recipient,
        })
    }

    /// Returns the recipient that this path would turn into an inner address.
    fn outer_recipient(&self, inner_address: &str) -> Option<String> {
        let (local, domain) = AddrSpec::new(inner_address).parts()?;
        if domain != self.domain {
            return None;
        }
        let chosen = local.strip_prefix(&self.prefix)?.strip_suffix(&self.suffix)?;
        Some(self.outer.recipient.shown().replace(TRACED_LOCAL_PART, chosen))
    }
}

impl Configuration {
    /// Finds one path into each domain that the plain probes do not reach.
    pub(super) async fn paths_behind_conditions(
        &self,
        entrance: &Entrance<'_>,
    ) -> Vec<ConditionalPath> {
        let mut paths: Vec<ConditionalPath> = Vec::new();
        for probe in self.adapted_probes(entrance) {
            let sender = probe.sender.shown();
            let recipient = probe.recipient.shown();
            let context = context_of(entrance.personality, sender);
            let (_, steps) =
                route::explain(self.routes(), &Permissive, &context, recipient, false).await;
            for step in steps.iter().skip(1) {
                if let Some(path) = ConditionalPath::new(&probe, &step.address)
                    && !entrance.reaches_domain(&path.domain)
                    && paths.iter().all(|known| known.domain != path.domain)
                    && self.rules_accept(entrance, sender, recipient).await
                {
                    paths.push(path);
                }
            }
        }
        paths.truncate(DOMAINS_MAX);
        paths
    }

    /// Adapts the accepted envelopes to each router, and puts [`TRACED_LOCAL_PART`] into them.
    fn adapted_probes(&self, entrance: &Entrance<'_>) -> Vec<Probe> {
        let personality = entrance.personality;
        let mut accepted: Vec<_> =
            entrance.accepted.iter().map(|it| it.with_local_part(LABEL)).collect();
        accepted.dedup_by(|a, b| domain_of(a) == domain_of(b));

        let mut probes = Vec::new();
        for router in &self.routing.routers {
            let probed = ProbedRouter { routes: self.routes(), router, personality };
            for adapted in probed.adapt(&accepted) {
                let local = AddrSpec::new(adapted.recipient.shown()).local();
                let traced = adapted.with_local_part(&local.replacen(LABEL, TRACED_LOCAL_PART, 1));
                for (prefix, suffix) in &probed.affixes() {
                    probes.push(traced.with_affixes(prefix, suffix));
                }
            }
        }
        let mut seen = BTreeSet::new();
        probes.retain(|probe| seen.insert(envelope_of(probe)));
        probes.truncate(SESSIONS_MAX);
        probes
    }
}

/// Whether mail for `recipient` really comes to a router as the envelope `inner`. A condition on
/// the way may exclude the characters that the choice needs.
async fn arrives(probed: &ProbedRouter<'_>, recipient: &str, inner: &Probe) -> bool {
    let context = context_of(probed.personality, inner.sender.shown());
    let (_, steps) = route::explain(probed.routes, &Permissive, &context, recipient, false).await;
    steps
        .iter()
        .filter(|step| step.address.eq_ignore_ascii_case(inner.recipient.shown()))
        .flat_map(|step| &step.routers)
        .any(|tried| tried.name == probed.router.name)
}

fn envelope_of(probe: &Probe) -> (String, String) {
    (probe.sender.shown().to_owned(), probe.recipient.shown().to_owned())
}
