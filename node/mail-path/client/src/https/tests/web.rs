//! A web server that sends exactly the bytes that a test wants, and certificates of all kinds.

use std::{net::SocketAddr, sync::Arc};

use ppsw_sys::net;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

pub(super) const HOST: &str = "www.d.example";

/// Reaction of a server to a request.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// Sends this, and closes the TLS session correctly.
    Say(String),
    /// Sends this, and then the connection breaks.
    Break(String),
    /// Sends this, and repeats it forever.
    Endless(String),
    /// Sends this, and then nothing more.
    Hang(String),
}

/// A server with an address of its own.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// Requests that the server has received.
    pub(super) asked: mpsc::UnboundedReceiver<String>,
    _tasks: JoinSet<()>,
}

pub(super) struct Authority {
    pub(super) pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// Certificate chain and key, in PEM.
pub(super) struct Certificate {
    pem: String,
    key: String,
}

impl Authority {
    pub(super) fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Issues a certificate for a name. It expires at the beginning of the year `until`.
    pub(super) fn issue(&self, name: &str, until: i32) -> Certificate {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        Certificate { pem, key: key.serialize_pem() }
    }
}

/// Creates a self-signed certificate.
pub(super) fn self_signed(name: &str) -> Certificate {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    Certificate { pem: made.cert.pem(), key: made.signing_key.serialize_pem() }
}

impl Certificate {
    pub(super) fn pem(&self) -> &str {
        &self.pem
    }

    fn acceptor(&self) -> TlsAcceptor {
        let chain = vec![CertificateDer::from_pem_slice(self.pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        TlsAcceptor::from(Arc::new(config))
    }
}

impl Server {
    /// Starts a server. `answer` gets the first line of each request.
    pub(super) fn start(
        certificate: &Certificate,
        answer: impl Fn(&str) -> Answer + Send + 'static,
    ) -> Self {
        let listener = net::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let acceptor = certificate.acceptor();
        let (told, asked) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // A client that rejects the certificate disconnects.
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    let mut byte = [0];
                    if stream.read_exact(&mut byte).await.is_err() {
                        break;
                    }
                    request.push(byte[0]);
                }
                let request = String::from_utf8(request).unwrap();
                let answer = answer(request.lines().next().unwrap_or_default());
                let _ = told.send(request);
                // Ignore errors, because the client may have disconnected.
                match answer {
                    Answer::Say(text) => {
                        let _ = stream.write_all(text.as_bytes()).await;
                        let _ = stream.shutdown().await;
                    }
                    Answer::Break(text) => {
                        let _ = stream.write_all(text.as_bytes()).await;
                        let _ = stream.flush().await;
                    }
                    Answer::Endless(text) => {
                        while stream.write_all(text.as_bytes()).await.is_ok() {}
                    }
                    Answer::Hang(text) => {
                        let _ = stream.write_all(text.as_bytes()).await;
                        let _ = stream.flush().await;
                        // Wait until the client disconnects.
                        let _ = stream.read_u8().await;
                    }
                }
            }
        });
        Self { address, asked, _tasks: tasks }
    }
}
