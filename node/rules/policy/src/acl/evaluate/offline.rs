//! Records the rule that decides, and replaces what an offline evaluation cannot know by guesses.
//!
//! An offline evaluation, such as the replay of a log, has no live client. The module `guess`
//! enumerates the alternatives. Here, the memory address of a rule or condition identifies each
//! guess, so that it gets the same answer throughout one evaluation.

use std::collections::BTreeSet;

use super::{Evaluation, Truth};
use crate::{
    acl::{
        access::source::Key,
        condition::Condition,
        decision::Verdict,
        guess::Unknown,
        rule::{Rule, Test, Verb},
    },
    language::{diagnostic::Place, fact::Fact},
    tables::Search,
};

/// Maximum number of access table entries whose actions are tried for an unknown key.
const ENTRIES_MAX: usize = 200;

impl Evaluation<'_> {
    /// Records the rule that has given a verdict. If a rule only passes on the verdict of an
    /// auxiliary ACL, the more informative rule inside that ACL stays recorded.
    pub(super) fn record_rule(&mut self, rule: &Rule, verdict: Option<&Verdict>) {
        // Remember the first rule that has asked for a later acceptance to become a deferral.
        if self.check_state.defer_if_permit.is_some() && self.check_state.deferring_rule.is_none() {
            self.check_state.deferring_rule = Some(Box::new(rule.place.clone()));
        }
        let gives_own_verdict =
            matches!(rule.verb, Verb::Deny | Verb::Drop | Verb::Defer | Verb::Discard);
        match verdict {
            None => self.decision.rule = None,
            Some(Verdict::Accept) => {
                // An accepting rule is recorded only offline, and only outside auxiliary ACLs.
                let should_record = self.depth == 0 && self.connection.guesses.is_some();
                self.decision.rule = if should_record { Some(rule.place.clone()) } else { None };
            }
            Some(_) if gives_own_verdict || self.decision.rule.is_none() => {
                self.decision.rule = Some(rule.place.clone());
            }
            Some(_) => {}
        }
    }

    /// Records that a stage has refused because none of its rules has decided.
    pub(super) fn record_no_rule(&mut self) {
        if self.depth == 0 {
            self.decision.rule = Some(Place { line: 0, text: "deny what no rule accepts".into() });
        }
    }

    /// Returns the fact that a condition depends on, if this evaluation has to guess it.
    pub(super) fn guessed_fact(&self, test: &Test) -> Option<Unknown> {
        if self.connection.guesses.is_none() || self.context.is_simulation {
            return None;
        }
        let declaration = test.condition.declaration(&self.acls.definitions.lists);
        // Even if a log has the name that is looked up, it lacks the answer of the list.
        if declaration.direct_facts.has(Fact::DnsList) {
            return Some(Unknown::DnsList);
        }
        declaration.direct_facts.iter().chain(declaration.facts().iter()).find_map(unknown_for_fact)
    }

    /// Guesses the action of an access table whose key this evaluation does not know. Returns
    /// `None` if the table should be searched as usual.
    pub(super) fn guessed_action(&self, rule: &Rule, key: Key, search: &Search) -> Option<String> {
        let guesses = self.connection.guesses.as_ref()?;
        if self.context.is_simulation {
            return None;
        }
        let guess_id = std::ptr::from_ref(rule).addr();
        match key {
            Key::Helo if guesses.is_unknown(Unknown::Helo) => {
                let action = *guesses.choose(Unknown::Helo, guess_id, &["DUNNO", "OK"])?;
                Some(action.to_owned())
            }
            Key::ReverseClient if self.connection.client_name.is_some() => None,
            Key::ReverseClient | Key::Mx(_) if guesses.guesses_opposite(Unknown::Dns, guess_id) => {
                let tables = &self.acls.definitions.tables;
                let entries = search.tables.iter().flat_map(|table| tables.values(table));
                let actions: BTreeSet<&str> =
                    entries.take(ENTRIES_MAX).map(|(_, action, _)| action).collect();
                let actions = Vec::from_iter(actions);
                let action = *guesses.choose(Unknown::Dns, guess_id, &actions)?;
                Some(action.to_owned())
            }
            _ => None,
        }
    }

    /// Evaluates a condition that depends on `fact`, and reverses the result if the guess says so.
    pub(super) async fn guess(&mut self, condition: &Condition, fact: Unknown) -> Truth {
        let truth = match condition {
            // Evaluating these conditions would record each trial as if it were real traffic.
            Condition::RateOver(..) | Condition::Greylist(_) => Truth::No,
            _ => self.evaluate_condition(condition).await,
        };
        let guess_id = std::ptr::from_ref(condition).addr();
        let guesses = self.connection.guesses.as_ref();
        if guesses.is_some_and(|guesses| guesses.guesses_opposite(fact, guess_id)) {
            Truth::of(truth != Truth::Yes)
        } else {
            truth
        }
    }
}

/// Returns the unknown that stands for a fact if conditions on it are guessed. For the other facts,
/// the caller has a value or tries several.
const fn unknown_for_fact(fact: Fact) -> Option<Unknown> {
    match fact {
        Fact::Helo => Some(Unknown::Helo),
        Fact::Certificate => Some(Unknown::Tls),
        Fact::ReverseDns => Some(Unknown::ClientName),
        Fact::DnsList => Some(Unknown::DnsList),
        Fact::Size => Some(Unknown::Size),
        Fact::History | Fact::RecipientCount => Some(Unknown::History),
        Fact::Content => Some(Unknown::Content),
        Fact::Client
        | Fact::ClientName
        | Fact::Server
        | Fact::Tls
        | Fact::User
        | Fact::Sender
        | Fact::Recipient
        | Fact::Settings
        | Fact::Finding => None,
    }
}
