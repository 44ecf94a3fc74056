//! Finds rewriting rules that let an untrusted client choose the domain to which mail goes.
//!
//! A [`Probe`] is a made-up envelope in which the characters that a client can choose are marked.
//! Probes are built from [`Example`]s, which are texts that a rule's pattern matches. A [`Trial`]
//! records the tables that the rule consults, and whether marked characters decide the new domain.

use super::{Probe, Probed, Trial, chosen_domain, examples_of};
use crate::{
    language::{definitions::Definitions, diagnostic::Place, example::Example},
    rewrite::{AddressPlace, DomainPattern, Pattern, Replacer, Rewrites, Rule, RuleSet},
};

/// A rewriting rule for recipients, with the lists and tables needed to run it on a probe.
pub(crate) struct ProbedRewriting<'a> {
    rule: &'a Rule,
    definitions: &'a Definitions,
}

impl Rewrites {
    /// Returns the rules of these blocks that apply to recipients.
    pub(crate) fn for_probes<'a>(
        &'a self,
        sets: &[&RuleSet],
        definitions: &'a Definitions,
    ) -> Vec<ProbedRewriting<'a>> {
        let rules =
            self.rules.iter().filter(|rule| rule.applies_to(AddressPlace::EnvelopeRecipient));
        let rules = rules.filter(|rule| !rule.is_open && sets.contains(&&rule.set));
        rules.map(|rule| ProbedRewriting { rule, definitions }).collect()
    }
}

impl ProbedRewriting<'_> {
    pub(crate) const fn place(&self) -> &Place {
        &self.rule.place
    }
}

impl Probed for ProbedRewriting<'_> {
    fn examples(&self) -> Vec<Example> {
        match &self.rule.pattern {
            Pattern::Parts { local, domain: DomainPattern::Wild(domain) } => Example::of_glob(
                &format!("{}@{}", local.parts().join("*"), domain.parts().join("*")),
            ),
            Pattern::Parts { local, domain: DomainPattern::Listed(list) } => {
                let mut examples = Example::of_glob(&local.parts().join("*"));
                examples.extend(examples_of(
                    list,
                    &self.definitions.lists,
                    &self.definitions.tables,
                ));
                examples
            }
            Pattern::Whole(regex, _) => {
                let (examples, _is_complete) = Example::of_regex(regex.as_str());
                examples
            }
            Pattern::Replacer(_) => Vec::new(),
        }
    }

    fn try_probe(&self, probe: &Probe) -> Trial {
        let mut trial = Trial::default();
        let replaced = self.rule.apply_to_spelling(probe.recipient.span(), self.definitions);
        if let Pattern::Replacer(Replacer::Map(mapping)) = &self.rule.pattern {
            trial.tables.extend(mapping.search.tables.iter().map(ToString::to_string));
        }
        if let Some(to) = self.rule.to.as_ref().filter(|_| replaced.is_some()) {
            trial.tables.extend(to.table_names().into_iter().map(str::to_owned));
        }
        // `open_names` has the domain and any source route, if they contain marked characters.
        if let Some(Ok(Some(new))) = replaced
            && let Some(domain) = chosen_domain(&new)
        {
            trial.domains.push((domain, probe.clone()));
        }
        trial
    }
}
