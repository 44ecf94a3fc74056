//! Recognises an ACL that accepts mail only from the machine itself.

use super::{
    condition::{Condition, ListSubject},
    decision::Stage,
    rule::{Acl, Body, Rule, Step, Verb},
};
use crate::language::list::{Item, List, Matcher};

/// Returns the lists of hosts that an ACL admits, if they contain nothing but this machine. Returns
/// `None` if the ACL may accept a recipient from another host, or from nobody.
pub(crate) fn localhost_only_lists<'a>(
    acl: &'a Acl,
    named_lists: &[List],
) -> Option<Vec<&'a List>> {
    let Body::Stages(stages) = &acl.body else { return None };
    let mut admitted = Vec::new();
    for rule in stages.get(&Stage::Rcpt)? {
        let localhost_list =
            required_host_lists(rule).find(|list| has_only_localhost(list, named_lists));
        match (rule.verb, localhost_list) {
            // No other host gets past this rule, so the later rules do not matter.
            (Verb::Require, Some(list)) => {
                admitted.push(list);
                break;
            }
            // Without such a list, the rule may admit other hosts, so `?` gives up.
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

fn has_only_localhost(list: &List, named_lists: &[List]) -> bool {
    list.items.iter().all(|item| is_localhost(item, named_lists))
}

/// Whether an item matches no other host than this machine.
fn is_localhost(item: &Item, named_lists: &[List]) -> bool {
    if item.negated {
        return false;
    }
    match &item.matcher {
        Matcher::Own => true,
        Matcher::Net(net) => net.network().is_loopback() && net.broadcast().is_loopback(),
        // The recursion ends: lists that contain themselves do not compile.
        Matcher::Named(index) => {
            named_lists.get(*index).is_some_and(|list| has_only_localhost(list, named_lists))
        }
        _ => false,
    }
}
