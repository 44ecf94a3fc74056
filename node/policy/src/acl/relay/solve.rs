//! Decides whether one text can give several answers at once.
//!
//! The rules ask about a sender or a name in many ways, and the diagrams treat these questions as
//! independent. A path that needs contradictory answers is therefore no way through the rules.

use super::{
    candidates::{self, Coverage},
    question::{Question, Stranger, TextSlot, Topic},
    sets::Answer,
};
use crate::language::example::Example;

/// Maximum number of steps for the answers that one search computes. Beyond it, a path counts as possible.
pub(super) const ANSWERS_MAX: usize = 1_000_000;

/// The number of candidates that are tried from each question whose answer must be no. They find
/// the exceptions in its tables.
const EXCEPTIONS_MAX: usize = 256;

/// A question, and the answer that a path needs.
pub(super) struct Constraint<'q, 'a> {
    pub(super) question: &'q Question<'a>,
    pub(super) answer: Answer,
}

pub(super) enum Outcome {
    /// This text meets all demands.
    Text(Example),
    /// No text gives all these answers.
    Conflict(Vec<Answer>),
    Undecided,
}

/// The demands on one text.
pub(super) struct Problem<'q, 'a> {
    pub(super) stranger: &'q Stranger<'a>,
    pub(super) slot: TextSlot,
    pub(super) constraints: Vec<Constraint<'q, 'a>>,
    /// The number of steps that are left.
    pub(super) budget: &'q std::cell::Cell<usize>,
}

impl<'q, 'a> Problem<'q, 'a> {
    pub(super) fn solve(&self) -> Outcome {
        if let Some(text) = self.find_text() {
            return Outcome::Text(text);
        }
        let mut positive = self.constraints.iter().filter(|demand| demand.answer.1);
        let conflict = positive.find_map(|demand| self.contradicting_constraints(demand));
        match conflict.or_else(|| self.refute_defaults()) {
            Some(answers) if self.budget.get() > 0 => Outcome::Conflict(answers),
            _ => Outcome::Undecided,
        }
    }

    fn find_text(&self) -> Option<Example> {
        let meets_all =
            |text: &Example| self.constraints.iter().all(|demand| self.satisfies(demand, text));
        let mut found =
            candidates::default_texts(self.slot.fact, self.stranger).into_iter().find(meets_all);
        let needs_yes = self.constraints.iter().any(|demand| demand.answer.1);
        for demand in &self.constraints {
            if found.is_some() {
                break;
            }
            if needs_yes && !demand.answer.1 && matches!(demand.question.topic, Topic::Item(..)) {
                continue;
            }
            let mut left = if demand.answer.1 { usize::MAX } else { EXCEPTIONS_MAX };
            candidates::visit(demand.question, self.slot, self.stranger, &mut |text| {
                if self.satisfies(demand, text) && meets_all(text) {
                    found = Some(text.clone());
                }
                left -= 1;
                found.is_none() && left > 0 && self.budget.get() > 0
            });
        }
        found
    }

    /// Returns demands that exclude every text which meets this one, together with this one.
    fn contradicting_constraints(&self, wanted: &Constraint<'q, 'a>) -> Option<Vec<Answer>> {
        let mut conflict = vec![wanted.answer];
        let coverage = candidates::visit(wanted.question, self.slot, self.stranger, &mut |text| {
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
        (coverage == Coverage::Complete).then_some(conflict)
    }

    /// Returns demands that exclude every text, as `deny senders="*"` does.
    fn refute_defaults(&self) -> Option<Vec<Answer>> {
        let mut conflict = Vec::new();
        for text in candidates::default_texts(self.slot.fact, self.stranger) {
            let mut negative = self.constraints.iter().filter(|demand| !demand.answer.1);
            conflict.push(negative.find(|demand| self.excludes(demand, &text))?.answer);
        }
        Some(conflict)
    }

    /// Whether a demand excludes all texts for which an example stands.
    fn excludes(&self, demand: &Constraint<'q, 'a>, text: &Example) -> bool {
        if self.satisfies(demand, text) {
            return false;
        }
        if !demand.answer.1 {
            // A more specific entry may give another ruling to some of these texts.
            let has_exceptions = matches!(demand.question.topic, Topic::Entry(_, _, Some(_)));
            return text.is_exact() || !has_exceptions;
        }
        // Another choice for a wildcard might meet the demand, unless the texts end differently.
        let end = text.fixed_end().to_ascii_lowercase();
        let coverage = candidates::visit(demand.question, self.slot, self.stranger, &mut |other| {
            let other_end = other.fixed_end().to_ascii_lowercase();
            let may_overlap = end.ends_with(&other_end) && !other.is_exact()
                || other_end.ends_with(&end) && !text.is_exact();
            self.spend(1) && (text.is_exact() || !may_overlap || !self.satisfies(demand, other))
        });
        coverage == Coverage::Complete
    }

    fn satisfies(&self, demand: &Constraint<'q, 'a>, text: &Example) -> bool {
        self.spend(demand.question.cost);
        self.stranger.answer(demand.question, Some((self.slot.fact, text))) == demand.answer.1
    }

    /// Counts some steps, and returns whether the budget allows more.
    fn spend(&self, steps: usize) -> bool {
        self.budget.set(self.budget.get().saturating_sub(steps));
        self.budget.get() > 0
    }
}
