//! Opens the stream to a web server, directly or through the proxy.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::time::{Instant, timeout_at};
use url::{Host, Url};

use super::{FetchError, HttpsFetcher, Proxy};
use crate::client::{connect::Stream, public::is_public};

/// Maximum number of addresses of a server that are tried.
const ADDRESSES_MAX: usize = 4;

impl HttpsFetcher {
    /// Returns the stream, and the time by which the TLS handshake must be complete.
    pub(super) async fn dial(
        &self,
        url: &Url,
        deadline: Instant,
    ) -> Result<(Box<dyn Stream>, Instant), FetchError> {
        let connect_by = || deadline.min(Instant::now() + self.fetch_limits.connect);
        let Some(proxy) = self.proxy.as_deref().filter(|proxy| proxy.is_used_for(url)) else {
            let addresses = self.allowed_addresses(url, deadline).await?;
            let deadline = connect_by();
            return Ok((self.open(url, &addresses, deadline).await?, deadline));
        };
        let targets = if self.is_public_only {
            // Given the name, the proxy might find another address than the one that was checked.
            let addresses = self.allowed_addresses(url, deadline).await?;
            addresses.iter().map(ToString::to_string).collect()
        } else {
            vec![format!("{}:{}", host(url), port(url))]
        };
        let deadline = connect_by();
        let mut last = "no address".to_owned();
        for target in targets.iter().take(ADDRESSES_MAX) {
            match self.tunnel(proxy, target, deadline).await {
                Ok(stream) => return Ok((stream, deadline)),
                Err(error) => last = format!("the proxy {}: {error}", proxy.url.authority()),
            }
        }
        Err(no_connection(url, last))
    }

    async fn tunnel(
        &self,
        proxy: &Proxy,
        target: &str,
        deadline: Instant,
    ) -> io::Result<Box<dyn Stream>> {
        let addresses = self.addresses(&proxy.url, deadline).await.map_err(io::Error::other)?;
        let stream = self.open(&proxy.url, &addresses, deadline).await.map_err(io::Error::other)?;
        timeout_at(deadline, proxy.tunnel(stream, target)).await?
    }

    async fn open(
        &self,
        url: &Url,
        addresses: &[SocketAddr],
        deadline: Instant,
    ) -> Result<Box<dyn Stream>, FetchError> {
        let mut last = no_connection(url, "no address".to_owned());
        for to in addresses.iter().take(ADDRESSES_MAX) {
            let left = deadline.saturating_duration_since(Instant::now());
            last = match self.connector.connect(None, *to, left).await {
                Ok(stream) => return Ok(stream),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    self.timed_out("connection", self.fetch_limits.connect)
                }
                Err(error) => {
                    no_connection(url, format!("{} port {}: {error}", to.ip(), to.port()))
                }
            };
        }
        Err(last)
    }

    async fn allowed_addresses(
        &self,
        url: &Url,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, FetchError> {
        let mut addresses = self.addresses(url, deadline).await?;
        if self.is_public_only {
            addresses.retain(|address| is_public(address.ip()));
            if addresses.is_empty() {
                return Err(no_connection(url, "not a public address".to_owned()));
            }
        }
        Ok(addresses)
    }

    async fn addresses(&self, url: &Url, deadline: Instant) -> Result<Vec<SocketAddr>, FetchError> {
        let addresses = match literal(url) {
            Some(address) => vec![address],
            None => {
                let asked = self.dns.addresses(host(url));
                let answer = self.within(deadline, "DNS answer", asked).await?;
                answer.map_err(|why| FetchError::NoAddress { host: host(url).to_owned(), why })?
            }
        };
        Ok(addresses.into_iter().map(|address| SocketAddr::new(address, port(url))).collect())
    }
}

fn literal(url: &Url) -> Option<IpAddr> {
    match url.host()? {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default()
}

fn port(url: &Url) -> u16 {
    url.port_or_known_default().unwrap_or(443)
}

fn no_connection(url: &Url, why: String) -> FetchError {
    FetchError::NoConnection { host: host(url).to_owned(), why }
}
