//! Accepts TLS and records the `ClientHello`, for the next hops and for the web server of MTA-STS.

use std::{io, sync::Arc};

use ppsw_tests::{
    client::server::{Connection, Stream},
    cluster::PATIENCE,
    patient,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::State;
use crate::transcript::Place;

const SERVER_NAME: usize = 0;
const KEY_SHARE: usize = 51;

const STS_POLICY: &str =
    "version: STSv1\r\nmode: enforce\r\nmx: sts.example\r\nmx: ascii.example\r\nmax_age: 86400\r\n";

/// Only the first `ClientHello` for a server is recorded, because the number of connections varies.
pub(super) async fn accept(
    mut stream: impl Stream + 'static,
    server: String,
    state: &State,
) -> io::Result<Connection> {
    let mut record = vec![0; 5];
    stream.read_exact(&mut record).await?;
    record.resize(5 + number(&record[3..]), 0);
    stream.read_exact(&mut record[5..]).await?;
    if state.greeted.lock().unwrap().insert(server.clone()) {
        state.record_bytes(Place::Tls, server, describe(&record).join("\r\n").into_bytes());
    }
    let (reader, writer) = tokio::io::split(stream);
    let rewound = tokio::io::join(io::Cursor::new(record).chain(reader), writer);
    Ok(Connection::new(state.acceptor.accept(rewound).await?, patient(PATIENCE)))
}

pub(super) async fn serve_https(stream: TcpStream, state: Arc<State>) -> io::Result<()> {
    let host = state.zone.host_name(stream.local_addr()?.ip());
    let mut connection = accept(stream, format!("HTTPS at {host}"), &state).await?;
    let mut request = Vec::new();
    while let Some(line) = connection.command().await?.filter(|line| !line.is_empty()) {
        request.push(line);
    }
    state.record_bytes(Place::Tls, format!("a request to {host}"), request.join("\r\n").into());
    let fields = format!("Content-Type: text/plain\r\nContent-Length: {}", STS_POLICY.len());
    let mut stream = connection.into_stream();
    stream.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{STS_POLICY}").as_bytes()).await?;
    stream.shutdown().await
}

/// Lists the parts of a `ClientHello` (RFC 8446 §4.1.2). The random value, the session id, the keys
/// and the order of the extensions differ each time.
fn describe(record: &[u8]) -> Vec<String> {
    let mut rest = &record[43..];
    let session_id = take(&mut rest, 1);
    let mut lines = vec![
        format!("versions {} {}", hex(&record[1..3]), hex(&record[9..11])),
        format!("session id of {} bytes", session_id.len()),
        format!("cipher suites {}", hex(take(&mut rest, 2))),
        format!("compression {}", hex(take(&mut rest, 1))),
    ];
    let mut extensions = take(&mut rest, 2);
    let mut described = Vec::new();
    let mut length = record.len();
    while let Some((kind, after)) = extensions.split_at_checked(2) {
        extensions = after;
        let data = take(&mut extensions, 2);
        described.push(match number(kind) {
            SERVER_NAME => {
                length -= data[5..].len();
                format!("server name {}", String::from_utf8_lossy(&data[5..]))
            }
            KEY_SHARE => format!("key shares {}", key_shares(&data[2..])),
            other => format!("extension {other}: {}", hex(data)),
        });
    }
    described.sort();
    lines.extend(described);
    lines.insert(0, format!("ClientHello of {length} bytes besides the server's name"));
    lines
}

fn key_shares(mut shares: &[u8]) -> String {
    let mut described = Vec::new();
    while let Some((group, after)) = shares.split_at_checked(2) {
        shares = after;
        described.push(format!("{} of {} bytes", hex(group), take(&mut shares, 2).len()));
    }
    described.join(", ")
}

/// Takes a vector whose length has this number of bytes.
fn take<'a>(bytes: &mut &'a [u8], length_bytes: usize) -> &'a [u8] {
    let (length, rest) = bytes.split_at(length_bytes);
    let (vector, rest) = rest.split_at(number(length));
    *bytes = rest;
    vector
}

fn number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte))
}

fn hex(bytes: &[u8]) -> String {
    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat()
}
