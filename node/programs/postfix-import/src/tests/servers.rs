//! Content filters, Unix sockets and saslauthd.

use super::{imported, text};

const MASTER_CF: &str = "\
smtp inet n - y - - smtpd
  -o receive_override_options=no_address_mappings
submission inet n - y - - smtpd
  -o content_filter=scan:localhost:10026
smtps inet n - y - - smtpd
  -o smtpd_tls_wrappermode=yes
smtp unix - - y - - smtp
relay unix - - y - - smtp
scan unix - - y - 2 lmtp
  -o lmtp_send_xforward_command=yes
127.0.0.1:10025 inet n - y - - smtpd
  -o content_filter=
  -o smtpd_authorized_xforward_hosts=127.0.0.0/8
";

const FILTER: &str = "content_filter = scan:[127.0.0.1]:10024";

#[test]
#[ignore = "slow"]
fn each_service_keeps_its_filter() {
    let result = imported(FILTER, &[("master.cf", MASTER_CF)]);
    assert!(result.is_complete(), "{:#?}", result.findings);
    let policy = text(&result, "policy.kdl");
    for (expected, count) in [
        (r#"transport="scan" relayhost="[127.0.0.1]:10024""#, 3),
        (r#"personality="submit" transport="scan" relayhost="[localhost]:10026""#, 1),
        (r#"hosts="127.0.0.0/8 ::1" reinjection=#true"#, 1),
    ] {
        assert_eq!(policy.matches(expected).count(), count, "{expected}\n{policy}");
    }
}

#[test]
#[ignore = "slow"]
fn local_mail_that_skips_aliases_needs_attention() {
    for (options, is_complete) in [
        ("no_address_mappings -o content_filter=", false),
        ("no_header_body_checks -o content_filter=", true),
        // Aliases apply when the filter returns the mail.
        ("no_address_mappings", true),
    ] {
        let pickup = "pickup unix n - y 60 1 pickup -o receive_override_options";
        let result =
            imported(FILTER, &[("master.cf", &format!("{MASTER_CF}{pickup}={options}\n"))]);
        assert_eq!(result.is_complete(), is_complete, "{options}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn filters_that_would_work_differently_need_attention() {
    for (more, expected) in [
        ("  -o smtpd_milters=inet:localhost:8891", "may sign"),
        ("  -o receive_override_options=no_address_mappings", "no_address_mappings"),
        ("localhost:10027 inet n - y - - smtpd", "may also return"),
        ("26 inet n - y - - smtpd -o smtpd_proxy_filter=127.0.0.1:10020", "become bounces"),
        ("26 inet n - y - - smtpd -o content_filter=smtp:", "names no SMTP"),
    ] {
        let result = imported(FILTER, &[("master.cf", &format!("{MASTER_CF}{more}\n"))]);
        let is_named = result.findings.iter().any(|finding| finding.what.contains(expected));
        assert!(is_named && !result.is_complete(), "{more}: {:#?}", result.findings);
    }
}

#[test]
fn each_socket_gets_a_transport() {
    let lines = "relay_transport = lmtp:unix:private/store\ntransport_maps = hash:/etc/postfix/t";
    let result = imported(lines, &[("t", "b@a.example lmtp:unix:/run/other\n")]);
    assert!(result.is_complete(), "{:#?}", result.findings);
    let policy = text(&result, "policy.kdl");
    for path in ["/var/spool/postfix/private/store", "/run/other"] {
        assert!(policy.contains(&format!("socket=\"{path}\"")), "{policy}");
    }
}

#[test]
#[ignore = "slow"]
fn saslauthd_is_used_only_if_cyrus_did() {
    let lines = "smtpd_sasl_auth_enable = yes\nsmtpd_tls_auth_only = yes\nsmtpd_sasl_local_domain = a.example";
    for (file, content, works) in [
        ("sasl/smtpd.conf", "pwcheck_method: saslauthd\nmech_list: plain login\n", true),
        ("sasl/smtpd.conf", "#pwcheck_method: saslauthd\n", false),
        ("sasl/other.conf", "pwcheck_method: saslauthd\n", false),
    ] {
        let result = imported(lines, &[(file, content)]);
        assert_eq!(result.is_complete(), works, "{:#?}", result.findings);
        for option in ["saslauthd \"/run/saslauthd/mux\"", "saslauthd_realm \"a.example\""] {
            assert_eq!(text(&result, "policy.kdl").contains(option), works);
        }
    }
}
