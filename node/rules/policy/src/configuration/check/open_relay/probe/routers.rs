//! Tries routers with made-up envelopes (probes), to find out whether a stranger can choose the
//! domain to which mail goes.
//!
//! [`super`] generates the probes. For each of them, this module adds the router's
//! affixes, tests its conditions and fills in its templates. It then looks for *open names* in the
//! result: names that contain characters which the client has chosen. An [`Example`] is a text
//! that a pattern of the policy matches.

use std::borrow::Cow;

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;

use super::{DOMAIN, LABEL, Probe, Probed, Trial, chosen_domain, examples_of};
use crate::{
    dns::FixedDns,
    language::{
        example::Example,
        filled::Filled,
        mapping::Mapped,
        template::{Facts, Placeholder},
    },
    route::{
        MessageContext,
        address::{Address, View},
        notes::Keys,
        redirect::Redirection,
        resolver::AddressResolver,
        router::{Action, Precondition, Prefix, Router, Routes, Suffix, To},
    },
    tables::Tables,
};

/// Maximum number of probes that are adapted to a router, and of the variations of each.
const ADAPTED_MAX: usize = 4;

/// A router, for mail that has come through one personality.
pub(crate) struct ProbedRouter<'a> {
    pub(crate) routes: Routes<'a>,
    pub(crate) router: &'a Router,
    pub(crate) personality: &'a str,
}

impl Probed for ProbedRouter<'_> {
    fn examples(&self) -> Vec<Example> {
        let definitions = self.routes.definitions;
        let mut examples = Vec::new();
        for (condition, _) in &self.router.conditions {
            if let Precondition::Domains(list)
            | Precondition::LocalParts(list)
            | Precondition::Senders(list) = condition
            {
                examples.extend(examples_of(list, &definitions.lists, &definitions.tables));
            }
        }
        examples
    }

    fn try_probe(&self, probe: &Probe) -> Trial {
        let keys = Keys::with_tables();
        let mut domains = Vec::new();
        for (prefix, suffix) in self.affixes() {
            let probe = probe.with_affixes(&prefix, &suffix);
            domains.extend(self.choice(&probe, &keys).map(|domain| (domain, probe)));
        }
        Trial { domains, tables: keys.tables() }
    }
}

impl ProbedRouter<'_> {
    /// Whether client input can reach a new address through this router. For most routers it
    /// cannot, so they need no probes.
    pub(crate) fn makes_addresses(&self) -> bool {
        let uses_client_input = match &self.router.action {
            Action::Redirect { to: To::Text(to), .. } => to.literal().is_none(),
            Action::Aliases(_) => true,
            _ => false,
        };
        uses_client_input && !self.router.verify_only
    }

    /// Returns every pair of an example prefix and an example suffix that the router removes,
    /// including empty ones.
    pub(crate) fn affixes(&self) -> Vec<(Example, Example)> {
        let mut prefixes = vec![Example::default()];
        let mut suffixes = vec![Example::default()];
        for filler in [LABEL, DOMAIN].map(Example::chosen) {
            let Some(affix) = &self.router.affix else { break };
            prefixes.extend(affix.prefixes.iter().map(|prefix| prefix_example(prefix, &filler)));
            suffixes.extend(affix.suffixes.iter().map(|suffix| suffix_example(suffix, &filler)));
        }

        let mut pairs = Vec::new();
        for prefix in &prefixes {
            pairs.extend(suffixes.iter().map(|suffix| (prefix.clone(), suffix.clone())));
        }
        pairs
    }

    /// Varies some of the probes until they meet the router's conditions on the sender and the
    /// local part. Returns nothing if it has no such condition, or passes on no client input.
    pub(crate) fn adapt(&self, probes: &[Probe]) -> Vec<Probe> {
        let mut domain_conditions = Vec::new();
        let mut guards = Vec::new();
        for (condition, _) in &self.router.conditions {
            match condition {
                Precondition::Domains(_) => domain_conditions.push(condition),
                Precondition::LocalParts(list) | Precondition::Senders(list) => {
                    guards.push((condition, list));
                }
                _ => {}
            }
        }
        if guards.is_empty() || !self.makes_addresses() {
            return Vec::new();
        }

        let mut adapted = probes.to_vec();
        adapted.retain(|probe| domain_conditions.iter().all(|it| self.meets(probe, it)));
        if adapted.is_empty() {
            // An earlier router may redirect them into a domain that this one takes.
            adapted = probes.to_vec();
        }
        let definitions = self.routes.definitions;
        for (condition, list) in guards {
            let examples = examples_of(list, &definitions.lists, &definitions.tables);
            adapted.truncate(ADAPTED_MAX);
            adapted =
                adapted.iter().flat_map(|it| self.adapt_to(condition, &examples, it)).collect();
        }
        adapted
    }

    /// Returns variations of a probe that meet a condition and keep [`LABEL`] in the local part.
    fn adapt_to(
        &self,
        condition: &Precondition,
        examples: &[Example],
        probe: &Probe,
    ) -> Vec<Probe> {
        if self.meets(probe, condition) {
            return vec![probe.clone()];
        }
        let variations = examples.iter().flat_map(|example| probe.variations(example));
        std::iter::once(probe.with_null_sender())
            .chain(variations)
            .filter(|it| AddrSpec::new(it.recipient.shown()).local().contains(LABEL))
            .filter(|it| self.meets(it, condition))
            .take(ADAPTED_MAX)
            .collect()
    }

    /// Whether a probe without affixes meets one of the router's conditions.
    fn meets(&self, probe: &Probe, condition: &Precondition) -> bool {
        let context = self.context_of(probe);
        let Some(address) = Address::new(probe.recipient.shown(), "") else { return false };
        let view = View::whole(self.routes.definitions, &context, &address, None);
        let no_dns = FixedDns::default();
        AddressResolver::new(self.routes, &no_dns, &context).holds(condition, &view)
    }

    fn context_of<'p>(&'p self, probe: &'p Probe) -> MessageContext<'p> {
        MessageContext {
            sender: probe.sender.shown(),
            personality: self.personality,
            kind: Some(SenderKind::Stranger),
            ..MessageContext::default()
        }
    }

    /// Returns the domain that the client can choose with this probe, if the router takes it.
    /// `keys` records the table lookups.
    fn choice(&self, probe: &Probe, keys: &Keys) -> Option<String> {
        let context = self.context_of(probe);
        let address = Address::new(probe.recipient.shown(), "")?;
        let whole = View::whole(self.routes.definitions, &context, &address, None);
        let view = whole.recording(keys).without(self.router.affix.as_ref())?;

        let no_dns = FixedDns::default();
        let resolver = AddressResolver::new(self.routes, &no_dns, &context);
        let mut conditions = self.router.conditions.iter().map(|(condition, _)| condition);
        if conditions.any(|it| is_decided_by_envelope(it) && !resolver.holds(it, &view)) {
            return None;
        }
        let facts = &ProbeFacts { view, probe };
        let addresses = match &self.router.action {
            Action::Redirect { to: To::Text(to), .. } => match to.value(facts)?.ok()? {
                Redirection::Addresses(addresses) => addresses,
                _ => return None,
            },
            Action::Aliases(mapping) => match mapping.apply(facts, probe.recipient.span())?.ok()? {
                Mapped::Addresses(addresses) => addresses,
                _ => return None,
            },
            _ => return None,
        };
        addresses.iter().find_map(chosen_domain)
    }
}

/// Returns a text that a prefix matches, with `filler` in place of its wildcard.
fn prefix_example(prefix: &Prefix, filler: &Example) -> Example {
    match prefix {
        Prefix::Exact(text) => Example::fixed(text),
        Prefix::UpTo(end) => filler.followed_by(&Example::fixed(end)),
    }
}

/// Returns a text that a suffix matches, with `filler` in place of its wildcard.
fn suffix_example(suffix: &Suffix, filler: &Example) -> Example {
    match suffix {
        Suffix::Exact(text) => Example::fixed(text),
        Suffix::From(start) => Example::fixed(start).followed_by(filler),
        Suffix::Delimited(delimiters) => {
            let first_delimiter = &delimiters[..delimiters.ceil_char_boundary(1)];
            Example::fixed(first_delimiter).followed_by(filler)
        }
    }
}

/// Whether a probe decides a condition. A stranger is assumed to be able to meet all others.
const fn is_decided_by_envelope(condition: &Precondition) -> bool {
    matches!(
        condition,
        Precondition::Domains(_)
            | Precondition::LocalParts(_)
            | Precondition::Senders(_)
            | Precondition::Personality { .. }
            | Precondition::ListApproved(_)
            | Precondition::TakesReports
            | Precondition::Lookup { .. }
            | Precondition::HasTable { .. }
            | Precondition::HasLines { .. }
    )
}

/// Supplies the placeholders of a router's templates for a probe. Only the characters that the
/// client is free to choose are marked as client input.
struct ProbeFacts<'a> {
    view: View<'a>,
    probe: &'a Probe,
}

impl Facts for ProbeFacts<'_> {
    fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str> {
        self.view.placeholder(placeholder)
    }

    fn fill_slot(&self, placeholder: Placeholder, out: &mut Filled) {
        // The view has split the local part into prefix, rest and suffix, but as plain text. Cut
        // the same ranges from the probe, which knows the characters that are chosen.
        let recipient = self.probe.recipient.span();
        let start = self.view.prefix.len();
        let end = start + self.view.local.len();
        let value = match placeholder {
            Placeholder::Prefix => Some(recipient.slice(0..start)),
            Placeholder::LocalPart => Some(recipient.slice(start..end)),
            Placeholder::Suffix => Some(recipient.slice(end..end + self.view.suffix.len())),
            _ => self.probe.part(placeholder),
        };
        match value {
            Some(value) => out.push_span(value),
            None => self.view.fill_slot(placeholder, out),
        }
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }

    fn tables(&self) -> &Tables {
        self.view.tables()
    }

    fn looked_up(&self, table: &str, key: &str, found: Option<&str>) {
        self.view.looked_up(table, key, found);
    }
}
