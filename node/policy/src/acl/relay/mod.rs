//! Decides from the rules whether a stranger can get a recipient in a foreign domain accepted.
//!
//! The search runs the rules once for all sessions of a stranger, as sets that each condition
//! splits (`walk`, `conditions`). The declarations of the conditions say which splits the stranger
//! controls. If some sessions are accepted in the end, it looks for a HELO name, a sender and a
//! recipient that give the answers which their path needs, and discards paths whose answers
//! contradict each other (`solve`). Whatever it cannot rule out counts as possible.
//!
//! This is symbolic execution. A *stranger* is a client that the site has no reason to trust. A
//! *text* is an input that it chooses, and a *question* is a yes-or-no test, mostly of one text.
//! A session is described by its *answers* to all questions.

pub(crate) mod address_classes;
pub(crate) mod candidates;
mod conditions;
pub(crate) mod networks;
mod question;
mod sets;
mod shared_domains;
mod solve;
mod variables;
mod walk;

use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    rc::Rc,
};

use super::{
    connection::Connection,
    context::Context,
    decision::Stage,
    evaluate::Acls,
    rule::{Acl, Rule, Step},
};
use crate::{
    language::{example::Suffixes, fact::Fact},
    tables::Search,
};
use question::{AccessRuling, ClientInputId, QuestionSubjectId, UntrustedClient};
use sets::{Assignment, SessionSet};
use solve::{Constraint, ConstraintProblem, Solution};
use variables::Variables;
use walk::RelaySearch;

/// Maximum number of earlier commands of each kind that may prepare variables for the last one.
const REPETITIONS_MAX: usize = 4;

/// Maximum number of contradictory paths that are discarded before the next counts as possible.
const CONFLICTS_MAX: usize = 2_000;

/// A way through the rules.
#[derive(Debug)]
pub(crate) struct Path<'a> {
    /// The rules that match on it, each with its stage and whether it runs for an earlier command.
    pub(crate) rules: Vec<(&'a Rule, Stage, bool)>,
    /// The texts that the stranger gives. They are only a guess if some condition is undecided.
    pub(crate) client_name: String,
    pub(crate) helo: String,
    pub(crate) sender: String,
    pub(crate) recipient: String,
    pub(crate) is_encrypted: bool,
    /// Only a search with [`Suffixes::All`] finds one.
    pub(crate) shared_domain: Option<SharedDomain>,
}

/// A suffix from the private section of the Public Suffix List, on which a path depends.
#[derive(Debug)]
pub(crate) struct SharedDomain {
    pub(crate) name: String,
    /// The recipient is below it, and not the client.
    pub(crate) is_of_recipient: bool,
}

/// Results that are the same for all connections, and slow to compute for large tables.
#[derive(Default)]
pub(crate) struct TableCache<'a> {
    /// The results depend on these, so the searches that use the cache take them from here.
    suffixes: Suffixes,
    rulings: HashMap<&'a Search, Rc<[AccessRuling<'a>]>>,
    holds_for_foreign_domains: HashMap<QuestionSubjectId<'a>, bool>,
}

impl TableCache<'_> {
    pub(crate) fn for_suffixes(suffixes: Suffixes) -> Self {
        Self { suffixes, ..Self::default() }
    }
}

/// Returns a path on which the client of a connection can relay. `routes_foreign_domains`: the routers can
/// route some address in a foreign domain.
pub(crate) fn find<'a>(
    acls: Acls<'a>,
    context: Context<'a>,
    connection: &Connection,
    routes_foreign_domains: bool,
    cache: &mut TableCache<'a>,
) -> Option<Path<'a>> {
    let personality = acls.definitions.personality(connection.ends());
    let connection = connection.clone();
    let stranger =
        UntrustedClient { acls, personality, connection, context, suffixes: cache.suffixes };
    let repetitions = relevant_repetitions(acls);

    // Most policies are closed whatever their variables contain, which is much quicker to show.
    if repetitions > 0 {
        let mut search =
            RelaySearch::new(&stranger, cache, Variables::unknown(), routes_foreign_domains);
        if search.relaying_sessions(0) == SessionSet::NONE {
            return None;
        }
    }

    let mut search = RelaySearch::new(&stranger, cache, Variables::unset(), routes_foreign_domains);
    let accepted = search.relaying_sessions(repetitions);
    search.consistent_path(accepted)
}

/// Whether the client of a connection may be able to get any address accepted. A bare `<postmaster>` does not
/// count, because even a service that is closed to strangers accepts it.
pub(crate) fn may_enter(acls: Acls<'_>, context: Context<'_>, connection: &Connection) -> bool {
    let mut cache = TableCache::default();
    let personality = acls.definitions.personality(connection.ends());
    let connection = connection.clone();
    let stranger =
        UntrustedClient { acls, personality, connection, context, suffixes: cache.suffixes };
    let mut search = RelaySearch::new(&stranger, &mut cache, Variables::unset(), true);
    let sessions = search.sessions_before_last_recipient(relevant_repetitions(acls));
    search.latest_inputs.has_domain = true;
    search.stage_without_deferral(Stage::Rcpt, sessions) != SessionSet::NONE
}

/// Returns how many earlier commands can matter. They leave nothing behind but variables.
fn relevant_repetitions(acls: Acls<'_>) -> usize {
    let mut names = BTreeSet::new();
    for step in acls.list.iter().flat_map(Acl::rules).flat_map(|rule| &rule.steps) {
        if let Step::Set(name, _) = step {
            names.insert(name);
        }
    }
    names.len().min(REPETITIONS_MAX)
}

/// Returns the number for a new text of the client.
fn next_number(last_number: &mut u32) -> u32 {
    *last_number += 1;
    *last_number
}

impl<'a> RelaySearch<'_, 'a> {
    /// Returns the sessions in which a foreign recipient is accepted.
    fn relaying_sessions(&mut self, repetitions: usize) -> SessionSet {
        let sessions = self.sessions_before_last_recipient(repetitions);
        self.latest_inputs.is_relaying = true;
        self.stage_without_deferral(Stage::Rcpt, sessions)
    }

    /// Returns the sessions that reach the final `RCPT`. Before each required command, the client
    /// may send `repetitions` rounds of optional ones, whose rules can set variables.
    fn sessions_before_last_recipient(&mut self, repetitions: usize) -> SessionSet {
        let mut last_number = 0;
        let mut sessions = self.stage_without_deferral(Stage::Connect, SessionSet::ALL);

        // Optional greetings and transactions come before the greeting that stays in force.
        for _ in 0..repetitions {
            self.latest_inputs.helo = next_number(&mut last_number);
            let greeting = self.split_by_free_choice(sessions).yes;
            let greeted = self.run_stage(Stage::Helo, greeting);
            self.earlier_commands(greeted, next_number(&mut last_number));
        }
        let helo = next_number(&mut last_number);
        self.latest_inputs.helo = helo;
        sessions = self.stage_without_deferral(Stage::Helo, sessions);
        for _ in 0..repetitions {
            // A refused greeting leaves the former name in force, but its rules have run.
            self.latest_inputs.helo = next_number(&mut last_number);
            let greeting = self.split_by_free_choice(sessions).yes;
            let greeted = self.run_stage(Stage::Helo, greeting);
            sessions = self.sets.minus(sessions, greeted);
            self.latest_inputs.helo = helo;
            self.earlier_commands(sessions, next_number(&mut last_number));
        }

        // The final transaction may have other recipients before the last one.
        self.variables.forget_message();
        self.latest_inputs.sender = next_number(&mut last_number);
        sessions = self.stage_without_deferral(Stage::Mail, sessions);
        for _ in 0..repetitions {
            self.latest_inputs.recipient = next_number(&mut last_number);
            let with_more = self.split_by_free_choice(sessions).yes;
            self.run_stage(Stage::Rcpt, with_more);
        }
        self.latest_inputs.recipient = next_number(&mut last_number);
        sessions
    }

    /// Lets the client try the other commands, and a transaction with any recipient.
    fn earlier_commands(&mut self, sessions: SessionSet, number: u32) {
        for stage in [Stage::Starttls, Stage::Auth] {
            let trying = self.split_by_free_choice(sessions).yes;
            self.run_stage(stage, trying);
        }
        self.variables.forget_message();
        self.latest_inputs.sender = number;
        self.latest_inputs.recipient = number;
        let mut accepted = sessions;
        for stage in [Stage::Mail, Stage::Rcpt, Stage::Predata, Stage::Data] {
            let going_on = self.split_by_free_choice(accepted).yes;
            accepted = self.run_stage(stage, going_on);
        }
        self.variables.forget_message();
    }

    /// Returns the path of an accepted session whose answers do not contradict each other.
    fn consistent_path(&mut self, mut accepted: SessionSet) -> Option<Path<'a>> {
        let budget = Cell::new(solve::ANSWERS_MAX);
        let mut conflicts = 0;
        loop {
            let answers = self.sets.example_answers(accepted)?;
            let conflict = match self.find_texts(&answers, &budget) {
                Ok(texts) => return Some(self.describe_relay_path(&answers, &texts)),
                Err(_) if conflicts >= CONFLICTS_MAX => {
                    return Some(self.describe_relay_path(&answers, &HashMap::new()));
                }
                Err(conflict) => conflict,
            };
            conflicts += 1;

            // Keep only the sessions that differ from the conflict in at least one answer.
            let mut consistent = SessionSet::NONE;
            for (question, truth) in conflict {
                let other = self.sets.with_answer((question, !truth));
                self.sets.add(&mut consistent, other);
            }
            accepted = self.sets.and(accepted, consistent);
        }
    }

    /// Finds a text for each input of the client, such that the questions get these answers.
    ///
    /// # Errors
    /// Returns answers that contradict each other.
    fn find_texts(
        &self,
        answers: &[Assignment],
        budget: &Cell<usize>,
    ) -> Result<HashMap<ClientInputId, String>, Vec<Assignment>> {
        // Group the answers by the input that they concern. Each group is solved on its own.
        let mut problems: Vec<ConstraintProblem<'_, 'a>> = Vec::new();
        for answer in answers {
            let Some((input, question)) = self.questions.get(&answer.0) else { continue };
            let constraint = Constraint { question, answer: *answer };
            match problems.iter_mut().find(|problem| problem.input == *input) {
                Some(problem) => problem.constraints.push(constraint),
                None => problems.push(ConstraintProblem {
                    stranger: self.stranger,
                    input: *input,
                    constraints: vec![constraint],
                    budget,
                }),
            }
        }

        let mut texts = HashMap::new();
        for problem in problems {
            match problem.solve() {
                Solution::Text(example) => {
                    texts.insert(problem.input, example.text().to_owned());
                }
                Solution::Conflict(conflict) => return Err(conflict),
                Solution::Undecided => {}
            }
        }
        Ok(texts)
    }

    fn describe_relay_path(
        &self,
        answers: &[Assignment],
        texts: &HashMap<ClientInputId, String>,
    ) -> Path<'a> {
        let contains = self.sets.membership_test(answers);
        let mut rules: Vec<(&Rule, Stage, bool)> = Vec::new();
        for effect in &self.rule_effects {
            let matters =
                effect.variable.is_none_or(|name| self.variables.read_variables.contains(name));
            let is_repeated =
                rules.last().is_some_and(|(last, ..)| std::ptr::eq(*last, effect.rule));
            if matters && !is_repeated && contains(effect.sessions) {
                rules.push((effect.rule, effect.stage, !effect.is_relaying));
            }
        }
        let tls = self.tls_questions.get(&self.latest_inputs.helo);
        Path {
            rules,
            client_name: self.text_of(Fact::ClientName, texts),
            helo: self.text_of(Fact::Helo, texts),
            sender: self.text_of(Fact::Sender, texts),
            recipient: self.text_of(Fact::Recipient, texts),
            is_encrypted: tls.is_some_and(|question| answers.contains(&(*question, true))),
            shared_domain: self.shared_domain(answers),
        }
    }

    /// Returns the text that was found for a fact, or else its first default.
    fn text_of(&self, fact: Fact, texts: &HashMap<ClientInputId, String>) -> String {
        if let Some(input) = self.latest_inputs.input(fact)
            && let Some(text) = texts.get(&input)
        {
            return text.clone();
        }
        candidates::default_texts(fact, self.stranger)[0].text().to_owned()
    }
}
