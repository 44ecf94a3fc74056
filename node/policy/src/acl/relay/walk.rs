//! Runs rules for all sessions of a stranger at once, and splits them at each condition.

use std::{collections::HashMap, rc::Rc};

use super::{
    Memory,
    question::{Question, Ruling, Slot, Stranger, Topic, TopicId},
    sets::{Set, Sets},
    variables::Variables,
};
use crate::{
    acl::{
        access::{
            action::items,
            restriction::{Party, Restriction},
            source::{Check, Key, Mismatch, Source},
        },
        condition::Member,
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
pub(super) struct Split {
    pub(super) yes: Set,
    pub(super) no: Set,
    pub(super) later: Set,
}

impl Split {
    pub(super) const fn of(truth: bool, sessions: Set) -> Self {
        let split = Self { yes: sessions, no: Set::NONE, later: Set::NONE };
        if truth { split } else { split.opposite() }
    }

    pub(super) const fn opposite(self) -> Self {
        Self { yes: self.no, no: self.yes, later: self.later }
    }
}

/// The sessions with each verdict. Those whose mail is discarded are in none of the sets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Verdicts {
    pub(super) accepted: Set,
    pub(super) refused: Set,
    pub(super) deferred: Set,
}

/// The numbers of the texts that the client has given last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Said {
    pub(super) helo: u32,
    pub(super) sender: u32,
    pub(super) recipient: u32,
    /// This is the recipient in a foreign domain.
    pub(super) is_relaying: bool,
}

impl Said {
    /// Returns the slot of a fact that is a text.
    pub(super) fn slot(self, fact: Fact) -> Option<Slot> {
        let number = match fact {
            Fact::ClientName => 0,
            Fact::Helo => self.helo,
            Fact::Sender => self.sender,
            Fact::Recipient => self.recipient,
            _ => return None,
        };
        let is_foreign =
            fact.chooser() == Chooser::DomainOwner || fact == Fact::Recipient && self.is_relaying;
        Some(Slot { fact, number, is_foreign })
    }
}

/// A rule that has an effect in some sessions.
pub(super) struct Event<'a> {
    pub(super) rule: &'a Rule,
    pub(super) stage: Stage,
    pub(super) sessions: Set,
    /// It sets this variable.
    pub(super) variable: Option<&'a str>,
    /// It runs for the recipient in a foreign domain.
    pub(super) is_relaying: bool,
}

/// The state of a search for one connection.
pub(super) struct Walk<'w, 'a> {
    pub(super) stranger: &'w Stranger<'a>,
    pub(super) memory: &'w mut Memory<'a>,
    pub(super) sets: Sets,
    pub(super) stage: Stage,
    pub(super) said: Said,
    pub(super) variables: Variables<'a>,
    /// The sessions in which `DEFER_IF_PERMIT` replaces an acceptance.
    pub(super) deferral: Set,
    /// The questions about texts, by their numbers. All other questions are independent.
    pub(super) questions: HashMap<usize, (Slot, Question<'a>)>,
    /// The numbers of these questions, by topic, slot and the values of their variables.
    pub(super) numbers: HashMap<(TopicId<'a>, Slot, Vec<usize>), usize>,
    /// The question whether the client uses TLS, by the number of its greeting.
    pub(super) tls: HashMap<u32, usize>,
    pub(super) events: Vec<Event<'a>>,
    /// The routers can route some address in a foreign domain.
    pub(super) routes_abroad: bool,
    pub(super) steps: usize,
    pub(super) depth: usize,
    /// Refusals are only logged.
    pub(super) warns_only: bool,
}

impl<'w, 'a> Walk<'w, 'a> {
    pub(super) fn new(
        stranger: &'w Stranger<'a>,
        memory: &'w mut Memory<'a>,
        variables: Variables<'a>,
        routes_abroad: bool,
    ) -> Self {
        Self {
            stranger,
            memory,
            sets: Sets::default(),
            stage: Stage::Connect,
            said: Said::default(),
            variables,
            deferral: Set::NONE,
            questions: HashMap::new(),
            numbers: HashMap::new(),
            tls: HashMap::new(),
            events: Vec::new(),
            routes_abroad,
            steps: 0,
            depth: 0,
            warns_only: false,
        }
    }

    /// Runs the rules of a stage, and returns the sessions in which they accept.
    pub(super) fn stage(&mut self, stage: Stage, sessions: Set) -> Set {
        let acl = self.stranger.acls.get(&self.stranger.personality.acl);
        let Some(Body::Stages(stages)) = acl.map(|acl| &acl.body) else { return Set::NONE };
        let Some(rules) = stages.get(&stage) else { return sessions };
        self.stage = stage;
        self.deferral = Set::NONE;
        let mut verdicts = Verdicts::default();
        self.rules(rules, sessions, &mut verdicts);
        verdicts.accepted
    }

    /// Like [`Self::stage`], without the sessions whose recipients will be deferred.
    pub(super) fn stage_without_deferral(&mut self, stage: Stage, sessions: Set) -> Set {
        self.deferral = Set::NONE;
        let accepted = self.stage(stage, sessions);
        self.sets.minus(accepted, self.deferral)
    }

    /// Counts a step, and returns whether the search has become too long.
    pub(super) const fn is_exhausted(&mut self) -> bool {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            self.sets.overflow();
        }
        self.steps > STEPS_MAX
    }

    /// Runs a subroutine, and returns the sessions in which no rule decides.
    pub(super) fn call(&mut self, body: &'a Body, sessions: Set, verdicts: &mut Verdicts) -> Set {
        match body {
            Body::Rules(rules) if self.depth < limits::POLICY_DEPTH_MAX => {
                self.depth += 1;
                let undecided = self.rules(rules, sessions, verdicts);
                self.depth -= 1;
                undecided
            }
            _ => {
                self.sets.add(&mut verdicts.deferred, sessions);
                Set::NONE
            }
        }
    }

    /// Returns the sessions in which no rule decides.
    fn rules(&mut self, rules: &'a [Rule], mut sessions: Set, verdicts: &mut Verdicts) -> Set {
        for rule in rules {
            if sessions == Set::NONE {
                break;
            }
            if self.is_exhausted() {
                *verdicts = Verdicts { accepted: Set::ALL, refused: Set::ALL, deferred: Set::ALL };
                break;
            }
            sessions = self.rule(rule, sessions, verdicts);
        }
        sessions
    }

    /// Returns the sessions that go on to the next rule.
    fn rule(&mut self, rule: &'a Rule, sessions: Set, verdicts: &mut Verdicts) -> Set {
        let mut matched = sessions;
        let mut next = Set::NONE;
        let mut refuses = rule.verb == Verb::Require;
        for step in &rule.steps {
            match step {
                _ if matched == Set::NONE => break,
                Step::Test(test) => {
                    let split = self.test(test, matched);
                    matched = split.yes;
                    let failed = if refuses { &mut verdicts.refused } else { &mut next };
                    self.sets.add(failed, split.no);
                    let is_warn = rule.verb == Verb::Warn;
                    let deferred = if is_warn { &mut next } else { &mut verdicts.deferred };
                    self.sets.add(deferred, split.later);
                }
                Step::Endpass => refuses = true,
                Step::Set(name, value) => {
                    self.note(rule, matched, Some(name));
                    self.assign(name, value, matched);
                }
                _ => {}
            }
        }
        if !matches!(rule.verb, Verb::Warn | Verb::Check) {
            self.note(rule, matched, None);
        }
        match rule.verb {
            Verb::Accept => self.sets.add(&mut verdicts.accepted, matched),
            Verb::Deny | Verb::Drop => self.sets.add(&mut verdicts.refused, matched),
            Verb::Defer => self.sets.add(&mut verdicts.deferred, matched),
            Verb::Require | Verb::Warn => self.sets.add(&mut next, matched),
            Verb::Discard => {}
            Verb::Check => {
                let undecided = self.check_rule(rule, matched, verdicts);
                self.sets.add(&mut next, undecided);
            }
        }
        next
    }

    fn note(&mut self, rule: &'a Rule, sessions: Set, variable: Option<&'a str>) {
        let is_relaying = self.said.is_relaying;
        if sessions != Set::NONE && (is_relaying || variable.is_some()) {
            self.events.push(Event { rule, stage: self.stage, sessions, variable, is_relaying });
        }
    }

    fn check_rule(&mut self, rule: &'a Rule, sessions: Set, verdicts: &mut Verdicts) -> Set {
        let Some(check) = rule.check.as_deref().filter(|_| sessions != Set::NONE) else {
            return sessions;
        };
        let warned = self.warns_only;
        self.warns_only |= check.warns_only;
        let mut own = Verdicts::default();
        let mut undecided = self.check(check, sessions, &mut own);
        self.note(rule, own.accepted, None);
        self.sets.add(&mut verdicts.accepted, own.accepted);
        if self.warns_only {
            self.sets.add(&mut undecided, own.refused);
            self.sets.add(&mut undecided, own.deferred);
        } else {
            self.sets.add(&mut verdicts.refused, own.refused);
            self.sets.add(&mut verdicts.deferred, own.deferred);
        }
        self.warns_only = warned;
        undecided
    }

    fn check(&mut self, check: &'a Check, sessions: Set, verdicts: &mut Verdicts) -> Set {
        match &check.source {
            Source::Table(key, search) => self.access(*key, search, sessions, verdicts),
            Source::Action(action) => self.carry_out(Ruling::of(action), sessions, verdicts),
            Source::SenderLogins(_, Mismatch::Authenticated) => sessions,
            Source::SenderLogins(search, _) => {
                let topic = Topic::Entry(Key::Address(Party::Sender), search, None);
                let listed = self.ask(topic, FactSet::of(&[Fact::Sender]), &[], sessions);
                self.sets.add(&mut verdicts.refused, listed.yes);
                listed.no
            }
            // Whom a service accepts is its own affair, so it counts as having no opinion.
            Source::Service(_) => sessions,
            Source::Content(_) | Source::MilterFields(_) => self.may_object(sessions, verdicts),
        }
    }

    fn access(
        &mut self,
        key: Key,
        search: &'a Search,
        sessions: Set,
        verdicts: &mut Verdicts,
    ) -> Set {
        let facts = match key {
            Key::Login => return sessions,
            Key::Client => Member::Client.facts(),
            Key::Helo => Member::Helo.facts(),
            Key::Address(Party::Sender) => Member::Sender.facts(),
            Key::Address(Party::Recipient) => Member::Domain.facts(),
            // The stranger publishes these keys in the DNS.
            Key::ReverseClient | Key::Mx(_) => FactSet::of(&[Fact::ReverseDns]),
        };
        let entry = self.ask(Topic::Entry(key, search, None), facts, &[], sessions);
        let mut undecided = entry.no;
        for &ruling in self.rulings(search).iter() {
            let found = match ruling {
                // A pattern fills in this ruling, so no entry gives it as it is written.
                Ruling::Restrictions(list) if list.contains('$') => self.either(entry.yes),
                _ => self.ask(Topic::Entry(key, search, Some(ruling)), facts, &[], entry.yes),
            };
            let mut own = Verdicts::default();
            let more = self.carry_out(ruling, found.yes, &mut own);
            self.sets.add(&mut undecided, more);
            let accepted =
                if key.may_permit() { &mut verdicts.accepted } else { &mut verdicts.deferred };
            self.sets.add(accepted, own.accepted);
            self.sets.add(&mut verdicts.refused, own.refused);
            self.sets.add(&mut verdicts.deferred, own.deferred);
        }
        undecided
    }

    /// Returns the different rulings in some tables.
    fn rulings(&mut self, search: &'a Search) -> Rc<[Ruling<'a>]> {
        let tables = &self.stranger.acls.definitions.tables;
        let known = self.memory.rulings.entry(search).or_insert_with(|| {
            let entries = search.tables.iter().flat_map(|table| tables.values(table));
            let mut seen = std::collections::HashSet::new();
            entries.map(|(_, action, _)| Ruling::of(action)).filter(|it| seen.insert(*it)).collect()
        });
        Rc::clone(known)
    }

    /// Returns the sessions in which the ruling decides nothing.
    fn carry_out(&mut self, ruling: Ruling<'a>, sessions: Set, verdicts: &mut Verdicts) -> Set {
        match ruling {
            Ruling::Accept => self.sets.add(&mut verdicts.accepted, sessions),
            Ruling::Refuse => self.sets.add(&mut verdicts.refused, sessions),
            Ruling::Defer => self.sets.add(&mut verdicts.deferred, sessions),
            Ruling::Discard => {}
            Ruling::GoOn => return sessions,
            Ruling::DeferIfReject => return self.may_object(sessions, verdicts),
            Ruling::DeferIfPermit => {
                if !self.warns_only {
                    self.deferral = self.sets.or(self.deferral, sessions);
                }
                return sessions;
            }
            Ruling::Restrictions(list) => {
                let mut undecided = sessions;
                for (name, _) in items(list) {
                    undecided = self.restriction(name, undecided, verdicts);
                }
                return undecided;
            }
        }
        Set::NONE
    }

    fn restriction(&mut self, name: &str, sessions: Set, verdicts: &mut Verdicts) -> Set {
        if sessions == Set::NONE {
            return sessions;
        }
        // A pattern fills in the name from the stranger's text.
        if name.contains('$') {
            let choice = self.either(sessions);
            self.sets.add(&mut verdicts.accepted, choice.yes);
            return self.may_object(choice.no, verdicts);
        }
        let ruling = match (Restriction::named(name), self.stranger.acls.get(name)) {
            (Some(Restriction::Permit), _) => Ruling::Accept,
            (Some(Restriction::Reject), _) => Ruling::Refuse,
            (Some(Restriction::Defer), _) | (None, None) => Ruling::Defer,
            (Some(Restriction::DeferIfPermit), _) => Ruling::DeferIfPermit,
            (Some(Restriction::PermitAuthenticated), _) => Ruling::GoOn,
            (Some(_), _) => return self.may_object(sessions, verdicts),
            (None, Some(acl)) => return self.call(&acl.body, sessions, verdicts),
        };
        self.carry_out(ruling, sessions, verdicts)
    }

    /// Applies a test that the stranger can pass or fail at will.
    fn may_object(&mut self, sessions: Set, verdicts: &mut Verdicts) -> Set {
        let objection = self.any_result(sessions);
        self.sets.add(&mut verdicts.refused, objection.yes);
        self.sets.add(&mut verdicts.deferred, objection.later);
        objection.no
    }
}
