//! Finds the sessions of a stranger that the rules accept, so that an open relay can be reported.
//! The rules run for all sessions at once, and each condition splits them.
//!
//! This is a symbolic version of `acl::evaluate`. A session is described by its answers to numbered
//! questions, such as whether the sender is in a list, and a [`SessionSet`] stands for all sessions
//! with certain answers.
//!
//! The functions that run rules and checks share one convention. They take the `sessions` that
//! reach them, add those that they decide to `verdicts`, and return the rest, which go on.
//!
//! The calls descend from `run_stage` through `run_rules` to `run_rule`. A `check` rule continues
//! in `run_check`, and mostly ends in `apply_ruling`. A *ruling* is the action of an access table,
//! reduced to its effect on the verdict: all `REJECT` entries have the same ruling, whatever their
//! texts. A large table therefore needs a question for each ruling instead of each entry.

use std::{collections::HashMap, rc::Rc};

use super::{
    TableCache,
    question::{
        AccessRuling, ClientInputId, Question, QuestionSubject, QuestionSubjectId, UntrustedClient,
    },
    sets::{SessionSet, SessionSets},
    variables::Variables,
};
use crate::{
    acl::{
        access::{
            action::list_items,
            restriction::{EnvelopeRole, Restriction},
            source::{Check, Key, SenderLoginCheck, Source},
        },
        condition::ListSubject,
        decision::Stage,
        rule::{Body, Rule, Step, Verb},
    },
    language::fact::{Chooser, Fact, FactSet},
    limits,
    tables::Search,
};

/// Maximum number of rules and list items that one search visits. Beyond it, all may match.
const STEPS_MAX: usize = 2_000_000;

/// The sessions in which a condition is true, is false, or defers the command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SessionsByResult {
    pub(super) yes: SessionSet,
    pub(super) no: SessionSet,
    pub(super) deferred: SessionSet,
}

impl SessionsByResult {
    pub(super) const fn of(truth: bool, sessions: SessionSet) -> Self {
        let split = Self { yes: sessions, no: SessionSet::NONE, deferred: SessionSet::NONE };
        if truth { split } else { split.negated() }
    }

    pub(super) const fn negated(self) -> Self {
        Self { yes: self.no, no: self.yes, deferred: self.deferred }
    }
}

/// The sessions with each verdict. Those whose mail is discarded are in none of the sets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Verdicts {
    pub(super) accepted_sessions: SessionSet,
    pub(super) refused_sessions: SessionSet,
    pub(super) deferred_sessions: SessionSet,
}

/// Identifies the client's latest `HELO`, `MAIL` and `RCPT`. A repeated command gets a new number,
/// because the client can give another text in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LatestClientInputs {
    pub(super) helo: u32,
    pub(super) sender: u32,
    pub(super) recipient: u32,
    /// The latest recipient is the one to be relayed, in a foreign domain.
    pub(super) is_relaying: bool,
    /// The recipient is known to be written with a domain.
    pub(super) has_domain: bool,
}

impl LatestClientInputs {
    /// Identifies the input in which the client gave a fact, if that fact is a text.
    pub(super) fn input(self, fact: Fact) -> Option<ClientInputId> {
        let number = match fact {
            // A connection has only one host name, so its number never changes.
            Fact::ClientName => 0,
            Fact::Helo => self.helo,
            Fact::Sender => self.sender,
            Fact::Recipient => self.recipient,
            _ => return None,
        };
        // A foreign input must lie in a domain that the stranger could register. That applies to
        // the client's name, which is verified in the DNS, and to the recipient that is to be
        // relayed. In the other inputs, the stranger can also claim one of the site's own names.
        let is_foreign =
            fact.chooser() == Chooser::DomainOwner || fact == Fact::Recipient && self.is_relaying;
        Some(ClientInputId { fact, number, is_foreign })
    }
}

/// A rule that has an effect in some sessions.
pub(super) struct RuleEffect<'a> {
    pub(super) rule: &'a Rule,
    pub(super) stage: Stage,
    pub(super) sessions: SessionSet,
    /// The variable that the rule sets, if that is its effect.
    pub(super) variable: Option<&'a str>,
    /// The rule runs for the recipient in a foreign domain.
    pub(super) is_relaying: bool,
}

/// The state of a search for one connection.
pub(super) struct RelaySearch<'w, 'a> {
    pub(super) stranger: &'w UntrustedClient<'a>,
    pub(super) table_cache: &'w mut TableCache<'a>,
    pub(super) sets: SessionSets,
    pub(super) stage: Stage,
    pub(super) latest_inputs: LatestClientInputs,
    pub(super) variables: Variables<'a>,
    /// The sessions in which `DEFER_IF_PERMIT` replaces an acceptance.
    pub(super) defer_if_permit_sessions: SessionSet,
    /// The questions about texts, by their numbers. All other questions are independent.
    pub(super) questions: HashMap<usize, (ClientInputId, Question<'a>)>,
    /// The numbers of these questions, by subject, input and the values of their variables.
    pub(super) question_numbers: HashMap<(QuestionSubjectId<'a>, ClientInputId, Vec<usize>), usize>,
    /// The question whether the client uses TLS, by the number of its greeting.
    pub(super) tls_questions: HashMap<u32, usize>,
    /// The rules that have matched, from which the path of an open relay is described.
    pub(super) rule_effects: Vec<RuleEffect<'a>>,
    /// The routers can route some address in a foreign domain.
    pub(super) routes_foreign_domains: bool,
    /// The work so far, which [`STEPS_MAX`] limits.
    pub(super) steps: usize,
    /// How many calls of subroutines enclose the current rule.
    pub(super) depth: usize,
    /// Refusals are only logged.
    pub(super) warns_only: bool,
}

impl<'w, 'a> RelaySearch<'w, 'a> {
    pub(super) fn new(
        stranger: &'w UntrustedClient<'a>,
        table_cache: &'w mut TableCache<'a>,
        variables: Variables<'a>,
        routes_foreign_domains: bool,
    ) -> Self {
        Self {
            stranger,
            table_cache,
            sets: SessionSets::default(),
            stage: Stage::Connect,
            latest_inputs: LatestClientInputs::default(),
            variables,
            defer_if_permit_sessions: SessionSet::NONE,
            questions: HashMap::new(),
            question_numbers: HashMap::new(),
            tls_questions: HashMap::new(),
            rule_effects: Vec::new(),
            routes_foreign_domains,
            steps: 0,
            depth: 0,
            warns_only: false,
        }
    }

    /// Runs the rules of a stage, and returns the sessions in which they accept.
    pub(super) fn run_stage(&mut self, stage: Stage, sessions: SessionSet) -> SessionSet {
        let acl = self.stranger.acls.get(&self.stranger.personality.acl);
        let Some(Body::Stages(stages)) = acl.map(|acl| &acl.body) else { return SessionSet::NONE };
        let Some(rules) = stages.get(&stage) else { return sessions };
        self.stage = stage;
        self.defer_if_permit_sessions = SessionSet::NONE;
        let mut verdicts = Verdicts::default();
        self.run_rules(rules, sessions, &mut verdicts);
        verdicts.accepted_sessions
    }

    /// Like [`Self::run_stage`], without the sessions whose recipients will be deferred.
    pub(super) fn run_stage_without_deferral(
        &mut self,
        stage: Stage,
        sessions: SessionSet,
    ) -> SessionSet {
        self.defer_if_permit_sessions = SessionSet::NONE;
        let accepted = self.run_stage(stage, sessions);
        self.sets.minus(accepted, self.defer_if_permit_sessions)
    }

    /// Counts a visited rule or list item towards [`STEPS_MAX`].
    pub(super) const fn count_step(&mut self) {
        self.steps += 1;
        if self.is_exhausted() {
            self.sets.overflow();
        }
    }

    /// Whether the search has become too long, so that every result counts as possible.
    pub(super) const fn is_exhausted(&self) -> bool {
        self.steps > STEPS_MAX
    }

    /// Runs a subroutine, and returns the sessions in which no rule decides.
    pub(super) fn run_subroutine(
        &mut self,
        body: &'a Body,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        match body {
            Body::Rules(rules) if self.depth < limits::POLICY_DEPTH_MAX => {
                self.depth += 1;
                let undecided = self.run_rules(rules, sessions, verdicts);
                self.depth -= 1;
                undecided
            }
            // Calling an ACL with stages, or nesting too deeply, defers in a real session too.
            _ => {
                self.sets.add(&mut verdicts.deferred_sessions, sessions);
                SessionSet::NONE
            }
        }
    }

    /// Returns the sessions in which no rule decides.
    fn run_rules(
        &mut self,
        rules: &'a [Rule],
        mut sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        for rule in rules {
            if sessions == SessionSet::NONE {
                break;
            }
            self.count_step();
            if self.is_exhausted() {
                // The remaining rules could do anything. Acceptance alone would not be the worst
                // case, because a caller may negate this ACL and accept those whom it refuses.
                *verdicts = Verdicts {
                    accepted_sessions: SessionSet::ALL,
                    refused_sessions: SessionSet::ALL,
                    deferred_sessions: SessionSet::ALL,
                };
                break;
            }
            sessions = self.run_rule(rule, sessions, verdicts);
        }
        sessions
    }

    /// Returns the sessions that go on to the next rule.
    fn run_rule(
        &mut self,
        rule: &'a Rule,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        // `matched` shrinks to the sessions that have passed every condition so far. Those that
        // fail one go on to the next rule, except that `require` and `endpass` refuse them. A
        // temporary failure defers the command, except in a `warn` rule.
        let mut matched = sessions;
        let mut undecided_sessions = SessionSet::NONE;
        let mut refuses_on_failure = rule.verb == Verb::Require;
        for step in &rule.steps {
            if matched == SessionSet::NONE {
                break;
            }
            match step {
                Step::Test(test) => {
                    let split = self.split_by_test(test, matched);
                    matched = split.yes;
                    let failed = if refuses_on_failure {
                        &mut verdicts.refused_sessions
                    } else {
                        &mut undecided_sessions
                    };
                    self.sets.add(failed, split.no);
                    let is_warn = rule.verb == Verb::Warn;
                    let deferred = if is_warn {
                        &mut undecided_sessions
                    } else {
                        &mut verdicts.deferred_sessions
                    };
                    self.sets.add(deferred, split.deferred);
                }
                Step::Endpass => refuses_on_failure = true,
                Step::Set(name, value) => {
                    self.record_effect(rule, matched, Some(name));
                    self.assign(name, value, matched);
                }
                _ => {}
            }
        }

        if !matches!(rule.verb, Verb::Warn | Verb::Check) {
            self.record_effect(rule, matched, None);
        }
        match rule.verb {
            Verb::Accept => self.sets.add(&mut verdicts.accepted_sessions, matched),
            Verb::Deny | Verb::Drop => self.sets.add(&mut verdicts.refused_sessions, matched),
            Verb::Defer => self.sets.add(&mut verdicts.deferred_sessions, matched),
            Verb::Require | Verb::Warn => self.sets.add(&mut undecided_sessions, matched),
            Verb::Discard => {}
            Verb::Check => {
                let undecided = self.run_check_rule(rule, matched, verdicts);
                self.sets.add(&mut undecided_sessions, undecided);
            }
        }
        undecided_sessions
    }

    /// Notes a rule that sets a variable, or that matches the recipient in a foreign domain.
    fn record_effect(&mut self, rule: &'a Rule, sessions: SessionSet, variable: Option<&'a str>) {
        let is_relaying = self.latest_inputs.is_relaying;
        if sessions != SessionSet::NONE && (is_relaying || variable.is_some()) {
            self.rule_effects.push(RuleEffect {
                rule,
                stage: self.stage,
                sessions,
                variable,
                is_relaying,
            });
        }
    }

    /// Runs a `check` rule. If it only warns, the sessions that it would refuse or defer go on.
    fn run_check_rule(
        &mut self,
        rule: &'a Rule,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        let Some(check) = rule.check.as_deref() else { return sessions };
        if sessions == SessionSet::NONE {
            return sessions;
        }
        let outer_warns_only = self.warns_only;
        self.warns_only |= check.warns_only;
        let mut check_verdicts = Verdicts::default();
        let mut undecided = self.run_check(check, sessions, &mut check_verdicts);
        self.record_effect(rule, check_verdicts.accepted_sessions, None);
        self.sets.add(&mut verdicts.accepted_sessions, check_verdicts.accepted_sessions);
        if self.warns_only {
            self.sets.add(&mut undecided, check_verdicts.refused_sessions);
            self.sets.add(&mut undecided, check_verdicts.deferred_sessions);
        } else {
            self.sets.add(&mut verdicts.refused_sessions, check_verdicts.refused_sessions);
            self.sets.add(&mut verdicts.deferred_sessions, check_verdicts.deferred_sessions);
        }
        self.warns_only = outer_warns_only;
        undecided
    }

    fn run_check(
        &mut self,
        check: &'a Check,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        match &check.source {
            Source::Table(key, search) => self.run_access_table(*key, search, sessions, verdicts),
            Source::Action(action) => {
                self.apply_ruling(AccessRuling::of(action), sessions, verdicts)
            }
            // A stranger has not logged in, so the variant for users does not apply. All other
            // variants refuse a stranger whose sender has an owner in the tables.
            Source::SenderLogins(_, SenderLoginCheck::Authenticated) => sessions,
            Source::SenderLogins(search, _) => {
                let subject =
                    QuestionSubject::Entry(Key::Address(EnvelopeRole::Sender), search, None);
                let listed =
                    self.split_by_subject(subject, FactSet::of(&[Fact::Sender]), &[], sessions);
                self.sets.add(&mut verdicts.refused_sessions, listed.yes);
                listed.no
            }
            // An external policy service cannot be analysed, so it counts as making no decision.
            Source::Service(_) => sessions,
            Source::Content(_) | Source::MilterFields(_) => {
                self.apply_client_controlled_test(sessions, verdicts)
            }
        }
    }

    /// Splits the sessions by the ruling that an access table has for them, and applies each
    /// ruling.
    fn run_access_table(
        &mut self,
        key: Key,
        search: &'a Search,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        let Some(facts) = facts_of_key(key) else { return sessions };
        let has_entry =
            self.split_by_subject(QuestionSubject::Entry(key, search, None), facts, &[], sessions);
        let mut undecided = has_entry.no;
        for &ruling in self.rulings(search).iter() {
            let has_ruling = match ruling {
                // An action such as `$1` is filled in from the stranger's text. A lookup never
                // returns it as it is written, so asking for this ruling would always give no.
                AccessRuling::Restrictions(list) if list.contains('$') => {
                    self.split_by_free_choice(has_entry.yes)
                }
                _ => self.split_by_subject(
                    QuestionSubject::Entry(key, search, Some(ruling)),
                    facts,
                    &[],
                    has_entry.yes,
                ),
            };
            let mut ruling_verdicts = Verdicts::default();
            let continuing = self.apply_ruling(ruling, has_ruling.yes, &mut ruling_verdicts);
            self.sets.add(&mut undecided, continuing);
            // A key that anybody can publish in the DNS must not grant access, so it defers.
            let accepted = if key.may_permit() {
                &mut verdicts.accepted_sessions
            } else {
                &mut verdicts.deferred_sessions
            };
            self.sets.add(accepted, ruling_verdicts.accepted_sessions);
            self.sets.add(&mut verdicts.refused_sessions, ruling_verdicts.refused_sessions);
            self.sets.add(&mut verdicts.deferred_sessions, ruling_verdicts.deferred_sessions);
        }
        undecided
    }

    /// Returns the different rulings in some tables.
    fn rulings(&mut self, search: &'a Search) -> Rc<[AccessRuling<'a>]> {
        let tables = &self.stranger.acls.definitions.tables;
        let cached = self.table_cache.rulings.entry(search).or_insert_with(|| {
            let mut seen = std::collections::HashSet::new();
            let mut rulings = Vec::new();
            for table in &search.tables {
                for (_, action, _) in tables.values(table) {
                    let ruling = AccessRuling::of(action);
                    if seen.insert(ruling) {
                        rulings.push(ruling);
                    }
                }
            }
            rulings.into()
        });
        Rc::clone(cached)
    }

    /// Returns the sessions in which the ruling decides nothing.
    fn apply_ruling(
        &mut self,
        ruling: AccessRuling<'a>,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        match ruling {
            AccessRuling::Accept => self.sets.add(&mut verdicts.accepted_sessions, sessions),
            AccessRuling::Refuse => self.sets.add(&mut verdicts.refused_sessions, sessions),
            AccessRuling::Defer => self.sets.add(&mut verdicts.deferred_sessions, sessions),
            AccessRuling::Discard => {}
            AccessRuling::NoDecision => return sessions,
            // The search does not track this action, which only turns a later refusal into a
            // deferral. Allowing the session to be refused, be deferred or go on covers that.
            AccessRuling::DeferIfReject => {
                return self.apply_client_controlled_test(sessions, verdicts);
            }
            AccessRuling::DeferIfPermit => {
                if !self.warns_only {
                    self.defer_if_permit_sessions =
                        self.sets.or(self.defer_if_permit_sessions, sessions);
                }
                return sessions;
            }
            AccessRuling::Restrictions(list) => {
                let mut undecided = sessions;
                for (name, _) in list_items(list) {
                    undecided = self.run_restriction(name, undecided, verdicts);
                }
                return undecided;
            }
        }
        SessionSet::NONE
    }

    /// Runs an item of a list of restrictions, which is built in or names an ACL.
    fn run_restriction(
        &mut self,
        name: &str,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        if sessions == SessionSet::NONE {
            return sessions;
        }
        // A pattern fills in the name from the stranger's text.
        if name.contains('$') {
            let choice = self.split_by_free_choice(sessions);
            self.sets.add(&mut verdicts.accepted_sessions, choice.yes);
            return self.apply_client_controlled_test(choice.no, verdicts);
        }
        let ruling = match (Restriction::named(name), self.stranger.acls.get(name)) {
            (Some(Restriction::Permit), _) => AccessRuling::Accept,
            (Some(Restriction::Reject), _) => AccessRuling::Refuse,
            (Some(Restriction::Defer), _) | (None, None) => AccessRuling::Defer,
            (Some(Restriction::DeferIfPermit), _) => AccessRuling::DeferIfPermit,
            (Some(Restriction::PermitAuthenticated), _) => AccessRuling::NoDecision,
            (Some(_), _) => return self.apply_client_controlled_test(sessions, verdicts),
            (None, Some(acl)) => return self.run_subroutine(&acl.body, sessions, verdicts),
        };
        self.apply_ruling(ruling, sessions, verdicts)
    }

    /// Applies a test that the stranger can pass or fail at will.
    fn apply_client_controlled_test(
        &mut self,
        sessions: SessionSet,
        verdicts: &mut Verdicts,
    ) -> SessionSet {
        let objection = self.split_by_any_result(sessions);
        self.sets.add(&mut verdicts.refused_sessions, objection.yes);
        self.sets.add(&mut verdicts.deferred_sessions, objection.deferred);
        objection.no
    }
}

/// Returns the facts behind the key of an access table, or `None` if a stranger has no such key.
fn facts_of_key(key: Key) -> Option<FactSet> {
    Some(match key {
        Key::Login => return None,
        Key::Client => ListSubject::Client.facts(),
        Key::Helo => ListSubject::Helo.facts(),
        Key::Address(EnvelopeRole::Sender) => ListSubject::Sender.facts(),
        Key::Address(EnvelopeRole::Recipient) => ListSubject::Domain.facts(),
        // The stranger publishes these keys in the DNS.
        Key::ReverseClient | Key::Mx(_) => FactSet::of(&[Fact::ReverseDns]),
    })
}
