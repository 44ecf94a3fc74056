//! Connects to a web server, directly or through the proxy, by whichever address works first.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use ppsw_dial::{Stream, interleave, race};
use ppsw_policy::{dns::DnsError, public::is_public, route::service_addresses};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_rustls::TlsConnector;
use url::{Host, Url};

use super::{
    Connection, FETCH_HEAD_BYTES_MAX, FetchError, HttpsFetcher, Proxy, protocol_error, tls_error,
};

/// One way to a server. The `target` of a tunnel is the `host:port` that the proxy connects to.
enum Route<'a> {
    Direct(SocketAddr),
    Tunnel { proxy: &'a Proxy, proxy_address: SocketAddr, target: String },
}

impl HttpsFetcher {
    /// Returns the first connection whose TLS handshake succeeds.
    pub(super) async fn connect(
        &self,
        url: &Url,
        tls: &Arc<ClientConfig>,
        deadline: Instant,
    ) -> Result<Connection, FetchError> {
        self.race_addresses(url, tls, deadline, |connection| async { Ok(connection) }).await
    }

    /// Races the addresses of a server. One wins only if `work` succeeds on its connection, so
    /// `work` may run several times at once.
    pub(super) async fn race_addresses<T, F: Future<Output = Result<T, FetchError>>>(
        &self,
        url: &Url,
        tls: &Arc<ClientConfig>,
        deadline: Instant,
        work: impl Fn(Connection) -> F,
    ) -> Result<T, FetchError> {
        let host = host(url).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| FetchError::Unusable(format!("{host:?} is not a valid server name")))?;
        let routes = self.routes(url, deadline).await?;
        let connect_deadline = deadline.min(Instant::now() + self.fetch_limits.connect_timeout);
        // Each `async move` block below must capture references, not the values.
        let name = &name;
        let work = &work;
        let mut attempts = Vec::new();
        for route in &routes {
            attempts.push(async move {
                let stream = self.open(url, route, connect_deadline).await?;
                let connection = self.tls_handshake(stream, name, tls, connect_deadline).await?;
                work(connection).await
            });
        }
        race(attempts).await.map_err(|errors| {
            let furthest = errors.into_iter().max_by_key(error_rank);
            furthest.unwrap_or_else(|| no_connection(url, "no address".to_owned()))
        })
    }

    /// Returns all ways to a server, in the order in which they are tried.
    async fn routes(&self, url: &Url, deadline: Instant) -> Result<Vec<Route<'_>>, FetchError> {
        let Some(proxy) = self.proxy.as_deref().filter(|proxy| proxy.is_used_for(url)) else {
            let addresses = self.allowed_addresses(url, deadline).await?;
            return Ok(addresses.into_iter().map(Route::Direct).collect());
        };
        let targets = if self.is_public_only {
            // Given the name, the proxy might find another address than the one that was checked.
            let addresses = self.allowed_addresses(url, deadline).await?;
            addresses.iter().map(ToString::to_string).collect()
        } else {
            vec![format!("{}:{}", host(url), port(url))]
        };
        let lookup = service_addresses(&*self.dns, host(&proxy.url));
        let addresses = self.resolve(&proxy.url, lookup, deadline).await;
        let addresses = interleave(addresses.map_err(|error| no_tunnel(url, proxy, &error))?);
        let mut routes = Vec::new();
        for target in targets {
            for &proxy_address in &addresses {
                routes.push(Route::Tunnel { proxy, proxy_address, target: target.clone() });
            }
        }
        Ok(routes)
    }

    /// Opens the stream of a route, still without TLS.
    async fn open(
        &self,
        url: &Url,
        route: &Route<'_>,
        deadline: Instant,
    ) -> Result<Box<dyn Stream>, FetchError> {
        let (proxy, proxy_address, target) = match route {
            Route::Direct(to) => return self.connect_tcp(url, *to, deadline).await,
            Route::Tunnel { proxy, proxy_address, target } => (proxy, proxy_address, target),
        };
        let tunnel = async {
            let stream = self
                .connect_tcp(&proxy.url, *proxy_address, deadline)
                .await
                .map_err(io::Error::other)?;
            timeout_at(deadline, proxy.tunnel(stream, target)).await?
        };
        tunnel.await.map_err(|error| no_tunnel(url, proxy, &error))
    }

    async fn connect_tcp(
        &self,
        url: &Url,
        to: SocketAddr,
        deadline: Instant,
    ) -> Result<Box<dyn Stream>, FetchError> {
        let time_left = deadline.saturating_duration_since(Instant::now());
        self.dialer.connect(None, to, time_left).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => {
                self.timed_out("connection", self.fetch_limits.connect_timeout)
            }
            _ => no_connection(url, format!("{} port {}: {error}", to.ip(), to.port())),
        })
    }

    /// Starts TLS on a stream, and HTTP/1.1 on top of that.
    async fn tls_handshake(
        &self,
        stream: Box<dyn Stream>,
        name: &ServerName<'static>,
        tls: &Arc<ClientConfig>,
        deadline: Instant,
    ) -> Result<Connection, FetchError> {
        let handshake = TlsConnector::from(Arc::clone(tls)).connect(name.clone(), stream);
        let stream = match timeout_at(deadline, handshake).await {
            Ok(done) => done.map_err(|error| tls_error(&name.to_str(), &error))?,
            Err(_) => {
                return Err(self.timed_out("TLS handshake", self.fetch_limits.connect_timeout));
            }
        };
        let (sender, driver) = http1::Builder::new()
            .max_buf_size(FETCH_HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(protocol_error)?;
        let mut task = JoinSet::new();
        // Ignore errors here: the caller gets them as the result of its request.
        task.spawn(async move { drop(driver.await) });
        Ok(Connection { sender, _task: task })
    }

    /// Returns the addresses that this fetcher may connect to, with the IP families interleaved.
    async fn allowed_addresses(
        &self,
        url: &Url,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, FetchError> {
        let mut addresses = if self.is_for_services {
            self.resolve(url, service_addresses(&*self.dns, host(url)), deadline).await?
        } else {
            self.resolve(url, self.dns.addresses(host(url)), deadline).await?
        };
        if self.is_public_only {
            addresses.retain(|address| is_public(address.ip()));
            if addresses.is_empty() {
                return Err(no_connection(url, "not a public address".to_owned()));
            }
        }
        Ok(interleave(addresses))
    }

    /// Returns the address in a URL, or else those that `lookup` finds for its host.
    async fn resolve(
        &self,
        url: &Url,
        lookup: impl Future<Output = Result<Vec<IpAddr>, DnsError>>,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, FetchError> {
        let addresses = match ip_literal(url) {
            Some(address) => vec![address],
            None => {
                let answer = self.with_deadline(deadline, "DNS answer", lookup).await?;
                answer.map_err(|why| FetchError::NoAddress { host: host(url).to_owned(), why })?
            }
        };
        Ok(addresses.into_iter().map(|address| SocketAddr::new(address, port(url))).collect())
    }
}

/// Ranks the errors of several addresses. The attempt that got furthest says most about the server.
const fn error_rank(error: &FetchError) -> u8 {
    match error {
        FetchError::NoConnection { .. } => 0,
        FetchError::Timeout { .. } => 1,
        FetchError::NoTls { .. } => 2,
        FetchError::Certificate { .. } => 3,
        _ => 4,
    }
}

fn ip_literal(url: &Url) -> Option<IpAddr> {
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

fn no_tunnel(url: &Url, proxy: &Proxy, error: &dyn std::error::Error) -> FetchError {
    no_connection(url, format!("the proxy {}: {error}", proxy.url.authority()))
}
