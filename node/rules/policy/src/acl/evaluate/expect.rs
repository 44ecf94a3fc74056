//! Prefetches quota for the rate limits (`rate-over`) that a client is about to be counted against.
//!
//! Each node of the cluster has a share of every limit, and borrows from the other nodes when it
//! needs more. `Rates::expect` starts that borrowing early, so that a command need not wait for it.

use super::{Acls, Evaluation};
use crate::{
    acl::{
        condition::Condition,
        connection::{Connection, Transaction},
        context::Context,
        decision::Stage,
        rate_key::counter_name,
        rule::{Body, Rule, Step, Test},
    },
    language::template::Template,
    rate::Rate,
};

/// Prefetches quota for each rate limit in the connection's ACL whose key, such as the client's
/// address or the user, is already known.
pub(crate) fn prefetch_rates(
    acls: Acls<'_>,
    connection: &Connection,
    transaction: &Transaction,
    context: Context<'_>,
) {
    let personality = acls.definitions.personality(connection.ends());
    let Some(acl) = acls.get(&personality.acl) else { return };
    let limits = acl.rates.get_or_init(|| {
        let mut limits = Vec::new();
        collect_acl_limits(acls, &acl.body, &mut vec![false; acls.list.len()], &mut limits);
        limits
    });
    if limits.is_empty() {
        return;
    }

    // The evaluation only fills in the keys, but it cannot be built without a mutable connection.
    let mut connection = connection.clone();
    let evaluation =
        Evaluation::new(acls, personality, Stage::Rcpt, &mut connection, transaction, context);
    for (rate, key_template) in limits {
        let is_key_known = key_template.fill_known(&evaluation).is_some();
        if is_key_known && let Some(counter) = counter_name(key_template, &evaluation) {
            context.rates.expect(*rate, &counter);
        }
    }
}

/// Collects the rate and the key template of each limit in an ACL and in the ACLs that it calls.
/// `visited_acls` marks called ACLs by their indexes, so that each is searched only once.
fn collect_acl_limits<'a>(
    acls: Acls<'a>,
    body: &'a Body,
    visited_acls: &mut [bool],
    limits: &mut Vec<(Rate, Template)>,
) {
    let rules: Vec<&Rule> = match body {
        Body::Stages(stages) => stages.values().flatten().collect(),
        Body::Rules(rules) => rules.iter().collect(),
    };
    for step in rules.into_iter().flat_map(|rule| &rule.steps) {
        if let Step::Test(test) = step {
            collect_condition_limits(acls, test, visited_acls, limits);
        }
    }
}

/// Collects the limits in one condition, including its nested conditions and called ACLs.
fn collect_condition_limits<'a>(
    acls: Acls<'a>,
    test: &'a Test,
    visited_acls: &mut [bool],
    limits: &mut Vec<(Rate, Template)>,
) {
    match &test.condition {
        Condition::RateOver(rate, key_template) => limits.push((*rate, key_template.clone())),
        Condition::Any(tests) | Condition::All(tests) => {
            for test in tests {
                collect_condition_limits(acls, test, visited_acls, limits);
            }
        }
        Condition::Acl(index) if !visited_acls[*index] => {
            visited_acls[*index] = true;
            collect_acl_limits(acls, &acls.list[*index].body, visited_acls, limits);
        }
        _ => {}
    }
}
