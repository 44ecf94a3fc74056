//! Finds the *shared domain* on which an open relay depends. This is a suffix from the private
//! section of the Public Suffix List, such as `eu.org`. A stranger may be able to get a name below
//! it, and so match a rule that trusts the whole domain.

use std::collections::BTreeSet;

use super::{
    SHARED_DOMAINS_MAX, SharedDomain, candidates, question::ClientInputId, sets::Assignment,
    walk::RelaySearch,
};
use crate::language::{
    example::{Example, Suffixes},
    fact::Fact,
};

impl RelaySearch<'_, '_> {
    /// Returns a shared domain below which a stranger needs a name to give these answers.
    pub(super) fn shared_domain(&self, answers: &[Assignment]) -> Option<SharedDomain> {
        if self.stranger.suffixes == Suffixes::Icann {
            return None;
        }
        for (question_number, _) in answers.iter().filter(|(_, truth)| *truth) {
            let Some((input, question)) = self.questions.get(question_number) else { continue };
            if !input.is_foreign && input.fact != Fact::Helo {
                continue;
            }
            let mut first = None;
            let mut names = BTreeSet::new();
            candidates::visit(question, *input, self.stranger, &mut |candidate| {
                if let Some(suffix) = candidate.private_suffix()
                    && self.stranger.answer(question, Some((input.fact, candidate)))
                {
                    // Another rule may refuse some of the domains in a table.
                    if self.gives_answers(*input, candidate, answers) {
                        names.insert(suffix);
                    } else {
                        first.get_or_insert(suffix);
                    }
                }
                names.len() < SHARED_DOMAINS_MAX
            });
            // If the path needs more of the text, such as a local part, no candidate fits all of it.
            if names.is_empty() {
                names.extend(first);
            }
            if !names.is_empty() {
                let is_of_recipient = input.fact == Fact::Recipient;
                let answer = (*question_number, true);
                return Some(SharedDomain { names, answer, is_of_recipient });
            }
        }
        None
    }

    /// Whether a text gives all those answers that concern its input.
    fn gives_answers(&self, input: ClientInputId, text: &Example, answers: &[Assignment]) -> bool {
        answers.iter().all(|(number, truth)| {
            self.questions.get(number).is_none_or(|(asked, question)| {
                *asked != input
                    || self.stranger.answer(question, Some((input.fact, text))) == *truth
            })
        })
    }
}
