//! Tests of the status codes for addresses that cannot be delivered.

use std::{collections::BTreeMap, sync::Arc};

use super::*;
use crate::{configuration::Configuration, dns::FixedDns, files::POLICY};

const ROUTERS: &str = r#"
    redirect "aliases" domains="+local" to="{table:aliases:{local_part}}" allow-fail=#true
    fail "closed" local-parts="closed" message="5.2.1 this mailbox is closed"
    redirect "grow" local-parts="grow*" to="{local_part}x"
    manualroute "table" domains="table.example" route="gone.example" transport="smtp"
    dnslookup "dns" domains="!+local" transport="smtp" cannot-route-message="bad domain"
"#;

fn configuration(routers: &str) -> Arc<Configuration> {
    let policy = format!(
        "qualify_domain \"d.example\"\ndomains \"local\" \"d.example\"\n\
         routers {{ {routers} }}\ntransports {{ smtp \"smtp\" }}"
    );
    let aliases = "moved :fail: 5.1.6 ask them\ngone :fail: left\nbad |/bin/sh\n";
    let files = BTreeMap::from([
        (POLICY.to_owned(), policy.into_bytes()),
        ("tables/aliases".to_owned(), aliases.as_bytes().to_vec()),
    ]);
    Configuration::from_files(&files).unwrap_or_else(|errors| panic!("{errors:?}"))
}

async fn reason(configuration: &Configuration, address: &str) -> String {
    let dns = FixedDns::default()
        .with_mx("null.example", 0, "")
        .with_mx("void.example", 10, "gone.example")
        .broken("broken.example");
    let asked = [QueuedRecipient::new(address)];
    let context = MessageContext::default();
    let targets = route_recipients(configuration.routes(), &dns, &context, &asked).await.remove(0);
    let [target] = targets.as_slice() else { panic!("{targets:?}") };
    let (RouteResult::Fail(why) | RouteResult::Defer(why)) = &target.result else {
        panic!("{target:?}")
    };
    // `route` returns the same reason without a code.
    let told = route(configuration.routes(), &dns, &context, address).await.remove(0).result;
    let (RouteResult::Fail(text) | RouteResult::Defer(text)) = &told else { panic!("{told:?}") };
    assert!(why.ends_with(&format!(" {text}")), "{why}, {text}");
    why.clone()
}

#[tokio::test]
async fn reasons_begin_with_their_status_code() {
    let c = configuration(ROUTERS);
    for (address, expected) in [
        ("nobody@d.example", "5.1.1 bad domain"),
        ("gone", "5.1.1 left"),
        ("moved", "5.1.6 5.1.6 ask them"),
        ("closed@d.example", "5.2.1 5.2.1 this mailbox is closed"),
        ("bad", "5.3.5 bad item in the data of router aliases"),
        ("grow@d.example", "5.4.6 redirected more than 30 times: probably a loop"),
        ("x@nosuch.example", "5.1.2 bad domain"),
        ("x@void.example", "5.4.4 all relevant MX records point to non-existent hosts"),
        ("x@broken.example", "4.4.3 host lookup: SERVFAIL"),
        ("@d.example", r#"5.1.3 "@d.example" is not an address"#),
    ] {
        assert_eq!(reason(&c, address).await, expected, "{address}");
    }
    // No router is for this domain, and none asks the DNS.
    let c =
        configuration(r#"redirect "aliases" domains="+local" to="{table:aliases:{local_part}}""#);
    assert_eq!(reason(&c, "x@else.example").await, "5.4.4 Unrouteable address");
}

#[tokio::test]
async fn deferral_names_the_hop_only_if_the_policy_has_chosen_it() {
    let c = configuration(
        r#"manualroute "fixed" domains="a.example" route="Gone.example:26" transport="smtp"
        manualroute "open" domains="b.example" route="{domain}" transport="smtp"
        nexthop "relay" domains="c.example" relayhost="[relay.example]:587" transport="smtp"
        dnslookup "dns" transport="smtp""#,
    );
    let dns = FixedDns::default().broken("broken.example");
    for (address, expected) in [
        ("x@a.example", Some("gone.example")),
        ("x@b.example", None),
        ("x@c.example", Some("relay.example")),
        ("x@broken.example", None),
    ] {
        let target = route(c.routes(), &dns, &MessageContext::default(), address).await.remove(0);
        assert!(matches!(target.result, RouteResult::Defer(_)), "{target:?}");
        assert_eq!(target.missing_hop.as_deref(), expected, "{address}");
        let verified = verify(c.routes(), &dns, &MessageContext::default(), address).await;
        assert_eq!(
            matches!(verified, Verified::Unresolved(_)),
            address != "x@b.example",
            "{address}"
        );
    }
}

#[tokio::test]
async fn address_from_a_table_may_become_a_local_part() {
    let policy = r#"routers {
        redirect "gateway" domains="d.example" to="{local_part}={table:t:{local_part}}@{table:t:gateway}"
        manualroute "all" route="192.0.2.1" transport="smtp"
    }
    transports { smtp "smtp" }"#;
    let files = [(POLICY, policy), ("tables/t", "anna a@x.example\ngateway g.example\n")];
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    let c = Configuration::from_files(&files.into()).unwrap();
    let (dns, context) = (FixedDns::default(), MessageContext::default());
    let target = route(c.routes(), &dns, &context, "anna@d.example").await.remove(0);
    assert!(matches!(target.result, RouteResult::Deliver(_)), "{target:?}");
    assert_eq!(target.address, r#""anna=a@x.example"@g.example"#);
}
