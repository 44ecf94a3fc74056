//! Servers with several addresses, of which only some work.

use std::{io, net::IpAddr};

use async_trait::async_trait;
use ppsw_dial::{Dialer, Stream};
use tokio::time::sleep;

use super::*;

/// Leads the address `127.0.1.N` to the server with the index N. `None` drops all packets.
struct Network(Vec<Option<SocketAddr>>);

#[async_trait]
impl Dialer for Network {
    async fn connect(
        &self,
        _: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let IpAddr::V4(address) = to.ip() else { panic!("{to}") };
        let Some(server) = self.0[usize::from(address.octets()[3])] else {
            sleep(limit).await;
            return Err(io::ErrorKind::TimedOut.into());
        };
        TcpConnector::default().connect(None, server, limit).await
    }
}

fn client(servers: &[Option<SocketAddr>]) -> HttpsFetcher {
    let mut dns = FixedDns::default();
    for (number, _) in (0..).zip(servers) {
        dns = dns.with_address(HOST, [127, 0, 1, number].into());
    }
    let limits = FetchLimits {
        connect_timeout: Duration::from_secs(5),
        total_timeout: Duration::from_secs(9),
        bytes_max: BYTES,
    };
    HttpsFetcher::new(Arc::new(dns), Arc::new(Network(servers.to_vec())), limits)
}

fn is_hello(fetched: &Result<Fetched, FetchError>) -> bool {
    matches!(fetched, Ok(Fetched::File { content, .. }) if content == b"hello")
}

#[tokio::test]
async fn addresses_that_are_silent_or_fail_the_handshake_are_passed_over() {
    let ca = Authority::new("ca");
    let mute = net::listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let mute = Some(mute.local_addr().unwrap());
    let mut wrong = Server::start(&self_signed(HOST), |_| Answer::Say(ok("forged")));
    let good = Server::start(&ca.issue(HOST, 2100), |_| Answer::Say(ok("hello")));
    let source = source(HOST, good.address, &ca.pem);
    let servers = [None, mute, Some(wrong.address), None, Some(good.address)];
    let fetched = client(&servers).fetch(&source, None).await;
    assert!(is_hello(&fetched), "{fetched:?}");
    assert!(wrong.asked.try_recv().unwrap_or_default().is_empty());
    let error = client(&servers[..4]).fetch(&source, None).await.unwrap_err();
    assert_eq!(error.kind(), "certificate");
}

#[tokio::test]
async fn policy_comes_from_any_address_that_has_it() {
    let ca = Authority::new("ca");
    let answers = [
        Answer::Hang(String::new()),
        Answer::Say(head("503 Service Unavailable", "")),
        Answer::Say(head("302 Found", "Location: /other\r\n")),
        Answer::Break(head("200 OK", "Content-Length: 9\r\n")),
        Answer::Say(ok("hello")),
    ];
    let servers = answers.map(|it| Server::start(&ca.issue(HOST, 2100), move |_| it.clone()));
    let client = client(&servers.each_ref().map(|server| Some(server.address))).for_policies();
    let fetched = client.fetch(&source(HOST, servers[0].address, &ca.pem), None).await;
    assert!(is_hello(&fetched), "{fetched:?}");
}

#[tokio::test]
async fn document_is_posted_only_once() {
    let ca = Authority::new("ca");
    let start = || Server::start(&ca.issue(HOST, 2100), |_| Answer::Say(head("500 Broken", "")));
    let mut servers = [start(), start()];
    let client = client(&servers.each_ref().map(|server| Some(server.address))).for_policies();
    let url = format!("https://{HOST}/");
    client.post(&url, "text/plain", "".into(), &ca.pem).await.unwrap_err();
    let asked = servers.iter_mut().filter_map(|server| server.asked.try_recv().ok());
    assert_eq!(asked.filter(|request| request.starts_with("POST")).count(), 1);
}

#[tokio::test]
async fn only_services_are_completed_and_prove_the_name_in_their_url() {
    let ca = Authority::new("ca");
    let completed = format!("{HOST}.svc");
    let servers = [HOST, &completed]
        .map(|name| Server::start(&ca.issue(name, 2100), |_| Answer::Say(ok("hello"))));
    let dns = FixedDns::default().with_search_domain("svc");
    let dns = Arc::new(dns.with_address(&completed, [127, 0, 0, 1].into()));
    let client = HttpsFetcher { dns, ..fetcher() };
    let [right, wrong] = servers.each_ref().map(|server| source(HOST, server.address, &ca.pem));
    assert_eq!(client.fetch(&right, None).await.unwrap_err().kind(), "dns");
    let client = client.for_services();
    assert!(is_hello(&client.fetch(&right, None).await));
    assert_eq!(client.fetch(&wrong, None).await.unwrap_err().kind(), "certificate");
}
