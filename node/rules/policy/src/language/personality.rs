//! Personalities: the behaviour of the server towards a client. This file also reads those of the
//! table `addrparams`.
//!
//! Each entry of that table is an IP address followed by `name=value` parameters. An entry with
//! `acl=` defines the personality of one of our server addresses. An entry without it only sets
//! flags for a client.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
};

use foldhash::quality::RandomState;
use ppsw_base::units::parse_size;

use super::{extensions::Extensions, template::found as means_yes};
use crate::tables::{TableError, Tables};

/// The table with parameters of server and client addresses.
const TABLE: &str = "addrparams";
/// Name of the ACL for connections without a personality.
pub(crate) const LOCAL: &str = "local";
/// The parameters that an entry may have.
const PARAMETER_NAMES: [&str; 7] = ["name", "acl", "role", "domain", "msgsizelim", "benice", "mua"];

/// The values of an entry's parameters, by name.
type Parameters = BTreeMap<Box<str>, Box<str>>;

/// An error in the parameters of an address or a personality.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParameterError {
    #[error("{0:?} is not an IP address")]
    Address(String),
    #[error("expected name=value, found {0:?}")]
    Syntax(String),
    #[error("unknown parameter {0:?}; known are: {known}", known = PARAMETER_NAMES.join(", "))]
    Unknown(String),
    #[error("{0:?} is given twice; remove one")]
    Repeated(String),
    #[error("a server address needs {0}=")]
    Missing(&'static str),
    #[error("msgsizelim={0}: expected a size like 25M")]
    Size(String),
    #[error("role={0}: expected mx, smarthost, submission or other")]
    Role(String),
}

/// The kind of clients that a personality is meant for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Servers on the Internet. They are the first to be refused under load.
    Mx,
    /// The site's own hosts.
    Smarthost,
    /// Mail programs, which get no PIPELINING, and whose mistakes in SMTP are tolerated.
    Submission,
    #[default]
    Other,
}

impl Role {
    /// Each role with its keyword, and with the name of the ACL that has it by default.
    const ALL: [(Self, &str, &str); 4] = [
        (Self::Mx, "mx", "mx"),
        (Self::Smarthost, "smarthost", "smart"),
        (Self::Submission, "submission", "submit"),
        (Self::Other, "other", "other"),
    ];

    /// Returns the role of an address whose entry names none.
    #[must_use]
    pub fn of_acl(acl: &str) -> Self {
        Self::ALL.iter().find(|(.., name)| *name == acl).map_or(Self::Other, |(role, ..)| *role)
    }

    /// Returns the value of the label `personality` in metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::ALL.iter().find(|(role, ..)| *role == self).map_or("other", |(.., name)| name)
    }

    /// Parses the `role=` of an entry, or derives the role from the ACL if there is none.
    fn of_entry(role: Option<&str>, acl: &str) -> Result<Self, ParameterError> {
        role.map_or_else(|| Ok(Self::of_acl(acl)), Self::parse)
    }

    pub(super) fn parse(word: &str) -> Result<Self, ParameterError> {
        let found = Self::ALL.iter().find(|(_, keyword, _)| *keyword == word);
        found.map(|(role, ..)| *role).ok_or_else(|| ParameterError::Role(word.to_owned()))
    }
}

/// The envelope addresses that get `qualify_domain` if they have no domain, whoever the client is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Qualify {
    pub senders: bool,
    pub recipients: bool,
}

/// The behaviour of the server towards a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Personality {
    /// Host name for the banner and the certificate.
    pub name: String,
    /// Name of the ACL; `local` if nothing selects another.
    pub acl: String,
    pub role: Role,
    /// Domain that completes the addresses of submitted messages.
    pub domain: Option<String>,
    /// Maximum size of a message in bytes.
    pub size_limit: u64,
    pub qualify: Qualify,
    /// The extensions that this client is not offered (`smtp_hide_extensions`).
    pub hidden: Extensions,
    /// The clients are content filters that return mail.
    pub is_reinjection: bool,
}

/// The parsed table `addrparams`.
#[derive(Debug, Default)]
pub(crate) struct Personalities {
    /// The parameters of every entry by name, for servers and clients alike.
    entries: HashMap<IpAddr, Parameters, RandomState>,
    /// The personalities of the entries that have `acl=`.
    servers: HashMap<IpAddr, Personality, RandomState>,
    /// The server addresses that statements of the policy name.
    pub(crate) named: Vec<IpAddr>,
    /// The personality of connections that get no other.
    pub(super) local: Personality,
}

impl Personalities {
    /// Parses the table. `size_limit` is the default maximum size of messages.
    pub(crate) fn compile(tables: &Tables, size_limit: u64) -> Result<Self, Vec<TableError>> {
        let mut personalities = Self { local: local_personality(size_limit), ..Self::default() };
        let mut errors = Vec::new();
        for (key, value, line) in tables.entries(TABLE) {
            if let Err(error) = personalities.add_entry(key, value, size_limit) {
                let file = format!("tables/{TABLE}");
                errors.push(TableError { file, line, what: error.to_string() });
            }
        }
        errors.sort_by_key(|error| error.line);
        if errors.is_empty() { Ok(personalities) } else { Err(errors) }
    }

    /// Returns the personality of a server address that has an entry.
    pub(super) fn listed(&self, server: IpAddr) -> Option<&Personality> {
        self.servers.get(&server.to_canonical())
    }

    /// Returns the personalities of all entries.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Personality> {
        self.servers.values()
    }

    pub(crate) fn by_address(&self) -> impl Iterator<Item = (IpAddr, &Personality)> {
        self.servers.iter().map(|(address, personality)| (*address, personality))
    }

    /// Whether this address has an entry with a personality.
    pub(crate) fn is_own(&self, address: IpAddr) -> bool {
        self.servers.contains_key(&address.to_canonical())
    }

    /// Whether the table or a `personality` statement names this as one of our server addresses.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.is_own(address) || self.named.contains(&address.to_canonical())
    }

    /// Returns a parameter of an address, even if its value means no (`no`, `0`, `false` or empty).
    pub(crate) fn parameter(&self, address: IpAddr, name: &str) -> Option<&str> {
        self.entries.get(&address.to_canonical())?.get(name).map(|value| &**value)
    }

    /// Whether an address has a parameter, and its value does not mean no.
    pub(crate) fn has_flag(&self, address: IpAddr, name: &str) -> bool {
        self.parameter(address, name).is_some_and(|text| means_yes(text) && !text.trim().is_empty())
    }

    /// The ACLs of all personalities, each with one of the addresses that use it.
    pub(crate) fn acls(&self) -> BTreeMap<&str, IpAddr> {
        self.servers
            .iter()
            .map(|(address, personality)| (personality.acl.as_str(), *address))
            .collect()
    }

    /// Parses one entry. `key` is its IP address, and `value` holds its `name=value` parameters.
    fn add_entry(&mut self, key: &str, value: &str, size_limit: u64) -> Result<(), ParameterError> {
        let address: IpAddr = key.parse().map_err(|_| ParameterError::Address(key.to_owned()))?;
        let parameters = parse_parameters(value)?;
        if let Some(personality) = entry_personality(&parameters, size_limit)? {
            self.servers.insert(address.to_canonical(), personality);
        }
        self.entries.insert(address.to_canonical(), parameters);
        Ok(())
    }
}

impl Personality {
    /// Whether this client may write addresses as `a@example.org` or `Name <a@example.org>`.
    pub fn takes_bare_addresses(&self, is_relay_host: bool) -> bool {
        self.role == Role::Submission || is_relay_host || self.qualify != Qualify::default()
    }

    /// Whether this has the ACL for connections without a personality.
    pub(crate) fn is_local(&self) -> bool {
        self.acl == LOCAL
    }

    /// Returns the value of the label `personality` in metrics: one of a closed set.
    #[must_use]
    pub fn label(&self) -> &'static str {
        if self.role == Role::Other && self.is_local() { "local" } else { self.role.label() }
    }
}

/// Parses words of the form `name=value`.
fn parse_parameters(value: &str) -> Result<Parameters, ParameterError> {
    let mut parameters = BTreeMap::new();
    for word in value.split_whitespace() {
        let (name, value) =
            word.split_once('=').ok_or_else(|| ParameterError::Syntax(word.to_owned()))?;
        if !PARAMETER_NAMES.contains(&name) {
            return Err(ParameterError::Unknown(name.to_owned()));
        }
        if parameters.insert(name.into(), value.into()).is_some() {
            return Err(ParameterError::Repeated(name.to_owned()));
        }
    }
    Ok(parameters)
}

/// Returns the personality that the parameters of an entry describe, or `None` for a client's entry.
fn entry_personality(
    parameters: &Parameters,
    size_limit: u64,
) -> Result<Option<Personality>, ParameterError> {
    let Some(acl) = parameters.get("acl") else {
        let server_parameters = ["name", "role", "domain", "msgsizelim"];
        if server_parameters.into_iter().any(|name| parameters.contains_key(name)) {
            return Err(ParameterError::Missing("acl"));
        }
        return Ok(None);
    };

    let size_limit = match parameters.get("msgsizelim") {
        Some(text) => parse_size(text).ok_or_else(|| ParameterError::Size(text.to_string()))?,
        None => size_limit,
    };
    Ok(Some(Personality {
        name: parameters.get("name").ok_or(ParameterError::Missing("name"))?.to_string(),
        domain: parameters.get("domain").map(ToString::to_string),
        size_limit,
        role: Role::of_entry(parameters.get("role").map(|role| &**role), acl)?,
        acl: acl.to_string(),
        ..Personality::default()
    }))
}

/// The personality of connections that get no other. It relays only for this host.
fn local_personality(size_limit: u64) -> Personality {
    Personality {
        name: "localhost".to_owned(),
        acl: LOCAL.to_owned(),
        size_limit,
        ..Personality::default()
    }
}
