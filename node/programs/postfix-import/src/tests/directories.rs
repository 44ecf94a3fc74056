//! Tests of what the report says about live tables.

use super::*;

const BY_ADDRESS: &str = "dbpath = /srv/mail.db\nquery = SELECT v FROM t WHERE k = '%s'";
const BY_DOMAIN: &str = "dbpath = /srv/mail.db\nquery = SELECT v FROM t WHERE k = '%d'";
const QUERIES: [(&str, &str); 2] = [("address.cf", BY_ADDRESS), ("domain.cf", BY_DOMAIN)];

#[test]
#[ignore = "slow"]
fn copy_is_refreshed_only_where_a_miss_can_make_mail_fail() {
    let logins = "smtpd_sasl_auth_enable = yes\nsmtpd_sender_restrictions = reject_sender_login_mismatch\n\
                  smtpd_sender_login_maps =";
    for (start, expected) in [
        ("relay_domains =", true),
        ("relay_recipient_maps =", true),
        ("virtual_alias_maps =", true),
        (logins, true),
        ("transport_maps =", true),
        ("sender_dependent_default_transport_maps =", false),
        ("sender_bcc_maps =", false),
        ("smtpd_sender_restrictions = check_sender_access", false),
    ] {
        let result = imported(&format!("{start} sqlite:/etc/postfix/address.cf"), &QUERIES);
        let table = text(&result, "tables/address");
        assert_eq!(table.contains("#| refresh_on_miss = true\n"), expected, "{start}: {table}");
    }
}

#[test]
#[ignore = "slow"]
fn query_for_whole_domains_is_translated_only_where_a_catch_all_can_replace_it() {
    for (line, expected) in [
        ("virtual_alias_maps = sqlite:/address.cf sqlite:/domain.cf", "are tried last"),
        ("virtual_alias_maps = sqlite:/domain.cf sqlite:/address.cf", "hides the tables after it"),
        ("relay_recipient_maps = sqlite:/domain.cf sqlite:/address.cf", "of tables/domain "),
        ("smtpd_sender_restrictions = check_sender_access sqlite:/domain.cf", "has no key for"),
    ] {
        let result = imported(line, &QUERIES);
        assert!(text(&result, REPORT).contains(expected), "{line}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn finding_for_a_copy_names_its_parameter_and_its_pitfalls() {
    let files = [("t.cf", "password = x\nquery = SELECT v FROM t WHERE k = '%s'")];
    for (parameter, expected) in [
        ("virtual_alias_maps", "virtual_alias_maps: pgsql:/t.cf becomes a copy"),
        ("virtual_alias_maps", "has a catch-all"),
        ("transport_maps", "`virtual` and `dovecot` are not translated"),
        ("relay_domains", "a backslash before each"),
    ] {
        let result = imported(&format!("{parameter} = pgsql:/t.cf"), &files);
        assert!(text(&result, REPORT).contains(expected), "{parameter}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn each_kind_of_filter_gets_its_own_advice() {
    for (settings, expected) in [
        ("query_filter = (proxyAddresses=*smtp:%s*)", "only whole addresses"),
        ("query_filter = (proxyAddresses=*%s)", "Write (proxyAddresses=smtp:%s)"),
        ("query_filter = (mail=*%s)", "pcre:FILE"),
        ("query_filter = (uid=%u)", "list your domains"),
        ("search_base = o=%d,dc=example", "scope = sub"),
        ("special_result_attribute = member", "expands these groups"),
        // The second search would return `mail` for entries that the first must not find.
        ("query_filter = (|(&(l=a)(mail=%s))(cn=%s))\nresult_attribute = mail", "prints all keys"),
    ] {
        let result = imported("virtual_alias_maps = ldap:/people.cf", &[("people.cf", settings)]);
        assert!(text(&result, REPORT).contains(expected), "{settings}: {:#?}", result.findings);
    }
}

#[test]
#[ignore = "slow"]
fn resolver_for_mta_sts_is_left_out_if_the_built_in_one_applies() {
    let resolver = "smtp_tls_policy_maps = socketmap:inet:127.0.0.1:8461:postfix";
    assert!(mentions(&complete(resolver, &[]), "main.cf:5", "MTA-STS"));

    let without_tls = format!("{resolver}\nsmtp_tls_security_level = none");
    for lines in [&without_tls, "smtp_tls_policy_maps = socketmap:inet:127.0.0.1:9000:levels"] {
        let result = imported(lines, &[]);
        assert_eq!(open(&result), ["main.cf:5"], "{lines}");
        assert!(text(&result, REPORT).contains("built in"), "{lines}");
    }
}

#[test]
#[ignore = "slow"]
fn report_for_a_mailbox_server_begins_with_the_guide() {
    let result = imported("virtual_mailbox_maps = sqlite:/address.cf", &QUERIES);
    let (start, _) = text(&result, REPORT).split_once("## Needs attention").unwrap();
    assert!(start.contains("In front of a mailbox server"), "{start}");
    assert_eq!(
        imported("relay_recipient_maps = sqlite:/address.cf", &QUERIES).recommendation,
        None
    );
}
