//! Tests the warnings about wide networks and wildcards.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use proptest::prelude::*;

use super::*;
use crate::public::is_public;

/// The policy has its rules in line 2. `table` is the content of `patterns/t` or `tables/t`.
fn load(top: &str, rules: &str, table: &str) -> Arc<Configuration> {
    let policy = format!(
        r#"{top}
        acl "mx" {{ rcpt {{ {rules} }} }}
        personality "mx" name="mx.corp.example"
        routers {{ dnslookup "r" transport="smtp" }}
        transports {{ smtp "smtp" }}"#
    );
    let path = if policy.contains("patterns/t") { "patterns/t" } else { "tables/t" };
    let files = [(POLICY, &*policy), (path, table)];
    let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.into())));
    Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{policy}: {errors:?}"))
}

async fn warnings(top: &str, rules: &str, table: &str) -> String {
    let configuration = load(top, rules, table);
    assert_eq!(configuration.open_relays().await, [], "{rules}");
    let warnings = configuration.relay_warnings().await;
    warnings.iter().map(|warning| format!("{warning}\n")).collect()
}

const INSIDE: &str = r#"hosts "inside" { table "t" }"#;
const ACCEPT_INSIDE: &str = r#"accept hosts="+inside""#;

#[tokio::test]
async fn mistyped_private_network_is_named_with_its_correction() {
    assert_eq!(
        warnings(INSIDE, ACCEPT_INSIDE, "10.0.0.0/8\n172.0.0.0/8\n").await,
        "tables/t:2: 172.0.0.0/8 lets 15,728,640 public IPv4 addresses relay through the \
         personality \"mx\" without a login or certificate; did you mean 172.16.0.0/12?\n"
    );
}

#[tokio::test]
async fn wide_network_is_found_wherever_the_client_is_compared() {
    let nested = r#"hosts "a" "+b"; hosts "b" "40.0.0.0/8""#;
    let selector = r#"personality "smart" name="a.example" hosts="40.0.0.0/8"; acl "smart" { rcpt { accept } }"#;
    let subroutine = r#"acl "sub" { accept hosts="40.0.0.0/8" }"#;
    let lookup = r#"accept lookup="{table:t:{client}}""#;
    let by_variable = r#"warn { set "v" "{table:t:{client}}" }; accept { var "v" "relay" }"#;
    let patterns = r#"check client-access="patterns/t""#;
    for (top, rules, table, place) in [
        ("", r#"accept hosts="40.0.0.0/8""#, "", "policy.kdl:2: 40.0.0.0/8"),
        ("", r#"deny hosts="!40.0.0.0/8"; accept"#, "", "policy.kdl:2: 40.0.0.0/8"),
        ("", r#"accept { any { hosts "40.0.0.0/8" } }"#, "", "policy.kdl:2: 40.0.0.0/8"),
        (nested, r#"accept hosts="+a""#, "", "policy.kdl:2: 40.0.0.0/8 in the list +b"),
        (selector, "deny", "", "policy.kdl:1: 40.0.0.0/8"),
        (subroutine, r#"accept acl="sub""#, "", "policy.kdl:1: 40.0.0.0/8"),
        ("", lookup, "41.0.0.0/8 no\n40.0.0.0/8 yes", "tables/t:2: 40.0.0.0/8"),
        ("", by_variable, "41.0.0.0/8 other\n40.0.0.0/8 relay", "tables/t:2: 40.0.0.0/8"),
        (
            "",
            r#"check client-access="t""#,
            "41.0.0.0/8 REJECT\n40.0.0.0/8 OK",
            "tables/t:2: 40.0.0.0/8",
        ),
        ("", r#"check client-access="t""#, "41 REJECT\n40 OK", "tables/t:2: 40.0.0.0/8"),
        ("", patterns, "41.0.0.0/8 REJECT\n40.0.0.0/7 OK", "patterns/t:2: 40.0.0.0/7"),
        ("", patterns, "if 40.0.0.0/8\n0.0.0.0/0 OK\nendif", "patterns/t:1: 40.0.0.0/8"),
        ("", patterns, "!40.0.0.0/8 REJECT\n0.0.0.0/0 OK", "patterns/t:1: 40.0.0.0/8"),
    ] {
        let found = warnings(top, rules, table).await;
        let expected = format!("{place} lets 16,777,216 public IPv4 addresses");
        assert!(found.starts_with(&expected) && found.lines().count() == 1, "{rules}: {found}");
    }
}

#[tokio::test]
async fn exceptions_are_not_counted() {
    for (rules, table) in [
        (r#"accept hosts="!40.128.0.0/9 40.0.0.0/8""#, ""),
        (r#"deny hosts="40.128.0.0/9"; accept hosts="40.0.0.0/8""#, ""),
        (r#"check client-access="t""#, "40.0.0.0/8 OK\n40.128.0.0/9 DUNNO"),
    ] {
        let found = warnings("", rules, table).await;
        assert!(found.contains("40.0.0.0/8 lets 8,388,608 public"), "{rules}: {found}");
    }
}

#[tokio::test]
async fn wide_ipv6_network_is_counted_in_sites() {
    let found = warnings(INSIDE, ACCEPT_INSIDE, "2a01::/16\n").await;
    assert!(found.contains("2a01::/16 lets 4,294,967,296 public IPv6 networks (/48)"), "{found}");
}

#[tokio::test]
async fn addresses_outside_all_networks_are_blamed_on_the_rule() {
    let found =
        warnings("", r#"deny hosts="0.0.0.0/1 128.0.0.0/2 192.0.0.0/4 ::/0"; accept"#, "").await;
    assert!(found.starts_with("policy.kdl:2: this rule lets 268,435,456 public"), "{found}");
}

#[tokio::test]
async fn networks_of_one_site_raise_no_alarm() {
    let university = "128.232.0.0/16\n129.169.0.0/16\n131.111.0.0/16\n192.84.5.0/24\n\
                      2001:630::/32\n2a05:b400::/29\n2a01:111:f400::/48\n";
    let exchange_online = "40.92.0.0/15\n40.107.0.0/16\n52.100.0.0/14\n104.47.0.0/17\n";
    let private = "10.0.0.0/8\n100.64.0.0/10\n127.0.0.0/8\n172.16.0.0/12\nfc00::/7\nfe80::/10\n";
    let table = [university, exchange_online, private].concat();
    assert_eq!(warnings(INSIDE, ACCEPT_INSIDE, &table).await, "");
}

#[tokio::test]
async fn wide_networks_that_cannot_relay_raise_no_alarm() {
    for rules in [
        r#"deny hosts="+inside"; accept hosts="10.0.0.0/8""#,
        r#"accept hosts="+inside" authenticated="*""#,
        r#"accept hosts="+inside" verify="certificate""#,
        r#"accept hosts="+inside" domains="corp.example""#,
        r#"accept hosts="!+inside 40.0.0.0/8""#,
        r#"accept { matches "{client}" "^1[.]0[.]0[.]" }"#,
    ] {
        assert_eq!(warnings(INSIDE, rules, "40.0.0.0/8\n").await, "", "{rules}");
    }
}

#[tokio::test]
async fn open_relay_gets_no_warning_besides() {
    assert_eq!(load("", "accept", "").relay_warnings().await, []);
}

#[tokio::test]
async fn shipped_policies_get_no_warning() {
    let deploy = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
    for name in
        ["starter", "cambridge", "microsoft365", "exim/relay", "exim/satellite", "exim/smarthost"]
    {
        let configuration = crate::example::load(&deploy.join(name)).unwrap();
        assert_eq!(configuration.relay_warnings().await, [], "{name}");
    }
}

/// It would take hours to search the rules once for each network.
#[tokio::test]
#[ignore = "slow"]
async fn many_small_networks_add_up() {
    for (top, rules, count, total) in [
        (INSIDE, ACCEPT_INSIDE, 100_000, "of 25,600,000 in all"),
        ("", r#"check client-access="t""#, 5_000, "of 1,280,000 in all"),
        ("", r#"check client-access="patterns/t""#, 5_000, "of 1,280,000 in all"),
    ] {
        let mut table = String::new();
        for number in 0..count {
            let address = Ipv4Addr::from_bits((40 << 24) + (number << 9));
            table += &format!("{address}/24 OK\n");
        }
        let warnings = load(top, rules, &table).relay_warnings().await;
        assert!(warnings.len() == 1 && warnings[0].what.contains(total), "{warnings:?}");
    }
}

#[tokio::test]
async fn wildcard_over_a_private_suffix_is_reported() {
    for (rules, table, expected) in [
        (r#"accept domains="*.eu.org""#, "", "to any domain below eu.org"),
        (r#"accept domains="*.eu.org" local-parts="postmaster""#, "", "to any domain below eu.org"),
        (r#"require domains="*.github.io"; accept"#, "", "to any domain below github.io"),
        (r#"accept domains="^.+[.]eu[.]org$""#, "", "to any domain below eu.org"),
        (r#"check recipient-access="t""#, "eu.org OK", "to any domain below eu.org"),
        (r#"accept hosts="*.dyndns.org""#, "", "for any client below dyndns.org"),
        (r#"check client-access="t""#, "dyndns.org OK", "for any client below dyndns.org"),
        (r#"accept verify="helo" helo-domains="*.eu.org""#, "", "for any client below eu.org"),
    ] {
        let found = warnings("", rules, table).await;
        let expected = format!("policy.kdl:2: the personality \"mx\" relays {expected},");
        assert!(found.starts_with(&expected) && found.lines().count() == 1, "{rules}: {found}");
    }
}

#[tokio::test]
async fn all_wildcards_over_private_suffixes_are_reported_at_once() {
    let table = "eu.org OK\ngithub.io OK\ncorp.example OK\n";
    for (rules, expected) in [
        (r#"accept domains="*.eu.org *.corp.example *.github.io""#, &["eu.org", "github.io"][..]),
        (r#"accept hosts="*.dyndns.org"; accept domains="*.eu.org""#, &["dyndns.org", "eu.org"]),
        (r#"check recipient-access="t""#, &["eu.org", "github.io"]),
        (r#"deny domains="*.eu.org"; check recipient-access="t""#, &["github.io"]),
        (r#"accept domains="*.eu.org" open=#true; accept domains="*.github.io""#, &["github.io"]),
    ] {
        let found = warnings("", rules, table).await;
        let suffixes = found.lines().filter_map(|line| Some(line.rsplit_once("*.NAME.")?.1));
        assert_eq!(Vec::from_iter(suffixes), expected, "{rules}: {found}");
    }
}

#[tokio::test]
async fn own_name_below_a_private_suffix_raises_no_alarm() {
    for rules in [
        r#"accept domains="corp.eu.org *.corp.eu.org""#,
        r#"accept domains="eu.org""#,
        r#"accept hosts="corp.dyndns.org *.corp.dyndns.org""#,
        r#"accept domains="*.eu.org" hosts="10.0.0.0/8""#,
        r#"deny hosts="*.dyndns.org"; accept domains="corp.example""#,
        r#"deny domains="*.eu.org"; accept domains="*.eu.org""#,
    ] {
        assert_eq!(warnings("", rules, "").await, "", "{rules}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// The networks lie in 172.0.0.0/8 and are at least a /14, so 64 sessions count their addresses.
    #[test]
    fn count_agrees_with_sessions(
        lists in prop::collection::vec(prop::collection::vec((any::<bool>(), any::<u8>(), 8..=14_u8), 1..5), 3),
    ) {
        let lists: Vec<String> = lists.iter().map(|items| list_of(items)).collect();
        let rules = format!(
            r#"require hosts="172.0.0.0/8"; deny hosts="{}" {{ hosts "{}" }}; accept hosts="{}""#,
            lists[0], lists[1], lists[2]
        );
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let configuration = load("", &rules, "");
        let expected = runtime.block_on(count_by_sessions(&configuration));
        let warnings = runtime.block_on(configuration.relay_warnings());
        prop_assert_eq!(warnings.is_empty(), expected < warning_threshold(Family::V4));
        for warning in warnings {
            let what = warning.what.replace(',', "");
            let total = if what.contains("in all") { format!("of {expected} in all") } else { format!("lets {expected} ") };
            prop_assert!(what.contains(&total), "{rules}: {what}, expected {expected}");
        }
    }
}

/// Writes items, each of which is given by its negation, its second octet and its prefix length.
fn list_of(items: &[(bool, u8, u8)]) -> String {
    let mut list = String::new();
    for &(negated, octet, prefix_len) in items {
        let net = ipnet::Ipv4Net::new(Ipv4Addr::new(172, octet, 0, 0), prefix_len).unwrap();
        list += &format!("{}{} ", if negated { "!" } else { "" }, net.trunc());
    }
    list
}

async fn count_by_sessions(configuration: &Configuration) -> u128 {
    let mut count = 0;
    for octet in (0..=255).step_by(4) {
        let client = IpAddr::from([172, octet, 7, 7]);
        let connection = configuration.connections_to("mx", client).remove(0);
        let session = configuration.admits(connection, "a.example", "a@a.example", "b@b.example");
        if is_public(client) && session.await {
            count += 1 << (32 - 14);
        }
    }
    count
}

#[tokio::test]
async fn verification_protects_only_if_each_router_is_confined() {
    let by_sender = r#"manualroute "r" route="{table:t:{sender_domain}}""#;
    let by_domain = r#"manualroute "r" route="{table:t:{domain}}""#;
    for (rule, router, is_warned) in [
        ("", by_sender, true),
        ("", r#"nexthop "r" tables="patterns/p" tables-only=#true"#, true),
        ("", r#"dnslookup "r" local-parts="postmaster abuse""#, true),
        ("", by_domain, false),
        ("", r#"dnslookup "r" domains="corp.example" local-parts="postmaster""#, false),
        (r#"require domains="corp.example";"#, by_sender, false),
    ] {
        let policy = format!(
            r#"acl "mx" {{ rcpt {{ {rule} require verify="recipient"; accept }} }}
            personality "mx" name="mx.corp.example"
            routers {{ {router} transport="smtp" }}
            transports {{ smtp "smtp" }}"#
        );
        let files = [
            (POLICY, &*policy),
            ("tables/t", "corp.example smtp.provider.example\n"),
            ("patterns/p", "/books\\.example/ smtp:\n"),
        ];
        let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.into())));
        let found = Configuration::from_files(&files).unwrap().relay_warnings().await;
        let is_named = found.iter().any(|it| it.line == 3 && it.what.contains("not confined"));
        assert_eq!(is_named, is_warned, "{router}: {found:?}");
    }
}
