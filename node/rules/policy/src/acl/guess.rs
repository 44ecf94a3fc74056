//! Guesses for the facts that an offline evaluation lacks, such as a HELO name that no log shows.
//!
//! Each fact has a harmless default. To find out whether a result depends on it, the caller repeats
//! the evaluation, and [`Guesses::advance`] leads it through the other possibilities.
//!
//! Each guess answers a yes-or-no question, and later questions depend on earlier answers. The
//! evaluations thus form a binary tree, which is searched depth first. A question is identified by
//! its fact and its *subject*, a number that the caller picks, such as the address of a condition.

use std::sync::Mutex;

use ppsw_base::MutexExt as _;

/// Maximum number of guesses that vary in one evaluation. Later ones keep their defaults.
const GUESSES_MAX: usize = 64;

/// Something that rules can depend on, but that a log may not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unknown {
    Helo,
    Tls,
    User,
    ClientName,
    /// Our address that the client has connected to.
    Server,
    /// The service and the port.
    Service,
    /// The sender or the recipient.
    Envelope,
    Size,
    Content,
    DnsList,
    Dns,
    /// Rates, greylisting, reputation and load.
    History,
    Callout,
    PolicyService,
    /// A failure of the server or of the dialogue.
    Trouble,
    /// The secret that signs return paths.
    Secret,
}

/// A set of unknowns, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unknowns(u32);

impl Unknowns {
    #[must_use]
    pub fn of(facts: &[Unknown]) -> Self {
        let mut set = Self::default();
        for fact in facts {
            set = set.with(*fact, true);
        }
        set
    }

    /// Adds a fact if `wanted` is true.
    #[must_use]
    pub fn with(self, fact: Unknown, wanted: bool) -> Self {
        if wanted { Self(self.0 | 1 << fact as u32) } else { self }
    }

    /// Returns the union of two sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub fn has(self, fact: Unknown) -> bool {
        self.0 & 1 << fact as u32 != 0
    }
}

/// The guesses of one evaluation, and the search through their alternatives.
#[derive(Debug, Default)]
pub struct Guesses(Mutex<Search>);

/// A search changes while it runs, so it equals no other.
impl PartialEq for Guesses {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

#[derive(Debug, Default)]
struct Search {
    /// The facts that may be guessed. All others keep their defaults.
    unknown: Unknowns,
    /// The questions of this evaluation in their order, each with a number for its subject.
    questions: Vec<(Unknown, usize)>,
    /// For each question, whether it gets the opposite of its default. Missing entries are false.
    non_default: Vec<bool>,
}

impl Guesses {
    /// Begins a search. The next evaluation gets all defaults.
    pub fn begin(&self, unknown: Unknowns) {
        *self.0.locked() = Search { unknown, ..Search::default() };
    }

    /// Prepares the next combination, and returns false if there is none. The last guess changes
    /// first, because it is closest to the rule that has decided.
    pub fn advance(&self) -> bool {
        let mut search = self.0.locked();
        let question_count = std::mem::take(&mut search.questions).len();
        search.non_default.resize(question_count, false);

        // Backtrack: flip the last answer that is still the default, and forget those after it.
        let Some(last_default) = search.non_default.iter().rposition(|changed| !changed) else {
            return false;
        };
        search.non_default.truncate(last_default);
        search.non_default.push(true);
        true
    }

    /// Returns the facts that did not have their defaults in the last evaluation.
    #[must_use]
    pub fn changed(&self) -> Vec<Unknown> {
        let search = self.0.locked();
        let mut facts = Vec::new();
        for ((fact, _), is_changed) in search.questions.iter().zip(&search.non_default) {
            if *is_changed {
                facts.push(*fact);
            }
        }
        facts
    }

    /// Returns the number of different facts that the last evaluation has asked for.
    #[must_use]
    pub fn facts_asked(&self) -> u32 {
        let search = self.0.locked();
        let mut facts = Unknowns::default();
        for (fact, _) in &search.questions {
            facts = facts.with(*fact, true);
        }
        facts.0.count_ones()
    }

    pub(crate) fn is_unknown(&self, fact: Unknown) -> bool {
        self.0.locked().unknown.has(fact)
    }

    /// Whether the opposite of the default holds. The same subject gets the same answer throughout
    /// an evaluation.
    pub(crate) fn guesses_opposite(&self, fact: Unknown, subject: usize) -> bool {
        let mut search = self.0.locked();
        let existing_index = search.questions.iter().position(|asked| *asked == (fact, subject));
        let index = existing_index.unwrap_or(search.questions.len());
        if !search.unknown.has(fact) || index >= GUESSES_MAX {
            return false;
        }
        if existing_index.is_none() {
            search.questions.push((fact, subject));
        }
        search.non_default.get(index) == Some(&true)
    }

    /// Chooses one of several possibilities. The first is the default.
    pub(crate) fn choose<'a, T>(
        &self,
        fact: Unknown,
        subject: usize,
        possibilities: &'a [T],
    ) -> Option<&'a T> {
        // The choice is a chain of yes-or-no questions, each with its own subject. Every yes moves
        // on to the next possibility.
        let first_subject = subject.wrapping_mul(GUESSES_MAX);
        let mut chosen = 0;
        for number in 1..possibilities.len() {
            if !self.guesses_opposite(fact, first_subject.wrapping_add(number)) {
                break;
            }
            chosen = number;
        }
        possibilities.get(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_is_tried_once() {
        let guesses = Guesses::default();
        guesses.begin(Unknowns::of(&[Unknown::Helo, Unknown::Server]));
        let mut paths = Vec::new();
        loop {
            assert!(!guesses.guesses_opposite(Unknown::Tls, 0), "known facts have no alternative");
            let helo = guesses.guesses_opposite(Unknown::Helo, 7);
            assert_eq!(guesses.guesses_opposite(Unknown::Helo, 7), helo);
            // The second question is asked only on one branch.
            paths.push(if helo {
                'x'
            } else {
                *guesses.choose(Unknown::Server, 0, &['a', 'b', 'c']).unwrap()
            });
            if !guesses.advance() {
                break;
            }
        }
        assert_eq!(paths, ['a', 'b', 'c', 'x']);
    }
}
