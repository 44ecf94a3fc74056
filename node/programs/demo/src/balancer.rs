//! Makes the connections of `dev --policy` appear to have the addresses that the policy expects.
//!
//! A policy selects its rules by addresses and ports that this machine does not have. So clients
//! connect to this process, which passes them on to a node with a PROXY header.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use ppsw_sys::limits::ACCEPT_BACK_OFF;
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{listen, plan::Plan, site::Endpoints};

/// Listens on the SMTP addresses of all nodes until the result is dropped.
pub(super) async fn start(plan: &Plan) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for frontend in (1..=plan.nodes).flat_map(|node| plan.frontends(node)) {
        let listener = listen::tcp(frontend.address, "SMTP").await?;
        tasks.spawn(accept(listener, frontend.backend, frontend.endpoints));
    }
    Ok(tasks)
}

async fn accept(listener: TcpListener, node: SocketAddr, endpoints: Endpoints) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                tokio::spawn(async move {
                    if let Err(error) = forward(client, node, endpoints).await {
                        tracing::debug!(%error, %node, "SMTP connection ended");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept SMTP connections; retrying");
                tokio::time::sleep(ACCEPT_BACK_OFF).await;
            }
        }
    }
}

/// Copies a session in both directions. The node limits the number and the duration of sessions.
async fn forward(mut client: TcpStream, node: SocketAddr, endpoints: Endpoints) -> io::Result<()> {
    let mut node = listen::connect(node).await?;
    node.set_nodelay(true)?;
    client.set_nodelay(true)?;
    node.write_all(proxy_header(endpoints, client.peer_addr()?.port()).as_bytes()).await?;
    copy_bidirectional(&mut client, &mut node).await.map(drop)
}

/// Formats a header of the PROXY protocol, version 1.
fn proxy_header(Endpoints { client, server }: Endpoints, client_port: u16) -> String {
    // Both addresses of a header must be of one family.
    let addresses = if client.is_ipv4() && server.is_ipv4() {
        format!("TCP4 {client} {}", server.ip())
    } else {
        format!("TCP6 {} {}", as_v6(client), as_v6(server.ip()))
    };
    format!("PROXY {addresses} {client_port} {}\r\n", server.port())
}

const fn as_v6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}
