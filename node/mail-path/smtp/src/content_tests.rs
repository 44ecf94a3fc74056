//! Changes to content between connection and spool.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Envelope, MessageId};
use ppsw_mail::smtp::LineEnds;
use ppsw_policy::transaction::FixUp;

use super::*;

/// Longest line without its end (RFC 5322 §2.1.1).
const LINE: usize = 998;

/// Keeps everything that is written.
struct Kept(Arc<Mutex<Vec<u8>>>);

#[async_trait]
impl Incoming for Kept {
    fn id(&self) -> MessageId {
        MessageId { second: 1, counter: 2, node: 3 }
    }
    async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(())
    }
    async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, AcceptError> {
        Ok(Arc::new(Bytes::copy_from_slice(&self.0.lock().unwrap())))
    }
    async fn accept(
        self: Box<Self>,
        _: Envelope,
        _: std::time::Duration,
    ) -> Result<MessageId, AcceptError> {
        Ok(self.id())
    }
    async fn abort(self: Box<Self>) {}
}

/// Returns what the spool gets of a message that arrives in pieces of `chunk` bytes.
async fn stored(message: &str, submits: bool, chunk: usize) -> String {
    let fix_up = submits.then(|| FixUp {
        authenticated: None,
        envelope_sender: "a@b".into(),
        sender_retain: true,
        id: MessageId { second: 1, counter: 2, node: 3 },
        host_name: "h".into(),
        date: "DATE".into(),
    });
    let kept = Arc::default();
    let writer = Box::new(Kept(Arc::clone(&kept)));
    let reader = ContentReader::data(LineEnds::Refuse);
    let editor = HeaderEditor {
        policy: None,
        is_from_application: false,
        spares_signed: false,
        keeps_author: false,
        fix_up,
        stamps: None,
    };
    let mut content = Content::new(reader, writer, editor, None, 1 << 30);
    for chunk in format!("{message}.\r\n").as_bytes().chunks(chunk) {
        assert_eq!(content.feed(chunk).await, chunk.len());
    }
    assert!(content.ended() && content.failure().is_none());
    content.finish().await;
    let kept = String::from_utf8(kept.lock().unwrap().clone()).unwrap();
    assert_eq!(content.size, kept.len() as u64);
    kept
}

fn longest(text: &str) -> usize {
    text.split("\r\n").map(str::len).max().unwrap_or_default()
}

#[tokio::test]
async fn only_the_header_is_folded_on_submission() {
    let words = "word ".repeat(1_000);
    let message = format!("Subject: {words}end\r\n\r\n<p>{words}</p>\r\nshort\r\n");
    let folded = stored(&message, true, 4_096).await;
    let (header, body) = folded.split_once("\r\n\r\n").unwrap();
    assert!(longest(header) <= LINE && message.ends_with(body), "{}", longest(header));
    assert!(folded.replace("\r\n ", " ") == message);
    for chunk in [1, 7, 999, 1_001, 1 << 20] {
        assert!(stored(&message, true, chunk).await == folded, "{chunk}");
    }
    // Without submission, the message stays as it is.
    assert!(stored(&message, false, 4_096).await == message);
}

#[tokio::test]
async fn lines_that_fit_stay_as_they_are() {
    let line = format!("{}\r\n", "x y".repeat(332) + "zz");
    assert_eq!(line.len(), LINE + 2);
    let message = format!("Subject: a\r\n\r\n{}\r\n.x\r\n", line.repeat(20));
    let sent = message.replace("\r\n.x", "\r\n..x");
    for chunk in [1, 997, 4_096, 1 << 20] {
        assert!(stored(&sent, true, chunk).await == message, "{chunk}");
    }
}

#[tokio::test]
async fn signed_messages_are_not_folded() {
    let words = "word ".repeat(1_000);
    for field in [
        "DKIM-Signature: v=1; a=b",
        "dkim-signature:v=1",
        "Content-Type: multipart/signed;\r\n protocol=\"application/pgp-signature\"",
    ] {
        let message = format!("{field}\r\nSubject: {words}end\r\n\r\n{words}end\r\n");
        assert!(stored(&message, true, 4_096).await == message, "{field}");
    }
}
