//! Tests the open-relay check.

use std::{collections::BTreeMap, path::Path};

use super::*;
use crate::files::POLICY;

async fn open(policy: &str, addrparams: &str) -> Vec<String> {
    let files = BTreeMap::from([
        (POLICY.to_owned(), policy.as_bytes().to_vec()),
        ("tables/addrparams".to_owned(), addrparams.as_bytes().to_vec()),
    ]);
    let configuration = Configuration::from_files(&files).unwrap();
    configuration.open_relays().await.into_iter().map(|open| open.personality).collect()
}

const ONE: &str = "192.0.2.1 name=a.example acl=mx\n";
const ROUTERS: &str = r#"
        routers { dnslookup "r" transport="smtp" }
        transports { smtp "smtp" }
    "#;

#[tokio::test]
#[ignore = "slow"]
async fn open_relays_are_found() {
    for (rules, expected) in [
        ("accept", vec!["mx"]),
        (r#"require verify="recipient"; accept"#, vec!["mx"]),
        (r#"deny hosts="!0.0.0.0/0"; accept"#, vec!["mx"]),
        (r#"accept hosts="9.0.0.0/8""#, vec!["mx"]),
        (r#"accept senders="" "#, vec!["mx"]),
        (r#"accept sender-domains="ours.example" verify="reverse-host""#, vec!["mx"]),
        (r#"accept service="submission""#, vec!["mx"]),
        (r#"accept service="submissions""#, vec!["mx"]),
        (r#"accept domains="relay-test.example""#, vec!["mx"]),
        (r#"accept domains="ours.example""#, vec![]),
        (r#"accept domains="*.com""#, vec!["mx"]),
        (r#"accept domains="*.example.com""#, vec![]),
        (r#"accept authenticated="*""#, vec![]),
        (r#"accept hosts="10.0.0.0/8""#, vec![]),
        ("discard", vec![]),
        ("accept encrypted=#true", vec!["mx"]),
        (r#"require encrypted=#true; accept service="submission""#, vec!["mx"]),
        (r#"require encrypted=#true; accept authenticated="*""#, vec![]),
        (r#"accept helo-domains="*.ours.example""#, vec!["mx"]),
        (r#"accept helo-equals="pc.ours.example""#, vec!["mx"]),
        (r#"accept senders="app@ours.example""#, vec!["mx"]),
        (r#"accept local-parts="postmaster""#, vec!["mx"]),
        (r#"accept local-parts="postmaster" encrypted=#true"#, vec!["mx"]),
        (r#"accept local-parts="postmaster" domains="ours.example""#, vec![]),
        (r#"accept local-parts="postmaster" bare-recipient=#true"#, vec![]),
        (r#"accept hosts="192.0.2.0/24 203.0.113.0/24 9.9.9.0/24 2001:db8::/32""#, vec![]),
    ] {
        let policy = format!("acl \"mx\" {{ rcpt {{ {rules} }} }}\n{ROUTERS}");
        assert_eq!(open(&policy, ONE).await, expected, "{rules}");
    }
}

#[tokio::test]
async fn routes_in_local_parts_are_tried() {
    let mx = r#"domains "relay" "*.dept.example"
            acl "mx" { rcpt { accept domains="+relay" } }"#;
    for (more, expected) in [
        ("", vec![]),
        (r#"smtp_reserve_hosts "10.0.0.0/8""#, vec![]),
        (r#"smtp_reserve_hosts "0.0.0.0/0""#, vec!["mx"]),
        (r#"rewrite { address "*%*@*" to="{1}@{2}" }"#, vec!["mx"]),
        (r#"rewrite { address "*!*@*" to="{2}@{1}" }"#, vec!["mx"]),
        (r#"rewrite { address "*@*.dept.example" to="all@dept.example" }"#, vec![]),
    ] {
        assert_eq!(open(&format!("{mx}\n{more}\n{ROUTERS}"), ONE).await, expected, "{more}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn example_and_default_policy_are_closed() {
    assert_eq!(open("", "").await, Vec::<String>::new());
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/cambridge");
    let configuration = crate::example::load(&dir).unwrap();
    assert_eq!(configuration.open_relays().await, []);
}

#[tokio::test]
async fn open_default_acl_is_found_without_addrparams() {
    let policy = format!("acl \"local\" {{ rcpt {{ accept }} }}\n{ROUTERS}");
    assert_eq!(open(&policy, "").await, ["local"]);
}

/// Tables for the rules below.
const TABLES: [(&str, &str); 9] = [
    ("tables/partners", "partner.example yes\nformer.example no\n"),
    ("tables/people", "boss@partner.example yes\n"),
    ("tables/names", "boss yes\n"),
    ("tables/nets", "10.0.0.0/8 yes\n"),
    ("tables/pairs", "10.1.1.1/partner.example yes\n"),
    ("tables/ours", "corp.example\n*.corp.example\n"),
    ("tables/forged", "corp.example REJECT\nother.example DUNNO\n"),
    ("tables/trusted", "corp.example OK\n"),
    ("patterns/guard", "/@corp\\.example$/ OK\n/./ REJECT\n"),
];

fn with_acl(stages: &str) -> std::sync::Arc<Configuration> {
    let policy = format!(
        r#"qualify_domain "corp.example"
        domains "local" "corp.example"
        hosts "inside" "10.0.0.0/8"
        personality "mx" name="mx.corp.example"
        acl "mx" {{ {stages} }}
        acl "partner" {{ accept sender-domains="partner.example" }}
        acl "inside" {{ accept hosts="+inside" }}
        acl "stuck" {{ defer helo-equals="stuck" }}
        {ROUTERS}"#
    );
    let mut files = BTreeMap::from(TABLES.map(|(path, text)| (path.to_owned(), text.into())));
    files.insert(POLICY.to_owned(), policy.into_bytes());
    files.insert("lists/staff/members".to_owned(), b"a@corp.example\n".to_vec());
    Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{stages}: {errors:?}"))
}

#[tokio::test]
async fn what_a_stranger_can_say_opens_the_relay() {
    for rules in [
        r#"accept lookup="{table:partners:{sender_domain}}""#,
        r#"accept lookup="{table:people:{sender}}""#,
        r#"accept lookup="{table:partners:{helo}}""#,
        r#"accept lookup="{table:names:{sender_local_part}}""#,
        r#"accept lookup="{table:names:{local_part}}""#,
        r#"accept lookup="!{table:nets:{client}}""#,
        r#"accept lookup="{search:access:partners:{sender}}""#,
        r#"accept has-lines="lists/{sender_local_part}/members""#,
        r#"accept { matches "{helo}" "^partner[.]example$" }"#,
        r#"accept { matches "{sender}" "^(app|cron)[0-9]+@corp[.]example$" }"#,
        r#"accept { matches "{table:partners:{sender_domain}}" "^yes$" }"#,
        r#"accept { matches "{domain}" "corp[.]example" }"#,
        r#"accept helo-is-address=#true"#,
        r#"accept helo-equals="{name}""#,
        r#"accept senders="postmaster@{qualify_domain}""#,
        r#"accept hosts="*corp.example""#,
        r#"accept hosts="mail.*""#,
        r#"accept hosts="^smtp.partner.com$""#,
        r#"accept hosts="^mail[.]partner[.][a-z]+$""#,
        r#"accept domains="*.ac.uk" local-parts="postmaster""#,
        r#"deny hosts="*.spam.example"; accept"#,
        r#"deny hosts="192.0.2.0/24 203.0.113.0/24 9.9.9.0/24 2001:db8::/32"; accept"#,
        r#"accept acl="partner""#,
        r#"accept acl="!inside""#,
        r#"accept { not { hosts "+inside"; authenticated "*" } }"#,
        r#"warn { set "who" "{sender_domain}" }; accept lookup="{table:partners:{var:who}}""#,
        r#"warn { set "who" "{helo}" }; accept { var "who" "friend.example" }"#,
        r#"warn acl="!stuck" { set "bad" "1" }; deny var="bad"; accept"#,
        r#"deny senders="!app@corp.example *@corp.example"; accept sender-domains="+local""#,
        r#"deny { matches "{sender}" "^boss@" }; accept senders="boss@corp.example""#,
    ] {
        let open = with_acl(&format!("rcpt {{ {rules} }}")).open_relays().await;
        assert_eq!(open.len(), 1, "{rules}");
        // The last rule needs two patterns to match one address, which is not searched for.
        let needs_search = rules.contains("ac.uk");
        assert!(open[0].is_confirmed || needs_search, "{rules}: {:?}", open[0]);
    }
}

#[tokio::test]
async fn what_a_stranger_can_bring_about_opens_the_relay() {
    for stages in [
        r#"rcpt { accept size-over="1K" }"#,
        r#"rcpt { accept recipients-over=0; accept domains="+local" }"#,
        r#"rcpt { accept reputation="good" }"#,
        r#"rcpt { accept rate-over="1/1h" }"#,
        r#"rcpt { accept verify="helo" { verify "sender" } }"#,
        r#"rcpt { accept dnslists="allow.example/{sender_domain}" }"#,
        r#"rcpt { warn domains="+local" { set "ok" "1" }; accept var="ok" }"#,
        r#"rcpt { accept var="ok"; accept domains="+local" }; data { accept { set "ok" "1" } }"#,
        r#"helo { warn { set "h" "{helo}" }; deny helo-equals="partner.example"; accept }
           rcpt { accept lookup="{table:partners:{var:h}}" }"#,
        r#"connect { accept { set "ok" "" } }; rcpt { accept var="ok"; warn { set "ok" "1" } }"#,
        r#"rcpt { accept var="b"; warn var="a" { set "b" "1" }; warn { set "a" "1" } }"#,
    ] {
        assert_eq!(with_acl(stages).open_relays().await.len(), 1, "{stages}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn rules_that_need_a_trusted_client_raise_no_alarm() {
    for stages in [
        r#"rcpt { accept lookup="{table:nets:{client}}" }"#,
        r#"rcpt { accept lookup="{table:names:{user}}" }"#,
        r#"rcpt { accept lookup="{table:partners:{domain}}" }"#,
        r#"rcpt { accept lookup="{table:partners:{client_name}}" }"#,
        r#"rcpt { accept lookup="{table:people:{local_part}@{domain}}" }"#,
        r#"rcpt { accept lookup="{table:pairs:{client}/{sender_domain}}" }"#,
        r#"rcpt { accept lookup="{table:people:{sender_local_part}@{domain}}" }"#,
        r#"rcpt { accept { matches "{address}" "@(.*[.])?corp[.]example$" } }"#,
        r#"rcpt { accept { matches "{user} {sender}" "^anna " } }"#,
        r#"rcpt { accept hosts="*.corp.example ^mx[0-9]+[.]corp[.]example$" }"#,
        r#"rcpt { accept domains="{name} *.internal" }"#,
        r#"rcpt { accept hosts="*.home.arpa" }"#,
        r#"rcpt { accept sender-is-user=#true }"#,
        r#"rcpt { accept verify="certificate"; accept certificate="*" }"#,
        r#"rcpt { accept dnslists="hosts.corp.example" }"#,
        r#"rcpt { accept verify="helo" helo-domains="*.corp.example" }"#,
        r#"rcpt { accept acl="inside" { acl "partner" } }"#,
        r#"rcpt { deny domains="*"; accept }"#,
        r#"rcpt { deny hosts="!+inside" sender-domains="+local"; accept senders="app@corp.example" }"#,
        r#"rcpt { deny hosts="!+inside" senders="*@corp.example"; accept sender-domains="+local" }"#,
        r#"rcpt { deny hosts="!+inside" encrypted=#true; accept encrypted=#true }"#,
        r#"rcpt { check sender-access="forged"; check sender-access="trusted" }"#,
        r#"rcpt { check recipient-access="patterns/guard"; accept }"#,
        r#"rcpt { check domains="!+local" action="DEFER_IF_PERMIT"; accept }"#,
        r#"rcpt { warn { set "ok" "" }; warn domains="+local" { set "ok" "1" }; accept var="ok" }"#,
        r#"rcpt { warn { set "d" "{table:ours:{domain}}x" }; deny { var "d" "x" }; accept }"#,
        r#"connect { accept hosts="+inside" { set "ok" "1" }; accept }; rcpt { accept var="ok" }"#,
        r#"connect { accept hosts="+inside" }; rcpt { accept }"#,
        r#"connect { discard }; rcpt { accept }"#,
        r#"mail { deny sender-domains="+local" hosts="!+inside"; accept }
           rcpt { warn sender-domains="+local" { set "own" "1" }; accept var="own" }"#,
    ] {
        assert_eq!(with_acl(stages).open_relays().await, [], "{stages}");
    }
}

async fn is_open_with_patterns(source: &str, patterns: String) -> bool {
    let policy = format!("acl \"local\" {{ rcpt {{ check {source}=\"patterns/p\" }} }}\n{ROUTERS}");
    let files =
        [(POLICY.to_owned(), policy.into_bytes()), ("patterns/p".to_owned(), patterns.into())];
    !Configuration::from_files(&files.into()).unwrap().open_relays().await.is_empty()
}

#[tokio::test]
async fn rules_of_pattern_tables_depend_on_each_other() {
    for (source, patterns, is_open) in [
        ("recipient-access", "if /^bounce-/\n/-[0-9]{6}@/ OK\nendif", true),
        ("recipient-access", "if /@corp[.]example$/\n/^postmaster@/ OK\nendif", false),
        ("recipient-access", "if !/@corp[.]example$/\n/^postmaster@/ OK\nendif", true),
        ("recipient-access", "!/@corp[.]example$/ REJECT\n/^postmaster@/ OK", false),
        ("sender-access", "/^[^@]{1,40}@/ REJECT\n/^[a-z]+[0-9]+@corp[.]example$/ OK", true),
        ("sender-access", "/^(.*)@partner[.]example$/ $1", true),
    ] {
        assert_eq!(is_open_with_patterns(source, patterns.to_owned()).await, is_open, "{patterns}");
    }
}

/// It would take minutes to look up each example in the whole table.
#[tokio::test]
#[ignore = "slow"]
async fn long_pattern_tables_are_decided() {
    let rule = |n| format!("/^list{n}-[a-z]+@(.+[.])?corp[.]example$/ OK\n");
    assert!(!is_open_with_patterns("recipient-access", (0..1_000).map(rule).collect()).await);
}

#[tokio::test]
async fn report_names_the_path() {
    let stages = "mail { accept acl=\"partner\" { set \"acl_m_ok\" \"1\" }; accept }\n\
                  rcpt { require verify=\"recipient\"\n accept { var \"acl_m_ok\" } }";
    let report = with_acl(stages).open_relays().await[0].to_string();
    let expected = "takes mail from <victim@partner.example> to <victim@relay-test.example> from any \
        client, such as 192.0.2.77; the path is line 5 in the stage mail (accept acl=\"partner\" { set \
        \"acl_m_ok\" \"1\" }), then line 6 (require verify=\"recipient\"), then line 7 (accept { var \"acl_m_ok\" });";
    assert!(report.contains(expected), "{report}");
}

#[tokio::test]
async fn verification_guards_the_relay_only_if_no_router_takes_foreign_mail() {
    for (conditions, is_open) in [
        (r#"domains="corp.example""#, false),
        (r#"domains="corp.example *.edu""#, true),
        (r#"senders="*@corp.example""#, true),
    ] {
        let policy = format!(
            r#"acl "mx" {{ rcpt {{ accept verify="recipient" }} }}
            routers {{ manualroute "r" {conditions} route="192.0.2.9" transport="smtp" }}
            transports {{ smtp "smtp" }}"#
        );
        assert_eq!(!open(&policy, ONE).await.is_empty(), is_open, "{conditions}");
    }
}

/// Each of these rules doubles the number of paths, and together they exceed every limit.
#[tokio::test]
#[ignore = "slow"]
async fn long_policies_are_decided() {
    let rule = |n| format!("deny senders=\"s{n}@spam.example\" helo-domains=\"h{n}.example\"\n");
    let rules: String = (0..3_000).map(rule).collect();
    for (end, count) in [(r#"accept domains="+local""#, 0), (r#"accept senders="a@b.example""#, 1)]
    {
        let open = with_acl(&format!("rcpt {{ {rules} {end} }}")).open_relays().await;
        assert_eq!(open.len(), count, "{end}");
    }
}
