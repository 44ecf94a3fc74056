//! The search list completes the hosts that an administrator has named, and no other names.

use std::collections::BTreeMap;

use super::{MessageContext, QueuedRecipient, RouteResult, Target, route_recipients};
use crate::{configuration::Configuration, dns::FixedDns, files::POLICY};

const STORE: &str = "192.0.2.1";
const OTHER: &str = "192.0.2.2";

/// Most names exist only below the second domain of the search list.
fn dns() -> FixedDns {
    let mut dns = FixedDns::default().with_search_domain("first").with_search_domain("second");
    for name in ["store", "gw.example", "store.example", "lost.example"] {
        dns = dns.with_address(&format!("{name}.second"), STORE.parse().unwrap());
    }
    dns.with_address("gw.example", OTHER.parse().unwrap())
        .with_mx("lost.example", 10, "store")
        .with_mx("mx.example.second", 10, "gw.example")
}

/// Returns the name and the address of each recipient's first host, or `-` if it has none.
async fn hosts(router: &str, dns: &FixedDns, recipients: &[&str]) -> String {
    let policy = format!(
        r#"routers {{ {router} }}
           transports {{ smtp "smtp"; lmtp "lmtp"; smtp "relay" hosts="store" }}"#
    );
    let files = BTreeMap::from([
        (POLICY.to_owned(), policy.into_bytes()),
        ("tables/stores".to_owned(), b"a store\n".to_vec()),
        ("patterns/hosts".to_owned(), b"/^a@/ store.example\n/@(.*)/ $1\n".to_vec()),
        ("patterns/hops".to_owned(), b"/^a@/ smtp:[store.example]\n/@(.*)/ smtp:[$1]\n".to_vec()),
    ]);
    let configuration = Configuration::from_files(&files).unwrap();
    let recipients = Vec::from_iter(recipients.iter().map(|it| QueuedRecipient::new(it)));
    let context = MessageContext::default();
    let routed = route_recipients(configuration.routes(), dns, &context, &recipients).await;
    Vec::from_iter(routed.iter().flatten().map(first_host)).join(", ")
}

fn first_host(target: &Target) -> String {
    let RouteResult::Deliver(to) = &target.result else { return "-".to_owned() };
    format!("{} {}", to.hosts[0].name, to.hosts[0].addresses[0])
}

#[tokio::test]
async fn written_hosts_are_completed_and_keep_their_name_for_tls() {
    for router in [
        r#"manualroute "r" route="store:24" transport="lmtp""#,
        r#"manualroute "r" route="store bydns" transport="smtp""#,
        r#"manualroute "r" route="{table:stores:{local_part}}" transport="lmtp""#,
        r#"manualroute "r" route="{domain} store" host-find-failed="ignore" transport="smtp""#,
        r#"nexthop "r" relayhost="[store]:587" transport="smtp""#,
        r#"nexthop "r" relayhost="store" transport="lmtp""#,
        r#"nexthop "r" transport="relay""#,
    ] {
        let found = hosts(router, &dns(), &["a@store.example"]).await;
        assert_eq!(found, format!("store {STORE}"), "{router}");
    }
}

#[tokio::test]
async fn names_from_mail_and_from_the_dns_are_never_completed() {
    for router in [
        r#"dnslookup "r" transport="smtp""#,
        r#"manualroute "r" route="{domain}" transport="smtp""#,
        r#"manualroute "r" route="{local_part}" transport="smtp""#,
        r#"manualroute "r" route="{local_part}.example" transport="smtp""#,
        r#"manualroute "r" route="lost.example/mx" transport="smtp""#,
        r#"manualroute "r" route="mx.example/mx" transport="smtp""#,
        r#"nexthop "r" transport="smtp""#,
        r#"nexthop "r" transport="lmtp""#,
        r#"nexthop "r" relayhost="lost.example" transport="smtp""#,
        r#"nexthop "r" relayhost="[store.]:587" transport="smtp""#,
    ] {
        let recipients = ["store@store.example", "store@lost.example"];
        assert_eq!(hosts(router, &dns(), &recipients).await, "-, -", "{router}");
    }
}

#[tokio::test]
async fn captured_name_does_not_share_the_lookup_of_a_written_one() {
    for router in [
        r#"manualroute "r" route="{table:patterns/hosts:{address}}" transport="smtp" same-domain-copy=#true"#,
        r#"nexthop "r" tables="patterns/hops" transport="smtp""#,
    ] {
        let found = hosts(router, &dns(), &["a@store.example", "b@store.example"]).await;
        assert_eq!(found, format!("store.example {STORE}, -"), "{router}");
    }
}

#[tokio::test]
async fn failure_ends_the_search_unless_the_name_has_no_dot() {
    let other = OTHER.parse().unwrap();
    for (host, dns, expected) in [
        ("gw.example", dns(), format!("gw.example {OTHER}")),
        ("store", dns().with_address("store.first", other), format!("store {OTHER}")),
        ("store", dns().empty("store").empty("store.first"), format!("store {STORE}")),
        ("store", dns().broken("store"), format!("store {STORE}")),
        ("store.example", dns().broken("store.example"), "-".to_owned()),
        ("store", dns().broken("store.first"), "-".to_owned()),
    ] {
        let router = format!(r#"manualroute "r" route="{host}" transport="smtp""#);
        assert_eq!(hosts(&router, &dns, &["a@b.example"]).await, expected, "{dns:?}");
    }
}
