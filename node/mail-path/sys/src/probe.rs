//! Asks a node of this machine over HTTP whether it runs, or is ready.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Timeout for an answer. The nodes are on this machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of an answer.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// Returns status and body of `GET path`.
///
/// Does without an HTTP client, because one request without redirections, encodings or TLS does not
/// need one.
#[allow(clippy::disallowed_methods, reason = "this module owns its one socket")]
pub async fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
        io::Result::Ok(answer)
    };
    let answer = timeout(ANSWER_TIMEOUT, exchange)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
    parse_status_and_body(&String::from_utf8_lossy(&answer?))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the answer is not HTTP"))
}

fn parse_status_and_body(answer: &str) -> Option<(u16, String)> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// Returns the reasons why a node is not ready. Empty if it is ready.
pub async fn not_ready(address: SocketAddr) -> Vec<String> {
    match get(address, "/readyz").await {
        Ok((200, _)) => vec![],
        Ok((_, body)) => body.lines().map(str::to_owned).collect(),
        Err(error) => vec![format!("no answer from http://{address}/readyz: {error}")],
    }
}
