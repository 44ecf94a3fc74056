//! Finds the domain that opens a path, if anybody can get a name below it.

use super::{SharedDomain, candidates, sets::Assignment, walk::RelaySearch};
use crate::language::{example::Suffixes, fact::Fact};

impl RelaySearch<'_, '_> {
    /// Returns a shared domain below which a stranger needs a name to give these answers.
    pub(super) fn shared_domain(&self, answers: &[Assignment]) -> Option<SharedDomain> {
        if self.stranger.suffixes == Suffixes::Icann {
            return None;
        }
        for (number, _) in answers.iter().filter(|(_, truth)| *truth) {
            let Some((input, question)) = self.questions.get(number) else { continue };
            if !input.is_foreign && input.fact != Fact::Helo {
                continue;
            }
            let mut suffix = None;
            candidates::visit(question, *input, self.stranger, &mut |text| {
                let said = Some((input.fact, text));
                suffix = text.private_suffix().filter(|_| self.stranger.answer(question, said));
                suffix.is_none()
            });
            if let Some(name) = suffix {
                return Some(SharedDomain { name, is_of_recipient: input.fact == Fact::Recipient });
            }
        }
        None
    }
}
