//! Races an IPv6 address of a mail server against an IPv4 address ("Happy Eyeballs").
//!
//! A session opens its own connection through a [`Connector`]. So [`race`] wraps its result in a
//! [`RacedConnector`], which hands it out on the first call for the winning address, and passes all
//! other calls on to the real connector.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_healing::detours::Ends;
use ppsw_policy::route::Protocol;
use rustls::sign::SingleCertAndKey;

use super::connect::{Connector, Dialer, Stream};

/// A connector whose first connection is the result of a race.
pub struct RacedConnector {
    /// Whether the rival address has won.
    pub has_other_family_won: bool,
    /// The address to which `result` belongs.
    to: SocketAddr,
    /// The connection or error that ended the race, until `connect` takes it.
    result: Mutex<Option<io::Result<Box<dyn Stream>>>>,
    connector: Arc<dyn Connector>,
}

/// Connects to `first`, and also to `rival` if that takes long. Each is a pair of source and server
/// address. Any result of `first` ends the race, whereas `rival` wins only with a connection.
pub async fn race(
    connector: &Arc<dyn Connector>,
    first: Ends,
    rival: Ends,
    limit: Duration,
) -> RacedConnector {
    let attempts =
        [attempt(&**connector, first, false, limit), attempt(&**connector, rival, true, limit)];
    let (has_other_family_won, to, result) = match ppsw_dial::race(attempts).await {
        Ok(DecisiveAttempt { is_other_family, to, result }) => (is_other_family, to, Some(result)),
        // With no result to hand out, `connect` will use the real connector.
        Err(_) => (false, first.1, None),
    };
    RacedConnector {
        has_other_family_won,
        to,
        result: Mutex::new(result),
        connector: Arc::clone(connector),
    }
}

/// An attempt to connect that ends the race.
struct DecisiveAttempt {
    is_other_family: bool,
    to: SocketAddr,
    result: io::Result<Box<dyn Stream>>,
}

/// Connects to one address. `Ok` ends the race, even if it holds an error, and `Err` lets it go on.
async fn attempt(
    connector: &dyn Connector,
    ends: Ends,
    is_other_family: bool,
    limit: Duration,
) -> io::Result<DecisiveAttempt> {
    let (from, to) = ends;
    match connector.connect(from, to, limit).await {
        Err(error) if is_other_family => Err(error),
        // A failure of the first address ends the race too, so that the caller can record it.
        result => Ok(DecisiveAttempt { is_other_family, to, result }),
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
