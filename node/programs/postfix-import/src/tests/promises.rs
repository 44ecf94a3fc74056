//! Tests that a complete import changes nothing silently, and that an incomplete one is safe.

use super::{imported, imported_with, open, text};

const AGENTS: &str = "smtp unix - - y - - smtp\nrelay unix - - y - - smtp\n";
const LOCAL: &str = "mydestination = $myhostname\nlocal_recipient_maps = $alias_maps";
const LOGIN: &str = "relayhost = [out.example]\nsmtp_sasl_auth_enable = yes\nsmtp_sasl_password_maps = hash:/etc/postfix/logins";

/// Asserts that an import is complete, and that one of its files contains a text.
#[track_caller]
fn yields(lines: &str, files: &[(&str, &str)], path: &str, expected: &str) {
    let result = imported(lines, files);
    assert!(result.is_complete(), "{:#?}", result.findings);
    assert!(text(&result, path).contains(expected), "{}", text(&result, path));
}

#[test]
#[ignore = "slow"]
fn no_family_of_parameters_is_harmless() {
    for line in [
        "postscreen_novelty = yes",
        "smtp_dns_support_level = disabled",
        "smtp_tls_mandatory_protocols = >=TLSv1.3\nsmtp_tls_security_level = encrypt",
        "smtpd_tls_protocols = TLSv1.3",
        "notify_classes = bounce",
    ] {
        assert_eq!(open(&imported(line, &[])), ["main.cf:5"], "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn files_are_identified_by_their_whole_paths() {
    let aliases = ("aliases", "red: :include:/teams/red/list\nblue: :include:/teams/blue/list\n");
    let flat = imported(LOCAL, &[aliases, ("list", "r@b.example\n")]);
    assert!(open(&flat).contains(&"list".to_owned()), "{:#?}", flat.findings);
    assert!(text(&flat, "policy.kdl").contains("451 4.3.5"));
    let files = [aliases, ("teams/red/list", "r@b.example\n"), ("blue/list", "b@b.example\n")];
    yields(LOCAL, &files, "tables/aliases", "red   r@b.example\nblue  b@b.example\n");
}

#[test]
#[ignore = "slow"]
fn unusual_tables_lose_no_entry() {
    yields(LOCAL, &[("aliases", "root\tr@b.example\n")], "tables/aliases", "root  r@b.example");
    let result = imported(LOCAL, &[("aliases", "one: a@b.example\rtwo: c@b.example\r")]);
    assert_eq!(open(&result), ["aliases:1"]);
    assert!(text(&result, "tables/aliases").contains("\ntwo  c@b.example"));
}

#[test]
#[ignore = "slow"]
fn postmaster_can_state_that_there_are_no_mailboxes() {
    let lines = "mydestination = $myhostname\nmailbox_command = procmail";
    let files = [("aliases", "root: r@b.example\n")];
    assert!(text(&imported(lines, &files), "IMPORT.md").contains("--no-local-mailboxes"));
    let result = imported_with(lines, &files, true);
    assert!(result.is_complete() && !text(&result, "policy.kdl").contains("TODO"));
    assert_eq!(open(&imported_with(lines, &[("aliases", "root: anna\n")], true)), ["aliases:1"]);
}

#[test]
#[ignore = "slow"]
fn older_defaults_are_no_open_relay() {
    yields(
        "compatibility_level = 0\ninet_interfaces = loopback-only",
        &[],
        "policy.kdl",
        "454 4.7.1",
    );
}

#[test]
#[ignore = "slow"]
fn tls_is_never_weakened() {
    let lines = "smtp_tls_security_level = secure\nsmtp_tls_CAfile = /etc/postfix/cert.pem";
    let ca = ("cert.pem", "CA");
    yields(
        lines,
        &[ca],
        "policy.kdl",
        r#"tls-match="nexthop dot-nexthop" tls-ca-file="/node/cert.pem""#,
    );
    let lines =
        "smtp_tls_policy_maps = hash:/etc/postfix/t\nsmtp_tls_CAfile = /etc/postfix/cert.pem";
    yields(
        lines,
        &[ca, ("t", "b.example secure match=.c.example\n")],
        "tables/t",
        "verify match=.c.example tafile=/node/cert.pem",
    );
    let result =
        imported(lines, &[ca, ("t", "b.example fingerprint match=00:11\nc.example dane-only\n")]);
    assert_eq!(open(&result), ["t:1", "t:2"]);
    assert_eq!(text(&result, "tables/t").matches("verify match=unfinished.invalid").count(), 2);
    let result = imported(
        "smtp_tls_per_site = hash:/etc/postfix/t",
        &[("t", "b.example NONE\nc.example MUST\n")],
    );
    assert_eq!(open(&result), ["t:2"]);
}

#[test]
#[ignore = "slow"]
fn doubtful_passwords_are_neither_shown_nor_sent() {
    let logins = [("logins", "[out.example] me:hush\n[old.example] hush\n")];
    let result = imported(LOGIN, &logins);
    assert_eq!(open(&result), ["logins:2"]);
    assert!(!text(&result, "IMPORT.md").contains("hush"));
    for filter in ["xoauth2", "cram-md5", "!plain, !login, static:rest"] {
        let result = imported(&format!("{LOGIN}\nsmtp_sasl_mechanism_filter = {filter}"), &logins);
        assert_eq!(open(&result), ["main.cf:8"]);
        assert!(result.node_files.is_empty());
    }
}

#[test]
fn replies_keep_the_keys_of_dns_lists_secret() {
    let master_cf = format!("smtp inet n - y - 1 postscreen\n{AGENTS}");
    let lines = "postscreen_dnsbl_sites = key.bl.example\npostscreen_dnsbl_action = drop\n\
    postscreen_dnsbl_reply_map = inline:{key.bl.example=bl.example}\n\
    smtpd_client_restrictions = reject_rbl_client key.bl.example\n\
    rbl_reply_maps = inline:{ {key.bl.example = 450 Listed} }";
    let result = imported(lines, &[("master.cf", &master_cf)]);
    let policy = text(&result, "policy.kdl");
    assert_eq!(policy.matches("blocked using a DNS list").count(), 2, "{policy}");
    assert!(policy.contains("defer dnslists="), "{policy}");
}

#[test]
#[ignore = "slow"]
fn milters_keep_their_macros_and_their_local_mail() {
    let lines = "non_smtpd_milters = inet:8891\nmilter_macro_daemon_name = OUT\nmilter_mail_macros = i {client_name}";
    yields(lines, &[], "policy.kdl", r#"macros="client_name daemon_name=OUT""#);
    yields(lines, &[], "policy.kdl", "acl \"local\"");
}

#[test]
#[ignore = "slow"]
fn services_are_not_merged() {
    let named = format!(
        "in.a.example:25 inet n - y - - smtpd -o mynetworks=10.0.0.0/8\nout.a.example:smtp inet n - y - - smtpd\n{AGENTS}"
    );
    assert_eq!(open(&imported("", &[("master.cf", &named)])), ["master.cf:2"]);
    let wrapped = "inet n - y - - smtpd -o smtpd_tls_wrappermode=yes";
    let master_cf = format!("smtps {wrapped}\n10465 {wrapped}\n{AGENTS}");
    yields("", &[("master.cf", &master_cf)], "policy.kdl", "ports=10465");
}

#[test]
fn policy_is_valid_whatever_the_configuration_says() {
    let lines = "parent_domain_matches_subdomains =\nsmtpd_client_restrictions = check_sasl_access inline:{eve=REJECT}";
    yields(lines, &[], "policy.kdl", "login-access");
    let result = imported_with("smtp_helo_name = two words", &[], false);
    assert!(open(&result)[0].starts_with(".draft/policy.kdl:"));
    assert!(text(&result, ".draft/policy.kdl").contains("two words"));
}

#[test]
#[ignore = "slow"]
fn postsrsd_becomes_the_built_in_srs() {
    let expected = "\nown_domains \"srs.a.example a.example *.a.example\"";
    let old = "sender_canonical_maps = tcp:localhost:10001\nrecipient_canonical_maps = tcp:localhost:10002";
    let file =
        ("postsrsd", "SRS_DOMAIN=srs.a.example\nSRS_EXCLUDE_DOMAINS=\"a.example,.a.example\"\n");
    yields(old, &[file], "policy.kdl", "srs_domain \"srs.a.example\"");
    yields(old, &[file], "policy.kdl", expected);
    let file = (
        "postsrsd.conf",
        "domains = { \"a.example\",\n  \".a.example\" }\nsrs-domain = \"srs.a.example\"\n",
    );
    yields("sender_canonical_maps = socketmap:unix:srs:forward", &[file], "policy.kdl", expected);
    assert_eq!(open(&imported(old, &[])), ["main.cf:5"]);
}
