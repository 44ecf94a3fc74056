//! Follows a recipient through the rewriting rules for the [relay guard](crate::language::guard).

use std::cell::RefCell;

use ppsw_mail::{AddrSpec, local_part::unquoted};

use super::{AddressPlace, Draft, Rewrites, Rule, RuleSet};
use crate::language::{
    definitions::Definitions,
    guard::{Evidence, Judge, Lineage, Statement},
    slots::NewAddress,
};

/// One change of an address by a rule.
pub(super) struct Step {
    statement: Statement,
    old: String,
    new: NewAddress,
}

impl Step {
    pub(super) fn new(rule: &Rule, old: &str, new: NewAddress) -> Self {
        let statement = Statement { line: rule.place.line, is_open: rule.is_open };
        Self { statement, old: old.to_owned(), new }
    }
}

impl Rewrites {
    /// Returns the lineage that a recipient has after the block `set`, given the one `before` it.
    pub(crate) fn lineage_after(
        &self,
        set: &RuleSet,
        definitions: &Definitions,
        address: &str,
        before: &Lineage,
        evidence: &Evidence<'_>,
    ) -> Lineage {
        let steps = RefCell::default();
        let draft = Draft { steps: Some(&steps), ..Draft::new(address) };
        self.apply_noting_misfit(
            set,
            definitions,
            draft,
            AddressPlace::EnvelopeRecipient,
            &mut None,
        );

        // We have signed a valid return path ourselves, so it counts as written.
        let is_return_path = set.0.is_none() && definitions.restore(address).is_some();
        let first = if is_return_path { Lineage::WRITTEN } else { before.clone() };
        steps.take().into_iter().fold(first, |lineage, Step { statement, old, new }| {
            let old = AddrSpec::new(&old);
            let local = &unquoted(old.local()).to_ascii_lowercase();
            let domain = &old.canonical_domain();
            let judge =
                Judge { definitions, statement, local, domain, lineage: &lineage, evidence };
            judge.lineage_of(&new, false)
        })
    }
}
