//! Tests that the check reports the statements with which a stranger can certainly choose a domain.

use std::collections::BTreeMap;

use crate::{Configuration, files::POLICY};

/// The parts of a policy for `corp.example` and `books.example` that a test changes.
#[derive(Debug, Default)]
struct Site<'a> {
    top: &'a str,
    rule: &'a str,
    data: &'a str,
    routers: &'a str,
    pattern: &'a str,
}

impl Site<'_> {
    /// Returns the open relays.
    async fn report(&self) -> String {
        let Self { top, rule, data, routers, pattern } = self;
        let policy = format!(
            r#"qualify_domain "corp.example"
            domains "local" "corp.example" "books.example" "*.books.example"
            hosts "inside" "10.0.0.0/8"
            {top}
            personality "smart" name="mx.corp.example" hosts="+inside"
            personality "mx" name="mx.corp.example"
            acl "smart" {{ rcpt {{ accept }} }}
            acl "mx" {{
                rcpt {{ {rule}
                    require domains="+local"; require verify="recipient"; accept }}
                data {{ {data}
                    accept }}
            }}
            routers {{ {routers}
                manualroute "store" domains="+local" route="{{table:users:{{local_part}}}}" transport="smtp"
                fail "unknown" domains="+local" message="No such user"
                dnslookup "internet" transport="smtp" }}
            transports {{ smtp "smtp"; pipe "queues" command="/opt/queues/{{local_part}}" }}"#
        );
        let files = [
            (POLICY, policy.as_str()),
            ("patterns/p", pattern),
            ("tables/users", "anna store.corp.example\n"),
        ];
        let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.into())));
        let configuration = Configuration::from_files(&files).unwrap_or_else(|it| panic!("{it:?}"));
        let mut report = String::new();
        for relay in configuration.open_relays().await {
            report += &format!("{relay}\n");
        }
        report
    }

    async fn expect(&self, expected: &str) {
        let report = self.report().await;
        let is_right = report.contains(expected) && report.lines().count() == 1;
        assert!(is_right, "expected {expected:?} for {self:?}, but found {report:?}");
    }

    async fn expect_nothing(&self) {
        assert_eq!(self.report().await, "", "{self:?}");
    }
}

const ALIASES: &str = r#"aliases "a" tables="patterns/p""#;
const NEXT_HOP: &str = r#"nexthop "n" domains="+local" tables="patterns/p" transport="smtp""#;

#[tokio::test]
#[ignore = "slow"]
async fn domain_from_rewriting_is_an_open_relay() {
    for rule in [
        r#"address "*=*@books.example" to="{1}@{2}""#,
        r#"address "*@*.books.example" to="{1}@{2}""#,
        r#"address "*@+local" to="sales@{1}""#,
        r#"address "^([a-z]+)-([a-z]+)@books[.]example$" to="{1}@{2}.com""#,
        r#"map "patterns/p""#,
    ] {
        let top = &format!("rewrite {{ {rule} }}");
        let pattern = "/^(.+)=(.+)@books\\.example$/ $1@$2";
        Site { top, pattern, ..Site::default() }.expect("OPEN RELAY").await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn domain_from_a_router_is_an_open_relay() {
    for routers in [
        ALIASES,
        r#"redirect "r" to="{table:patterns/p:{address}}""#,
        r#"redirect "r" domains="books.example" to="info@{local_part}""#,
        r#"redirect "r" domains="books.example" to="{sender}""#,
        r#"redirect "r" domains="+local" local-part-prefix="*-" to="{prefix}x@{local_part}""#,
    ] {
        let pattern = "/^(.+)_at_(.+)@books\\.example$/ $1@$2";
        Site { routers, pattern, ..Site::default() }.expect("OPEN RELAY").await;
    }
}

/// Returns routers that pass mail on to the aliases of an inner domain under some conditions.
fn guarded_routers(conditions: &str) -> String {
    format!(
        r#"redirect "in" domains="books.example" {conditions} to="{{local_part}}@inner.invalid"
        {ALIASES}"#
    )
}

#[tokio::test]
#[ignore = "slow"]
async fn condition_that_a_stranger_can_meet_does_not_hide_an_inner_domain() {
    for conditions in [
        r#"senders="*@corp.example""#,
        r#"senders="boss@corp.example""#,
        r#"local-parts="fax-*""#,
        r#"senders="*@corp.example" local-parts="fax-*""#,
    ] {
        let routers = &guarded_routers(conditions);
        let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2";
        Site { routers, pattern, ..Site::default() }.expect("OPEN RELAY").await;
    }
}

#[tokio::test]
async fn condition_that_excludes_a_needed_character_is_not_reported() {
    let routers = &guarded_routers(r#"local-parts="!*=* fax-*""#);
    let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2";
    Site { routers, pattern, ..Site::default() }.expect_nothing().await;
}

#[tokio::test]
async fn harmless_inner_domain_does_not_hide_another_relay() {
    let routers = &guarded_routers(r#"local-parts="!*=* fax-*""#);
    let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2\n/^(.+)=(.+)@fax\\.books\\.example$/ $1@$2";
    Site { routers, pattern, ..Site::default() }.expect("OPEN RELAY").await;
}

#[tokio::test]
async fn sender_that_the_rules_refuse_opens_no_inner_domain() {
    let rule = r#"deny senders="*@corp.example""#;
    let routers = &guarded_routers(r#"senders="*@corp.example""#);
    let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2";
    Site { rule, routers, pattern, ..Site::default() }.expect_nothing().await;
}

#[tokio::test]
async fn check_follows_a_stranger_into_an_inner_domain() {
    let routers = r#"redirect "in" domains="books.example" to="{local_part}@inner.invalid"
        aliases "a" tables="patterns/p""#;
    let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2";
    Site { routers, pattern, ..Site::default() }.expect("OPEN RELAY").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn further_conditions_hide_no_open_relay() {
    let plain = "/^(.+)=(.+)@books\\.example$/ $1@$2";
    for site in [
        Site {
            routers: ALIASES,
            pattern: &format!("if /^ext\\./\n{plain}\nendif"),
            ..Site::default()
        },
        Site {
            routers: &format!("{ALIASES} local-parts=\"ext.*\""),
            pattern: plain,
            ..Site::default()
        },
        Site { rule: r#"require senders="""#, routers: ALIASES, pattern: plain, ..Site::default() },
        Site {
            rule: r#"require local-parts="*.*""#,
            routers: r#"redirect "r" domains="books.example" to="x@{local_part}""#,
            ..Site::default()
        },
        Site {
            routers: r#"redirect "in" domains="+local" local-part-suffix="+*" to="{local_part}@in.invalid"
                aliases "a" tables="patterns/p""#,
            pattern: "/^(.+)=(.+)@in\\.invalid$/ $1@$2",
            ..Site::default()
        },
    ] {
        site.expect("OPEN RELAY").await;
    }
}

#[tokio::test]
async fn relay_for_a_wide_network_is_not_said_to_ignore_the_address() {
    let site = Site { rule: r#"accept hosts="192.0.0.0/8""#, ..Site::default() };
    site.expect("look for a prefix that is too short").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn names_that_the_policy_spells_out_are_not_reported() {
    for (routers, pattern) in [
        (r#"redirect "r" domains="books.example" to="{local_part}@corp.example""#, ""),
        (r#"redirect "r" domains="*.books.example" to="{local_part}@{domain}.corp.example""#, ""),
        (r#"redirect "r" domains="+local" local-parts="old" to="new@{domain}""#, ""),
        (r#"bcc "copy" senders="*@corp.example" to="{sender}""#, ""),
        (r#"manualroute "r" route="{domain}/mx mail.{domain}" transport="smtp""#, ""),
        (
            r#"manualroute "r" domains="+local" route="{local_part}.apps.corp.example" transport="smtp""#,
            "",
        ),
        (r#"accept "q" domains="+local" local-parts="sales help" transport="queues""#, ""),
        (r#"accept "q" lookup="{table:users:{local_part}}" transport="queues""#, ""),
        (ALIASES, "/^(.+)@old\\.(corp|books)\\.example$/ $1@$2.example"),
        (ALIASES, "/^(.+)-old@(.+)$/ $1@$2"),
        (ALIASES, "/^(.*)$/ $1, archive@corp.example"),
        (NEXT_HOP, "/^store([1-3])@/ smtp:[store$1]"),
        (ALIASES, "/^(.+)@dept([0-9])\\.books\\.example$/ $1@dept$2.example"),
    ] {
        Site { routers, pattern, ..Site::default() }.expect_nothing().await;
    }
}

#[tokio::test]
async fn choices_that_only_our_own_clients_have_are_not_reported() {
    for site in [
        Site { top: r#"rewrite { address "*=*@gate.invalid" to="{1}@{2}" }"#, ..Site::default() },
        Site { routers: r#"bcc "copy" personality="smart" to="{sender}""#, ..Site::default() },
        Site { data: r#"warn authenticated="*" redirect="{author}""#, ..Site::default() },
    ] {
        site.expect_nothing().await;
    }
}

#[tokio::test]
async fn recipients_that_the_rules_refuse_reach_no_inner_domain() {
    let routers = r#"redirect "in" domains="books.example" to="{local_part}@inner.invalid"
        aliases "a" tables="patterns/p""#;
    let pattern = "/^(.+)=(.+)@inner\\.invalid$/ $1@$2";
    let rule = r#"deny local-parts="*=*""#;
    Site { rule, routers, pattern, ..Site::default() }.expect_nothing().await;
}

#[tokio::test]
async fn service_that_accepts_only_a_bare_postmaster_offers_no_choice() {
    let rule = r#"accept bare-recipient=#true local-parts="postmaster"; require hosts="+inside""#;
    let top = r#"rewrite { address "*=*@books.example" to="{1}@{2}" }"#;
    Site { top, rule, ..Site::default() }.expect_nothing().await;
}

#[tokio::test]
async fn finding_names_its_table_entry() {
    let pattern = "/^a@/ b@corp.example\n/^(.+)=(.+)@books\\.example$/ $1@$2";
    Site { routers: ALIASES, pattern, ..Site::default() }.expect("the entry patterns/p:2").await;

    let top = r#"domains "guests" { table "patterns/p" }"#;
    let pattern = "/^north\\.example$/ OK\n/example\\.net$/ OK";
    for rule in [r#"accept domains="+guests""#, r#"check recipient-access="patterns/p""#] {
        Site { top, rule, pattern, ..Site::default() }.expect("the entry patterns/p:2").await;
    }
}
