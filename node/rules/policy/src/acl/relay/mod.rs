//! Decides from the rules whether a stranger can get a recipient in a foreign domain accepted.
//!
//! This is symbolic execution, with these terms:
//!
//! - A *text* is an input that the stranger chooses, such as its HELO name, a sender or a
//!   recipient.
//! - A *session* is described by its *answers* to all questions (see `question`), most of which
//!   test one text.
//!
//! The search has two steps. Whatever it cannot rule out counts as possible.
//!
//! 1. Run the rules once for all sessions, as sets that each condition splits (`walk`,
//!    `conditions`). The declarations of the conditions say which splits the stranger controls.
//! 2. Pick an accepted session, and look for texts that give its answers (`solve`). If the answers
//!    contradict each other, discard it and pick another.
//!
//! A domain is *foreign* if a stranger could register it, which excludes all domains that the
//! policy spells out. `*example.edu` matches foreign domains such as `badexample.edu`, whereas
//! `*.example.edu` matches none.
//!
//! The second step is needed because the first treats questions as independent. Given
//! `deny senders="*@a.example"` followed by `accept senders="bob@a.example"`, it accepts the
//! session that answers no and then yes. Only the second step finds that no sender gives those
//! answers.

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

/// Maximum number of paths through shared domains that one search returns, and of the names on each.
const SHARED_DOMAINS_MAX: usize = 32;

/// A way through the rules.
#[derive(Debug)]
pub(crate) struct Path<'a> {
    /// The rules that match on it, as `(rule, stage, is_earlier_command)`. The flag is false only
    /// for the final `RCPT`, which names the foreign recipient.
    pub(crate) rules: Vec<(&'a Rule, Stage, bool)>,
    /// The texts that the stranger gives. They are only a guess if some condition is undecided.
    pub(crate) client_name: String,
    pub(crate) helo: String,
    pub(crate) sender: String,
    pub(crate) recipient: String,
    pub(crate) is_encrypted: bool,
    /// The shared domain that the path depends on. Only a search with [`Suffixes::All`] finds one.
    pub(crate) shared_domain: Option<SharedDomain>,
}

/// A test on which a path depends, and which trusts a suffix from the private section of the Public
/// Suffix List.
#[derive(Debug)]
pub(crate) struct SharedDomain {
    /// The suffixes. There can be several if the test searches a table.
    pub(crate) names: BTreeSet<String>,
    /// The answer that a name below them gives to the test.
    answer: Assignment,
    /// Whether the name below the suffix is the recipient's domain rather than the client's name.
    pub(crate) is_of_recipient: bool,
}

/// Results that are the same for all connections, and slow to compute for large tables.
#[derive(Default)]
pub(crate) struct TableCache<'a> {
    /// The public suffixes below which a stranger can get a name. The cached results are valid only
    /// for this choice, so searches take it from here.
    suffixes: Suffixes,
    /// The distinct kinds of action in the access tables of each lookup.
    rulings: HashMap<&'a Search, Rc<[AccessRuling<'a>]>>,
    /// For each test, whether it may hold for some name that a stranger can own.
    holds_for_foreign_domains: HashMap<QuestionSubjectId<'a>, bool>,
}

impl TableCache<'_> {
    pub(crate) fn for_suffixes(suffixes: Suffixes) -> Self {
        Self { suffixes, ..Self::default() }
    }
}

/// Returns a path on which the client of a connection can relay. `routes_foreign_domains` says
/// whether the routers can route some address in a foreign domain.
pub(crate) fn find<'a>(
    acls: Acls<'a>,
    context: Context<'a>,
    connection: &Connection,
    routes_foreign_domains: bool,
    cache: &mut TableCache<'a>,
) -> Option<Path<'a>> {
    find_each(acls, context, connection, routes_foreign_domains, cache).into_iter().next()
}

/// Like [`find`], but goes on after a path that depends on a shared domain, so that there is a path
/// for each test that trusts one.
pub(crate) fn find_each<'a>(
    acls: Acls<'a>,
    context: Context<'a>,
    connection: &Connection,
    routes_foreign_domains: bool,
    cache: &mut TableCache<'a>,
) -> Vec<Path<'a>> {
    let personality = acls.definitions.personality(connection.ends());
    let connection = connection.clone();
    let stranger =
        UntrustedClient { acls, personality, connection, context, suffixes: cache.suffixes };
    let repetitions = relevant_repetitions(acls);

    // First let every variable contain anything. That covers whatever earlier commands could have
    // set, so none of them has to be modelled (hence 0 repetitions). Most policies refuse to relay
    // even then, which saves the much slower exact search below.
    if repetitions > 0 {
        let mut search =
            RelaySearch::new(&stranger, cache, Variables::unknown(), routes_foreign_domains);
        if search.relaying_sessions(0) == SessionSet::NONE {
            return Vec::new();
        }
    }

    let mut search = RelaySearch::new(&stranger, cache, Variables::unset(), routes_foreign_domains);
    let mut accepted = search.relaying_sessions(repetitions);
    let mut paths = Vec::new();
    while paths.len() < SHARED_DOMAINS_MAX
        && let Some(path) = search.consistent_path(accepted)
    {
        let answer = path.shared_domain.as_ref().map(|shared| shared.answer);
        paths.push(path);
        let Some(answer) = answer else { break };
        accepted = search.without_conflict(accepted, vec![answer]);
    }
    paths
}

/// Whether the client of a connection may be able to get any address accepted. A bare
/// `<postmaster>` does not count, because even a service that is closed to strangers accepts it.
pub(crate) fn may_enter(acls: Acls<'_>, context: Context<'_>, connection: &Connection) -> bool {
    let mut cache = TableCache::default();
    let personality = acls.definitions.personality(connection.ends());
    let connection = connection.clone();
    let stranger =
        UntrustedClient { acls, personality, connection, context, suffixes: cache.suffixes };
    let routes_foreign_domains = true;
    let mut search =
        RelaySearch::new(&stranger, &mut cache, Variables::unset(), routes_foreign_domains);
    let sessions = search.sessions_before_last_recipient(relevant_repetitions(acls));
    search.latest_inputs.has_domain = true;
    search.run_stage_without_deferral(Stage::Rcpt, sessions) != SessionSet::NONE
}

/// Returns how many rounds of earlier commands the search models.
///
/// Earlier commands matter only through the variables that they set. For example, a rule may set a
/// variable for a local recipient, and another may accept any later recipient once it is set. One
/// variable can in turn unlock the next, so there is a round for each, up to a limit.
fn relevant_repetitions(acls: Acls<'_>) -> usize {
    let mut names = BTreeSet::new();
    for step in acls.list.iter().flat_map(Acl::rules).flat_map(|rule| &rule.steps) {
        if let Step::Set(name, _) = step {
            names.insert(name);
        }
    }
    names.len().min(REPETITIONS_MAX)
}

/// Numbers the texts of the client, so that a repeated command can have a different one.
#[derive(Default)]
struct TextNumbers {
    last: u32,
}

impl TextNumbers {
    const fn fresh(&mut self) -> u32 {
        self.last += 1;
        self.last
    }
}

/// Answers that no text can give together.
type Conflict = Vec<Assignment>;

impl<'a> RelaySearch<'_, 'a> {
    /// Returns the sessions in which a foreign recipient is accepted.
    fn relaying_sessions(&mut self, repetitions: usize) -> SessionSet {
        let sessions = self.sessions_before_last_recipient(repetitions);
        self.latest_inputs.is_relaying = true;
        self.run_stage_without_deferral(Stage::Rcpt, sessions)
    }

    /// Returns the sessions that reach the final `RCPT`. Before each required command, the client
    /// may send `repetitions` rounds of optional ones, whose rules can set variables.
    fn sessions_before_last_recipient(&mut self, repetitions: usize) -> SessionSet {
        let mut numbers = TextNumbers::default();
        let mut sessions = self.run_stage_without_deferral(Stage::Connect, SessionSet::ALL);

        // Optional greetings and transactions come before the greeting that stays in force.
        for _ in 0..repetitions {
            self.latest_inputs.helo = numbers.fresh();
            let greeted = self.run_optional_command(Stage::Helo, sessions);
            self.run_earlier_commands(greeted, numbers.fresh());
        }
        let helo = numbers.fresh();
        self.latest_inputs.helo = helo;
        sessions = self.run_stage_without_deferral(Stage::Helo, sessions);
        for _ in 0..repetitions {
            // A refused greeting leaves the former name in force, but its rules have run and may
            // have set variables. Sessions in which the new greeting is accepted are dropped here,
            // because the loop above already covers a name that replaces an earlier one.
            self.latest_inputs.helo = numbers.fresh();
            let greeted = self.run_optional_command(Stage::Helo, sessions);
            sessions = self.sets.minus(sessions, greeted);
            self.latest_inputs.helo = helo;
            self.run_earlier_commands(sessions, numbers.fresh());
        }

        // The final transaction may have other recipients before the last one.
        self.variables.forget_message();
        self.latest_inputs.sender = numbers.fresh();
        sessions = self.run_stage_without_deferral(Stage::Mail, sessions);
        for _ in 0..repetitions {
            self.latest_inputs.recipient = numbers.fresh();
            self.run_optional_command(Stage::Rcpt, sessions);
        }
        self.latest_inputs.recipient = numbers.fresh();
        sessions
    }

    /// Lets the client choose whether to send a command. Returns the sessions in which it does so
    /// and the rules accept the command.
    fn run_optional_command(&mut self, stage: Stage, sessions: SessionSet) -> SessionSet {
        let sending = self.split_by_free_choice(sessions).yes;
        self.run_stage(stage, sending)
    }

    /// Lets the client try the other commands, and a transaction with any recipient.
    fn run_earlier_commands(&mut self, sessions: SessionSet, text_number: u32) {
        for stage in [Stage::Starttls, Stage::Auth] {
            self.run_optional_command(stage, sessions);
        }
        self.variables.forget_message();
        self.latest_inputs.sender = text_number;
        self.latest_inputs.recipient = text_number;
        let mut accepted = sessions;
        for stage in [Stage::Mail, Stage::Rcpt, Stage::Predata, Stage::Data] {
            accepted = self.run_optional_command(stage, accepted);
        }
        self.variables.forget_message();
    }

    /// Returns the path of an accepted session whose answers do not contradict each other.
    fn consistent_path(&mut self, mut accepted: SessionSet) -> Option<Path<'a>> {
        let budget = Cell::new(solve::SOLVER_STEPS_MAX);
        let mut conflicts = 0;
        loop {
            let answers = self.sets.example_answers(accepted)?;
            let conflict = match self.find_texts(&answers, &budget) {
                Ok(texts) => return Some(self.describe_relay_path(&answers, &texts)),
                // Give up and report the path with default texts. A false alarm is safer than
                // declaring a policy closed while accepted sessions remain unexamined.
                Err(_) if conflicts >= CONFLICTS_MAX => {
                    return Some(self.describe_relay_path(&answers, &HashMap::new()));
                }
                Err(conflict) => conflict,
            };
            conflicts += 1;
            accepted = self.without_conflict(accepted, conflict);
        }
    }

    /// Returns the sessions that differ from a conflict in at least one answer.
    fn without_conflict(&mut self, sessions: SessionSet, conflict: Conflict) -> SessionSet {
        let mut consistent = SessionSet::NONE;
        for (question, truth) in conflict {
            let opposite = self.sets.with_answer((question, !truth));
            self.sets.add(&mut consistent, opposite);
        }
        self.sets.and(sessions, consistent)
    }

    /// Finds a text for each input of the client, such that the questions get these answers.
    ///
    /// # Errors
    /// Returns answers that contradict each other.
    fn find_texts(
        &self,
        answers: &[Assignment],
        budget: &Cell<usize>,
    ) -> Result<HashMap<ClientInputId, String>, Conflict> {
        // Group the answers by the input that they concern. Each group is solved on its own.
        let mut problems: Vec<ConstraintProblem<'_, 'a>> = Vec::new();
        for answer in answers {
            let (question_number, _) = answer;
            let Some((input, question)) = self.questions.get(question_number) else { continue };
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
        let has_this_session = self.sets.membership_test(answers);
        let mut rules: Vec<(&Rule, Stage, bool)> = Vec::new();
        for effect in &self.rule_effects {
            // Leave out assignments to variables that nothing reads. A rule can have several
            // effects, such as setting a variable and accepting, but should be listed once for
            // them.
            let matters =
                effect.variable.is_none_or(|name| self.variables.read_variables.contains(name));
            let is_repeated =
                rules.last().is_some_and(|(last, ..)| std::ptr::eq(*last, effect.rule));
            if matters && !is_repeated && has_this_session(effect.sessions) {
                let is_earlier_command = !effect.is_relaying;
                rules.push((effect.rule, effect.stage, is_earlier_command));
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
