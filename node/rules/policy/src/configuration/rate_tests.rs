//! Tests which events of `rate-over` share a counter.

use std::{collections::BTreeMap, time::Duration};

use super::{Configuration, EvaluationContext};
use crate::{Connection, POLICY, Service, Stage, Transaction, Verdict, example, rate::Rate};

const ANNA: &str = "anna@corp.example";
const CLIENT: &str = "192.0.2.9";
const CUSTOMERS: &str = "anna@corp.example acme\n192.0.2.9 acme\n";

/// A recipient that is counted by `per`, after the variable `v` was set to `variable`.
#[derive(Clone, Copy, Debug)]
struct Event<'a> {
    per: &'a str,
    variable: &'a str,
    user: &'a str,
    usual_login: Option<&'a str>,
    helo: &'a str,
    sender: &'a str,
}

/// Returns an event in which the login, the HELO name and the sender are the same text.
const fn per(per: &str) -> Event<'_> {
    Event { per, variable: "", user: ANNA, usual_login: None, helo: ANNA, sender: ANNA }
}

const fn through(variable: &str) -> Event<'_> {
    Event { variable, ..per("{var:v}") }
}

/// Counts an event for a rate that allows only one.
async fn is_over(event: Event<'_>, context: &EvaluationContext) -> bool {
    let Event { per, variable, .. } = event;
    let policy = format!(
        r#"acl "local" {{ rcpt {{
            warn {{ set "v" "{variable}" }}
            defer rate-over="1/1h" per="{per}"
            accept
        }} }}"#
    );
    let files = BTreeMap::from([
        (POLICY.to_owned(), policy.into()),
        ("tables/customers".to_owned(), CUSTOMERS.into()),
    ]);
    let configuration = Configuration::from_files(&files).unwrap();
    let client = format!("{CLIENT}:4000").parse().unwrap();
    let mut connection = Connection::new(client, "127.0.0.1:25".parse().unwrap(), Service::Smtp);
    connection.authenticated = Some(event.user.to_owned());
    connection.primary_login = event.usual_login.map(Box::from);
    connection.helo = Some(event.helo.to_owned());
    let transaction = Transaction {
        sender: event.sender.to_owned(),
        recipient: Some("r@y.example".to_owned()),
        ..Transaction::default()
    };
    let decision = configuration.check(Stage::Rcpt, &mut connection, &transaction, context).await;
    decision.verdict != Verdict::Accept
}

async fn share(first: Event<'_>, second: Event<'_>) -> bool {
    let context = example::eval_context(0);
    assert!(!is_over(first, &context).await, "{first:?}");
    is_over(second, &context).await
}

#[tokio::test]
async fn different_facts_have_different_counters() {
    let keys = ["{user}", "{sender}", "{helo}", ANNA, "{client}", CLIENT];
    for first in keys {
        for second in keys {
            assert_eq!(share(per(first), per(second)).await, first == second, "{first} {second}");
        }
    }
}

#[tokio::test]
async fn value_cannot_imitate_another_key() {
    let both = per("{helo}/{sender}");
    let first = Event { helo: "a/b", sender: "c@x", ..both };
    assert!(!share(first, Event { helo: "a", sender: "b/c@x", ..both }).await);
    assert!(!share(per("{client}"), Event { user: CLIENT, ..per("{user}") }).await);
    assert!(!share(Event { helo: "a", ..per("{helo}") }, per("{{helo:1:a}}")).await);
}

#[tokio::test]
async fn spellings_of_an_address_share_a_counter() {
    for key in ["{sender}", "{sender_local_part}", "{sender_domain}"] {
        for (first, second) in [
            ("app@x.example", "App@X.example"),
            ("app@x.example", "\"a\\pp\"@x.example"),
            ("a..b@x.example", "\"A..b\"@x.example"),
            ("zoë@bücher.example", "ZOË@xn--bcher-kva.example"),
        ] {
            let first = Event { sender: first, ..per(key) };
            assert!(share(first, Event { sender: second, ..first }).await, "{key} {second}");
        }
    }
}

#[tokio::test]
async fn different_values_have_different_counters() {
    let other = "ben@corp.example";
    assert!(!share(per("{sender}"), Event { sender: other, ..per("{sender}") }).await);
    assert!(!share(per("a {user}"), Event { user: other, ..per("a {user}") }).await);
}

#[tokio::test]
async fn names_of_a_user_share_a_counter() {
    for event in [per("{user}"), per("plan {user}"), through("{user}")] {
        let synonym = Event { user: "an", usual_login: Some(ANNA), ..event };
        assert!(share(event, synonym).await, "{event:?}");
    }
}

#[tokio::test]
async fn variable_counts_as_the_facts_that_it_was_set_to() {
    assert!(share(through("{user}"), per("{user}")).await);
    assert!(share(Event { per: "a {var:v}", ..through("b {helo}") }, per("a b {helo}")).await);
    assert!(!share(through("{user}"), through("{sender}")).await);
}

#[tokio::test]
async fn table_joins_only_facts_that_no_stranger_chooses() {
    let by_user = per("{table:customers:{user}}");
    assert!(share(by_user, per("{table:customers:{client}}")).await);
    assert!(!share(by_user, per("{table:customers:{sender}}")).await);
    assert!(
        !share(by_user, Event { per: "{table:customers:{var:v}}", ..through("{sender}") }).await
    );
}

#[tokio::test]
async fn long_keys_stay_distinct() {
    let key = "{sender}".repeat(500) + "{helo}";
    assert!(share(per(&key), per(&key)).await);
    assert!(!share(per(&key), Event { sender: "ben@corp.example", ..per(&key) }).await);
}

#[tokio::test]
async fn counters_of_clients_and_users_outlast_an_upgrade() {
    let rate = Rate::new(1, Duration::from_secs(3_600)).unwrap();
    for (key, released_name) in [("{client}", CLIENT), ("{user}", ANNA)] {
        let context = example::eval_context(0);
        assert!(!context.rates.is_over(rate, released_name).await);
        assert!(is_over(per(key), &context).await, "{key}");
    }
}
