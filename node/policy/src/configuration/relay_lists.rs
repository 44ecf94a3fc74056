//! Gathers the lists with which rules decide about the domain of a recipient, or restrict senders.
//! The [relay guard](crate::language::guard) takes the domains in them as written.

use std::sync::Arc;

use crate::{
    acl::{
        condition::{Condition, ListSubject},
        rule::{Acl, Body, Rule, Step, Test, Verb},
    },
    language::{
        list::{Item, List, Matcher},
        relayed::RelayList,
        template::{Piece, Placeholder, Template},
    },
};

pub(super) fn relay_lists(acls: &[Acl]) -> Arc<[RelayList]> {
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
            accepts_other_senders |= !found.iter().any(|it| it.is_of_senders);
            found.retain(|it| !(it.is_of_senders && accepts_other_senders));
        }
        lists.append(&mut found);
    }
}

fn lists_of(rule: &Rule) -> Vec<RelayList> {
    let admits = match rule.verb {
        Verb::Accept | Verb::Require => true,
        Verb::Deny | Verb::Defer | Verb::Drop => false,
        Verb::Warn | Verb::Discard | Verb::Check => return Vec::new(),
    };
    let mut lists = Vec::new();
    let mut waiting = Vec::from_iter(rule.steps.iter().filter_map(as_test).map(|it| (it, admits)));
    while let Some((test, admits)) = waiting.pop() {
        let admits_members = admits != test.negated;
        let (list, is_of_senders) = match &test.condition {
            Condition::Any(inner) | Condition::All(inner) => {
                waiting.extend(inner.iter().map(|test| (test, admits_members)));
                continue;
            }
            Condition::InList(ListSubject::Domain, list) => (list.clone(), false),
            Condition::InList(ListSubject::Sender | ListSubject::SenderDomain, list) => {
                (list.clone(), true)
            }
            Condition::Lookup(text) => (tables_of_senders(text), true),
            _ => continue,
        };
        if !list.items.is_empty() && (admits_members || !is_of_senders) {
            lists.push(RelayList { list, admits_members, is_of_senders });
        }
    }
    lists
}

/// Returns a list of the tables in which a `lookup` looks for the sender or its domain.
fn tables_of_senders(text: &Template) -> List {
    let is_sender = |key: &Template| {
        matches!(
            key.pieces(),
            [Piece::Placeholder(Placeholder::Sender | Placeholder::SenderDomain)]
        )
    };
    let matchers = text.all_pieces().into_iter().filter_map(|piece| match piece {
        Piece::Table { table, key } if is_sender(key) => {
            Some(Matcher::Table { name: table.literal()?.into(), partial: false })
        }
        Piece::Search { search, key } if is_sender(key) => Some(Matcher::Search(search.clone())),
        _ => None,
    });
    List { items: matchers.map(|matcher| Item::new("", matcher)).collect() }
}

pub(super) const fn as_test(step: &Step) -> Option<&Test> {
    if let Step::Test(test) = step { Some(test) } else { None }
}
