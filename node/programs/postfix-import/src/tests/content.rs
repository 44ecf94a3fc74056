//! Tests of the translation of rewriting and of content checks.

use super::{imported, text};

const FILES: [(&str, &str); 4] = [
    ("refuse", "/spam/ REJECT\n"),
    ("edit", "/^Content-Type: (.*)exe/ REPLACE Content-Type: ${1}txt\n"),
    ("trace", "/^Received:.*Authenticated sender/ IGNORE\n"),
    ("pass", "/^X-Ours:/ PASS\n"),
];

#[test]
#[ignore = "slow"]
fn settings_apply_only_where_postfix_applies_them() {
    for (lines, expected) in [
        (
            "header_checks = pcre:/etc/postfix/refuse\nnested_header_checks =",
            r#"refuse.pcre" nested-header-checks="""#,
        ),
        ("body_checks = pcre:/etc/postfix/refuse", "check body-checks="),
        (
            "smtpd_milters = inet:m.example:1\nmilter_header_checks = pcre:/etc/postfix/refuse",
            "check milter-header-checks=",
        ),
        ("smtp_generic_maps = static:a@a.example", r#" rewrite="generic""#),
        (
            "local_header_rewrite_clients = permit_mynetworks\ncanonical_maps = static:a@a.example",
            r#"map "patterns/canonical_maps.pcre" flags="FT""#,
        ),
        ("remote_header_rewrite_domain = domain.invalid", r#"qualify "domain.invalid""#),
        ("smtpd_sasl_auth_enable = yes\nsmtpd_sasl_type = dovecot", "received_hide_users #true"),
        ("smtpd_client_restrictions = reject_rhsbl_reverse_client b.example", "{reverse_name}"),
        (
            "smtpd_restriction_classes = strict\nstrict = reject\n\
             smtpd_client_restrictions = check_policy_service inet:p.example:1",
            r#"acl "strict""#,
        ),
    ] {
        let result = imported(lines, &FILES);
        assert!(result.is_complete(), "{lines}: {:#?}", result.findings);
        let policy = text(&result, "policy.kdl");
        assert!(policy.contains(expected), "{lines}: {policy}");
    }
}

#[test]
#[ignore = "slow"]
fn checks_that_would_work_differently_need_attention() {
    for (lines, expected) in [
        ("body_checks = pcre:/etc/postfix/edit", "the body cannot be changed"),
        ("mime_header_checks = pcre:/etc/postfix/edit", "are not changed"),
        ("smtp_header_checks = pcre:/etc/postfix/trace", "Received field"),
        ("body_checks = pcre:/etc/postfix/refuse\nbody_checks_size_limit = 9", "always 51200"),
        ("smtpd_milters = inet:m.example:1\nheader_checks = pcre:/etc/postfix/pass", "PASS"),
        ("smtpd_milters = inet:m.example:1\nsmtp_generic_maps = static:a@a.example", "DKIM"),
    ] {
        let result = imported(lines, &FILES);
        let is_reported = result.findings.iter().any(|finding| finding.what.contains(expected));
        assert!(is_reported && !result.is_complete(), "{lines}: {:#?}", result.findings);
    }
}
