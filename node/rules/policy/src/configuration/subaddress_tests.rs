//! Tests that rules and routers agree on the forms of a recipient, and the warning if they do not.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use super::{Configuration, simulated::permissive_context};
use crate::{
    acl::{
        connection::{Connection, Service, Transaction},
        decision::{Stage, Verdict},
    },
    files::POLICY,
};

const STRANGER: &str = "203.0.113.5";
const SETTING: &str = r#"recipient_delimiter "+" everywhere=#true"#;
const FIRST_ROUTER: &str = r#"redirect "alias_domain""#;

/// The rules that close `all@example.edu`, each with the content of `tables/closed`.
const CLOSING: [(&str, &str); 15] = [
    (r#"deny domains="+local" local-parts="all""#, ""),
    (r#"deny local-parts="al*l""#, ""),
    (r#"deny local-parts="^all$""#, ""),
    (r#"require local-parts="!all""#, ""),
    (r#"require { not { local-parts "all" } }"#, ""),
    (r#"deny local-parts="+closed""#, "all\n"),
    (r#"require local-parts="!+closed""#, "all\n"),
    (r#"deny acl="is_closed""#, "all\n"),
    (r#"require acl="is_open""#, "all\n"),
    (r#"deny lookup="{table:closed:{local_part}}""#, "all yes\n"),
    (r#"deny lookup="{table:closed:{address}}""#, "all@example.edu yes\n"),
    (r#"require lookup="!{table:closed:{local_part}@{domain}}""#, "all@example.edu yes\n"),
    (r#"check recipient-access="closed""#, "all@example.edu REJECT\n"),
    (r#"check recipient-access="closed""#, "all@ REJECT\n"),
    (r#"check local-parts="all" action="REJECT""#, ""),
];

/// The files of the starter, with an alias `all`.
struct Site(BTreeMap<String, Vec<u8>>);

impl Site {
    fn new() -> Self {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/starter");
        Self(ppsw_policy_dir::read_tree(&dir).unwrap())
            .append("domains/example.edu/aliases", "all: anna@example.edu, ben@example.edu\n")
    }

    /// Returns the starter of the releases in which only its routers knew of suffixes.
    fn released() -> Self {
        Self::new()
            .replace(SETTING, "")
            .replace("local-part-suffix=#true", r#"local-part-suffix="+*""#)
    }

    fn append(mut self, path: &str, text: &str) -> Self {
        self.0.entry(path.to_owned()).or_default().extend(text.bytes());
        self
    }

    fn replace(mut self, old: &str, new: &str) -> Self {
        let policy = String::from_utf8(self.0[POLICY].clone()).unwrap();
        assert!(policy.contains(old), "{old}");
        self.0.insert(POLICY.to_owned(), policy.replace(old, new).into());
        self
    }

    /// Adds rules for strangers, and the content of `tables/closed`.
    fn with_rules(self, rules: &str, table: &str) -> Self {
        let next = "require { any { sender-domains";
        let mut site =
            self.replace(next, &format!("{rules}\n{next}")).append("tables/closed", table);
        if rules.contains("+closed") || rules.contains("acl=") {
            let definitions = r#"
                local-parts "closed" { table "closed" }
                acl "is_closed" { accept local-parts="+closed" }
                acl "is_open" { deny local-parts="+closed"; accept }"#;
            site = site.append(POLICY, definitions);
        }
        site
    }

    fn with_router(self, router: &str) -> Self {
        self.replace(FIRST_ROUTER, &format!("{router}\n{FIRST_ROUTER}"))
    }

    fn load(&self) -> Arc<Configuration> {
        Configuration::from_files(&self.0).unwrap()
    }

    fn warnings(&self) -> String {
        self.load().warnings().iter().map(ToString::to_string).collect()
    }

    async fn accepts(&self, recipient: &str) -> bool {
        let client = format!("{STRANGER}:40000").parse().unwrap();
        let mut connection =
            Connection::new(client, "192.0.2.10:25".parse().unwrap(), Service::Smtp);
        let transaction = Transaction {
            sender: "dora@example.net".to_owned(),
            recipient: Some(recipient.to_owned()),
            ..Transaction::default()
        };
        let services = permissive_context(STRANGER.parse().unwrap());
        let configuration = self.load();
        let decision = configuration.check(Stage::Rcpt, &mut connection, &transaction, &services);
        decision.await.verdict == Verdict::Accept
    }
}

async fn assert_only_all_is_closed(site: &Site, case: &str) {
    for local in ["all", "All", r#""all""#, r#""a\ll""#, "all+x", "ALL+x+y", r#""all+x y""#, "all+"]
    {
        assert!(!site.accepts(&format!("{local}@Example.EDU")).await, "{case}: {local}");
    }
    for local in ["anna", "anna+all", "office+x"] {
        assert!(site.accepts(&format!("{local}@example.edu")).await, "{case}: {local}");
    }
    assert_eq!(site.warnings(), "", "{case}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rule_in_the_starter_closes_every_form_of_a_recipient() {
    for (rule, table) in CLOSING {
        assert_only_all_is_closed(&Site::new().with_rules(rule, table), rule).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_router_in_the_starter_closes_every_form_of_a_recipient() {
    for (condition, table) in [
        (r#"local-parts="all""#, ""),
        (r#"lookup="{table:closed:{local_part}}""#, "all yes\n"),
        (r#"lookup="{table:closed:{address}}""#, "all@example.edu yes\n"),
    ] {
        let router = format!(r#"fail "closed" {condition} message="Closed""#);
        let site = Site::new().with_router(&router).append("tables/closed", table);
        assert_only_all_is_closed(&site, condition).await;
        assert!(!site.accepts("all+x@example.org").await, "{condition}");
    }
}

#[tokio::test]
async fn an_exception_can_name_one_suffix() {
    for (rule, table) in [
        (r#"deny local-parts="!all+open all""#, ""),
        (r#"deny lookup="{table:closed:{local_part}}""#, "all yes\nall+open no\n"),
    ] {
        let site = Site::new().with_rules(rule, table);
        assert!(site.accepts("all+open@example.edu").await, "{rule}");
        assert!(!site.accepts("all+other@example.edu").await, "{rule}");
    }
}

#[tokio::test]
async fn one_setting_changes_the_delimiter_of_rules_and_routers() {
    let site = Site::new()
        .replace(SETTING, r#"recipient_delimiter "-=" everywhere=#true"#)
        .with_rules(r#"deny local-parts="all""#, "");
    for (local, is_accepted) in
        [("anna-x", true), ("office=x-y", true), ("anna+x", false), ("all=x-y", false)]
    {
        assert_eq!(site.accepts(&format!("{local}@example.edu")).await, is_accepted, "{local}");
    }
}

#[test]
fn a_router_cannot_follow_a_missing_delimiter() {
    let errors = Configuration::from_files(&Site::new().replace(SETTING, "").0).unwrap_err();
    assert!(errors[0].to_string().contains("needs `recipient_delimiter`"), "{errors:?}");
}

#[tokio::test]
async fn a_listed_name_does_not_vouch_for_a_route_in_its_suffix() {
    let router = r#"manualroute "lab" domains="+local" route="lab.example.edu" transport="smtp""#;
    for rule in [r#"accept local-parts="all""#, r#"accept lookup="{table:closed:{local_part}}""#] {
        let site = Site::new().with_router(router).with_rules(rule, "all yes\n");
        assert!(!site.accepts("all+victim%far.example@example.edu").await, "{rule}");
    }
}

#[tokio::test]
async fn a_plain_delimiter_does_not_change_lists_and_lookups() {
    for (rule, recipient, is_accepted) in [
        (r#"accept local-parts="nobody""#, "nobody+x@example.edu", false),
        (r#"require local-parts="!all""#, "all+x@example.edu", true),
        (r#"deny lookup="{table:closed:{local_part}}""#, "all+x@example.edu", true),
    ] {
        let site = Site::released().append(POLICY, "recipient_delimiter \"+\"\n");
        assert_eq!(site.with_rules(rule, "all yes\n").accepts(recipient).await, is_accepted);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_suffix_that_gets_past_a_rule_is_reported() {
    for (rule, table) in CLOSING {
        let site = Site::released().with_rules(rule, table);
        assert!(site.accepts("all+x@example.edu").await, "{rule}");
        let warnings = site.warnings();
        assert!(warnings.contains("all@example.edu, but not all+x@example.edu"), "{rule}");
        assert!(warnings.contains(SETTING), "{rule}: {warnings}");
        assert_eq!(Configuration::problems_of(&Ok(site.load())).await, [], "{rule}");
    }
}

#[test]
fn a_prefix_that_gets_past_a_rule_is_reported() {
    let router = r#"redirect "real" local-part-prefix="real-" affix-optional=#true \
        to="{table:domains/{domain}/aliases:{local_part}}""#;
    let site = Site::new().with_router(router).with_rules(r#"deny local-parts="all""#, "");
    assert!(site.warnings().contains("but not real-all@example.edu"), "{}", site.warnings());
}

#[test]
fn a_pattern_table_that_ignores_suffixes_is_reported() {
    let site = Site::new()
        .with_rules(r#"check recipient-access="patterns/closed""#, "")
        .append("patterns/closed", "/^all@/ REJECT\n");
    assert!(site.warnings().contains("match such addresses too"), "{}", site.warnings());
}

#[test]
fn rules_that_no_suffix_gets_past_are_not_reported() {
    let requests = r#"redirect "requests" local-part-suffix="-request" to="anna@example.edu""#;
    for (rules, table) in [
        ("", ""),
        (r#"accept local-parts="postmaster""#, ""),
        (r#"require local-parts="anna all""#, ""),
        (r#"warn local-parts="all" log="to all""#, ""),
        (r#"deny local-parts="nobody""#, ""),
        (r#"deny local-parts="anna+shop""#, ""),
        (r#"deny local-parts="all all+*""#, ""),
        (r#"deny local-parts="all"; deny local-parts="*+*""#, ""),
        (r#"deny domains="lab.example.edu" local-parts="all""#, ""),
        (r#"check recipient-access="closed""#, "all@example.edu OK\nexample.org REJECT\n"),
    ] {
        let site = Site::released().with_router(requests).with_rules(rules, table);
        assert_eq!(site.warnings(), "", "{rules}");
    }
}

#[test]
fn an_access_table_needs_only_a_plain_delimiter() {
    let site = Site::released()
        .append(POLICY, "recipient_delimiter \"+\"\n")
        .with_rules(r#"check recipient-access="closed""#, "all@example.edu REJECT\n");
    assert_eq!(site.warnings(), "");
}

#[test]
fn router_that_closes_an_alias_without_its_suffixes_gets_a_warning() {
    let router =
        r#"fail "staff" local-parts="all" personality="!smart submit" message="Only for staff""#;
    let warnings = Site::released().with_router(router).warnings();
    assert!(warnings.contains("this router closes all@example.edu, but not all+x@"), "{warnings}");
    assert_eq!(Site::new().with_router(router).warnings(), "");
}
