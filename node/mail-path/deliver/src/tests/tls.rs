//! TLS with other servers: when it is used, and what happens if it fails.

use std::sync::Arc;

use ppsw_policy::route::{Protocol, Tls};
use ppsw_smtp_kit::scripted::{Script, Server, StartTls};
use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};

use super::{
    dialogue::destination,
    fake::{Setting, Table, deliver_to},
};

/// Creates a server configuration with a self-signed certificate for a different name.
fn certificate() -> Arc<ServerConfig> {
    let made = rcgen::generate_simple_self_signed(["another.example".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key);
    Arc::new(config.unwrap())
}

async fn server(starttls: Option<StartTls>) -> Server {
    Server::start(Script { starttls, ..Script::default() }).await
}

/// Delivers a message to a server, and returns the main log.
async fn delivered(server: &Server, tls: Tls) -> String {
    let there = ppsw_policy::route::Destination { tls, ..destination(&[server], Protocol::Smtp) };
    let mut table = Table::default();
    table.routes.insert("a@y".to_owned(), vec![deliver_to("a@y", &there)]);
    let setting = Setting::new(table);
    setting.put(1, "s@x", &["a@y"]);
    setting.until("tried", || !setting.outcomes().is_empty()).await;
    setting.finish().await;
    setting.until("logged", || setting.mainlog().contains(" a@y ")).await;
    setting.mainlog()
}

#[tokio::test]
async fn offered_tls_is_used_whatever_the_certificate() {
    for tls in [Tls::May, Tls::Must] {
        let server = server(Some(StartTls::Works(certificate()))).await;
        let log = delivered(&server, tls).await;
        assert!(log.contains(" => a@y ") && log.contains(" X=TLS1.3:TLS_AES_"), "{log}");
        assert_eq!((server.complete().len(), server.connections()), (1, 1));
        let commands = server.commands();
        let verbs: Vec<&str> = commands.iter().map(|line| &line[..4]).collect();
        // The extensions offered before TLS no longer count, so the client asks again.
        assert_eq!(verbs[..3], ["EHLO", "STAR", "EHLO"]);
        assert!(server.complete()[0].mail.contains("SIZE="), "{commands:?}");
    }
    let server = server(Some(StartTls::Works(certificate()))).await;
    let log = delivered(&server, Tls::Never).await;
    assert!(log.contains(" => a@y ") && !log.contains(" X="), "{log}");
}

#[tokio::test]
async fn failed_tls_means_plaintext_or_waiting() {
    let broken = || Some(StartTls::Breaks);
    let injects = || Some(StartTls::Injects(certificate()));
    for (offered, connections) in
        [(None, 1), (Some(StartTls::Refused), 1), (broken(), 2), (injects(), 2)]
    {
        let server = server(offered).await;
        let log = delivered(&server, Tls::May).await;
        assert!(log.contains(" => a@y ") && !log.contains(" X="), "{log}");
        assert_eq!((server.complete().len(), server.connections()), (1, connections));
    }
    for (offered, why) in [
        (None, "required, but not offered by the server"),
        (Some(StartTls::Refused), "after STARTTLS: 454 4.7.0 not now"),
        (broken(), "TLS with remote mail server: "),
        (injects(), "plaintext after its reply to STARTTLS"),
    ] {
        let server = server(offered).await;
        let log = delivered(&server, Tls::Must).await;
        assert!(log.contains(" == a@y ") && log.contains(why), "{why}: {log}");
        assert!(server.complete().is_empty());
    }
}

#[tokio::test]
async fn session_that_breaks_before_a_reply_under_tls_falls_back_unless_tls_is_required() {
    for broken in [
        StartTls::HangsUp(None),
        StartTls::HangsUp(Some("421 4.7.0 TLS is broken")),
        StartTls::HangsUpAfter(certificate(), None),
        StartTls::HangsUpAfter(certificate(), Some("no reply")),
    ] {
        let host = server(Some(broken.clone())).await;
        let log = delivered(&host, Tls::May).await;
        assert!(log.contains(" => a@y ") && !log.contains(" X="), "{log}");
        assert_eq!((host.complete().len(), host.connections()), (1, 2));
        for tls in [Tls::Must, Tls::Verify] {
            let host = server(Some(broken.clone())).await;
            let log = delivered(&host, tls).await;
            assert!(log.contains(" == a@y "), "{log}");
            assert_eq!((host.complete().len(), host.connections()), (0, 1));
        }
    }
}

#[tokio::test]
async fn refusal_under_tls_is_no_reason_for_plaintext() {
    for reply in ["421 4.3.2 busy", "451 4.3.2 busy", "550 5.7.1 no"] {
        let host = server(Some(StartTls::HangsUpAfter(certificate(), Some(reply)))).await;
        let log = delivered(&host, Tls::May).await;
        assert!(log.contains(" == a@y ") && host.complete().is_empty(), "{log}");
    }
}

#[tokio::test]
async fn demand_for_tls_that_has_failed_defers() {
    const DEMAND: &str = "530 5.7.0 Must issue a STARTTLS command first";
    let at_mail = |mail| Script { mail, ..Script::default() };
    let at_rcpt = Script { rcpt: vec![("a@y", "550 5.7.10 encrypt")], ..Script::default() };
    for (starttls, script, waits) in [
        (Some(StartTls::Breaks), at_mail(DEMAND), true),
        (Some(StartTls::Refused), at_mail(DEMAND), true),
        (Some(StartTls::Breaks), at_rcpt, true),
        (Some(StartTls::Breaks), at_mail("550 5.7.1 not you"), false),
        (Some(StartTls::Works(certificate())), at_mail("530 5.7.0 log in"), false),
        (None, at_mail("530 5.7.0 log in"), false),
    ] {
        let log = delivered(&Server::start(Script { starttls, ..script }).await, Tls::May).await;
        assert!(log.contains(if waits { " == a@y " } else { " ** a@y " }), "{log}");
        assert_eq!(log.contains("TLS with remote mail server: "), waits, "{log}");
    }
}
