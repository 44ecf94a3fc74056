use super::{SpfResult::*, *};
use crate::testing::{Zone, sendable};

const CLIENT: &str = "192.0.2.1";

async fn ask(zone: &Zone, client: &str, sender: &str) -> Spf {
    let client = client.parse().unwrap();
    sendable(check(zone, Query { client, helo: "Helo.example", sender })).await
}

/// Checks records of `x.example`, each with the same other records.
async fn assert_results(client: &str, others: &str, cases: &[(&str, SpfResult)]) {
    for (terms, expected) in cases {
        let zone = Zone::new(&format!("x.example TXT v=spf1 {terms}\n{others}"));
        let found = ask(&zone, client, "a@X.example").await;
        assert_eq!(found.result, *expected, "{terms}: {}", found.why);
    }
}

#[tokio::test]
async fn exactly_one_record_counts() {
    for (zone, expected) in [
        ("", None),
        ("x.example TXT v=spf10 +all\nx.example TXT other", None),
        ("x.example TXT other\nx.example TXT V=SPF1  +ALL ", Pass),
        ("x.example TXT v=spf1", Neutral),
        ("x.example TXT v=spf1 -all\nx.example TXT v=spf1 +all", PermError),
        ("x.example SERVFAIL", TempError),
    ] {
        assert_eq!(ask(&Zone::new(zone), CLIENT, "a@x.example").await.result, expected, "{zone}");
    }
}

#[tokio::test]
async fn bounce_is_checked_by_helo_and_impossible_domains_are_not_checked() {
    let zone = Zone::new("helo.example TXT v=spf1 a:%{s}\npostmaster@helo.example A 192.0.2.1");
    for sender in ["a@[192.0.2.1]", "a@x..example", "a@localhost", "a@"] {
        assert_eq!(ask(&zone, CLIENT, sender).await.result, None, "{sender}");
    }
    assert!(zone.queried_names().is_empty());
    let found = ask(&zone, CLIENT, "").await;
    assert_eq!((found.result, &*found.domain, found.is_helo), (Pass, "helo.example", true));
}

#[tokio::test]
async fn faulty_term_is_an_error_even_after_a_match() {
    let faulty = "ipv4:192.0.2.1 ip4:192.0.2 ip4:192.0.2.1/33 ip4:192.0.2.1/08 ip4:192.0.2.1//32 \
        ip6:::1/129 a/33 mx//129 a: a:mail.example:25 a:host a:192.0.2.1 a:x.-y ptr/24 all:x.example \
        include exists:%{z}.example exists:%{d0}.example exists:%{t}.example exists:%.example \
        redirect= exp=x =x 1a=x new=%x a:é.example a:x\t.example -";
    for term in faulty.split(' ') {
        assert_results(CLIENT, "", &[(&format!("+all {term}"), PermError)]).await;
    }
    let cases = [
        ("+all redirect=a.example redirect=a.example", PermError),
        ("+all new.mod-1=%{t}:/ exp=why.%{d} a:a:b/c.example./24//64", Pass),
    ];
    assert_results(CLIENT, "", &cases).await;
}

#[tokio::test]
async fn addresses_match_within_their_family() {
    let zone = "x.example A 192.0.2.200\nx.example AAAA 2001:db8::ff\nx.example MX broken.example
        x.example MX MX.example.\nmx.example A 192.0.2.1\nbroken.example SERVFAIL\nnull.example MX ";
    let v4 = [
        ("ip4:192.0.2.0/31 -all", Pass),
        ("ip4:192.0.2.2/31 ~all", SoftFail),
        ("?ip4:10.0.0.0/0 -all", Neutral),
        ("ip6:::/0 -all", Fail),
        ("a -all", Fail),
        ("a/24 -all", Pass),
        ("mx -all", Pass),
        ("mx:null.example -all", Fail),
        ("a:broken.example +all", TempError),
    ];
    assert_results(CLIENT, zone, &v4).await;
    assert_results("::ffff:192.0.2.1", zone, &v4).await;
    let v6 = [
        ("ip4:0.0.0.0/0 a/0 -all", Fail),
        ("a//64 -all", Pass),
        ("ip6:2001:db8::/127 -all", Pass),
        ("exists:mx.example -all", Pass),
        ("mx -all", TempError),
    ];
    assert_results("2001:db8::1", zone, &v6).await;
}

#[tokio::test]
async fn each_level_of_include_keeps_its_qualifier() {
    let zone = "yes.example TXT v=spf1 +all\nouter.example TXT v=spf1 include:yes.example -all
        unsure.example TXT v=spf1 ?include:yes.example\nbroken.example SERVFAIL";
    let cases = [
        ("-include:outer.example +all", Fail),
        ("include:unsure.example ~all", SoftFail),
        ("include:missing.example +all", PermError),
        ("include:broken.example +all", TempError),
        ("redirect=yes.example ip4:10.0.0.1", Pass),
        ("redirect=yes.example -all", Fail),
        ("redirect=missing.example", PermError),
        ("include:x.example", PermError),
    ];
    assert_results(CLIENT, zone, &cases).await;
}

#[tokio::test]
async fn queries_are_limited() {
    let hosts = |name: &str, count| format!("{name} MX h.example\n").repeat(count);
    let zone = hosts("ten.example", 10) + &hosts("more.example", 11) + "x.example A 10.0.0.1";
    let cases = [
        (&*("a ".repeat(10) + "+all"), Pass),
        (&("a ".repeat(11) + "+all"), PermError),
        ("a:no.example mx +all", Pass),
        ("a:no.example mx exists:no.example +all", PermError),
        ("mx:ten.example +all", Pass),
        ("mx:more.example +all", PermError),
    ];
    assert_results(CLIENT, &zone, &cases).await;
}

#[tokio::test]
async fn ptr_matches_validated_names_in_the_domain() {
    for (host, address, expected) in [
        ("x.example", CLIENT, Pass),
        ("mail.x.example", CLIENT, Pass),
        ("mail.x.example", "10.0.0.1", Fail),
        ("notx.example", CLIENT, Fail),
    ] {
        let zone = format!("{CLIENT} PTR {host}\n{host} A {address}");
        assert_results(CLIENT, &zone, &[("ptr -all", expected)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_domain_can_cause_a_temporary_error() {
    assert_results(CLIENT, "slow.example SILENT", &[("a:slow.example -all", TempError)]).await;
    for zone in ["192.0.2.1 SILENT", "192.0.2.1 PTR slow.example\nslow.example SILENT"] {
        assert_results(CLIENT, zone, &[("ptr ptr ptr ptr ptr ptr -all", Fail)]).await;
    }
}

#[tokio::test]
async fn macros_are_expanded() {
    let long = "%{d}.".repeat(40) + "example";
    for (client, spec, expected) in [
        (CLIENT, "%{ir}.%{v}.%{d1}.example.", "1.2.0.192.in-addr.example.example"),
        (CLIENT, "%{l1r+-}.%{l+}.%{o}", "a.a.b-c.x.example"),
        (CLIENT, "%{S}.%{h}", "a%2bb-c%40x.example.helo.example"),
        (CLIENT, "%%%_%-.%{d99999999999999999999}", "% %20.x.example"),
        (CLIENT, "%{p}", "mail.x.example"),
        (CLIENT, &long, &("x.example.".repeat(24) + "example")),
        ("2001:db8::a1", "%{i3}.%{v}.%{p}", "0.a.1.ip6.unknown"),
    ] {
        let zone = Zone::new(&format!(
            "x.example TXT v=spf1 exists:{spec}\n{CLIENT} PTR other.example
            {CLIENT} PTR mail.x.example\nother.example A {CLIENT}\nmail.x.example A {CLIENT}"
        ));
        ask(&zone, client, "a+b-c@x.example").await;
        assert_eq!(zone.queried_names().pop().unwrap(), expected);
    }
    assert_results(CLIENT, "", &[("a:a..example -all", Fail)]).await;
}
