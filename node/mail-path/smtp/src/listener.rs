//! Accepts TCP connections, and either starts a session for each or turns it away with `421`.
//! Behind a load balancer, the real addresses are read from the PROXY header first.
//!
//! A connection is turned away while the node drains, is overloaded, or has reached its limits for
//! sessions. An admitted one holds a [`Ticket`] for its place until its task ends.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use ipnet::IpNet;
use ppsw_observe::proxies::contains;
use ppsw_policy::{Endpoints, Personality, Service};
use ppsw_proto::control::refused_proxy::Refusal as ProxyRefusal;
use ppsw_spool::env::descriptors;
use ppsw_sys::{
    contain::{Scope, Task},
    gate::{self, Gate},
    limits::ACCEPT_BACK_OFF,
    net::{self, BindError},
    proxy::{self, ProxyError},
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::{
    admission::{Refusal, Ticket},
    front_end::FrontEnd,
    session,
};

/// How long an untrusted client waits for its refusal if it sends nothing. A balancer sends its header
/// at once.
const UNTRUSTED_HEADER_TIMEOUT: Duration = Duration::from_millis(200);

/// The balancers whose PROXY header a listener expects.
#[derive(Debug)]
enum Balancers {
    /// Clients connect directly.
    None,
    Networks(Vec<IpNet>),
    /// The networks are those that the cluster names at the time of each connection.
    OfCluster,
}

/// One address that accepts connections.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    service: Service,
    /// The address at which the node's own programs use this listener.
    local_smtp: Option<SocketAddr>,
    balancers: Balancers,
}

impl Listener {
    /// Opens the address. [`Service::Submissions`] speaks TLS from the first byte.
    pub fn open(address: SocketAddr, service: Service) -> Result<Self, BindError> {
        Ok(Self::new(net::listen(address)?, service))
    }

    /// Serves a socket that already listens.
    pub const fn new(socket: TcpListener, service: Service) -> Self {
        Self { socket, service, local_smtp: None, balancers: Balancers::None }
    }

    /// Sets the address for the node's own programs. A wildcard listener has others besides it.
    #[must_use]
    pub fn for_programs(self, local_smtp: Option<SocketAddr>) -> Self {
        Self { local_smtp, ..self }
    }

    /// Requires that every connection comes from `balancers` and begins with a PROXY header. The
    /// addresses in the header then replace those of the socket.
    #[must_use]
    pub fn behind(self, balancers: Vec<IpNet>) -> Self {
        Self { balancers: Balancers::Networks(balancers), ..self }
    }

    /// Like [`Self::behind`], with the networks of the cluster's balancer.
    #[must_use]
    pub fn behind_balancer_of_cluster(self) -> Self {
        Self { balancers: Balancers::OfCluster, ..self }
    }

    /// Returns a gate with which new clients can be held back.
    pub fn gate(&self) -> io::Result<Gate> {
        Gate::of(&self.socket)
    }

    /// Returns the address, with the real port if 0 was requested.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts connections until the future is dropped. Sessions go on without it: see
    /// [`super::Activity::finish`].
    pub async fn run(self, front: Arc<FrontEnd>) {
        loop {
            match descriptors::accept(&self.socket).await {
                Ok((stream, client)) => self.handle_connection(&front, stream, client).await,
                Err(error) if affects_one_connection(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept SMTP connections; retrying");
                    metrics::counter!("ppsw_smtp_accept_errors_total").increment(1);
                    sleep(ACCEPT_BACK_OFF).await;
                }
            }
        }
    }

    /// Passes a new connection on to admission, by way of its PROXY header if one is required.
    async fn handle_connection(
        &self,
        front: &Arc<FrontEnd>,
        stream: TcpStream,
        client: SocketAddr,
    ) {
        // This fails if the client has already gone.
        let Ok(server) = stream.local_addr() else { return };
        gate::release(&stream, server);
        let is_at_local_smtp =
            self.local_smtp.is_some_and(|it| it == server || it.ip().is_unspecified());
        let connection = PendingConnection {
            stream,
            client,
            server,
            service: self.service,
            is_at_local_smtp,
            is_health_check: false,
        };
        let proxies = &front.activity.proxies;
        let (is_trusted, refusal) = match &self.balancers {
            Balancers::None => return connection.admit_or_refuse(front),
            Balancers::Networks(networks) => {
                (contains(networks, client.ip()), ProxyRefusal::NotInSettings)
            }
            Balancers::OfCluster => {
                (proxies.is_of_cluster(client.ip()), ProxyRefusal::NotInCluster)
            }
        };
        if is_trusted {
            proxies.note_trusted(front.clock.instant());
            connection.admit_after_proxy_header(front).await;
        } else {
            connection.refuse_untrusted(front, refusal);
        }
    }
}

/// Whether only one connection failed, because its client gave up early. Then there is no reason to
/// wait.
fn affects_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// A connection that has no session yet.
struct PendingConnection {
    stream: TcpStream,
    client: SocketAddr,
    server: SocketAddr,
    service: Service,
    is_at_local_smtp: bool,
    /// The balancer itself is the client. Its health checks come every few seconds, so they are not
    /// logged.
    is_health_check: bool,
}

impl PendingConnection {
    fn endpoints(&self) -> Endpoints {
        Endpoints {
            client: self.client.ip().to_canonical(),
            server: SocketAddr::new(self.server.ip().to_canonical(), self.server.port()),
            service: self.service,
            is_at_local_smtp: self.is_at_local_smtp,
        }
    }

    /// Reads the balancer's PROXY header, and then begins the session.
    async fn admit_after_proxy_header(mut self, front: &Arc<FrontEnd>) {
        // The semaphore limits how many connections may be waiting for their header. At the limit,
        // we pause the accept loop, so that a burst stays in the kernel's queue. We do not refuse
        // these connections, because we cannot tell whose they are until their headers are read.
        let Ok(permit) = Arc::clone(&front.activity.pending_proxy_headers).acquire_owned().await
        else {
            return self.turn_away(front, "full", "421 4.3.2 Too many connections\r\n");
        };
        let front = Arc::clone(front);
        front.activity.tasks.clone().spawn(async move {
            let read_or_panic = {
                let read = pin!(timeout(proxy::HEADER_TIMEOUT, proxy::read(&mut self.stream)));
                Scope::of(Task::Session).catch(read).await
            };
            drop(permit);
            let Ok(read_or_timeout) = read_or_panic else {
                return self.turn_away(&front, "bad_proxy", "421 4.3.0 Internal error\r\n");
            };
            match read_or_timeout {
                Ok(header) => self.handle_proxy_header(&front, header),
                Err(_timed_out) => self.refuse_without_proxy_header(&front),
            }
        });
    }

    /// Turns away a connection from an untrusted address. If it begins with a PROXY header, its sender
    /// is remembered, because it may be a balancer whose address was mistyped.
    fn refuse_untrusted(mut self, front: &Arc<FrontEnd>, refusal: ProxyRefusal) {
        const REPLY: &str = "421 4.7.0 Connect to the balancer\r\n";
        let Ok(permit) = Arc::clone(&front.activity.pending_untrusted_headers).try_acquire_owned()
        else {
            return self.turn_away(front, "bad_proxy", REPLY);
        };
        let front = Arc::clone(front);
        front.activity.tasks.clone().spawn(async move {
            let header = {
                let read = pin!(timeout(UNTRUSTED_HEADER_TIMEOUT, proxy::read(&mut self.stream)));
                Scope::of(Task::Session).catch(read).await
            };
            drop(permit);
            if matches!(header, Ok(Ok(Ok(_)))) {
                let now = front.clock.instant();
                front.activity.proxies.note_refusal(self.client.ip(), self.server, refusal, now);
            }
            self.turn_away(&front, "bad_proxy", REPLY);
        });
    }

    /// Begins the session if the header is valid. One without addresses is a health check.
    fn handle_proxy_header(
        mut self,
        front: &Arc<FrontEnd>,
        header: Result<Option<proxy::Addresses>, ProxyError>,
    ) {
        match header {
            Ok(Some(addresses)) => {
                self.client = addresses.client;
                self.server = addresses.server;
                self.admit_or_refuse(front);
            }
            Ok(None) => {
                self.is_health_check = true;
                self.admit_or_refuse(front);
            }
            // The balancer has only checked that it can connect.
            Err(ProxyError::Silent) => {}
            Err(error) => {
                tracing::warn!(
                    balancer = %self.client,
                    %error,
                    "connection without a valid PROXY header"
                );
                self.refuse_without_proxy_header(front);
            }
        }
    }

    fn refuse_without_proxy_header(self, front: &FrontEnd) {
        self.turn_away(front, "bad_proxy", "421 4.7.0 PROXY header expected\r\n");
    }

    /// Gives the client a session, if it may have one.
    fn admit_or_refuse(self, front: &Arc<FrontEnd>) {
        if front.activity.is_draining() {
            let text = "421 4.3.2 This host is not accepting mail now, try another\r\n";
            return self.turn_away(front, "draining", text);
        }

        let policy = front.rules.current();
        let client = self.client.ip();
        let personality = policy.personality_of(self.endpoints());
        let ticket = match front.admit(client, &personality, &policy) {
            Ok(ticket) => ticket,
            Err(refusal) => {
                // These two refusals show that the whole node lacks capacity, so they count when
                // the cluster judges whether mail is flowing. In contrast, `HostFull` concerns only
                // one client, and `Shed` is deliberate throttling.
                if matches!(refusal, Refusal::Full | Refusal::Busy) && !self.is_health_check {
                    session::flow::record_lack_of_room(front, &personality, client);
                }
                let text = format!("421 4.7.0 {refusal}\r\n");
                return self.turn_away(front, refusal.label(), &text);
            }
        };
        count_connection(&personality, "accepted");
        self.spawn_session(front, ticket);
    }

    fn spawn_session(self, front: &Arc<FrontEnd>, ticket: Ticket) {
        // A failure only costs latency, so it is ignored.
        let _ = self.stream.set_nodelay(true);
        let ends = session::Ends {
            client: self.client,
            server: self.server,
            service: self.service,
            is_at_local_smtp: self.is_at_local_smtp,
            is_health_check: self.is_health_check,
        };
        let stream = Box::new(self.stream);
        let session_front = Arc::clone(front);
        // The future of a session has several KiB. A block that captured it would hold it twice,
        // and spawning it without a box would copy it many times.
        front.activity.tasks.spawn(Box::pin(async move {
            session::serve(session_front, stream, ends).await;
            drop(ticket);
        }));
    }

    /// Sends `text` and closes the connection. The refusal is counted under `metric_label`.
    fn turn_away(self, front: &FrontEnd, metric_label: &'static str, text: &str) {
        let personality = front.rules.current().personality_of(self.endpoints());
        count_connection(&personality, metric_label);
        if !self.is_health_check {
            front.events.connection_refused(self.client, self.server, text.trim_end());
        }
        // With implicit TLS, nothing can be said before the handshake.
        let is_plaintext = self.service != Service::Submissions;
        net::turn_away(self.stream, if is_plaintext { text.as_bytes() } else { b"" });
    }
}

fn count_connection(personality: &Personality, metric_label: &'static str) {
    metrics::counter!("ppsw_smtp_connections_total",
        "personality" => personality.label(), "result" => metric_label)
    .increment(1);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ppsw_policy::{Stage, Verdict};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::session::testing::{Bench, decision};

    async fn start(bench: &Bench, balancers: Option<Vec<IpNet>>) -> SocketAddr {
        let listener = Listener::open("127.0.0.1:0".parse().unwrap(), Service::Smtp).unwrap();
        let listener = match balancers {
            Some(nets) => listener.behind(nets),
            None => listener,
        };
        let address = listener.local_address().unwrap();
        tokio::spawn(listener.run(Arc::clone(&bench.front)));
        address
    }

    #[allow(clippy::disallowed_methods, reason = "a test is a client")]
    async fn connect(address: SocketAddr) -> TcpStream {
        TcpStream::connect(address).await.unwrap()
    }

    #[allow(clippy::disallowed_methods, reason = "a test is a client")]
    async fn connect_as_stranger(address: SocketAddr) -> TcpStream {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.200.1.1:0".parse().unwrap()).unwrap();
        socket.connect(address).await.unwrap()
    }

    /// Returns everything that arrives until the server closes or a second has passed.
    async fn heard(stream: &mut TcpStream) -> String {
        let mut bytes = Vec::new();
        let _ = timeout(Duration::from_secs(1), stream.read_to_end(&mut bytes)).await;
        String::from_utf8(bytes).unwrap()
    }

    #[tokio::test]
    async fn connections_beyond_the_limit_are_told_why() {
        let bench = Bench::limited("smtp_accept_max_per_relay_host 3", 10_000);
        let address = start(&bench, None).await;
        let mut kept = Vec::new();
        for _ in 0..3 {
            let mut stream = connect(address).await;
            assert_eq!(stream.read_u8().await.unwrap(), b'2');
            kept.push(stream);
        }
        let refused = heard(&mut connect(address).await).await;
        assert!(refused.starts_with("421 4.7.0 Too many connections from your host"), "{refused}");
        assert_eq!(bench.front.activity.sessions(), 3);
        drop(kept);
        assert!(bench.front.activity.finish(Duration::from_secs(5)).await);
        assert_eq!(bench.front.activity.sessions(), 0);
        assert!(heard(&mut connect(address).await).await.starts_with("421 4.3.2"));
    }

    #[tokio::test]
    async fn client_that_talks_before_the_banner_is_refused() {
        let bench = Bench::with("mx", |_, _, _| {
            let mut decision = decision(Verdict::Accept);
            decision.delay = Duration::from_millis(100);
            decision
        });
        let mut stream = connect_as_stranger(start(&bench, None).await).await;
        stream.write_all(b"EHLO early\r\n").await.unwrap();
        assert!(heard(&mut stream).await.starts_with("554 5.5.0"));
    }

    #[tokio::test]
    async fn client_that_talks_during_a_delay_is_refused() {
        let bench = Bench::with("mx", |stage, _, _| {
            let mut decision = decision(Verdict::Accept);
            if stage == Stage::Helo {
                decision.delay = Duration::from_millis(200);
            }
            decision
        });
        let mut stream = connect_as_stranger(start(&bench, None).await).await;
        let mut banner = [0; 4];
        stream.read_exact(&mut banner).await.unwrap();
        stream.write_all(b"EHLO pump\r\n").await.unwrap();
        sleep(Duration::from_millis(50)).await;
        stream.write_all(b"MAIL FROM:<a@x.org>\r\n").await.unwrap();
        let heard = heard(&mut stream).await;
        assert!(
            heard.contains("\n554 5.5.0 SMTP synchronization") && !heard.contains("250"),
            "{heard}"
        );
    }

    #[tokio::test]
    async fn proxy_header_gives_the_real_addresses() {
        let bench = Bench::new("mx");
        let address = start(&bench, Some(vec!["127.0.0.0/8".parse().unwrap()])).await;
        let mut stream = connect(address).await;
        stream.write_all(b"PROXY TCP4 192.0.2.9 192.0.2.1 4000 25\r\n").await.unwrap();
        assert!(heard(&mut stream).await.contains("(mx.example [192.0.2.1]:25)"));
        let mut stream = connect(address).await;
        stream.write_all(b"EHLO x\r\n").await.unwrap();
        assert!(heard(&mut stream).await.starts_with("421 4.7.0 PROXY"));
        let address = start(&bench, Some(vec!["10.0.0.0/8".parse().unwrap()])).await;
        assert!(heard(&mut connect(address).await).await.starts_with("421 4.7.0 Connect"));
    }

    #[tokio::test]
    async fn refused_headers_are_remembered() {
        let bench = Bench::with("mx", |_, _, _| {
            // The header must have arrived when the session looks for it.
            let mut decision = decision(Verdict::Accept);
            decision.delay = Duration::from_millis(100);
            decision
        });
        let proxies = &bench.front.activity.proxies;
        for (balancers, reply, refusal) in [
            (None, "421 4.7.0 This port takes no PROXY", ProxyRefusal::NoHeaderExpected),
            (
                Some(vec!["10.0.0.0/8".parse().unwrap()]),
                "421 4.7.0 Connect",
                ProxyRefusal::NotInSettings,
            ),
        ] {
            let mut stream = connect_as_stranger(start(&bench, balancers).await).await;
            stream.write_all(b"PROXY TCP4 192.0.2.9 192.0.2.1 4000 25\r\n").await.unwrap();
            let heard = heard(&mut stream).await;
            assert!(heard.starts_with(reply), "{heard}");
            let refused = &proxies.report(bench.front.clock.instant())[0];
            assert_eq!((refused.address.as_str(), refused.refusal()), ("127.200.1.1", refusal));
        }
    }

    #[tokio::test]
    async fn burst_from_a_balancer_is_not_refused() {
        let bench = Bench::new("mx");
        let pending_proxy_headers = &bench.front.activity.pending_proxy_headers;
        pending_proxy_headers.forget_permits(pending_proxy_headers.available_permits() - 1);
        let listener = Listener::open("127.0.0.1:0".parse().unwrap(), Service::Smtp).unwrap();
        let mut streams = Vec::new();
        for _ in 0..3 {
            let mut stream = connect(listener.local_address().unwrap()).await;
            stream.write_all(b"PROXY TCP4 192.0.2.9 192.0.2.1 4000 25\r\n").await.unwrap();
            streams.push(stream);
        }
        let listener = listener.behind(vec!["127.0.0.0/8".parse().unwrap()]);
        tokio::spawn(listener.run(Arc::clone(&bench.front)));
        for mut stream in streams {
            assert_eq!(stream.read_u8().await.unwrap(), b'2');
        }
    }

    #[tokio::test]
    async fn health_checks_of_a_balancer_are_not_logged() {
        let bench = Bench::new("mx");
        let address = start(&bench, Some(vec!["127.0.0.0/8".parse().unwrap()])).await;
        let local = b"\r\n\r\n\0\r\nQUIT\n\x20\x00\x00\x00".as_slice();
        for draining in [false, true] {
            bench.front.activity.drain(draining);
            for (header, then) in [
                (local, ""),
                (b"PROXY UNKNOWN\r\n", ""),
                (b"PROXY UNKNOWN\r\n", "EHLO haproxy\r\n"),
                // A check without a header.
                (b"", ""),
            ] {
                let mut stream = connect(address).await;
                stream.write_all(header).await.unwrap();
                if !header.is_empty() {
                    assert_eq!(stream.read_u8().await.unwrap(), if draining { b'4' } else { b'2' });
                }
                let _ = stream.write_all(then.as_bytes()).await;
            }
        }
        bench.front.activity.drain(false);
        // Forwarded clients are logged, and so are balancers that send more than a greeting.
        for (header, says) in
            [("PROXY TCP4 192.0.2.9 192.0.2.1 4000 25\r\n", ""), ("PROXY UNKNOWN\r\n", "XYZZY\r\n")]
        {
            let mut stream = connect(address).await;
            let (mut heard, mut lines) = (Vec::new(), 0);
            for text in [header, says].into_iter().filter(|text| !text.is_empty()) {
                stream.write_all(text.as_bytes()).await.unwrap();
                lines += 1;
                while memchr::memchr_iter(b'\n', &heard).count() < lines {
                    stream.read_buf(&mut heard).await.unwrap();
                }
            }
        }
        let lost = || bench.events().iter().filter(|event| event.starts_with("lost")).count();
        for _ in 0..500 {
            if lost() >= 2 {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        assert!(bench.front.activity.finish(Duration::from_secs(5)).await);
        let events = bench.events();
        assert_eq!(lost(), 2, "{events:?}");
        assert!(!events.iter().any(|event| event.starts_with("refused")), "{events:?}");
    }

    #[test]
    fn error_names_an_address_that_is_in_use() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _inside = runtime.enter();
        let first = Listener::open("127.0.0.1:0".parse().unwrap(), Service::Smtp).unwrap();
        let address = first.local_address().unwrap();
        let error = Listener::open(address, Service::Smtp).unwrap_err().to_string();
        assert!(
            error.contains(&address.to_string()) && error.contains("another process"),
            "{error}"
        );
    }
}
