//! Tests of what is reported. `tests/tests/delivery/from_postfix` compares the behaviour with Postfix.

mod content;
mod directories;
mod effects;
mod guards;
mod keywords;
mod labels;
mod local;
mod maintenance;
mod old_names;
mod servers;
mod spamassassin;

mod promises;

use std::{io, sync::Arc};

use futures::executor::block_on;
use ppsw_policy::{
    Configuration,
    offline::{Simulator, cases::Cases},
};

use super::*;

const BASE: &str = "compatibility_level = 3.6\nmyhostname = mx.a.example\nmydestination =\nrelay_domains = a.example\n";

struct Fixed<'a>(Vec<(&'a str, &'a str)>);

impl Directory for Fixed<'_> {
    fn path(&self) -> &str {
        "/copy"
    }

    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let found = self.0.iter().find(|(name, _)| *name == path);
        found
            .map(|(_, text)| text.as_bytes().to_vec())
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// Imports the lines of `main.cf` that follow [`BASE`], from line 5 on. The result must be a valid
/// policy, and no open relay.
fn imported(lines: &str, files: &[(&str, &str)]) -> Imported {
    let imported = imported_with(lines, files, false);
    let is_error = |finding: &Finding| finding.what.starts_with("the imported policy");
    assert!(
        !imported.findings.iter().any(is_error),
        "{:#?}\n{}",
        imported.findings,
        text(&imported, "policy.kdl")
    );
    imported
}

/// Like [`imported`], but the translation itself may have errors.
fn imported_with(lines: &str, files: &[(&str, &str)], no_local_mailboxes: bool) -> Imported {
    let main_cf = format!("{BASE}{lines}\n");
    let directory = Fixed([&[("main.cf", main_cf.as_str())], files].concat());
    let choices = Choices { no_local_mailboxes, node_directory: "/node" };
    let imported = block_on(import(&directory, choices)).unwrap();
    let mut pushed = imported.files.clone();
    pushed.retain(|path, _| path != REPORT && !path.starts_with('.'));
    let (faults, _) = block_on(review::check(&pushed));
    assert!(faults.is_empty(), "{faults:?}");
    imported
}

fn text<'a>(imported: &'a Imported, path: &str) -> &'a str {
    std::str::from_utf8(&imported.files[path]).unwrap()
}

/// Imports a machine without mailboxes, and asserts that nothing needs attention.
#[track_caller]
fn complete(lines: &str, files: &[(&str, &str)]) -> Imported {
    let result = imported_with(lines, files, true);
    assert!(result.is_complete(), "{lines}: {:#?}", result.findings);
    result
}

fn configuration(imported: &Imported) -> Arc<Configuration> {
    let mut files = imported.files.clone();
    files.remove(REPORT);
    Configuration::from_files(&files).unwrap()
}

/// Asserts that an imported policy has no warnings, and passes test cases in the form of `tests.kdl`.
#[track_caller]
fn passes(imported: &Imported, cases: &str) {
    let policy = text(imported, "policy.kdl");
    let configuration = configuration(imported);
    let warnings = configuration.warnings();
    assert!(warnings.is_empty(), "{warnings:?}\n{policy}");
    let Cases { zone, cases } = Cases::parse("tests.kdl", cases).unwrap();
    let simulator = Simulator::new(configuration, Arc::new(zone));
    for case in cases {
        let failures = block_on(case.failures(&simulator));
        assert!(failures.is_empty(), "{}: {failures:?}\n{policy}", case.name);
    }
}

/// Whether a finding at this place contains a text.
fn mentions(imported: &Imported, place: &str, expected: &str) -> bool {
    let mut findings = imported.findings.iter();
    findings.any(|finding| finding.origin.to_string() == place && finding.what.contains(expected))
}

/// Returns the places that need attention.
fn open(imported: &Imported) -> Vec<String> {
    let open = imported.findings.iter().filter(|finding| finding.severity == Severity::Attention);
    open.map(|finding| finding.origin.to_string()).collect()
}

#[test]
fn settings_without_influence_on_mail_need_no_attention() {
    let result = imported(
        "biff = no\nsoft_bounce = no\nsmtpd_tls_loglevel = 1\nlog = x\nsyslog_name = $log",
        &[],
    );
    assert!(result.is_complete(), "{:#?}", result.findings);
    let noted: Vec<_> = result.findings.iter().map(|finding| finding.origin.to_string()).collect();
    assert_eq!(noted, ["main.cf", "main.cf:5", "main.cf:7", "main.cf:9", "master.cf"]);
}

#[test]
fn unknown_settings_are_reported_with_their_lines() {
    let master_cf = "smtp inet n - y - - smtpd\n  -o smtpd_command_filter=x\nsmtp unix - - y - - smtp\nrelay unix - - y - - smtp\n";
    let result = imported(
        "relayhots = x\nbody_checks = regexp:/b\ndefer_transports = smtp",
        &[("master.cf", master_cf)],
    );
    assert_eq!(open(&result), ["main.cf:5", "main.cf:6", "main.cf:7", "master.cf:2"]);
}

#[test]
#[ignore = "slow"]
fn soft_bounce_becomes_an_option() {
    for (value, expected) in [("yes", true), ("no", false)] {
        let result = complete(&format!("soft_bounce = {value}"), &[]);
        assert_eq!(configuration(&result).options().soft_bounce, expected);
    }
}

#[test]
fn soft_bounce_of_one_service_needs_attention() {
    let master_cf = "smtp inet n - y - - smtpd -o soft_bounce=yes\nsmtp unix - - y - - smtp\nrelay unix - - y - - smtp\n";
    assert_eq!(open(&imported("", &[("master.cf", master_cf)])), ["master.cf:1"]);
}

#[test]
#[ignore = "slow"]
fn mail_waits_for_what_is_not_understood() {
    for line in [
        "smtpd_sender_restrictions = reject_typo",
        "smtpd_sender_restrictions = check_sender_access ldap:/etc/postfix/senders.cf",
        "smtpd_sender_restrictions = $smtpd_sender_restrictions",
        "virtual_alias_maps = mysql:/etc/postfix/aliases.cf",
        "relay_recipient_maps = hash:/etc/postfix/absent",
        "mynetworks = !/etc/postfix/absent, 10.0.0.0/8",
        "content_filter = smtp:[127.0.0.1]:10024",
        "smtpd_sender_restrictions reject",
    ] {
        let result = imported(line, &[]);
        assert!(open(&result).contains(&"main.cf:5".to_owned()), "{line}: {:#?}", result.findings);
        assert!(text(&result, "policy.kdl").contains("check action=\"451 4.3.5"), "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn open_relays_are_closed() {
    let senders = [("senders", "a.example OK\n")];
    for (line, remedy) in [
        ("smtpd_relay_restrictions = permit", "acl \"relay_guard\""),
        (
            "smtpd_relay_restrictions = check_sender_access hash:/etc/postfix/senders, reject",
            "acl \"relay_guard\"",
        ),
        ("mynetworks = 0.0.0.0/0 10.0.0.0/8", "hosts \"mynetworks\" \"10.0.0.0/8\"  //"),
        ("relay_domains = static:all", "451 4.3.5"),
    ] {
        let result = imported(line, &senders);
        assert!(!result.is_complete(), "{line}");
        assert!(
            text(&result, "policy.kdl").contains(remedy),
            "{line}: {}",
            text(&result, "policy.kdl")
        );
    }
}

#[test]
#[ignore = "slow"]
fn bad_table_lines_are_reported_and_let_nothing_through() {
    let lines = "smtpd_sender_restrictions = hash:/etc/postfix/a, pcre:/etc/postfix/b\ntransport_maps = hash:/etc/postfix/t";
    let tables = [
        ("a", "x.example reject_typo\nlonely\ny.example OK\n.z.example REJECT\n"),
        ("b", "/^a@/ OK\n/^(.)\\1@/ REJECT\n"),
        ("t", "x.example smtp:[no..host\ny.example virtual:\n"),
    ];
    let result = imported(lines, &tables);
    assert_eq!(open(&result), ["a:1", "a:2", "b:2", "t:1", "t:2"], "{:#?}", result.findings);
    assert!(text(&result, "tables/a").contains("\n# .z.example REJECT\n"));
    assert!(text(&result, "patterns/b.pcre").contains("/^/    451 4.3.5"));
    assert_eq!(text(&result, "tables/t").matches("retry:4.3.5").count(), 2);
}

#[test]
fn local_delivery_is_reported() {
    let aliases =
        [("aliases", "root: anna\nrt: \"|/usr/bin/rt-mailgate --queue a\"\npostmaster: root\n")];
    let result = imported("mydestination = $myhostname", &aliases);
    assert_eq!(open(&result), ["aliases:1", "aliases:2", "main.cf"], "{:#?}", result.findings);
    assert!(text(&result, "tables/accounts").ends_with("anna  OK\n"));
}

#[test]
#[ignore = "slow"]
fn patterns_that_never_match_in_postfix_stop_no_mail() {
    let result = imported(
        "smtpd_sender_restrictions = regexp:/etc/postfix/a",
        &[("a", "/^\\d+@/ REJECT\n")],
    );
    assert_eq!(open(&result), ["a:1"]);
    assert!(!text(&result, "patterns/a.regexp").contains("451"));
}

#[test]
#[ignore = "slow"]
fn passwords_stay_out_of_the_policy() {
    for maps in ["hash:/etc/postfix/sasl_passwd", "static:relay:secret"] {
        let lines = format!(
            "relayhost = [out.example]:587\nsmtp_sasl_auth_enable = yes\nsmtp_sasl_password_maps = {maps}"
        );
        let result = imported(&lines, &[("sasl_passwd", "[out.example]:587 relay:secret\n")]);
        assert!(
            text(&result, "policy.kdl").contains("auth-credentials-file=\"/node/sasl_passwd\"")
        );
        assert!(result.files.keys().all(|path| !text(&result, path).contains("secret")));
        assert!(result.node_files["sasl_passwd"].ends_with(b" relay:secret\n"));
        assert!(result.is_complete(), "{:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn services_become_personalities() {
    let master_cf = "\
smtp inet n - y - 1 postscreen
smtpd pass - - y - - smtpd
submission inet n - y - - smtpd -o smtpd_tls_security_level=encrypt -o smtpd_sasl_auth_enable=yes
  -o smtpd_sender_restrictions=reject_sender_login_mismatch -o message_size_limit=0
smtps inet n - y - - smtpd -o smtpd_tls_wrappermode=yes -o smtpd_sasl_auth_enable=yes
127.0.0.1:10025 inet n - y - - smtpd -o mynetworks=127.0.0.0/8 -o receive_override_options=no_milters
smtp unix - - y - - smtp
relay unix - - y - - smtp -o smtp_tls_security_level=secure -o smtp_tls_wrappermode=yes
";
    let lines = "\
smtpd_sasl_type = dovecot
smtpd_sasl_path = inet:imap.a.example:12345
smtpd_sender_login_maps = inline:{ a@a.example=anna }
smtpd_milters = inet:dkim.a.example:8891, { unix:/run/spam.sock, default_action=accept }
postscreen_dnsbl_sites = bl.example=127.0.0.[2..3]*2 wl.example*-1
postscreen_dnsbl_action = enforce
smtpd_client_message_rate_limit = 100
smtpd_discard_ehlo_keywords = silent-discard, dsn
smtpd_discard_ehlo_keyword_address_maps = cidr:{ {192.0.2.1 chunking}, {192.0.2.0/24 starttls} }
smtpd_recipient_restrictions = check_policy_service inet:127.0.0.1:10023, warn_if_reject reject_unlisted_recipient,
  reject_unverified_recipient, reject_unlisted_sender, sleep 1
always_add_missing_headers = yes
smtp_tls_CApath = /etc/ssl/certs
relay_destination_rate_delay = 2s";
    let result = imported(lines, &[("master.cf", master_cf)]);
    assert!(result.is_complete(), "{:#?}", result.findings);
    let policy = text(&result, "policy.kdl");
    for expected in [
        "personality \"port_10025\" ports=10025",
        "service=\"submissions\"",
        "dovecot_auth \"imap.a.example:12345\"",
        "dnslists=\"bl.example=127.0.0.[2..3]*2 wl.example*-1\" threshold=1",
        "server=\"/run/spam.sock\" unavailable=\"accept\"",
        "hosts=\"!192.0.2.1 192.0.2.0/24\"",
        "rate=\"1/2s\"",
    ] {
        assert!(policy.contains(expected), "{expected} is not in {policy}");
    }
}

#[test]
#[ignore = "slow"]
fn repairs_and_strictness_follow_the_parameters() {
    let logins = "smtpd_sasl_auth_enable = yes\nsmtpd_sasl_type = dovecot\nsmtpd_sasl_path = inet:a.example:1";
    for (lines, statement, is_present) in [
        ("", r#"drop_headers "bcc content-length resent-bcc return-path""#, true),
        ("message_drop_headers = return-path", r#"submission_drop_headers """#, true),
        ("", r#"long-lines="fold""#, true),
        ("smtp_line_length_limit = 0", "long-lines", false),
        ("smtpd_forbid_bare_newline = normalize", "about=", false),
        ("smtpd_forbid_bare_newline = reject", r#""!+mynetworks" control="strict""#, true),
        ("smtpd_helo_required = yes", r#"about="helo""#, true),
        ("smtpd_data_restrictions = reject_unauth_pipelining", r#"about="sync""#, true),
        ("smtpd_data_restrictions = warn_if_reject reject_unauth_pipelining", "about=", false),
        (logins, r#"auth_plaintext_hosts "+mynetworks""#, true),
        (&format!("{logins}\nsmtpd_tls_auth_only = yes"), "auth_plaintext_hosts", false),
    ] {
        let result = imported(lines, &[]);
        assert!(result.is_complete(), "{lines}: {:#?}", result.findings);
        assert_eq!(text(&result, "policy.kdl").contains(statement), is_present, "{lines}");
    }
}
