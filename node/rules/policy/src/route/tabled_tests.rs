//! Tests the routers and rewriting rules that stand for the tables of Postfix.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::SenderKind;

use super::{MessageContext, Protocol, RouteResult, Target, Tls, Verified, explain, route, verify};
use crate::{AddressPlace, Configuration, dns::FixedDns, faults_of};

const POLICY: &str = r#"
qualify_domain "org.example"
recipient_delimiter "+"
local_domains "mx.org.example"
rewrite {
    map "canonical" flags="E"
    masquerade "!lab.org.example org.example" except="root" flags="F"
}
routers {
    bcc "archive" to="{search:address:bcc:{sender}}"
    aliases "plain" domains="plain.example" tables="virtual" keep-suffix=#false verify-targets=#false
    aliases "virtual" domains="!plain.example" tables="virtual patterns/virtual.regexp"
    relocated "moved" tables="relocated"
    fail "unknown" domains="org.example" message="User unknown"
    discard "sink" domains="sink.example"
    nexthop "direct" domains="*.direct.example" transport="smtp" tls-tables="tls" verify-targets=#false
    nexthop "out" transport="smtp" tables="transport" relayhost="[relay.example]:587" tls-tables="tls" \
        sender-relayhosts="relays" sender-transports="transports" host-find-failed="fail"
}
transports {
    smtp "smtp"
    smtp "slow" port=26
    lmtp "store" hosts="gw.example"
}
"#;

const TABLES: [(&str, &str); 9] = [
    (
        "tables/virtual",
        "org.example anything (a mark)\nanna@org.example anna@home.example\n\
         board@org.example anna  Ben@home.example,\n  Carl C <carl@home.example>\n\
         root anna\n@old.example @org.example\n@all.example anna\nclosed@all.example :fail: Closed\n\
         self@home.example self@home.example, anna\nold@all.example old@home.example\n\
         a@plain.example a@home.example\nb@plain.example nobody@org.example\n",
    ),
    ("patterns/virtual.regexp", "/bug-(.*)@org\\.example$/ help+${1}@home.example\n"),
    ("tables/relocated", "dora@org.example dora@far.example\n"),
    ("tables/bcc", "@billing.example archive@home.example\nboss@x.example nobody@org.example\n"),
    (
        "tables/transport",
        "mx.example slow:\nvip@mx.example smtp:[gw.example]:2525\n.mx.example :[gw.example]\n\
         kept.mx.example :\nvia.example smtp:mx.example:27, [none.example], [192.0.2.9]\n\
         store.example store:\nnull.example discard:silently\nerror.example error:5.1.2 Gone\n\
         retry.example retry:\nbroken.example smtp:[none.example]\nnone.example smtp:\n",
    ),
    ("tables/relays", "@news.example [gw.example]\nboss@news.example DUNNO\n<> [192.0.2.9]\n"),
    ("tables/transports", "@bulk.example slow\n"),
    ("tables/tls", "[relay.example]:587 secure\n.direct.example encrypt\n[gw.example] none\n"),
    ("tables/canonical", "old@home.example mid@home.example\nmid@home.example @pc.org.example\n"),
];

fn files(changed: &[(&str, &str)]) -> BTreeMap<String, Vec<u8>> {
    let all = TABLES.iter().chain(&[("policy.kdl", POLICY)]).chain(changed);
    all.map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec())).collect()
}

fn configuration() -> Arc<Configuration> {
    Configuration::from_files(&files(&[])).unwrap_or_else(|errors| panic!("{errors:?}"))
}

fn dns() -> FixedDns {
    let hosts = ["relay.example", "gw.example", "in.mx.example", "a.direct.example"];
    let dns = FixedDns::default().with_mx("mx.example", 10, "in.mx.example");
    hosts.iter().fold(dns, |dns, host| dns.with_address(host, [192, 0, 2, 1].into()))
}

async fn targets(sender: &str, address: &str) -> Vec<Target> {
    let context = MessageContext { sender, ..MessageContext::default() };
    route(configuration().routes(), &dns(), &context, address).await
}

#[tokio::test]
async fn aliases_work_like_virtual_maps() {
    for (address, expected) in [
        ("Anna+Shop@org.example", "anna+Shop@home.example"),
        ("board+x@org.example", "Ben+x@home.example carl+x@home.example anna+x@home.example"),
        ("root@mx.org.example", "anna@home.example"),
        ("root@home.example", "root@home.example"),
        ("anna+x@old.example", "anna+x@home.example"),
        ("any+x@all.example", "anna@home.example"),
        ("self+x@home.example", "self+x@home.example anna+x@home.example"),
        ("bug-12@org.example", "help+12@home.example"),
        ("a+x@plain.example", "a@home.example"),
        // The result of an alias is not rewritten.
        ("old@all.example", "old@home.example"),
        ("closed@all.example", "Closed"),
        ("nobody@old.example", "User unknown"),
        ("dora+x@org.example", "User has moved to dora@far.example"),
        // A capture cannot add a recipient.
        (r#""bug-1 v@far.example, x"@org.example"#, r#""help+1 v@far.example, x"@home.example"#),
    ] {
        let found = targets("s@x.example", address).await;
        let shown = found.iter().map(|target| match &target.result {
            RouteResult::Fail(why) => why.trim_start_matches("5.1.6 "),
            _ => &*target.address,
        });
        assert_eq!(shown.collect::<Vec<_>>().join(" "), expected, "{address}");
    }
}

#[tokio::test]
async fn next_hops_work_like_transport_maps() {
    for (sender, address, expected) in [
        ("s@x", "u@far.example", "smtp Verify relay.example:587"),
        ("s@x", "u@mx.example", "slow May in.mx.example:26"),
        ("s@x", "vip+x@mx.example", "smtp May gw.example:2525"),
        ("s@x", "u@a.b.mx.example", "smtp Never gw.example:25"),
        ("s@x", "u@kept.mx.example", "smtp Verify relay.example:587"),
        ("s@x", "u@via.example", "smtp May in.mx.example:27 192.0.2.9:25"),
        ("s@x", "u@store.example", "store May gw.example:24"),
        ("s@x", "u@a.direct.example", "smtp Must a.direct.example:25"),
        ("s@x", "u@null.example", "discard May"),
        ("s@x", "u@sink.example", "discard May"),
        ("s@x", "u@error.example", "fails 5.1.2"),
        ("s@x", "u@retry.example", "waits 4.0.0"),
        ("s@x", "u@broken.example", "fails 5.4.4"),
        ("s@x", "u@none.example", "fails 5.1.2"),
        ("s@news.example", "u@far.example", "smtp Never gw.example:25"),
        ("s@news.example", "u@mx.example", "slow May in.mx.example:26"),
        ("boss@news.example", "u@far.example", "smtp Verify relay.example:587"),
        ("s@bulk.example", "u@far.example", "slow Verify relay.example:587"),
        ("", "u@far.example", "smtp May 192.0.2.9:25"),
    ] {
        let [target] = &*targets(sender, address).await else { panic!("{address}") };
        let shown = match &target.result {
            RouteResult::Deliver(to) => {
                assert_eq!(to.protocol == Protocol::Discard, to.transport == "discard");
                let hosts = to.hosts.iter().map(|host| format!(" {}:{}", host.name, host.port));
                format!("{} {:?}{}", to.transport, to.tls, hosts.collect::<String>())
            }
            RouteResult::Fail(_) => format!("fails {}", target.status.unwrap()),
            _ => format!("waits {}", target.status.unwrap()),
        };
        assert_eq!(shown, expected, "<{sender}> {address}");
    }
}

#[tokio::test]
async fn missing_relay_host_defers_and_a_table_cannot_expose_a_password() {
    let context = MessageContext { sender: "s@x", ..MessageContext::default() };
    let found =
        route(configuration().routes(), &FixedDns::default(), &context, "u@far.example").await;
    assert!(matches!(found[0].result, RouteResult::Defer(_)), "{found:?}");
    let login = r#"smtp "smtp" tls="must" auth="plain" auth-user="u" auth-password-file="/p""#;
    let policy = POLICY.replace(r#"smtp "smtp""#, login);
    let configuration = Configuration::from_files(&files(&[("policy.kdl", &policy)])).unwrap();
    let found = route(configuration.routes(), &dns(), &context, "u@a.mx.example").await;
    assert!(
        matches!(&found[0].result, RouteResult::Deliver(to) if to.tls == Tls::Must),
        "{found:?}"
    );
}

#[tokio::test]
async fn blind_copies_are_made_once_and_stay_blind() {
    let shown = |targets: Vec<Target>| -> Vec<(String, bool)> {
        targets.iter().map(|target| (target.key(), target.is_blind)).collect()
    };
    let copy = |address: &str| (format!("{address} via archive"), true);
    assert_eq!(
        shown(targets("s@billing.example", "root@org.example").await),
        [copy("archive@home.example"), ("anna@home.example".to_owned(), false)]
    );
    assert_eq!(
        shown(targets("s@billing.example", "archive@home.example").await),
        [("archive@home.example".to_owned(), false), copy("archive@home.example")]
    );
    assert!(
        shown(targets("boss@x.example", "u@far.example").await)
            .contains(&copy("nobody@org.example"))
    );
    let kind = Some(SenderKind::Notice);
    let context = MessageContext { sender: "s@billing.example", kind, ..MessageContext::default() };
    assert_eq!(route(configuration().routes(), &dns(), &context, "u@far.example").await.len(), 1);
}

#[tokio::test]
async fn verification_follows_targets_unless_told_otherwise() {
    let context = MessageContext { sender: "s@x", ..MessageContext::default() };
    for (address, is_valid) in [
        ("nobody@old.example", false),
        ("b@plain.example", true),
        ("u@none.example", false),
        ("u@none.direct.example", true),
        ("u@error.example", false),
        ("u@null.example", true),
    ] {
        let verified = verify(configuration().routes(), &dns(), &context, address).await;
        assert_eq!(matches!(verified, Verified::Yes(_)), is_valid, "{address}: {verified:?}");
    }
}

#[tokio::test]
async fn route_trace_shows_each_key() {
    let context = MessageContext::default();
    let (_, steps) =
        explain(configuration().routes(), &dns(), &context, "anna+x@org.example", false).await;
    let router = steps[0].routers.iter().find(|router| router.decides).unwrap();
    let expected = [
        "virtual: anna+x@org.example: no entry",
        "patterns/virtual.regexp: anna+x@org.example: no entry",
        "virtual: anna@org.example: \"anna@home.example\"",
    ];
    assert_eq!(router.lookups, expected);
}

#[test]
fn maps_and_masquerading_rewrite_addresses() {
    use AddressPlace::{EnvelopeRecipient, EnvelopeSender};
    for (address, place, expected) in [
        ("old+x@home.example", EnvelopeRecipient, Some("mid+x@pc.org.example")),
        ("old+x@home.example", EnvelopeSender, Some("mid+x@org.example")),
        ("U@a.b.Org.example", EnvelopeSender, Some("U@org.example")),
        ("Root@pc.org.example", EnvelopeSender, None),
        ("u@pc.lab.org.example", EnvelopeSender, None),
        ("u@borg.example", EnvelopeSender, None),
        ("", EnvelopeSender, None),
    ] {
        let new = configuration().rewrite(address, place).map(|rewriting| rewriting.new);
        assert_eq!(new.as_deref(), expected, "{address}");
    }
}

#[test]
fn values_that_cannot_work_are_faults() {
    assert_eq!(faults_of(&files(&[])), []);
    for (path, text, expected) in [
        ("tables/virtual", "a@x |/bin/sh", "would run a program"),
        ("tables/virtual", "a@x", "has no address"),
        ("patterns/virtual.regexp", "/a/ b@x @y..z", "malformed domain"),
        ("tables/canonical", "a@x b@x c@x", "rewriting needs one"),
        ("tables/transport", "x uucp:y", "there is no transport \"uucp\""),
        ("tables/transport", "x store:unix:/run/lmtp", "Unix socket"),
        ("tables/relays", "@x [y", "not a next hop"),
        ("tables/tls", "x encrypt match=y", "not a TLS level"),
        ("tables/tls", "x verify tafile=ca.pem", "tafile=/PATH"),
    ] {
        let faults = faults_of(&files(&[(path, text)]));
        let [fault] = &*faults else { panic!("{text}: {faults:?}") };
        assert!(fault.file == path && fault.line == 1 && fault.what.contains(expected), "{fault}");
    }
}

#[tokio::test]
async fn tls_tables_choose_names_and_authorities() {
    let files = files(&[
        ("tables/tls", "mx.example:26 verify match=nexthop tafile=/ca.pem\n"),
        ("tables/transport", "far.example smtp:mx.example:26\n"),
    ]);
    let configuration = Configuration::from_files(&files).unwrap();
    let found =
        route(configuration.routes(), &dns(), &MessageContext::default(), "u@far.example").await;
    let RouteResult::Deliver(to) = &found[0].result else { panic!("{found:?}") };
    assert_eq!(to.client.tls_ca_file, Some("/ca.pem".into()));
    let expected = vec![super::CertificateName::Exact("mx.example".to_owned())];
    assert_eq!(to.hosts[0].demands.names.as_deref(), Some(&expected));
}
