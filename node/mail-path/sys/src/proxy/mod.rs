//! Reads the PROXY header with which a balancer begins a connection.

mod header;

use std::time::Duration;

use tokio::{io::AsyncReadExt as _, net::TcpStream};

pub use self::header::{Addresses, ProxyError};

/// Time for the header (HAProxy's specification asks for at least 3 s).
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Room for any header of version 1, and for the usual ones of version 2.
const PEEK_BYTES: usize = 128;

/// Reads the header. Returns `None` if it is valid but names no client.
///
/// The bytes after the header belong to the client, and must stay in the socket. A header of
/// version 1 does not announce its length, so it would have to be read byte by byte. It usually
/// arrives in one piece, however, and then we can peek at it and consume it with a single read.
///
/// # Errors
/// There is no valid header.
pub async fn read(stream: &mut TcpStream) -> Result<Option<Addresses>, ProxyError> {
    let mut buffer = [0; PEEK_BYTES];
    let Ok(peeked_bytes) = stream.peek(&mut buffer).await else { return Err(ProxyError::Silent) };
    let mut rest = &buffer[..peeked_bytes];
    let Ok(addresses) = header::read_header(&mut rest).await else {
        // The header may be incomplete so far. Peeking has consumed nothing, so start again.
        return header::read_header(stream).await;
    };
    let header_length = peeked_bytes - rest.len();
    stream.read_exact(&mut buffer[..header_length]).await?;
    Ok(addresses)
}

/// Whether the unread input begins like a header. Neither waits nor consumes any.
pub fn is_next(stream: &TcpStream) -> bool {
    let mut buffer = [0; header::SIGNATURE.len()];
    let peeked = rustix::net::recv(stream, &mut buffer, rustix::net::RecvFlags::PEEK);
    peeked.is_ok() && (buffer.starts_with(b"PROXY ") || buffer == header::SIGNATURE)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::net;

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a test is a client")]
    async fn header_may_arrive_in_pieces_or_with_a_command() {
        let socket = net::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let sent = b"PROXY TCP4 192.0.2.9 192.0.2.1 4000 25\r\nEHLO";
        for cut in 1..=sent.len() {
            let mut client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
            let (mut server, _) = socket.accept().await.unwrap();
            client.write_all(&sent[..cut]).await.unwrap();
            server.readable().await.unwrap();
            assert_eq!(is_next(&server), cut >= "PROXY ".len());

            let rest = async move { client.write_all(&sent[cut..]).await.unwrap() };
            let (header, ()) = tokio::join!(read(&mut server), rest);
            assert_eq!(header.unwrap().unwrap().client.to_string(), "192.0.2.9:4000");
            let mut command = String::new();
            server.read_to_string(&mut command).await.unwrap();
            assert_eq!(command, "EHLO", "{cut}");
        }
    }
}
