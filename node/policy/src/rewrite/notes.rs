//! Finds the rules that refuse some ordinary recipients, so that `policy check` can say so.

use super::{AddressPlace, Pattern, Rule};
use crate::language::template::{Piece, Placeholder};

/// Returns a note if a rule for recipients makes a domain from a local part, which allows many
/// characters that a domain does not.
pub(super) fn of(rule: &Rule) -> Option<&'static str> {
    let pieces = rule.to.as_ref()?.pieces();
    let at = pieces.iter().rposition(|it| matches!(it, Piece::Text(text) if text.contains('@')))?;
    let may_misfit = rule.applies_to(AddressPlace::EnvelopeRecipient)
        && pieces[at..].iter().any(|piece| may_be_of_local_part(piece, &rule.pattern));
    may_misfit.then_some("a recipient is refused if this rule would give it an invalid domain")
}

fn may_be_of_local_part(piece: &Piece, pattern: &Pattern) -> bool {
    match (piece, pattern) {
        (Piece::Wildcard(number), Pattern::Parts { local, .. }) => *number <= local.stars(),
        (Piece::Wildcard(_) | Piece::Placeholder(Placeholder::LocalPart), _) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use crate::{Configuration, POLICY};

    #[test]
    fn only_a_domain_from_the_local_part_of_a_recipient_gets_a_note() {
        for (rule, count) in [
            (r#"address "*=*@a.example" to="{1}@{2}.a.example""#, 1),
            (r#"address "*=*@a.example" to="{1}@{2}.a.example" flags="F""#, 0),
            (r#"address "*+*@*" to="{1}@{3}""#, 0),
        ] {
            let files = [(POLICY.to_owned(), format!("rewrite {{ {rule} }}").into_bytes())];
            let configuration = Configuration::from_files(&files.into()).unwrap();
            assert_eq!(configuration.notes().len(), count, "{rule}");
        }
    }
}
