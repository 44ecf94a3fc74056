//! Callouts treat TLS as deliveries do.

use ppsw_policy::dns::{Dane, DnsError, Mx, Tlsa};
use ppsw_smtp_kit::scripted::StartTls;
use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};

use super::*;
use crate::https::{Fetch, FetchError, Fetched, Source, Validators};

/// Publishes an MTA-STS policy for `sts.example` that lists only `host1`, and the TLSA records of
/// all hosts.
struct Published(Vec<Tlsa>);

#[async_trait]
impl Dns for Published {
    async fn mx(&self, _: &str) -> Result<Vec<Mx>, DnsError> {
        Err(DnsError::NoRecord)
    }
    async fn addresses(&self, _: &str) -> Result<Vec<IpAddr>, DnsError> {
        Err(DnsError::NoRecord)
    }
    async fn names(&self, _: IpAddr) -> Result<Vec<String>, DnsError> {
        Err(DnsError::NoRecord)
    }
    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        let record = (name == "_mta-sts.sts.example").then(|| vec!["v=STSv1; id=1".to_owned()]);
        record.ok_or(DnsError::NoName)
    }
    async fn tlsa(&self, host: &str, _: u16) -> Result<Dane, DnsError> {
        Ok(Dane { base: host.to_owned(), records: self.0.clone(), domains: Vec::new() })
    }
}

#[async_trait]
impl Fetch for Published {
    async fn fetch(&self, _: &Source, _: Option<&Validators>) -> Result<Fetched, FetchError> {
        let content = b"version: STSv1\nmode: enforce\nmx: host1\nmax_age: 999\n".into();
        Ok(Fetched::File { content, validators: Validators::default() })
    }
}

/// Returns a bench that obeys the publications, and a server whose certificate it trusts for `host1`.
async fn obeying(records: Vec<Tlsa>) -> (Bench, Server) {
    let made = rcgen::generate_simple_self_signed(["host1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key);
    let starttls = Some(StartTls::Works(Arc::new(config.unwrap())));
    let mut bench = Bench::new();
    let published = Arc::new(Published(records));
    let ca_file = bench.dir.path().join("ca.pem");
    files::write(&ca_file, made.cert.pem().as_bytes()).unwrap();
    let sts =
        StsPolicies::new(published.clone(), published.clone(), bench.clock.clone(), Some(ca_file));
    bench.caller = bench.caller.with_sts(published, sts);
    (bench, Server::start(Script { starttls, ..Script::default() }).await)
}

fn was_asked(server: &Server) -> bool {
    server.commands().iter().any(|command| command.starts_with("MAIL"))
}

#[tokio::test]
async fn demand_for_tls_that_has_failed_is_no_answer() {
    const DEMAND: &str = "530 5.7.0 Must STARTTLS";
    let at_mail = Script { mail: DEMAND, ..Script::default() };
    let at_rcpt = Script { rcpt: vec![("a@y", DEMAND)], ..Script::default() };
    for script in [at_mail, at_rcpt] {
        for starttls in [StartTls::Breaks, StartTls::Refused] {
            let broken = Server::start(Script { starttls: Some(starttls), ..script.clone() }).await;
            let bench = Bench::new();
            let repaired = refusing().await;
            let answer = bench.ask(&at(&[&broken]), "a@y.example").await;
            assert!(is_later(&answer, "it refuses plaintext"), "{answer:?}");
            assert_eq!(bench.ask(&at(&[&repaired]), "a@y.example").await, Answer::Yes);
        }
    }
}

#[tokio::test]
async fn broken_or_silent_tls_leaves_time_for_plaintext() {
    for starttls in [StartTls::HangsUp(None), StartTls::Stalls] {
        let server = Server::start(Script { starttls: Some(starttls), ..Script::default() }).await;
        let required = Destination { tls: Tls::Must, ..at(&[&server]) };
        let answer = Bench::new().ask(&required, "a@y.example").await;
        assert!(is_later(&answer, "") && !was_asked(&server), "{answer:?}");
        assert_eq!(Bench::new().ask(&at(&[&server]), "a@y.example").await, Answer::Yes);
    }
}

#[tokio::test]
async fn only_hosts_that_pass_mta_sts_are_asked() {
    let (bench, listed) = obeying(Vec::new()).await;
    let old = refusing().await;
    let plain = refusing().await;
    let answer = bench.ask(&at(&[&old]), "gone@sts.example").await;
    assert!(is_later(&answer, "lists none of its mail servers"), "{answer:?}");
    let answer = bench.ask(&at(&[&old, &plain]), "gone@sts.example").await;
    assert!(is_later(&answer, "not offered"), "{answer:?}");
    assert_eq!(bench.ask(&at(&[&old, &listed]), "gone@sts.example").await, Answer::Yes);
    assert!(old.connections() == 0 && !was_asked(&plain));
    // The host still answers for a domain that demands nothing.
    assert_eq!(bench.ask(&at(&[&plain]), "a@y.example").await, Answer::Yes);
}

#[tokio::test]
async fn only_hosts_that_pass_dane_are_asked() {
    // A digest of the wrong length demands TLS, but no particular certificate.
    for (length, is_asked) in [(32, false), (2, true)] {
        let record = Tlsa { usage: 3, selector: 1, matching: 1, data: vec![0; length] };
        let (bench, server) = obeying(vec![record]).await;
        let plain = refusing().await;
        let answer = bench.ask(&at(&[&plain, &server]), "a@y.example").await;
        assert_eq!(answer == Answer::Yes, is_asked, "{answer:?}");
        assert_eq!(is_later(&answer, "TLSA"), !is_asked, "{answer:?}");
        assert_eq!((was_asked(&plain), was_asked(&server)), (false, is_asked));
    }
}
