//! The mail sink of `dev`: accepts mail by SMTP and LMTP, and stores each transaction as a file in
//! a Maildir.
//!
//! It stands in for the Internet and for the message stores, so it is tolerant of commands and
//! exact with content: it stores each byte between `354` and the final dot, except transparency
//! dots. Before the content, it writes `X-Sink-Envelope: <sender>`, and for each recipient a line
//! `X-Sink-Recipient: <recipient>`.
//!
//! Local parts that begin as follows make it misbehave on purpose:
//!
//! | local part | answer |
//! | --- | --- |
//! | `defer…` | `451` to RCPT |
//! | `fail…` | `550` to RCPT |
//! | `quota…` | by LMTP `452` after the final dot, for this recipient only; by SMTP `452` to RCPT |
//! | `slow…` | the reply to the final dot comes three seconds late |
//!
//! If [`NO_SMTPUTF8`] is in its environment (`ppswd dev --no-smtputf8`), it refuses everything that
//! needs this extension.

mod maildir;
mod session;

use std::{io, net::SocketAddr, path::Path, sync::Arc};

use maildir::Maildir;
use ppsw_base::SystemClock;
use ppsw_sys::Failure;
use session::{Protocol, Session};
use tokio::net::TcpListener;

use super::listen;

/// Environment variable that keeps the sink from offering `SMTPUTF8`, whatever its value is.
pub(super) const NO_SMTPUTF8: &str = "PPSWD_SINK_NO_SMTPUTF8";

/// Runs the sink until a listening socket fails. Creates `maildir` with `tmp`, `new` and `cur` if
/// they are missing.
///
/// # Errors
/// It cannot listen on an address, or cannot create the Maildir.
pub async fn sink(smtp: SocketAddr, lmtp: SocketAddr, maildir: &Path) -> Result<(), Failure> {
    let maildir = Arc::new(Maildir::create(maildir, Arc::new(SystemClock))?);
    let smtp = listen::tcp(smtp, "the sink's SMTP").await?;
    let lmtp = listen::tcp(lmtp, "the sink's LMTP").await?;
    let smtputf8 = std::env::var_os(NO_SMTPUTF8).is_none();
    tokio::try_join!(
        serve(smtp, Protocol::Smtp, Arc::clone(&maildir), smtputf8),
        serve(lmtp, Protocol::Lmtp, maildir, smtputf8)
    )?;
    Ok(())
}

async fn serve(
    listener: TcpListener,
    protocol: Protocol,
    maildir: Arc<Maildir>,
    smtputf8: bool,
) -> io::Result<()> {
    loop {
        let (stream, _) = match listener.accept().await {
            Ok(accepted) => accepted,
            // The client has disconnected already, or there are no file descriptors left. Neither
            // ends the sink.
            Err(error) => {
                tracing::warn!(%error, "sink: accept failed");
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                continue;
            }
        };
        // Ignore errors: it only makes replies faster.
        let _ = stream.set_nodelay(true);
        let session = Session::new(protocol, Arc::clone(&maildir), smtputf8, stream);
        tokio::spawn(async move {
            if let Err(error) = session.run().await {
                tracing::debug!(%error, "sink: connection ended");
            }
        });
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test\'s own files")]
mod tests {
    use std::fs;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    async fn start(protocol: Protocol, dir: &Path) -> SocketAddr {
        start_with(protocol, dir, true).await
    }

    async fn start_with(protocol: Protocol, dir: &Path, smtputf8: bool) -> SocketAddr {
        let maildir = Arc::new(Maildir::create(dir, Arc::new(SystemClock)).unwrap());
        let listener = listen::tcp("127.0.0.1:0".parse().unwrap(), "test").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, protocol, maildir, smtputf8));
        address
    }

    /// Sends everything at once (pipelining), and then QUIT. Returns all replies.
    async fn talk(address: SocketAddr, input: &[u8]) -> String {
        let stream: TcpStream = listen::connect(address).await.unwrap();
        let (mut read, mut write) = stream.into_split();
        let input = [input, b"QUIT\r\n"].concat();
        let sender = tokio::spawn(async move { write.write_all(&input).await.map(|()| write) });
        let mut answer = String::new();
        read.read_to_string(&mut answer).await.unwrap();
        sender.await.unwrap().unwrap();
        answer
    }

    fn codes(answer: &str) -> Vec<&str> {
        answer
            .lines()
            .filter(|line| line.as_bytes().get(3) == Some(&b' '))
            .map(|line| &line[..3])
            .collect()
    }

    fn filed(dir: &Path) -> Vec<Vec<u8>> {
        let mut names: Vec<_> =
            fs::read_dir(dir.join("new")).unwrap().map(|e| e.unwrap().path()).collect();
        names.sort();
        names.iter().map(|path| fs::read(path).unwrap()).collect()
    }

    #[tokio::test]
    async fn stores_content_without_transparency_dots() {
        let dir = tempfile::tempdir().unwrap();
        let address = start(Protocol::Smtp, dir.path()).await;
        let answer = talk(
            address,
            b"EHLO x\r\nMAIL FROM:<a@b> SIZE=3\r\nRCPT TO:<c@d>\r\nrcpt to: <e@f>\r\nDATA\r\n\
              ..dot\r\n\0nul \xff bare\rcr\n.\nlf\r\n.\r.\r\n.\r\n\
              MAIL FROM:<>\r\nRCPT TO:<g@h>\r\nDATA\r\n.\r\n",
        )
        .await;
        assert_eq!(
            codes(&answer),
            ["220", "250", "250", "250", "250", "354", "250", "250", "250", "354", "250", "221"],
            "{answer}"
        );
        let filed = filed(dir.path());
        assert_eq!(
            filed[0],
            b"X-Sink-Envelope: <a@b>\r\nX-Sink-Recipient: <c@d>\r\nX-Sink-Recipient: <e@f>\r\n\
              .dot\r\n\0nul \xff bare\rcr\n.\nlf\r\n\r.\r\n"
        );
        assert_eq!(filed[1], b"X-Sink-Envelope: <>\r\nX-Sink-Recipient: <g@h>\r\n");
        assert_eq!(fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn lmtp_answers_per_recipient() {
        let dir = tempfile::tempdir().unwrap();
        let address = start(Protocol::Lmtp, dir.path()).await;
        let answer = talk(
            address,
            b"LHLO x\r\nMAIL FROM:<a@b>\r\nRCPT TO:<c@d>\r\nRCPT TO:<quota1@d>\r\nRCPT TO:<fail@d>\r\n\
              RCPT TO:<defer@d>\r\nDATA\r\nx\r\n.\r\n",
        )
        .await;
        assert_eq!(
            codes(&answer),
            ["220", "250", "250", "250", "250", "550", "451", "354", "250", "452", "221"],
            "{answer}"
        );
        assert_eq!(
            filed(dir.path()),
            [b"X-Sink-Envelope: <a@b>\r\nX-Sink-Recipient: <c@d>\r\nx\r\n"]
        );
    }

    #[tokio::test]
    async fn mail_that_needs_smtputf8_is_refused_without_it() {
        let dir = tempfile::tempdir().unwrap();
        let input = "EHLO x\r\nMAIL FROM:<a@b> SMTPUTF8\r\nMAIL FROM:<é@b>\r\nMAIL FROM:<a@b>\r\n\
                     RCPT TO:<é@d>\r\nRCPT TO:<c@d>\r\n";
        for (smtputf8, expected) in [
            (true, ["250", "250", "503", "503", "250", "250"]),
            (false, ["250", "555", "553", "250", "553", "250"]),
        ] {
            let address = start_with(Protocol::Smtp, dir.path(), smtputf8).await;
            let answer = talk(address, input.as_bytes()).await;
            assert_eq!(codes(&answer)[1..7], expected, "{answer}");
            assert_eq!(answer.contains("SMTPUTF8\r\n"), smtputf8, "{answer}");
        }
    }

    #[tokio::test]
    async fn long_messages_pass_through_a_small_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let address = start(Protocol::Smtp, dir.path()).await;
        let line = [&[b'x'; 998][..], b"\r\n"].concat();
        let body = line.repeat(3_000);
        let input =
            [&b"HELO x\r\nMAIL FROM:<a@b>\r\nRCPT TO:<c@d>\r\nDATA\r\n"[..], &body, b".\r\n"]
                .concat();
        assert!(talk(address, &input).await.contains("\r\n250 2.0.0 filed"));
        let filed = filed(dir.path());
        assert!(filed[0].ends_with(&body) && filed.len() == 1);
    }

    #[tokio::test]
    async fn wrong_order_and_wrong_protocol_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let address = start(Protocol::Smtp, dir.path()).await;
        let answer = talk(
            address,
            b"LHLO x\r\nRCPT TO:<a@b>\r\nDATA\r\nFOO\r\nMAIL FROM:x\r\nNOOP\r\nRSET\r\n",
        )
        .await;
        assert_eq!(
            codes(&answer),
            ["220", "500", "503", "503", "500", "501", "250", "250", "221"],
            "{answer}"
        );
        assert!(filed(dir.path()).is_empty());
    }
}
