//! Tests that a setting needs attention only in a configuration in which it has an effect.

use super::{complete, imported, mentions, open, text};

const AGENTS: &str =
    "smtp inet n - y - - smtpd\nsmtp unix - - y - - smtp\nrelay unix - - y - - smtp\n";
const SPF: &str =
    "smtpd_recipient_restrictions = permit_mynetworks, check_policy_service unix:private/spf";

#[test]
#[ignore = "slow"]
fn settings_need_attention_only_with_their_features() {
    let certificates = "smtpd_tls_ask_ccert = yes\nrelay_clientcerts = inline:{00:11=a}";
    for (setting, feature) in [
        (
            "smtpd_client_restrictions = permit_tls_clientcerts, reject_non_fqdn_sender",
            certificates,
        ),
        ("local_header_rewrite_clients = permit_tls_clientcerts", certificates),
        ("smtpd_client_restrictions = permit_tls_all_clientcerts", certificates),
        ("smtpd_client_restrictions = check_ccert_access inline:{00:11=OK}", certificates),
        ("smtpd_recipient_restrictions = permit_mx_backup $more\nmore = permit", "more = reject"),
        (
            "address_verify_relayhost = [probe.a.example]",
            "smtpd_recipient_restrictions = reject_unverified_recipient",
        ),
        ("milter_macro_defaults = auth_type=TLS", "smtpd_milters = inet:m.example:1"),
        (
            "smtpd_sasl_exceptions_networks = 10.0.0.0/8",
            "smtpd_sasl_auth_enable = yes\nsmtpd_sasl_type = dovecot",
        ),
        ("disable_dns_lookups = yes\nrelayhost = [out.example]", "relayhost = out.example"),
        ("smtp_bind_address6 = 2001:db8::1\ninet_protocols = ipv4", "inet_protocols = all"),
        ("smtp_tls_mandatory_protocols = >=TLSv1.3", "smtp_tls_security_level = encrypt"),
        (
            "smtpd_peername_lookup = no",
            "smtpd_client_restrictions = reject_unknown_client_hostname",
        ),
        ("smtpd_peername_lookup = no", "mynetworks = printers.a.example"),
        (
            "unknown_address_tempfail_action = defer",
            "smtpd_sender_restrictions = reject_unknown_sender_domain",
        ),
    ] {
        complete(setting, &[]);
        let result = imported(&format!("{setting}\n{feature}"), &[]);
        assert_eq!(open(&result), ["main.cf:5"], "{setting}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn settings_without_any_effect_are_notes() {
    for line in [
        "smtp_host_lookup = native,dns",
        "relay_domains = a.example 10.1.0.0/21 *.b.example",
        "smtp_bind_address = 0.0.0.0",
        "smtp_body_checks = regexp:/etc/postfix/empty",
        "mua_sender_restrictions = reject",
        "default_transport_rate_delay = 0",
        "policy-spf_time_limit = 3600s",
        "postscreen_upstream_proxy_protocol = haproxy",
        "smtpd_recipient_restrictions = reject_unauth_destination permit_mx_backup reject",
    ] {
        complete(line, &[("empty", "# Nothing yet.\n")]);
    }
}

#[test]
#[ignore = "slow"]
fn wide_networks_are_blamed_for_an_open_relay() {
    let result = imported("mynetworks = 10.0.0.0/8, 192.0.0.0/8, 9.0.0.0/8, 198.51.100.0/24", &[]);
    assert_eq!(open(&result), ["main.cf:5", "main.cf:5"], "{:#?}", result.findings);
    assert!(result.findings[0].what.starts_with("mynetworks contains 192.0.0.0/8"));
    let policy = text(&result, "policy.kdl");
    assert!(
        policy.contains(r#""10.0.0.0/8" "198.51.100.0/24""#) && !policy.contains("TODO"),
        "{policy}"
    );
}

#[test]
#[ignore = "slow"]
fn cyrus_needs_attention_if_anything_points_to_users() {
    let on = "smtpd_sasl_auth_enable = yes";
    complete(on, &[]);
    let submission = format!("{AGENTS}submission inet n - y - - smtpd\n");
    for (more, file) in [
        ("broken_sasl_auth_clients = yes", ("unused", "")),
        ("", ("sasldb2", "")),
        ("", ("master.cf", &submission)),
    ] {
        assert_eq!(
            open(&imported(&format!("{on}\n{more}"), &[file])),
            ["main.cf:5"],
            "{more} {file:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn policyd_spf_becomes_the_built_in_check() {
    let master_cf =
        |command: &str| format!("{AGENTS}spf unix - n n - 0 spawn user=nobody argv={command}\n");
    let python = master_cf("/usr/bin/python3 /usr/bin/policyd-spf");
    let perl = master_cf("/usr/sbin/postfix-policyd-spf-perl");
    for (master_cf, settings, expected, absent) in [
        (&python, "", r#"deny var="acl_m_spf" spf="fail" code="550 5.7.23""#, "temperror"),
        (&python, "Mail_From_reject = Softfail", r#"spf="fail softfail""#, "policy-service"),
        (
            &python,
            "Whitelist = 192.0.2.0/24",
            r#"hosts="!127.0.0.0/8 !::1 !192.0.2.0/24""#,
            "permerror",
        ),
        (&python, "TestOnly = 0", "authentication-results", "spf=\""),
        (&perl, "", r#"defer var="acl_m_spf" spf="temperror""#, "policy-service"),
    ] {
        let result = complete(SPF, &[("master.cf", master_cf), ("policyd-spf.conf", settings)]);
        let policy = text(&result, "policy.kdl");
        assert!(policy.contains(expected) && !policy.contains(absent), "{settings}: {policy}");
    }
    let unknown =
        [("master.cf", python.as_str()), ("policyd-spf.conf", "Domain_Whitelist = b.example")];
    assert_eq!(open(&imported(SPF, &unknown)), ["policyd-spf.conf:1"]);
    for command in ["/usr/bin/policyd-spf /etc/absent.conf", "/usr/bin/greylist"] {
        assert_eq!(open(&imported(SPF, &[("master.cf", &master_cf(command))])), ["master.cf:4"]);
    }
    let logging =
        complete(&SPF.replace("check_", "warn_if_reject check_"), &[("master.cf", &python)]);
    assert!(!text(&logging, "policy.kdl").contains("set \"acl_m_spf"));
}

#[test]
#[ignore = "slow"]
fn programs_need_attention_if_they_would_get_other_input() {
    let lines = "relay_transport = tickets";
    let master_cf = |words: &str| format!("{AGENTS}tickets unix - n n - - pipe user=rt {words}\n");
    let result = complete(lines, &[("master.cf", &master_cf("flags= argv=/bin/rt ${recipient}"))]);
    assert!(result.needs.iter().any(|need| need.contains("/bin/rt")));
    for words in ["flags=FR argv=/bin/rt", "argv=/bin/rt ${user}", "size=9 argv=/bin/rt"] {
        assert_eq!(open(&imported(lines, &[("master.cf", &master_cf(words))])), ["master.cf:4"]);
    }
}

#[test]
#[ignore = "slow"]
fn permit_mx_backup_needs_attention_only_if_it_can_let_mail_in() {
    let recipients = "smtpd_recipient_restrictions = permit_mynetworks permit_mx_backup reject";
    let result = complete(recipients, &[]);
    assert!(mentions(&result, "main.cf:5", "permit_mx_backup"), "{:#?}", result.findings);

    for more in [
        "smtpd_relay_restrictions =",
        "smtpd_relay_restrictions = warn_if_reject reject_unauth_destination",
        "smtpd_relay_restrictions = check_client_access inline:{192.0.2.1=OK} reject_unauth_destination",
        "smtpd_sasl_auth_enable = yes\nsmtpd_sasl_type = dovecot",
    ] {
        let result = imported(&format!("{recipients}\n{more}"), &[]);
        assert!(open(&result).contains(&"main.cf:5".to_owned()), "{more}: {:#?}", result.findings);
    }
}
