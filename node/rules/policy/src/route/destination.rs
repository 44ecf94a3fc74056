//! The destination of an address and the way to deliver there.
//!
//! A [`Destination`] is the result of routing that the delivery code works from. It combines the
//! [`Host`]s that a router has found with the settings of the transport.
//!
//! Two parties have a say in TLS. Our own policy sets a minimum level ([`Tls`]), and the receiving
//! domain can raise it for its hosts by publishing DANE records or an MTA-STS policy ([`Demands`]).

use std::{
    collections::BTreeSet,
    hash::{Hash, Hasher as _},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use sha2::{Digest as _, Sha256};

use super::certificate_names::{CertificateName, NamePatterns};
use crate::{
    dns::Dane,
    language::rule_set::RuleSet,
    limits::{MESSAGES_PER_CONNECTION_MAX, RECIPIENTS_PER_TRANSACTION_MAX},
    tables::Search,
};

/// The protocol of a transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Smtp,
    /// LMTP (RFC 2033): the server sends one reply for each recipient after the final dot.
    Lmtp,
    /// Standard input of a program on this machine.
    Pipe,
    /// The node's own program for mailing lists.
    List,
    /// The node's own program for applications, which posts their events and reads late reports.
    Application,
    /// The message is dropped, and counts as delivered.
    Discard,
}

impl Protocol {
    /// Whether the node handles the message itself, one address at a time.
    #[must_use]
    pub const fn is_built_in(self) -> bool {
        matches!(self, Self::List | Self::Application)
    }
}

/// A host to try. Hosts with equal preference are tried in random order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub port: u16,
    /// Hosts with lower numbers are tried first, as with MX records.
    pub preference: u16,
    /// Whether the host comes from an MX record.
    pub mx: bool,
    pub demands: Demands,
}

impl Host {
    /// Returns the name that led to this host: the gateway if there is one, the recipient's
    /// `domain` for an MX host, and otherwise the host's own name. Unlike the target of an MX
    /// record, this name cannot be forged through the DNS.
    pub(super) fn next_hop<'a>(&'a self, domain: &'a str) -> &'a str {
        let without_gateway = if self.mx { domain } else { &self.name };
        self.demands.gateway.as_deref().unwrap_or(without_gateway)
    }

    /// Requires the host's certificate to have one of the names that `patterns` yield. `domain` is
    /// the recipient's domain.
    pub(super) fn require_names(&mut self, patterns: &NamePatterns, domain: &str) {
        self.demands.names = Some(Arc::new(patterns.names(&self.name, self.next_hop(domain))));
    }

    /// Describes a Unix socket. Outages and limits are tracked by address, so it gets a loopback
    /// address of its own, with the port 0, at which no server can listen.
    pub(super) fn of_socket(path: &str) -> Self {
        let hash = Sha256::digest(path);
        Self {
            name: path.to_owned(),
            addresses: vec![IpAddr::from([127, hash[0], hash[1], hash[2]])],
            port: 0,
            preference: 0,
            mx: false,
            demands: Demands::default(),
        }
    }
}

/// The demands that a domain has published for TLS with one of its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Demands {
    /// The domain whose MX records led to this host, if our policy has named that domain.
    ///
    /// With `route="relay.example/mx"`, mail for `anna@example.org` goes to the MX hosts of
    /// `relay.example`. The demands of that domain then count instead of those of `example.org`
    /// (RFC 8461 §3.4).
    pub gateway: Option<String>,
    pub dane: Dane,
    pub sts: Sts,
    /// The names that [`Tls::Verify`] accepts instead of the host's. They come from our own policy.
    pub names: Option<Arc<Vec<CertificateName>>>,
}

/// The effect of an MTA-STS policy on a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Sts {
    #[default]
    None,
    /// The policy is in testing mode. TLS reports say whether [`Tls::Verify`] would fail.
    Tested,
    Enforced,
}

impl Demands {
    /// Names the standard by which the domain requires TLS, if it does.
    #[must_use]
    pub fn source(&self) -> Option<&'static str> {
        if !self.dane.records.is_empty() {
            return Some("DANE");
        }
        if self.sts == Sts::Enforced { Some("MTA-STS") } else { None }
    }

    /// Raises the transport's TLS level `tls` to the level that DANE or MTA-STS demands.
    #[must_use]
    pub fn raise(&self, tls: Tls) -> Tls {
        match self.sts {
            Sts::Enforced => Tls::Verify,
            // Publishing TLSA records commits a host to TLS (RFC 7672 §2.2).
            _ if !self.dane.records.is_empty() => tls.max(Tls::Must),
            _ => tls,
        }
    }
}

/// A program that receives a message for one address on its standard input.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Program {
    /// The program and its arguments. No shell is involved.
    pub words: Vec<String>,
    /// The user that runs the program, as `USER` or `UID:GID`. The default is that of this process.
    pub user: Option<String>,
    /// The node that runs it. The default is the one that delivers.
    pub via: Option<String>,
    pub timeout: Duration,
    /// Maximum number of output bytes that are kept.
    pub max_output: u64,
    /// If the program fails, include its output in the bounce.
    pub return_fail_output: bool,
    /// Exit codes of temporary failures.
    pub temp_errors: Vec<i32>,
    /// Text before the message. `suffix` follows after it.
    pub prefix: String,
    pub suffix: String,
    /// Environment variables that describe the address.
    pub environment: Vec<(&'static str, String)>,
}

/// Whether connections to a host are encrypted (RFC 3207).
///
/// The variants are ordered from the weakest to the strictest, and callers rely on that when they
/// compare levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tls {
    Never,
    /// Use TLS if the host offers it. If it fails, send without it.
    #[default]
    May,
    /// Require TLS, with any certificate.
    Must,
    /// Require TLS, with a certificate for the host's name from a trusted CA.
    Verify,
}

/// The treatment of lines that are too long for SMTP. See [`ppsw_mail::message::LineFolder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LongLines {
    Send,
    Fold,
    /// Fold them unless that could break a signature.
    FoldUnsigned,
}

/// Settings of the SMTP client for a transport.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientOptions {
    /// CA certificates (PEM) for [`Tls::Verify`]. Default: the CAs of the public web.
    pub tls_ca_file: Option<PathBuf>,
    /// The patterns for the names that a host's certificate may have. See [`Demands::names`].
    pub tls_match: Option<Arc<NamePatterns>>,
    /// Maximum number of messages over one connection.
    pub connection_max_messages: u32,
    /// Maximum number of recipients of a transaction. RFC 5321 §4.5.3.1.8 requires every server to
    /// accept 100.
    pub max_recipients: u16,
    /// Fail 8-bit content if the host does not offer `8BITMIME` (RFC 6152 §3), instead of sending
    /// it anyway. It is never converted to 7 bits, because that breaks DKIM and S/MIME signatures.
    pub eight_bit_strict: bool,
    /// Whether to change a non-ASCII envelope for a host that lacks `SMTPUTF8`, instead of failing
    /// the mail. `None` means that the option `utf8` is not set: LMTP then downgrades, and SMTP
    /// does not.
    pub downgrades_utf8: Option<bool>,
    /// Use `BDAT` if the host offers it (RFC 3030).
    pub chunking: bool,
    pub long_lines: LongLines,
    /// Whether this is the copy from a `bcc` router with `envelope=#true`. Its header lists the
    /// sender and all recipients, even blind ones, so no other delivery may share its transaction.
    pub names_envelope: bool,
    pub auth: Option<Auth>,
    /// The name of the node that makes the connection, to its own loopback address.
    pub via: Option<String>,
    /// The domain whose key seals the results of sender authentication (ARC).
    pub arc_seal: Option<String>,
    /// The name for EHLO. Default: that of the node.
    pub helo_name: Option<String>,
    /// The name of the source in `ppswd.toml` from which to connect.
    pub source: Option<String>,
    /// The certificate that is shown to hosts which ask for one.
    pub certificate: Option<Arc<OwnCertificate>>,
    /// Begin with the TLS handshake instead of using STARTTLS (RFC 8314 §3.3).
    pub implicit_tls: bool,
    pub ip_family: IpFamily,
    /// The path of a Unix socket that takes the place of all hosts.
    pub socket: Option<Arc<str>>,
    /// The server returns the mail to this node.
    pub is_content_filter: bool,
    pub changes: Option<Arc<Changes>>,
}

/// The changes that a transport makes to the copy of a message that it sends.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Changes {
    pub(crate) rewriting: Option<RuleSet>,
    pub(crate) header_checks: Option<Search>,
    /// Finds the name of the disclaimer for an author.
    pub(crate) disclaimers: Option<Search>,
    /// The tag, such as `[EXTERNAL]`, that marks mail from untrusted clients.
    pub external_tag: Option<String>,
    /// The name of the text that is put at the top of mail from untrusted clients.
    pub external_banner: Option<String>,
    /// The address that replaces an author whose DMARC policy forbids forwarding.
    pub forward_from: Option<String>,
    /// The name of the header field that records the original recipient.
    pub original_recipient: Option<String>,
}

/// The certificate that a transport presents.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OwnCertificate {
    /// A chain and its private key, in PEM files on each node.
    Files { chain: PathBuf, key: PathBuf },
    /// The one that the node shows as a server for this host name, which is in lower case.
    Named(String),
}

/// The versions of IP that a transport uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    #[default]
    Any,
    PreferV4,
    PreferV6,
    OnlyV4,
    OnlyV6,
}

impl IpFamily {
    #[must_use]
    pub const fn allows(self, address: IpAddr) -> bool {
        !matches!(self, Self::OnlyV4 | Self::OnlyV6) || self.prefers(address)
    }

    /// Whether this address comes before those of the other version.
    #[must_use]
    pub const fn prefers(self, address: IpAddr) -> bool {
        match self {
            Self::Any => false,
            Self::PreferV4 | Self::OnlyV4 => address.is_ipv4(),
            Self::PreferV6 | Self::OnlyV6 => address.is_ipv6(),
        }
    }
}

/// The mechanisms by which a password may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PasswordMechanism {
    /// PLAIN (RFC 4616), or LOGIN if the host offers only that, as Exchange does.
    PlainOrLogin,
    Login,
}

/// Authentication to a host (RFC 4954).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Auth {
    /// The connection identifies us, for example by its certificate. If `identity` is empty, the
    /// host derives it.
    External { identity: String },
    /// The first line of a file on each node contains the password, so that it appears in no policy
    /// and no log.
    Password { user: String, password_file: PathBuf, mechanism: PasswordMechanism },
    /// A file on each node lists users and passwords by host and, with `by_sender`, by envelope sender.
    /// Other hosts get no login.
    Listed { file: PathBuf, by_sender: bool, mechanism: PasswordMechanism },
    /// An OAuth access token (XOAUTH2). `grant_file` on each node says how to get one.
    Token { user: String, grant_file: PathBuf },
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            tls_ca_file: None,
            tls_match: None,
            connection_max_messages: MESSAGES_PER_CONNECTION_MAX,
            max_recipients: RECIPIENTS_PER_TRANSACTION_MAX,
            eight_bit_strict: false,
            downgrades_utf8: None,
            chunking: false,
            long_lines: LongLines::Send,
            names_envelope: false,
            auth: None,
            via: None,
            arc_seal: None,
            helo_name: None,
            source: None,
            certificate: None,
            implicit_tls: false,
            ip_family: IpFamily::Any,
            socket: None,
            is_content_filter: false,
            changes: None,
        }
    }
}

/// The destination of an address. Addresses with equal destinations share a transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Destination {
    /// Name of the router, for logs.
    pub router: String,
    /// Name of the transport, for logs.
    pub transport: String,
    pub protocol: Protocol,
    /// Sorted by preference.
    pub hosts: Vec<Host>,
    /// Whether the hosts come from a manual route in which the mail has chosen nothing.
    pub has_fixed_route: bool,
    /// Remove NUL bytes from the message, because Cyrus refuses them.
    pub strip_nul: bool,
    pub tls: Tls,
    pub client: ClientOptions,
    /// The program for `Protocol::Pipe`.
    pub program: Option<Program>,
}

impl Destination {
    /// Whether two destinations contact the same server in the same way. A renamed router or
    /// another limit does not change the server's answer.
    pub(crate) fn gets_same_answers(&self, other: &Self) -> bool {
        self.contact() == other.contact()
    }

    /// Returns a number that is equal for destinations that get the same answers.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = std::hash::DefaultHasher::new();
        self.contact().hash(&mut hasher);
        hasher.finish()
    }

    /// Returns everything on which the server's answers may depend.
    fn contact(&self) -> impl Eq + Hash {
        let client = ClientOptions {
            connection_max_messages: <_>::default(),
            max_recipients: <_>::default(),
            // Neither these limits nor a new disclaimer or seal change an answer.
            changes: <_>::default(),
            arc_seal: <_>::default(),
            ..self.client.clone()
        };
        let program = self.program.as_ref().map(Program::call);
        (&self.protocol, self.host_names(), program, &self.tls, self.strip_nul, client)
    }

    fn host_names(&self) -> BTreeSet<(&str, u16)> {
        self.hosts.iter().map(|host| (host.name.as_str(), host.port)).collect()
    }
}

impl Program {
    /// Returns the words, the user, the node and the exit codes that mean "later".
    fn call(&self) -> (&[String], Option<&str>, Option<&str>, &[i32]) {
        (&self.words, self.user.as_deref(), self.via.as_deref(), &self.temp_errors)
    }
}

impl Destination {
    /// Whether a sender's demand for TLS applies to this hop (RFC 8689).
    ///
    /// The demand covers relaying by SMTP, and not the final delivery by LMTP or to a program. A
    /// content filter on a loopback address is exempt too: the message does not leave the machine,
    /// and regains its `REQUIRETLS` when the filter returns it.
    #[must_use]
    pub fn obeys_requiretls(&self) -> bool {
        let mut addresses = self.hosts.iter().flat_map(|host| &host.addresses);
        let is_local_filter = self.client.is_content_filter && addresses.all(IpAddr::is_loopback);
        self.protocol == Protocol::Smtp && !is_local_filter
    }

    /// Returns the most preferred host, whatever order the DNS gave. `None` for a program.
    #[must_use]
    pub fn best_host(&self) -> Option<&Host> {
        let best = self.hosts.iter().min_by_key(|host| (host.preference, &host.name, host.port));
        best.filter(|_| matches!(self.protocol, Protocol::Smtp | Protocol::Lmtp))
    }
}

#[cfg(test)]
mod tests {
    use super::{CertificateName::*, *};

    #[test]
    fn next_hop_is_never_the_target_of_an_mx_record() {
        let patterns = NamePatterns::parse("nexthop:dot-nexthop").unwrap();
        for (mx, gateway, expected) in [
            (true, None, "to.example"),
            (true, Some("gateway.example"), "gateway.example"),
            (false, None, "host.example"),
        ] {
            let mut host = Host { mx, ..Host::of_socket("host.example") };
            host.demands.gateway = gateway.map(str::to_owned);
            host.require_names(&patterns, "to.example");
            let names = host.demands.names.unwrap();
            assert_eq!(*names, [Exact(expected.to_owned()), Below(expected.to_owned())]);
        }
        for text in ["", ".", "a..example"] {
            assert!(NamePatterns::parse(text).is_err(), "{text}");
        }
    }
}
