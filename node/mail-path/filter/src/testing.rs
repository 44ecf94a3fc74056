//! Servers that tests set up, and a message to check.
#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]

use std::{future::Future, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_dial::{Dialer, TcpConnector};
use ppsw_policy::{EnvelopeAddress, Filter, FilterResult, Protocol};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::{Facts, Filters, Message, Milters, NewBodies, StoredBody, server::lock};

/// Starts a server that handles each connection with `serve`. Returns its address.
pub(crate) async fn server<F>(serve: fn(TcpStream) -> F) -> String
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

/// An address at which nobody listens.
pub(crate) async fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().to_string()
}

/// Keeps the connection open for a minute without answering.
pub(crate) async fn hang(stream: TcpStream) {
    tokio::time::sleep(Duration::from_secs(60)).await;
    drop(stream);
}

pub(crate) async fn close(stream: TcpStream) {
    drop(stream);
}

/// Sends garbage at once, and then reads everything.
pub(crate) async fn garbage(mut stream: TcpStream) {
    let _ = stream.write_all(b"\xff\xfe garbage \0\r\n\r\n").await;
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

/// Sends only a part of an answer, in any of the protocols.
pub(crate) async fn half(mut stream: TcpStream) {
    let _ = stream.read(&mut [0; 1024]).await;
    let _ = stream.write_all(b"\0\0\0\x0d").await;
    let _ = stream.read(&mut [0; 1024]).await;
}

/// A filter with a short timeout.
pub(crate) fn filter(protocol: Protocol, servers: &[&str]) -> Filter {
    let servers = servers.iter().map(|&server| server.to_owned()).collect();
    Filter { timeout: Duration::from_millis(300), ..Filter::new("test", protocol, servers) }
}

/// Keeps the bodies that filters send.
#[derive(Debug, Default)]
pub(crate) struct Bodies(pub(crate) std::sync::Mutex<Vec<u8>>);

#[async_trait]
impl NewBodies for Bodies {
    async fn add(&self, _: &str, chunk: Bytes) -> Result<(), String> {
        lock(&self.0).extend_from_slice(&chunk);
        Ok(())
    }
}

/// Returns the SMTP session and the envelope of the test message.
pub(crate) fn facts() -> Facts {
    Facts {
        host_name: "mx-1.example.org".to_owned(),
        service_name: "mx.example.org".to_owned(),
        id: "1vN3kq-000001-02".to_owned(),
        client: "192.0.2.7:4000".parse().unwrap(),
        client_name: None,
        helo: "client.example".to_owned(),
        server: "192.0.2.1:25".parse().unwrap(),
        user: None,
        tls: None,
        certificate: None,
        sender: EnvelopeAddress::new("s@example.org"),
        recipients: ["a@example.org", "b@example.org"].map(EnvelopeAddress::new).to_vec(),
    }
}

/// A body of this size, after the empty line.
#[derive(Debug)]
struct Filler(usize);

#[async_trait]
impl StoredBody for Filler {
    async fn part(&self, number: usize) -> Result<Option<Bytes>, String> {
        // Part 0 is the empty line. The body follows in parts of 64 KiB.
        let Some(number) = number.checked_sub(1) else { return Ok(Some(Bytes::from("\r\n"))) };
        let size = self.0.saturating_sub(number << 16).min(1 << 16);
        if size == 0 {
            return Ok(None);
        }
        Ok(Some(Bytes::from(vec![b'x'; size])))
    }
}

/// Lets a filter check a message with a body of this size.
pub(crate) async fn check(filters: &Filters, filter: &Filter, size: usize) -> FilterResult {
    let filter = Arc::new(filter.clone());
    let header = b"Subject: test\r\n";
    if filter.protocol == Protocol::Milter {
        let message = Message { header, body: &Filler(size), new_bodies: &Bodies::default() };
        return Milters::new(filters.clone()).check(&filter, &facts(), message).await.result;
    }
    filters.scan(&filter, &Arc::new(facts()), header, Arc::new(Filler(size))).filter_result().await
}

pub(crate) fn dialer() -> Arc<dyn Dialer> {
    Arc::new(TcpConnector::default())
}
