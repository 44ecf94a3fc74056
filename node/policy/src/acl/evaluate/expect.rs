//! Prepares rates for the events that a client is about to cause, so that the node can borrow from
//! others before it needs to.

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

/// Prepares all rates of the personality whose keys are known already.
pub(crate) fn prefetch_rates(
    acls: Acls<'_>,
    connection: &Connection,
    transaction: &Transaction,
    context: Context<'_>,
) {
    let personality = acls.definitions.personality(connection.ends());
    let Some(acl) = acls.get(&personality.acl) else { return };
    let found = acl.rates.get_or_init(|| {
        let mut found = Vec::new();
        rates_of(acls, &acl.body, &mut vec![false; acls.list.len()], &mut found);
        found
    });
    if found.is_empty() {
        return;
    }
    let mut connection = connection.clone();
    let evaluation =
        Evaluation::new(acls, personality, Stage::Rcpt, &mut connection, transaction, context);
    for (rate, key) in found {
        if key.fill_known(&evaluation).is_some()
            && let Some(counter) = counter_name(key, &evaluation)
        {
            context.rates.expect(*rate, &counter);
        }
    }
}

/// Finds the rates in an ACL and those that it calls. `seen` has the latter already.
fn rates_of<'a>(
    acls: Acls<'a>,
    body: &'a Body,
    seen: &mut [bool],
    found: &mut Vec<(Rate, Template)>,
) {
    let rules: Vec<&Rule> = match body {
        Body::Stages(stages) => stages.values().flatten().collect(),
        Body::Rules(rules) => rules.iter().collect(),
    };
    for step in rules.into_iter().flat_map(|rule| &rule.steps) {
        if let Step::Test(test) = step {
            rates_in(acls, test, seen, found);
        }
    }
}

fn rates_in<'a>(
    acls: Acls<'a>,
    test: &'a Test,
    seen: &mut [bool],
    found: &mut Vec<(Rate, Template)>,
) {
    match &test.condition {
        Condition::RateOver(rate, key) => found.push((*rate, key.clone())),
        Condition::Any(tests) | Condition::All(tests) => {
            for test in tests {
                rates_in(acls, test, seen, found);
            }
        }
        Condition::Acl(index) if !seen[*index] => {
            seen[*index] = true;
            rates_of(acls, &acls.list[*index].body, seen, found);
        }
        _ => {}
    }
}
