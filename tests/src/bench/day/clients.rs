//! The clients of the day, all on one thread. Like mail servers, they use STARTTLS and pipelining.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use rustls::pki_types::ServerName;
use tokio::{net::TcpStream, runtime::Runtime, task::JoinSet};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    mail::{Connection, Mail},
    tls,
    wire::Wire,
};

/// Sends the mail of `days`, spread evenly over the addresses. Returns the times from each final
/// dot to its reply. Any refusal fails the run, because a retry would change the load.
pub(super) fn send(
    addresses: &[SocketAddr],
    sessions: usize,
    mail: &Arc<Mail>,
    days: usize,
) -> Vec<Duration> {
    let (next, tls) = (Arc::new(AtomicUsize::new(0)), tls::connector());
    let session = |number: usize| {
        let (next, tls, mail) = (Arc::clone(&next), tls.clone(), Arc::clone(mail));
        let address = addresses[number % addresses.len()];
        async move {
            let (mut latencies, all) = (Vec::new(), &mail.connections);
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= days * all.len() {
                    return Ok(latencies);
                }
                let sent = talk(address, &tls, &all[number % all.len()], &mut latencies).await;
                sent.map_err(|error| format!("{address}, connection {number}: {error}"))?;
            }
        }
    };
    runtime().block_on(async {
        let mut sessions: JoinSet<Result<_, String>> = (0..sessions).map(session).collect();
        let mut latencies = Vec::new();
        while let Some(session) = sessions.join_next().await {
            latencies.extend(session.unwrap().unwrap_or_else(|error| panic!("{error}")));
        }
        latencies
    })
}

/// Sends the mail of one connection.
pub(super) fn send_one(address: SocketAddr, connection: &Connection) -> io::Result<()> {
    runtime().block_on(talk(address, &tls::connector(), connection, &mut Vec::new()))
}

pub(super) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Opens a session as `client`, up to the EHLO after STARTTLS.
pub(super) async fn greet(
    address: SocketAddr,
    tls: &TlsConnector,
    client: Ipv4Addr,
    name: &str,
) -> io::Result<Wire<TlsStream<TcpStream>>> {
    assert!(address.ip().is_loopback(), "{address}");
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (port, ehlo) = (stream.local_addr()?.port(), format!("EHLO {name}\r\n"));
    let mut plain = Wire::new(stream);
    plain.say(&format!("PROXY TCP4 {client} {} {port} {}\r\n", address.ip(), address.port()));
    plain.hear("220").await?;
    plain.say(&ehlo);
    plain.hear("250").await?;
    plain.say("STARTTLS\r\n");
    plain.hear("220").await?;
    let server = ServerName::from(address.ip());
    let mut wire = Wire::new(tls.connect(server, plain.into_stream()).await?);
    wire.say(&ehlo);
    wire.hear("250").await?;
    Ok(wire)
}

/// Sends the commands up to `DATA`, which must all succeed.
pub(super) async fn begin(
    wire: &mut Wire<TlsStream<TcpStream>>,
    envelope: &str,
    recipients: usize,
) -> io::Result<()> {
    wire.say(envelope);
    for _ in 0..=recipients {
        wire.hear("250").await?;
    }
    wire.hear("354").await
}

async fn talk(
    address: SocketAddr,
    tls: &TlsConnector,
    connection: &Connection,
    latencies: &mut Vec<Duration>,
) -> io::Result<()> {
    let mut wire = greet(address, tls, connection.client, &connection.name).await?;
    for message in &connection.messages {
        begin(&mut wire, &message.envelope, message.recipients.len()).await?;
        wire.send(&message.content).await?;
        let dot = Instant::now();
        wire.hear("250").await?;
        latencies.push(dot.elapsed());
    }
    wire.say("QUIT\r\n");
    wire.hear("221").await
}
