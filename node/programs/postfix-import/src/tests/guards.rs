//! Tests that a feature keeps the guard that it has in Postfix.

use super::{complete, imported, mentions, open, passes, text};

const PIPE: &str = "\
smtp inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
tickets unix - n n - - pipe user=nobody argv=/usr/bin/ticket";

const ROUTES: &str = "/^(.*)@a\\.example$/ smtp:[$1.apps.example]\n/./ smtp:[in.example]\n";

#[test]
fn addresses_with_a_leading_hyphen_are_refused() {
    passes(
        &complete("mynetworks = 10.0.0.0/8", &[]),
        r#"
        test "recipient" to="-oQ/tmp/x@a.example" { reject "501 5.1.3" }
        test "quoted" to="\"-o x\"@a.example" { reject "501 5.1.3" }
        test "own client" client="10.0.0.1" to="-x@b.example" { reject "501 5.1.3" }
        test "sender" from="-f@b.example" to="anna@a.example" { reject "501 5.1.7" stage="mail" }
        test "quoted sender" from="\"-f x\"@b.example" to="anna@a.example" { reject "501 5.1.7" }
        test "inner hyphen" from="e-ve@b.example" to="an-na@a.example" { accept }
        test "bounce" from="<>" to="anna@a.example" { accept }
        "#,
    );
}

#[test]
fn target_of_an_alias_with_a_leading_hyphen_bounces() {
    let lines = "virtual_alias_maps = regexp:/etc/postfix/v";
    let result = complete(lines, &[("v", "/^to\\.(.*)@a\\.example$/ $1@a.example\n")]);
    passes(&result, r#"test "alias" to="to.-x@a.example" { bounce "-x@a.example" }"#);
}

#[test]
fn allow_min_user_admits_leading_hyphens() {
    let result = complete("allow_min_user = yes", &[]);
    passes(&result, r#"test "both" from="-f@b.example" to="-x@a.example" { accept }"#);
}

#[test]
#[ignore = "slow"]
fn pipe_that_would_get_options_from_postfix_needs_attention() {
    for (allows, arguments, is_complete) in [
        ("yes", "${recipient}", false),
        ("yes", "-- ${recipient}", true),
        ("no", "${recipient}", true),
    ] {
        let lines = format!("relay_transport = tickets\nallow_min_user = {allows}");
        let result = imported(&lines, &[("master.cf", &format!("{PIPE} {arguments}\n"))]);
        assert_eq!(result.is_complete(), is_complete, "{allows} {arguments}");
    }
}

#[test]
fn recipient_does_not_choose_the_next_hop() {
    let result = complete("transport_maps = regexp:/etc/postfix/t", &[("t", ROUTES)]);
    assert!(mentions(&result, "t:1", "Postfix skips this rule"));
    passes(&result, r#"test "t" to="x@a.example" { deliver "x@a.example" host="in.example" }"#);
}

#[test]
#[ignore = "slow"]
fn sender_does_not_choose_the_next_hop() {
    for (name, table) in [
        ("sender_dependent_default_transport_maps", ROUTES),
        ("sender_dependent_relayhost_maps", &ROUTES.replace("smtp:", "")),
    ] {
        let lines = format!("mynetworks = 10.0.0.0/8\n{name} = pcre:/etc/postfix/t");
        passes(
            &complete(&lines, &[("t", table)]),
            r#"
            defaults client="10.0.0.1" from="x@a.example"
            test "t" to="y@b.example" { deliver "y@b.example" host="in.example" }
            "#,
        );
    }
}

#[test]
fn patterns_of_local_aliases_copy_nothing() {
    let lines = "mydestination = $myhostname\nalias_maps = regexp:/etc/postfix/a";
    let result = imported(lines, &[("a", "/^(.*)$/ $1@b.example\n")]);
    assert!(text(&result, "patterns/a.regexp").contains("\n# /^(.*)$/ $1@b.example"));
}

#[test]
fn rule_that_is_skipped_as_a_route_still_lists_its_keys() {
    let lines =
        "relay_recipient_maps = regexp:/etc/postfix/t\ntransport_maps = $relay_recipient_maps";
    let result = complete(lines, &[("t", "/^(anna)@a\\.example$/ smtp:[$1.apps.example]\n")]);
    passes(
        &result,
        r#"test "t" to="anna@a.example" { deliver "anna@a.example" host="a.example/mx" }"#,
    );
}

#[test]
fn rules_with_bad_references_are_left_out() {
    let table = "/^eve@/ REJECT Pay $ 5\n!/^(anna)@/ REJECT $1\n/^ben@/ REJECT $0\n";
    let result = complete("smtpd_sender_restrictions = pcre:/etc/postfix/s", &[("s", table)]);
    for place in ["s:1", "s:2", "s:3"] {
        assert!(mentions(&result, place, "Postfix skips this rule"), "{place}");
    }
    passes(&result, r#"test "t" from="eve@b.example" to="anna@a.example" { accept }"#);
}

#[test]
#[ignore = "slow"]
fn rule_that_names_a_missing_group_is_left_out_of_every_kind_of_table() {
    for (setting, value) in [
        ("smtpd_sender_restrictions = check_sender_access regexp", "REJECT no mail from $2"),
        ("header_checks = pcre", "REJECT $2"),
        ("body_checks = regexp", "REJECT $2"),
        ("smtp_header_checks = pcre", "REPLACE X-Old: $2"),
        ("virtual_alias_maps = pcre", "$2@b.example"),
        ("canonical_maps = regexp", "$2@b.example"),
        ("smtp_generic_maps = regexp", "$2@b.example"),
        ("recipient_bcc_maps = pcre", "$2@b.example"),
        ("transport_maps = regexp", "smtp:[$2.example]"),
    ] {
        let table = format!("/(.)/ {value}\n");
        let result = complete(&format!("{setting}:/etc/postfix/t"), &[("t", &table)]);
        assert!(mentions(&result, "t:1", "group 2, which its pattern lacks"), "{setting}");
        passes(&result, r#"test "t" to="anna@a.example" { deliver "anna@a.example" }"#);
    }
}

#[test]
#[ignore = "slow"]
fn groups_of_pcre_count_only_in_a_pcre_table() {
    for (kind, verdict) in [("regexp", "accept"), ("pcre", "reject")] {
        let lines = format!("smtpd_sender_restrictions = {kind}:/etc/postfix/s");
        let result = complete(&lines, &[("s", "/^(?:eve)@(.*)/ REJECT $1\n")]);
        let test = format!(r#"test "t" from="eve@b.example" to="anna@a.example" {{ {verdict} }}"#);
        passes(&result, &test);
    }
}

#[test]
fn block_whose_condition_postfix_cannot_compile_applies_to_all_keys() {
    let table = "if /^(?!eve)/\n/@b/ REJECT\nendif\n";
    let result = imported("smtpd_sender_restrictions = regexp:/etc/postfix/s", &[("s", table)]);
    assert_eq!(open(&result), ["s:1", "s:3"]);
    passes(&result, r#"test "t" from="eve@b.example" to="anna@a.example" { reject }"#);
}

#[test]
#[ignore = "slow"]
fn second_pattern_counts_only_in_a_regexp_table() {
    for (kind, verdict) in [("regexp", "reject"), ("pcre", "accept")] {
        let lines = format!("smtpd_sender_restrictions = {kind}:/etc/postfix/s");
        let result = complete(&lines, &[("s", "/^eve@/!/@a\\.example$/ REJECT\n")]);
        let test = format!(r#"test "t" from="eve@b.example" to="anna@a.example" {{ {verdict} }}"#);
        passes(&result, &test);
    }
}

#[test]
#[ignore = "slow"]
fn actions_for_a_message_need_a_message() {
    let lines = "smtpd_client_restrictions = check_client_access inline:{ 9.9.9=DISCARD }";
    for (delays, verdict) in [("yes", "discard"), ("no", "accept")] {
        let result = imported(&format!("{lines}\nsmtpd_delay_reject = {delays}"), &[]);
        assert!(open(&result).is_empty());
        passes(&result, &format!(r#"test "t" to="anna@a.example" {{ {verdict} }}"#));
    }
}
