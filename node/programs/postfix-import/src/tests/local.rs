//! Tests the translation of the local delivery agent. The expected results are those of Postfix 3.7.

use futures::executor::block_on;
use ppsw_policy::{
    Configuration,
    dns::FixedDns,
    route::{MessageContext, RouteResult, route},
};

use super::{Imported, REPORT, complete, imported, imported_with, mentions, open, text};

const LOCAL: &str = "mydestination = $myhostname\nrecipient_delimiter = +\nrelayhost = [192.0.2.1]";
const STOCK: (&str, &str) = ("aliases", "# See man 5 aliases for format\npostmaster:    root\n");

/// Returns the address that gets the mail for a local part, or what happens instead.
fn end(result: &Imported, local_part: &str) -> String {
    let mut files = result.files.clone();
    files.remove(REPORT);
    let configuration = Configuration::from_files(&files).unwrap();
    let address = format!("{local_part}@mx.a.example");
    let context = MessageContext::default();
    let targets = block_on(route(configuration.routes(), &FixedDns::default(), &context, &address));
    match &targets[0].result {
        RouteResult::Deliver(to) if to.transport == "discard" => "discarded".to_owned(),
        RouteResult::Deliver(_) => targets[0].address.clone(),
        RouteResult::Fail(_) => "fails".to_owned(),
        _ => "waits".to_owned(),
    }
}

#[test]
#[ignore = "slow"]
fn stock_aliases_need_no_attention_without_mailboxes() {
    let result = complete(LOCAL, &[STOCK]);
    assert_eq!(end(&result, "postmaster"), "fails");
    assert!(result.needs.iter().any(|need| need.starts_with("An alias for root")));
    // Here, the mailbox of root gets the mail of a whole domain.
    let lines = format!("{LOCAL}\nvirtual_alias_maps = inline:{{@b.example=root}}");
    assert_eq!(open(&imported_with(&lines, &[STOCK], true)), ["main.cf:8"]);
}

#[test]
fn discarded_postmaster_is_reported() {
    let root = ("aliases", "root: anna@b.example\n");
    let is_reported = |lines: &str, aliases| {
        let result = complete(&format!("{LOCAL}\n{lines}"), &[aliases]);
        mentions(&result, "main.cf", "postmaster@mx.a.example is discarded")
    };
    assert!(is_reported("", root));
    assert!(is_reported("always_bcc = archive@b.example", root));
    assert!(!is_reported("", ("aliases", "postmaster: anna@b.example\n")));
    assert!(!is_reported("virtual_alias_maps = inline:{postmaster=anna@b.example}", root));
}

#[test]
#[ignore = "slow"]
fn discarded_postmaster_is_reported_for_files_tables_and_patterns() {
    for (spec, content, expected) in [
        ("/etc/postfix/own", "c.example\n", "postmaster@c.example is discarded"),
        ("hash:/etc/postfix/own", "c.example OK\n", "postmaster@c.example is discarded"),
        ("regexp:/etc/postfix/own", "/^c\\.example$/ OK\n", "in each domain of patterns/own"),
    ] {
        let lines = format!("mydestination = {spec}\nrelayhost = [192.0.2.1]");
        let result = complete(&lines, &[("own", content), ("aliases", "")]);
        assert!(mentions(&result, "main.cf", expected), "{spec}: {:#?}", result.findings);
        assert!(!text(&result, "policy.kdl").contains("unlisted.invalid"));

        let aliases = ("aliases", "postmaster: anna@b.example\n");
        let result = complete(&lines, &[("own", content), aliases]);
        assert!(!mentions(&result, "main.cf", "is discarded"), "{spec}: {:#?}", result.findings);
    }
}

#[test]
fn local_targets_have_no_virtual_aliases() {
    let lines = format!("{LOCAL}\nvirtual_alias_maps = inline:{{root=virtual@b.example}}");
    let result = complete(&lines, &[("aliases", "postmaster: root\nroot: local@b.example\n")]);
    assert_eq!(end(&result, "postmaster"), "local@b.example");
    assert_eq!(end(&result, "root"), "virtual@b.example");
}

#[test]
#[ignore = "slow"]
fn luser_relay_gets_all_mail_without_an_alias() {
    for (value, local_part, expected) in [
        ("$user@b.example", "postmaster", "postmaster@b.example"),
        ("$user@b.example", "double-bounce", "discarded"),
        ("$user@b.example", "Anna+Shop", "anna@b.example"),
        ("${local}@b.example", "anna+shop", "anna+shop@b.example"),
        ("$(mailbox)@x.$domain", "anna", "anna@x.mx.a.example"),
        ("nobody", "anna", "fails"),
    ] {
        let lines = format!("{LOCAL}\nlocal_recipient_maps =\nluser_relay = {value}");
        assert_eq!(end(&complete(&lines, &[("aliases", "")]), local_part), expected, "{value}");
    }
    for value in [
        "$user@$mydomain",
        "@b.example",
        "a@b.example, c@b.example",
        "a$recipient_delimiter@b.example",
    ] {
        let result =
            imported_with(&format!("{LOCAL}\nluser_relay = {value}"), &[("aliases", "")], true);
        assert_eq!(open(&result), ["main.cf:8"], "{value}");
    }
}

#[test]
#[ignore = "slow"]
fn names_of_roles_keep_their_hyphens() {
    let lines = LOCAL.replace("= +", "= -") + "\nlocal_recipient_maps =";
    let result = complete(&format!("{lines}\nluser_relay = $user@b.example"), &[STOCK]);
    for name in ["staff-request", "owner-staff", "mailer-daemon"] {
        assert_eq!(end(&result, name), format!("{name}@b.example"));
    }
    assert_eq!(end(&result, "anna-shop"), "anna@b.example");
    assert!(result.needs.iter().any(|need| need.starts_with("An alias for root")));
    assert_eq!(end(&complete(&lines, &[("aliases", "")]), "mailer-daemon"), "discarded");
}

#[test]
#[ignore = "slow"]
fn mailboxes_that_may_exist_need_attention() {
    let files = [("aliases", ""), ("users", "anna OK\n")];
    for more in [
        "local_recipient_maps =\nfallback_transport = lmtp:inet:store.a.example",
        "local_recipient_maps = hash:/etc/postfix/users",
    ] {
        let lines = format!("{LOCAL}\n{more}");
        assert_eq!(open(&imported(&lines, &files)), ["main.cf:8"], "{more}");
        complete(&lines, &files);
    }
}

#[test]
fn patterns_for_local_parts_need_attention() {
    let lines = format!("{LOCAL}\nalias_maps = regexp:/etc/postfix/names");
    let result = imported_with(&lines, &[("names", "/^anna$/ a@b.example\n")], true);
    assert_eq!(open(&result), ["main.cf:8"]);
    assert_eq!(end(&result, "anna"), "waits");
}

#[test]
fn aliases_with_a_domain_are_never_found() {
    let result = complete(LOCAL, &[("aliases", "anna@mx.a.example: a@b.example\n")]);
    assert_eq!(end(&result, "anna"), "fails");
}

#[test]
#[ignore = "slow"]
fn own_clients_may_send_as_unix_accounts() {
    let lines = format!("{LOCAL}\nsmtpd_reject_unlisted_sender = yes");
    let exception = r#"deny acl="!unix_sender" verify="!sender""#;
    assert!(text(&complete(&lines, &[STOCK]), "policy.kdl").contains(exception));
    let lines = format!("{lines}\nlocal_recipient_maps = $alias_maps");
    assert!(!text(&complete(&lines, &[STOCK]), "policy.kdl").contains("unix_sender"));
}
