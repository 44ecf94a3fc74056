//! Accepts the TLS handshake of a client. If the client's TLS version is too old, the error names
//! that version, which the errors of rustls do not.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

/// Bytes up to the end of the version in a `ClientHello`: the headers of the record and of the
/// message, and two more (RFC 5246 §6.2.1, §7.4.1.2).
const HEAD_BYTES: usize = 11;

/// Content type of the first record.
const HANDSHAKE: u8 = 22;

/// Performs the handshake, after reading enough of the `ClientHello` to know its version.
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    acceptor: &TlsAcceptor,
    mut stream: S,
) -> io::Result<TlsStream<S>> {
    let mut head = [0; HEAD_BYTES];
    let length = stream.read(&mut head).await?;
    if length == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if head[0] != HANDSHAKE {
        let why = "the client did not send a TLS ClientHello";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    stream.read_exact(&mut head[length..]).await?;

    // rustls needs the bytes that were already taken from the stream.
    let mut replayed = Ok(0);
    let accepting = acceptor.accept_with(stream, |tls| replayed = tls.read_tls(&mut &head[..]));
    replayed?;
    accepting.await.map_err(|error| explain_old_version(error, head))
}

/// Replaces the text of `error` if the client has offered an obsolete version.
fn explain_old_version(error: io::Error, head: [u8; HEAD_BYTES]) -> io::Error {
    let version = match head {
        [.., 3, 0] => "SSL 3.0",
        [.., 3, 1] => "TLS 1.0",
        [.., 3, 2] => "TLS 1.1",
        _ => return error,
    };
    let why = format!("the client offers only {version}; the oldest supported version is 1.2");
    io::Error::new(error.kind(), why)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::tls::Certificates;

    #[tokio::test]
    async fn error_names_the_version_of_an_old_client() {
        let made = rcgen::generate_simple_self_signed(["mx.example".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let all = Certificates::default();
        all.add("mx.example", vec![made.cert.into()], key).unwrap();
        let hello = |minor| {
            let head = [HANDSHAKE, 3, 1, 0, 45, 1, 0, 0, 41, 3, minor];
            [&head[..], &[0; 33], &[0, 2, 0, 0x2f, 1, 0]].concat()
        };
        for (sent, expected) in [
            (hello(1), "only TLS 1.0"),
            (hello(2), "only TLS 1.1"),
            (hello(3), "peer is incompatible"),
            (b"QUIT\r\n".to_vec(), "did not send a TLS ClientHello"),
        ] {
            let (mut client, server) = tokio::io::duplex(1_024);
            client.write_all(&sent).await.unwrap();
            let error = accept(&all.web("mx.example").unwrap(), server).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
