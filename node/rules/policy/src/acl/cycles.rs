//! Checks the calls between ACLs.

use super::{
    access::source::Source,
    condition,
    rule::{Acl, Body, Step},
};
use crate::language::diagnostic::Errors;

/// Reports ACLs that call themselves, and calls of ACLs that have stages.
pub(crate) fn refuse_cycles(acls: &[Acl], errors: &mut Errors) {
    let mut in_reported_cycle = vec![false; acls.len()];
    for (start, acl) in acls.iter().enumerate() {
        // The caller of each ACL on a path from `start`.
        let mut callers: Vec<Option<usize>> = vec![None; acls.len()];
        // The calls that remain to be followed, each as the indexes of its caller and its callee.
        let mut pending_calls: Vec<(usize, usize)> =
            called_acls(acl).into_iter().map(|i| (start, i)).collect();
        while let Some((caller, index)) = pending_calls.pop() {
            if index == start {
                if !in_reported_cycle[start] {
                    let cycle = call_path(caller, start, &callers);
                    report_cycle(acls, start, &cycle, errors);
                    for index in cycle {
                        in_reported_cycle[index] = true;
                    }
                }
                break;
            }
            if let Some(called) = acls.get(index)
                && callers[index].is_none()
            {
                callers[index] = Some(caller);
                if matches!(called.body, Body::Stages(_)) {
                    let what = format!(
                        "{:?} has stages; only an acl without stages can be called",
                        called.name
                    );
                    errors.at(acl.span, what);
                }
                pending_calls.extend(called_acls(called).into_iter().map(|i| (index, i)));
            }
        }
    }
}

/// Reports that the ACL `start` calls itself through `cycle`, which begins with `start`.
fn report_cycle(acls: &[Acl], start: usize, cycle: &[usize], errors: &mut Errors) {
    let names = cycle.iter().chain([&start]).map(|i| acls[*i].name.as_str());
    let names = names.collect::<Vec<_>>().join(" → ");
    let help = format!("remove one of these calls: {names}");
    errors.help(acls[start].span, "this acl calls itself", &help);
}

/// Returns the path from `start` to `last`, without duplicates.
fn call_path(last: usize, start: usize, callers: &[Option<usize>]) -> Vec<usize> {
    let mut path = vec![last];
    let mut current = last;
    while current != start {
        let Some(caller) = callers[current] else { break };
        current = caller;
        path.push(current);
    }
    path.reverse();
    path
}

/// Returns the indexes of the ACLs that an ACL calls in its conditions and fixed actions.
fn called_acls(acl: &Acl) -> Vec<usize> {
    let rules = acl.rules();
    let mut callees = Vec::new();
    for step in rules.iter().flat_map(|rule| &rule.steps) {
        if let Step::Test(test) = step {
            condition::collect_called_acls(test, &mut callees);
        }
    }
    // Calls from tables are left out. An ACL may search a table that names it without looping,
    // because it may look up another key than the one that led to it.
    for rule in rules {
        if let Some(check) = &rule.check
            && matches!(check.source, Source::Action(_))
        {
            callees.extend(&check.called_acls);
        }
    }
    callees
}
