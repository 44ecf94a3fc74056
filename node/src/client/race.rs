//! Races an IPv6 address against an IPv4 address (RFC 8305), so that a family whose packets vanish costs little time.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_healing::detours::Ends;
use rustls::sign::SingleCertAndKey;
use tokio::time::sleep;

use super::connect::{Connector, Stream};

/// The head start of the first address (RFC 8305 §5).
const HEAD_START: Duration = Duration::from_millis(250);

/// A connector whose first connection is the result of a race.
pub(crate) struct Raced {
    pub(crate) has_rival_won: bool,
    result: Mutex<Option<io::Result<Box<dyn Stream>>>>,
    connector: Arc<dyn Connector>,
}

/// Connects to `first`, and also to `rival` if that takes long. The rival wins only with a connection.
pub(crate) async fn race(
    connector: &Arc<dyn Connector>,
    first: Ends,
    rival: Ends,
    limit: Duration,
) -> Raced {
    let second = pin!(async {
        sleep(HEAD_START).await;
        connector.connect(rival.0, rival.1, limit).await
    });
    let (has_rival_won, result) = tokio::select! {
        biased;
        result = connector.connect(first.0, first.1, limit) => (false, result),
        Ok(stream) = second => (true, Ok(stream)),
    };
    Raced { has_rival_won, result: Mutex::new(Some(result)), connector: Arc::clone(connector) }
}

#[async_trait]
impl Connector for Raced {
    async fn certificate(&self, name: &str) -> Option<Arc<SingleCertAndKey>> {
        self.connector.certificate(name).await
    }

    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let result = self.result.locked().take();
        match result {
            Some(result) => result,
            None => self.connector.connect(from, to, limit).await,
        }
    }
}
