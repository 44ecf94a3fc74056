//! Tests of the action `FILTER`.

use ppsw_policy::route::{self, MessageContext, RouteResult};

use super::*;

const SERVICES: &str = "\
smtp inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
slow unix - - y - - smtp
script unix - n n - - pipe user=nobody argv=/usr/bin/script ${recipient}
";

const RETURN: &str = "127.0.0.1:10025 inet n - y - - smtpd -o content_filter=";

const BY_SENDER: &str = "\
mynetworks = 10.0.0.0/8
relayhost = [provider.example]
smtpd_sender_restrictions = check_sender_access pcre:/etc/postfix/s";

fn by_sender(action: &str, lines: &str, services: &str) -> Imported {
    let table = format!("/^(bulk)@/ {action}\n");
    let master_cf = format!("{SERVICES}{services}\n");
    let files = [
        ("s", &*table),
        ("master.cf", &master_cf),
        ("h", "/^X-Fast:/ FILTER smtp:[fast.example]\n"),
    ];
    imported(&format!("{BY_SENDER}\n{lines}"), &files)
}

/// Returns the router that takes a queued message of the MX with this label.
fn router_for(result: &Imported, label: &str, awaits_filter: bool) -> String {
    let configuration = configuration(result);
    let simulator = Simulator::new(Arc::clone(&configuration), Arc::default());
    let context =
        MessageContext { personality: "mx", label, awaits_filter, ..MessageContext::default() };
    let routing = route::route(configuration.routes(), simulator.dns(), &context, "anna@a.example");
    match &block_on(routing)[0].result {
        RouteResult::Deliver(destination) => destination.router.clone(),
        other => panic!("{other}"),
    }
}

#[test]
#[ignore = "slow"]
fn filter_overrides_routes_after_aliases() {
    let lines = "transport_maps = inline:{ a.example=smtp:[in.example] }\n\
                 virtual_alias_maps = inline:{ all@a.example=anna@a.example }";
    let result = by_sender("FILTER slow:[bulk.example]:2525", lines, "");
    assert!(result.is_complete(), "{:#?}", result.findings);
    passes(
        &result,
        r#"
        test "labelled" from="bulk@b.example" to="all@a.example" {
            deliver "anna@a.example" host="bulk.example:2525" transport="slow"
        }
        test "other" from="eve@b.example" to="all@a.example" { deliver "anna@a.example" host="in.example" }
        "#,
    );
}

#[test]
fn filter_admits_no_further_recipient() {
    let lines = "relay_recipient_maps = inline:{ anna@a.example=OK }";
    passes(
        &by_sender("FILTER slow:[bulk.example]", lines, ""),
        r#"
        defaults from="bulk@b.example"
        test "unknown" to="nobody@a.example" { reject "550 5.1.1" }
        test "foreign" to="ben@b.example" { defer "454 4.7.1" }
        "#,
    );
}

#[test]
#[ignore = "slow"]
fn empty_next_hop_is_not_the_relay_host() {
    for (lines, host) in
        [("", "b.example/mx"), ("default_filter_nexthop = [d.example]", "d.example")]
    {
        let result = by_sender("FILTER slow:", lines, "");
        assert!(result.is_complete(), "{:#?}", result.findings);
        let envelope = r#"client="10.0.0.1" from="bulk@a.example" to="ben@b.example""#;
        passes(
            &result,
            &format!(r#"test "t" {envelope} {{ deliver "ben@b.example" host="{host}" }}"#),
        );
    }
}

#[test]
#[ignore = "slow"]
fn header_check_replaces_the_filter_of_an_access_table() {
    passes(
        &by_sender("FILTER slow:", "header_checks = pcre:/etc/postfix/h", ""),
        r#"
        test "t" from="bulk@b.example" to="anna@a.example" header="X-Fast: yes" {
            deliver "anna@a.example" host="fast.example"
        }
        "#,
    );
}

#[test]
#[ignore = "slow"]
fn filter_can_fail_or_discard_mail() {
    for (target, expected) in
        [("error:No bulk", r#"bounce "anna@a.example""#), ("discard:", "discard")]
    {
        let case =
            format!(r#"test "t" from="bulk@b.example" to="anna@a.example" {{ {expected} }}"#);
        passes(&by_sender(&format!("FILTER {target}"), "", ""), &case);
    }
}

#[test]
#[ignore = "slow"]
fn filter_takes_the_place_of_the_content_filter() {
    let services = format!("{RETURN} -o smtpd_sender_restrictions=");
    for target in ["slow:[bulk.example]", "slow:[127.0.0.1]:10026"] {
        let lines = "content_filter = smtp:[127.0.0.1]:10024";
        let result = by_sender(&format!("FILTER {target}"), lines, &services);
        assert!(result.is_complete(), "{:#?}", result.findings);
        assert_eq!(router_for(&result, "slow_1", true), "label_slow_1");
        assert_eq!(router_for(&result, "", true), "filter_mx");
    }
}

#[test]
fn returned_mail_takes_the_usual_route() {
    let services = format!(
        "{RETURN} -o smtpd_sender_restrictions= -o receive_override_options=no_address_mappings"
    );
    let result = by_sender("FILTER slow:[127.0.0.1]:10026", "", &services);
    assert!(result.is_complete(), "{:#?}", result.findings);
    assert!(text(&result, "policy.kdl").contains("reinjection=#true"));
    assert_eq!(router_for(&result, "slow_1", false), "relay");
}

#[test]
fn filter_without_a_colon_does_nothing() {
    let result = by_sender("FILTER slow", "", "");
    assert!(result.is_complete() && mentions(&result, "s:1", "Postfix skips FILTER"));
    assert!(text(&result, "patterns/s.pcre").ends_with("DUNNO\n"));
}

#[test]
fn table_of_a_transport_sets_no_label() {
    let result = by_sender("DUNNO", "smtp_header_checks = pcre:/etc/postfix/h", "");
    assert!(!text(&result, "policy.kdl").contains("label="));
}

#[test]
#[ignore = "slow"]
fn filters_that_would_work_differently_need_attention() {
    let redirect =
        "smtpd_helo_restrictions = check_helo_access inline:{ {x = REDIRECT a@a.example} }";
    let unmapped =
        "content_filter = smtp:[127.0.0.1]:10024\nreceive_override_options = no_address_mappings";
    let mapping = format!("{RETURN} -o receive_override_options=");
    for (target, lines, services, place, expected) in [
        ("smtp:[$1.example]", "", "", "s:1", "depends on what the pattern matches"),
        ("script:", "", "", "s:1", "names a program"),
        ("typo:", "", "", "s:1", "no delivery agent"),
        ("slow:", redirect, "", "main.cf:8", "REDIRECT does not cancel"),
        ("slow:", unmapped, &mapping, "s:1", "aliases apply before"),
        ("slow:[127.0.0.1]:10026", "", RETURN, "s:1", "only one filter"),
    ] {
        let result = by_sender(&format!("FILTER {target}"), lines, services);
        assert_eq!(open(&result), [place], "{target}");
        assert!(mentions(&result, place, expected), "{:#?}", result.findings);
    }
}

const AMAVIS: &str = "content_filter = slow:[127.0.0.1]:10024";

/// The options with which the service for returned mail checks nothing.
const UNCHECKED: &str = "-o smtpd_sender_restrictions= -o mynetworks=127.0.0.0/8";

#[test]
#[ignore = "slow"]
fn filter_to_the_return_port_skips_the_content_filter() {
    let services = format!("{RETURN} {UNCHECKED}");
    for hop in ["[127.0.0.1]:10025", "127.0.0.1:10025", "localhost:10025"] {
        for transport in ["smtp", "slow"] {
            let result = by_sender(&format!("FILTER {transport}:{hop}"), AMAVIS, &services);
            assert!(result.is_complete(), "{:#?}", result.findings);
            assert_eq!(router_for(&result, &format!("{transport}_1"), true), "relay");
            assert_eq!(router_for(&result, "", true), "filter_mx");
            passes(&result, r#"test "t" from="bulk@b.example" to="anna@a.example" { accept }"#);
        }
    }
}

#[test]
#[ignore = "slow"]
fn content_filter_that_only_returns_mail_is_left_out() {
    let lines = "content_filter = slow:[127.0.0.1]:10025";
    let result = by_sender("DUNNO", lines, &format!("{RETURN} {UNCHECKED}"));
    assert!(result.is_complete(), "{:#?}", result.findings);
    assert_eq!(router_for(&result, "", true), "relay");
}

#[test]
#[ignore = "slow"]
fn filter_to_an_own_service_with_checks_needs_attention() {
    for option in [
        "content_filter=slow:[127.0.0.1]:10026",
        "smtpd_milters=inet:m.example:1",
        "smtpd_client_restrictions=reject",
        "mynetworks=10.0.0.0/8",
    ] {
        let services = format!("10030 inet n - y - - smtpd -o content_filter= {UNCHECKED}");
        let services = format!("{RETURN} {UNCHECKED}\n{services} -o {option}");
        let result = by_sender("FILTER smtp:[127.0.0.1]:10030", AMAVIS, &services);
        assert!(mentions(&result, "s:1", "own service 10030"), "{:#?}", result.findings);
        assert!(!result.is_complete(), "{option}");
    }
}

#[test]
#[ignore = "slow"]
fn route_to_an_own_service_needs_attention() {
    for lines in [
        "content_filter = slow:[127.0.0.1]:10025",
        "relay_transport = slow:localhost:10025",
        "transport_maps = inline:{ a.example=slow:[127.0.0.1]:10025 }",
    ] {
        let result = by_sender("DUNNO", lines, RETURN);
        assert_eq!(open(&result), ["main.cf:8"], "{lines}");
        assert!(mentions(&result, "main.cf:8", "own service"), "{:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn same_port_on_another_address_is_no_own_service() {
    for hop in ["[127.0.0.2]:10025", "[b.example]:10025"] {
        let result = by_sender("DUNNO", &format!("relay_transport = slow:{hop}"), RETURN);
        assert!(result.is_complete(), "{:#?}", result.findings);
    }
}
