//! Lets machines without an identity find out whether their cluster exists already.
//!
//! Such a machine is a *newcomer*. At its control address, it tells everybody who asks that it has
//! no cluster, and whether it may found one. It cannot use TLS, because there is no CA yet. The
//! answer contains no secret, and a member never gives it.
//!
//! Silence proves nothing, because the cluster may just be down. So a machine founds a cluster only
//! if every peer has answered as a newcomer.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

use futures::{StreamExt as _, future::join_all};
use ppsw_base::MutexExt as _;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::{
    error::PlaneError,
    peers, serve,
    sockets::{self, Packets},
};

/// A member takes this for a faulty TLS handshake, and closes the connection.
const QUESTION: &[u8] = b"ppswitch: is there a cluster?\n";

const ANSWER_BYTES_MAX: u64 = 4_096;

/// Time for the question and its answer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The most questions that are answered at a time.
const EXCHANGES_MAX: usize = 64;

/// The most callers that are remembered.
const CALLERS_MAX: usize = 8;

/// A machine that belongs to no cluster. Of those that may found one, the first in this order does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Newcomer {
    pub name: String,
    pub control: SocketAddr,
    pub may_found: bool,
}

/// The answer from one address of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Newcomer(Newcomer),
    /// Something else listens there. Only a join can show that it is a member, by its certificate.
    Occupied(SocketAddr),
    /// The text names the peer, and says why it has not answered.
    Silent(String),
}

/// The machines that have connected without asking the question. Members do that when they look
/// for the node that had this address before its volume was lost.
#[derive(Default)]
pub struct Callers(Mutex<VecDeque<IpAddr>>);

impl Callers {
    /// Returns their control addresses, if they use the same port as this machine.
    #[must_use]
    pub fn as_peers(&self, port: u16) -> Vec<String> {
        self.0.locked().iter().map(|caller| SocketAddr::new(*caller, port).to_string()).collect()
    }

    fn note(&self, caller: IpAddr) {
        let mut callers = self.0.locked();
        callers.retain(|known| *known != caller);
        callers.push_front(caller);
        callers.truncate(CALLERS_MAX);
    }
}

/// Answers questions at `listen` until the future is dropped. `describe` is called for each
/// question, because two machines could both found a cluster if one of them got a stale answer.
///
/// # Errors
/// If the address cannot be used.
pub fn answer(
    listen: SocketAddr,
    describe: impl Fn() -> Newcomer,
    callers: &Callers,
) -> Result<impl Future<Output = ()>, PlaneError> {
    let connections = serve::accept(serve::listen(listen)?);
    Ok(async move {
        let describe = &describe;
        let exchanges = connections.for_each_concurrent(EXCHANGES_MAX, |connection| async move {
            // Whoever misses the answer asks again.
            let _ = timeout(EXCHANGE_TIMEOUT, reply(connection, describe, callers)).await;
        });
        exchanges.await;
    })
}

async fn reply(
    connection: io::Result<TcpStream>,
    describe: impl Fn() -> Newcomer,
    callers: &Callers,
) -> io::Result<()> {
    let mut connection = connection?;
    let mut question = [0; QUESTION.len()];
    connection.read_exact(&mut question).await?;
    if question != QUESTION {
        callers.note(connection.peer_addr()?.ip());
        return Ok(());
    }
    connection.write_all(&serde_json::to_vec(&describe())?).await
}

/// Asks at all addresses of all peers, and returns the answers of all but the machine `own`.
pub async fn ask(peers: &[String], own: &Newcomer) -> Vec<Answer> {
    let questions = peers.iter().map(async |peer| match peers::resolve(peer, own.control).await {
        Ok(addresses) => join_all(addresses.into_iter().map(|it| ask_at(peer, it))).await,
        Err(error) => vec![Answer::Silent(format!("{peer} has no address ({error})"))],
    });
    let mut answers = Vec::from_iter(join_all(questions).await.into_iter().flatten());
    // The machine knows itself by its answer, because a name may lead to it through a proxy.
    answers.retain(|answer| !matches!(answer, Answer::Newcomer(it) if it.control == own.control && it.name == own.name));
    answers
}

async fn ask_at(peer: &str, address: SocketAddr) -> Answer {
    let mut connection = match sockets::connect(address.to_string(), Packets::Full).await {
        Ok(connection) => connection.into_inner(),
        Err(error) => return Answer::Silent(format!("{peer} does not answer ({})", error.kind())),
    };
    let exchange = async {
        connection.write_all(QUESTION).await?;
        let mut answer = Vec::new();
        connection.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
        io::Result::Ok(serde_json::from_slice(&answer)?)
    };
    match timeout(EXCHANGE_TIMEOUT, exchange).await {
        Ok(Ok(newcomer)) => Answer::Newcomer(newcomer),
        Ok(Err(_)) | Err(_) => Answer::Occupied(address),
    }
}
