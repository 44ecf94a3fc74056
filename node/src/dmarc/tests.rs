use futures::{FutureExt as _, executor::block_on};
use ring::digest::{SHA256, digest};

use super::{body, *};

/// Returns the hashes for a signature with these tags, of a body in pieces of `piece` bytes.
fn hashes(tags: &str, text: &[u8], piece: usize) -> Vec<Vec<u8>> {
    let header = format!(
        "From: a@x.example\r\nDKIM-Signature: v=1; a=rsa-sha256; d=x.example; s=s; h=from; bh=AAAA; b=AAAA; {tags}\r\n"
    );
    let mut hashes = BodyHashes::for_header(header.as_bytes());
    text.chunks(piece).for_each(|piece| block_on(hashes.add(piece)));
    hashes.finish().into_iter().map(|(.., hash)| hash).collect()
}

#[test]
fn body_is_hashed_as_the_signature_says() {
    let text = b"a  b \r\n\r\n\r\n";
    for (tags, canonical) in [
        ("c=relaxed/relaxed", &b"a b\r\n"[..]),
        ("c=relaxed/simple", b"a  b \r\n"),
        ("c=relaxed/relaxed; l=5", b"a b\r\n"),
    ] {
        for piece in [1, 2, 100] {
            assert_eq!(hashes(tags, text, piece), [digest(&SHA256, canonical).as_ref()], "{tags}");
        }
    }
}

#[test]
fn signature_of_a_part_is_never_valid() {
    for length in [1, 4, 6, u64::MAX] {
        let tags = format!("c=relaxed/relaxed; l={length}");
        assert_eq!(hashes(&tags, b"a b\r\n", 100), [Vec::<u8>::new()], "{length}");
    }
}

#[test]
fn few_signatures_are_verified() {
    let field = |n| {
        format!(
            "DKIM-Signature: v=1; a=rsa-sha256; d=x.example; s=s; h=from; l={n}; bh=AAAA; b=AAAA\r\n"
        )
    };
    let header: String = (1..1_000).map(field).collect();
    assert_eq!(BodyHashes::for_header(header.as_bytes()).finish().len(), 10);
    assert_eq!(body::parse(header.as_bytes()).unwrap().dkim_headers.len(), 10);
    assert_eq!(body::parse(&body::prepared(header.as_bytes())).unwrap().body_hashes.len(), 100);
}

#[test]
fn signatures_of_very_many_fields_are_not_verified() {
    for (count, verified) in [(body::SIGNED_FIELDS_MAX, true), (body::SIGNED_FIELDS_MAX + 1, false)]
    {
        let names = vec!["from"; count].join(":");
        let tags = format!("a=rsa-sha256; d=x.example; s=s; h={names}; bh=AAAA; b=AAAA");
        let header =
            format!("DKIM-Signature: v=1; {tags}\r\nARC-Message-Signature: i=1; {tags}\r\n");
        let message = body::parse(header.as_bytes()).unwrap();
        assert_eq!(
            (message.dkim_headers.len() == 1, arc::is_sealed(&message)),
            (verified, verified)
        );
    }
}

#[test]
fn much_text_at_once_is_hashed_elsewhere() {
    // With its only blocking thread occupied, work that goes there cannot end at once.
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
    runtime.unwrap().block_on(async {
        let (empty_lines, mut hashes) = (b"\r\n".repeat(30_000), BodyHashes::for_signing());
        let (release, occupied) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || occupied.recv());
        for _ in 0..2 {
            assert!(hashes.add(&empty_lines).now_or_never().is_some());
        }
        let last = [&empty_lines[..], b"x\r\n"].concat();
        let mut adding = Box::pin(hashes.add(&last));
        assert!((&mut adding).now_or_never().is_none());
        drop(release);
        adding.await;
        let whole = [&empty_lines[..], &empty_lines, &last].concat();
        assert_eq!(hashes.finish_signing(), digest(&SHA256, &whole).as_ref());
    });
}

#[tokio::test]
async fn message_without_a_header_has_results() {
    let checker = Arc::new(SenderChecker::new(&[]).unwrap());
    let sender = Sender {
        client: [192, 0, 2, 1].into(),
        helo: "[192.0.2.1]".into(),
        address: String::new(),
    };
    let hashes = BodyHashes::for_header(b"");
    let check = SenderCheck::new(
        checker,
        "mx.example".into(),
        sender,
        Arc::new(|_| false),
        Vec::new(),
        hashes,
    );
    assert_eq!(check.finding(Check::Dkim).await.words, ["none"]);
    assert_eq!(check.finding(Check::Dmarc).await.words, ["none"]);
    let field = check.field().await;
    assert!(
        field.starts_with("Authentication-Results: mx.example;")
            && field.ends_with("dmarc=none\r\n")
    );
}
