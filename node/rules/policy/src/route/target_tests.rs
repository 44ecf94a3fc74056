//! Tests the options that decide about the targets of aliases, and the sets of tables.

use std::collections::BTreeMap;

use super::{MessageContext, RouteResult, route};
use crate::{Configuration, dns::FixedDns, faults_of};

const POLICY: &str = r#"
qualify_domain "org.example"
routers {
    table-set "routes" "first" "second"
    aliases "virtual" tables="virtual"
    redirect "hosted" to="{table:domains/{domain}/aliases:{local_part}}" keep-domain=#true
    redirect "plain" domains="plain.example" to="{table:plain:{local_part}}"
    redirect "old" domains="books.example" local-part-prefix="old-" to="{local_part}" keep-domain=#true
    redirect "members" domains="lists.example" to-lines="lists/{local_part}/members"
    nexthop "listed" transport="smtp" tables="+routes" tables-only=#true
    aliases "system" domains="org.example" tables="system" targets-skip="virtual"
    aliases "shop" domains="shop.example" tables="system" keep-domain=#true
    nexthop "rest" transport="smtp" relayhost="[192.0.2.1]"
}
transports { smtp "smtp" }
"#;

const FILES: [(&str, &str); 8] = [
    ("policy.kdl", POLICY),
    ("tables/virtual", "root@org.example virtual@far.example\nold@far.example new@far.example\n"),
    (
        "tables/system",
        "postmaster root, old@far.example\nroot admin@far.example\n@shop.example boss\n",
    ),
    ("tables/plain", "info editors\nnoreply :blackhole:\n"),
    ("tables/first", "a.example smtp:[192.0.2.2]\nkept@a.example :\n"),
    ("tables/second", "b.example smtp:[192.0.2.3]\n"),
    ("domains/books.example/aliases", "info: editors\nnoreply: :BlackHole:\n"),
    ("lists/all/members", "anna@far.example\n"),
];

fn files(changed: &[(&str, &str)]) -> BTreeMap<String, Vec<u8>> {
    let all = FILES.iter().chain(changed);
    all.map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec())).collect()
}

/// Returns the final addresses, each with the router that takes it.
async fn routed(changed: &[(&str, &str)], address: &str) -> String {
    let configuration = Configuration::from_files(&files(changed)).unwrap();
    let context = MessageContext::default();
    let mut ends = Vec::new();
    for target in route(configuration.routes(), &FixedDns::default(), &context, address).await {
        ends.push(match target.result {
            RouteResult::Deliver(to) => {
                format!("{} {} {}", target.address, to.router, to.transport)
            }
            other => other.to_string(),
        });
    }
    ends.sort();
    ends.join(", ")
}

#[tokio::test]
async fn targets_keep_the_domain_only_with_the_option() {
    assert_eq!(routed(&[], "info@books.example").await, "editors@books.example rest smtp");
    assert_eq!(routed(&[], "old-anna@books.example").await, "anna@books.example rest smtp");
    assert_eq!(routed(&[], "any@shop.example").await, "boss@shop.example rest smtp");
    assert_eq!(routed(&[], "info@plain.example").await, "editors@org.example rest smtp");
}

#[tokio::test]
async fn only_targets_in_the_routers_domains_skip_another_router() {
    assert_eq!(routed(&[], "root@org.example").await, "virtual@far.example rest smtp");
    let expected = "admin@far.example rest smtp, new@far.example rest smtp";
    assert_eq!(routed(&[], "postmaster@org.example").await, expected);
}

#[tokio::test]
async fn blackhole_discards_in_aliases_but_not_among_members() {
    assert_eq!(faults_of(&files(&[])), []);
    assert_eq!(routed(&[], "noreply@books.example").await, "noreply@books.example hosted discard");
    assert_eq!(routed(&[], "noreply@plain.example").await, "noreply@plain.example plain discard");
    let members = [("lists/all/members", "anna@far.example\n:blackhole:\n")];
    assert!(routed(&members, "all@lists.example").await.contains("bad item"));
    for changed in [members[0], ("tables/plain", "a b@far.example, :blackhole:\n")] {
        let faults = faults_of(&files(&[changed]));
        assert!(faults[0].what.contains("must be the only item"), "{faults:?}");
    }
    assert!(crate::aliases::Aliases::parse(b"noreply: :blackhole:\n").is_err());
}

#[tokio::test]
async fn router_with_tables_only_takes_what_its_set_of_tables_lists() {
    for (address, router) in [
        ("u@a.example", "listed"),
        ("u@b.example", "listed"),
        ("kept@a.example", "rest"),
        ("u@c.example", "rest"),
    ] {
        assert_eq!(routed(&[], address).await, format!("{address} {router} smtp"));
    }
}

#[test]
fn wrong_references_are_errors() {
    for (old, new, expected) in [
        ("+routes", "+roots", "roots"),
        (r#""first" "second""#, r#""first" "third""#, "third"),
        (r#" "first" "second""#, "", "expected the names of tables"),
        (r#"tables="+routes" "#, "", "needs tables="),
        (r#"targets-skip="virtual""#, r#"targets-skip="rest""#, "router above this one"),
    ] {
        let policy = POLICY.replace(old, new);
        let errors = Configuration::from_files(&files(&[("policy.kdl", &policy)])).unwrap_err();
        assert!(errors[0].to_string().contains(expected), "{errors:?}");
    }
}

#[tokio::test]
async fn address_that_doubles_at_each_step_is_deferred() {
    let policy = r#"routers { redirect "r" to="{local_part}{local_part}@{domain}" }"#;
    let configuration = Configuration::from_files(&files(&[("policy.kdl", policy)])).unwrap();
    let context = MessageContext::default();
    let targets =
        route(configuration.routes(), &FixedDns::default(), &context, "a@d.example").await;
    let RouteResult::Defer(why) = &targets[0].result else { panic!("{targets:?}") };
    assert_eq!(why, "router r makes an address of more than 1024 bytes: probably a loop");
}
