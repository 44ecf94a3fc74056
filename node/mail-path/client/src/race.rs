//! Races the equally preferred addresses of a destination ("Happy Eyeballs"), so that neither a
//! broken IP family nor a silent host delays the mail that another address would take.
//!
//! A session opens its own connection through a [`Connector`]. So [`race`] wraps its result in a
//! [`RacedConnector`], which hands it out on the first call for the winning address, and passes all
//! other calls on to the real connector.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_healing::detours::Ends;
use ppsw_policy::route::Protocol;
use ppsw_sys::limits::REMOTE_REPLY_TIMEOUT;
use rustls::sign::SingleCertAndKey;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    time::{Instant, sleep, timeout},
};

use super::connect::{Connector, Dialer, Stream};

/// How long a server may take to begin its greeting before its twins are asked. Many servers pause
/// for a few seconds, to look up the client or to catch spammers.
const GREETING_HEAD_START: Duration = Duration::from_secs(5);

/// A connector whose first connection is the result of a race.
pub struct RacedConnector {
    /// The address that has won, to which `result` belongs.
    pub to: SocketAddr,
    /// The connection or error that ended the race, until `connect` takes it.
    result: Mutex<Option<io::Result<Box<dyn Stream>>>>,
    connector: Arc<dyn Connector>,
}

/// An address that competes with the first one.
#[derive(Clone, Copy)]
pub struct Rival {
    pub ends: Ends,
    /// It wins as soon as its turn comes, without another connection.
    pub has_idle_session: bool,
}

/// Connects to `first`, and also to one rival after the other if that takes long. Any result of
/// `first` ends the race, so that the caller can record a failure. A rival wins only by success.
pub async fn race(
    connector: &Arc<dyn Connector>,
    first: Ends,
    rivals: &[Rival],
    limit: Duration,
) -> RacedConnector {
    // A whole family is often broken, and each message would otherwise pay for finding that out.
    if let Some(Rival { ends: (_, to), has_idle_session: true }) = rivals.first().copied()
        && to.is_ipv6() != first.1.is_ipv6()
    {
        return RacedConnector { to, result: Mutex::default(), connector: Arc::clone(connector) };
    }
    let all =
        std::iter::once(Rival { ends: first, has_idle_session: false }).chain(rivals.to_vec());
    let attempts = Vec::from_iter(all.map(|rival| attempt(&**connector, rival, first.1, limit)));
    // With no result to hand out, `connect` will use the real connector.
    let (to, result) = ppsw_dial::race(attempts).await.unwrap_or((first.1, None));
    RacedConnector { to, result: Mutex::new(result), connector: Arc::clone(connector) }
}

/// Connects to one address. `Ok` ends the race, even if it holds an error, and `Err` lets it go on.
async fn attempt(
    connector: &dyn Connector,
    Rival { ends: (from, to), has_idle_session }: Rival,
    first: SocketAddr,
    limit: Duration,
) -> io::Result<(SocketAddr, Option<io::Result<Box<dyn Stream>>>)> {
    if has_idle_session {
        return Ok((to, None));
    }
    match connector.connect(from, to, limit).await {
        Err(error) if to != first => Err(error),
        result => Ok((to, Some(result))),
    }
}

impl RacedConnector {
    /// Waits until the winner begins its greeting. If that takes long, and `twin_answers` returns
    /// another address first, the winner's connection is closed and that address is returned.
    pub async fn await_greeting<T>(
        &self,
        twin_answers: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let stream = self.result.locked().take_if(|result| result.is_ok())?.ok()?;
        let mut stream = BufReader::new(stream);
        let twin = async {
            sleep(GREETING_HEAD_START).await;
            twin_answers.await
        };
        let result = tokio::select! {
            biased;
            read = timeout(REMOTE_REPLY_TIMEOUT, stream.fill_buf()) => match read {
                Ok(read) => read.map(drop),
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the server sent no greeting")),
            },
            Some(twin) = twin => return Some(twin),
        };
        *self.result.locked() = Some(result.map(|()| Box::new(stream) as _));
        None
    }
}

/// The addresses that have recently stayed silent while a twin answered. A server that hangs still
/// accepts connections, so each message would otherwise pay for finding that out. Such an address is
/// only tried after its twins, because it may be slow and yet the only one that takes the mail.
#[derive(Default)]
pub struct LateHosts(Mutex<HashMap<SocketAddr, Instant>>);

impl LateHosts {
    pub fn note(&self, address: SocketAddr) {
        let mut hosts = self.0.locked();
        hosts.retain(|_, since| since.elapsed() < REMOTE_REPLY_TIMEOUT);
        hosts.insert(address, Instant::now());
    }

    pub fn contains(&self, address: SocketAddr) -> bool {
        self.0.locked().get(&address).is_some_and(|since| since.elapsed() < REMOTE_REPLY_TIMEOUT)
    }
}

#[async_trait]
impl Dialer for RacedConnector {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let result = self.result.locked().take_if(|_| to == self.to);
        match result {
            Some(result) => result,
            None => self.connector.connect(from, to, limit).await,
        }
    }

    async fn connect_to_socket(&self, path: &str) -> io::Result<Box<dyn Stream>> {
        self.connector.connect_to_socket(path).await
    }

    fn is_confined(&self) -> bool {
        self.connector.is_confined()
    }
}

#[async_trait]
impl Connector for RacedConnector {
    fn sink(&self, protocol: Protocol) -> Option<SocketAddr> {
        self.connector.sink(protocol)
    }

    async fn certificate(&self, name: &str) -> Option<Arc<SingleCertAndKey>> {
        self.connector.certificate(name).await
    }
}
