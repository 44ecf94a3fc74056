//! Tests that the owner of an imported policy can maintain it.

use super::{Imported, REPORT, complete, text};

/// Debian's `main.cf`, with the lines that providers ask for.
const SMARTHOST: &str = "\
smtpd_tls_cert_file = /etc/ssl/certs/ssl-cert-snakeoil.pem
smtpd_relay_restrictions = permit_mynetworks permit_sasl_authenticated defer_unauth_destination
alias_maps = hash:/etc/aliases
mydestination = $myhostname, localhost.a.example, , localhost
relay_domains =
recipient_delimiter = +
mynetworks = 127.0.0.0/8 [::ffff:127.0.0.0]/104 [::1]/128 10.1.0.0/16
relayhost = [smtp.provider.example]:587
smtp_tls_security_level = encrypt
smtp_sasl_auth_enable = yes
smtp_sasl_password_maps = static:relay:secret";

fn tables(result: &Imported) -> Vec<&str> {
    result.files.keys().filter_map(|path| path.strip_prefix("tables/")).collect()
}

#[test]
fn plain_smarthost_has_at_most_60_lines() {
    let result = complete(SMARTHOST, &[("aliases", "postmaster: root\n")]);
    let policy = text(&result, "policy.kdl");
    assert!(policy.lines().count() <= 60, "{} lines:\n{policy}", policy.lines().count());
}

#[test]
#[ignore = "slow"]
fn report_ends_with_the_needs_of_the_nodes() {
    let lines = format!("{SMARTHOST}\nsmtpd_milters = inet:localhost:8891");
    let result = complete(&lines, &[("aliases", "")]);
    let (_, list) = text(&result, REPORT).split_once("## What each node needs\n\n").unwrap();
    let expected =
        ["certificate for mx.a.example", "ports: 25", "/node/sasl_passwd", "localhost:8891"];
    assert_eq!(list.lines().count(), expected.len(), "{list}");
    assert!(list.lines().zip(expected).all(|(line, need)| line.contains(need)), "{list}");
}

#[test]
#[ignore = "slow"]
fn one_source_stays_one_file() {
    for (first, second, entry) in [
        ("relay_domains =", "transport_maps =", "b.example  smtp:[gw.example]"),
        (
            "mydestination = x.example\nalias_maps =\ntransport_maps =",
            "relay_recipient_maps =",
            "b@x.example  :",
        ),
        (
            "relay_recipient_maps =",
            "smtpd_recipient_restrictions = check_recipient_access",
            "b@a.example  REJECT",
        ),
        ("mynetworks =", "smtpd_client_restrictions = check_client_access", "192.0.2.1  HOLD"),
        ("canonical_maps =", "virtual_alias_maps =", "b@a.example  c@b.example"),
    ] {
        let lines =
            format!("{first} hash:/etc/postfix/t\n{second} proxy:btree:$config_directory/t");
        let result = complete(&lines, &[("t", entry)]);
        assert_eq!(tables(&result), ["t"], "{lines}");
        assert!(text(&result, "tables/t").contains(entry), "{lines}");
    }
}

#[test]
fn source_with_two_meanings_is_reported() {
    // Only the access table takes this key for a network.
    let lines = "mynetworks = hash:/etc/postfix/t\nsmtpd_client_restrictions = check_client_access hash:/etc/postfix/t";
    let result = complete(lines, &[("t", "192.0.2 OK\n")]);
    assert_eq!(tables(&result), ["t", "t_2"]);
    assert!(text(&result, REPORT).contains("both tables/t and tables/t_2"));
}

#[test]
#[ignore = "slow"]
fn set_of_tables_is_named_once() {
    let lines = "mydestination = $myhostname\nalias_maps =\ntransport_maps = hash:/etc/postfix/one, hash:/etc/postfix/two";
    let result = complete(lines, &[("one", ""), ("two", "")]);
    let policy = text(&result, "policy.kdl");
    assert_eq!(policy.matches("\"two\"").count(), 1, "{policy}");
    assert_eq!(policy.matches("tables=\"+transport_maps\"").count(), 3, "{policy}");
}
