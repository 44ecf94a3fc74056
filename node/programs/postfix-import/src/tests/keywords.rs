//! Keywords whose case Postfix ignores.

use super::{imported, mentions, text};

/// Asserts that `start`, followed by a keyword in any case, gives one policy that has `expected`.
#[track_caller]
fn assert_ignores_case(start: &str, keyword: &str, files: &[(&str, &str)], expected: &str) {
    let mixed = imported(&format!("{start}{keyword}"), files);
    let lower = imported(&format!("{start}{}", keyword.to_ascii_lowercase()), files);

    let policy = text(&mixed, "policy.kdl");
    assert!(policy.contains(expected), "{policy}");
    assert_eq!(policy, text(&lower, "policy.kdl"));
}

#[test]
fn mandatory_tls_is_kept_in_any_case() {
    assert_ignores_case("smtpd_tls_security_level = ", "Encrypt", &[], "Must issue a STARTTLS");
}

#[test]
fn default_action_of_a_milter_is_kept_in_any_case() {
    let start = "smtpd_milters = inet:localhost:8891\nmilter_default_action = ";
    assert_ignores_case(start, "Quarantine", &[], r#"unavailable="hold""#);
}

#[test]
fn default_action_reject_is_reported_in_any_case() {
    for (lines, is_reported) in [
        ("smtpd_milters = inet:localhost:8891\nmilter_default_action = Reject", true),
        ("smtpd_milters = { inet:localhost:8891, default_action=reject }", true),
        ("smtpd_milters = inet:localhost:8891", false),
    ] {
        let result = imported(lines, &[]);
        assert_eq!(mentions(&result, "main.cf:5", "becomes a deferral"), is_reported, "{lines}");
    }
}

#[test]
fn action_of_postscreen_is_kept_in_any_case() {
    let master_cf = "smtp inet n - y - 1 postscreen\nsmtpd pass - - y - - smtpd\n\
                     smtp unix - - y - - smtp\nrelay unix - - y - - smtp\n";
    let start = "postscreen_dnsbl_sites = list.example\npostscreen_dnsbl_action = ";
    assert_ignores_case(start, "Enforce", &[("master.cf", master_cf)], "list.example");
}
