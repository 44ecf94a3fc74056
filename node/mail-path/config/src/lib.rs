//! `ppswd.toml`: the settings of one node. Policy and tables are shared by the cluster.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

#[macro_use]
mod documented;

mod annotated;
mod check;
mod https;
mod manage;
mod site;
mod sockets;
mod source;
mod table_source;
mod values;

use std::{
    borrow::Cow,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use ipnet::IpNet;
use ppsw_policy::{Service, files as policy_files, retry::RetryRule};
use ppsw_sys::{files, sandbox::Access};
use serde::{Deserialize, Serialize};

pub use annotated::{annotated, page};
pub use https::HttpsConfig;
pub use manage::ManageConfig;
pub use source::{SourceConfig, Sources};
pub use table_source::TableSourceConfig;
pub use values::parse_peer;

/// The port of the control plane, unless `control` or a peer names another one.
pub const CONTROL_PORT: u16 = 2590;

/// Default of `drain_notice`: balancers that check every second have noticed the drain by then.
const DRAIN_NOTICE: Duration = Duration::from_secs(3);

/// Maximum size of `ppswd.toml`. A real one has a page or two of text.
pub const NODE_CONFIG_BYTES_MAX: u64 = 256 * 1024;

documented! {
/// Settings of one node of a ppswitch cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Host name of this node, used in SMTP greetings, `Received` headers and logs.
    pub name: String,
    /// Name of this node's data centre, or other place whose machines may fail together. Use letters,
    /// digits, `.`, `-` and `_`. The voters of each group are spread over as many sites as possible.
    site: Option<site::Site>,
    /// A witness stores mail and votes in elections, but has no SMTP listener and delivers nothing. If you
    /// have two sites, put a witness in a third place, so that a majority remains when either site fails.
    /// Its `site` defaults to `witness`.
    #[serde(default)]
    pub witness: bool,
    /// Directory for the spool (`log/`), keys and certificates (`identity/`), pushed files (`blobs/`,
    /// `active`), the message history (`history/`) and the cached state about other hosts
    /// (`learned/`). It must not be shared with another ppswd.
    pub data: PathBuf,
    /// Directory for the mail log: `mainlog` and `events.jsonl`.
    pub log: PathBuf,
    /// Maximum total size of the mail log, at least `1M`. A tenth of it is reserved for the help desk's
    /// audit trail. If you set a maximum, the node rotates the files and deletes the oldest. Otherwise
    /// another program must rotate them, as logrotate does in the Debian package.
    #[serde(default, deserialize_with = "values::optional_bytes", skip_serializing)]
    pub log_max_bytes: Option<u64>,
    /// Also write the mail log to standard output: `text` for the lines of `mainlog`, or `json` for those
    /// of `events.jsonl`. Mail never waits for the reader.
    pub log_stdout: Option<LogFormat>,
    /// Directory with the initial policy and tables: `policy.kdl`, `tables/`, `domains/`, `lists/`,
    /// `users/`. Reloaded on SIGHUP. Ignored once a version has been pushed to the cluster
    /// (`ppswctl tables push`).
    pub config: PathBuf,
    /// Directory with TLS certificates: `NAME.pem` and `NAME.key` for each personality that offers TLS,
    /// and `clients.pem` with the CAs for client certificates. Reloaded on a change. The certificates of
    /// the cluster (`ppswctl certificates`) take precedence.
    pub certificates: PathBuf,
    /// Address and port for other nodes and ppswctl. Use an address of this machine, not one that moves
    /// between nodes. Only nodes and operators need access.
    pub control: SocketAddr,
    /// Where to look for nodes that are no longer at their known addresses, as `HOST:PORT`. A host is a
    /// name or an address, and the port defaults to 2590. Only needed when the addresses of all nodes
    /// change at once. The list may include this node.
    #[serde(default, deserialize_with = "values::peers")]
    pub peers: Vec<String>,
    /// Address and port of the HTTP server: `/livez`, `/readyz`, `/metrics`, and the status page at
    /// `/`. Load balancers and Prometheus need access.
    pub http: SocketAddr,
    /// Address and port for HAProxy's agent check.
    pub agent: Option<SocketAddr>,
    /// Address and port of an HTTP server that answers only the challenges of ACME. Port 80 of the
    /// names in `ppswctl certificates order` must lead to it.
    pub acme_http: Option<SocketAddr>,
    /// Address and port of an HTTPS server for the MTA-STS policies in the table `mta_sts`. It may be
    /// the same as `address` in the section `manage`.
    pub mta_sts_https: Option<SocketAddr>,
    /// DNS resolvers. If you list none, the node uses those in `/etc/resolv.conf` and follows changes to
    /// that file. The search list for the short names of services always comes from that file.
    #[serde(default)]
    pub dns: Vec<SocketAddr>,
    /// An SMTP listener.
    #[serde(default, skip_serializing)]
    pub listener: Vec<ListenerConfig>,
    /// Source address for connections to other mail servers. Set one per address family, for a
    /// personality or under a name that transports use.
    #[serde(default, skip_serializing)]
    source: Vec<SourceConfig>,
    /// A table generated by a command, such as an LDAP query. Any node may be the one that runs it, so use
    /// the same values on all nodes. The old table stays in use if the command fails, or if the new table
    /// is more than a quarter smaller (a loss of up to four entries is allowed). These failures, and bad
    /// rows, are reported to the postmaster of `qualify_domain`.
    #[serde(default, skip_serializing)]
    pub table_source: Vec<TableSourceConfig>,
    /// Address of the listener where programs on this machine, such as mailing list programs, submit
    /// mail. The listener must have no `proxy_from`, and the address must not be in the table
    /// `addrparams`.
    pub local_smtp: Option<SocketAddr>,
    /// Users that `pipe` transports may run programs as. Write each exactly as in the transport's option
    /// `user`. The list is read by `ppswd-runner`, the systemd service that starts these programs, so
    /// you can change it without restarting the node.
    #[serde(default)]
    pub pipe_users: Vec<String>,
    /// CA certificates (PEM) to trust for MTA-STS policies and for the mail servers that they protect.
    /// Defaults to the public web CAs.
    pub sts_ca_file: Option<PathBuf>,
    /// Program with its full path, and its arguments, for `ppswctl certificates order --challenge dns-01`.
    /// The node appends three arguments: `present` or `cleanup`, a TXT record's name, and the record's
    /// value. Set this on all nodes.
    pub acme_dns_command: Option<Vec<String>>,
    /// HTTP proxy for all outgoing HTTPS: ACME, OpenID, OAuth, MTA-STS, TLS reports and managed domains.
    /// Environment variables are ignored.
    pub https_proxy: Option<String>,
    /// File with `USER:PASSWORD` for basic authentication at the proxy.
    pub https_proxy_login_file: Option<PathBuf>,
    /// Web servers that are reached without the proxy. A domain includes its subdomains. An address or
    /// network applies only to URLs that contain an address.
    #[serde(default)]
    pub no_proxy: Vec<String>,
    /// A PEM file with CAs that outgoing HTTPS trusts in addition to the built-in public ones. If you set
    /// a file for one purpose, such as `sts_ca_file`, only that file is trusted for that purpose.
    pub https_ca_file: Option<PathBuf>,
    /// Number of worker threads, not counting those for disk I/O. If not set, one per CPU. Set fewer if
    /// other programs on this machine need the CPUs.
    pub threads: Option<usize>,
    /// Size of a segment file of the spool's log, at least `8M`. Sizes are in bytes; the suffixes K, M
    /// and G stand for KiB, MiB and GiB.
    #[serde(
        default = "default_segment_bytes",
        deserialize_with = "values::bytes",
        serialize_with = "values::show_bytes"
    )]
    pub segment_bytes: u64,
    /// The spool's log may grow to this size, or to twice the size of the queued mail if that is more.
    /// Beyond that, old messages are copied to the end of the log, so that their segments can be freed
    /// (log compaction). Use at least four times `segment_bytes`.
    #[serde(
        default = "default_log_floor",
        deserialize_with = "values::bytes",
        serialize_with = "values::show_bytes"
    )]
    pub log_floor: u64,
    /// Size of the in-memory cache for recent log entries. Older entries are read from disk, usually
    /// from the page cache. A cache much larger than the CPU caches makes the node slower.
    #[serde(
        default = "default_cache_bytes",
        deserialize_with = "values::memory",
        serialize_with = "values::show_memory"
    )]
    pub cache_bytes: usize,
    /// After a failover, delay before retrying messages that the failed node may have been delivering.
    /// Durations look like `30s`, `5m`, `1h 30m` or `7days`.
    #[serde(
        default = "default_takeover_grace",
        deserialize_with = "values::period",
        serialize_with = "values::show_period"
    )]
    pub takeover_grace: Duration,
    /// When a drain begins, continue to accept sessions for this long, so that load balancers notice it
    /// before clients are turned away. Use more than their check interval, and at most `1m`.
    #[serde(
        default = "default_drain_notice",
        deserialize_with = "values::period",
        serialize_with = "values::show_period"
    )]
    pub drain_notice: Duration,
    /// Work around faults that only this node has. If its deliveries or DNS lookups fail, it makes them
    /// through other nodes. If its disk or network keeps it from storing mail, other nodes take over its
    /// partitions.
    #[serde(default = "default_on")]
    pub self_healing: bool,
    /// Let other nodes deliver from this node's addresses when a mail server blocks them or they cannot
    /// connect to it. Turn this off while the node is missing from your SPF record, for example.
    #[serde(default = "default_on")]
    pub lend_address: bool,
    /// Retry rule for all addresses, instead of those in the policy. Each step applies up to a message
    /// age: `F,AGE,INTERVAL` retries at a fixed interval, `G,AGE,INTERVAL,FACTOR` multiplies the
    /// interval after each attempt.
    #[serde(default, deserialize_with = "values::retry_rule", skip_serializing)]
    pub retry: Option<RetryRule>,
    /// What the node does if the spool's log is damaged or missing. With `stop`, it stops, and you run
    /// `ppswd rejoin`. With `rejoin`, it moves the log aside and rejoins the cluster under a new node
    /// number, once the other nodes have a majority. But if an earlier log is still set aside, the node
    /// stops, because repeated damage needs your attention.
    #[serde(default)]
    pub on_damage: OnDamage,
    /// Interval between background checks of the whole log (scrubs), from `1h` to a year. `0s` disables
    /// scrubs, but damage may then be found too late, when no other node has an intact copy.
    #[serde(
        default = "default_scrub_period",
        deserialize_with = "values::period",
        serialize_with = "values::show_period"
    )]
    scrub_period: Duration,
    /// Minimum free space on the disk of `data`. With less, the node reports that it is not ready. New
    /// mail is deferred once most of the nodes that would store it are below their minimum.
    #[serde(
        default = "default_check_spool_space",
        deserialize_with = "values::bytes",
        serialize_with = "values::show_bytes"
    )]
    pub check_spool_space: u64,
    /// Minimum number of free inodes on the disk of `data`, with the same effect.
    #[serde(default = "default_check_spool_inodes")]
    pub check_spool_inodes: u64,
    /// OpenTelemetry collector (OTLP over gRPC) that receives the metrics every 15 s, and a trace of each
    /// message. There is no TLS, so use a collector on this machine or in a trusted network. Mail never
    /// waits for it.
    pub otlp: Option<String>,
    /// Only for `ppswd dev --policy`: all mail goes to this sink instead of its destination, without TLS
    /// or login. The node asks no filters, runs no `pipe` transports and makes no HTTPS requests.
    pub dev_sink: Option<ppsw_dial::Sink>,
    /// Limits for fetching the aliases of managed domains from web servers. Use the same values on all
    /// nodes: any of them may do the fetching.
    #[serde(default)]
    pub https_domains: HttpsConfig,
    /// Web pages for the managers of domains and lists.
    #[serde(default)]
    pub manage: ManageConfig,
}
}

/// A format of the mail log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

/// Reaction to a damaged or missing log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OnDamage {
    /// Moves the log aside and rejoins under a new node number. Stops if a log is already set aside.
    #[default]
    Rejoin,
    /// Stops until somebody runs `ppswd rejoin`.
    Stop,
}

documented! {
/// An SMTP listener.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenerConfig {
    /// `smtp`, `submission`, or `submissions` (implicit TLS).
    #[serde(deserialize_with = "values::service")]
    pub service: Service,
    /// Address and port.
    pub address: SocketAddr,
    /// Networks of load balancers that send a PROXY protocol header (v1 or v2). If set, every connection
    /// must come from them and begin with a header. Otherwise no header is accepted. Leave it unset with
    /// anycast, IPVS, or without a balancer.
    #[serde(default)]
    pub proxy_from: Vec<IpNet>,
}
}

impl ListenerConfig {
    /// Whether this listener accepts connections to `address`.
    fn accepts(&self, address: SocketAddr) -> bool {
        self.address == address
            || self.address.ip().is_unspecified() && self.address.port() == address.port()
    }
}

/// Errors in `ppswd.toml`, or when reading it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    #[error("cannot read {path}: {source}; use --config with the path of a ppswd.toml")]
    Read { path: PathBuf, source: std::io::Error },
    /// `what` contains the line, the column and the text of the line.
    #[error("{path}: {what}")]
    Parse { path: PathBuf, what: String },
    #[error("{path}: {what}")]
    Value { path: PathBuf, what: String },
}

impl ConfigError {
    fn parse(path: &Path, what: String) -> Self {
        Self::Parse { path: path.to_owned(), what }
    }
}

impl NodeConfig {
    /// Reads a configuration file. Relative paths are resolved against its directory.
    ///
    /// # Errors
    /// `Read`; `Parse`, with line and column; `Value`, if a setting has an invalid value.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let bytes = files::read(path, NODE_CONFIG_BYTES_MAX)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::parse(path, &bytes)
    }

    /// Parses the content that the file `path` has, or is going to have.
    pub fn parse(path: &Path, bytes: &[u8]) -> Result<Self, ConfigError> {
        let text = decode(bytes).map_err(|error| ConfigError::parse(path, error.to_string()))?;
        let mut config: Self = toml::from_str(&text)
            .map_err(|error| ConfigError::parse(path, error_with_hint(&text, &error)))?;
        if let Err(error) = config.check() {
            return Err(ConfigError::Value { path: path.to_owned(), what: error.to_string() });
        }

        config.resolve_paths(path.parent().unwrap_or_else(|| Path::new(".")));
        Ok(config)
    }

    /// Resolves relative paths against the directory of the configuration file.
    fn resolve_paths(&mut self, base: &Path) {
        for dir in [&mut self.data, &mut self.log, &mut self.config, &mut self.certificates] {
            *dir = base.join(&*dir);
        }
        let optional_files =
            [&mut self.sts_ca_file, &mut self.https_ca_file, &mut self.https_proxy_login_file];
        for file in optional_files.into_iter().flatten() {
            *file = base.join(&*file);
        }
        self.manage.resolve_paths(base);
    }

    /// Interval between scrubs of the log; `None` if disabled.
    #[must_use]
    pub fn scrub_period(&self) -> Option<Duration> {
        if self.scrub_period.is_zero() { None } else { Some(self.scrub_period) }
    }

    /// Source addresses for connections to other mail servers.
    #[must_use]
    pub fn sources(&self) -> Sources {
        Sources(self.source.clone())
    }

    /// All addresses that the node listens on.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let optional = [self.agent, self.acme_http, self.mta_sts_https, self.manage.address];
        let listeners = self.used_listeners().iter().map(|listener| listener.address);
        [self.control, self.http].into_iter().chain(optional.into_iter().flatten()).chain(listeners)
    }

    /// The files and directories that the node uses, with the names of their settings.
    pub fn paths(&self) -> impl Iterator<Item = (&'static str, &Path, Access)> {
        let all = [
            ("data", Some(&self.data), Access::Write),
            ("log", Some(&self.log), Access::Write),
            ("config", Some(&self.config), Access::Read),
            ("certificates", Some(&self.certificates), Access::Read),
            ("sts_ca_file", self.sts_ca_file.as_ref(), Access::Read),
            ("https_ca_file", self.https_ca_file.as_ref(), Access::Read),
            ("https_proxy_login_file", self.https_proxy_login_file.as_ref(), Access::Read),
            ("oidc_secret_file", self.manage.oidc_secret_file.as_ref(), Access::Read),
            ("oidc_ca_file", self.manage.oidc_ca_file.as_ref(), Access::Read),
            ("front_key_file", self.manage.front_key_file.as_ref(), Access::Read),
            ("auth_key_file", self.manage.auth_key_file.as_ref(), Access::Read),
        ];
        all.into_iter().filter_map(|(name, path, access)| Some((name, path?.as_path(), access)))
    }

    /// Checks that `ppswd-runner`, which starts the programs of `pipe` transports, may run one as
    /// `user`.
    pub fn permit_pipe_user(&self, user: &str) -> Result<(), String> {
        if self.pipe_users.iter().any(|permitted| permitted == user) {
            return Ok(());
        }
        Err(format!(
            "programs may not run as {user:?} on {}; add that user to `pipe_users` in ppswd.toml",
            self.name
        ))
    }
}

/// Decodes a file. Tolerates other encodings than UTF-8 in comments.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, policy_files::EncodingError> {
    let error = match policy_files::text(bytes) {
        Ok(text) if !text.contains('\0') => return Ok(text),
        Ok(_) => {
            policy_files::EncodingError { line: 1, what: policy_files::control_character('\0') }
        }
        Err(error) => error,
    };

    // If no key or value is damaged by a lossy decoding, the bad bytes are all in comments.
    let text = String::from_utf8_lossy(bytes);
    let values = toml::from_str::<toml::Table>(&text).map(|table| table.to_string());
    match values {
        Ok(values) if !values.contains(char::REPLACEMENT_CHARACTER) => Ok(text),
        _ => Err(error),
    }
}

/// Returns the line of the text in which a TOML error begins.
fn line_with_error<'a>(text: &'a str, error: &toml::de::Error) -> Option<&'a str> {
    let before = text.get(..error.span()?.start)?;
    let start = before.rfind('\n').map_or(0, |at| at + 1);
    text.get(start..)?.lines().next()
}

/// Adds a hint to a TOML error if the line has typographic characters, which word processors and web
/// pages insert.
pub fn error_with_hint(text: &str, error: &toml::de::Error) -> String {
    let message = error.to_string();
    let Some(line) = line_with_error(text, error) else { return message };
    let hint = if let Some(c) = policy_files::typographic_quote(line) {
        format!("{c} is not a valid quotation mark in TOML; use plain ones: \"…\"")
    } else if let Some(c) = line.chars().find(|c| c.is_whitespace() && !c.is_ascii()) {
        format!(
            "the line contains a special space character (U+{:04X}); replace it with a normal space",
            u32::from(c)
        )
    } else {
        return message;
    };
    format!("{}\n{hint}", message.trim_end())
}

const fn default_segment_bytes() -> u64 {
    64 * 1024 * 1024
}

const fn default_log_floor() -> u64 {
    ppsw_spool::limits::LOG_FLOOR_BYTES
}

const fn default_cache_bytes() -> usize {
    ppsw_spool::limits::LOG_CACHE_BYTES
}

const fn default_drain_notice() -> Duration {
    DRAIN_NOTICE
}

const fn default_on() -> bool {
    true
}

const fn default_takeover_grace() -> Duration {
    ppsw_spool::limits::TAKEOVER_GRACE
}

const fn default_scrub_period() -> Duration {
    ppsw_spool::limits::SCRUB_PERIOD
}

const fn default_check_spool_space() -> u64 {
    1000 << 20
}

const fn default_check_spool_inodes() -> u64 {
    1000
}

#[cfg(test)]
mod saved;
#[cfg(test)]
mod tests;
