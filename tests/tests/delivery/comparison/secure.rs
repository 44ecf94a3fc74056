//! The TLS of the next hops.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::TcpStream,
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned, crypto::aws_lc_rs, pki_types::PrivatePkcs8KeyDer,
};

/// The only name in the certificate that all next hops show.
const NAME: &str = "mx.secure.example";

pub(super) struct Tls {
    /// The certificate of the CA, in PEM.
    pub(super) authority: String,
    config: Arc<ServerConfig>,
}

impl Tls {
    pub(super) fn new() -> Self {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "Test CA");
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap());
        let authority = authority.unwrap();

        let key = KeyPair::generate().unwrap();
        let request = CertificateParams::new([NAME.to_owned()]).unwrap();
        let chain = vec![request.signed_by(&key, &authority).unwrap().der().clone()];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(chain, key.into()).unwrap();
        Self { authority: authority.pem(), config: Arc::new(config) }
    }

    pub(super) fn accept(&self, stream: TcpStream) -> StreamOwned<ServerConnection, TcpStream> {
        StreamOwned::new(ServerConnection::new(Arc::clone(&self.config)).unwrap(), stream)
    }
}

/// Greets a client, and defers everything until it asks for TLS.
pub(super) fn wait_for_starttls(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"220 hop.example\r\n")?;
    for line in BufReader::new(stream).lines() {
        match line?.split(' ').next() {
            Some("EHLO") => stream.write_all(b"250-hop.example\r\n250 STARTTLS\r\n")?,
            Some("STARTTLS") => return stream.write_all(b"220 2.0.0 Go on\r\n"),
            Some("QUIT") => stream.write_all(b"221 2.0.0 Bye\r\n")?,
            _ => stream.write_all(b"430 4.7.0 Use TLS\r\n")?,
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
