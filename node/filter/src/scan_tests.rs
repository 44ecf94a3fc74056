//! Whole conversations with servers that work, and with others that do not.
#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use ppsw_policy::Fallback;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::*;
use crate::testing::{Bodies, check, close, facts, filter, garbage, half, hang, nobody, server};

/// Answers like clamd: a message of more than 1 MB is too large.
async fn clamd(mut stream: TcpStream) {
    let mut command = [0; 10];
    stream.read_exact(&mut command).await.unwrap();
    assert_eq!(&command, b"zINSTREAM\0");
    let mut size = 0;
    loop {
        let length = stream.read_u32().await.unwrap() as usize;
        let mut chunk = vec![0; length];
        stream.read_exact(&mut chunk).await.unwrap();
        size += length;
        if size > 1_000_000 {
            stream.write_all(b"INSTREAM size limit exceeded. ERROR\0").await.unwrap();
            return;
        }
        if length == 0 {
            stream.write_all(b"stream: OK\0").await.unwrap();
            return;
        }
    }
}

/// Answers like spamd, after the end of the message.
async fn spamd(mut stream: TcpStream) {
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await.unwrap();
    assert!(request.starts_with(b"SYMBOLS SPAMC/1.5\r\n"));
    let answer =
        b"SPAMD/1.1 0 EX_OK\r\nContent-length: 7\r\nSpam: True ; 6.5 / 5.0\r\n\r\nA,B\r\n\r\n";
    stream.write_all(answer).await.unwrap();
}

static HTTP_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Answers like rspamd, to several requests of one connection.
async fn rspamd(mut stream: TcpStream) {
    HTTP_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    let mut request = Vec::new();
    while stream.read_buf(&mut request).await.unwrap_or(0) > 0 {
        let text = String::from_utf8_lossy(&request).to_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let is_complete = match length {
            Some(length) => body.len() == length.parse::<usize>().unwrap(),
            None => head.contains("transfer-encoding: chunked") && body.ends_with("\r\n0\r\n\r\n"),
        };
        if !is_complete {
            continue;
        }
        assert!(head.starts_with("post /checkv2 http/1.1") && head.contains("ip: 192.0.2.7"));
        assert_eq!(head.matches("\r\nrcpt: ").count(), 2, "{head}");
        let json = r#"{"action":"add header","score":7.5}"#;
        let length = json.len();
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{json}");
        stream.write_all(answer.as_bytes()).await.unwrap();
        request.clear();
    }
}

static MILTER_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

async fn packet(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let mut data = vec![0; stream.read_u32().await.ok()? as usize];
    stream.read_exact(&mut data).await.ok()?;
    Some((data.remove(0), data))
}

async fn answer(stream: &mut TcpStream, kind: u8, data: &[u8]) {
    stream.write_u32(data.len() as u32 + 1).await.unwrap();
    stream.write_all(&[&[kind], data].concat()).await.unwrap();
}

/// A milter that asks for every kind of change.
async fn milter(mut stream: TcpStream) {
    MILTER_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    let mut seen = String::new();
    while let Some((kind, data)) = packet(&mut stream).await {
        if kind != b'D' && !seen.ends_with(char::from(kind)) {
            seen.push(kind.into());
        }
        match kind {
            b'O' => {
                let numbers = [6_u32, 0x1ff, 0].map(u32::to_be_bytes).concat();
                answer(&mut stream, b'O', &numbers).await;
            }
            b'D' => {}
            b'B' if data.len() == 65_535 => answer(&mut stream, b's', &[]).await,
            b'E' => {
                assert!(["CHMRTLNBE", "EMRTLNBE"].iter().any(|end| seen.ends_with(end)), "{seen}");
                answer(&mut stream, b'p', &[]).await;
                answer(&mut stream, b'+', b"<c@example.org>\0").await;
                answer(&mut stream, b'-', b"<a@example.org>\0").await;
                answer(&mut stream, b'h', b"X-Seen\0yes\0").await;
                answer(&mut stream, b'b', b"new ").await;
                answer(&mut stream, b'b', b"body\r\n").await;
                answer(&mut stream, b'q', b"odd\0").await;
                answer(&mut stream, b'c', &[]).await;
            }
            _ => answer(&mut stream, b'c', &[]).await,
        }
    }
}

const ALL: [Protocol; 4] = [Protocol::Clamd, Protocol::Rspamd, Protocol::Spamd, Protocol::Milter];

#[tokio::test]
async fn clamd_checks_short_and_long_messages() {
    let (filters, address) = (Filters::default(), server(clamd).await);
    let filter = filter(Protocol::Clamd, &[&address]);
    for size in [0, 10, 500_000] {
        let filter_result = check(&filters, &filter, size).await;
        assert_eq!(
            (filter_result.verdict, filter_result.checked),
            (Verdict::Accept, true),
            "{}",
            filter_result.why
        );
    }
    // Beyond the limit of the server, and beyond our own.
    for (size, size_max) in [(5_000_000, u64::MAX), (200_000, 100_000)] {
        let filter_result = check(&filters, &Filter { size_max, ..filter.clone() }, size).await;
        assert!(
            !filter_result.checked && filter_result.why.contains("larger")
                || filter_result.why.contains("more than")
        );
        assert!(matches!(filter_result.edits[..], [Edit::Hold { .. }]), "{filter_result:?}");
    }
}

#[tokio::test]
async fn spamd_gives_a_score() {
    let (filters, address) = (Filters::default(), server(spamd).await);
    for size in [10, 400_000] {
        let filter_result = check(&filters, &filter(Protocol::Spamd, &[&address]), size).await;
        assert_eq!(filter_result.why, "test: spam, 6.5 points (A B)");
        assert_eq!(filter_result.score, Some(650));
    }
}

#[tokio::test]
async fn rspamd_is_asked_over_one_connection() {
    let (filters, address) = (Filters::default(), server(rspamd).await);
    for size in [10, 100_000, 2_000_000, 10] {
        let filter_result = check(&filters, &filter(Protocol::Rspamd, &[&address]), size).await;
        assert_eq!(filter_result.why, "test: add header, 7.5 points");
    }
    assert_eq!(HTTP_CONNECTIONS.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn milter_can_change_everything() {
    let (filters, address) = (Filters::default(), server(milter).await);
    let filter = Arc::new(filter(Protocol::Milter, &[&address]));
    let bodies = Arc::<Bodies>::default();
    for round in 1..=4 {
        let mut facts = facts(Arc::clone(&bodies));
        if round == 4 {
            facts.client.set_port(5000);
        }
        let facts = Arc::new(facts);
        let mut scan = filters.begin(&filter, &facts, &Bytes::from_static(b"A: 1\r\nB: 2\r\n"));
        scan.add(&Bytes::from_static(b"\r\nfirst\r\n")).await;
        scan.add(&Bytes::from(vec![b'x'; 200_000])).await;
        scan.end().await;
        let filter_result = scan.filter_result().await;
        let expected = [
            Edit::AddRecipient("c@example.org".to_owned()),
            Edit::RemoveRecipient("a@example.org".to_owned()),
            Edit::InsertField {
                at: usize::MAX,
                name: "X-Seen".to_owned(),
                value: "yes".to_owned(),
            },
            Edit::Hold { reason: "odd".to_owned(), score: None, recheck: None },
            Edit::ReplaceBody("test".to_owned()),
        ];
        assert_eq!(filter_result.edits, expected);
        assert_eq!(*lock(&bodies.0), b"new body\r\n".repeat(round));
    }
    assert_eq!(MILTER_CONNECTIONS.load(Ordering::Relaxed), 2, "one for each client");
}

#[tokio::test]
async fn broken_servers_lead_to_the_fallback_in_time() {
    let broken = [
        nobody().await,
        server(hang).await,
        server(close).await,
        server(garbage).await,
        server(half).await,
    ];
    for protocol in ALL {
        for address in &broken {
            for size in [10, 1_000_000] {
                let filters = Filters::default();
                let filter = Filter {
                    size_max: u64::MAX,
                    unavailable: Fallback::Defer,
                    ..filter(protocol, &[address])
                };
                let begun = Instant::now();
                let filter_result = check(&filters, &filter, size).await;
                assert!(!filter_result.checked, "{protocol:?}: {filter_result:?}");
                assert!(
                    matches!(filter_result.verdict, Verdict::Defer(_)),
                    "{protocol:?}: {filter_result:?}"
                );
                assert!(
                    begun.elapsed() < Duration::from_secs(5),
                    "{protocol:?}: {filter_result:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn next_server_helps_out() {
    let (dead, good) = (server(close).await, server(clamd).await);
    let filters = Filters::default();
    let filter = filter(Protocol::Clamd, &[&dead, &good]);
    for _ in 0..10 {
        assert!(check(&filters, &filter, 10).await.checked);
    }
}

#[tokio::test]
async fn hanging_server_is_left_alone_for_a_while() {
    let (filters, address) = (Filters::default(), server(hang).await);
    let filter = filter(Protocol::Clamd, &[&address]);
    for _ in 0..3 {
        assert!(check(&filters, &filter, 10).await.why.contains("in time"));
    }
    let begun = Instant::now();
    let filter_result = check(&filters, &filter, 10).await;
    assert!(filter_result.why.contains("is skipped"), "{filter_result:?}");
    assert!(begun.elapsed() < Duration::from_millis(100));
}
