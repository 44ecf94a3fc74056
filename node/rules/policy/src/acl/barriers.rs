//! Finds the conditions and access tables by which an ACL keeps mail from particular recipients.
//!
//! Each one is a [`Barrier`]. It is *closed* to a recipient if it works against that recipient:
//! `deny local-parts="anna"` is closed to `anna`, and `accept local-parts="anna"` to everybody
//! else. The policy check uses barriers to warn if a variant such as `anna+x` gets around a rule.
//!
//! The walk over the rules tracks which result of a condition closes the barrier. The rule's verb
//! sets that polarity. A negation flips it, as does a caller that refuses what a subroutine
//! accepts.

use std::{borrow::Cow, collections::HashSet};

use ppsw_mail::AddrSpec;

use super::{
    access::{
        action::{Action, Effect},
        restriction::EnvelopeRole,
        source::{Key, Source},
    },
    condition::{Condition, ListSubject},
    decision::Stage,
    evaluate::Acls,
    rule::{Body, Rule, Step, Test, Verb},
};
use crate::{
    language::{
        definitions::Definitions,
        list::{List, Subject},
        subaddress::reads_local_part,
        template::{Facts, Placeholder, Template, found},
    },
    tables::{Search, Tables},
};

/// A part of a rule that tells recipients apart by their local parts.
pub(crate) struct Barrier<'a> {
    pub(crate) rule: &'a Rule,
    pub(crate) selector: Selector<'a>,
    /// True if the barrier is closed to the recipients that the selector matches, and false if it
    /// is closed to all others.
    closing_result: bool,
    /// The rule refuses such a recipient, instead of leaving it to the rules below.
    pub(crate) refuses: bool,
}

/// The list, lookup or access table by which a barrier selects recipients.
#[derive(Clone, Copy)]
pub(crate) enum Selector<'a> {
    LocalParts(&'a List),
    Lookup(&'a Template),
    Access(&'a Search),
}

/// Returns the barriers in the stage `rcpt` of an ACL, and in the subroutines that it calls.
pub(crate) fn of_acl<'a>(acls: Acls<'a>, name: &str) -> Vec<Barrier<'a>> {
    let Some(Body::Stages(stages)) = acls.get(name).map(|acl| &acl.body) else { return Vec::new() };
    let mut walk = Walk::default();
    // A refusal by the stage itself always works against the recipient.
    let refusal_closes = true;
    for rule in stages.get(&Stage::Rcpt).into_iter().flatten() {
        walk.visit_rule(rule, refusal_closes);
    }

    // Visit each subroutine at most once for each polarity.
    let mut seen = HashSet::new();
    while let Some(call) = walk.calls.pop() {
        if let Body::Rules(rules) = &acls.list[call.acl].body
            && seen.insert(call)
        {
            for rule in rules {
                walk.visit_rule(rule, call.refusal_closes);
            }
        }
    }
    walk.barriers
}

/// A call of a subroutine.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Call {
    acl: usize,
    /// Whether a refusal by the subroutine works against the recipient.
    /// This is false if the caller refuses what the subroutine accepts, as in `deny acl="…"`.
    refusal_closes: bool,
}

#[derive(Default)]
struct Walk<'a> {
    barriers: Vec<Barrier<'a>>,
    /// The subroutines that remain to be visited.
    calls: Vec<Call>,
}

impl<'a> Walk<'a> {
    /// Collects the barriers and calls of a rule. See [`Call`] for `refusal_closes`.
    fn visit_rule(&mut self, rule: &'a Rule, refusal_closes: bool) {
        let source = rule.check.as_ref().map(|check| &check.source);
        let accepts = match source {
            Some(Source::Action(action)) => Action::parse(&**action) == Ok(Action::Permit),
            _ => rule.verb == Verb::Accept,
        };
        let refuses = if refusal_closes { !accepts } else { accepts };
        // In the usual case, `refusal_closes` is true. Then `accept` and `require` work against a
        // recipient if their conditions are false, and the other verbs if they are true.
        let closing_result = match rule.verb {
            Verb::Warn => return,
            Verb::Require => !refusal_closes,
            _ => refuses,
        };

        for step in &rule.steps {
            if let Step::Test(test) = step {
                self.visit_test(rule, test, closing_result, refuses);
            }
        }
        if let Some(Source::Table(Key::Address(EnvelopeRole::Recipient), search)) = source {
            let selector = Selector::Access(search);
            self.barriers.push(Barrier { rule, selector, closing_result, refuses });
        }
        let called = rule.check.iter().flat_map(|check| &check.called_acls);
        self.calls.extend(called.map(|acl| Call { acl: *acl, refusal_closes }));
    }

    /// Collects the barriers and calls of a condition. See [`Barrier`] for the two flags.
    fn visit_test(&mut self, rule: &'a Rule, test: &'a Test, closing_result: bool, refuses: bool) {
        let closing_result = if test.negated { !closing_result } else { closing_result };
        let selector = match &test.condition {
            Condition::InList(ListSubject::LocalPart, list) => Selector::LocalParts(list),
            Condition::Lookup(text) if reads_local_part(text) => Selector::Lookup(text),
            Condition::Any(tests) | Condition::All(tests) => {
                for inner in tests {
                    self.visit_test(rule, inner, closing_result, refuses);
                }
                return;
            }
            Condition::Acl(acl) => {
                self.calls.push(Call { acl: *acl, refusal_closes: !closing_result });
                return;
            }
            _ => return,
        };
        self.barriers.push(Barrier { rule, selector, closing_result, refuses });
    }
}

impl<'a> Barrier<'a> {
    /// Returns the rule's conditions `domains`, each with the result that it must have.
    pub(crate) fn domain_lists(&self) -> impl Iterator<Item = (&'a List, bool)> {
        self.rule.steps.iter().filter_map(|step| match step {
            Step::Test(Test {
                condition: Condition::InList(ListSubject::Domain, list),
                negated,
                ..
            }) => Some((list, !negated)),
            _ => None,
        })
    }

    /// Whether the barrier is closed to an address, provided that the rule's other conditions hold.
    pub(crate) fn closes(&self, address: &str, definitions: &Definitions) -> bool {
        let facts = RecipientFacts { address, definitions };
        let world = definitions.world(&facts);
        let (local, domain) = AddrSpec::new(address).parts_or("");
        let mut lists = self.domain_lists();
        if !lists.all(|(list, wanted)| list.holds(Subject::Domain(domain), &world) == wanted) {
            return false;
        }

        let is_selected = match self.selector {
            Selector::LocalParts(list) => list.holds(definitions.recipient_subject(local), &world),
            Selector::Lookup(text) => {
                definitions.look_up(text, &facts).is_some_and(|text| found(&text))
            }
            Selector::Access(search) => {
                let hit = definitions.tables.search(search, address);
                hit.is_some_and(|hit| Action::parse(&*hit.found.value).is_ok_and(is_obstacle))
            }
        };
        is_selected == self.closing_result
    }
}

/// Whether an action may keep mail from its recipient.
const fn is_obstacle(action: Action<'_>) -> bool {
    !matches!(
        action,
        Action::Permit
            | Action::Dunno
            | Action::DeferIfReject(_)
            | Action::Prepend(_)
            | Action::Effect(Effect::Bcc(_) | Effect::Log(_))
    )
}

/// The facts of a session of which only the recipient is known.
struct RecipientFacts<'a> {
    address: &'a str,
    definitions: &'a Definitions,
}

impl Facts for RecipientFacts<'_> {
    fn placeholder(&self, placeholder: Placeholder) -> Cow<'_, str> {
        Cow::Borrowed(match placeholder {
            Placeholder::Address => self.address,
            Placeholder::LocalPart => AddrSpec::new(self.address).local(),
            Placeholder::Domain => AddrSpec::new(self.address).domain(),
            Placeholder::QualifyDomain => &self.definitions.options.qualify_domain,
            _ => "",
        })
    }

    fn parameter(&self, _: &str) -> Option<&str> {
        None
    }

    fn tables(&self) -> &Tables {
        &self.definitions.tables
    }
}
