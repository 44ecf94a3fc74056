//! Tests of lists that manage each other.

use super::*;
use crate::{configuration::Configuration, dns::FixedDns, files::POLICY};

const RULES: &str = r#"
    routers {
        lists "lists" domains="l.example"
        fail "unknown" domains="l.example" message="No such user"
        manualroute "all" route="192.0.2.1" transport="smtp"
    }
    transports { smtp "smtp" }"#;

/// Returns the addresses that mail for the managers of `a` reaches, and those for which it fails.
async fn fates(managers_of_a: &str, managers_of_b: &str) -> [String; 2] {
    let files = [
        (POLICY, RULES),
        ("lists/a/members", ""),
        ("lists/b/members", ""),
        ("lists/a/managers", managers_of_a),
        ("lists/b/managers", managers_of_b),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    let site = Configuration::from_files(&files.into()).unwrap();
    let context = MessageContext::default();
    let targets = route(site.routes(), &FixedDns::default(), &context, "a-owner@l.example").await;
    [true, false].map(|is_delivered| {
        let selected = targets
            .iter()
            .filter(|it| matches!(it.result, RouteResult::Deliver(_)) == is_delivered);
        Vec::from_iter(selected.map(|it| it.address.as_str())).join(" ")
    })
}

#[tokio::test]
async fn each_manager_is_reached_once_and_nothing_fails() {
    let a = "anna@x\nb-owner@l.example\n";
    for back in ["a-owner", "owner-a", "a-managers", "a-moderators", "b-owner"] {
        let b = format!("{back}@l.example\n");
        assert_eq!(fates(a, &format!("ben@x\n{b}")).await, ["anna@x ben@x", ""], "{back}");
        if back != "b-owner" {
            assert_eq!(fates(a, &b).await, ["anna@x", ""], "{back}");
        }
    }
}

#[tokio::test]
async fn loop_that_reaches_nobody_fails() {
    let failed = fates("b-owner@l.example\n", "a-owner@l.example\n").await;
    assert_eq!(failed, ["", "b-owner@l.example"]);
}
