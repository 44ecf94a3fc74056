//! Decides from the rules whether a stranger can get a recipient in a foreign domain accepted.
//!
//! The search runs the rules once for all sessions of a stranger, as sets that each condition
//! splits (`walk`, `conditions`). The declarations of the conditions say which splits the stranger
//! controls. If some sessions are accepted in the end, it looks for a HELO name, a sender and a
//! recipient that give the answers which their path needs, and discards paths whose answers
//! contradict each other (`solve`). Whatever it cannot rule out counts as possible.

pub(crate) mod candidates;
mod conditions;
mod question;
mod sets;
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
use crate::{language::fact::Fact, tables::Search};
use question::{Ruling, Slot, Stranger, TopicId};
use sets::{Answer, Set};
use solve::{Demand, Outcome, Problem};
use variables::Variables;
use walk::Walk;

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
}

/// Results that are the same for all connections, and slow to compute for large tables.
#[derive(Default)]
pub(crate) struct Memory<'a> {
    rulings: HashMap<&'a Search, Rc<[Ruling<'a>]>>,
    holds_abroad: HashMap<TopicId<'a>, bool>,
}

/// Returns a path on which the client of a connection can relay. `routes_abroad`: the routers can
/// route some address in a foreign domain.
pub(crate) fn find<'a>(
    acls: Acls<'a>,
    context: Context<'a>,
    connection: &Connection,
    routes_abroad: bool,
    memory: &mut Memory<'a>,
) -> Option<Path<'a>> {
    let personality = acls.definitions.personality(connection.ends());
    let stranger = Stranger { acls, personality, connection: connection.clone(), context };
    let repetitions = repetitions(acls);
    // Most policies are closed whatever their variables contain, which is much quicker to show.
    if repetitions > 0 {
        let mut walk = Walk::new(&stranger, memory, Variables::unknown(), routes_abroad);
        if walk.session(0) == Set::NONE {
            return None;
        }
    }
    let mut walk = Walk::new(&stranger, memory, Variables::unset(), routes_abroad);
    let accepted = walk.session(repetitions);
    walk.path(accepted)
}

/// Returns how many earlier commands can matter. They leave nothing behind but variables.
fn repetitions(acls: Acls<'_>) -> usize {
    let mut names = BTreeSet::new();
    for step in acls.list.iter().flat_map(Acl::rules).flat_map(|rule| &rule.steps) {
        if let Step::Set(name, _) = step {
            names.insert(name);
        }
    }
    names.len().min(REPETITIONS_MAX)
}

impl<'a> Walk<'_, 'a> {
    /// Returns the sessions in which a foreign recipient is accepted.
    fn session(&mut self, repetitions: usize) -> Set {
        let mut numbers = 1..;
        let mut next = || numbers.next().unwrap_or_default();
        let mut sessions = self.stage_without_deferral(Stage::Connect, Set::ALL);
        for _ in 0..repetitions {
            self.said.helo = next();
            let greeting = self.either(sessions).yes;
            let greeted = self.stage(Stage::Helo, greeting);
            self.earlier_commands(greeted, next());
        }
        let helo = next();
        self.said.helo = helo;
        sessions = self.stage_without_deferral(Stage::Helo, sessions);
        for _ in 0..repetitions {
            // A refused greeting leaves the former name in force, but its rules have run.
            self.said.helo = next();
            let greeting = self.either(sessions).yes;
            let greeted = self.stage(Stage::Helo, greeting);
            sessions = self.sets.minus(sessions, greeted);
            self.said.helo = helo;
            self.earlier_commands(sessions, next());
        }
        self.variables.forget_message();
        self.said.sender = next();
        sessions = self.stage_without_deferral(Stage::Mail, sessions);
        for _ in 0..repetitions {
            self.said.recipient = next();
            let with_more = self.either(sessions).yes;
            self.stage(Stage::Rcpt, with_more);
        }
        self.said.recipient = next();
        self.said.is_relaying = true;
        self.stage_without_deferral(Stage::Rcpt, sessions)
    }

    /// Lets the client try the other commands, and a transaction with any recipient.
    fn earlier_commands(&mut self, sessions: Set, number: u32) {
        for stage in [Stage::Starttls, Stage::Auth] {
            let trying = self.either(sessions).yes;
            self.stage(stage, trying);
        }
        self.variables.forget_message();
        self.said.sender = number;
        self.said.recipient = number;
        let mut accepted = sessions;
        for stage in [Stage::Mail, Stage::Rcpt, Stage::Predata, Stage::Data] {
            let going_on = self.either(accepted).yes;
            accepted = self.stage(stage, going_on);
        }
        self.variables.forget_message();
    }

    /// Returns the path of an accepted session whose answers do not contradict each other.
    fn path(&mut self, mut accepted: Set) -> Option<Path<'a>> {
        let budget = Cell::new(solve::ANSWERS_MAX);
        let mut conflicts = 0;
        loop {
            let answers = self.sets.member(accepted)?;
            let conflict = match self.texts(&answers, &budget) {
                Ok(texts) => return Some(self.describe(&answers, &texts)),
                Err(_) if conflicts >= CONFLICTS_MAX => {
                    return Some(self.describe(&answers, &HashMap::new()));
                }
                Err(conflict) => conflict,
            };
            conflicts += 1;
            let mut consistent = Set::NONE;
            for (question, truth) in conflict {
                let other = self.sets.with((question, !truth));
                self.sets.add(&mut consistent, other);
            }
            accepted = self.sets.and(accepted, consistent);
        }
    }

    /// Finds texts that give some answers.
    ///
    /// # Errors
    /// Returns answers that contradict each other.
    fn texts(
        &self,
        answers: &[Answer],
        budget: &Cell<usize>,
    ) -> Result<HashMap<Slot, String>, Vec<Answer>> {
        let mut problems: Vec<Problem<'_, 'a>> = Vec::new();
        for answer in answers {
            let Some((slot, question)) = self.questions.get(&answer.0) else { continue };
            let demand = Demand { question, answer: *answer };
            match problems.iter_mut().find(|problem| problem.slot == *slot) {
                Some(problem) => problem.demands.push(demand),
                None => problems.push(Problem {
                    stranger: self.stranger,
                    slot: *slot,
                    demands: vec![demand],
                    budget,
                }),
            }
        }
        let mut texts = HashMap::new();
        for problem in problems {
            match problem.solve() {
                Outcome::Text(example) => {
                    texts.insert(problem.slot, example.text().to_owned());
                }
                Outcome::Conflict(conflict) => return Err(conflict),
                Outcome::Undecided => {}
            }
        }
        Ok(texts)
    }

    fn describe(&self, answers: &[Answer], texts: &HashMap<Slot, String>) -> Path<'a> {
        let text = |fact| {
            let found = self.said.slot(fact).and_then(|slot| texts.get(&slot)).cloned();
            found.unwrap_or_else(|| candidates::defaults(fact, self.stranger)[0].text().to_owned())
        };
        let contains = self.sets.containing(answers);
        let mut rules: Vec<(&Rule, Stage, bool)> = Vec::new();
        for event in &self.events {
            let matters = event.variable.is_none_or(|name| self.variables.read.contains(name));
            let is_repeated =
                rules.last().is_some_and(|(last, ..)| std::ptr::eq(*last, event.rule));
            if matters && !is_repeated && contains(event.sessions) {
                rules.push((event.rule, event.stage, !event.is_relaying));
            }
        }
        let tls = self.tls.get(&self.said.helo);
        Path {
            rules,
            client_name: text(Fact::ClientName),
            helo: text(Fact::Helo),
            sender: text(Fact::Sender),
            recipient: text(Fact::Recipient),
            is_encrypted: tls.is_some_and(|question| answers.contains(&(*question, true))),
        }
    }
}
