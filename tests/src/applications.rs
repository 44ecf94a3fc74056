//! The two ends of an application: a client of the HTTP API, and a webhook.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU16, Ordering},
    },
    thread,
};

use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    cluster::PATIENCE,
    wait_for,
    web::{ADDRESS, Authority},
};

/// A request or a response.
#[derive(Clone, Debug)]
pub struct HttpMessage {
    pub first_line: String,
    /// The names are in lower case.
    pub fields: BTreeMap<String, String>,
    pub body: String,
}

impl HttpMessage {
    fn read(stream: impl Read) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let mut lines = reader.by_ref().lines();
        let first_line = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let mut fields = BTreeMap::new();
        for line in lines {
            let line = line?;
            let Some((name, value)) = line.split_once(": ") else { break };
            fields.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let mut body = vec![0; fields.get("content-length").map_or(0, |it| it.parse().unwrap())];
        reader.read_exact(&mut body)?;
        Ok(Self { first_line, fields, body: String::from_utf8(body).unwrap() })
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }
}

/// Sends a request such as `POST /emails` over a new connection. Returns the status and the answer.
pub fn call(
    node: SocketAddr,
    key: &str,
    request: &str,
    idempotency_key: &str,
    body: &Value,
) -> io::Result<(u16, Value)> {
    let (method, path) = request.split_once(' ').unwrap();
    let body = body.to_string();
    let mut text =
        format!("{method} /api{path} HTTP/1.1\r\nHost: api\r\nAuthorization: Bearer {key}\r\n");
    if !idempotency_key.is_empty() {
        text += &format!("Idempotency-Key: {idempotency_key}\r\n");
    }
    text += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    let mut stream = TcpStream::connect(node)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(text.as_bytes())?;
    let response = HttpMessage::read(stream)?;
    assert_eq!(response.fields["content-type"], "application/json");
    Ok((response.first_line[9..12].parse().unwrap(), response.json()))
}

/// An HTTPS server that notes each request, and answers with `status`.
pub struct Webhook {
    pub url: String,
    pub status: Arc<AtomicU16>,
    calls: Arc<Mutex<Vec<HttpMessage>>>,
    dir: TempDir,
}

impl Webhook {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("CA of the webhook");
        authority.store(&dir.path().join("ca.pem"));
        authority.issue_for_servers(dir.path(), "webhook", &[ADDRESS]);
        let chain = vec![CertificateDer::from_pem_file(dir.path().join("webhook.pem")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(dir.path().join("webhook.key")).unwrap();
        let config = Arc::new(
            ServerConfig::builder_with_provider(Arc::new(default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(chain, key)
                .unwrap(),
        );

        let listener = TcpListener::bind((ADDRESS, 0)).unwrap();
        let url = format!("https://{}/events", listener.local_addr().unwrap());
        let webhook = Self { url, status: Arc::new(204.into()), calls: Arc::default(), dir };
        let (status, calls) = (Arc::clone(&webhook.status), Arc::clone(&webhook.calls));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut stream =
                    StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
                // A node may be killed in the middle of a request.
                let Ok(request) = HttpMessage::read(&mut stream) else { continue };
                let status = status.load(Ordering::SeqCst);
                calls.lock().unwrap().push(request);
                let _ = write!(stream, "HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n");
                let _ = stream.flush();
            }
        });
        webhook
    }

    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Returns the calls so far with an event such as `email.bounced` for a recipient.
    pub fn calls(&self, kind: &str, to: &str) -> Vec<HttpMessage> {
        let is_wanted = |event: Value| event["type"] == kind && event["data"]["to"][0] == to;
        self.calls.lock().unwrap().iter().filter(|call| is_wanted(call.json())).cloned().collect()
    }

    /// Waits for the first such call, and returns the `data` of its event.
    pub fn event(&self, kind: &str, to: &str) -> Value {
        wait_for(&format!("{kind} for {to}"), PATIENCE, || {
            Some(self.calls(kind, to).first()?.json()["data"].take())
        })
    }
}
