//! Lets a filter answer arbitrary bytes, for the fuzz target `filter_answer`.
#![allow(clippy::panic, reason = "a fuzz target fails by panicking")]

use std::{io::Cursor, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_policy::{EnvelopeAddress, Filter, Protocol};

use crate::{
    Facts, Message, NewBodies, chunks::Chunks, clamd, connection::Connection, failure::FilterError,
    milter, rspamd, spamd,
};

#[derive(Debug)]
struct DiscardedBodies;

#[async_trait]
impl NewBodies for DiscardedBodies {
    async fn add(&self, _: &str, _: Bytes) -> Result<(), String> {
        Ok(())
    }
}

/// Checks a message. The first byte chooses the protocol, and the others are what the server sends.
///
/// # Panics
/// If the client of the protocol has a bug.
pub fn filter_answer(data: &[u8]) {
    let Some((protocol, answer)) = data.split_first() else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.unwrap_or_else(|error| panic!("{error}"));
    let protocol = match protocol % 4 {
        0 => Protocol::Clamd,
        1 => Protocol::Spamd,
        2 => Protocol::Milter,
        _ => return drop(rspamd::parse_answer(answer, "filter", b"Subject: x\r\n")),
    };
    let filter = Filter {
        timeout: Duration::from_millis(10),
        ..Filter::new("filter", protocol, Vec::new())
    };
    let socket = tokio::io::join(Cursor::new(answer.to_vec()), tokio::io::sink());
    // Any verdict or error is acceptable. The fuzzer looks only for panics.
    let _: Result<_, FilterError> = runtime.block_on(async {
        let connection = Connection::over(Box::new(socket), filter.timeout);
        let (sender, mut chunks) = Chunks::new(Bytes::from_static(b"Subject: x\r\n"), 1_000);
        for chunk in [Some(Bytes::from_static(b"\r\nx\r\n")), None] {
            let _ = sender.send(chunk).await;
        }
        match protocol {
            Protocol::Clamd => clamd::check(connection, &filter, &mut chunks).await,
            Protocol::Spamd => spamd::check(connection, &filter, &mut chunks).await,
            _ => {
                let header = chunks.header();
                let body = &Bytes::from_static(b"\r\nx\r\n");
                let message = Message { header, body, new_bodies: &DiscardedBodies };
                milter::Link::negotiate(connection, &filter)
                    .await?
                    .check_content(&filter, &facts(), message)
                    .await
            }
        }
    });
}

fn facts() -> Facts {
    Facts {
        host_name: "mx.example".to_owned(),
        service_name: "mx.example".to_owned(),
        id: "id".to_owned(),
        client: ([192, 0, 2, 1], 25).into(),
        client_name: None,
        helo: "client.example".to_owned(),
        server: ([192, 0, 2, 2], 25).into(),
        user: None,
        tls: None,
        certificate: None,
        sender: EnvelopeAddress::default(),
        recipients: vec![EnvelopeAddress::new("a@example.org")],
    }
}
