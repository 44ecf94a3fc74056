//! Addresses and ports of a `dev` cluster, and the files that contain them.
//!
//! Node N has the addresses `127.10.N.x`, and services that belong to no node have `127.10.0.x`.
//! Ports are written for base port 2500, and move with it: `2525` means base port + 25.
//!
//! The personalities are `mx` for the Internet, `smart` as the smarthost of local servers, and
//! `submission` for users.
//!
//! Without `--policy`, the cluster runs a built-in policy that is written for these addresses. With
//! it, the cluster runs the user's policy, which is described by a [`Site`] and expects real
//! addresses. A small *balancer* then listens in place of each node, and uses the PROXY protocol to
//! present each connection with addresses that the policy knows.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use ppsw_dial::Sink;
use serde::{Deserialize, Serialize};

use super::{
    site::{Direction, Endpoints, ExampleMail, Site, is_plain},
    zones::{BROKEN, internet},
};

/// File in `certs/` with the CA that nodes trust for MTA-STS.
pub(super) const CA_FILE: &str = "ca.pem";

/// Ports for the base port 2500.
const SMTP: u16 = 2525;
const LMTP: u16 = 2424;
const SUBMISSION: u16 = 2587;
const SUBMISSIONS: u16 = 2465;
const CONTROL: u16 = 2590;
const HTTP: u16 = 2580;
const DNS: u16 = 2553;
const WEBHOOK: u16 = 2543;
const AGENT: u16 = 2570;
const IMAP: u16 = 2143;
const POP: u16 = 2110;
const PROXY_MX: u16 = 3525;
const PROXY_SMART: u16 = 3526;
const PROXY_SUBMISSION: u16 = 3587;
const PROXY_SUBMISSIONS: u16 = 3465;

/// The last octets of a node's addresses: one for each personality, and one for everything else.
const MX_OCTET: u8 = 1;
const SMART_OCTET: u8 = 2;
const SUBMISSION_OCTET: u8 = 3;
const INTERNAL_OCTET: u8 = 9;

/// The node number in the addresses of services that belong to no node.
const NO_NODE: u16 = 0;
/// The last octet of the address of the sink and the DNS server.
const SINK_OCTET: u8 = 1;
/// The last octets of the addresses that the personalities have at a load balancer.
const BALANCED_MX_OCTET: u8 = 11;
const BALANCED_SMART_OCTET: u8 = 12;
const BALANCED_SUBMISSION_OCTET: u8 = 13;

/// Address from which a load balancer connects to a `dev` cluster.
const BALANCER_NETWORK: &str = "127.0.0.1/32";

/// Base port for which the numbers above are written.
pub(super) const BASE_PORT: u16 = 2500;
/// Base ports with which all ports that the cluster listens on stay between 1024 and 65535.
pub(super) const BASE_PORT_RANGE: std::ops::RangeInclusive<u16> = 1_100..=64_000;

/// A cluster as stored in `DIR/dev.json`, for `--resume`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    /// Version of this file: 1.
    pub(super) version: u32,
    pub(super) nodes: u16,
    pub(super) base_port: u16,
    pub(super) accounts: Vec<Account>,
    /// Set if the cluster was created with `--policy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) site: Option<Site>,
    #[serde(skip)]
    pub(super) dir: PathBuf,
}

/// A user who may submit mail.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) user: String,
    pub(super) password: String,
}

/// One node in `cluster.json`.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeEntry {
    pub(super) id: u64,
    pub(super) pid: u32,
    pub(super) control: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) mx: SocketAddr,
    pub(super) smart: SocketAddr,
    pub(super) submission: SocketAddr,
    pub(super) submissions: SocketAddr,
    /// For programs on the node itself.
    #[serde(skip)]
    pub(super) local: SocketAddr,
    /// The listeners that expect a PROXY header from a load balancer.
    pub(super) proxy: PersonalityAddresses,
    /// The address for a load balancer's agent check.
    pub(super) agent: SocketAddr,
}

impl NodeEntry {
    pub(super) const fn address_for(&self, direction: Direction) -> SocketAddr {
        match direction {
            Direction::Incoming => self.mx,
            Direction::Outgoing => self.smart,
        }
    }
}

/// An address at which the balancer accepts one kind of clients for a node.
pub(super) struct Frontend {
    /// The key of the address in `cluster.json`.
    pub(super) name: &'static str,
    service: &'static str,
    pub(super) address: SocketAddr,
    /// The node's listener, to which the balancer forwards with the PROXY protocol.
    pub(super) backend: SocketAddr,
    /// The addresses that the balancer puts into the PROXY header.
    pub(super) endpoints: Endpoints,
}

/// An address for each personality.
#[derive(Clone, Debug, Serialize)]
pub(super) struct PersonalityAddresses {
    mx: SocketAddr,
    smart: SocketAddr,
    submission: SocketAddr,
}

#[derive(Debug, Serialize)]
struct SinkEntry {
    smtp: SocketAddr,
    lmtp: SocketAddr,
    maildir: PathBuf,
    pid: u32,
}

/// The content of `cluster.json`.
#[derive(Debug, Serialize)]
struct ClusterFile<'a> {
    nodes: &'a [NodeEntry],
    /// The addresses that are set aside for a load balancer in front of all nodes.
    service: PersonalityAddresses,
    sink: SinkEntry,
    dns: SocketAddr,
    credentials: PathBuf,
    viewer: PathBuf,
    accounts: &'a [Account],
}

impl Plan {
    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.dir.join(relative)
    }

    pub(super) fn node_dir(&self, node: u16) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub(super) fn control(&self, node: u16) -> SocketAddr {
        self.address(node, INTERNAL_OCTET, CONTROL)
    }

    pub(super) fn http(&self, node: u16) -> SocketAddr {
        self.address(node, INTERNAL_OCTET, HTTP)
    }

    pub(super) fn dns(&self) -> SocketAddr {
        self.address(NO_NODE, SINK_OCTET, DNS)
    }

    pub(super) fn sink_smtp(&self) -> SocketAddr {
        self.address(NO_NODE, SINK_OCTET, SMTP)
    }

    pub(super) fn webhook(&self) -> SocketAddr {
        self.address(NO_NODE, SINK_OCTET, WEBHOOK)
    }

    pub(super) fn sink_lmtp(&self) -> SocketAddr {
        self.address(NO_NODE, SINK_OCTET, LMTP)
    }

    /// Returns the entry of a node in `cluster.json`. Callers that need only its addresses pass 0
    /// as `pid`.
    pub(super) fn entry(&self, node: u16, pid: u32) -> NodeEntry {
        NodeEntry {
            id: u64::from(node),
            pid,
            control: self.control(node),
            http: self.http(node),
            mx: self.address(node, MX_OCTET, SMTP),
            smart: self.address(node, SMART_OCTET, SMTP),
            submission: self.address(node, SUBMISSION_OCTET, SUBMISSION),
            submissions: self.address(node, SUBMISSION_OCTET, SUBMISSIONS),
            local: self.address(node, INTERNAL_OCTET, SMTP),
            proxy: PersonalityAddresses {
                mx: self.address(node, INTERNAL_OCTET, PROXY_MX),
                smart: self.address(node, INTERNAL_OCTET, PROXY_SMART),
                submission: self.address(node, INTERNAL_OCTET, PROXY_SUBMISSION),
            },
            agent: self.address(node, INTERNAL_OCTET, AGENT),
        }
    }

    /// Creates `cluster.json`, which says that the cluster is ready and how to reach it.
    pub(super) fn cluster_file(
        &self,
        nodes: &[NodeEntry],
        sink_pid: u32,
    ) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec_pretty(&ClusterFile {
            nodes,
            service: PersonalityAddresses {
                mx: self.address(NO_NODE, BALANCED_MX_OCTET, SMTP),
                smart: self.address(NO_NODE, BALANCED_SMART_OCTET, SMTP),
                submission: self.address(NO_NODE, BALANCED_SUBMISSION_OCTET, SUBMISSION),
            },
            sink: SinkEntry {
                smtp: self.sink_smtp(),
                lmtp: self.sink_lmtp(),
                maildir: self.path("sink"),
                pid: sink_pid,
            },
            dns: self.dns(),
            credentials: self.path("admin"),
            viewer: self.path("viewer"),
            accounts: &self.accounts,
        })
    }

    /// Creates the `ppswd.toml` of a node.
    pub(super) fn node_file(&self, node: u16) -> Result<String, toml::ser::Error> {
        let dir = self.node_dir(node);
        let entry = self.entry(node, 0);
        toml::to_string(&NodeFile {
            name: &format!("node-{node}"),
            data: &dir.join("data"),
            log: &dir.join("log"),
            config: &self.path("config"),
            certificates: &self.path("certs"),
            control: entry.control,
            http: entry.http,
            agent: entry.agent,
            dns: vec![self.dns()],
            local_smtp: entry.local,
            sts_ca_file: &self.path("certs").join(CA_FILE),
            threads: self.threads(),
            // Before a drain, a node normally goes on accepting sessions until its load balancers
            // have noticed. A `dev` cluster need not wait for that.
            drain_notice: "0s",
            manage: Manage {
                address: entry.http,
                url: format!("http://{}", entry.http),
                imap_port: self.port(IMAP),
                pop_port: self.port(POP),
            },
            // The user's policy names real destinations. This setting sends all their mail to the
            // sink instead.
            dev_sink: self.site.as_ref().map(|_| Sink {
                smtp: self.sink_smtp(),
                lmtp: self.sink_lmtp(),
                webhook: Some(self.webhook()),
            }),
            listener: self.listeners(node),
        })
    }

    /// With `--policy`, clients reach a node through the balancer, which presents the addresses
    /// that the policy expects. Otherwise the node also listens for them directly.
    fn listeners(&self, node: u16) -> Vec<Listener> {
        let entry = self.entry(node, 0);
        if self.site.is_some() {
            let frontends = self.frontends(node).into_iter();
            let proxied =
                frontends.map(|frontend| Listener::proxied(frontend.service, frontend.backend));
            return proxied.chain([Listener::direct("smtp", entry.local)]).collect();
        }
        vec![
            Listener::direct("smtp", entry.mx),
            Listener::direct("smtp", entry.smart),
            Listener::direct("submission", entry.submission),
            Listener::direct("submissions", entry.submissions),
            Listener::direct("smtp", entry.local),
            Listener::proxied("smtp", entry.proxy.mx),
            Listener::proxied("smtp", entry.proxy.smart),
            Listener::proxied("submission", entry.proxy.submission),
        ]
    }

    /// Returns the balancer's addresses for a node. There are none without `--policy`.
    ///
    /// A service is left out if the policy serves no such clients. As an example, the `mx` frontend
    /// of node 1 listens on `127.10.1.1:2525` and forwards to `127.10.1.9:3525`.
    pub(super) fn frontends(&self, node: u16) -> Vec<Frontend> {
        let Some(site) = &self.site else { return Vec::new() };
        let entry = self.entry(node, 0);
        let candidates = [
            ("mx", "smtp", entry.mx, PROXY_MX, site.mx),
            ("smart", "smtp", entry.smart, PROXY_SMART, site.smart),
            ("submission", "submission", entry.submission, PROXY_SUBMISSION, site.submission),
            ("submissions", "submissions", entry.submissions, PROXY_SUBMISSIONS, site.submissions),
        ];
        let served =
            candidates.into_iter().filter_map(|(name, service, address, port, endpoints)| {
                let backend = self.address(node, INTERNAL_OCTET, port);
                Some(Frontend { name, service, address, backend, endpoints: endpoints? })
            });
        served.collect()
    }

    /// Returns mail that the policy accepts.
    pub(super) fn examples(&self) -> Vec<ExampleMail> {
        match &self.site {
            Some(site) => site.examples.clone(),
            None => {
                vec![ExampleMail::new(Direction::Outgoing, "me@example.org", "you@example.org")]
            }
        }
    }

    /// Returns the number of threads for each node. The nodes share the CPUs, and would compete for
    /// them if each had a thread for every CPU.
    fn threads(&self) -> usize {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        (processors / usize::from(self.nodes.max(1))).max(1)
    }

    /// Returns the first zone files of a new cluster: name of the zone and text.
    pub(super) fn zone_files(&self) -> Vec<(&str, String)> {
        let head = "$TTL 5\n@ SOA ns.example.org. postmaster.example.org. 1 60 60 60 5\n@ NS ns.example.org.\n";
        if let Some(site) = &self.site {
            // The domain becomes a file name, so it must have no special characters.
            if !is_plain(&site.domain) {
                return Vec::new();
            }
            // The DNS server invents records only for names that no file has. Once this file
            // exists, it must therefore contain the domain's MX and address records itself.
            let records = internet::apex_records();
            let text = format!("; Add records here, such as DKIM keys.\n{head}{records}");
            return vec![(&site.domain, text)];
        }

        self.built_in_zone_files(head)
    }

    /// Returns the zones for the built-in policy. `head` has the lines with which a zone begins.
    fn built_in_zone_files(&self, head: &str) -> Vec<(&str, String)> {
        let sink = self.sink_smtp().ip();
        vec![
            (
                "example.org",
                format!(
                    "; The outside world. All its mail goes to the sink.\n{head}@ MX 10 sink\nsink A {sink}\n\
                     ns A {sink}\n; A name without any record: below it is one, so that it exists.\n\
                     nothing.nomx TXT \"nomx.example.org exists and has no record\"\n"
                ),
            ),
            (
                "broken.example.org",
                format!("; Every question about this zone is answered SERVFAIL.\n{BROKEN}\n"),
            ),
            (
                "bl.example",
                format!(
                    "; A DNS list (RFC 5782): of addresses, and of domains.\n{head}\
                     66.66.200.127 A 127.0.0.2\n\
                     66.66.200.127 TXT \"127.200.66.66 is listed for testing\"\n\
                     2.0.0.127 A 127.0.0.2\n2.0.0.127 TXT \"the test entry\"\n"
                ),
            ),
            (
                "cam.ac.uk",
                format!(
                    "; The organisation. Servers of departments are all the sink.\n{head}\
                     @ MX 10 mx\nhermes MX 10 mx\nlists MX 10 mx\nbotolph MX 10 mx\nppsw MX 10 ppsw\n\
                     mx{}ppsw{}smtp.hermes{}*.csi A {sink}\n*.private A {sink}\n*.csi.private A {sink}\n",
                    self.a_records(MX_OCTET),
                    self.a_records(SMART_OCTET),
                    self.a_records(SUBMISSION_OCTET),
                ),
            ),
        ]
    }

    /// Returns an A record, without its owner name, for one address of each node.
    ///
    /// The caller writes the name in front of the first line. In a zone file, a line that begins
    /// with a space belongs to the previous name, so `mx` with two nodes becomes:
    ///
    /// ```text
    /// mx A 127.10.1.1
    ///  A 127.10.2.1
    /// ```
    fn a_records(&self, last_octet: u8) -> String {
        let mut records = String::new();
        for node in 1..=self.nodes {
            records += &format!(" A {}\n", self.address(node, last_octet, SMTP).ip());
        }
        records
    }

    /// Returns `127.10.NODE.LAST`, with the port shifted to this cluster's base port.
    fn address(&self, node: u16, last_octet: u8, port: u16) -> SocketAddr {
        let third_octet = u8::try_from(node).unwrap_or(u8::MAX);
        SocketAddr::from((Ipv4Addr::new(127, 10, third_octet, last_octet), self.port(port)))
    }

    /// Shifts a port from [`BASE_PORT`] to this cluster's base port.
    /// For example, with the base port 3500, the port 2525 becomes 3525.
    fn port(&self, port: u16) -> u16 {
        self.base_port.wrapping_add(port).wrapping_sub(BASE_PORT)
    }
}

/// The content of a node's `ppswd.toml`.
#[derive(Serialize)]
struct NodeFile<'a> {
    name: &'a str,
    data: &'a Path,
    log: &'a Path,
    config: &'a Path,
    certificates: &'a Path,
    control: SocketAddr,
    http: SocketAddr,
    agent: SocketAddr,
    dns: Vec<SocketAddr>,
    local_smtp: SocketAddr,
    sts_ca_file: &'a Path,
    threads: usize,
    drain_notice: &'a str,
    manage: Manage,
    #[serde(skip_serializing_if = "Option::is_none")]
    dev_sink: Option<Sink>,
    listener: Vec<Listener>,
}

/// The pages for managers, without TLS.
#[derive(Serialize)]
struct Manage {
    address: SocketAddr,
    url: String,
    imap_port: u16,
    pop_port: u16,
}

#[derive(Serialize)]
struct Listener {
    service: &'static str,
    address: SocketAddr,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    proxy_from: Vec<&'static str>,
}

impl Listener {
    const fn direct(service: &'static str, address: SocketAddr) -> Self {
        Self { service, address, proxy_from: Vec::new() }
    }

    fn proxied(service: &'static str, address: SocketAddr) -> Self {
        Self { service, address, proxy_from: vec![BALANCER_NETWORK] }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test\'s own files")]
mod tests {
    use hickory_proto::rr::{LowerName, Name, RecordType};

    use super::*;
    use crate::zones::{ZoneAnswer, Zones};

    fn plan(base_port: u16) -> Plan {
        let accounts = vec![Account { user: "spqr1".to_owned(), password: "secret".to_owned() }];
        Plan { version: 1, nodes: 3, base_port, accounts, site: None, dir: PathBuf::from("/d") }
    }

    #[test]
    fn cluster_file_has_the_agreed_form() {
        let plan = plan(2500);
        let nodes = [plan.entry(1, 4242)];
        let json: serde_json::Value =
            serde_json::from_slice(&plan.cluster_file(&nodes, 4250).unwrap()).unwrap();
        assert_eq!(
            json,
            serde_json::json!({
                "nodes": [{ "id": 1, "pid": 4242, "control": "127.10.1.9:2590", "http": "127.10.1.9:2580",
                    "mx": "127.10.1.1:2525", "smart": "127.10.1.2:2525",
                    "submission": "127.10.1.3:2587", "submissions": "127.10.1.3:2465",
                    "proxy": { "mx": "127.10.1.9:3525", "smart": "127.10.1.9:3526",
                        "submission": "127.10.1.9:3587" },
                    "agent": "127.10.1.9:2570" }],
                "service": { "mx": "127.10.0.11:2525", "smart": "127.10.0.12:2525",
                    "submission": "127.10.0.13:2587" },
                "sink": { "smtp": "127.10.0.1:2525", "lmtp": "127.10.0.1:2424", "maildir": "/d/sink", "pid": 4250 },
                "dns": "127.10.0.1:2553", "credentials": "/d/admin", "viewer": "/d/viewer",
                "accounts": [{ "user": "spqr1", "password": "secret" }]
            })
        );
    }

    #[test]
    fn ports_move_with_the_base_port() {
        let entry = plan(3500).entry(2, 0);
        assert_eq!(entry.submissions.to_string(), "127.10.2.3:3465");
        assert_eq!(plan(1_100).sink_lmtp().port(), 1_024);
        assert_eq!(plan(64_000).control(1).port(), 64_090);
    }

    #[test]
    fn zone_files_are_read_without_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in plan(2500).zone_files() {
            std::fs::write(dir.path().join(format!("{name}.zone")), text).unwrap();
        }
        let (zones, faults) = Zones::load(dir.path()).unwrap();
        assert_eq!(faults, [""; 0]);
        let broken = LowerName::new(&Name::from_ascii("x.broken.example.org.").unwrap());
        assert_eq!(zones.answer(&broken, RecordType::MX), ZoneAnswer::Failure);
    }
}
