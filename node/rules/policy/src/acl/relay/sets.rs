//! Sets of sessions, as binary decision diagrams over questions that are true or false.
//!
//! A list of rules has exponentially many paths, but a diagram merges those that lead to the same
//! place. At its limits, this returns sets that are too large, so that no session is overlooked.

use foldhash::HashMap;

/// Maximum number of questions. An operation recurses once for each.
const QUESTIONS_MAX: usize = 2_000;

/// Maximum number of partial results. They need about 100 bytes each.
const RESULTS_MAX: usize = 500_000;

/// A set of sessions, given by the root of its diagram. 0 and 1 are the terminal nodes, and any
/// other number `n` refers to `nodes[n - 2]` in [`SessionSets`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SessionSet(usize);

impl SessionSet {
    pub(super) const NONE: Self = Self(0);
    pub(super) const ALL: Self = Self(1);
}

/// The number of a question, and its answer.
pub(super) type Assignment = (usize, bool);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Node {
    question: usize,
    if_false: SessionSet,
    if_true: SessionSet,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Operation {
    And,
    Or,
    Minus,
}

/// The nodes of all sets. Later questions are nearer to the root, so a new condition adds one node.
#[derive(Default)]
pub(super) struct SessionSets {
    nodes: Vec<Node>,
    /// Finds existing nodes, so that equal sets always have the same number.
    by_node: HashMap<Node, SessionSet>,
    /// The memoized results of [`Self::apply`].
    results: HashMap<(Operation, SessionSet, SessionSet), SessionSet>,
    question_count: usize,
    /// A limit was reached, so sets may contain extra sessions and must no longer be subtracted.
    has_overflowed: bool,
}

impl SessionSets {
    /// Returns the number of a new question, or `None` if there are too many.
    pub(super) fn new_question(&mut self) -> Option<usize> {
        if self.question_count >= QUESTIONS_MAX {
            self.overflow();
            return None;
        }
        self.question_count += 1;
        Some(self.question_count - 1)
    }

    /// Records that some set may now contain extra sessions, because a limit was reached.
    pub(super) const fn overflow(&mut self) {
        self.has_overflowed = true;
    }

    /// Returns the sessions with this answer.
    pub(super) fn with_answer(&mut self, (question, truth): Assignment) -> SessionSet {
        if truth {
            self.intern(Node { question, if_false: SessionSet::NONE, if_true: SessionSet::ALL })
        } else {
            self.intern(Node { question, if_false: SessionSet::ALL, if_true: SessionSet::NONE })
        }
    }

    pub(super) fn and(&mut self, a: SessionSet, b: SessionSet) -> SessionSet {
        self.apply(Operation::And, a, b)
    }

    pub(super) fn or(&mut self, a: SessionSet, b: SessionSet) -> SessionSet {
        self.apply(Operation::Or, a, b)
    }

    /// Adds the sessions of `more` to a set.
    pub(super) fn add(&mut self, set: &mut SessionSet, more: SessionSet) {
        *set = self.or(*set, more);
    }

    /// Returns `a` without `b`. After an overflow, `b` may be too large, so nothing is removed.
    pub(super) fn minus(&mut self, a: SessionSet, b: SessionSet) -> SessionSet {
        if self.has_overflowed { a } else { self.apply(Operation::Minus, a, b) }
    }

    /// Returns answers that put a session into the set, preferring false ones.
    pub(super) fn example_answers(&self, mut set: SessionSet) -> Option<Vec<Assignment>> {
        let mut answers = Vec::new();
        while let Some(node) = self.node(set) {
            let truth = node.if_false == SessionSet::NONE;
            answers.push((node.question, truth));
            set = if truth { node.if_true } else { node.if_false };
        }
        if set == SessionSet::ALL { Some(answers) } else { None }
    }

    /// Returns a test for whether a set contains the session with these answers. Missing answers
    /// are false.
    pub(super) fn membership_test(
        &self,
        answers: &[Assignment],
    ) -> impl Fn(SessionSet) -> bool + use<> {
        let mut truths = vec![false; self.question_count];
        for (question, truth) in answers {
            truths[*question] = *truth;
        }
        // `contains` is indexed by set number, and starts with `NONE` and `ALL`. One pass fills it,
        // because each node comes after those that it refers to.
        let mut contains = vec![false, true];
        for node in &self.nodes {
            let branch = if truths[node.question] { node.if_true } else { node.if_false };
            contains.push(contains[branch.0]);
        }
        move |set| contains[set.0]
    }

    /// Combines two diagrams with Bryant's apply algorithm: it splits both on the topmost question
    /// and combines the corresponding branches recursively.
    fn apply(&mut self, operation: Operation, a: SessionSet, b: SessionSet) -> SessionSet {
        use Operation::{And, Minus, Or};
        match (operation, a, b) {
            (And, SessionSet::NONE, _) | (And, _, SessionSet::NONE) => return SessionSet::NONE,
            (Minus, SessionSet::NONE, _) | (Minus, _, SessionSet::ALL) => return SessionSet::NONE,
            (Or, SessionSet::ALL, _) | (Or, _, SessionSet::ALL) => return SessionSet::ALL,
            (And, SessionSet::ALL, other) | (And, other, SessionSet::ALL) => return other,
            (Or, SessionSet::NONE, other) | (Or | Minus, other, SessionSet::NONE) => return other,
            (And | Or, ..) if a == b => return a,
            (Minus, ..) if a == b => return SessionSet::NONE,
            _ => {}
        }

        if let Some(result) = self.results.get(&(operation, a, b)) {
            return *result;
        }
        if self.results.len() >= RESULTS_MAX {
            self.overflow();
            return if operation == Or { SessionSet::ALL } else { a };
        }

        let roots = [a, b].into_iter().filter_map(|set| self.node(set));
        let question = roots.map(|node| node.question).max().unwrap_or_default();
        let (a_if_false, a_if_true) = self.branches(a, question);
        let (b_if_false, b_if_true) = self.branches(b, question);
        let if_false = self.apply(operation, a_if_false, b_if_false);
        let if_true = self.apply(operation, a_if_true, b_if_true);
        let result = self.intern(Node { question, if_false, if_true });
        self.results.insert((operation, a, b), result);
        result
    }

    /// Returns what remains of a set if the topmost `question` is false, and if it is true.
    fn branches(&self, set: SessionSet, question: usize) -> (SessionSet, SessionSet) {
        match self.node(set) {
            Some(node) if node.question == question => (node.if_false, node.if_true),
            _ => (set, set),
        }
    }

    fn node(&self, set: SessionSet) -> Option<Node> {
        self.nodes.get(set.0.checked_sub(2)?).copied()
    }

    /// Returns the unique set for a node. A node whose branches are equal is left out.
    fn intern(&mut self, node: Node) -> SessionSet {
        if node.if_false == node.if_true {
            return node.if_false;
        }
        *self.by_node.entry(node).or_insert_with(|| {
            self.nodes.push(node);
            SessionSet(self.nodes.len() + 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        /// Compares with truth tables over four questions, which fit into 16 bits.
        #[test]
        fn operations_agree_with_truth_tables(
            steps in proptest::collection::vec((0..3, 0..40_usize, 0..40_usize), 1..30),
        ) {
            let mut sets = SessionSets::default();
            let mut known = vec![(SessionSet::NONE, 0_u16), (SessionSet::ALL, u16::MAX)];
            for table in [0xAAAA, 0xCCCC, 0xF0F0, 0xFF00] {
                let question = sets.new_question().unwrap();
                known.push((sets.with_answer((question, true)), table));
            }
            for (operation, first, second) in steps {
                let (a, in_a) = known[first % known.len()];
                let (b, in_b) = known[second % known.len()];
                let (set, table) = match operation {
                    0 => (sets.and(a, b), in_a & in_b),
                    1 => (sets.or(a, b), in_a | in_b),
                    _ => (sets.minus(a, b), in_a & !in_b),
                };
                for row in 0..16 {
                    let answers: Vec<Assignment> = (0..4).map(|it| (it, row >> it & 1 == 1)).collect();
                    assert_eq!(sets.membership_test(&answers)(set), table >> row & 1 == 1);
                }
                assert_eq!(sets.example_answers(set).is_some(), table != 0);
                assert!(sets.example_answers(set).is_none_or(|answers| sets.membership_test(&answers)(set)));
                known.push((set, table));
            }
        }
    }
}
