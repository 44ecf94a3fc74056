//! Tests searches in lists and placeholders, and the reports about lookups that never match.

use std::sync::Arc;

use super::Configuration;
use crate::language::{
    list::{NoFacts, Subject},
    template::{Scope, Template},
};

fn loaded(policy: &str, table: &str) -> Result<Arc<Configuration>, Vec<miette::Report>> {
    let patterns = "/^dyn-/ dynamic\n!10.0.0.0/8 outside\n";
    let files = [("policy.kdl", policy), ("tables/t", table), ("patterns/p", patterns)];
    Configuration::from_files(&files.map(|(path, text)| (path.to_owned(), text.into())).into())
}

#[test]
fn lists_have_expressions_searches_and_pattern_tables() {
    let host = |address: &str, name| Subject::Host(address.parse().unwrap(), name, None);
    let table = "a.example\n.b.example\nnews@\n10.1\n10.2.0.0/16\n";
    for (list, yes, no) in [
        (
            r##"addresses "l" #"^bad\d{1,2}@"#"##,
            Subject::Address("Bad1@x"),
            Subject::Address("bad@x"),
        ),
        (r#"domains "l" "!^a" "*""#, Subject::Domain("b.a"), Subject::Domain("A.b")),
        (r#"hosts "l" "^dyn""#, host("::1", Some("dyn.x")), host("::1", None)),
        (
            r#"domains "l" { table "t" search="domain"; }"#,
            Subject::Domain("x.a.example"),
            Subject::Domain("x.b.example"),
        ),
        (
            r#"domains "l" { table "t" search="domain-dotted"; }"#,
            Subject::Domain("x.b.example"),
            Subject::Domain("x.a.example"),
        ),
        (
            r#"addresses "l" { table "t" search="access"; }"#,
            Subject::Address("news+1@x"),
            Subject::Address("news-1@x"),
        ),
        (
            r#"hosts "l" { table "t" search="host"; }"#,
            host("10.1.2.3", None),
            host("10.10.2.3", None),
        ),
        (
            r#"hosts "l" { table "t" search="host"; }"#,
            host("::ffff:10.2.2.3", None),
            host("::1", Some("b.example")),
        ),
        (
            r#"hosts "l" { table "patterns/p"; }"#,
            host("10.0.0.1", Some("dyn-1.x")),
            host("10.0.0.1", None),
        ),
        (r#"hosts "l" { table "patterns/p"; }"#, host("11.0.0.1", Some("x")), host("::1", None)),
    ] {
        let configuration = loaded(&format!("recipient_delimiter \"+\"\n{list}"), table).unwrap();
        let definitions = &configuration.definitions;
        let holds = |subject| definitions.holds(&definitions.lists[0], subject);
        assert!(holds(yes) && !holds(no), "{list}: {yes:?} {no:?}");
    }
}

#[test]
fn placeholders_find_networks_patterns_and_searches() {
    // The search in `local_domains` must not lead to itself.
    let policy = r#"local_domains "own" "{search:address:t:a@b}""#;
    let configuration = loaded(policy, "10.0.0.0/8 net\nroot admin\n").unwrap();
    for (text, expected) in [
        ("{table:t:10.1.2.3}", Some("net")),
        ("{table:patterns/p:dyn-1}", Some("dynamic")),
        ("{search:host:t patterns/p:11.0.0.1}", Some("outside")),
        ("{search:address:t:root@own}", Some("admin")),
        ("{search:address:t:root@other}", None),
    ] {
        let filled =
            Template::parse(text, Scope::Rule).unwrap().fill(&NoFacts(configuration.tables()));
        assert_eq!(filled.as_deref(), expected, "{text}");
    }
}

async fn problems(policy: &str, table: &str) -> Vec<String> {
    let problems = Configuration::problems_of(&loaded(policy, table)).await;
    problems.into_iter().map(|problem| problem.what).collect()
}

#[tokio::test]
async fn items_and_keys_that_never_match_are_reported() {
    let by_sender = r#"acl "a" { deny lookup="{table:t:{sender}}"; }"#;
    for (policy, table, expected) in [
        (r#"domains "l" ".a.example""#, "", "write *.a.example"),
        (r#"domains "l" "a.example, b.example""#, "", "not by commas"),
        (r#"domains "l" "u@a.example""#, "", "not addresses"),
        (r#"domains "l" "^(a""#, "", "unclosed group"),
        (r#"domains "l" "*.example !a.example""#, "", "\"*.example\" decides first"),
        (r#"hosts "l" "10.0.0.0/8" "!10.1.0.0/16""#, "", "decides first"),
        (r#"hosts "l" "192.168.*""#, "", "write a network"),
        (r#"hosts "l" "{client}""#, "", "placeholder"),
        (r#"addresses "l" "@a.example""#, "", "write *@a.example"),
        (r#"addresses "l" "news@""#, "", "write news@*"),
        (r#"addresses "l" "/^bad/""#, "", "must begin with ^"),
        (r#"local-parts "l" "u@a.example""#, "", "without a domain"),
        (r#"domains "l" { table "t"; }"#, "a\n*.b", "tables/t:2: \"*.b\" never matches"),
        (r#"domains "l" { table "t" search="domain"; }"#, ".b", "-dotted"),
        (r#"domains "l" { table "t"; }"#, "/^a/ x", "patterns/"),
        (by_sender, "spammer.example", "search order `access`"),
        (by_sender, "news@", "tries USER@"),
        (r#"addresses "l" { table "t"; }"#, "a@b REJECT\nc@d OK", "tables/t:2: \"c@d\" says OK"),
    ] {
        assert!(loaded(policy, table).is_ok(), "a stored policy must load: {policy}");
        let found = problems(policy, table).await;
        assert!(matches!(&*found, [what] if what.contains(expected)), "{policy}: {found:?}");
    }
}

#[tokio::test]
async fn working_lookups_are_not_reported() {
    for (policy, table) in [
        (r#"domains "l" "!a.example *.example @[] .* *@* [*]""#, ""),
        (r#"local-parts "l" "*%* *@* *,* .* */*""#, ""),
        (r#"domains "l" { table "t" partial=#true; }"#, "a\n*.b\n*"),
        (
            "domains \"l\" { table \"t\"; }\nrouters { aliases \"a\" tables=\"t\"; }",
            "a x\n@a b@c\nu@a b@c",
        ),
        (r#"acl "a" { deny lookup="{table:t:{client}}"; }"#, "10.0.0.0/8"),
        (r#"acl "a" { deny lookup="{table:t:@{domain}}"; }"#, "@a"),
    ] {
        assert_eq!(problems(policy, table).await, Vec::<String>::new(), "{policy}");
    }
}

#[test]
fn partial_wildcard_matches_its_own_domain_with_a_warning() {
    let table = "*.a.example\n*.sub.a.example\n*.b.example\nb.example\n*.test\n";
    let policy = loaded(r#"domains "l" { table "t" partial=#true; }"#, table).unwrap();
    for (domain, is_found) in [("a.example", true), ("xa.example", false), ("test", false)] {
        assert_eq!(policy.tables().get_partial("t", domain).is_some(), is_found, "{domain}");
    }
    let lines: Vec<_> = policy.warnings().iter().map(|entry| entry.line).collect();
    assert_eq!(lines, [1]);
}
