//! Decides whether one text from a client can pass and fail the tests of the rules in the
//! combination that a suspected open relay needs.
//!
//! The rules ask about a sender or a name in many ways, and the search treats these questions as
//! independent. A path that needs contradictory answers is therefore no way through the rules.
//!
//! The solver generates and tests. It derives candidates for the text from the patterns and table
//! keys of each question, and looks for one that meets all constraints. If there is none, it tries
//! to prove that no other text does either. Without such a proof, the problem stays undecided.

use super::{
    candidates::{self, Coverage},
    question::{ClientInputId, Question, QuestionSubject, UntrustedClient},
    sets::Assignment,
};
use crate::language::example::Example;

/// Maximum number of steps for the answers that one search computes. Beyond it, a path counts as
/// possible.
pub(super) const SOLVER_STEPS_MAX: usize = 1_000_000;

/// The number of candidates that are tried from each question whose answer must be no. They find
/// the exceptions in its tables.
const EXCEPTIONS_MAX: usize = 256;

/// A question, and the answer that a path needs.
pub(super) struct Constraint<'q, 'a> {
    pub(super) question: &'q Question<'a>,
    /// The number of the question, and whether its answer must be yes.
    pub(super) answer: Assignment,
}

impl Constraint<'_, '_> {
    /// Whether the answer must be yes.
    const fn is_positive(&self) -> bool {
        self.answer.1
    }
}

pub(super) enum Solution {
    /// This text meets all constraints.
    Text(Example),
    /// No text gives all these answers.
    Conflict(Vec<Assignment>),
    /// Neither a text nor a contradiction was found, so the path counts as possible.
    Undecided,
}

/// The constraints on one text.
pub(super) struct ConstraintProblem<'q, 'a> {
    pub(super) stranger: &'q UntrustedClient<'a>,
    /// The input for which a text is sought.
    pub(super) input: ClientInputId,
    pub(super) constraints: Vec<Constraint<'q, 'a>>,
    /// The number of steps that are left.
    pub(super) budget: &'q std::cell::Cell<usize>,
}

impl<'q, 'a> ConstraintProblem<'q, 'a> {
    pub(super) fn solve(&self) -> Solution {
        if let Some(text) = self.find_text() {
            return Solution::Text(text);
        }

        let mut positive = self.constraints.iter().filter(|constraint| constraint.is_positive());
        let conflict = positive.find_map(|constraint| self.contradicting_constraints(constraint));
        match conflict.or_else(|| self.refute_defaults()) {
            Some(answers) if self.budget.get() > 0 => Solution::Conflict(answers),
            _ => Solution::Undecided,
        }
    }

    /// Looks for a text that meets all constraints, among the defaults and then the candidates.
    fn find_text(&self) -> Option<Example> {
        let defaults = candidates::default_texts(self.input.fact, self.stranger);
        if let Some(text) = defaults.into_iter().find(|text| self.satisfies_all(text)) {
            return Some(text);
        }
        let has_positive_constraint = self.constraints.iter().any(Constraint::is_positive);
        for constraint in &self.constraints {
            // The candidates of a list item are made to match it, so they are of little use if it
            // must not match.
            if has_positive_constraint
                && !constraint.is_positive()
                && matches!(constraint.question.subject, QuestionSubject::Item(..))
            {
                continue;
            }
            if let Some(text) = self.find_among_candidates(constraint) {
                return Some(text);
            }
        }
        None
    }

    /// Returns the first candidate of one constraint that meets all of them.
    fn find_among_candidates(&self, constraint: &Constraint<'q, 'a>) -> Option<Example> {
        let mut found = None;
        let mut candidates_left =
            if constraint.is_positive() { usize::MAX } else { EXCEPTIONS_MAX };
        candidates::visit(constraint.question, self.input, self.stranger, &mut |text| {
            if self.satisfies(constraint, text) && self.satisfies_all(text) {
                found = Some(text.clone());
            }
            candidates_left -= 1;
            found.is_none() && candidates_left > 0 && self.budget.get() > 0
        });
        found
    }

    /// Tries to prove that each text which meets `wanted` violates another constraint. On success,
    /// returns the answers of all constraints involved, including that of `wanted`.
    fn contradicting_constraints(&self, wanted: &Constraint<'q, 'a>) -> Option<Vec<Assignment>> {
        let mut conflict = vec![wanted.answer];
        // The visitor returns false to abandon the proof.
        let coverage = candidates::visit(wanted.question, self.input, self.stranger, &mut |text| {
            if !self.satisfies(wanted, text) {
                return self.budget.get() > 0;
            }
            let Some(other) = self.constraints.iter().find(|other| self.excludes(other, text))
            else {
                return false;
            };
            if !conflict.contains(&other.answer) {
                conflict.push(other.answer);
            }
            true
        });
        if coverage == Coverage::Complete { Some(conflict) } else { None }
    }

    /// Returns constraints that exclude every text, as `deny senders="*"` does.
    fn refute_defaults(&self) -> Option<Vec<Assignment>> {
        let mut conflict = Vec::new();
        for text in candidates::default_texts(self.input.fact, self.stranger) {
            let mut negative =
                self.constraints.iter().filter(|constraint| !constraint.is_positive());
            let excluding = negative.find(|constraint| self.excludes(constraint, &text))?;
            conflict.push(excluding.answer);
        }
        Some(conflict)
    }

    /// Whether a constraint excludes all texts for which an example stands.
    fn excludes(&self, constraint: &Constraint<'q, 'a>, text: &Example) -> bool {
        if self.satisfies(constraint, text) {
            return false;
        }
        if constraint.is_positive() {
            return self.is_disjoint_from_matches(constraint, text);
        }
        // A more specific entry may give another ruling to some of these texts.
        let has_exceptions =
            matches!(constraint.question.subject, QuestionSubject::Entry(_, _, Some(_)));
        text.is_exact() || !has_exceptions
    }

    /// Tries to prove that an example which fails a positive constraint does so for all values of
    /// its wildcards. That is so if the texts that meet the constraint end differently.
    fn is_disjoint_from_matches(&self, constraint: &Constraint<'q, 'a>, text: &Example) -> bool {
        let end = text.fixed_end().to_ascii_lowercase();
        let coverage =
            candidates::visit(constraint.question, self.input, self.stranger, &mut |other| {
                // Returning false abandons the proof, which leaves the coverage incomplete.
                if !self.spend_budget(1) {
                    return false;
                }
                if text.is_exact() {
                    return true;
                }
                let other_end = other.fixed_end().to_ascii_lowercase();
                let may_overlap =
                    other_end.ends_with(&end) || (end.ends_with(&other_end) && !other.is_exact());
                !may_overlap || !self.satisfies(constraint, other)
            });
        coverage == Coverage::Complete
    }

    fn satisfies_all(&self, text: &Example) -> bool {
        self.constraints.iter().all(|constraint| self.satisfies(constraint, text))
    }

    /// Whether a text gets the required answer. The cost is deducted from the budget.
    fn satisfies(&self, constraint: &Constraint<'q, 'a>, text: &Example) -> bool {
        self.spend_budget(constraint.question.cost);
        self.stranger.answer(constraint.question, Some((self.input.fact, text)))
            == constraint.is_positive()
    }

    /// Counts some steps, and returns whether the budget allows more.
    fn spend_budget(&self, steps: usize) -> bool {
        self.budget.set(self.budget.get().saturating_sub(steps));
        self.budget.get() > 0
    }
}
