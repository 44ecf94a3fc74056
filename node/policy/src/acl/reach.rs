//! Recognises an ACL that accepts mail only from the machine itself.

use super::{
    condition::{Condition, ListSubject},
    decision::Stage,
    rule::{Acl, Body, Rule, Step, Verb},
};
use crate::language::list::{Item, List, Matcher};

/// Returns the lists of hosts that an ACL admits, if they contain nothing but this machine. `None`
/// if the ACL may accept a recipient from another host, or from nobody. `named`: the named lists.
pub(crate) fn localhost_only_lists<'a>(acl: &'a Acl, named: &[List]) -> Option<Vec<&'a List>> {
    let Body::Stages(stages) = &acl.body else { return None };
    let mut admitted = Vec::new();
    for rule in stages.get(&Stage::Rcpt)? {
        let machine_list = required_host_lists(rule).find(|list| has_only_localhost(list, named));
        match (rule.verb, machine_list) {
            (Verb::Require, Some(list)) => {
                admitted.push(list);
                break;
            }
            (Verb::Accept | Verb::Discard, list) => admitted.push(list?),
            (Verb::Check, list) if rule.check.as_ref().is_some_and(|check| check.may_accept()) => {
                admitted.push(list?);
            }
            _ => {}
        }
    }
    if admitted.is_empty() { None } else { Some(admitted) }
}

/// The lists in which a client must be for a rule to hold.
fn required_host_lists(rule: &Rule) -> impl Iterator<Item = &List> {
    rule.steps.iter().filter_map(|step| match step {
        Step::Test(test) if !test.negated => match &test.condition {
            Condition::InList(ListSubject::Client, list) => Some(list),
            _ => None,
        },
        _ => None,
    })
}

fn has_only_localhost(list: &List, named: &[List]) -> bool {
    list.items.iter().all(|item| is_localhost(item, named))
}

/// Whether an item matches no other host than this machine.
fn is_localhost(item: &Item, named: &[List]) -> bool {
    if item.negated {
        return false;
    }
    match &item.matcher {
        Matcher::Own => true,
        Matcher::Net(net) => net.network().is_loopback() && net.broadcast().is_loopback(),
        // The recursion ends: lists that contain themselves do not compile.
        Matcher::Named(index) => {
            named.get(*index).is_some_and(|list| has_only_localhost(list, named))
        }
        _ => false,
    }
}
