//! Tunnels through an HTTP proxy (RFC 9110 §9.3.6). TLS and its verification stay end to end.

use std::{io, net::IpAddr};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ipnet::IpNet;
use rustls::pki_types::DnsName;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use url::{Host, Url};
use zeroize::Zeroizing;

use super::{FETCH_HEAD_BYTES_MAX, printable_excerpt};
use crate::connect::Stream;

/// An HTTP proxy, with its login and the hosts that are reached without it.
pub struct Proxy {
    pub(super) url: Url,
    /// The line with `Proxy-Authorization`, or nothing.
    authorization: Zeroizing<String>,
    exceptions: Vec<Exception>,
}

/// An entry of `no_proxy`.
enum Exception {
    Domain(String),
    Network(IpNet),
}

impl Exception {
    fn parse(text: &str) -> Result<Self, String> {
        if let Ok(network) = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()) {
            return Ok(Self::Network(network));
        }
        let domain = text.trim_matches('.');
        DnsName::try_from(domain).map_err(|_| {
            format!("no_proxy: expected a domain, an address or a network, found {text:?}")
        })?;
        Ok(Self::Domain(domain.to_ascii_lowercase()))
    }

    /// Whether the URL's host is this domain, one of its subdomains, or an address in this network.
    fn covers(&self, url: &Url) -> bool {
        match (self, url.host()) {
            (Self::Domain(domain), Some(Host::Domain(host))) => {
                let prefix = host.trim_end_matches('.').strip_suffix(domain.as_str());
                prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
            }
            (Self::Network(IpNet::V4(network)), Some(Host::Ipv4(host))) => network.contains(&host),
            (Self::Network(IpNet::V6(network)), Some(Host::Ipv6(host))) => network.contains(&host),
            _ => false,
        }
    }
}

impl Proxy {
    /// Checks the settings. Errors do not quote the URL, because it may contain a password.
    pub fn new(url: &str, exceptions: &[String]) -> Result<Self, String> {
        const EXPECTED: &str = "https_proxy: expected a URL such as http://proxy.example.org:3128";
        let Ok(url) = Url::parse(url) else { return Err(EXPECTED.into()) };
        if url.scheme() != "http" || url.path() != "/" {
            return Err(EXPECTED.into());
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err("https_proxy: move the user and password to https_proxy_login_file".into());
        }
        let exceptions = exceptions.iter().map(|it| Exception::parse(it));
        let exceptions = exceptions.collect::<Result<_, _>>()?;
        Ok(Self { url, authorization: Zeroizing::default(), exceptions })
    }

    /// Adds basic authentication with the content of the login file.
    pub fn with_login(self, content: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(content).unwrap_or_default();
        let login = text.lines().next().unwrap_or_default();
        if !login.contains(':') {
            return Err("https_proxy_login_file: expected USER:PASSWORD in the first line".into());
        }
        let encoded = Zeroizing::new(BASE64_STANDARD.encode(login));
        let authorization = Zeroizing::new(format!("Proxy-Authorization: Basic {}\r\n", *encoded));
        Ok(Self { authorization, ..self })
    }

    pub(super) fn is_used_for(&self, url: &Url) -> bool {
        !self.exceptions.iter().any(|exception| exception.covers(url))
    }

    /// Asks the proxy on `stream` for a tunnel to a host and port. The caller limits the time.
    pub(super) async fn tunnel(
        &self,
        mut stream: Box<dyn Stream>,
        target: &str,
    ) -> io::Result<Box<dyn Stream>> {
        let login = self.authorization.as_str();
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n");
        stream.write_all(Zeroizing::new(request).as_bytes()).await?;

        // Read the head of the response, which ends with an empty line.
        let mut response = BufReader::new(stream).take(FETCH_HEAD_BYTES_MAX as u64);
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if response.read_until(b'\n', &mut head).await? == 0 {
                return Err(io::Error::other("its response is incomplete or too long"));
            }
        }

        // After any 2xx status, the rest of the stream is the tunnel.
        let head = String::from_utf8_lossy(&head);
        let line = head.lines().next().unwrap_or_default();
        let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.split(' ').nth(1));
        let advice = match status.and_then(|status| status.parse::<u16>().ok()) {
            Some(200..300) => return Ok(Box::new(response.into_inner())),
            Some(407) => "; check https_proxy_login_file",
            _ => "",
        };
        Err(io::Error::other(format!("it answered {}{advice}", printable_excerpt(line))))
    }
}
