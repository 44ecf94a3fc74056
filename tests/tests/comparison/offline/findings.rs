//! Groups the differences by kind, so that a person has to judge only a few examples.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use regex::Regex;

use super::policy::Policy;
use crate::{differences::Difference, report};

/// The limits for the examples of a kind.
const POLICIES_MAX: usize = 2;
const ENVELOPES_MAX: usize = 6;

pub(super) struct Finding<'a> {
    pub(super) policy: &'a Policy,
    pub(super) description: String,
    pub(super) difference: Difference,
    /// Whether mail that was delivered is now stopped, although `policy check` says nothing new.
    pub(super) is_silent_refusal: bool,
}

/// Prints each kind with its smallest policies, beginning with the silent refusals.
pub(super) fn print(findings: &[Finding<'_>]) {
    let mut kinds: BTreeMap<_, Vec<&Finding<'_>>> = BTreeMap::new();
    for finding in findings {
        kinds.entry((!finding.is_silent_refusal, finding.kind())).or_default().push(finding);
    }
    for ((_, kind), mut equal) in kinds {
        equal.sort_by_key(|one| (one.policy.statements.len(), one.description.len()));
        let mut policies = BTreeSet::new();
        let mut examples = equal.clone();
        examples.retain(|one| policies.insert(one.policy.description()));
        let warning = if equal[0].is_silent_refusal { "SILENTLY STOPPED, " } else { "" };
        println!("\n=== {warning}{} cases in {} policies: {kind}", equal.len(), policies.len());
        for example in examples.iter().take(POLICIES_MAX) {
            report::print_lines("  work: ", example.description.lines());
            report::print_lines("  - ", example.difference.old.iter().map(String::as_str));
            report::print_lines("  + ", example.difference.new.iter().map(String::as_str));
        }
        let envelopes = BTreeSet::from_iter(equal.iter().filter_map(|one| one.envelope()));
        let spread = envelopes.iter().step_by(envelopes.len().div_ceil(ENVELOPES_MAX).max(1));
        report::print_lines("  such as: ", spread.map(String::as_str));
    }
}

impl Finding<'_> {
    /// Differences are of one kind if they have the same form, and their policies the same keywords.
    fn kind(&self) -> String {
        let statements = self.policy.statements.iter().filter(|one| !one.is_table_entry());
        let keywords = Vec::from_iter(BTreeSet::from_iter(statements.map(|one| one.first_word())));
        let Difference { key, old, new, .. } = &self.difference;
        format!("{:?} with {}: {} → {}", key.place, keywords.join(", "), forms(old), forms(new))
    }

    fn envelope(&self) -> Option<String> {
        let (_, envelope) = self.description.split_once("\nMAIL ")?;
        Some(format!("MAIL {}", envelope.replace('\n', " ")))
    }
}

/// Reduces lines to their first words and their codes, with the slot that a value does not fit.
fn forms(lines: &[String]) -> String {
    static FORM: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"^refuse [^:(]*[0-9]|^[a-z]+| as an? [a-z ]+").unwrap());
    let mut forms = BTreeSet::new();
    for line in lines {
        forms.insert(String::from_iter(FORM.find_iter(line).map(|found| found.as_str())));
    }
    if forms.is_empty() { "nothing".to_owned() } else { Vec::from_iter(forms).join(" and ") }
}
