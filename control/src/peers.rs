//! Looks for the other members at the names and addresses in `peers`. A node normally announces a
//! new address through the control group, but that cannot work if all addresses have changed at
//! once.
//!
//! A node that finds another one introduces itself, and hears of the addresses that the other one
//! knows. So it is enough that all nodes name the same running peer. No address is taken on trust:
//! TLS shows which node is there.

use std::{
    collections::BTreeSet,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use futures::future::{join, join_all};
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use ppsw_spool::ticks;
use tokio::{sync::oneshot, time::timeout};

use crate::{context::Context, dial::PeerDialer, limits, reach};

const INTERVAL: Duration = Duration::from_secs(1);

/// Time for the lookup of a name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most addresses that are tried for one name, or from one reply.
const ADDRESSES_MAX: usize = 256;

/// A node's search for the other members.
pub(crate) struct Search<'a> {
    pub(crate) dialer: &'a PeerDialer,
    /// The node that searches, and its control address.
    pub(crate) node: NodeId,
    pub(crate) listen: SocketAddr,
    pub(crate) peers: &'a [String],
}

/// Runs until the control plane stops. Returns at once if there are no `peers`.
pub(crate) async fn run(context: Arc<Context>) {
    let Context { dialer, node, options, .. } = &*context;
    if options.peers.is_empty() {
        return;
    }
    let search = Search { dialer, node: *node, listen: options.listen, peers: &options.peers };
    let rounds = async {
        loop {
            let is_cut_off = context.has_control_vote() && !context.control.is_led();
            if is_cut_off || !context.state().known() {
                join(search.ask_peers(), search.introduce_to_all()).await;
            }
            ticks::pause(INTERVAL).await;
        }
    };
    context.stop.run_until_cancelled(rounds).await;
}

impl Search<'_> {
    /// Searches until `work` is done. This is for a node that needs the others before it can start.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        if self.peers.is_empty() {
            return work.await;
        }
        let rounds = async {
            loop {
                ticks::pause(INTERVAL).await;
                join(self.ask_peers(), self.introduce_to_all()).await;
            }
        };
        tokio::select! {
            done = work => done,
            never = rounds => never,
        }
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        self.dialer.known().into_iter().filter(|node| *node != self.node)
    }

    /// Looks for the others at all addresses of all peers.
    async fn ask_peers(&self) {
        let tries = self.peers.iter().map(async |peer| match resolve(peer, self.listen).await {
            Ok(addresses) => self.look_at(&addresses).await,
            Err(error) => tracing::debug!(peer, %error, "cannot look up a peer"),
        });
        join_all(tries).await;
    }

    /// Tells each node that answers where this one is, and looks at the addresses that they know.
    async fn introduce_to_all(&self) {
        let calls =
            self.others().map(|node| {
                let request = pb::IntroduceRequest { control: self.listen.to_string() };
                // The other node may need two probes before it replies.
                let limit = 3 * limits::PROBE_TIMEOUT;
                self.dialer
                    .call(node, limit, |mut client| async move { client.introduce(request).await })
            });
        let replies = join_all(calls).await.into_iter().flatten();
        let texts = replies.flat_map(|reply| reply.addresses.into_iter().take(ADDRESSES_MAX));
        let addresses: BTreeSet<SocketAddr> = texts.filter_map(|text| text.parse().ok()).collect();
        self.look_at(&Vec::from_iter(addresses)).await;
    }

    async fn look_at(&self, addresses: &[SocketAddr]) {
        let foreign = Vec::from_iter(addresses.iter().copied().filter(|it| *it != self.listen));
        join_all(self.others().map(|node| find(self.dialer, node, &foreign))).await;
    }
}

/// Answers a member that says where it is.
pub(crate) async fn welcome(
    dialer: &PeerDialer,
    node: NodeId,
    control: SocketAddr,
) -> pb::IntroduceReply {
    if dialer.known().contains(&node) {
        find(dialer, node, &[control]).await;
    }
    pb::IntroduceReply { addresses: dialer.addresses() }
}

/// Tries each address for a node, unless it answers where it is expected.
async fn find(dialer: &PeerDialer, node: NodeId, addresses: &[SocketAddr]) {
    if addresses.is_empty() || reach::answers(dialer.node(node)).await {
        return;
    }
    let tries = addresses.iter().map(async |address| {
        let address = address.to_string();
        reach::answers(dialer.node_at(node, &address)).await.then_some(address)
    });
    if let Some(address) = join_all(tries).await.into_iter().flatten().next()
        && dialer.redirect(node, &address)
    {
        tracing::info!(node, address, "found a node at a new address");
    }
}

/// Looks up `HOST:PORT` as other programs of this machine do, for a node that listens at `own`.
pub(crate) async fn resolve(peer: &str, own: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = peer.parse() {
        return Ok(vec![address]);
    }
    // A lookup cannot be cancelled. On one of tokio's threads, it would delay the end of the process.
    let (sender, answer) = oneshot::channel();
    let name = peer.to_owned();
    std::thread::Builder::new().spawn(move || drop(sender.send(name.to_socket_addrs())))?;
    let addresses = timeout(LOOKUP_TIMEOUT, answer).await?.map_err(io::Error::other)??;
    Ok(usable(addresses.take(ADDRESSES_MAX).collect(), own))
}

/// Keeps those addresses of a name at which a node is likely to listen.
fn usable(mut addresses: Vec<SocketAddr>, own: SocketAddr) -> Vec<SocketAddr> {
    // A container may have addresses of both IP versions, but its node listens on only one.
    if addresses.iter().any(|address| address.is_ipv4() == own.is_ipv4()) {
        addresses.retain(|address| address.is_ipv4() == own.is_ipv4());
    }
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stands_for_the_addresses_at_which_nodes_listen() {
        for (found, expected) in [
            ("[2001:db8::2]:2590 192.0.2.2:2590 192.0.2.2:2590", "192.0.2.2:2590"),
            ("[2001:db8::2]:2590", "[2001:db8::2]:2590"),
        ] {
            let parse = |text: &str| Vec::from_iter(text.split(' ').map(|it| it.parse().unwrap()));
            assert_eq!(usable(parse(found), "192.0.2.1:2590".parse().unwrap()), parse(expected));
        }
    }
}
