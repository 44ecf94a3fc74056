//! Finds the *shared domain* on which an open relay depends. This is a suffix from the private
//! section of the Public Suffix List, such as `eu.org`. A stranger may be able to get a name below
//! it, and so match a rule that trusts the whole domain.

use super::{SharedDomain, candidates, sets::Assignment, walk::RelaySearch};
use crate::language::{example::Suffixes, fact::Fact};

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
            // Stop at the first candidate that is below such a suffix and gets the answer yes.
            let mut suffix = None;
            candidates::visit(question, *input, self.stranger, &mut |candidate| {
                let client_input = Some((input.fact, candidate));
                suffix = candidate
                    .private_suffix()
                    .filter(|_| self.stranger.answer(question, client_input));
                suffix.is_none()
            });
            if let Some(name) = suffix {
                return Some(SharedDomain { name, is_of_recipient: input.fact == Fact::Recipient });
            }
        }
        None
    }
}
