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
use crate::testing::{check, close, dialer, filter, garbage, half, hang, nobody, server};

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
    let first = "\r\n\r\nReturn-Path: <s@example.org>\r\nSubject: test\r\n\r\nx";
    assert!(String::from_utf8_lossy(&request).contains(first));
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

const ALL: [Protocol; 4] = [Protocol::Clamd, Protocol::Rspamd, Protocol::Spamd, Protocol::Milter];

#[tokio::test]
async fn clamd_checks_short_and_long_messages() {
    let filters = Filters::new(dialer());
    let address = server(clamd).await;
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
    let filters = Filters::new(dialer());
    let address = server(spamd).await;
    for size in [10, 400_000] {
        let filter_result = check(&filters, &filter(Protocol::Spamd, &[&address]), size).await;
        assert_eq!(filter_result.why, "test: spam, 6.5 points (A B)");
        assert_eq!(filter_result.score, Some(650));
    }
}

#[tokio::test]
async fn rspamd_is_asked_over_one_connection() {
    let filters = Filters::new(dialer());
    let address = server(rspamd).await;
    for size in [10, 100_000, 2_000_000, 10] {
        let filter_result = check(&filters, &filter(Protocol::Rspamd, &[&address]), size).await;
        assert_eq!(filter_result.why, "test: add header, 7.5 points");
    }
    assert_eq!(HTTP_CONNECTIONS.load(Ordering::Relaxed), 1);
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
                let filters = Filters::new(dialer());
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
    let filters = Filters::new(dialer());
    let filter = filter(Protocol::Clamd, &[&dead, &good]);
    for _ in 0..10 {
        assert!(check(&filters, &filter, 10).await.checked);
    }
}

#[tokio::test]
async fn hanging_server_is_left_alone_for_a_while() {
    let filters = Filters::new(dialer());
    let address = server(hang).await;
    let filter = filter(Protocol::Clamd, &[&address]);
    for _ in 0..3 {
        assert!(check(&filters, &filter, 10).await.why.contains("in time"));
    }
    let begun = Instant::now();
    let filter_result = check(&filters, &filter, 10).await;
    assert!(filter_result.why.contains("is skipped"), "{filter_result:?}");
    assert!(begun.elapsed() < Duration::from_millis(100));
}
