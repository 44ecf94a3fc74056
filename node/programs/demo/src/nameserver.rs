//! The DNS server of `dev`. It answers from [`Zones`] over UDP and TCP, and reloads changed files.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use hickory_proto::{
    op::{Header, HeaderCounts, Metadata, OpCode, ResponseCode},
    rr::{DNSClass, Record, RecordType},
};
use hickory_server::{
    Server,
    net::runtime::Time,
    server::{Request, RequestHandler, ResponseHandler, ResponseInfo},
    zone_handler::MessageResponseBuilder,
};
use ppsw_base::MutexExt as _;

use super::{
    listen,
    zones::{OtherNames, ZoneAnswer, Zones},
};

/// Timeout for a client to send a question over TCP.
const ZONE_TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of answers that may wait to be sent on a TCP connection.
const TCP_ANSWERS_MAX: usize = 64;

/// A DNS server that runs until it is dropped.
pub(super) struct NameServer {
    _server: Server<Answerer>,
}

impl NameServer {
    /// Starts a server on `address` that answers from the zone files in `dir`. `other_names`
    /// decides the answer for names outside these zones.
    pub(super) async fn start(
        address: SocketAddr,
        dir: &Path,
        other_names: OtherNames,
    ) -> io::Result<Self> {
        let zones = Mutex::new(Arc::new(load_zones(dir, other_names)?));
        let mut server = Server::new(Answerer { dir: dir.to_owned(), zones });
        let tcp = listen::tcp(address, "DNS").await?;
        server.register_socket(listen::udp(tcp.local_addr()?, "DNS").await?);
        server.register_listener(tcp, ZONE_TCP_TIMEOUT, TCP_ANSWERS_MAX);
        Ok(Self { _server: server })
    }
}

struct Answerer {
    dir: PathBuf,
    zones: Mutex<Arc<Zones>>,
}

impl Answerer {
    /// Returns the zones as the files have them now. A node would cache an outdated answer, so the
    /// files are checked for every question.
    fn zones(&self) -> Arc<Zones> {
        let mut zones = self.zones.locked();
        if zones.stale(&self.dir) {
            match load_zones(&self.dir, zones.others) {
                Ok(fresh) => *zones = Arc::new(fresh),
                Err(error) => {
                    tracing::warn!(%error, dir = %self.dir.display(), "cannot read the zone files; keeping the old ones")
                }
            }
        }
        Arc::clone(&zones)
    }
}

#[async_trait]
impl RequestHandler for Answerer {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut respond: R,
    ) -> ResponseInfo {
        let zones = self.zones();
        let Resolution { code, answers, soa } = resolve(&zones, request);

        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.authoritative = true;
        // Mail servers use this server as if it were a recursive one.
        metadata.recursion_available = true;
        metadata.response_code = code;
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if let Some(edns) = &request.edns {
            builder.edns(edns);
        }
        let response = builder.build(metadata, &answers, [], &soa, []);
        respond.send_response(response).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "DNS answer not sent");
            Header { metadata, counts: HeaderCounts::default() }.into()
        })
    }
}

/// The content of a response.
struct Resolution {
    code: ResponseCode,
    answers: Vec<Record>,
    /// Lets resolvers cache a negative answer.
    soa: Option<Record>,
}

impl Resolution {
    const fn empty(code: ResponseCode) -> Self {
        Self { code, answers: Vec::new(), soa: None }
    }
}

fn resolve(zones: &Zones, request: &Request) -> Resolution {
    if request.metadata.op_code != OpCode::Query {
        return Resolution::empty(ResponseCode::NotImp);
    }
    let Ok(info) = request.request_info() else { return Resolution::empty(ResponseCode::FormErr) };
    let kind = info.query.query_type();
    if info.query.query_class() != DNSClass::IN || kind == RecordType::AXFR {
        return Resolution::empty(ResponseCode::Refused);
    }

    match zones.answer(info.query.name(), kind) {
        ZoneAnswer::Records(answers) => {
            Resolution { code: ResponseCode::NoError, answers, soa: None }
        }
        ZoneAnswer::NoRecord(soa) => Resolution { soa, ..Resolution::empty(ResponseCode::NoError) },
        ZoneAnswer::NoName(soa) => Resolution { soa, ..Resolution::empty(ResponseCode::NXDomain) },
        ZoneAnswer::Failure => Resolution::empty(ResponseCode::ServFail),
    }
}

fn load_zones(dir: &Path, other_names: OtherNames) -> io::Result<Zones> {
    let (mut zones, faults) = Zones::load(dir)?;
    zones.others = other_names;
    for fault in faults {
        tracing::warn!(%fault, "this zone answers SERVFAIL");
    }
    Ok(zones)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test\'s own files")]
mod tests {
    use std::fs;

    use hickory_resolver::{
        TokioResolver,
        config::{NameServerConfig, ResolverConfig},
        net::runtime::TokioRuntimeProvider,
    };

    use super::*;

    #[tokio::test]
    async fn real_resolver_gets_answers_over_udp_and_tcp() {
        let dir = tempfile::tempdir().unwrap();
        let many: String = (0..200).map(|n| format!("many A 127.10.0.{n}\n")).collect();
        let zone =
            format!("$TTL 0\n@ SOA ns host 1 2 3 4 5\n@ MX 10 sink\nsink A 127.10.0.1\n{many}");
        fs::write(dir.path().join("example.org.zone"), &zone).unwrap();
        fs::write(dir.path().join("broken.example.org.zone"), "@ BROKEN\n").unwrap();
        // With port 0, UDP and TCP would get different ports. So look for a free one first.
        let probe = listen::tcp("127.0.0.1:0".parse().unwrap(), "test").await.unwrap();
        let address = probe.local_addr().unwrap();
        drop(probe);
        let _server = NameServer::start(address, dir.path(), OtherNames::Missing).await.unwrap();

        let mut server = NameServerConfig::udp_and_tcp(address.ip());
        for connection in &mut server.connections {
            connection.port = address.port();
        }
        let config = ResolverConfig::from_parts(None, vec![], vec![server]);
        let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
            .build()
            .unwrap();
        let mx = resolver.mx_lookup("example.org.").await.unwrap();
        assert_eq!(mx.answers()[0].data.to_string(), "10 sink.example.org.");
        let many = resolver.ipv4_lookup("many.example.org.").await.unwrap();
        assert_eq!(many.answers().len(), 200);
        let error = resolver.mx_lookup("unknown.example.org.").await.unwrap_err();
        assert!(error.is_nx_domain(), "{error}");
        let error = resolver.mx_lookup("sink.example.org.").await.unwrap_err();
        assert!(error.is_no_records_found() && !error.is_nx_domain(), "{error}");
        let error = resolver.mx_lookup("broken.example.org.").await.unwrap_err();
        assert!(!error.is_no_records_found(), "{error}");

        fs::write(dir.path().join("example.org.zone"), format!("{zone}later A 127.10.0.9\n"))
            .unwrap();
        let later = resolver.ipv4_lookup("later.example.org.").await.unwrap();
        assert_eq!(later.answers()[0].data.to_string(), "127.10.0.9");
    }
}
