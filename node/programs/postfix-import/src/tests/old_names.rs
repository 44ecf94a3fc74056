//! Tests of the names from early versions of Postfix that version 3.7 still accepts.

use super::{complete, imported, open, passes, text};

#[test]
#[ignore = "slow"]
fn old_restrictions_become_the_rules_of_their_successors() {
    for (old, new) in [
        ("reject_unknown_address", "reject_unknown_sender_domain"),
        (
            "reject_maps_rbl\nmaps_rbl_domains = one.example, two.example",
            "reject_rbl_client one.example, reject_rbl_client two.example",
        ),
    ] {
        let old = complete(&format!("smtpd_sender_restrictions = {old}"), &[]);
        let new = complete(&format!("smtpd_sender_restrictions = {new}"), &[]);
        assert_eq!(text(&old, "policy.kdl"), text(&new, "policy.kdl"));
    }
}

#[test]
fn check_relay_domains_accepts_only_own_domains() {
    let result = imported("smtpd_relay_restrictions = check_relay_domains", &[]);
    assert_eq!(open(&result), ["main.cf:5"]);
    passes(
        &result,
        r#"
        test "own" to="anna@a.example" { accept }
        test "foreign" to="ben@b.example" { reject "554 5.7.1" }
        "#,
    );
}

#[test]
#[ignore = "slow"]
fn old_parameters_are_known() {
    for lines in [
        "virtual_maps = inline:{ a@a.example=b@a.example }",
        "virtual_maps = hash:/etc/postfix/unused\nvirtual_alias_maps =",
        "smtpd_client_connection_limit_exceptions = 10.0.0.0/8",
        "postscreen_whitelist_interfaces = 192.0.2.1",
    ] {
        complete(lines, &[]);
    }
}

#[test]
fn old_name_for_exceptions_ends_the_exemption_of_mynetworks() {
    let lines =
        "smtpd_client_message_rate_limit = 9\nsmtpd_client_connection_limit_exceptions = 10.0.0.1";
    assert!(text(&complete(lines, &[]), "policy.kdl").contains("defer rate-over="));
}
