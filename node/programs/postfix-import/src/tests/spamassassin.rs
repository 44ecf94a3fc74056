//! Tests of a content filter that pipes mail through `spamc`.

use super::{Imported, imported, mentions, open, passes, text};

const SERVICES: &str = "\
smtp inet n - y - - smtpd -o content_filter=spam:dummy
submission inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
spam unix - n n - - pipe flags=R user=debian-spamd argv=";

const SENDMAIL: &str = "/usr/sbin/sendmail -oi -f ${sender} ${recipient}";

fn with_command(command: &str, lines: &str) -> Imported {
    let master_cf = format!("{SERVICES}{command}\n");
    imported(lines, &[("master.cf", &master_cf), ("h", "/^X-Spam-Level: \\*{15}/ DISCARD\n")])
}

fn with_options(options: &str, lines: &str) -> Imported {
    with_command(&format!("/usr/bin/spamc {options} -e {SENDMAIL}"), lines)
}

#[test]
fn only_the_filtered_service_calls_spamd() {
    let result = with_options("-f", "");
    assert!(result.is_complete(), "{:#?}", result.findings);
    let (submit, mx) = text(&result, "policy.kdl").split_once("acl \"mx\"").unwrap();
    assert!(mx.contains("passes=\"spamassassin\"") && mx.contains("X-Spam-Flag: YES"), "{mx}");
    assert!(!submit.contains("passes="), "{submit}");
    passes(&result, r#"test "t" to="anna@a.example" { accept }"#);
}

#[test]
fn nodes_need_spamd() {
    let needs = with_options("", "").needs;
    assert!(needs.iter().any(|need| need.contains("spamd at 127.0.0.1:783")), "{needs:?}");
}

#[test]
#[ignore = "slow"]
fn options_of_spamc_become_options_of_the_filter() {
    for (options, expected) in [
        ("-d a.example,::1 -p1783", r#"server="a.example:1783 [::1]:1783""#),
        ("--socket=/run/spamd.sock -u spamd", r#"server="/run/spamd.sock""#),
        ("--max-size 2000000", r#"max-size="2000000""#),
        ("-t 600", r#"timeout="2m""#),
        ("-x", r#"unavailable="defer""#),
    ] {
        let result = with_options(options, "");
        assert!(result.is_complete(), "{options}: {:#?}", result.findings);
        assert!(text(&result, "policy.kdl").contains(expected), "{options}");
    }
}

#[test]
fn aliases_may_apply_only_after_the_filter() {
    let services = SERVICES.replace("dummy", " -o receive_override_options=no_address_mappings");
    let master_cf = format!("{services}/usr/bin/spamc -e {SENDMAIL}\n");
    assert!(imported("", &[("master.cf", &master_cf)]).is_complete());
}

#[test]
#[ignore = "slow"]
fn what_spamd_cannot_do_needs_attention() {
    for (options, lines, place, expected) in [
        ("-u ${user}", "", "master.cf:5", "preferences"),
        ("--ssl", "", "master.cf:5", "--ssl"),
        ("-p many", "", "master.cf:5", "-p many"),
        ("", "header_checks = pcre:/etc/postfix/h", "main.cf:5", "marks of SpamAssassin"),
        ("", "non_smtpd_milters = inet:m.example:1", "main.cf:5", "no longer see"),
    ] {
        let result = with_options(options, lines);
        assert_eq!(open(&result), [place], "{options} {lines}");
        assert!(mentions(&result, place, expected), "{:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn other_programs_are_not_taken_for_spamassassin() {
    for command in [
        "/usr/local/bin/spamfilter.sh -oi -f ${sender} ${recipient}",
        "/usr/bin/spamc -e /usr/lib/dovecot/deliver -f ${sender} -d ${recipient}",
        "/usr/bin/spamc -e /usr/sbin/sendmail -f ${sender} archive@a.example",
        "/usr/bin/spamc -u",
    ] {
        let result = with_command(command, "");
        assert!(text(&result, "policy.kdl").contains("451 4.3.5"), "{command}");
    }
}

fn with_check(parameter: &str, rule: &str) -> Imported {
    let master_cf = format!("{SERVICES}/usr/bin/spamc -f -e {SENDMAIL}\n");
    let lines = format!("{parameter} = pcre:/etc/postfix/h");
    imported(&lines, &[("master.cf", &master_cf), ("h", &format!("{rule}\n"))])
}

#[test]
#[ignore = "slow"]
fn checks_that_match_a_lost_mark_need_attention() {
    for (parameter, rule) in [
        ("smtp_header_checks", "/^X-Spam-Status: Yes/ PREPEND X-Junk: 1"),
        ("header_checks", "/^X-(Spam|Bogosity)-Flag: YES/ HOLD"),
        ("header_checks", "/^X.Spam.Flag: YES/ HOLD\n/./ WARN"),
        ("header_checks", "/score=2[0-9]/ DISCARD"),
        ("header_checks", "/^X-Spam-Status:.*URIBL_BLACK/ HOLD"),
        ("header_checks", r"/^Subject: \[SPAM\]/ HOLD"),
    ] {
        let result = with_check(parameter, rule);
        assert_eq!(open(&result), ["main.cf:5"], "{rule}");
        assert!(mentions(&result, "main.cf:5", "marks of SpamAssassin"), "{rule}");
    }
}

#[test]
#[ignore = "slow"]
fn checks_that_need_no_lost_mark_are_complete() {
    for (parameter, rule) in [
        ("header_checks", "/./ WARN"),
        ("header_checks", "/^Subject:/ WARN"),
        ("header_checks", "/^X-Spamd-Result:/ HOLD"),
        ("smtp_header_checks", "/^X-Spam-Flag: YES/ PREPEND X-Junk: 1"),
    ] {
        let result = with_check(parameter, rule);
        assert!(result.is_complete(), "{rule}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn filter_that_skips_spamassassin_needs_attention() {
    let back = "127.0.0.1:10025 inet n - y - - smtpd -o smtpd_sender_restrictions=";
    let master_cf = format!("{SERVICES}/usr/bin/spamc -e {SENDMAIL}\n{back}\n");
    let lines = "smtpd_sender_restrictions = check_sender_access hash:/etc/postfix/s";
    let table = "b.example FILTER smtp:[127.0.0.1]:10025\n";
    assert_eq!(open(&imported(lines, &[("master.cf", &master_cf), ("s", table)])), ["s:1"]);
}
