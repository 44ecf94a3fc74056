//! The PROXY header of a balancer, versions 1 and 2 (haproxy.org, `proxy-protocol.txt`).
//!
//! This is our own code because libraries parse a buffer, for which one must also read bytes that
//! belong to the session (or its TLS). This code reads exactly the header.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use tokio::io::{AsyncRead, AsyncReadExt};

/// Longest PROXY v2 header that is accepted: addresses and some TLVs.
const PROXY_HEADER_BYTES_MAX: usize = 1_024;

/// Addresses of the connection that a balancer forwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub client: SocketAddr,
    pub server: SocketAddr,
}

/// Why there is no valid header.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The balancer only checked whether it can connect.
    #[error("no PROXY header in time")]
    Silent,
    #[error("expected a PROXY v1 or v2 header: {0}")]
    Malformed(&'static str),
    #[error("no PROXY header: {0}")]
    Io(#[from] io::Error),
}

/// The first bytes of a version 2 header (§2.2).
pub(super) const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

// The commands of version 2. With LOCAL, the balancer itself is the client.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;

// The address families of version 2.
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;

/// Longest header of version 1, with CRLF (§2.1).
const V1_BYTES_MAX: usize = 107;

/// Reads the header. Returns `None` if the balancer itself is the client (health check), or does
/// not know the client.
pub(super) async fn read_header(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Addresses>, ProxyError> {
    let Ok(first) = stream.read_u8().await else { return Err(ProxyError::Silent) };
    match first {
        b'P' => read_v1(stream).await,
        b'\r' => read_v2(stream).await,
        _ => Err(ProxyError::Malformed("unknown first byte")),
    }
}

/// Reads the text line of version 1, whose first byte the caller has consumed.
async fn read_v1(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Addresses>, ProxyError> {
    let mut line = vec![b'P'];
    while line.last() != Some(&b'\n') {
        if line.len() == V1_BYTES_MAX {
            return Err(ProxyError::Malformed("version 1 line is too long"));
        }
        line.push(stream.read_u8().await?);
    }

    let text = str::from_utf8(&line).ok().and_then(|t| t.strip_suffix("\r\n"));
    let words: Vec<&str> = text.unwrap_or_default().split(' ').collect();
    let malformed = ProxyError::Malformed("version 1 line");
    match words.as_slice() {
        ["PROXY", "UNKNOWN", ..] => Ok(None),
        ["PROXY", family @ ("TCP4" | "TCP6"), client, server, client_port, server_port] => {
            let Some(client) = v1_address(family, client, client_port) else {
                return Err(malformed);
            };
            let Some(server) = v1_address(family, server, server_port) else {
                return Err(malformed);
            };
            Ok(Some(Addresses { client, server }))
        }
        _ => Err(malformed),
    }
}

/// Parses an address, which must belong to the announced family.
fn v1_address(family: &str, ip: &str, port: &str) -> Option<SocketAddr> {
    let ip: IpAddr = ip.parse().ok()?;
    if ip.is_ipv4() != (family == "TCP4") {
        return None;
    }
    Some(SocketAddr::new(ip, port.parse().ok()?))
}

/// Reads the binary header of version 2, whose first byte the caller has consumed. Its fixed part
/// has 16 bytes, and ends with the length of the rest.
async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Addresses>, ProxyError> {
    let mut head = [0; 15];
    stream.read_exact(&mut head).await?;
    let [signature @ .., command, family, length_high, length_low] = head;
    if signature != SIGNATURE[1..] {
        return Err(ProxyError::Malformed("version 2 signature"));
    }
    let length = usize::from(u16::from_be_bytes([length_high, length_low]));
    if length > PROXY_HEADER_BYTES_MAX {
        return Err(ProxyError::Malformed("version 2 header is too long"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;

    let addresses = match command {
        V2_LOCAL => return Ok(None),
        V2_PROXY if family == V2_TCP4 => {
            v2_addresses(&body, |octets: [u8; 4]| Ipv4Addr::from(octets).into())
        }
        V2_PROXY if family == V2_TCP6 => {
            v2_addresses(&body, |octets: [u8; 16]| Ipv6Addr::from(octets).into())
        }
        // The family is UDP, UNIX or unspecified, whose addresses mean nothing here.
        V2_PROXY => return Ok(None),
        _ => return Err(ProxyError::Malformed("version 2 command")),
    };
    let addresses = addresses.ok_or(ProxyError::Malformed("version 2 addresses are cut off"))?;
    Ok(Some(addresses))
}

/// Reads two addresses of `N` octets and their ports. Returns `None` if `body` is too short.
fn v2_addresses<const N: usize>(
    body: &[u8],
    to_ip: impl Fn([u8; N]) -> IpAddr,
) -> Option<Addresses> {
    let (client, rest) = body.split_first_chunk()?;
    let (server, rest) = rest.split_first_chunk()?;
    let (client_port, rest) = rest.split_first_chunk()?;
    let server_port = rest.first_chunk()?;
    Some(Addresses {
        client: SocketAddr::new(to_ip(*client), u16::from_be_bytes(*client_port)),
        server: SocketAddr::new(to_ip(*server), u16::from_be_bytes(*server_port)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(bytes: &[u8]) -> (Result<Option<Addresses>, ProxyError>, usize) {
        let mut input = bytes;
        let result = read_header(&mut input).await;
        (result, input.len())
    }

    fn addresses(client: &str, server: &str) -> Addresses {
        Addresses { client: client.parse().unwrap(), server: server.parse().unwrap() }
    }

    #[tokio::test]
    async fn version_1_is_read_to_its_end_and_no_further() {
        let (result, left) = read(b"PROXY TCP4 192.0.2.1 10.0.0.1 5000 25\r\nEHLO").await;
        assert_eq!(result.unwrap(), Some(addresses("192.0.2.1:5000", "10.0.0.1:25")));
        assert_eq!(left, 4);
        let (result, _) = read(b"PROXY TCP6 2001:db8::1 ::1 5000 25\r\n").await;
        assert_eq!(result.unwrap(), Some(addresses("[2001:db8::1]:5000", "[::1]:25")));
        assert_eq!(read(b"PROXY UNKNOWN\r\n").await.0.unwrap(), None);
    }

    #[tokio::test]
    async fn version_2_is_read_with_its_extensions() {
        let mut header = SIGNATURE.to_vec();
        header.extend([0x21, 0x11, 0, 15, 192, 0, 2, 1, 10, 0, 0, 1, 0x13, 0x88, 0, 25, 4, 0, 0]);
        header.extend(b"EHLO");
        let (result, left) = read(&header).await;
        assert_eq!(result.unwrap(), Some(addresses("192.0.2.1:5000", "10.0.0.1:25")));
        assert_eq!(left, 4);
        header[12] = 0x20;
        assert_eq!(read(&header).await.0.unwrap(), None);
    }

    #[tokio::test]
    async fn other_input_is_refused() {
        let long = format!("PROXY TCP4 {}\r\n", "1".repeat(200));
        let mut huge = SIGNATURE.to_vec();
        huge.extend([0x21, 0x11, 0xff, 0xff]);
        let mut short = SIGNATURE.to_vec();
        short.extend([0x21, 0x11, 0, 2, 1, 2]);
        for bad in [
            b"EHLO x\r\n".as_slice(),
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n",
            b"PROXY TCP4 ::1 ::1 1 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 99999\r\n",
            b"\r\n\r\n\0\r\nQUIX\n\x21\x11\0\0",
            long.as_bytes(),
            &huge,
            &short,
            b"PROXY TCP4",
        ] {
            assert!(read(bad).await.0.is_err(), "{}", String::from_utf8_lossy(bad));
        }
    }
}
