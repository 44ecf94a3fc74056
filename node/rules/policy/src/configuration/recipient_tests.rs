//! Tests of the built-in checks for routes in local parts and for missing personalities.

use super::*;
use crate::{
    acl::{connection::Service, decision::Verdict},
    example,
    return_path::PathSecret,
};

const STRANGER: &str = "198.51.100.7";
const MX: &str = "192.0.2.10";
const UNLISTED: &str = "192.0.2.11";

const GATEWAY: &str = r#"
    smtp_reserve_hosts "10.1.0.0/16"
    srs_domain "relay.example"
    acl "mx" {
        rcpt {
            accept hosts="10.2.0.0/16"
            accept domains="listed.example" lookup="{table:recipients:{address}}"
            accept domains="relay.example" local-parts="100%fun any*"
            accept domains="*.example"
        }
    }
    routers {
        lists "lists" domains="lists.example"
        redirect "alias_domain" domains="alias.example" to="{local_part}@relay.example"
        redirect "catch_all" domains="all.example" to="anna@relay.example"
        redirect "aliases" domains="relay.example" to="{table:aliases:{local_part}}"
        accept "known" domains="verified.example" verify-only=#true lookup="{table:users:{local_part}}"
        manualroute "users" domains="users.example" route="{table:users:{local_part}}" \
            local-part-suffix="+*" affix-optional=#true transport="smtp"
        manualroute "store" domains="store.example" route="{table:users:{local_part}}" \
            local-part-suffix="+*" affix-optional=#true transport="lmtp"
        manualroute "any_store" domains="lmtp.example" route="192.0.2.25" transport="lmtp"
        manualroute "down" domains="down.example" route="broken.example.org" transport="smtp"
        manualroute "relay" route="192.0.2.25" transport="smtp"
    }
    transports { smtp "smtp"; lmtp "lmtp" }
"#;

fn configured(policy: &str, tables: &[(&str, &str)]) -> Arc<Configuration> {
    let files = tables.iter().copied().chain([(POLICY, policy)]);
    let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
    Configuration::from_files(&files.collect()).unwrap()
}

fn gateway(policy: &str) -> Arc<Configuration> {
    let tables = [
        ("tables/addrparams", "192.0.2.10 name=mx.example acl=mx\n"),
        ("tables/recipients", "a%b@listed.example yes\n"),
        ("tables/aliases", "fax!1 fax%gate@relay.example\n"),
        ("tables/users", "anna 192.0.2.25\nr%d 192.0.2.25\n"),
        ("lists/p/members", "a%b@x.example\n"),
    ];
    configured(policy, &tables)
}

fn connection(client: &str, server: &str) -> Connection {
    let at = |address: &str| format!("{address}:25").parse().unwrap();
    Connection::new(at(client), at(server), Service::Smtp)
}

/// Returns the verdict on a recipient, which must be the same with an explanation.
async fn verdict(configuration: &Configuration, mut from: Connection, to: &str) -> Verdict {
    let transaction = Transaction { recipient: Some(to.to_owned()), ..Transaction::default() };
    let eval_context = example::eval_context(0);
    let decision = configuration.check(Stage::Rcpt, &mut from, &transaction, &eval_context).await;
    let (explained, _) =
        configuration.explain(Stage::Rcpt, &mut from, &transaction, &eval_context).await;
    assert_eq!(decision, explained, "{to}");
    decision.verdict
}

#[tokio::test]
async fn relaying_that_a_later_stage_must_confirm_permits_no_routes() {
    let rule = r#"accept hosts="10.2.0.0/16" domains="!*.example" { set "acl_m_relay" "yes" }"#;
    let configuration = gateway(&GATEWAY.replace(r#"accept hosts="10.2.0.0/16""#, rule));
    for (to, is_accepted) in [
        ("x%far.test@relay.example", false),
        ("far.test!x@relay.example", false),
        (r#""x@far.test"@relay.example"#, false),
        // This one sets the variable, so the later stage knows about it.
        ("x%y@far.test", true),
    ] {
        let said = verdict(&configuration, connection("10.2.0.1", MX), to).await;
        assert_eq!(said == Verdict::Accept, is_accepted, "{to}: {said:?}");
    }
}

#[tokio::test]
async fn strangers_cannot_route_by_the_local_part() {
    let configuration = gateway(GATEWAY);
    for to in [
        "user%other.example@relay.example",
        "other.example!user@relay.example",
        r#""user@other.example"@relay.example"#,
        r#""user%other.example"@relay.example"#,
        r#""user\@other.example"@relay.example"#,
        r#""@other.example:user"@relay.example"#,
        "any%other.example@relay.example",
        "user%other.example@alias.example",
        "anna+x%other.example@users.example",
        "user%other.example@lmtp.example",
        "user%other.example@verified.example",
        "r%d@relay.example",
        "a%c@listed.example",
        "SRS0=AAAA=AA=x.example=user%other.example@relay.example",
    ] {
        let said = verdict(&configuration, connection(STRANGER, MX), to).await;
        assert!(matches!(&said, Verdict::Deny(why) if why.contains("Relaying")), "{to}: {said:?}");
        let user = Connection { authenticated: Some("anna".into()), ..connection(STRANGER, MX) };
        // A relay host by the option, one by the rules alone, and a user.
        for trusted in [connection("10.1.0.1", MX), connection("10.2.0.1", MX), user] {
            assert_eq!(verdict(&configuration, trusted, to).await, Verdict::Accept, "{to}");
        }
    }
}

#[tokio::test]
async fn known_addresses_may_contain_routing_characters() {
    let configuration = gateway(GATEWAY);
    let paths = ReturnPaths::default();
    paths.set(vec![PathSecret::new(1, b"secret")]);
    let forwarded = paths.forwarded("a%b@x.example", "relay.example").unwrap();
    let tagged = paths.tagged("a!b@relay.example").unwrap();
    configuration.set_return_paths(paths);
    for to in [
        "plain@relay.example",
        "a%b@listed.example",
        "100%fun@relay.example",
        "fax!1@relay.example",
        "Fax!1@alias.example",
        "r%d@users.example",
        r#""r%d"@users.example"#,
        "r%d@verified.example",
        "anna+50%@store.example",
        "user%other.example@all.example",
        "p-bounces+a%b=x.example@lists.example",
        &forwarded,
        &tagged,
    ] {
        let said = verdict(&configuration, connection(STRANGER, MX), to).await;
        assert_eq!(said, Verdict::Accept, "{to}");
    }
    let unknown = verdict(&configuration, connection(STRANGER, MX), "a%b@down.example").await;
    assert_eq!(unknown.name(), "defer");
}

#[tokio::test]
async fn without_a_policy_everybody_is_deferred() {
    let configuration = configured("// Nothing yet.", &[]);
    for client in [STRANGER, MX] {
        let said = verdict(&configuration, connection(client, MX), "a@x.example").await;
        assert!(matches!(&said, Verdict::Defer(why) if why.contains("no policy")), "{said:?}");
    }
    // Mail may be in the queue already, for example after a salvage.
    let context = crate::route::MessageContext::default();
    let dns = example::dns();
    let targets = crate::route::route(configuration.routes(), &dns, &context, "a@x.example").await;
    assert!(matches!(targets[0].result, crate::route::RouteResult::Defer(_)), "{targets:?}");
}

#[tokio::test]
async fn strangers_are_deferred_at_an_address_without_a_personality() {
    for (rules, stranger, machine) in [
        (None, "defer", "accept"),
        (Some(r#"require hosts="@[]"; deny domains="x.example"; accept"#), "defer", "deny"),
        (Some(r#"accept hosts="@[] 127.0.0.0/8"; drop"#), "defer", "accept"),
        // These are meant for other hosts too, so their refusals are deliberate.
        (Some(r#"accept hosts="@[] 10.0.0.0/8""#), "deny", "accept"),
        (Some(r#"accept domains="y.example"; require hosts="@[]"; accept"#), "deny", "accept"),
        (Some("deny"), "deny", "deny"),
    ] {
        let local = rules.map(|rules| format!("acl \"local\" {{ rcpt {{ {rules} }} }}"));
        let configuration = gateway(&format!("{GATEWAY}{}", local.unwrap_or_default()));
        for (client, expected) in [(STRANGER, stranger), (UNLISTED, machine)] {
            let said = verdict(&configuration, connection(client, UNLISTED), "a@x.example").await;
            assert_eq!(said.name(), expected, "{rules:?} for {client}");
        }
        let at_mx = verdict(&configuration, connection(STRANGER, MX), "a@x.test").await;
        assert_eq!(at_mx.name(), "deny", "{rules:?}");
    }
}

/// Records the addresses and senders of callouts.
#[derive(Default)]
struct Asked(std::sync::Mutex<Vec<(String, String)>>);

#[async_trait::async_trait]
impl Callouts for Asked {
    async fn ask(&self, question: callouts::CalloutRequest<'_>) -> callouts::Answer {
        self.0.lock().unwrap().push((question.address.into(), question.reverse_path.into()));
        callouts::Answer::Yes
    }
}

#[tokio::test]
async fn verification_sees_return_paths_as_deliveries_do() {
    let policy = r#"
        srs_domain "relay.example"
        own_domains "relay.example"
        acl "mx" {
            rcpt {
                require verify="sender"
                require verify="recipient" callout="use-sender"
                accept
            }
        }
        routers {
            redirect "away" domains="relay.example" local-parts="away" to="away@y.example"
            redirect "team" domains="relay.example" local-parts="team" to="b@y.example" \
                errors-to="anna@relay.example"
            manualroute "users" domains="relay.example" local-parts="anna" route="192.0.2.25" transport="smtp"
            fail "unknown" domains="relay.example" message="No such user"
            manualroute "relay" route="192.0.2.25" transport="smtp"
        }
        transports { smtp "smtp" }
    "#;
    let addresses = ("tables/addrparams", "192.0.2.10 name=mx.example acl=mx\n");
    let configuration =
        configured(policy, &[addresses, ("users/settings", "anna: tag-sender=yes\n")]);
    let paths = ReturnPaths::default();
    paths.set(vec![PathSecret::new(1, b"secret")]);
    let (anna, stranger) = ("anna@relay.example", "a@x.example");
    let (srs, tagged) =
        (paths.forwarded(stranger, "relay.example").unwrap(), paths.tagged(anna).unwrap());
    configuration.set_return_paths(paths);
    configuration.allow_open_relay(true);
    for (user, sender, to, expected) in [
        (None, stranger, "away@relay.example", Some(("away@y.example", &*srs))),
        (None, stranger, anna, Some((anna, stranger))),
        (None, stranger, "b@y.example", Some(("b@y.example", stranger))),
        (None, stranger, "team@relay.example", Some(("b@y.example", anna))),
        (None, "", "team@relay.example", Some(("b@y.example", ""))),
        (Some("anna"), anna, "b@y.example", Some(("b@y.example", &tagged))),
        (None, anna, &srs, Some((stranger, ""))),
        (None, &srs, anna, Some((anna, &srs))),
        (None, &tagged, anna, Some((anna, &tagged))),
        (None, &srs.replace("=a@", "=b@"), anna, None),
        (None, "prvs=1234abcdef=anna@relay.example", anna, None),
    ] {
        let asked = Arc::new(Asked::default());
        let eval_context =
            EvaluationContext { callouts: Arc::clone(&asked) as _, ..example::eval_context(0) };
        let mut from =
            Connection { authenticated: user.map(Into::into), ..connection(STRANGER, MX) };
        let transaction =
            Transaction { sender: sender.into(), recipient: Some(to.into()), ..<_>::default() };
        let decision =
            configuration.check(Stage::Rcpt, &mut from, &transaction, &eval_context).await;
        assert_eq!(decision.verdict == Verdict::Accept, expected.is_some(), "{sender} to {to}");
        let expected = expected.map(|(to, from)| (to.to_owned(), from.to_owned()));
        assert_eq!(asked.0.lock().unwrap().pop(), expected, "{sender} to {to}");
    }
}

#[test]
fn mailbox_is_listed_only_if_a_table_names_it() {
    let configuration = gateway(
        r#"qualify_domain "relay.example"
        acl "mx" { rcpt { deny } }
        routers {
            manualroute "users" route="{table:users:{local_part}}" transport="lmtp"
            manualroute "others" domains="relay.example" route="192.0.2.25" transport="lmtp"
        }
        transports { lmtp "lmtp" }"#,
    );
    assert!(configuration.knows_mailbox("anna@relay.example"));
    assert!(!configuration.knows_mailbox("guessed@relay.example"));
}
