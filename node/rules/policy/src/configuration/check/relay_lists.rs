//! Gathers the lists with which rules decide about the domain of a recipient, or restrict senders.
//! The [relay guard](crate::language::guard) takes the domains in them as written.

use std::sync::Arc;

use crate::{
    acl::{
        access::{
            restriction::EnvelopeRole,
            source::{Key, Source},
        },
        condition::{Condition, ListSubject},
        rule::{Acl, Body, Rule, Step, Test, Verb},
    },
    language::{
        list::{Item, List, Matcher},
        relayed::{RelayList, Tested},
        template::{Piece, Placeholder, Template},
    },
};

pub(in crate::configuration) fn relay_lists(acls: &[Acl]) -> Arc<[RelayList]> {
    let mut lists = Vec::new();
    for acl in acls {
        match &acl.body {
            Body::Stages(stages) => stages.values().for_each(|it| add_lists(it, &mut lists)),
            Body::Rules(rules) => add_lists(rules, &mut lists),
        }
    }
    lists.into()
}

fn add_lists(rules: &[Rule], lists: &mut Vec<RelayList>) {
    // `accept` restricts senders only if no later rule accepts the others. Otherwise its list is one
    // of exceptions, such as large providers that are spared greylisting.
    let mut accepts_other_senders = false;
    for rule in rules.iter().rev() {
        let mut found = lists_of(rule);
        if rule.verb == Verb::Accept {
            accepts_other_senders |= found.iter().all(|it| it.subject == Tested::Recipient);
            for list in found
                .iter_mut()
                .filter(|it| accepts_other_senders && it.subject != Tested::Recipient)
            {
                list.subject = Tested::ExemptSender;
            }
        }
        lists.append(&mut found);
    }
}

fn lists_of(rule: &Rule) -> Vec<RelayList> {
    let admits = match rule.verb {
        Verb::Accept | Verb::Require => true,
        Verb::Deny | Verb::Defer | Verb::Drop => false,
        Verb::Warn | Verb::Discard => return Vec::new(),
        Verb::Check => return Vec::from_iter(senders_of_check(rule)),
    };
    let mut lists = Vec::new();
    let mut waiting = Vec::from_iter(rule.steps.iter().filter_map(as_test).map(|it| (it, admits)));
    while let Some((test, admits)) = waiting.pop() {
        let admits_members = admits != test.negated;
        let (list, subject) = match &test.condition {
            Condition::Any(inner) | Condition::All(inner) => {
                waiting.extend(inner.iter().map(|test| (test, admits_members)));
                continue;
            }
            Condition::InList(ListSubject::Domain, list) => (list.clone(), Tested::Recipient),
            Condition::InList(ListSubject::Sender | ListSubject::SenderDomain, list) => {
                (list.clone(), Tested::RequiredSender)
            }
            Condition::Lookup(text) => (tables_in(text, is_sender), Tested::RequiredSender),
            _ => continue,
        };
        if !list.items.is_empty() {
            lists.push(RelayList { list, admits_members, subject });
        }
    }
    lists
}

fn senders_of_check(rule: &Rule) -> Option<RelayList> {
    let Source::Table(Key::Address(EnvelopeRole::Sender), search) = &rule.check.as_ref()?.source
    else {
        return None;
    };
    let list = List { items: vec![Item::new("", Matcher::Search(search.clone()))] };
    Some(RelayList { list, admits_members: true, subject: Tested::ExemptSender })
}

fn is_sender(key: &Template) -> bool {
    matches!(key.pieces(), [Piece::Placeholder(Placeholder::Sender | Placeholder::SenderDomain)])
}

/// Returns a list of the tables in which a `lookup` looks for a wanted key.
pub(in crate::configuration) fn tables_in(
    text: &Template,
    is_wanted: fn(&Template) -> bool,
) -> List {
    let matchers = text.all_pieces().into_iter().filter_map(|piece| match piece {
        Piece::Table { table, key } if is_wanted(key) => {
            Some(Matcher::Table { name: table.literal()?.into(), partial: false })
        }
        Piece::Search { search, key } if is_wanted(key) => Some(Matcher::Search(search.clone())),
        _ => None,
    });
    List { items: matchers.map(|matcher| Item::new("", matcher)).collect() }
}

pub(in crate::configuration) const fn as_test(step: &Step) -> Option<&Test> {
    if let Step::Test(test) = step { Some(test) } else { None }
}
