//! Tests of personalities that statements select, and of the starter policy.

use std::{path::Path, sync::Arc};

use ppsw_base::SenderKind;

use super::*;
use crate::{
    EvaluationContext, Extension, Transaction, Verdict,
    configuration::simulated::permissive_context,
    dns::FixedDns,
    example,
    route::{self, MessageContext, RouteResult},
};

const ACLS: &str = r#"
hosts "inside" "198.51.100.0/24"
acl "mx" { rcpt { accept domains="ours.example" } }
acl "smart" { rcpt { accept } }
acl "submit" { rcpt { accept authenticated="*" } }
acl "printers" { rcpt { accept domains="ours.example" } }
routers {
    manualroute "store" domains="ours.example" route="mail.example" transport="store"
    dnslookup "dns" transport="smtp"
}
transports { smtp "smtp"; lmtp "store" port=24 }"#;

const ONE_ADDRESS: &str = r#"
personality "submit" name="Mail.Example" service="submission submissions" size-limit="1M"
personality "printers" name="mail.example" ports=2525 hosts="+inside" role="smarthost"
personality "smart" name="mail.example" hosts="+inside 127.0.0.0/8"
personality "mx" name="other.example" servers="192.0.2.2"
personality "mx" name="mail.example""#;

fn load(statements: &str, addrparams: &str) -> Result<Arc<Configuration>, String> {
    let files = [(POLICY, format!("{statements}{ACLS}")), ("tables/addrparams", addrparams.into())];
    let files = files.map(|(path, text)| (path.to_owned(), text.into_bytes()));
    let lines = |errors: Vec<miette::Report>| Vec::from_iter(errors.iter().map(|e| e.to_string()));
    Configuration::from_files(&files.into()).map_err(|errors| lines(errors).join("\n"))
}

fn statements(text: &str) -> Arc<Configuration> {
    load(&format!("{text}\n"), "").unwrap()
}

fn connection(client: &str, server: &str) -> Connection {
    let server: SocketAddr = server.parse().unwrap();
    let service = if server.port() == 587 { Service::Submission } else { Service::Smtp };
    Connection::new(SocketAddr::new(client.parse().unwrap(), 4_000), server, service)
}

#[test]
fn table_comes_first_and_then_the_first_statement_that_matches() {
    let configuration = load(ONE_ADDRESS, "192.0.2.3 name=old.example acl=mx\n").unwrap();
    for (client, server, expected) in [
        ("9.9.9.9", "192.0.2.1:25", "mx mail.example"),
        ("2001:db8::9", "[2001:db8::1]:2525", "mx mail.example"),
        ("9.9.9.9", "[::ffff:192.0.2.2]:25", "mx other.example"),
        ("198.51.100.7", "192.0.2.1:587", "submit mail.example"),
        ("198.51.100.7", "192.0.2.1:2525", "printers mail.example"),
        ("::ffff:198.51.100.7", "192.0.2.2:25", "smart mail.example"),
        ("198.51.100.7", "192.0.2.3:587", "mx old.example"),
    ] {
        let found = configuration.personality_of(connection(client, server).ends());
        assert_eq!(format!("{} {}", found.acl, found.name), expected, "{client} {server}");
        assert_eq!(found.size_limit, if found.acl == "submit" { 1 << 20 } else { 100 << 20 });
        assert_eq!(found.qualify.senders, found.role == Role::Smarthost);
    }
    assert_eq!(configuration.personality_names(), ["local", "mx", "printers", "smart", "submit"]);
    assert!(configuration.submission_names().iter().eq(["mail.example"]));
}

#[test]
fn programs_of_the_node_keep_the_acl_local() {
    let configuration = statements(ONE_ADDRESS);
    let acl = |client| {
        let ends = connection(client, "127.0.0.1:25").ends();
        configuration.personality_of(Endpoints { is_at_local_smtp: true, ..ends }).acl
    };
    assert_eq!([acl("127.0.0.1"), acl("127.0.0.9")], ["local", "smart"]);
}

#[test]
fn mistakes_get_one_error_each() {
    for (text, expected) in [
        (r#"personality "xm" name="a.example""#, r#"unknown acl "xm""#),
        (r#"personality "mx""#, "needs a name"),
        (r#"personality "mx" "smart" name="a.example""#, "has one ACL"),
        (r#"personality "mx" name="a b""#, "expected a name like"),
        (r#"personality "mx" name="a" port=25"#, r#"unknown setting "port""#),
        (r#"personality "mx" name="a" ports="25 0""#, r#"found "0""#),
        (r#"personality "mx" name="a" ports="""#, "is empty"),
        (r#"personality "mx" name="a" ports=25 { ports 26 }"#, "given twice"),
        (r#"personality "mx" name="a" service="smtps""#, r#"found "smtps""#),
        (r#"personality "mx" name="a" servers="0.0.0.0""#, r#"found "0.0.0.0""#),
        (r#"personality "mx" name="a" role="relay""#, "expected mx, smarthost"),
        (r#"hosts "h" "*.example"; personality "mx" name="a" hosts="+h""#, "can never match"),
        (r#"personality "mx" name="a"; personality "smart" name="a" ports=26"#, "never chosen"),
        (r#"personality "sub" name="a"; acl "sub" { accept }"#, "needs a block rcpt"),
        (r#"smtp_hide_extensions "ETRN""#, r#"found "ETRN""#),
        (r#"saslauthd "mux""#, "expected a path"),
        (r#"dovecot_auth "/auth"; saslauthd "/mux""#, "only one kind"),
        (r#"personality "mx" name="a.example" reinjection=#true"#, "reinjection needs"),
        (r#"dovecot_auth "private/auth""#, "the path of a socket"),
    ] {
        let errors = load(text, "").unwrap_err();
        assert!(errors.contains(expected) && errors.lines().count() == 1, "{text}: {errors}");
    }
}

#[test]
fn personality_whose_hosts_an_earlier_one_takes_is_reported() {
    for (first, second, is_hidden) in [
        ("10.0.0.0/8", "10.9.0.0/16", true),
        ("10.0.0.0/9 10.128.0.0/9", "10.0.0.0/8", true),
        ("+inside", "198.51.100.7", true),
        ("10.9.0.0/16", "10.0.0.0/8", false),
        ("10.0.0.0/8", "10.9.0.0/16 +inside", false),
        ("!10.9.0.0/16 10.0.0.0/8", "10.9.0.0/16", false),
    ] {
        let text = format!(
            "personality \"smart\" name=\"a\" hosts={first:?}\n\
             personality \"printers\" name=\"a\" hosts={second:?}\n"
        );
        let errors = load(&text, "").err().unwrap_or_default();
        assert_eq!(errors.contains("never chosen"), is_hidden, "{text}: {errors}");
    }
}

#[tokio::test]
async fn open_relay_check_tries_every_way_to_an_acl() {
    let mx = r#"personality "mx" name="a""#;
    let smart = r#"personality "smart" name="a""#;
    for (text, is_open) in [
        (ONE_ADDRESS.to_owned(), false),
        (format!(r#"{mx} hosts="!+inside"; {smart}"#), false),
        (smart.to_owned(), true),
        (format!("{smart} ports=2525; {mx}"), true),
        (format!(r#"{mx} ports="25 587"; {smart}"#), true),
        (format!(r#"{mx} service="smtp submission"; {smart}"#), true),
        (format!(r#"{mx} servers="10.0.0.1"; {smart} servers="10.0.0.1 10.0.0.2""#), true),
        (format!(r#"{smart} hosts="+inside"; {smart} hosts="::/0" ports=26; {mx}"#), true),
    ] {
        let open = statements(&text).open_relays().await;
        let names: Vec<&str> = open.iter().map(|open| &*open.personality).collect();
        assert_eq!(names, Vec::from_iter(is_open.then_some("smart")), "{text}");
    }
}

#[tokio::test]
async fn own_hosts_are_told_from_strangers_at_one_address() {
    let configuration = statements(ONE_ADDRESS);
    for (client, server, expected) in [
        ("198.51.100.7", "192.0.2.1:25", SenderKind::RelayHost),
        ("198.51.100.7", "192.0.2.1:2525", SenderKind::RelayHost),
        ("9.9.9.8", "192.0.2.1:2525", SenderKind::Stranger),
        ("10.0.0.1", "192.0.2.1:25", SenderKind::Stranger),
    ] {
        let mut connection = connection(client, server);
        let (ours, context) = ("a@ours.example", permissive_context(connection.client.ip()));
        let kind = configuration.sender_kind(&mut connection, ours, ours, &context).await;
        assert_eq!(kind, expected, "{client} {server}");
    }
    let summary = configuration.signing_summary().await.join("\n");
    assert!(summary.contains("relay hosts such as 198.51.100.1 "), "{summary}");
}

#[tokio::test]
async fn names_and_addresses_of_personalities_are_no_next_hop() {
    let configuration = statements(ONE_ADDRESS);
    let dns = FixedDns::default()
        .with_mx("by-name.example", 10, "MAIL.example")
        .with_address("mail.example", "9.9.9.1".parse().unwrap())
        .with_address("by-address.example", "192.0.2.2".parse().unwrap())
        .with_address("far.example", "9.9.9.2".parse().unwrap());
    for (address, leaves) in [
        ("a@by-name.example", false),
        ("a@by-address.example", false),
        ("a@far.example", true),
        ("a@ours.example", true),
    ] {
        let context = MessageContext::default();
        let target = route::route(configuration.routes(), &dns, &context, address).await.remove(0);
        assert_eq!(matches!(target.result, RouteResult::Deliver(_)), leaves, "{target:?}");
    }
}

#[test]
fn hidden_extensions_add_up() {
    let configuration = statements(
        r#"smtp_hide_extensions "starttls" hosts="+inside"; smtp_hide_extensions "AUTH" service="smtp""#,
    );
    let hidden = |client, server| {
        let hidden = configuration.personality_of(connection(client, server).ends()).hidden;
        [Extension::StartTls, Extension::Auth].map(|extension| hidden.contains(extension))
    };
    assert_eq!(hidden("198.51.100.7", "192.0.2.1:25"), [true, true]);
    assert_eq!(hidden("198.51.100.7", "192.0.2.1:587"), [true, false]);
    assert_eq!(hidden("9.9.9.9", "192.0.2.1:587"), [false, false]);
}

/// `ppswctl policy check deploy/starter` reports nothing, and the policy does what its comments say.
#[tokio::test]
async fn starter_policy_serves_everybody_at_one_address() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/starter");
    assert_eq!(Configuration::problems_of(&example::load(&dir)).await, []);
    assert_eq!(ppsw_policy_dir::faults(&dir), Vec::new());

    let configuration = example::load(&dir).unwrap();
    let dns = FixedDns::default()
        .with_address("store.example.edu", "198.51.100.9".parse().unwrap())
        .with_address("example.com", "203.0.113.9".parse().unwrap());
    let eval_context = EvaluationContext { dns: Arc::new(dns), ..example::eval_context(0) };
    let stranger = connection("203.0.113.5", "192.0.2.10:25");
    let inside = connection("10.1.2.3", "192.0.2.10:25");
    let machine = connection("127.0.0.1", "127.0.0.1:25");
    let anonymous = connection("203.0.113.5", "192.0.2.10:587");
    let anna = Connection { authenticated: Some("anna".to_owned()), ..anonymous.clone() };
    for (connection, sender, recipient, expected) in [
        (&stranger, "x@example.com", "anna@example.edu", "accept"),
        (&stranger, "x@example.com", "anna+shop@example.edu", "accept"),
        (&stranger, "x@example.com", "office+a+b@example.org", "accept"),
        (&stranger, "noreply@example.edu", "ben@example.org", "accept"),
        (&stranger, "", "postmaster@example.edu", "accept"),
        (&stranger, "x@example.com", "nobody@example.edu", "5.1.1"),
        (&stranger, "x@example.com", "nobody+anna@example.org", "5.1.1"),
        (&stranger, "anna@example.edu", "x@example.com", "deny"),
        (&inside, "scanner@example.edu", "x@example.com", "accept"),
        (&machine, "anna@example.edu", "x@example.com", "accept"),
        (&anna, "anna+shop@example.edu", "x@example.com", "accept"),
        (&anna, "", "x@example.com", "accept"),
        (&anna, "ben@example.edu", "x@example.com", "deny"),
        (&anonymous, "anna@example.edu", "x@example.com", "deny"),
    ] {
        let transaction = Transaction {
            sender: sender.to_owned(),
            recipient: Some(recipient.to_owned()),
            ..Transaction::default()
        };
        let mut connection = connection.clone();
        let decision =
            configuration.check(Stage::Rcpt, &mut connection, &transaction, &eval_context).await;
        let is_unknown = decision.codes.enhanced == Some(crate::Enhanced::new("5.1.1"));
        let found = match decision.verdict {
            Verdict::Accept => "accept",
            Verdict::Deny(_) if is_unknown => "5.1.1",
            Verdict::Deny(_) => "deny",
            _ => "other",
        };
        assert_eq!(found, expected, "{} {sender} {recipient}: {decision:?}", connection.client);
    }
}
