//! Explains to people how rules came to a decision.

use super::decision::Stage;
use crate::language::diagnostic::Place;

/// The rules that ran in one stage, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub stage: Stage,
    /// Name of the ACL.
    pub acl: String,
    pub rules: Vec<TriedRule>,
}

/// A rule that ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TriedRule {
    pub place: Place,
    /// The conditions up to the one that decided.
    pub conditions: Vec<AskedCondition>,
    /// The effects of the rule's modifiers.
    pub effects: Vec<String>,
    /// The name of the verdict, such as `accept`, or `None` if the next rule ran.
    pub verdict: Option<&'static str>,
}

/// A condition that was evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AskedCondition {
    pub text: Box<str>,
    /// `yes`, `no`, or `later` for a temporary failure.
    pub answer: &'static str,
    /// The facts behind the answer.
    pub why: String,
    /// The conditions inside a group.
    pub conditions: Vec<Self>,
    /// The rules of an auxiliary ACL that ran.
    pub rules: Vec<TriedRule>,
}

/// Notes about the current rule or condition.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) rules: Vec<TriedRule>,
    pub(crate) conditions: Vec<AskedCondition>,
    pub(crate) effects: Vec<String>,
}
