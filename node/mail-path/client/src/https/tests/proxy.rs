//! Requests through a proxy in memory, and with additional CAs.

use std::{io, net::IpAddr, sync::Mutex};

use async_trait::async_trait;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional, duplex};

use super::*;
use crate::{
    connect::{Dialer, Stream},
    https::Proxy,
};

const PROXY: &str = "127.0.0.2:3128";
const OPEN: &str = "HTTP/1.0 200 Connection established\r\nVia: test\r\n\r\n";

/// A network that has only a proxy. Whatever a request names, its tunnel leads to `server`.
#[derive(Clone)]
struct Network {
    response: String,
    server: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

#[async_trait]
impl Dialer for Network {
    async fn connect(
        &self,
        _: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        if to.is_ipv6() {
            return std::future::pending().await;
        }
        if to != PROXY.parse().unwrap() {
            return Err(io::Error::other("no direct connections"));
        }
        let (near, mut far) = duplex(4096);
        let network = self.clone();
        tokio::spawn(async move {
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                request.push(far.read_u8().await?.into());
            }
            network.requests.lock().unwrap().push(request);
            far.write_all(network.response.as_bytes()).await?;
            let mut server = TcpConnector::open(None, network.server, limit).await?;
            copy_bidirectional(&mut far, &mut server).await
        });
        Ok(Box::new(near))
    }
}

struct Site {
    ca: Authority,
    server: Server,
    network: Network,
}

impl Site {
    fn new(response: &str) -> Self {
        let ca = Authority::new("ca");
        let server = Server::start(&ca.issue(HOST, 2100), |_| Answer::Say(ok("hello")));
        let response = response.to_owned();
        let network = Network { response, server: server.address, requests: Arc::default() };
        Self { ca, server, network }
    }

    fn client(&self, dns: FixedDns) -> HttpsFetcher {
        let proxy = Proxy::new(&format!("http://{PROXY}"), &["inside.example".to_owned()]).unwrap();
        let proxy = proxy.with_login(b"anna:secret\r\n").unwrap();
        let network = Arc::new(self.network.clone());
        let limits = FetchLimits {
            connect_timeout: Duration::from_secs(30),
            total_timeout: Duration::from_secs(30),
            bytes_max: BYTES,
        };
        HttpsFetcher::new(Arc::new(dns), network, limits).with_proxy(Some(proxy))
    }

    async fn get(&self, client: &HttpsFetcher, host: &str) -> String {
        let answer =
            client.post(&format!("https://{host}/"), "text/plain", "".into(), &self.ca.pem).await;
        answer.map_or_else(|error| error, |content| String::from_utf8(content).unwrap())
    }
}

#[tokio::test]
async fn proxy_resolves_names_and_only_it_gets_the_login() {
    let mut site = Site::new(OPEN);
    let client =
        site.client(FixedDns::default().with_address("inside.example", site.server.address.ip()));
    assert_eq!(site.get(&client, HOST).await, "hello");
    let login = "Proxy-Authorization: Basic YW5uYTpzZWNyZXQ=";
    let expected = format!("CONNECT {HOST}:443 HTTP/1.1\r\nHost: {HOST}:443\r\n{login}\r\n\r\n");
    assert_eq!(*site.network.requests.lock().unwrap(), [expected]);
    assert!(!site.server.asked.recv().await.unwrap().contains("Basic"));
    assert!(site.get(&client, "other.example").await.contains("is for another name"));
    assert!(site.get(&client, "inside.example").await.contains("no direct connections"));
}

#[tokio::test]
async fn proxy_gets_only_checked_addresses_for_the_urls_of_strangers() {
    let site = Site::new(OPEN);
    let dns = FixedDns::default()
        .with_address("other.example", site.server.address.ip())
        .with_address("inside.example", site.server.address.ip())
        .with_address(HOST, site.server.address.ip())
        .with_address(HOST, "3000::1".parse().unwrap());
    let client = site.client(dns).public_only();
    for host in ["other.example", "inside.example", "127.0.0.1", "[::1]"] {
        assert!(site.get(&client, host).await.contains("not a public address"), "{host}");
    }
    assert!(site.get(&client, "unknown.example").await.contains("has no address"));
    assert_eq!(site.get(&client, HOST).await, "hello");
    let requests = site.network.requests.lock().unwrap();
    assert!(
        requests.len() == 1 && requests[0].starts_with("CONNECT [3000::1]:443 "),
        "{requests:?}"
    );
}

#[tokio::test]
async fn proxy_may_have_a_short_name_even_for_policies() {
    let site = Site::new(OPEN);
    let dns = FixedDns::default()
        .with_search_domain("svc")
        .with_address("proxy.svc", "127.0.0.2".parse().unwrap());
    let proxy = Proxy::new("http://proxy:3128", &[]).unwrap();
    let client = site.client(dns).with_proxy(Some(proxy)).for_policies();
    assert_eq!(site.get(&client, HOST).await, "hello");
}

#[tokio::test]
async fn silent_address_of_the_proxy_is_passed_over() {
    let site = Site::new(OPEN);
    let dns = FixedDns::default()
        .with_address("proxy.example", "::1".parse().unwrap())
        .with_address("proxy.example", "127.0.0.2".parse().unwrap());
    let proxy = Proxy::new("http://proxy.example:3128", &[]).unwrap();
    assert_eq!(site.get(&site.client(dns).with_proxy(Some(proxy)), HOST).await, "hello");
}

#[tokio::test]
async fn errors_name_the_proxy() {
    let endless = "x".repeat(70_000);
    for (response, expected) in [
        ("HTTP/1.1 407 Log in\r\n\r\n", "check https_proxy_login_file"),
        ("HTTP/1.1 403 Forbidden\r\n\r\n", "403 Forbidden"),
        ("220 200 other protocol\n\n", "it answered 220"),
        (endless.as_str(), "too long"),
    ] {
        let site = Site::new(response);
        let error = site.get(&site.client(FixedDns::default()), HOST).await;
        assert!(error.contains(PROXY) && error.contains(expected), "{error}");
    }
}

#[test]
fn settings_are_checked_and_exceptions_match_whole_labels() {
    for url in ["proxy.example:3128", "socks5://proxy.example", "http://anna:secret@proxy.example"]
    {
        assert!(!Proxy::new(url, &[]).err().unwrap().contains("secret"));
    }
    assert!(Proxy::new("http://proxy.example", &["*.a.example".to_owned()]).is_err());
    let exceptions = [".A.example", "192.0.2.0/25", "::1"].map(String::from);
    let proxy = Proxy::new("http://proxy.example", &exceptions).unwrap();
    let is_used = |host: &str| proxy.is_used_for(&format!("https://{host}/").parse().unwrap());
    assert_eq!(["a.example", "www.a.example.", "192.0.2.1", "[::1]"].map(is_used), [false; 4]);
    assert_eq!(["aa.example", "a.example.org", "192.0.2.200"].map(is_used), [true; 3]);
}

#[tokio::test]
async fn additional_cas_count_unless_a_request_has_its_own() {
    let site = Site::new(OPEN);
    let usual = source(HOST, site.server.address, "");
    let client = site.client(FixedDns::default());
    assert_eq!(client.fetch(&usual, None).await.unwrap_err().kind(), "certificate");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(site.ca.pem.as_bytes()).unwrap()).unwrap();
    let client = client.also_trusting(roots);
    client.fetch(&usual, None).await.unwrap();
    let pinned = source(HOST, site.server.address, &Authority::new("other").pem);
    assert_eq!(client.fetch(&pinned, None).await.unwrap_err().kind(), "certificate");
}
