//! Checks the calls between ACLs.

use super::{
    access::source::Source,
    condition,
    rule::{Acl, Body, Step},
};
use crate::language::diagnostic::Errors;

/// Reports ACLs that call themselves, and calls of ACLs that have stages.
pub(crate) fn refuse_cycles(acls: &[Acl], errors: &mut Errors) {
    let mut reported = vec![false; acls.len()];
    for (start, acl) in acls.iter().enumerate() {
        // The caller of each ACL on a path from `start`.
        let mut callers: Vec<Option<usize>> = vec![None; acls.len()];
        let mut waiting: Vec<(usize, usize)> =
            called_acls(acl).into_iter().map(|i| (start, i)).collect();
        while let Some((caller, index)) = waiting.pop() {
            if index == start {
                if !reported[start] {
                    let cycle = call_path(caller, start, &callers);
                    let names = cycle.iter().chain([&start]).map(|i| acls[*i].name.as_str());
                    let names = names.collect::<Vec<_>>().join(" → ");
                    let help = format!("remove one of these calls: {names}");
                    errors.help(acl.span, "this acl calls itself", &help);
                    for index in cycle {
                        reported[index] = true;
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
                waiting.extend(called_acls(called).into_iter().map(|i| (index, i)));
            }
        }
    }
}

/// Returns the path from `start` to `last`, without duplicates.
fn call_path(last: usize, start: usize, callers: &[Option<usize>]) -> Vec<usize> {
    let mut path = vec![last];
    let mut at = last;
    while at != start {
        let Some(caller) = callers[at] else { break };
        at = caller;
        path.push(at);
    }
    path.reverse();
    path
}

fn called_acls(acl: &Acl) -> Vec<usize> {
    let rules = acl.rules();
    let mut found = Vec::new();
    for step in rules.iter().flat_map(|rule| &rule.steps) {
        if let Step::Test(test) = step {
            condition::collect_called_acls(test, &mut found);
        }
    }
    // An ACL may search a table that names it, for another key than the one that led to it.
    for rule in rules {
        if let Some(check) = &rule.check
            && matches!(check.source, Source::Action(_))
        {
            found.extend(&check.called_acls);
        }
    }
    found
}
