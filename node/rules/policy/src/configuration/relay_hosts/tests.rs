use std::sync::Arc;

use ppsw_base::{Review, SenderKind};

use super::*;
use crate::{POLICY, Service, clients::ClientEvent, example};

const SENDER: &str = "printer@a.example";

fn site(rules: &str) -> Arc<Configuration> {
    let policy =
        format!("hosts \"inside\" {{ table \"inside\" }}\nacl \"local\" {{ rcpt {{ {rules} }} }}");
    let files = [(POLICY, &*policy), ("tables/inside", "198.51.100.7\n")];
    Configuration::from_files(&files.map(|(path, text)| (path.into(), text.into())).into()).unwrap()
}

fn connection(port: u16) -> Connection {
    let client = SocketAddr::new([198, 51, 100, 7].into(), port);
    let connection = Connection::new(client, "127.0.0.1:25".parse().unwrap(), Service::Smtp);
    Connection { tls: Some("TLS1.3".into()), helo: Some("printer".into()), ..connection }
}

async fn is_relay_host(
    policy: &Configuration,
    mut connection: Connection,
    sender: &str,
    eval_context: &EvaluationContext,
) -> bool {
    policy.sender_kind(&mut connection, sender, "", eval_context).await == SenderKind::RelayHost
}

#[tokio::test]
async fn answer_is_reused_only_for_the_same_question() {
    let policy = site(
        r#"deny helo-equals="forged"
           accept hosts="+inside" senders="*@a.example" encrypted=#true"#,
    );
    let context = &example::eval_context(0);
    let is_known = |port| {
        policy.relay_hosts.contains(&Question::new(&policy, &connection(port), SENDER, context))
    };
    assert!(!is_known(4_000));
    assert!(is_relay_host(&policy, connection(4_000), SENDER, context).await);
    assert!(is_known(4_001) && policy.relay_hosts.may_contain(&connection(4_001), SENDER));

    let neighbour = SocketAddr::new([198, 51, 100, 8].into(), 4_000);
    for (other, sender) in [
        (connection(4_000), "printer@b.example"),
        (Connection { client: neighbour, ..connection(4_000) }, SENDER),
        (Connection { tls: None, ..connection(4_000) }, SENDER),
        (Connection { helo: Some("forged".into()), ..connection(4_000) }, SENDER),
    ] {
        assert!(!is_relay_host(&policy, other.clone(), sender, context).await, "{other:?}");
    }
}

#[tokio::test]
async fn host_that_leaves_its_table_is_a_stranger() {
    let old = site(r#"accept hosts="+inside""#);
    let context = &example::eval_context(0);
    assert!(is_relay_host(&old, connection(4_000), SENDER, context).await);
    let new = old.with_table("tables/inside", b"", &Review::Stored).unwrap();
    assert!(!is_relay_host(&new, connection(4_000), SENDER, context).await);
}

#[tokio::test]
async fn trust_ends_with_the_message() {
    let old = site(r#"accept hosts="+inside" senders="*@a.example""#);
    let new = old.with_table("tables/inside", b"", &Review::Stored).unwrap();
    let context = &example::eval_context(0);
    let session = &mut connection(4_000);
    for (policy, sender, expected) in [
        (&old, SENDER, SenderKind::RelayHost),
        (&old, "printer@b.example", SenderKind::Stranger),
        (&old, SENDER, SenderKind::RelayHost),
        (&new, SENDER, SenderKind::Stranger),
    ] {
        assert_eq!(policy.sender_kind(session, sender, "", context).await, expected, "{sender}");
        assert_eq!(policy.guards(session), expected == SenderKind::Stranger);
        session.forget_message();
        // The verdict on the flow of mail still counts this client's refusals as our own.
        assert!(session.was_relay_host);
    }
}

#[tokio::test]
async fn host_that_loses_its_reputation_is_asked_about_again() {
    let policy = site(r#"deny reputation="bad"; accept hosts="+inside""#);
    let context = &example::eval_context(0);
    assert!(is_relay_host(&policy, connection(4_000), SENDER, context).await);
    for _ in 0..5 {
        let client = connection(4_000).client.ip();
        context.clients.count(client, "a.example", ClientEvent::Spam, SystemClock.now());
    }
    assert!(!is_relay_host(&policy, connection(4_000), SENDER, context).await);
}
